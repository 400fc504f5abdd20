"""The writers for a table: appends, overwrites, and the changes of DELETE, UPDATE and MERGE."""

import contextlib
import json
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from pyspark.sql.types import StructType

from jjq import InvalidArgument, ReadPoint, SchemaMismatch, StoreNotFound, Topic
from jjq.access.read_point import last_redacted
from jjq.history.versions import WriteDetails
from jjq.plans.key_advice import key_statement, topic_key_statement
from jjq.plans.losses import warn_of_unknown_read
from jjq.plans.plan import WriterBatch
from jjq.plans.preconditions import check_may_change
from pyspark_jjq.adapter import rewrites
from pyspark_jjq.adapter.conditions import option_condition, statement_condition
from pyspark_jjq.adapter.definition import DEFAULT_KEY
from pyspark_jjq.adapter.format_reads import options_of, points_of
from pyspark_jjq.adapter.messages import WriteRequest
from pyspark_jjq.adapter.moment import point_in, removed_count_in
from pyspark_jjq.adapter.names import CHANGES, store_of
from pyspark_jjq.adapter.options import CatalogOptions, merges_schema
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.options.parse import parse_sink, parse_source
from pyspark_jjq.stores import find_topic, open_store
from pyspark_jjq.write import writer
from pyspark_jjq.write.checkpoints import LoggedBatch
from pyspark_jjq.write.destination import Destination
from pyspark_jjq.write.identity import QUERY_ID, RUN_ID, SOURCE_OPTION, run_id_of
from pyspark_jjq.write.partition_columns import SESSION_MODE, is_dynamic, is_partitioned, partition_columns
from pyspark_jjq.write.planning import Statement
from pyspark_jjq.write.transactions import batch_owner

_ASYNC_PROGRESS = "asyncprogresstrackingenabled"


def begin(request: WriteRequest) -> dict[str, Any]:
    """Check a write before its query runs, and return its read point.

    Other writers' records after that point can conflict with the write. A write that cannot conflict gets no point.
    """
    table = CatalogTable.from_json(request["table"])
    rewrites.check_evolution(request, table)
    can_conflict = table.latest or request.get("overwrite") or "edits_rows" in request
    if "draft" in request or not (can_conflict or (request.get("merges") and not table.changes)):
        return {"moment": request["moment"], "read_at": None}
    topic = target_of(request, table)
    if request.get("overwrite"):
        partition_columns(topic)  # refuses an invalid property before the query runs
    statement_condition(request)  # refuses a condition before the query runs
    if "changes_rows" in request:
        check_may_change(topic)
    options = parse_source(CatalogOptions(request["store"]).for_batch(table.topic, {}))
    point, moment = point_in(request, table, topic, options)
    # The topic is loaded again, so that it has every column up to the point.
    rewrites.check_columns(table, target_of(request, table))
    return {
        "moment": moment,
        "read_at": point.to_json(),
        "removed": removed_count_in(moment, table, options),
        "redacted_at": last_redacted(topic.row),
    }


def batch_writer(text: str, schema: StructType) -> writer.BatchWriter:
    """Return the writer for a batch statement. `text` is the request's JSON, and `schema` the query's columns."""
    request: WriteRequest = json.loads(text)
    if "format" in request:
        return _format_writer(request, schema)
    if request.get("reads_cache") and (request.get("overwrite") or "draft" in request):
        raise InvalidArgument(
            f"table {request['table']['topic']!r} cannot be overwritten from a cached copy of itself, which may lack "
            "newer rows; run UNCACHE TABLE or unpersist() first"
        )
    if "draft" not in request and request.get("narrows") and merges_schema(request["options"]):
        raise InvalidArgument(
            "mergeSchema cannot widen a column here, because Spark first casts the values to the table's types; use "
            'ALTER TABLE … ALTER COLUMN … TYPE, or write with format("jjq").save()'
        )
    check_defaults(request, schema)
    overwrite = request.get("overwrite", False)
    # `own_reads` has an entry for each read of the target table, which is None if the read point is unknown.
    own_reads = request.get("own_reads", ())
    table = CatalogTable.from_json(request["table"])
    # `pyspark_jjq.Table` runs an update or a delete as a MERGE if it is given a Column.
    operation = request.get("command", "update" if "changes_rows" in request else "append").lower()
    if operation == "merge" and table.call is not None:
        operation = table.call
    # Spark turns a MERGE that only inserts into an append.
    is_merge = operation == "merge" if "changes_rows" in request else request.get("merges", False)
    command = request.get("creates") or ("merge" if is_merge else "overwrite" if overwrite else operation)
    statement = Statement(
        details=WriteDetails(command, statement_id=table.statement_id),
        key_statement=_key_statement(request) if is_merge else None,
        read_at=_read_point(request),
        where=None if "draft" in request else statement_condition(request),
        analyze_condition=partial(option_condition, request),
        draft=request.get("draft"),
        operation=operation,
        has_change_columns="command" in request,
        has_edit_columns="edits_rows" in request,
        selected_by=_selecting_columns(request),
        filled_columns=request.get("filled_columns", ()),
        is_merge=is_merge,
        source="itself" if own_reads else "elsewhere",
        may_read_later=None in own_reads,
        is_dynamic=request.get("dynamic", False) or _is_dynamic_insert(request),
        is_first_load=request.get("is_first_load", False),
        time_zone=request.get("time_zone"),
        overwrites_partitions=_overwrites_partitions(request),
    )
    table_writer = writer.BatchWriter(_writer_options(request), schema, overwrite, statement)
    if table.call == "merge":
        table_writer.target = replace(table_writer.target, empty_merge_at=statement.read_at)
    store = store_of(request)
    with table_writer.target.plan.aborting(store):
        if (overwrite or statement.draft) and (topic := find_topic(store, request["table"]["topic"])):
            rewrites.check_unchanged(request, topic)
            if None in own_reads:
                warn_of_unknown_read(topic.row.table_id, topic.name)
    return table_writer


