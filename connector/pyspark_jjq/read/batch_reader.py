"""Batch reads. Spark pickles a reader and sends it to the tasks, so it holds only options and the row format."""

import logging
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, cast

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition

from jjq import InvalidArgument, Slice, Topic, TopicDeleted
from jjq.filters.predicates import Predicate
from jjq.filters.pruning import Filter, intersect
from jjq.history.stretches import StreamPosition, TopicPositions
from jjq.model import LogPosition
from jjq.scans.dividing import Divided, plan_pieces
from jjq.scans.planning import omitted_base_rows, refuse_omitted_base
from jjq.scans.scan import Scan
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.boundaries import EARLIEST, LATEST
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import backdated, feed_ranges, layouts, ranges, repeated_scans, scans, table_tasks
from pyspark_jjq.read.batch_routes import with_routes
from pyspark_jjq.read.feed_ranges import RoutedView
from pyspark_jjq.read.planning import PACKED_BYTES, TASK_BYTES_MAX
from pyspark_jjq.read.reader import ReadTask, SlicePartition, fill_tasks, open_in_task, prune_slices, read_slices
from pyspark_jjq.read.route_tasks import partitions_on_route, route_tasks
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.stale_plans import PlannedState
from pyspark_jjq.stores import (
    TopicView,
    fetch_views,
    open_store,
    open_topics,
    pinned_topic,
    release_readers,
    with_retries,
)

_POSITION_COLUMNS = ("_topic", "_partition", "_offset")
_OVERSIZED_TASK_BYTES = 8 * TASK_BYTES_MAX

_log = logging.getLogger("jjq.spark")


class BatchPlan(NamedTuple):
    slice_groups: list[list[Slice]]  # of the partitions that are read directly
    table_scans: list[Divided]  # of the other partitions
    route_tasks: list[SlicePartition]  # a feed's earlier changes, which precede both


class LivePartition(ReadTask):
    """A task of a read with liveRead. It finds its topic partitions and their offsets each time that it runs.

    Spark plans a DataFrame once and keeps the tasks, even for the static side of a stream's join. Assigning partitions
    to tasks by a hash also covers the partitions that are added after planning.
    """

    def __init__(self, index: int, count: int) -> None:
        super().__init__((index, count))

    def owns(self, topic: str, partition: int) -> bool:
        index, count = self.value
        return bool((zlib.crc32(topic.encode()) + partition) % count == index)


def _warn_of_oversized(options: SourceOptions, tasks: Sequence[SlicePartition]) -> None:
    sizes = [sum(chunk.bytes for chunk in task.value) for task in tasks]
    if max(sizes, default=0) > _OVERSIZED_TASK_BYTES and not table_tasks.sets_task_size(options):
        _log.warning(
            "a task of the read of %s has %d MiB, because tasks follow the number of records; set minPartitions to %d "
            "for smaller tasks",
            options.selection,
            max(sizes) >> 20,
            len(sizes) * max(sizes) // TASK_BYTES_MAX,
        )


