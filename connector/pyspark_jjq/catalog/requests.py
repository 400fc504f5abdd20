"""The requests of the Java adapter. Each is a JSON object with an `operation`, and its answer is JSON too."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from pyspark.sql.types import StringType, StructField, StructType

from jjq import InvalidArgument, StoreNotFound, Topic, TopicExists
from jjq.integration import check_name
from pyspark_jjq.catalog import columnar
from pyspark_jjq.catalog.definition import topic_arguments
from pyspark_jjq.catalog.options import Connection
from pyspark_jjq.catalog.properties import properties_of
from pyspark_jjq.catalog.scan import TableReader, current_ends, is_counted
from pyspark_jjq.catalog.table import CHANGES, DEFAULT, Table, find, is_changes
from pyspark_jjq.options.parse import parse_source, warn_ignored
from pyspark_jjq.stores import find_topic, open_store

Request = Mapping[str, Any]

_REFUSALS = {
    "version": "topics have no versions; use TIMESTAMP AS OF, or filter by _offset",
    "replace": "a table cannot be replaced or overwritten, because subscribers could lose unread records; append to it, "
    "or write to a new table",
    "alter": "ALTER TABLE is not supported; use `jjq topic alter` or Store.alter_topic, and the table follows",
    "rename": "a topic cannot be renamed; copy it with CREATE TABLE … AS SELECT",
    "namespace": f"the catalog's only namespaces are {DEFAULT} and {CHANGES}; put a table's name in backticks if it has dots",
}


@dataclass(frozen=True)
class Answer:
    """The reply to the adapter, and for a read, the reader or the stream's options that Spark asks for next."""

    reply: Any
    reader: TableReader | columnar.MessageReader | None = None
    options: Mapping[str, str] | None = None

    def as_schema(self) -> StructType:
        return StructType([StructField("answer", StringType(), metadata={"answer": json.dumps(self.reply)})])


def answer(text: str) -> Answer:
    request = json.loads(text)
    return _OPERATIONS[request["operation"]](request)


def sink_options(text: str) -> dict[str, str]:
    """Return the options of the write that a request describes."""
    request = json.loads(text)
    return Connection(request["store"]).write(request["table"]["topic"], request["options"])


def _location(request: Request) -> str:
    return Connection(request["store"]).location()


def _namespaces(request: Request) -> Answer:
    if is_changes(request["namespace"]) is None:
        return Answer(None)
    return Answer([] if request["namespace"] else [CHANGES, DEFAULT])


def _tables(request: Request) -> Answer:
    if (changes := is_changes(request["namespace"])) is None:
        return Answer(None)
    return Answer([topic.name for topic in open_store(_location(request)).topics() if topic.key or not changes])


def _topic(request: Request) -> Topic | None:
    if is_changes(request["namespace"]) is None:
        return None
    try:
        return find(open_store(_location(request)), request["name"])
    except StoreNotFound:  # the first CREATE TABLE creates it
        return None


def _load(request: Request) -> Answer:
    topic = _topic(request)
    return Answer(None if topic is None else _description(request, topic))


def _description(request: Request, topic: Topic) -> dict[str, Any]:
    changes = bool(is_changes(request["namespace"]))
    table = Table.of(topic, changes=changes, as_of_us=request.get("timestamp"))
    name = topic.name if topic.name.isidentifier() else f"`{topic.name}`"
    return {
        "name": ".".join([request["catalog"], *([CHANGES] if changes else []), name]),
        "table": table.to_json(),
        "metadata": table.metadata.jsonValue(),
        "properties": [
            {"name": name, "value": value} for name, value in {"provider": "jjq", **properties_of(topic)}.items()
        ],
        "counted": is_counted(table, topic),
    }


