"""Chooses the library's write plan for a Spark write."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from pyspark.sql.types import StructType

from jjq import (
    Commit,
    Forbidden,
    InvalidArgument,
    ReadPoint,
    SchemaMismatch,
    StagedFile,
    Topic,
    TopicExists,
    TopicInUse,
)
from jjq.columns.schema import match_names
from jjq.filters.language import parse_where, refuse_quoted_columns
from jjq.filters.predicates import NEVER, Predicate, column_paths
from jjq.history.versions import Change, WriteDetails
from jjq.plans.first_loads import FirstLoad
from jjq.plans.losses import check_losses
from jjq.plans.overwrites import Overwrite, plan_overwrite
from jjq.plans.partition_values import PartitionColumn, matching_values
from jjq.plans.plan import ALL_ROWS, ChangeRows, Swap, WritePlan, WriterBatch
from jjq.plans.provenance import Provenance
from jjq.plans.rebasing import rebase
from jjq.plans.summaries import RowSummary
from pyspark_jjq import versions
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.predicate_columns import ArrowFields
from pyspark_jjq.schemas import spark_field
from pyspark_jjq.stores import find_topic, open_store
from pyspark_jjq.write.backfills import BackfillGuard
from pyspark_jjq.write.destination import CHANGE_COLUMNS, Destination
from pyspark_jjq.write.edits import EditDestination
from pyspark_jjq.write.partition_columns import (
    is_dynamic,
    is_partitioned,
    partition_columns,
    partitioning_in,
    resolve_columns,
)
from pyspark_jjq.write.validation import resolve_destination


@dataclass(frozen=True)
class Statement:
    """What the catalog knows about a batch write. The defaults describe one of `format("jjq")`."""

    read_at: ReadPoint | None = None
    first_uses: Sequence[ReadPoint] = ()  # where its DataFrames read the topic, possibly many writes ago
    where: Predicate | None = None  # the rows that an overwrite replaces
    draft: str | None = None  # the hidden topic that AS SELECT fills
    has_change_columns: bool = False  # the rows end with CHANGE_COLUMNS
    has_edit_columns: bool = False  # they end with EDIT_COLUMNS
    filled_columns: Sequence[str] = ()  # those that the query lacks, and that Spark has filled with nulls
    selected_by: Sequence[str] = ()  # see `EditRecords`
    is_merge: bool = False
    operation: str = "append"  # or the command that changes rows, in lower case
    source: Literal["itself", "elsewhere", "unknown"] = "unknown"  # of an overwrite's rows
    may_read_later: bool = True  # some read of the topic may go beyond `read_at`
    is_dynamic: bool | None = None  # by the statement or the session; None if only the tasks can see the session's mode
    overwrites_partitions: bool = False  # it is dynamic in a static session, as overwritePartitions() is
    is_first_load: bool = False  # its draft stands for only some rows of a table that does not exist yet
    time_zone: str | None = None  # the session's, unless only the tasks can see it
    details: WriteDetails | None = None  # of its version, without the counts
    key_statement: str | None = None  # see `EditRecords`
    analyze_condition: Callable[[str, StructType], Predicate] | None = None  # asks Spark; only the adapter can


class _InsertMissing(Overwrite):
    """A MERGE that only inserts into a table without a key. It conflicts with other such writes, but not with appends."""

    def commit(
        self, store: Any, files: Sequence[StagedFile], batch: WriterBatch | None = None, admitted: Any = ()
    ) -> Commit:
        if not files and not batch:
            return Commit()
        return super().commit(store, files, batch, admitted)


@dataclass(frozen=True)
class _DynamicBackfill(Overwrite):
    """A dynamic overwrite from an earlier state of its topic. Only the commit knows which rows must be unchanged."""

    first_uses: Sequence[ReadPoint] = ()

    def commit(
        self, store: Any, files: Sequence[StagedFile], batch: WriterBatch | None = None, admitted: Any = ()
    ) -> Commit:
        where = matching_values(RowSummary.combine(admitted).partition_values, self.columns)
        point = rebase(store.topic(self.read_at.topic), self.first_uses, where) or self.rows.read_at
        rebased_plan = replace(self, rows=replace(self.rows, read_at=point))
        return Overwrite.commit(rebased_plan, store, files, batch, admitted)


def plan_batch(options: SinkOptions, schema: StructType, overwrite: bool, statement: Statement) -> Destination:
    """Validate a batch write, and return its target with a plan."""
    if statement.draft is not None:
        return _plan_draft(options, schema, statement, statement.draft)
    if overwrite:
        return _plan_overwrite(options, schema, statement)
    if options.replace_where is not None:
        raise InvalidArgument('replaceWhere chooses the rows that an overwrite replaces; add .mode("overwrite")')
    if statement.has_edit_columns and statement.read_at is not None:
        edit_target = EditDestination.of(options, schema, statement.read_at, statement.operation, statement.selected_by)
        return with_plan(edit_target, replace(edit_target.plan, key_statement=statement.key_statement))
    if statement.has_change_columns:
        schema = StructType(schema.fields[: -len(CHANGE_COLUMNS)])
    target = resolve_destination(options, schema, streaming=False)
    if statement.read_at is None:
        return target
    # A write with a read point to a table without a key is a MERGE that only inserts.
    if not target.key:
        provenance = Provenance("itself", statement.read_at)
        return with_plan(target, _InsertMissing(statement.read_at, provenance, ALL_ROWS, matches_nothing=True))
    operation = "merge" if statement.is_merge else statement.operation
    removed_rows = 0 if statement.operation == "update" else None
    change = Change(operation, removed_rows)
    plan = ChangeRows(statement.read_at, checks_inserts=statement.is_merge, change=change)
    return replace(target, plan=plan, has_change_columns=statement.has_change_columns)


def _plan_draft(options: SinkOptions, schema: StructType, statement: Statement, draft: str) -> Destination:
    """Plan a write that creates or replaces a table, for which the catalog has created a draft."""
    store = open_store(options.path)
    target = resolve_destination(replace(options, topic=draft), schema, streaming=False)
    if statement.source == "itself":
        old_topic = find_topic(store, str(options.topic))
        if old_topic:
            check_losses(old_topic, ALL_ROWS, _provenance(old_topic, target, statement), keeps_key=bool(target.key))
    where = _resolve_condition(target, statement)
    if statement.is_first_load:
        return with_plan(target, _plan_first_load(draft, where, partition_columns(store.topic(draft))))
    target = replace(target, guard=_guard(options, statement))
    return with_plan(target, Swap(draft, statement.read_at, where or ALL_ROWS))


def _plan_first_load(draft: str, where: Predicate | None, dynamic_columns: Sequence[PartitionColumn]) -> Swap:
    """Plan an overwrite of a missing table. Loads of different rows can create it at the same time."""
    if where is not None:
        return FirstLoad(draft, replaces=where)
    if dynamic_columns:
        return FirstLoad(draft, columns=tuple(dynamic_columns))
    return Swap(draft)


def _is_dynamic(options: SinkOptions, statement: Statement) -> bool | None:
    """Return whether an overwrite is dynamic, or None if only its tasks can see that."""
    if options.partition_overwrite_mode:
        return is_dynamic(options.partition_overwrite_mode) or bool(statement.is_dynamic)
    return statement.is_dynamic


def _guard(options: SinkOptions, statement: Statement) -> BackfillGuard:
    mode = options.partition_overwrite_mode
    return BackfillGuard(
        str(options.topic),
        is_dynamic=_is_dynamic(options, statement),
        is_explicit=is_dynamic(mode) or statement.overwrites_partitions,
        names_columns=bool(options.partitioned_by),
        time_zone=statement.time_zone,
        has_static_option=bool(mode) and not is_dynamic(mode),
    )


def _plan_overwrite(options: SinkOptions, schema: StructType, statement: Statement) -> Destination:
    """Plan an overwrite of all rows, of those that match a condition, or of the written partition values."""
    name = options.topic
    if name is None:
        raise InvalidArgument('an overwrite replaces one topic; name it with .option("topic", "flights")')
    target = resolve_destination(options, schema, streaming=False, overwrite=True)
    where = _resolve_condition(target, statement)
    store = open_store(options.path, create=target.is_new)
    if target.is_new:
        try:
            draft = Swap.begin(store, name, "create", **target.definition()).draft
        except TopicExists:  # another load has just created it
            return _plan_overwrite(options, schema, statement)
        dynamic_columns = target.partition_columns if _is_dynamic(options, statement) else ()
        return with_plan(target, _plan_first_load(draft, where, dynamic_columns))
    if where is None:
        target = replace(target, guard=_guard(options, statement))
    old_topic = store.topic_by_id(target.topic_id)
    if where is not None:
        statement = replace(statement, read_at=rebase(old_topic, statement.first_uses, where) or statement.read_at)
    provenance = _provenance(old_topic, target, statement)
    columns = _dynamic_columns(old_topic, target, where, statement)
    if columns or where is not None:
        target = replace(target, new_partitioning="")  # a changed property would fail parallel loads of other rows
    column_names = [column.name for column in columns]
    compared_columns = column_names or (path[0] for path in column_paths(where or ALL_ROWS))
    _check_comparable(old_topic, target, compared_columns)
    if where is None and _is_dynamic(options, statement) is None:
        target = replace(target, needs_static_session=is_partitioned(old_topic) or bool(options.partitioned_by))
    if (target.replaces_schema and where is not None) or (options.overwrite_schema and columns):
        raise InvalidArgument(
            "overwriteSchema replaces all rows, so it takes no condition or dynamic mode; use mergeSchema instead, or "
            "set partitionOverwriteMode to static"
        )
    if target.replaces_schema:
        # This raises unless the new schema keeps the partition columns.
        resolve_columns(
            options.partitioned_by or partitioning_in(dict(old_topic.config.properties)), target.target_schema
        )
        return with_plan(target, plan_overwrite(store, old_topic, None, provenance, schema=target.target_schema))
    if columns:
        frame_names = set(match_names(schema.names, column_names)).difference(statement.filled_columns)
        if missing_names := [name for name in column_names if name not in frame_names]:
            raise SchemaMismatch(
                f"table {old_topic.name!r} is partitioned by {', '.join(missing_names)}, which the rows of this dynamic overwrite "
                "lack; add that column with the value to replace"
            )
        read_point = rebase(old_topic, statement.first_uses, NEVER)
        # The rows may come from an earlier state of the topic.
        if read_point and any(point != read_point for point in statement.first_uses):
            plan = _DynamicBackfill(read_point, provenance, ALL_ROWS, first_uses=statement.first_uses)
            checked_plan = Overwrite.of(old_topic, replace(provenance, read_at=read_point), columns=columns)
            return with_plan(
                target, replace(plan, columns=checked_plan.columns, is_compacted=checked_plan.is_compacted)
            )
        return with_plan(target, Overwrite.of(old_topic, provenance, columns=columns).holding(store))
    try:
        overwrite_plan = plan_overwrite(store, old_topic, where, provenance)
        if isinstance(overwrite_plan, Overwrite):
            overwrite_plan = overwrite_plan.holding(store)
        return with_plan(target, overwrite_plan)
    except TopicInUse, Forbidden:
        if where is None or old_topic.key:
            raise
    # The topic cannot be swapped. But this may be a repeated batch, whose first commit appended the matching rows. Only
    # a commit recognises a repeat, so leave the choice of plan to the commit.
    return with_plan(target, Overwrite.of(old_topic, provenance, where))


def _dynamic_columns(
    old_topic: Topic, target: Destination, where: Predicate | None, statement: Statement
) -> list[PartitionColumn]:
    """Return the partition columns by which a dynamic overwrite replaces rows. Other overwrites have none."""
    options = target.options
    by_option = is_dynamic(options.partition_overwrite_mode)
    if by_option and where is not None and (options.partitioned_by or is_partitioned(old_topic)):
        raise InvalidArgument("an overwrite takes either a condition or partitionOverwriteMode=dynamic; remove one")
    if where is not None or not _is_dynamic(options, statement):
        return []
    return list(target.partition_columns) or partition_columns(old_topic)


def _resolve_condition(target: Destination, statement: Statement) -> Predicate | None:
    """Return an overwrite's condition, from the statement or from replaceWhere, or None if it has none."""
    sql = target.options.replace_where
    if sql is None:
        return statement.where
    if statement.where is not None:
        raise InvalidArgument("this overwrite already has a condition; remove the option replaceWhere")
    if target.target_schema is None:
        raise InvalidArgument("replaceWhere is for topics with a schema; overwrite all records, or use DELETE")
    return _parse_condition(sql, StructType([spark_field(field) for field in target.target_schema]), statement)


