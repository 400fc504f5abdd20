"""The requests of the Java adapter. Each is a JSON object with an `operation`, and its answer is JSON too."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from pyspark.sql.datasource import DataSourceReader
from pyspark.sql.types import StringType, StructField, StructType

from jjq import InvalidArgument, Topic, TopicDeleted
from pyspark_jjq.adapter import ddl, deletes, description, namespaces, real_time, version_tables, views, writes
from pyspark_jjq.adapter.cutoffs import FirstRows
from pyspark_jjq.adapter.format_reads import FormatRead, FormatReader
from pyspark_jjq.adapter.moment import point_in, topic_in
from pyspark_jjq.adapter.names import CHANGES, Request
from pyspark_jjq.adapter.options import Connection
from pyspark_jjq.adapter.scan import QueryReader, TableReader
from pyspark_jjq.adapter.table import Table
from pyspark_jjq.options.parse import parse_source, warn_ignored
from pyspark_jjq.read import columnar

_OLD_JAR = "the catalog's jar is from another version of jjq; write it again with `jjq spark-jar`"
_REFUSALS = {
    "changes": "a change feed has no column of versions, which CHANGES needs; read the change feed with the option "
    "readChangeFeed (from Spark 4.3), or as the table `NAME$feed`",
    "row_changes": "the changes of a keyed table can only be appended to, so name it outside the schema changes. For a "
    "table without a key, write the jar again with `jjq spark-jar`",
    "default": "a new column is null in the existing rows, so add it without DEFAULT, and then run ALTER TABLE … ALTER "
    "COLUMN … SET DEFAULT",
    "delete": deletes.NOT_EXACT,
    "metadata": "MERGE cannot use the metadata columns of its target; select them from that table in the USING query",
    "metric_view": "the catalog stores only views of a SQL query; use CREATE VIEW … AS SELECT",
    "view_name": "Spark needs a schema in a view's name; write CATALOG.topics.NAME, or run USE CATALOG and write NAME",
    "constraint": "a table has no constraints or clustering; ALTER TABLE changes columns and properties",
    "namespace": "a schema is only a prefix of topic names, and has no properties; set them on its tables",
}


@dataclass(frozen=True)
class Answer:
    """The reply to the adapter, and for a read, the reader or the stream's options that Spark asks for next."""

    reply: Any
    reader: DataSourceReader | None = None
    options: Mapping[str, str] | None = None
    inferred: bool = True  # the stream's columns came from its topics

    def as_schema(self) -> StructType:
        return StructType([StructField("answer", StringType(), metadata={"answer": json.dumps(self.reply)})])


def answer(text: str) -> Answer:
    request = json.loads(text)
    if version_tables.is_about(request):
        return Answer(*version_tables.answer(request))
    if (read := _READS.get(request["operation"])) is None:
        return Answer(_STATEMENTS.get(request["operation"], _refuse)(request))
    try:
        return read(request)
    except TopicDeleted:  # the name may have passed to another topic during the request
        return read(request)


def _refuse(request: Request) -> None:
    raise InvalidArgument(_REFUSALS.get(request.get("statement", ""), _OLD_JAR))


def _reader(request: Request) -> tuple[QueryReader, dict[str, Any], Topic | None]:
    """Return the reader, the request's moment with this table in it, and the topic if the catalog has named it."""
    if "format" in request:
        reader = FormatReader(request)
        return reader, reader.first_use.to_json(), None
    table = Table.from_json(request["table"])
    version = {} if table.version is None else {"versionasof": str(table.version)}
    options = parse_source(Connection(request["store"]).batch(table.topic, request["options"]) | version)
    topic, columns = topic_in(request, table, options), request.get("columns", table.schema.names)
    table = table.following(topic, columns)
    if "structs" in request:  # the columns of which the query uses only some fields
        narrowed = {field.name: field for field in StructType.fromJson(json.loads(request["structs"]))}
        table = replace(table, schema=StructType([narrowed.get(field.name, field) for field in table.schema]))
    point, moment = point_in(request, table, topic, options) if "moment" in request else (None, {})
    ends = None if point is None else point.places
    return TableReader(table, topic, options, columns, request.get("filters", ()), ends), moment, topic


