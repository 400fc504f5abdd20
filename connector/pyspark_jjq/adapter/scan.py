"""Batch reads of a table: its columns and filters, its moment, its row count and its size."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import cast

import pyarrow as pa
from pyspark.sql.datasource import InputPartition

from jjq import InvalidArgument, PartitionOffsets, Slice, Topic
from jjq.base.clock import EPOCH
from jjq.filters.predicates import Compare, Predicate
from jjq.filters.pruning import Filter
from jjq.history.stretches import TopicPositions
from jjq.scans.as_of import end_offsets_as_of
from jjq.scans.dividing import Divided, divide
from jjq.scans.past import version_of
from pyspark_jjq.adapter import layouts
from pyspark_jjq.adapter.cutoffs import FirstRows, find_cutoff
from pyspark_jjq.adapter.filters import ALWAYS, Node, all_of, translate
from pyspark_jjq.adapter.size import estimate_bytes, estimate_route_bytes
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.boundaries import Instant
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.predicate_columns import comparable_column
from pyspark_jjq.read.batch_reader import BatchPlan, BatchReader, LivePartition
from pyspark_jjq.read.layouts import of_sizes
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.read.reader import (
    SlicePartition,
    fill_tasks,
    input_partitions,
    read_slices,
)
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.scans import await_ending
from pyspark_jjq.read.table_tasks import split_bytes
from pyspark_jjq.stores import TopicView, pinned_topic, view_of, with_retries

type EndPositions = Sequence[Sequence[int]]  # the end offset and lineage of each partition

_GUESSED_BYTES = 20  # of a value whose length varies
_MAX_SIZED_TOPICS = 8  # the estimate samples each
EMPTY_TASK = InputPartition(None)  # only keeps the numbers of the other tasks


def current_offsets(table: CatalogTable, topic: Topic) -> Sequence[PartitionOffsets]:
    """Return the offsets of a table's partitions. For a past time, first wait for the writes that ran then."""
    if table.version is not None:
        return version_of(topic, table.version).offsets
    if (time := table.as_of_us) is not None:
        with_retries(lambda: topic.resolve(_end_time(time), end=True) if table.latest else topic.past_state(time + 1))
    return with_retries(topic.offsets)


def is_counted(table: CatalogTable, topic: Topic) -> bool:
    """Return whether a table has one row for each offset in its range."""
    return not (table.latest or table.feed or topic.row.has_bases) and (
        table.as_of_us is None or topic.config.timestamps == "broker"
    )


class _FilteredTask(SlicePartition):
    """A task with the filter of its plan. Spark copies the reader before it has a cutoff or a runtime filter."""

    def __init__(self, task: SlicePartition, where: Predicate | None) -> None:
        super().__init__(task.value, task.topics, task.scan_tasks)
        self.steps = task.steps
        self.where = where


