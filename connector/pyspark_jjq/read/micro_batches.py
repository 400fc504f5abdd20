"""Plans the records of a micro-batch from its offsets alone, so that a repeat has the same rows even if the options changed."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from jjq import PartitionOffsets, Slice, Topic, TopicDeleted
from jjq.access.read_point import last_redacted
from jjq.filters.pruning import intersect
from jjq.history.stretches import StreamPosition
from jjq.model import TablePart
from jjq.scans.dividing import Divided, divide
from jjq.scans.feed_removals import RemovalWatch
from jjq.scans.planning import check_keys_stay, plan_first_batch, retry_for_new_bases
from jjq.scans.scan import Part
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import layouts, ranges, scans, table_tasks
from pyspark_jjq.read.corrections import leads_to
from pyspark_jjq.read.emptied import report_if_emptied
from pyspark_jjq.read.event_time.column import LAST_TIME, NULL_TIME, TimeRange
from pyspark_jjq.read.event_time.redactions import report_erased_times
from pyspark_jjq.read.event_time.replay import BacklogReplay
from pyspark_jjq.read.feed_corrections import FeedCorrections
from pyspark_jjq.read.new_columns import NewColumns
from pyspark_jjq.read.offsets import Backlog, StreamOffsets
from pyspark_jjq.read.reader import prune_slices
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.stream_losses import StreamLosses, current_name
from pyspark_jjq.read.stream_tasks import PlannedRead
from pyspark_jjq.stores import TopicView, fetch_views_by_name, open_store, pinned_topic, release_readers, view_of

type PositionRanges = Mapping[int, tuple[StreamPosition, StreamPosition]]  # the start and end in each partition


def _offset_ranges(view: TopicView, offset_ranges: PositionRanges) -> list[Slice]:
    return [layouts.offset_range(view.id, p, start.offset, end.offset) for p, (start, end) in offset_ranges.items()]


class MicroBatchPlanner:
    """Plans a stream's micro-batches by offsets, or with eventTimeOrder by ranges of time."""

    def __init__(
        self,
        options: SourceOptions,
        rows: RowFormat,
        topics: Sequence[Topic],
        policy: StreamLosses,
        feed: FeedCorrections,
    ) -> None:
        self.options = options
        self.rows = rows
        self.policy = policy
        self._feed = feed
        self.new_columns = NewColumns(options, rows, topics)
        self._replay: BacklogReplay | None = None
        self._removals = RemovalWatch()
        self._checked_from: dict[
            str, Mapping[int, StreamPosition]
        ] = {}  # by topic ID; a micro-batch may be planned twice

    def plan(self, start: StreamOffsets, end: StreamOffsets) -> list[PlannedRead]:
        """Return the records between two offsets of the checkpoint."""
        if end.backlog is not None:
            backlog = start.backlog or replace(end.backlog, time=NULL_TIME)
            last_time = end.backlog.time - 1
            return self._plan_times(start, StreamOffsets(backlog.until, end.since), backlog, last_time)
        # This is the backlog's last range of time. If the stream no longer has a limit, later records follow it.
        if start.backlog is not None:
            backlog_end = StreamOffsets(start.backlog.until)
            return self._plan_times(start, backlog_end, start.backlog, LAST_TIME) + self._plan_offsets(backlog_end, end)
        self._replay = None
        return self._plan_offsets(start, end)

    def last_redactions(self, views: Sequence[TopicView]) -> dict[str, int]:
        """Return the time of each redacted topic's last redaction, by topic ID, for a new `Backlog`."""
        times_by_id = {}
        for view in views:
            with self._unless_deleted(view):
                topic = open_store(self.options.path).topic_by_id(view.id)
                redacted_at = last_redacted(topic.row)
                if redacted_at:
                    times_by_id[view.id] = redacted_at
        return times_by_id

    def replay(self, start: StreamOffsets, backlog_end: StreamOffsets, backlog: Backlog) -> BacklogReplay:
        """Return the plan that divides a backlog into ranges of time. It is created on first use, and cached."""
        if self._replay is None or not self._replay.covers(backlog):
            topics = []
            for view, offset_ranges in self._topic_ranges(start, backlog_end):
                with self._unless_deleted(view):
                    topic = pinned_topic(self.options.path, view.id)
                    topics.append((topic, list(ranges.plan_all(view, offset_ranges, self.policy).values())))
            self._replay = BacklogReplay(self.options, backlog, topics)
        return self._replay

    def _plan_times(
        self, start: StreamOffsets, backlog_end: StreamOffsets, backlog: Backlog, last_time: int
    ) -> list[PlannedRead]:
        """Plan the backlog's records from its first unread time up to and including `last_time`."""
        time_ranges = self.replay(start, backlog_end, backlog).offset_ranges(backlog.time, last_time)
        times = TimeRange(backlog.column, backlog.time, last_time, backlog.redaction_times)
        slices: list[list[Slice]] = []
        unpruned_ranges: list[Slice] = []
        for view, offset_ranges in self._topic_ranges(start, backlog_end):
            unpruned_ranges += _offset_ranges(view, offset_ranges)
            narrowed_ranges: dict[int, tuple[StreamPosition, StreamPosition]] = {}
            for p, (_, end) in offset_ranges.items():
                partition_ranges = time_ranges.get((view.id, p))
                if partition_ranges:
                    low, _ = partition_ranges[0]
                    _, high = partition_ranges[-1]
                    narrowed_ranges[p] = (replace(end, offset=low), replace(end, offset=min(end.offset, high)))
            slices_by_partition = ranges.plan_all(view, narrowed_ranges, self.policy)
            records = [intersect(group, time_ranges[view.id, p]) for p, group in slices_by_partition.items()]
            slices += prune_slices(self.options, self.rows, view, records)
            if times.first_time != NULL_TIME:
                with self._unless_deleted(view):
                    unread_ranges = [(p, begin.offset, end.offset) for p, (begin, end) in offset_ranges.items()]
                    report_erased_times(
                        open_store(self.options.path).topic_by_id(view.id), times, unread_ranges, self.policy
                    )
        self.new_columns.check([*group for group in slices])
        return [PlannedRead(unpruned_ranges, slices, time_range=times)]

    def _plan_offsets(self, start: StreamOffsets, end: StreamOffsets) -> list[PlannedRead]:
        """Plan the records between two offsets, for a micro-batch that is not divided by event time."""
        slices: list[list[Slice]] = []
        table_scans: list[Divided] = []
        unpruned_ranges: list[Slice] = []
        for view, offset_ranges in self._topic_ranges(start, end):
            unpruned_ranges += _offset_ranges(view, offset_ranges)
            with self._unless_deleted(view):
                records, topic_scans = self._plan_topic(view, offset_ranges)
                slices += prune_slices(self.options, self.rows, view, records)
                table_scans += topic_scans
        logs = [*slices, *(table.pieces for table in table_scans)]
        self.new_columns.check([*log for log in logs])
        return [PlannedRead(unpruned_ranges, slices, table_scans)]

    @contextlib.contextmanager
    def _unless_deleted(self, view: TopicView) -> Iterator[None]:
        """Apply the loss policy if the block finds that the topic was deleted."""
        try:
            yield
        except TopicDeleted:
            self.policy.report_deleted(view.name)

    def _topic_ranges(self, start: StreamOffsets, end: StreamOffsets) -> Iterator[tuple[TopicView, PositionRanges]]:
        """Yield each topic that has records between the offsets, with the range of each partition.

        Renamed topics are found by their IDs. Topics that were deleted or replaced are reported to the loss policy.
        """
        changed_topics = {
            name: topic
            for name, topic in end.topics.items()
            if (name in end.since or start.topics.get(name) != topic) and not topic.is_gone
        }
        views = fetch_views_by_name(self.options.path, list(changed_topics))
        for name, topic_end in changed_topics.items():
            view = views.get(name)
            if view is None or view.id != topic_end.id:
                new_name = current_name(self.options.path, topic_end.id)
                if new_name:
                    view = fetch_views_by_name(self.options.path, [new_name]).get(new_name)
            if view is not None and view.id != topic_end.id and self.options.skip_change_commits:
                with contextlib.suppress(TopicDeleted):
                    replaced_topic = pinned_topic(self.options.path, topic_end.id)
                    view = view_of(replaced_topic, replaced_topic.offsets())
                    views[name] = view
            elif view is not None and view.id != topic_end.id:
                view = self._feed.replaced_view(name, topic_end, view) or view
                views[name] = view
            if view is None:
                self.policy.report_deleted(name)
                continue
            if view.id != topic_end.id:
                if self.options.skip_change_commits and leads_to(self.options.path, topic_end, view.id):
                    self.policy.report_erased(name, topic_end.id)
                else:
                    self.policy.report_recreated(name, topic_end.id, view.id)
                continue
            topic_start = start.topics.get(name)
            start_positions = (
                topic_start.partitions if topic_start is not None and topic_start.id == topic_end.id else {}
            )
            needs_emptying_check = (
                name not in end.since and start.backlog is None and self._checked_from.get(view.id) != start_positions
            )
            if needs_emptying_check:
                report_if_emptied(self.options, view, start_positions, self.policy)
                self._checked_from[view.id] = start_positions
            if name in end.since:
                start_positions = {**start_positions, **end.since[name].partitions}
            yield view, self._partition_ranges(name, view, start_positions, topic_end.partitions)
        release_readers(views.values())

    def _partition_ranges(
        self,
        name: str,
        view: TopicView,
        start_positions: Mapping[int, StreamPosition],
        end_positions: Mapping[int, StreamPosition],
    ) -> PositionRanges:
        """Return the range of each partition whose position has changed, and report those that no longer exist."""
        earliest_positions = ranges.edge_positions(view, end=False).partitions
        missing_partitions = end_positions.keys() - earliest_positions.keys()
        if missing_partitions:
            self.policy.report_missing_partitions(name, missing_partitions)
        offset_ranges = {}
        for p, planned_end in sorted(end_positions.items()):
            if p in missing_partitions:
                continue
            # Checkpoints from earlier releases have no `since` entry for new partitions.
            default_start = StreamPosition(0, 0) if start_positions else earliest_positions[p]
            start = start_positions.get(p, default_start)
            end = self._clamp_end(view, view.offsets[p], planned_end)
            if start != end:
                offset_ranges[p] = (start, end)
        return offset_ranges

    def _clamp_end(self, view: TopicView, bounds: PartitionOffsets, end: StreamPosition) -> StreamPosition:
        """Clamp a planned end to a partition that has shrunk without a new lineage, as after a restore."""
        if end.offset <= bounds.end or end.lineage < bounds.lineage:
            return end
        self.policy.report_truncated(view.name, bounds.partition, end, bounds.end)
        return StreamPosition(bounds.end, bounds.lineage)

    def _plan_topic(self, view: TopicView, offset_ranges: PositionRanges) -> tuple[list[list[Slice]], list[Divided]]:
        """Plan one topic's ranges. Return the slices that are read directly, and the table scans.

        Table scans serve latestByKey, the change feeds of keyed topics, and the rows of base snapshots.
        """
        is_latest = self.options.latest_by_key
        # A range that starts at 0, or before the first record that is left, may need the rows of a base.
        early_ranges = [
            TablePart(p, start.offset, end.offset, end.lineage, ((start.offset, end.offset),))
            for p, (start, end) in offset_ranges.items()
            if start.offset < min(end.offset, view.offsets[p].start or 1)
        ]
        if not (early_ranges or is_latest or self.options.change_feed):
            return list(ranges.plan_all(view, offset_ranges, self.policy).values()), []
        log = scans.SparkLog.of(self.options, view, self.policy)
        if self.options.change_feed:
            start_offsets = {partition: start.offset for partition, (start, _) in offset_ranges.items()}
            self._removals.check(log.topic, view.offsets, start_offsets)
        scan_tasks: list[Part] = []
        if early_ranges:
            scan_tasks = retry_for_new_bases(log.topic, lambda: plan_first_batch(log, early_ranges, current=is_latest))
        planned_partitions = {task.rows.partition for task in scan_tasks}
        log_ranges = {p: offset_ranges[p] for p in sorted(offset_ranges.keys() - planned_partitions)}
        records = list(ranges.plan_all(view, log_ranges, self.policy).values())
        if is_latest:
            scan_tasks = scan_tasks + [Part.last_changes(group) for group in records if group]
            records = []
            check_keys_stay(log, scan_tasks)
        elif self.options.change_feed and log.topic.key:
            scan_tasks += [Part.of_records(group) for group in records if group]
            records = []
            scan_tasks = [replace(task, changes=True) for task in scan_tasks]
        return records, divide(
            log.topic, scan_tasks, self.rows.filter(log.topic), table_tasks.split_bytes(self.options)
        )