def forget_empty_merge(table_writer: writer.BatchWriter | writer.StreamWriter) -> None:
    """Let a merge that changes no row write no version, because its source has turned out to be empty."""
    table_writer.target = replace(table_writer.target, empty_merge_at=None)


def _key_statement(request: WriteRequest) -> str | None:
    """Return the statement that would make the columns of a MERGE's ON the key, if a table can have one."""
    if not request["table"]["typed"] or not request.get("matched_by"):
        return None
    return key_statement(request["sql_name"], request["matched_by"])


def _is_dynamic_insert(request: WriteRequest) -> bool:
    """Return whether this is an `insertInto` in a dynamic session, into a table without partition columns.

    Spark sends that as a static overwrite. It sends an overwrite whose condition is always true in the same way, but
    that one is in SQL or matches its columns by name.
    """
    is_prepared = "draft" in request or "partitioned_by" in request  # `ddl.prepare` has chosen the mode
    if not request.get("overwrite") or is_prepared or request.get("by_name") or request.get("is_sql"):
        return False
    options = {name.lower(): value for name, value in request["options"].items()}
    mode = options.get("partitionoverwritemode", request.get("session", {}).get(SESSION_MODE))
    return is_dynamic(mode) and not is_partitioned(store_of(request).topic(request["table"]["topic"]))


def _overwrites_partitions(request: WriteRequest) -> bool:
    """Return whether the write is dynamic although its session is not."""
    return request.get("dynamic", False) and not is_dynamic(request.get("session", {}).get(SESSION_MODE))


def _selecting_columns(request: WriteRequest) -> list[str]:
    """The columns by which a statement selects records, unless it may have looked up their offsets in the table itself."""
    names = [] if request.get("own_reads") else request.get("selected_by", [])
    return names if request["table"]["typed"] else [f"_{name.removeprefix('_')}" for name in names]


def _format_writer(request: WriteRequest, schema: StructType) -> writer.BatchWriter:
    """Return the writer for a batch write with `format("jjq")`."""
    raw_options = _writer_options(request)
    statement = Statement()
    if overwrite := request.get("overwrite", False):
        options = writer.sink_options(raw_options, schema)
        with contextlib.suppress(StoreNotFound):
            if options.topic is not None and (topic := find_topic(open_store(options.path), options.topic)):
                statement = _format_overwrite(topic, points_of(request["reads"], topic))
        mode = options.partition_overwrite_mode or request["session_mode"]
        statement = replace(statement, is_dynamic=is_dynamic(mode), time_zone=request.get("time_zone"))
        statement = replace(statement, analyze_condition=partial(option_condition, request))
    query_ids = request.get("running_queries", ())
    return writer.BatchWriter(raw_options, schema, overwrite, statement, running_query_ids=query_ids)