class QueryReader(BatchReader):
    """A read of the columns and rows that one query needs."""

    first_rows: Sequence[FirstRows] = ()  # if given, the query needs only these rows
    cores: int | None = None  # of Spark's executors
    exact_tasks = False  # the query's result may depend on which task reads a row
    numbered_tasks = False  # like `exact_tasks`, but one task looks up a partition's keys
    is_counted = True  # it has one row for each offset in its range
    _tasks_watch_streams = False

    def __init__(
        self,
        options: SourceOptions,
        rows: RowFormat,
        topic_ids: Sequence[str],
        topics: Sequence[Topic],
        *,
        with_base: bool = False,
    ) -> None:
        """Set up a read of the topics with `topic_ids`, which is empty if each task chooses its topics itself."""
        super().__init__(options, rows, with_base=with_base)
        self._topic_ids = topic_ids
        self._read_share = max((_read_share(topic, rows) for topic in topics), default=1.0)

    def uses_filter(self, condition: Node) -> bool:
        """Return whether one of the query's filters rules out any rows before they reach Spark."""
        return translate([condition], {field.name: field for field in self.rows.schema}) != ALWAYS

    def _plan(self, share: LivePartition | None = None) -> BatchPlan:
        """Plan the read. If the query needs only its first rows in some order, prune the plan by a cutoff value."""
        plan = super()._plan(share)
        slice_groups, table_scans, _ = plan
        self._planned_where = self.rows.where
        # A task that skips lost records could skip the rows that gave the cutoff.
        if not self.first_rows or self.exact_tasks or not self.options.fail_on_data_loss or self._with_base:
            return plan
        if len(self._topic_ids) != 1 or self.options.include_deletes:
            return plan
        topic = pinned_topic(self.options.path, self._topic_ids[0])
        if (within_cutoff := find_cutoff(topic, self.rows, self.first_rows, slice_groups, table_scans)) is None:
            return plan
        self._planned_where = all_of([self.rows.where or ALWAYS, within_cutoff])
        where = Filter(self._planned_where, self.rows.prunable_names(topic))
        scan_ranges = [scan.part for scan in table_scans]
        return plan._replace(
            slice_groups=where.prune_all(slice_groups, topic.reader),
            table_scans=divide(topic, scan_ranges, where, split_bytes(self.options)),
        )

    def partitions(self) -> Sequence[InputPartition]:
        """Return Spark's tasks, each with the plan's filter.

        Unless the query depends on the tasks' numbers, empty tasks are dropped, and the rest may be merged.
        """
        if self.options.live_read:
            return super().partitions()
        tasks = cast(list[SlicePartition], super().partitions())
        if self.exact_tasks or self.numbered_tasks:
            return [
                _FilteredTask(task, self._planned_where) if task.value or task.scan_tasks else EMPTY_TASK
                for task in tasks
            ]
        tasks = [task for task in tasks if task.value or task.scan_tasks]
        may_pack = len(self._topic_ids) == 1 and not any(task.scan_tasks or task.steps for task in tasks)
        if may_pack and self.cores and len(tasks) > self.cores:
            # A task that spans several partitions fetches them concurrently, and pays Spark's overhead once.
            options = replace(self.options, min_partitions=max(self.cores, self.options.min_partitions or 1))
            slices = [*task.value for task in tasks]
            packed_tasks = cast(list[SlicePartition], input_partitions(options, [slices], self._read_share))
            if len(packed_tasks) < len(tasks):
                tasks = packed_tasks
        return [_FilteredTask(task, self._planned_where) for task in tasks]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        if isinstance(partition, LivePartition):
            yield from super().read(partition)
        elif isinstance(partition, _FilteredTask):  # Spark supplies a placeholder partition for an empty plan
            rows = replace(self.rows, where=partition.where)
            yield from read_slices(self.options, rows, LossPolicy(self.options.fail_on_data_loss), partition)

    @message_first()
    def count(self) -> int:
        """The number of records in the range. Planning reports lost records, as it does for a read."""
        slice_groups, table_scans, _ = with_retries(self._plan)
        log_rows = sum(block.end - block.start for group in slice_groups for block in group)
        return log_rows + sum(scan.rows_in(block) for scan in table_scans for block in scan.pieces)

    @message_first()
    def size(self, topic: Topic | None = None) -> int | None:
        """Estimate the bytes of the rows, which Spark compares with its broadcast threshold.

        Return None for a live read, whose size may change, and for a read of too many topics to sample.

        `topic` is the only topic of the read, if the caller has it.
        """
        if self.options.live_read or len(self._topic_ids) > _MAX_SIZED_TOPICS:
            return None
        slice_groups, table_scans, route_tasks = with_retries(self._plan)
        route_slices = [*task.value for task in route_tasks]
        if len({route_slice.topic_id for route_slice in route_slices}) > _MAX_SIZED_TOPICS:
            return None
        planned_topic_ids = {group[0].topic_id for group in slice_groups if group} | {
            scan.part.topic_id for scan in table_scans
        }
        return estimate_route_bytes(self.options.path, self.rows, route_slices) + sum(
            estimate_bytes(
                topic.pinned() if topic else pinned_topic(self.options.path, topic_id),
                self.rows,
                [group for group in slice_groups if group and group[0].topic_id == topic_id],
                [scan for scan in table_scans if scan.part.topic_id == topic_id],
            )
            for topic_id in planned_topic_ids
        )


