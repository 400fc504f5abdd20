"""The target of a write: creating its topics, and staging rows for them."""

import abc
from collections.abc import Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime
from functools import cached_property, reduce
from typing import Any

import pyarrow as pa
from pyspark.sql.types import StructType

from jjq import (
    Commit,
    Forbidden,
    InvalidArgument,
    ReadPoint,
    SchemaMismatch,
    Stage,
    StagedFile,
    Store,
    Topic,
    TopicNotFound,
)
from jjq.columns import compute as pc
from jjq.columns.casting import conform
from jjq.columns.declared_key import DELETED, inexact_type
from jjq.columns.schema import match_names
from jjq.history.versions import WriteDetails
from jjq.model import visible_name
from jjq.plans.overwrites import Overwrite
from jjq.plans.partition_values import PartitionColumn
from jjq.plans.plan import Append, ChangeRows, WritePlan, WriterBatch
from jjq.plans.summaries import RowSummary, SummaryCollector
from jjq.plans.write_details import count_changes, with_details
from pyspark_jjq.options.parse import SinkOptions, warn_ignored
from pyspark_jjq.schemas import topic_schema
from pyspark_jjq.stores import DriverPath, find_topic, open_store
from pyspark_jjq.write import notices
from pyspark_jjq.write.backfills import BackfillGuard, TaskSession
from pyspark_jjq.write.columns import (
    columns_beyond_kafka,
)
from pyspark_jjq.write.partition_columns import PARTITIONED_BY, declare_columns

# The last columns of a DELETE, UPDATE or MERGE: an updated row's headers, and whether the row is an insert.
CHANGE_COLUMNS = ("_headers", "jjq.inserted")


@dataclass(frozen=True)
class Staging:
    """A stage, with the handles of the topics that it has written to, and what the commit needs to know."""

    store: Store
    stage: Stage
    summaries: SummaryCollector = field(default_factory=SummaryCollector)
    topics: dict[str, Topic] = field(default_factory=dict)

    def topic(self, name: str) -> Topic:
        if name not in self.topics:
            self.topics[name] = self.store.topic(name)
        return self.topics[name]