def _format_overwrite(topic: Topic, points: Sequence[ReadPoint | None]) -> Statement:
    """Describe an overwrite with `format("jjq")`, which must not undo writes made after its earliest read.

    `points` has a read point for each time that the query reads the topic, or None where the point is unknown.
    """
    if known_points := [point for point in points if point is not None]:
        if None in points:
            warn_of_unknown_read(topic.row.table_id, topic.name)
        # A point in a topic that has since been replaced sorts first.
        earliest_point = min(
            known_points, key=lambda point: (point.topic_id == topic.id, point.emptied_at, point.places)
        )
        return Statement(
            read_at=earliest_point,
            first_uses=known_points,
            source="itself",
            may_read_later=any(point != earliest_point for point in points),
        )
    # The rows may have been collected from this topic earlier. With "unknown", detaching large objects is refused.
    return Statement(
        source="unknown" if points or topic.describe().get("has_objects") else "elsewhere", may_read_later=bool(points)
    )


def check_defaults(request: WriteRequest, schema: StructType) -> None:
    """Raise SchemaMismatch if the query omits a column that has a default.

    Spark fills in no defaults in a stream, or if it does not match the query's columns with the table's.
    """
    query_columns = set(map(str.lower, schema.names))
    for column in request["table"]["schema"]["fields"] if "table" in request else ():
        default = column["metadata"].get(DEFAULT_KEY, "NULL")
        if default.upper() != "NULL" and column["name"].lower() not in query_columns:
            raise SchemaMismatch(
                f"Spark does not apply the default of column {column['name']!r} in this kind of write; add the column "
                f"to the query, as in {default} AS `{column['name']}`"
            )


def _read_point(request: WriteRequest) -> ReadPoint | None:
    if not (text := request.get("read_at")):
        return None
    point = ReadPoint.from_json(text)
    return replace(point, removed=request.get("removed"), redacted_at=request.get("redacted_at"))


def stream_writer(text: str, schema: StructType) -> writer.StreamWriter:
    request: WriteRequest = json.loads(text)
    check_defaults(request, schema)
    overwrite = request.get("overwrite", False)
    is_first = request.get("is_first", False)
    options = _writer_options(request)
    query_ids = request.get("running_queries", ())
    if "format" in request:  # update mode appends, as in Kafka's sink
        return writer.StreamWriter(options, schema, overwrite, running_query_ids=query_ids)
    table_writer = writer.StreamWriter(
        options, schema, overwrite, is_table=True, is_first=is_first, running_query_ids=query_ids
    )
    if request.get("output_mode") == "Update" and request.get("aggregates", True):
        check_update_mode(table_writer.target)
    return table_writer


def check_update_mode(target: Destination) -> None:
    """Refuse update mode in a query that aggregates, if its table has no key.

    A topic without a schema is a log of keys and values, so it takes every result.
    """
    if not target.key and target.target_schema is not None:
        raise InvalidArgument(
            f"update mode needs a key to replace the earlier results, but table {target.options.topic!r} has none; "
            f"make the grouping columns its key with {topic_key_statement(str(target.options.topic))}"
        )


def batch_of(request: WriteRequest) -> WriterBatch | None:
    """Identify a statement that runs no tasks."""
    setting = request.get("session", {}).get
    if (owner := batch_owner(parse_sink(_writer_options(request)), setting)) is None:
        return None
    query_id = setting(QUERY_ID)
    return WriterBatch(*owner, query_id, query_id and run_id_of(setting(RUN_ID)), rows_may_differ=True)


def _writer_options(request: WriteRequest) -> dict[str, str]:
    """Return a write's sink options. For a micro-batch, add what Spark's offset log records about its input."""
    if "offset_log" not in request:
        return sink_options_of(request)
    log_entry = request["offset_log"].encode()
    logged_batch = LoggedBatch.parse(log_entry, request["checkpoint"], has_state=request.get("has_state", False))
    return sink_options_of(request) | {SOURCE_OPTION: logged_batch.to_option()}


def sink_options_of(request: WriteRequest) -> dict[str, str]:
    if "format" not in request:
        raw_options = CatalogOptions(request["store"]).for_write(request["table"]["topic"], request["options"])
        if request.get("partitioned_by"):
            raw_options["partitionedby"] = request["partitioned_by"]
        return raw_options
    raw_options = options_of(request)
    if raw_options.get(_ASYNC_PROGRESS, "").lower() == "false":  # real-time mode needs this option
        del raw_options[_ASYNC_PROGRESS]
    return raw_options


def target_of(request: WriteRequest, table: CatalogTable) -> Topic:
    topic = store_of(request).topic(table.topic)
    table.check_same(topic.id)
    if topic.key and not table.latest:
        raise InvalidArgument(f"the changes of {table.topic!r} can only be appended to; name it without {CHANGES}")
    return topic
