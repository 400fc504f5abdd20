"""The requests about stored views. Views.java defines the JSON of a view."""

from typing import Any

from jjq import InvalidArgument, InvalidName, StoreNotFound, Topic
from jjq.api.views import find_view
from pyspark_jjq import versions
from pyspark_jjq.adapter.messages import CatalogRequest
from pyspark_jjq.adapter.names import CHANGES, is_changes, name_of, store_of, topic_of, with_new_name
from pyspark_jjq.adapter.options import reads_change_feed


def view_of(request: CatalogRequest, topic: Topic | None) -> str | None:
    """Return the stored name of the view that the request names, or None.

    `topic` is the topic that matches the name, if any. The topic wins unless only the view matches in exact case.
    """
    if is_changes(request["namespace"]) or (topic is not None and topic.name == name_of(request)):
        return None
    try:
        view_name = find_view(store_of(request).backend.views(), name_of(request))
    except StoreNotFound, InvalidName:
        return None
    return view_name if topic is None or view_name == name_of(request) else None


def check_no_view(request: CatalogRequest, topic: Topic | None) -> None:
    if (name := view_of(request, topic)) is not None:
        raise InvalidArgument(f"{name!r} is a view; choose another name for the table, or run DROP VIEW first")


def load(request: CatalogRequest, name: str) -> dict[str, Any] | None:
    """Return the description of a view, or None if Spark asks only for a table."""
    if versions.SPARK < (4, 2):
        raise InvalidArgument(f"{name!r} is a stored view, which needs Spark 4.2 or later; query its tables instead")
    needs_table = (
        request.get("privileges")
        or {"timestamp", "version"} & request.keys()
        or reads_change_feed(request.get("options", {}))
    )
    if needs_table:
        raise InvalidArgument(f"{name!r} is a view, so it takes no writes and has no history; name one of its tables")
    definition = store_of(request).backend.views().get(name) if request.get("views") else None
    return None if definition is None else {"view": {"catalog": request["catalog"]} | definition}


def put(request: CatalogRequest) -> bool:
    """Create or replace a stored view, and return whether it was stored. A table of that name prevents this."""
    name = _new_name(request)
    topic = topic_of(request)
    definition = dict(request["view"])
    if (mode := definition.get("schema_mode")) in ("EVOLUTION", "TYPE EVOLUTION"):
        raise InvalidArgument(
            "Spark evolves views only in its session catalog, so this view would fail once its tables' columns change; "
            f"remove WITH SCHEMA {mode}, and run CREATE OR REPLACE VIEW after such a change"
        )
    if (existing_name := view_of(request, topic)) is None and topic is not None:
        return False
    if definition.get("catalog") == request["catalog"]:  # another session may give this catalog another name
        del definition["catalog"]
    return store_of(request, create=True).backend.views().put(existing_name or name, definition, request["mode"])


def rename(request: CatalogRequest) -> bool:
    name = view_of(request, topic_of(request)) or name_of(request)
    target = with_new_name(request)
    is_free = topic_of(target) is None and view_of(target, None) in (None, name)
    return is_free and store_of(request).backend.views().rename(name, _new_name(target))


def drop(request: CatalogRequest) -> bool:
    name = view_of(request, topic_of(request))
    return name is not None and store_of(request).backend.views().delete(name)


def _new_name(request: CatalogRequest) -> str:
    if is_changes(request["namespace"]):
        raise InvalidArgument(f"the schema {CHANGES} has only the changes of tables; put the view in another one")
    return name_of(request)