class BatchReader(DataSourceReader):
    """One read of a range that is fixed when the query is planned, or with liveRead when each task starts."""

    _read_share = 1.0  # see `planning.plan_tasks`
    _pushed_filter: Predicate | None = None  # the query's filters, with pushDownPredicate
    _declared_rows: RowFormat | None = None  # all columns of the DataFrame, if `rows` has only those of one query
    _is_reused = True  # Spark may run its tasks again in a later query
    _tasks_watch_streams = True  # only the adapter can do so on the driver; see `repeated_scans` and `stale_plans`
    _planned_state: PlannedState | None = None
    large_table: str | None = None  # the large keyed table that the planned tasks scan

    def __init__(self, options: SourceOptions, rows: RowFormat, *, with_base: bool = False) -> None:
        """Refuse options that are only for streams. With `with_base`, also read the rows of base snapshots."""
        if options.resume_writer is not None:
            raise InvalidArgument(
                "resumeWriter is for streams; use readStream with .trigger(availableNow=True), or remove the option",
                option="resumeWriter",
            )
        if options.subscriber is not None:
            raise InvalidArgument(
                "subscriber is for streams, because a batch read commits no offsets; remove the option or use readStream"
            )
        if options.by_version and not options.change_feed:
            raise InvalidArgument(
                "startingVersion is for streams and change feeds; use readStream, or set readChangeFeed to true. To read "
                "the rows that the table had at a version, use versionAsOf instead",
                option="startingVersion",
            )
        self.options = options
        self.rows = rows
        self._with_base = with_base or options.with_base or options.change_feed

    @message_first()
    def partitions(self) -> Sequence[InputPartition]:
        tasks = with_retries(self._plan_tasks)
        if self.options.live_read:
            tasks = self._live_tasks(tasks)
        if self._planned_state is not None and not tasks:  # an empty table can gain rows too
            tasks = [SlicePartition((), topics={})]
        if tasks and self._tasks_watch_streams:
            first_task = cast(ReadTask, tasks[0])
            first_task.large_table = self.large_table
            first_task.planned_state = self._planned_state
        return tasks

    def _live_tasks(self, tasks: Sequence[InputPartition]) -> list[InputPartition]:
        if any(cast(SlicePartition, task).steps for task in tasks):  # a correction's order spans its partitions
            return [LivePartition(0, 1)]
        # Every task plans again, and only a single task sees one state of all partitions, so they are kept few.
        slices = [*task.value for task in tasks]
        partitions = {(chunk.topic_id, chunk.partition) for chunk in slices}
        useful_count = min(len(tasks), len(partitions), 1 + sum(chunk.bytes for chunk in slices) // PACKED_BYTES)
        count = max(useful_count, self.options.min_partitions or 1)
        return [LivePartition(index, count) for index in range(count)]

    def _views(self) -> dict[str, TopicView]:
        """Return the state of the topics that the read covers. It must ignore records beyond these ends."""
        scans.await_ending(self.options)
        return fetch_views(self.options.path, self.options.selection, must_exist=True)

    def _route_starts(self) -> Mapping[str, TopicPositions]:
        """Return, by name, the starts in replaced topics that are already fixed."""
        return {}

    def _ranges(self, views: Mapping[str, TopicView]) -> list[tuple[TopicView, TopicPositions, TopicPositions]]:
        return ranges.batch_ranges(self.options, views)

    def _plan_tasks(self, share: LivePartition | None = None) -> list[InputPartition]:
        """Plan the tasks of the whole read, or only of the partitions that one liveRead task owns."""
        options = self._task_options(share)
        plan = self._plan(share)
        if share is None:
            self.large_table = repeated_scans.find_large_table(options, plan.table_scans)
        return [*plan.route_tasks, *self._tasks(options, plan.slice_groups, plan.table_scans)]

    def _task_options(self, share: LivePartition | None) -> SourceOptions:
        """A liveRead task reads its whole share, so splitting that would only repeat work."""
        if share is None:
            return self.options
        return replace(self.options, min_partitions=None, max_records_per_partition=None)

    def _tasks(
        self, options: SourceOptions, slices: Sequence[Sequence[Slice]], table_scans: Sequence[Divided]
    ) -> list[InputPartition]:
        """Divide a plan into tasks.

        Without liveRead, the division depends only on the options and offsets, so that maintenance cannot move a row to
        another task.
        """
        if options.live_read:
            layout = layouts.of_sizes(options, slices, table_scans, self._read_share)
            return [*fill_tasks(options, layout, slices, table_scans, exact=False)]
        full_ranges = [*self._unpruned_ranges, *map(layouts.range_of, table_scans)]
        layout = layouts.of_ranges(options, full_ranges, table_scans, is_filtered=self.rows.where is not None)
        tasks = fill_tasks(options, layout, slices, table_scans)
        _warn_of_oversized(options, tasks)
        return [*tasks]

    def _plan(self, share: LivePartition | None = None) -> BatchPlan:
        """Plan the read. With `share`, plan only the partitions that this liveRead task owns."""
        options = self.options
        policy = ranges.LossPolicy(self.options.fail_on_data_loss)
        views: Mapping[str, TopicView] = self._views()
        if self._tasks_watch_streams:
            self._planned_state = PlannedState.of(options, views)
        slices: list[list[Slice]] = []
        table_scans: list[Divided] = []
        earlier_tasks: list[SlicePartition] = []
        self._unpruned_ranges: list[Slice] = []  # the range of each partition of `slices`
        try:
            views = with_routes(options, self.rows, views, policy, self._route_starts())
            for view, start, end in self._ranges(views):
                partitions = [p for p in view.offsets if share is None or share.owns(view.name, p)]
                try:
                    if options.live_read:
                        declared_rows = self._declared_rows or self.rows
                        declared_rows.check(open_store(options.path).topic_by_id(view.id))
                    if isinstance(view, RoutedView):
                        earlier_tasks += self._plan_route(view, share, policy)
                        if view.route[-1].end is None:
                            table_scans += self._scan(view, partitions, policy)
                    elif options.latest_by_key or self._with_base:
                        table_scans += self._scan(view, partitions, policy)
                    else:
                        self._check_base(view, partitions, policy)
                        slices_by_partition = self._slices_in_range(view, start, end, policy)
                        logs = [slices_by_partition[p] for p in partitions if slices_by_partition.get(p)]
                        self._unpruned_ranges += [
                            layouts.offset_range(view.id, group[0].partition, group[0].start, group[-1].end)
                            for group in logs
                        ]
                        slices += prune_slices(options, self.rows, view, logs)
                except TopicDeleted:
                    policy.report_loss(f"topic {view.name!r} was deleted", topic=view.name)
        finally:
            release_readers(views.values())
        # Opening the version again raises an error if some of its records were removed during the planning.
        if options.selection.version is not None:
            open_topics(options.path, options.selection)
        return BatchPlan(slices, table_scans, earlier_tasks)

    def _plan_route(
        self, view: RoutedView, share: LivePartition | None, policy: ranges.LossPolicy
    ) -> list[SlicePartition]:
        partitions = list(view.offsets) if self.options.selection.assignment else partitions_on_route(view)
        partitions = [p for p in partitions if share is None or share.owns(view.name, p)]
        return route_tasks(self._task_options(share), self.rows, view, partitions, policy)

    def _check_base(self, view: TopicView, partitions: Sequence[int], policy: ranges.LossPolicy) -> None:
        """Report a loss if the read asks for rows that are now in a base."""
        if not any(bounds.start for bounds in view.offsets.values()):
            return
        start = scans.to_read_position(self.options, self.options.starting or EARLIEST, view)
        topic = pinned_topic(self.options.path, view.id)
        if self.options.selection.version is not None:
            refuse_omitted_base(topic, start, partitions)
        elif omitted_base_rows(topic, start, partitions):
            policy.report_loss(f"the history of topic {view.name!r} does not reach back to the start", topic=view.name)

    def _scan(self, view: TopicView, partitions: Sequence[int], policy: ranges.LossPolicy) -> list[Divided]:
        """Plan the partitions with the library's scan, for latestByKey, change feeds and bases."""
        options = self.options
        log = scans.SparkLog.of(self.options, view, policy)
        end_positions = {p: LogPosition(bounds.end, bounds.lineage) for p, bounds in view.offsets.items()}
        if not options.selection.assignment:  # partitions that were added since the view count as empty
            end_positions = dict.fromkeys(range(log.topic.partitions), LogPosition(0, 0)) | end_positions
        if isinstance(view, RoutedView):
            start: object = {p: position.offset for p, position in view.start_in_topic().partitions.items()}
        else:
            start = scans.to_read_position(options, options.starting or EARLIEST, view)
        scan = Scan(
            log.topic,
            start,
            scans.to_read_position(options, options.ending or LATEST, view),
            partitions=partitions,
            current=options.latest_by_key,
            deletes=options.include_deletes,
            with_base=self._with_base,
            changes=options.change_feed,
            skip=log.skip,
            ends=end_positions,
            from_point=isinstance(view, RoutedView),
        )
        if options.change_feed:
            scan = feed_ranges.with_whole_versions(scan, options, bool(self.rows.commit_columns))
        table_scans = plan_pieces(scan, log, self._filter(log.topic), table_tasks.split_bytes(options))
        if options.change_feed and self._is_reused and not options.live_read:
            return [replace(table, part=replace(table.part, is_fixed=True)) for table in table_scans]
        return table_scans

    def _filter(self, topic: Topic) -> Filter | None:
        return self.rows.filter(topic)

    def _slices_in_range(
        self, topic: TopicView, start: TopicPositions, end: TopicPositions, policy: ranges.LossPolicy
    ) -> dict[int, list[Slice]]:
        """Return each partition's slices between `start` and `end`, adjusted for backdated rows.

        An overwrite can store old rows after newer records. A read by time therefore adds such rows from after `end`,
        and omits those that are outside its range of time.
        """
        time_ranges = backdated.batch_offset_ranges(self.options, topic, start, end, policy)
        end_positions = dict(end.partitions)
        for p, offset_ranges in time_ranges.items():
            if offset_ranges:
                _, end_offset = offset_ranges[-1]
                end_positions[p] = replace(end_positions[p], offset=end_offset)
        slices_by_partition = self._plan_slices(topic, start, replace(end, partitions=end_positions), policy)
        return slices_by_partition | {
            p: intersect(slices_by_partition.get(p, ()), offset_ranges) for p, offset_ranges in time_ranges.items()
        }

    def _plan_slices(
        self, topic: TopicView, start: TopicPositions, end: TopicPositions, policy: ranges.LossPolicy
    ) -> dict[int, list[Slice]]:
        """Plan each partition. Ranges that pushed filters exclude are not checked for data loss."""
        if self._pushed_filter is None:
            return ranges.plan_all(topic, ranges.nonempty_ranges(start, end), policy)
        names = {name: name for name in _POSITION_COLUMNS}
        if self.rows.has_kafka_columns:
            names = {name.removeprefix("_"): name for name in _POSITION_COLUMNS}
        offset_ranges: dict[int, tuple[StreamPosition, StreamPosition]] = {}
        for p, start_position in start.partitions.items():
            end_position = end.partitions[p]
            if start_position.offset < end_position.offset:
                full_range = Slice(
                    topic.id, topic.name, p, start_position.offset, end_position.offset, end_position.lineage, bytes=0
                )
                matching_slices = Filter(self._pushed_filter, names).prune([full_range], topic.reader)
                if matching_slices:
                    offset_ranges[p] = (
                        replace(start_position, offset=matching_slices[0].start),
                        replace(end_position, offset=matching_slices[-1].end),
                    )
        return ranges.plan_all(topic, offset_ranges, policy)

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        if isinstance(partition, ReadTask) and partition.large_table is not None:
            repeated_scans.record_in_task(partition.large_table)
        if isinstance(partition, ReadTask) and partition.planned_state is not None:
            with message_first():
                partition.planned_state.check_in_task(self.options)
        tasks = [partition]
        if isinstance(partition, LivePartition):
            with message_first():
                open_in_task(self.options)
                tasks = with_retries(lambda: self._plan_tasks(partition))
        policy = ranges.LossPolicy(self.options.fail_on_data_loss)
        for task in tasks:
            if isinstance(task, SlicePartition):  # Spark supplies a placeholder partition for an empty plan
                yield from read_slices(self.options, self.rows, policy, task)