@dataclass(frozen=True)
class Destination(abc.ABC):
    """The target of a write. It is pickled for executors."""

    options: SinkOptions
    schema: StructType
    target_schema: pa.Schema | None = None  # the topic's schema after the write
    _: KW_ONLY
    is_new: bool = False  # the topic (or the store, if rows name their topics) does not exist yet
    key: tuple[str, ...] = ()  # the topic's declared key
    plan: WritePlan = field(default_factory=Append)
    guard: BackfillGuard | None = None
    replaces_schema: bool = False  # `target_schema` need not fit the topic's rows
    has_change_columns: bool = False  # batches go on with CHANGE_COLUMNS after those of `schema`
    needs_static_session: bool = False  # it replaces all partition values, and only its tasks see the session's mode
    partition_columns: tuple[PartitionColumn, ...] = ()  # those that the write names
    new_partitioning: str = ""  # the value that the write gives the property PARTITIONED_BY
    partitioning_problem: str = ""  # why the table cannot get a stream's partitionBy
    topic_id: str = ""  # if the topic existed
    table_id: str = ""  # stays the same when the topic is replaced
    driver_path: DriverPath | None = None
    ignores_timestamps: bool = False  # the frame has record times, but the topic assigns its own
    ignored_settings: str = ""  # the options for a new topic that differ from the existing one
    details: WriteDetails | None = None  # of the version, without the counts
    empty_merge_at: ReadPoint | None = None  # the read point of a merge that gets a version even if it changes no row

    @property
    def knows_partitioning(self) -> bool:
        """Whether a stream is known to have no partitionBy, or has columns that its table declares."""
        if self.partitioning_problem or (self.new_partitioning and not self.is_new):
            return False
        return self.options.stream_columns is not None or bool(self.options.partitioned_by)

    def warn(self) -> None:
        """Logs what the write will ignore, such as a key's collation. Called on the driver, where the user sees it."""
        warn_ignored(self.options.ignored_names)
        if self.ignored_settings:
            notices.warn_settings_ignored(self.options.path, self.options.topic, self.ignored_settings)
        if self.partitioning_problem:
            notices.warn_partitioning_ignored(self.options.path, self.options.topic, self.partitioning_problem)
        if self.ignores_timestamps:
            notices.warn_timestamps_ignored(self.options.path, self.options.topic)
        if self.is_new and not self._key_columns() and (extra_names := columns_beyond_kafka(self.schema)):
            notices.warn_not_kafka_rows(self.options.path, self.options.topic, ", ".join(extra_names))
        for schema in (topic_schema(self.schema), self.target_schema or pa.schema([])):
            for name in match_names(self._key_columns(), schema.names):
                if name in schema.names and (kind := inexact_type(schema.field(name))):
                    notices.warn_key_is_bytes(self.options.path, self.options.topic, name, kind)

    def has_null_rows(self, batch: pa.RecordBatch) -> bool:
        """Return whether a row looks like a delete whose `_deleted` was not selected: it has only a key."""
        if not self.key or isinstance(self.plan, ChangeRows | Overwrite):
            return False
        if DELETED in match_names(self.schema.names, [DELETED]):
            return False
        set_in_deletes = [name for name in (*self.key, self.options.sequence_by, self.options.timestamp_column) if name]
        ignored_names = match_names(set_in_deletes, self.schema.names)
        values = [batch.column(column.name) for column in self.schema if column.name not in ignored_names]
        if not values or not all(column.null_count for column in values):
            return False
        is_all_null = reduce(pc.and_, (column.is_null() for column in values))
        return bool(is_all_null.true_count)

    def _key_columns(self) -> Sequence[str]:
        """The columns that give each record its key."""
        if self.target_schema is None:
            return ["key"]
        if self.key:
            return self.key
        return [self.options.key_column] if self.options.key_column else []

    def check_visible(self) -> None:
        """Raise StoreNotFound unless this task sees the driver's store. Tasks call this first."""
        if self.driver_path is not None:
            self.driver_path.check_visible(self.options.path)

    def create(self) -> Store:
        """Create the store and the topic if they are missing, and return the store."""
        store = open_store(self.options.path, create=True)
        if self.options.topic is not None:
            try:
                self._create_topic(store, self.options.topic)
            except Forbidden as error:
                raise Forbidden(
                    f"{error.message}, and topic {self.options.topic!r} is missing; create it first (`jjq topic create`), "
                    "or give the token the `admin` right for it"
                ) from error
        return store

    def _create_topic(self, store: Store, name: str) -> Topic:
        return store.create_topic(name, exist_ok=True, **self.definition())

    def definition(self) -> dict[str, Any]:
        """The arguments that create a missing topic."""
        settings: dict[str, Any] = {"timestamps": "producer"} if self.time_column else {}
        if self.key:
            settings["key"] = self.key
        if self.options.sequence_by is not None:
            settings["sequence_by"] = self.options.sequence_by
        if self.new_partitioning:
            settings["properties"] = {PARTITIONED_BY: self.new_partitioning}
        return {
            "partitions": self.options.partitions,
            "schema": self.target_schema,
            **self.options.settings,
            **settings,
        }

    def commit(
        self,
        store: Store,
        files: Sequence[StagedFile],
        batch: WriterBatch | None,
        summaries: Sequence[RowSummary],
        session: TaskSession,
    ) -> Commit:
        if self.details is not None:
            details = self.details._replace(user_metadata=self.options.user_metadata)
            if details.user_metadata is None:
                details = details._replace(user_metadata=session.user_metadata)
            store = with_details(store, count_changes(details, files, summaries))
        if self.empty_merge_at is not None and not files:
            return self.plan.commit_empty_merge(store, self.empty_merge_at, batch)
        if self.guard is None:
            return self.plan.commit(store, files, batch, summaries)
        return self.guard.commit(self.plan, store, files, batch, summaries, session)

    def declare_partitioning(self, store: Store) -> None:
        """Give an existing topic the write's partition columns. Call it after the commit, which may add those columns."""
        if self.new_partitioning and not self.is_new:
            declare_columns(store, visible_name(str(self.options.topic)), self.new_partitioning)

    def add_columns(self, store: Store) -> None:
        """Apply mergeSchema's new columns for a write without rows, which has no staged file to carry them."""
        if self.options.merge_schema and self.options.topic is not None:
            stored_names = {column.name for column in store.topic(self.options.topic).schema or ()}
            new_columns = [column for column in self.target_schema or () if column.name not in stored_names]
            if new_columns:
                store.alter_topic(self.options.topic, add_columns=pa.schema(new_columns))

    @property
    def time_column(self) -> str | None:
        return self.options.timestamp_column

    def _timestamps(self, topic: Topic, batch: pa.RecordBatch) -> pa.Array | None:
        """The record times, or None if the topic assigns them. A null means now, as in `push`."""
        if self.time_column is None:
            return None
        if topic.config.timestamps == "broker":
            check_producer_time(topic, self.options)
            if not self.ignores_timestamps:  # the driver cannot warn about topics that rows name
                notices.warn_timestamps_ignored(self.options.path, topic.name)
            return None
        times = batch.column(self.time_column)
        if not times.null_count:
            return times
        return times.cast(pa.timestamp("us", "UTC")).fill_null(datetime.now(UTC))

    def all_have_keys(self, batch: pa.RecordBatch) -> bool:
        """Return whether the partition of every row is independent of the task that wrote it."""
        return any(not column.null_count for column in self._routing_columns(batch))

    def find_updates(self, batch: pa.RecordBatch) -> pa.Array | None:
        """Return whether each row of a MERGE by key is an update. Return None for any other write."""
        if not (self.has_change_columns and isinstance(self.plan, ChangeRows) and self.plan.checks_inserts):
            return None
        _, is_insert = _change_columns(batch)
        return pc.invert(pc.or_(is_insert, batch[DELETED].fill_null(False)))

    def key_bytes(self, batch: pa.RecordBatch) -> int:
        """Estimate the size of the rows' record keys."""
        return sum(column.nbytes for column in self._routing_columns(batch))

    def _routing_arguments(self, topic: Topic, batch: pa.RecordBatch, task: int) -> dict[str, Any]:
        """The arguments of `Stage.write` that send rows without a key to the task's partition."""
        some_have_keys = any(column.null_count < len(batch) for column in self._routing_columns(batch))
        if some_have_keys or topic.key:
            return {"default_partition": task}
        return {"partition": task % topic.partitions}

    @abc.abstractmethod
    def _routing_columns(self, batch: pa.RecordBatch) -> list[pa.Array]:
        """The columns whose values, unless null, choose a row's partition."""

    @abc.abstractmethod
    def write(self, staging: Staging, batch: pa.RecordBatch, task: int) -> None:
        """Stage the rows of a non-empty batch."""


