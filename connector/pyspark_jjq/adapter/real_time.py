"""Checks a real-time query on the driver, and prepares the source and sink that its tasks run."""

import contextlib
import json
from collections.abc import Iterable, Mapping
from typing import Any

from pyspark.sql.types import StructField, StructType

from jjq import Forbidden, InvalidArgument, Store
from pyspark_jjq.adapter import columnar
from pyspark_jjq.adapter.format_reads import FormatRead, without_column_options
from pyspark_jjq.adapter.messages import ReadRequest, WriteRequest
from pyspark_jjq.adapter.options import CatalogOptions
from pyspark_jjq.adapter.stream import prune_columns
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.adapter.writes import check_defaults, check_update_mode, sink_options_of
from pyspark_jjq.options.parse import parse_source
from pyspark_jjq.read.rows import METADATA_TYPES, RowFormat
from pyspark_jjq.real_time.sink import RealTimeSink
from pyspark_jjq.real_time.source import RealTimeSource
from pyspark_jjq.session_tables import options_for_read
from pyspark_jjq.stores import open_store
from pyspark_jjq.write.stream_tables import apply_stream_settings
from pyspark_jjq.write.stream_targets import record_real_time_partitioning
from pyspark_jjq.write.validation import resolve_destination
from pyspark_jjq.write.writer import sink_options, store_for_stream, warn_if_new

_MICRO_BATCH_READS = (
    *("eventTimeOrder", "latestByKey", "readChangeFeed", "maxRecordsPerPartition", "skipChangeCommits"),
    *("maxOffsetsPerTrigger", "maxBytesPerTrigger", "minOffsetsPerTrigger", "maxTriggerDelay"),
    *("endingOffsets", "endingTimestamp", "endingOffsetsByTimestamp", "resumeWriter"),
)
_MICRO_BATCH_WRITES = ("writerId", "batchId", "txnAppId", "txnVersion", "deadLetter")


def create_source(request: ReadRequest) -> tuple[dict[str, Any], RealTimeSource]:
    """Check a read in real-time mode. Return the reply for the Java adapter, and the source that its tasks run."""
    if "format" in request:
        read = FormatRead.of(request)
        raw_options = options_for_read(read.raw_options, read.schema)
        full_schema = read.schema
        inferred = read.is_schema_inferred
    else:
        table = CatalogTable.from_json(request["table"])
        raw_options = CatalogOptions(request["store"]).for_stream(table.topic, request["options"])
        full_schema = table.select([*table.schema.names, *request.get("columns", ())])
        inferred = True
    _refuse_options(
        {name.lower(): value for name, value in raw_options.items()},
        _MICRO_BATCH_READS,
        "has no batches of a known size",
    )
    options = parse_source(raw_options)
    if len(options.selection.names) != 1:
        raise InvalidArgument(
            f"real-time mode reads one topic by its name, not {options.selection}; use another trigger, or a union of "
            "one read for each topic"
        )
    topic = open_store(options.path).topic(options.selection.names[0])
    position_types = {
        name if topic.schema is not None else name[1:]: METADATA_TYPES[name] for name in ("_partition", "_offset")
    }
    fields = {name: StructField(name, kind) for name, kind in position_types.items()}
    fields |= {field.name: field for field in full_schema}
    schema = StructType(
        [fields[name] for name in dict.fromkeys([*request.get("columns", ()), *full_schema.names, *position_types])]
    )
    for field in schema:
        if not columnar.is_used("true", StructType([field])):
            raise InvalidArgument(
                f"real-time mode cannot read column {field.name!r} of type {field.dataType.simpleString()}; use "
                "another trigger"
            )
    rows = RowFormat.of([topic], schema, without_column_options(options), is_schema_inferred=inferred)
    sent_rows = rows
    if "used" in request:
        used_fields = {field.name: field for field in StructType.fromJson(json.loads(request["used"]))}
        sent_rows = prune_columns(
            rows, StructType(list((used_fields | {name: schema[name] for name in position_types}).values()))
        )
    reply = {"topic": topic.name, "tasks": options.min_partitions or 1, "schema": sent_rows.schema.jsonValue()}
    source = RealTimeSource(options, rows, topic, sent_rows)
    if "passed" in request:
        source.set_passed_paths(request["passed"])
    return reply, source


def create_sink(request: WriteRequest) -> RealTimeSink:
    """Check a write in real-time mode, prepare its topic, and return the sink that its tasks run."""
    raw_options = sink_options_of(request)
    _refuse_options(raw_options, _MICRO_BATCH_WRITES, "writes at least once")
    _refuse_options(raw_options, ["userMetadata"], "commits no versions")
    schema = StructType.fromJson(request["schema"])
    options = sink_options(raw_options, schema)
    check_defaults(request, schema)
    if "table" in request:
        apply_stream_settings(options)
    target = resolve_destination(options, schema, streaming=True)
    if "format" in request:
        store = store_for_stream(target, request["batch"])  # creates a missing topic
        if target.target_schema is not None and not target.new_partitioning:
            record_real_time_partitioning(store, store.topic(str(options.topic)), is_known=target.knows_partitioning)
    elif request["aggregates"]:  # Spark requires update mode even of a query that only appends
        check_update_mode(target)
    target.warn()
    target.declare_partitioning(open_store(options.path))
    if request.get("resumes") and "table" in request:
        warn_if_new(open_store(options.path).topic(request["table"]["topic"]))
    if "query_id" in request:
        _forget_unfinished_batch(open_store(options.path), request["query_id"], request["batch"])
    return RealTimeSink(options, schema)


def _forget_unfinished_batch(store: Store, query_id: str, batch: int) -> None:
    """Reset the query's writer if it has committed the unfinished micro-batch.

    Real-time mode discards that micro-batch's offsets, so a later one with the same number is not a repeat.
    """
    with contextlib.suppress(Forbidden):  # that micro-batch's WriterConflict then advises the same reset
        for writer in store.writers():
            if (writer.query_id, writer.last_batch) == (query_id, batch):
                store.reset_writer(writer.id)


def _refuse_options(raw_options: Mapping[str, str], names: Iterable[str], reason: str) -> None:
    for name in names:
        if raw_options.get(name.lower(), "false").strip().lower() != "false":
            raise InvalidArgument(
                f"{name} is not for real-time mode, which {reason}; remove the option or use another trigger",
                option=name,
            )
