"""Finds a request's store and topic by their names. A namespace is a prefix: `sales.orders` is a table of `sales`."""

from jjq import InvalidName, Store, StoreNotFound, Topic
from jjq.api import table_names
from jjq.model import check_name
from pyspark_jjq.adapter.messages import CatalogRequest, Request
from pyspark_jjq.adapter.options import CatalogOptions
from pyspark_jjq.stores import check_new_store, find_topic, open_store, starts_among_artifacts

CHANGES = table_names.CHANGES
DEFAULT = table_names.DEFAULT
is_changes = table_names.is_changes
prefix_of = table_names.prefix_of


def store_of(request: Request, *, create: bool = False) -> Store:
    location = CatalogOptions(request["store"]).location()
    if starts_among_artifacts(location):
        check_new_store(location)  # callers treat StoreNotFound as an empty catalog, but this store may exist elsewhere
    return open_store(location, create=create)


def name_of(request: CatalogRequest) -> str:
    return check_name(prefix_of(request["namespace"]) + request["name"], "topic")


def with_new_name(request: CatalogRequest) -> CatalogRequest:
    """Return the request about the new name of a RENAME."""
    namespace = request["new_namespace"]
    if namespace and namespace != request["namespace"] and namespace[0].lower() == request["catalog"].lower():
        namespace = namespace[1:]  # Spark does not resolve the new name
    return {**request, "namespace": namespace, "name": request["new_name"]}


def topic_of(request: CatalogRequest) -> Topic | None:
    """Return the request's topic, or None. SQL ignores case, so a unique match in another case also counts."""
    try:
        store = store_of(request)
        name = name_of(request)
    except StoreNotFound, InvalidName:  # the first CREATE TABLE creates the store
        return None
    if (topic := find_topic(store, name)) is not None:
        return topic
    other_spelling = table_names.in_other_case(store.offsets, name)
    return None if other_spelling is None else find_topic(store, other_spelling)