class TableReader(QueryReader):
    """A read of a table up to the end positions that all scans of its query share, or else to its current ones."""

    _is_reused = False
    _record_keys: list[bytes] | None = None  # if given, only their rows are planned

    def __init__(
        self,
        table: CatalogTable,
        topic: Topic,
        options: SourceOptions,
        columns: Sequence[str],
        filters: Sequence[Node],
        end_positions: EndPositions | None,
    ) -> None:
        table.check_feed(options)
        self._table = table
        self._end_positions = end_positions
        self.is_counted = is_counted(table, topic)
        options = replace(options, latest_by_key=table.latest)
        time_filter = ALWAYS
        if table.as_of_us is not None:
            if options.ending is not None:
                raise InvalidArgument("TIMESTAMP AS OF cannot be combined with an ending option; remove one of them")
            end = _end_time(table.as_of_us)
            if table.latest:
                options = replace(options, ending=Instant(end.isoformat()))
            elif topic.config.timestamps == "producer":  # the records are in any order of time
                columns = [*columns, time := table.metadata_name("_timestamp")]
                time_filter = Compare(comparable_column([time], {time: table.select([time])[0]}), "less", end)
        schema = table.select(columns or [table.metadata_name("_partition")])  # a batch needs a column to have rows
        rows = RowFormat.of([topic], schema, options, is_pruned=True)
        where = all_of([rows.where or ALWAYS, time_filter, translate(filters, {field.name: field for field in schema})])
        rows = replace(rows, where=None if where == ALWAYS else where)
        with_base = topic.row.has_bases and not table.latest
        super().__init__(options, rows, [table.id], [topic], with_base=with_base)

    def look_up(self, record_keys: list[bytes]) -> Iterator[pa.RecordBatch] | None:
        """Read the rows of some keys in this process. Return None if the store cannot look keys up."""
        key_reader = copy.copy(self)
        key_reader._record_keys = record_keys
        table_scans = with_retries(key_reader._plan).table_scans
        if any(scan.part.rows.keys is None for scan in table_scans):
            return None
        task = SlicePartition([scan.pieces[0] for scan in table_scans], {}, [scan.part for scan in table_scans])
        return read_slices(self.options, self.rows, LossPolicy(self.options.fail_on_data_loss), task)

    def tasks_without_filter(self) -> list[SlicePartition]:
        """Return the tasks for a reader that has the filter itself."""
        tasks = cast(list[SlicePartition], self.partitions())
        return [SlicePartition(task.value, task.topics, task.scan_tasks) for task in tasks]

    def _filter(self, topic: Topic) -> Filter | None:
        if self._record_keys is None:
            return super()._filter(topic)
        return Filter(ALWAYS, {}, self._record_keys)

    def _views(self) -> dict[str, TopicView]:
        """Return the topic's view by name, with its offsets cut at the query's end positions and TIMESTAMP AS OF."""
        topic = pinned_topic(self.options.path, self._table.id)
        if self._table.as_of_us is None:
            await_ending(self.options)
        view = view_of(topic, current_offsets(self._table, topic) if self._end_positions is None else topic.offsets())
        if self._end_positions is not None:
            offsets = {
                p: replace(view.offsets[p], start=min(view.offsets[p].start, end), end=end, lineage=lineage)
                for p, (end, lineage) in enumerate(self._end_positions)
            }
            view = replace(view, offsets=offsets)
        if self._table.as_of_us is not None and not self._table.latest:
            skip = not self.options.fail_on_data_loss
            past_end_offsets = end_offsets_as_of(topic, self._table.as_of_us, with_base=self._with_base, skip=skip)
            view = replace(
                view,
                offsets={
                    p: replace(bounds, end=min(bounds.end, past_end_offsets[p])) for p, bounds in view.offsets.items()
                },
            )
        return {view.name: view}

    def _ranges(self, views: Mapping[str, TopicView]) -> list[tuple[TopicView, TopicPositions, TopicPositions]]:
        [(view, start, end)] = topic_ranges = super()._ranges(views)
        has_base = self.options.latest_by_key or self._with_base  # then maintenance moves the start of the log
        self._partition_ranges = [
            Slice(view.id, view.name, p, 0 if has_base else start.partitions[p].offset, stop.offset, stop.lineage, 0)
            for p, stop in end.partitions.items()
        ]
        return topic_ranges

    def _tasks(
        self, options: SourceOptions, slices: Sequence[Sequence[Slice]], table_scans: Sequence[Divided]
    ) -> list[InputPartition]:
        """Divide a plan into tasks, in the order of partitions and offsets.

        With `exact_tasks`, a scan is divided by offsets alone, so that compaction cannot move rows between tasks.
        Lookups by key and all other reads are divided by size.
        """
        if self.exact_tasks and all(scan.part.rows.keys is None for scan in table_scans):
            return [
                *fill_tasks(
                    options, layouts.by_offsets(options, self._partition_ranges, table_scans), slices, table_scans
                )
            ]
        layout = layouts.in_order(of_sizes(options, slices, table_scans, self._read_share))
        return [*fill_tasks(options, layout, slices, table_scans, exact=False)]


def _read_share(topic: Topic, rows: RowFormat) -> float:
    """Guess the share of a topic's bytes that a read needs. It is at least a quarter, in case the guess is far too low."""
    widths = {field.name: _value_width(field.type) or _GUESSED_BYTES for field in topic.schema or ()}
    read_bytes = sum(widths.get(name, 0) for name in rows.stored_names(topic).values())
    return max(0.25, read_bytes / sum(widths.values())) if widths else 1.0


def _value_width(kind: pa.DataType) -> float:
    """The bytes of a value, or 0 if they vary."""
    return kind.bit_width / 8 if pa.types.is_primitive(kind) or pa.types.is_decimal(kind) else 0


def _end_time(as_of_us: int) -> datetime:
    """The exclusive end of the records that exist at a time."""
    try:
        return EPOCH + timedelta(microseconds=as_of_us + 1)
    except OverflowError:
        raise InvalidArgument("TIMESTAMP AS OF must be in the years 1 to 9999") from None
