"""Requests about namespaces. One exists if CREATE SCHEMA has declared it, or if a table or view's name begins with it."""

import contextlib
from collections.abc import Iterable

from jjq import InvalidArgument, StoreNotFound
from pyspark_jjq.adapter.messages import CatalogRequest
from pyspark_jjq.adapter.names import CHANGES, DEFAULT, is_changes, prefix_of, store_of


def _names_below(prefix: str, names: Iterable[str]) -> list[str]:
    return [name[len(prefix) :] for name in names if name.lower().startswith(prefix.lower())]


def children(request: CatalogRequest) -> list[str] | None:
    """Return the namespaces directly within the request's namespace, or None if that namespace does not exist."""
    prefix = prefix_of(request["namespace"])
    names = []
    with contextlib.suppress(StoreNotFound):
        store = store_of(request)
        names = _names_below(
            prefix, [*(topic.name for topic in store.topics()), *(f"{namespace}." for namespace in store.namespaces())]
        )
        names += _names_below(prefix, store.backend.views().names())
    if prefix and not names:
        return None
    child_names = {name.partition(".")[0] for name in names if "." in name} - {""}
    return sorted(child_names if request["namespace"] else child_names | {CHANGES, DEFAULT})


def exists(request: CatalogRequest) -> bool:
    return not prefix_of(request["namespace"]) or children(request) is not None


def tables(request: CatalogRequest) -> list[str] | None:
    if not exists(request):
        return None
    names = [topic.name for topic in store_of(request).topics() if topic.key or not is_changes(request["namespace"])]
    return _names_below(prefix_of(request["namespace"]), names)


def views(request: CatalogRequest) -> list[str] | None:
    if not exists(request):
        return None
    names = [] if is_changes(request["namespace"]) else store_of(request).backend.views().names()
    return _names_below(prefix_of(request["namespace"]), names)


def create(request: CatalogRequest) -> bool:
    if exists(request):
        return False
    if extra_properties := sorted(request["properties"].keys() - {"owner"}):
        raise InvalidArgument(f"a schema is only a prefix of topic names; remove its {', '.join(extra_properties)}")
    return store_of(request, create=True).create_namespace(prefix_of(request["namespace"])[:-1])


def drop(request: CatalogRequest) -> list[str]:
    """Drop a namespace, and return the names of the topics that CASCADE has deleted."""
    if not (prefix := prefix_of(request["namespace"])) or is_changes(request["namespace"]):
        raise InvalidArgument(f"the schemas {DEFAULT} and {CHANGES} are built in, and cannot be dropped")
    store = store_of(request)
    names = [topic.name for topic in store.topics() if _names_below(prefix, [topic.name])]
    view_names = [name for name in store.backend.views().names() if _names_below(prefix, [name])]
    members = names + view_names
    if members and not (request["cascade"] and all(name.startswith(prefix) for name in members)):
        raise InvalidArgument(
            f"schema {prefix[:-1]!r} has {', '.join(members)}; to delete them with all their records, "
            "subscribers and channels, use CASCADE with the schema's exact name"
        )
    for name in view_names:
        store.backend.views().delete(name)
    for name in names:
        store.delete_topic(name)
    for name in store.namespaces():
        if _names_below(prefix, [f"{name}."]):
            store.delete_namespace(name)
    return names
