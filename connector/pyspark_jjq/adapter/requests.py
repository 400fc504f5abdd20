"""The requests of the Java adapter. `messages` declares their fields, and their answers are JSON too."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import CaseInsensitiveDict
from pyspark.sql.types import StructType

from jjq import InvalidArgument, Topic
from jjq.access.by_name import across_replacements
from pyspark_jjq.adapter import (
    columnar,
    ddl,
    deletes,
    description,
    merges,
    namespaces,
    procedures,
    real_time,
    version_tables,
    views,
    writes,
)
from pyspark_jjq.adapter.aliases import resolve_alias
from pyspark_jjq.adapter.cutoffs import FirstRows
from pyspark_jjq.adapter.feed_tables import with_feed_option
from pyspark_jjq.adapter.format_reads import FormatRead, FormatReader
from pyspark_jjq.adapter.messages import CatalogRequest, ReadRequest, Request, WriteRequest
from pyspark_jjq.adapter.moment import point_in, topic_in
from pyspark_jjq.adapter.names import CHANGES
from pyspark_jjq.adapter.options import CatalogOptions
from pyspark_jjq.adapter.scan import QueryReader, TableReader
from pyspark_jjq.adapter.size import spark_bytes
from pyspark_jjq.adapter.stream import AdapterStream, MicroBatchReader, prune_columns
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.options.parse import parse_source, warn_ignored
from pyspark_jjq.read import repeated_scans
from pyspark_jjq.source import DefaultSource
from pyspark_jjq.write.writer import BatchWriter, StreamWriter

_REFUSALS = {
    "row_changes": "the changes of a keyed table can only be appended to, so name it outside the schema changes",
    "default": "a new column is null in the existing rows, so add it without DEFAULT, and then run ALTER TABLE … ALTER "
    "COLUMN … SET DEFAULT",
    "metadata": "MERGE cannot use the metadata columns of its target; select them from that table in the USING query",
    "metric_view": "the catalog stores only views of a SQL query; use CREATE VIEW … AS SELECT",
    "view_name": "Spark needs a schema in a view's name; write CATALOG.topics.NAME, or run USE CATALOG and write NAME",
    "constraint": "a table has no clustering, and no constraint but a PRIMARY KEY, which cannot be dropped",
    "condition_alias": "replaceWhere has a word after the end of its condition; complete the condition, or remove the word",
    "two_keys": "a table has one key; give either a PRIMARY KEY or the property key",
    "namespace": "a schema is only a prefix of topic names, and has no properties; set them on its tables",
}


@dataclass(frozen=True)
class Answer:
    reply: Any
    attachment: Any = None  # a stream, or the reader or writer that the tasks run


def _normalize_request(request: Request) -> str:
    if "options" in request:  # some versions of Spark pass on `.option(name, None)`
        options: Mapping[str, str | None] = request["options"]
        request = {**request, "options": {name: value for name, value in options.items() if value is not None}}
    return with_feed_option(json.dumps(request))


def answer(text: str) -> Answer:
    request = json.loads(_normalize_request(resolve_alias(json.loads(text))))
    if version_tables.is_versions_request(request):
        return Answer(*version_tables.answer(request))
    if request["operation"] == "real_time_sink":
        return Answer(None, real_time.create_sink(request))
    if (read := _READS.get(request["operation"])) is None:
        return Answer(_STATEMENTS[request["operation"]](request))
    return across_replacements(lambda: read(request))


def writer(request: WriteRequest) -> BatchWriter | StreamWriter:
    text = _normalize_request(request)
    schema = StructType.fromJson(json.loads(request["columns"]))
    return writes.stream_writer(text, schema) if request["streaming"] else writes.batch_writer(text, schema)


def _refuse_statement(request: CatalogRequest) -> None:
    raise InvalidArgument(_REFUSALS[request["statement"]])


def _create_reader(request: ReadRequest) -> tuple[QueryReader, dict[str, Any], Topic | None]:
    """Return the reader for a batch read, the statement's updated moment, and the topic.

    The moment records where the statement reads each table. The topic is None for a read of `format("jjq")`.
    """
    if "format" in request:
        reader = FormatReader(request)
        return reader, reader.first_use.to_json(), None
    table = CatalogTable.from_json(request["table"])
    version = {} if table.version is None else {"versionasof": str(table.version)}
    options = parse_source(CatalogOptions(request["store"]).for_batch(table.topic, request["options"]) | version)
    topic = topic_in(request, table, options)
    columns = request.get("columns", table.schema.names)
    table = table.switched_to(topic, columns)
    if "structs" in request:  # the columns of which the query uses only some fields
        pruned_structs = {field.name: field for field in StructType.fromJson(json.loads(request["structs"]))}
        table = replace(table, schema=StructType([pruned_structs.get(field.name, field) for field in table.schema]))
    point, moment = point_in(request, table, topic, options) if "moment" in request else (None, {})
    end_positions = None if point is None else point.places
    return TableReader(table, topic, options, columns, request.get("filters", ()), end_positions), moment, topic


def _read_format(request: ReadRequest, schema: StructType) -> dict[str, Any]:
    """Return the schema of the tasks' batches, and whether Spark reads them as columns or rows."""
    return {"schema": schema.jsonValue(), "columnar": columnar.is_used(request.get("columnar", "false"), schema)}


def _answer_schema(request: ReadRequest) -> Answer:
    return Answer(DefaultSource(CaseInsensitiveDict(request["options"])).schema().jsonValue())