def _parse_condition(sql: str, columns: StructType, statement: Statement) -> Predicate:
    """Read replaceWhere as one of jjq's filters, or else as Spark reads the condition of REPLACE WHERE.

    The filters come first, so that they mean the same with and without the adapter, whatever the session's settings.
    """
    fields = ArrowFields({field.name: field for field in columns})
    doubled_quotes = versions.SPARK >= (4, 1)
    refuse_quoted_columns(sql, fields, doubled_quotes=doubled_quotes)  # to Spark, "day" <> 'x' is true for every row
    try:
        return parse_where(sql, fields, limited=False, doubled_quotes=doubled_quotes)
    except InvalidArgument as error:
        if statement.analyze_condition is None:
            raise InvalidArgument(
                f"{error.message}. Without the adapter, replaceWhere cannot use the session's time zone or Spark's "
                "functions; for the conditions of REPLACE WHERE, call pyspark_jjq.register(spark), and leave "
                "spark.jjq.formatAdapter on",
                option="replaceWhere",
            ) from None
    return statement.analyze_condition(sql, columns)


def _check_comparable(old_topic: Topic, target: Destination, columns: Iterable[str]) -> None:
    """Check that the write keeps the types of these columns, because one condition applies to old and new rows."""
    old_types = {field.name: field.type for field in old_topic.schema or ()}
    new_types = {field.name: field.type for field in target.target_schema or ()}
    for name in columns:
        if old_types.get(name) != new_types.get(name):
            raise InvalidArgument(
                f"the condition of this overwrite uses the column {name!r}, which the write adds or changes; alter "
                "the topic first"
            )


def _provenance(old_topic: Topic, target: Destination, statement: Statement) -> Provenance:
    """Describe where an overwrite's rows come from, and which record metadata they carry."""
    kafka_columns = target.schema.names if target.target_schema is None else ()
    written_metadata = {
        "_key": "key" in kafka_columns or target.key or target.options.key_column,
        "_headers": "headers" in kafka_columns,
        "_timestamp": old_topic.config.timestamps == "producer" and target.time_column,
    }
    return Provenance(
        statement.source,
        statement.read_at,
        frozenset(name for name, is_written in written_metadata.items() if is_written),
        may_read_later=statement.may_read_later,
    )


def with_plan(target: Destination, plan: WritePlan) -> Destination:
    """Return the target with this plan. The rows of a swap go to its draft."""
    options = replace(target.options, topic=plan.draft) if isinstance(plan, Swap) else target.options
    return replace(target, options=options, plan=plan)