@dataclass(frozen=True)
class SchemaDestination(Destination):
    """A topic with a schema. Columns are matched by name, and missing ones are null."""

    def _routing_columns(self, batch: pa.RecordBatch) -> list[pa.Array]:
        return [batch.column(name) for name in match_names(self._key_columns(), batch.schema.names)]

    def write(self, staging: Staging, batch: pa.RecordBatch, task: int) -> None:
        """Convert a batch to the topic's schema, let the write plan check it, and stage it."""
        assert self.options.topic is not None
        topic = staging.topic(self.options.topic)
        if self.options.delete_column is not None:
            batch = _flag_deletes(batch, self.options.delete_column)
        # This also attaches the Spark type details that new columns keep.
        rows = conform(pa.Table.from_batches([batch.select(self.schema.names)]), self.target_schema)
        key = self.options.key_column
        if key:
            [key] = match_names([key], rows.schema.names)
        merge = self.options.merge_schema and rows.schema != topic.schema
        times = self._timestamps(topic, batch)
        route = self._routing_arguments(topic, batch, task)
        headers = None
        is_insert = None
        if self.has_change_columns:
            headers, is_insert = _change_columns(batch)
        key_columns = [key] if key else []
        summary = self.plan.admit(rows, self.key or key_columns, is_insert)
        if any(summary):  # the plan has recorded something for the commit
            staging.summaries.append(summary)
        staging.stage.write(topic, rows, key=key, headers=headers, timestamps=times, merge_schema=merge, **route)


