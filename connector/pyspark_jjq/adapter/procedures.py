"""The calls of `pyspark_jjq.Table` that SQL has no statement for. They arrive as CALL statements, with JSON."""

import json
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from jjq import InvalidArgument, Store, Topic, TopicNotFound
from jjq.base.clock import EPOCH
from pyspark_jjq.adapter.history import list_history
from pyspark_jjq.adapter.messages import CatalogRequest, ProcedureRequest
from pyspark_jjq.adapter.names import CHANGES, is_changes, store_of, topic_of
from pyspark_jjq.adapter.properties import PROVIDER, properties_of
from pyspark_jjq.write.partition_columns import PARTITIONED_BY, partition_columns

_BUSY_S = 60.0  # how long maintenance waits for that of another process


def call(request: ProcedureRequest) -> dict[str, Any]:
    """Run a procedure. The answer has its result as JSON, and the topic whose rows it has changed, if any."""
    arguments = json.loads(request["arguments"])
    table_request: CatalogRequest = {
        "store": request["store"],
        "namespace": arguments.pop("namespace"),
        "name": arguments.pop("name"),
    }
    topic = topic_of(table_request)
    name = request["procedure"]
    if name == "find":
        return {"result": json.dumps(topic and _find(table_request, topic))}
    if name not in _PROCEDURES:
        raise InvalidArgument(f"the catalog has no procedure {name!r}")
    if topic is None:
        raise TopicNotFound(f"table {table_request['name']!r} no longer exists")
    answer = {"result": json.dumps(_PROCEDURES[name](store_of(request), topic, **arguments))}
    return answer | {"changed_topic": topic.name} if name == "restore" else answer


def _find(request: CatalogRequest, topic: Topic) -> str:
    if topic.key and is_changes(request["namespace"]):
        raise InvalidArgument(f"the changes of {topic.name!r} are not a table of their own; name it without {CHANGES}")
    return topic.name


def _count_merged_rows(_: Store, topic: Topic, statement_id: str) -> list[int]:
    """Return how many rows a statement has inserted, updated and deleted."""
    for details in topic.version_details(statement_id=statement_id).values():
        return [details.inserted or 0, details.updated or 0, details.deleted or 0]
    return [0, 0, 0]  # it has changed nothing, or was skipped as a repeat


def _describe(_: Store, topic: Topic) -> dict[str, Any]:
    partitions = topic.describe()["partitions"]
    properties = properties_of(topic)
    comment = properties.pop("comment", None)
    first_versions = topic.versions(1, up_to=0)
    last_version = next(iter(topic.versions(1)), None)
    return {
        "format": "jjq",
        "id": topic.row.table_id,
        "description": comment,
        "createdAt": first_versions[0].timestamp if first_versions else None,
        "lastModified": last_version and last_version.timestamp,
        "partitionColumns": [str(column) for column in partition_columns(topic)],
        "clusteringColumns": [],
        "numFiles": sum(partition["segments"] for partition in partitions),
        "sizeInBytes": sum(partition["bytes"] for partition in partitions),
        "properties": {name: text for name, text in properties.items() if name not in (PROVIDER, PARTITIONED_BY)},
    }


def _restore(store: Store, topic: Topic, version: int | None = None, time_us: int | None = None) -> None:
    # As in TIMESTAMP AS OF, a write at exactly that time stays.
    restore_time = None if time_us is None else EPOCH + timedelta(microseconds=time_us)
    store.restore_topic(topic.name, restore_time, version=version)


def _optimize(store: Store, topic: Topic) -> dict[str, Any]:
    """Run the store's maintenance. Return how the table's files have changed, and what the caller should warn of."""
    old_ids = {segment.id for segment in topic.segments()}
    deadline = time.monotonic() + _BUSY_S
    while (report := store.backend.maintain(None, None, topic.id)).busy and time.monotonic() < deadline:
        time.sleep(0.2)
    new_ids = {segment.id for segment in store.topic(topic.name).segments()}
    return {
        "added_files": len(new_ids - old_ids),
        "removed_files": len(old_ids - new_ids),
        "problems": [*report.errors, *(["another process is running it"] if report.busy else [])],
    }


_PROCEDURES: dict[str, Callable[..., Any]] = {
    "count_merged_rows": _count_merged_rows,
    "describe": _describe,
    "history": lambda _, topic, limit: list_history(topic, limit),
    "optimize": _optimize,
    "restore": _restore,
    "vacuum": lambda store, topic, hours, force: store.vacuum(topic.name, hours, force=force).to_dict(),
}