def _answer_scan(request: ReadRequest) -> Answer:
    """Return a scan's reader, with a reply that gives its schema and the filters that jjq applies."""
    reader, moment, _ = _create_reader(request)
    reader.first_rows = [FirstRows(**order) for order in request.get("firstRows", ())]
    reader.cores = request.get("cores")
    reader.exact_tasks = request.get("exactTasks", False)
    reader.numbered_tasks = request.get("numberedTasks", False)
    warn_ignored(() if "format" in request else reader.options.ignored_names)
    reply = _read_format(request, reader.rows.schema)
    filters = zip(request.get("filters", ()), request.get("filterTexts", ()), strict=False)
    used_filters = ", ".join(text for node, text in filters if reader.uses_filter(node))
    return Answer(reply | {"moment": moment, "filters": used_filters}, reader)


def scan_merge_target(request: ReadRequest, keys: pa.Table) -> Answer:
    """Read or plan the rows of a MERGE's target that may have these keys.

    The attachment of a lookup is a list of batches. That of a filter is a reader and its tasks.
    """
    reader, _, topic = _create_reader(json.loads(_normalize_request(request)))
    assert isinstance(reader, TableReader)
    assert topic is not None
    reader.cores = request["cores"]
    keys = merges.matchable_keys(reader, keys, request["null_safe"])
    reply = _read_format(request, reader.rows.schema) | {"keys": len(keys)}
    batches = merges.look_up(reader, topic, keys)
    if batches is None:
        return Answer(reply | {"method": "filter"}, merges.plan_filter(reader, keys))
    return Answer(reply | {"method": "lookup", "bytes": sum(map(spark_bytes, batches))}, batches)


def _answer_first_use(request: ReadRequest) -> Answer:
    return Answer({"moment": FormatReader(request).first_use.to_json()})


def _answer_count(request: ReadRequest) -> Answer:
    reader, moment, _ = _create_reader({**request, "columns": []})
    # A table may have been replaced by a keyed one since Spark loaded it.
    count = (
        reader.count()
        if reader.is_counted
        else sum(len(rows) for task in reader.partitions() for rows in reader.read(task))
    )
    return Answer({"count": count, "moment": moment})


def _answer_size(request: ReadRequest) -> Answer:
    # Spark adds a null check for every join key. It is rarely worth the cost of statistics and a sample.
    filters = [node for node in request.get("filters", ()) if node.get("name") != "IS_NOT_NULL"]
    reader, moment, topic = _create_reader({**request, "filters": filters})
    return Answer({"bytes": reader.size(topic), "moment": moment})


def _open_stream(options: Mapping[str, str], schema: StructType, *, inferred: bool, warned: bool) -> Answer:
    source = DefaultSource(dict(options))
    source._inferred = inferred
    source._warned = warned
    stream = AdapterStream(*source.stream_arguments(schema))
    reply = {"ordered": stream.options.event_time_order is not None, "max_rows": stream.max_rows}
    return Answer(reply | {"name": str(stream.options.selection), "schema": schema.jsonValue()}, stream)


def stream_reader(stream: AdapterStream, request: ReadRequest) -> Answer:
    """Return the reader of a micro-batch. If the request has `used`, the reader reads only those columns."""
    rows = stream.rows
    if "used" in request:
        rows = prune_columns(rows, StructType.fromJson(json.loads(request["used"])))
    return Answer(_read_format(request, rows.schema), MicroBatchReader(stream.options, rows, stream.policy))


def _answer_stream(request: ReadRequest) -> Answer:
    """Open a stream of `format("jjq")` or of a catalog's table."""
    if "format" in request:
        read = FormatRead.of(request)
        schema = read.select([*request.get("columns", ()), *read.schema.names])
        # If load() has inferred the schema, it has also logged the warnings about the options.
        return _open_stream(read.raw_options, schema, inferred=read.is_schema_inferred, warned=read.is_schema_inferred)
    table = CatalogTable.from_json(request["table"])
    options = CatalogOptions(request["store"]).for_stream(table.topic, request["options"])
    table.check_feed(parse_source(options))
    if table.latest or table.as_of_us is not None or table.version is not None:
        raise InvalidArgument(
            f"a stream reads changes, not the rows at one time; read the table {CHANGES}.`{table.topic}` of this catalog, "
            f"or `{table.topic}$feed` (readChangeFeed) to get earlier values too"
        )
    options.setdefault("latestbykey", "false")  # the table's name has chosen the changes
    # Before 4.2, Spark does not say whether it expects the metadata columns after the others.
    column_names = request.get("columns", [*table.schema.names, *table.metadata.names])
    return _open_stream(options, table.select([*column_names, *table.schema.names]), inferred=True, warned=False)


_READS: dict[str, Callable[[ReadRequest], Answer]] = {
    "schema": _answer_schema,
    "scan": _answer_scan,
    "first_use": _answer_first_use,
    "count": _answer_count,
    "size": _answer_size,
    "merge_target": lambda request: Answer(merges.describe_target(request)),
    "stream": _answer_stream,
    "real_time_source": lambda request: Answer(*real_time.create_source(request)),
}
_STATEMENTS: dict[str, Callable[[Any], Any]] = {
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
    "procedure": procedures.call,
    "repeated_scan": lambda request: repeated_scans.warn(request["name"]),
    "refuse": _refuse_statement,
}