def _create(request: Request) -> Answer:
    if (changes := is_changes(request["namespace"])) is None:
        raise InvalidArgument(_REFUSALS["namespace"])
    name, schema = check_name(request["name"], "topic"), StructType.fromJson(json.loads(request["schema"]))
    arguments = topic_arguments(
        schema, request["properties"], request["options"], partitioned=request["partitioned"], changes=changes
    )
    try:
        return Answer(
            _description(request, open_store(_location(request), create=True).create_topic(name, **arguments))
        )
    except TopicExists:
        return Answer(None)


def _abandon(request: Request) -> Answer:
    """Delete the topic of a failed CREATE TABLE AS SELECT, unless someone has written to it meanwhile."""
    store, table = open_store(_location(request)), Table.from_json(request["table"])
    topic = find_topic(store, table.topic)
    if topic is not None and topic.id == table.id and not any(each.end for each in topic.offsets()):
        store.delete_topic(topic.name)
    return Answer(None)


def _drop(request: Request) -> Answer:
    if (topic := _topic(request)) is not None:
        if topic.name != request["name"]:  # a repeated DROP must not delete a topic with a similar name
            raise InvalidArgument(f"DROP TABLE deletes a topic, so it needs the exact name {topic.name!r}")
        open_store(_location(request)).delete_topic(topic.name)
    return Answer({"dropped": topic is not None})


def _refuse(request: Request) -> Answer:
    raise InvalidArgument(_REFUSALS[request["statement"]])


def _reader(request: Request) -> tuple[TableReader, dict[str, Any]]:
    """Return the reader, and the query's moment with this table in it. A request without a moment reads all records."""
    table = Table.from_json(request["table"])
    options = parse_source(Connection(request["store"]).batch(table.topic, request["options"]))
    # A copied store has the same IDs. A past time has its own ends, as it waits for the commits that it includes.
    moment, key = dict(request.get("moment", {})), f"{table.id} {table.as_of_us} {options.path}"
    if "moment" in request and key not in moment:
        moment[key] = current_ends(table, options)
    columns = request.get("columns", table.schema.names)
    return TableReader(table, options, columns, request.get("filters", ()), moment.get(key)), moment


def _scan(request: Request) -> Answer:
    reader, moment = _reader(request)
    warn_ignored(reader.options.ignored)
    wraps = columnar.is_used(request.get("columnar", "false"), reader.rows.schema)
    schema, source = (columnar.MESSAGES, columnar.MessageReader(reader)) if wraps else (reader.rows.schema, reader)
    filters = zip(request.get("filters", ()), request.get("filterTexts", ()), strict=False)
    used = ", ".join(text for each, text in filters if reader.uses(each))
    return Answer({"schema": schema.jsonValue(), "moment": moment, "columnar": wraps, "filters": used}, reader=source)


def _count(request: Request) -> Answer:
    reader, moment = _reader({**request, "columns": ()})
    return Answer({"count": reader.count(), "moment": moment})


def _size(request: Request) -> Answer:
    reader, _ = _reader({**request, "filters": ()})  # pruning would read the statistics of every file twice
    return Answer({"bytes": reader.size()})


def _stream(request: Request) -> Answer:
    table = Table.from_json(request["table"])
    if table.latest or table.as_of_us is not None:
        raise InvalidArgument(
            f"a stream reads changes, not the rows at one time; read the table {CHANGES}.`{table.topic}` of this catalog"
        )
    options = Connection(request["store"]).stream(table.topic, request["options"])
    # Before 4.2, Spark does not say whether it expects the metadata columns after the others.
    expected = request.get("columns", [*table.schema.names, *table.metadata.names])
    return Answer({"schema": table.select([*expected, *table.schema.names]).jsonValue()}, options=options)


_OPERATIONS: dict[str, Callable[[Request], Answer]] = {
    "namespaces": _namespaces,
    "tables": _tables,
    "load": _load,
    "create": _create,
    "abandon": _abandon,
    "drop": _drop,
    "refuse": _refuse,
    "scan": _scan,
    "count": _count,
    "size": _size,
    "stream": _stream,
}