def _read_format(request: Request, schema: StructType) -> dict[str, Any]:
    """The schema of the rows that Python sends and, if those are messages, of the columns in them."""
    if columnar.is_used(request.get("columnar", "false"), schema):
        return {"schema": columnar.MESSAGES.jsonValue(), "columns": schema.jsonValue()}
    return {"schema": schema.jsonValue()}


def _scan(request: Request) -> Answer:
    reader, moment, _ = _reader(request)
    reader.first_rows = [FirstRows(**first) for first in request.get("firstRows", ())]
    reader.cores = request.get("cores")
    reader.exact_tasks = request.get("exactTasks", False)
    reader.numbered_tasks = request.get("numberedTasks", False)
    warn_ignored(() if "format" in request else reader.options.ignored)
    reply = _read_format(request, reader.rows.schema)
    reader.rows = replace(reader.rows, as_messages="columns" in reply)
    filters = zip(request.get("filters", ()), request.get("filterTexts", ()), strict=False)
    used = ", ".join(text for each, text in filters if reader.uses(each))
    return Answer(reply | {"moment": moment, "filters": used}, reader=reader)


def _count(request: Request) -> Answer:
    reader, moment, _ = _reader({**request, "columns": ()})
    # A table may have been replaced by a keyed one since Spark loaded it.
    count = (
        reader.count()
        if reader.is_counted
        else sum(len(rows) for task in reader.partitions() for rows in reader.read(task))
    )
    return Answer({"count": count, "moment": moment})


def _size(request: Request) -> Answer:
    # Spark adds a null check for every join key. It is rarely worth the cost of statistics and a sample.
    filters = [each for each in request.get("filters", ()) if each.get("name") != "IS_NOT_NULL"]
    reader, moment, topic = _reader({**request, "filters": filters})
    return Answer({"bytes": reader.size(topic), "moment": moment})


def _format_stream(request: Request) -> Answer:
    read = FormatRead.of(request)
    options, reply = (
        read.options(),
        _read_format(request, read.select([*request.get("columns", ()), *read.schema.names])),
    )
    reply |= {"ordered": options.event_time_order is not None, "name": str(options.selection)}
    return Answer(reply, options=read.given, inferred=read.inferred)


def _stream(request: Request) -> Answer:
    if "format" in request:
        return _format_stream(request)
    table = Table.from_json(request["table"])
    options = Connection(request["store"]).stream(table.topic, request["options"])
    table.check_feed(parsed := parse_source(options))
    if table.latest or table.as_of_us is not None or table.version is not None:
        raise InvalidArgument(
            f"a stream reads changes, not the rows at one time; read the table {CHANGES}.`{table.topic}` of this catalog, "
            f"or `{table.topic}$feed` (readChangeFeed) to get earlier values too"
        )
    # Before 4.2, Spark does not say whether it expects the metadata columns after the others.
    expected = request.get("columns", [*table.schema.names, *table.metadata.names])
    reply = _read_format(request, table.select([*expected, *table.schema.names]))
    return Answer(reply | {"ordered": parsed.event_time_order is not None}, options=options)


_READS = {"scan": _scan, "count": _count, "size": _size, "stream": _stream}
_STATEMENTS: dict[str, Callable[[Request], Any]] = {
    "namespaces": namespaces.children,
    "namespace_exists": namespaces.exists,
    "create_namespace": namespaces.create,
    "drop_namespace": namespaces.drop,
    "tables": namespaces.tables,
    "load": description.load,
    "create": ddl.create,
    "prepare": ddl.prepare,
    "replace": ddl.replace,
    "discard": ddl.discard,
    "alter": ddl.alter,
    "rename": ddl.rename,
    "drop": ddl.drop,
    "views": namespaces.views,
    "put_view": views.put,
    "rename_view": views.rename,
    "drop_view": views.drop,
    "begin": writes.begin,
    "can_delete": deletes.can_delete,
    "truncate": deletes.truncate,
    "delete": deletes.delete,
    "real_time_source": real_time.source,
    "real_time_sink": real_time.sink,
    "refuse": _refuse,
}