@dataclass(frozen=True)
class KafkaDestination(Destination):
    """Topics without a schema: value, key, headers, partition, topic and timestamp as Spark's Kafka sink takes them."""

    def _routing_columns(self, batch: pa.RecordBatch) -> list[pa.Array]:
        return [batch.column(name) for name in ("partition", "key") if name in self._names]

    def write(self, staging: Staging, batch: pa.RecordBatch, task: int) -> None:
        """Stage a batch for the topic of the options, or else each row for the topic that it names."""
        if self.options.topic is not None:
            if "key" in self._names:
                self.plan.admit(pa.table({"key": batch["key"]}), ["key"])
            self._write_topic(staging.topic(self.options.topic), staging.stage, batch, task)
            return
        for name, topic_rows in _group_by_column(batch, "topic"):
            if name is None:
                raise InvalidArgument(
                    "a row has a null topic: fill the column topic for every row, filter such rows out, "
                    'or name one topic for all with .option("topic", "flights")'
                )
            if name == self.options.dead_letter:
                raise InvalidArgument(f"a row names the topic {name!r}, which is only for dead letters")
            if name not in staging.topics:
                staging.topics[name] = self._resolve_topic(staging.store, name)
            self._write_topic(staging.topics[name], staging.stage, topic_rows, task)

    def _resolve_topic(self, store: Store, name: str) -> Topic:
        topic = find_topic(store, name)
        if topic is None:
            if not self.options.create_topic:
                raise TopicNotFound(f"topic {name!r}, named by a row, does not exist, and createTopic is false")
            topic = self._create_topic(store, name)
        if topic.schema is not None:
            raise SchemaMismatch(
                f'topic {name!r}, named by a row, has a schema, but a topic column works only for topics without one; write to it with .option("topic", "{name}")'
            )
        return topic

    def _write_topic(self, topic: Topic, stage: Stage, batch: pa.RecordBatch, task: int) -> None:
        """Stage rows with Kafka's columns for one topic, in the partitions that they name, if any."""
        names = self._names
        partition_groups = _group_by_column(batch, "partition") if "partition" in names else [(None, batch)]
        for partition, rows in partition_groups:
            if partition is not None and not 0 <= partition < topic.partitions:
                raise InvalidArgument(
                    f"a row names partition {partition}, and topic {topic.name!r} has 0 to {topic.partitions - 1}; "
                    "drop the column partition to let the key choose"
                )
            values = pa.RecordBatch.from_arrays([self._values(rows)], names=["value"])
            keys = _binary_column(rows, "key") if "key" in names else None
            headers = rows.column("headers") if "headers" in names else None
            times = self._timestamps(topic, rows)
            route = self._routing_arguments(topic, rows, task) if partition is None else {"partition": partition}
            stage.write(topic, values, keys=keys, headers=headers, timestamps=times, **route)

    def _values(self, batch: pa.RecordBatch) -> pa.Array:
        """The values, which are null in deletes."""
        values = _binary_column(batch, "value")
        if self.options.delete_column is None:
            return values
        is_delete = batch.column(self.options.delete_column).fill_null(False)
        if batch.column("key").filter(is_delete).null_count:
            raise InvalidArgument(
                "a row that deleteColumn marks has a null key; a delete needs the key that it removes"
            )
        return pc.if_else(is_delete, None, values)

    @property
    def time_column(self) -> str | None:
        if self.options.timestamp_column:
            return self.options.timestamp_column
        return "timestamp" if "timestamp" in self._names else None

    @cached_property
    def _names(self) -> frozenset[str]:
        return frozenset(self.schema.fieldNames())


def check_producer_time(topic: Topic, options: SinkOptions) -> None:
    if options.timestamp_column is not None and topic.config.timestamps == "broker":
        raise InvalidArgument(
            f"timestampColumn cannot be used because topic {topic.name!r} assigns its own timestamps; remove the option, or write to a new topic"
        )


def _change_columns(batch: pa.RecordBatch) -> tuple[pa.Array | None, pa.Array]:
    """Decode CHANGE_COLUMNS. A row has no headers if its flag is true or null; ChangeWriter.java gives the reason."""
    headers, is_insert = map(batch.column, CHANGE_COLUMNS)
    update_headers = None
    if is_insert.false_count:
        update_headers = pc.if_else(is_insert, pa.scalar(None, headers.type), headers)
    return update_headers, is_insert.fill_null(False)


def _flag_deletes(batch: pa.RecordBatch, column: str) -> pa.RecordBatch:
    """Set `_deleted` where the column is true. Rows that were deletes remain so."""
    is_flagged = batch.column(column).fill_null(False)
    [flag_name] = match_names([DELETED], batch.schema.names)
    if flag_name not in batch.schema.names:
        return batch.append_column(DELETED, is_flagged)
    is_delete = pc.or_(is_flagged, batch.column(flag_name).cast(pa.bool_()).fill_null(False))
    return batch.set_column(batch.schema.get_field_index(flag_name), flag_name, is_delete)


def _binary_column(batch: pa.RecordBatch, name: str) -> pa.Array:
    array = batch.column(name)
    return array if array.type == pa.binary() else array.cast(pa.binary())


def _group_by_column(batch: pa.RecordBatch, name: str) -> Iterator[tuple[Any, pa.RecordBatch]]:
    """Group rows by a column, keeping their order. A batch with a single value is not copied."""
    column = batch.column(name)
    try:
        values = column.unique().to_pylist()
    except UnicodeDecodeError:
        raise InvalidArgument(f"column {name!r} has text that is not UTF-8") from None
    if len(values) == 1:
        yield values[0], batch
        return
    for value in values:
        if value is None:
            yield value, batch.filter(pc.is_null(column))
        else:
            yield value, batch.filter(pc.fill_null(pc.equal(column, value), False))
