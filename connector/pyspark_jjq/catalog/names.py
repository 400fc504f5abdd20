"""From a request's names to its store and topic. A namespace is a prefix: `sales.orders` is a table of `sales`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from jjq import Forbidden, InvalidArgument, InvalidName, Store, StoreNotFound, Topic
from jjq.integration import check_name
from pyspark_jjq.catalog.options import Connection
from pyspark_jjq.stores import find_topic, open_store

Request = Mapping[str, Any]

CHANGES = "changes"
# Another name for the root. spark.catalog needs a current namespace, and takes "default" for its own.
DEFAULT = "topics"


def store_of(request: Request, *, create: bool = False) -> Store:
    return open_store(Connection(request["store"]).location(), create=create)


def is_changes(namespace: Sequence[str]) -> bool:
    return bool(namespace) and namespace[0].lower() == CHANGES


def prefix_of(namespace: Sequence[str]) -> str:
    """The start of the names of a namespace's topics."""
    built_in = bool(namespace) and namespace[0].lower() in (CHANGES, DEFAULT)
    return "".join(f"{each}." for each in namespace[built_in:])


def name_of(request: Request) -> str:
    return check_name(prefix_of(request["namespace"]) + request["name"], "topic")


def topic_of(request: Request) -> Topic | None:
    """Return the topic with the name, or else the only one whose name differs in case, as SQL's names may."""
    try:
        store, name = store_of(request), name_of(request)
    except (StoreNotFound, InvalidName):  # the first CREATE TABLE creates the store
        return None
    if (topic := find_topic(store, name)) is not None:
        return topic
    try:
        similar = list(store.offsets(matching=lambda each: each.lower() == name.lower()))
    except Forbidden:  # a token may allow writes but not reads
        return None
    if len(similar) > 1:
        raise InvalidArgument(f"table {name!r} could be any of the topics {', '.join(similar)}; write its exact name")
    return find_topic(store, similar[0]) if similar else None
