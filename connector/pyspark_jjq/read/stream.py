"""The streaming logic of all Spark versions, which chooses the end of each micro-batch.

A reader stays in one Python process for the lifetime of the query.
"""

import functools
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa
from pyspark.sql.datasource import DataSourceStreamReader, InputPartition

from jjq import InvalidArgument, JjqError, PartitionOffsets, Topic
from jjq.history.stretches import StreamPosition, TopicPositions
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.boundaries import EARLIEST, LATEST, Boundary, Version
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import backdated, limits, ranges, scans, sizes
from pyspark_jjq.read.corrections import SkippedCorrections
from pyspark_jjq.read.emptied import EmptiedFeeds
from pyspark_jjq.read.event_time.column import NULL_TIME, check_topics
from pyspark_jjq.read.event_time.disorder import BacklogSlices, DisorderWatch
from pyspark_jjq.read.feed_boundaries import find_replaced_position
from pyspark_jjq.read.feed_corrections import FeedCorrections
from pyspark_jjq.read.idle_wait import IdleWait
from pyspark_jjq.read.keyed_reads import check_stream_choice
from pyspark_jjq.read.micro_batches import MicroBatchPlanner
from pyspark_jjq.read.offsets import INITIAL, Backlog, StreamOffsets
from pyspark_jjq.read.progress import CheckpointTracker, ProgressReporter
from pyspark_jjq.read.reader import read_slices
from pyspark_jjq.read.replaced_tasks import FeedCrossings, ReplacedPlan, plan_skipped
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.selection_keys import STARTING_VERSION
from pyspark_jjq.read.skipped import warn_of_skipped_records
from pyspark_jjq.read.starting_version import check_not_before_version, find_version_start
from pyspark_jjq.read.stream_checks import CheckpointChecks
from pyspark_jjq.read.stream_losses import StreamLosses
from pyspark_jjq.read.stream_tasks import StreamTasks
from pyspark_jjq.read.whole_commits import WholeCommits
from pyspark_jjq.stores import (
    TopicView,
    fetch_views,
    find_topic,
    open_store,
    with_retries,
)

NO_OFFSETS = StreamOffsets({})


class BaseStreamReader(DataSourceStreamReader):
    """A stream of topics. Durable state lives in Spark's checkpoint (see `offsets`)."""

    is_real_time = False  # that mode makes no commits, so its subscriber must be able to pass them

    def __init__(self, options: SourceOptions, rows: RowFormat, topics: Sequence[Topic]) -> None:
        """Set up a stream. `topics` are the selected topics that exist, already checked against `rows`."""
        if options.selection.version is not None:
            raise InvalidArgument("a version is for batch reads; use spark.read", option="versionAsOf")
        self.options = options
        self.rows = rows
        self.policy = StreamLosses(options)
        self._corrections = SkippedCorrections(options, topics, self.policy)
        self._feed = FeedCorrections(options, self.policy)
        self._checks = CheckpointChecks(options, self.policy)
        self._limits = limits.TriggerLimits(options)
        self._checked_ids = {topic.id for topic in topics}
        self._planner = MicroBatchPlanner(options, rows, topics, self.policy, self._feed)
        self._tasks = StreamTasks(options, self._planner.plan)
        self._commits = WholeCommits(options, bool(rows.commit_columns))
        self._emptied_feeds = EmptiedFeeds(options, self.policy)
        self._crossings = FeedCrossings(
            options, self.policy, self._feed, self._tasks, self._planner.new_columns, self._emptied_feeds
        )
        self._disorder = DisorderWatch(options)
        self._reporter: ProgressReporter | None = None
        self.query_id: str | None = None  # only the adapter knows it
        self._checkpoint = CheckpointTracker(asynchronous=options.async_progress)
        self._initial_offsets: StreamOffsets | None = None
        self._initial_error: JjqError | None = None  # why there is no initial offset
        self._polled_end_offsets: StreamOffsets | None = None  # at the last poll
        self._target_offsets: StreamOffsets | None = None  # where an AvailableNow query ends
        self._idle_wait = IdleWait(options.path)
        # Topics without a schema have the columns of Kafka's source, and so also its default start.
        self._starting = options.starting or (LATEST if rows.has_kafka_columns else EARLIEST)
        self._checked_start: dict[str, object] | None = None  # by `_check_starting_version`
        self._may_skip = options.starting is None and self._starting == LATEST
        self._check_order(topics)

    def _check_order(self, topics: Sequence[Topic]) -> None:
        """Raise InvalidArgument if eventTimeOrder is set, but the topics or the other options do not allow it."""
        if self.options.event_time_order is None:
            return
        check_topics(topics, self.options.event_time_order, self.options)
        if not self._limits.has_maximum:
            raise InvalidArgument(
                "eventTimeOrder divides a backlog that exceeds a limit; also set maxOffsetsPerTrigger or maxBytesPerTrigger",
                option="eventTimeOrder",
            )

    def set_passed_paths(self, paths: Sequence[Sequence[str]]) -> None:
        """Record which columns and nested fields the query passes on to its sink; see `new_columns`."""
        self._planner.new_columns.set_passed_paths(paths)

    def initialOffset(self) -> dict[str, object]:
        """Return the start of a query that has no checkpoint.

        Spark also calls this when it repeats the first micro-batch after a restart. The result is unused then (see
        `offsets`) and may no longer be resolvable, so errors are deferred until it is used.
        """
        self._checkpoint.record_initial_request()
        if self._initial_offsets is None:  # Spark asks twice, and "latest" must not move in between
            try:
                start = with_retries(lambda: self._resolve_boundary(self._starting, end=False))
            except JjqError as error:
                self._initial_error = error
                return NO_OFFSETS.to_json()
            # With no new records, this also becomes the end of the first micro-batch.
            self._initial_offsets = replace(start, since=start.topics)
        return self._initial_offsets.to_json()

    def _is_query_start(self, offsets: StreamOffsets) -> bool:
        """Return whether these are the offsets that `initialOffset` gave."""
        return offsets == self._initial_offsets

    def _begin_query(self, start: StreamOffsets) -> None:
        """Warn once of the records that a new query skips because it has no starting option."""
        if self._may_skip:
            self._may_skip = False
            warn_of_skipped_records(self.options, start)

    def _fix_target(self) -> None:
        """Fix the offsets at which an AvailableNow query ends."""
        self._target_offsets = with_retries(lambda: self._resolve_boundary(self.options.ending or LATEST, end=True))

    def _parse_start(self, start: dict[str, object]) -> StreamOffsets:
        """Parse offsets from Spark, raising any error that `initialOffset` deferred."""
        offsets = StreamOffsets.from_json(start)
        if self._initial_error is not None and offsets == NO_OFFSETS:
            raise self._initial_error
        return offsets

    def _resolve_boundary(self, boundary: Boundary, *, end: bool) -> StreamOffsets:
        """Return the current offsets of a starting boundary, or with `end` of an ending one."""
        views = fetch_views(self.options.path, self.options.selection, must_exist=True)
        ranges.check_topics(boundary, views, self.options, end=end)
        if isinstance(boundary, Version) and not self.options.change_feed:  # only a feed can end at a version
            [view] = views.values()
            start = find_version_start(self.options, view, boundary.number, self.policy)
            return self._corrections.with_versions(StreamOffsets({view.name: start}))
        in_replaced_topics = {}
        by_topic = {}
        for name, view in views.items():
            positions = find_replaced_position(self.options, view, boundary, self.policy, end=end)
            if positions is None:
                by_topic[name] = ranges.resolve(view, boundary, self.options, end=end)
            else:
                in_replaced_topics[name] = positions
        if end:
            for name, positions in by_topic.items():
                backdated.check_stream_end(self.options, views[name], boundary, positions, self.policy)
            return StreamOffsets(by_topic | in_replaced_topics)
        for name, positions in by_topic.items():
            backdated.check_stream_start(self.options, views[name], boundary, positions)
        start_positions = {
            name: scans.include_base_snapshots(self.options, views[name], positions, boundary, self.policy)
            for name, positions in by_topic.items()
        }
        return self._corrections.with_versions(StreamOffsets(start_positions | in_replaced_topics))

    def _next_end(self, start: dict[str, object], *, limited: bool) -> dict[str, object]:
        """Return the end of the next micro-batch, or `start` unchanged if there is nothing to read."""
        # Pause before polling, not after: processAllAvailable must see records pushed before it was called.
        self._idle_wait.wait()
        began_at = time.monotonic()
        start_offsets = self._parse_start(start)
        if start_offsets == self._initial_offsets:
            self._begin_query(start_offsets)
        self._checks.check_selection(start_offsets)
        self._check_starting_version(start)
        self._checkpoint.record_start(start_offsets)
        self._report_progress()
        end = with_retries(lambda: self._advance(start_offsets, limited))
        self._checkpoint.record_trigger(start_offsets, end, new_query=self._is_query_start(start_offsets))
        if end == start_offsets:
            self._idle_wait.schedule(
                time.monotonic() - began_at, wake_on_write=self._polled_end_offsets == start_offsets
            )
            return start
        self._idle_wait.found_records()
        if self.is_real_time:  # its tasks only end their batch at a new column, so that the batch is committed
            selected_ids = [topic.id for name, topic in end.topics.items() if self.options.selection.selects(name)]
            self._planner.new_columns.check_topics(selected_ids)
        return self._tasks.to_checkpoint(start_offsets, end)

    def _advance(
        self, start: StreamOffsets, limited: bool, before_time: int | None = None, *, waits: bool = True
    ) -> StreamOffsets:
        """Poll the topics, and return the end of the micro-batch that begins at `start`.

        `limited` applies the trigger's limits, and `waits` allows waiting for minOffsetsPerTrigger. With `before_time`,
        the micro-batch ends at that event time, which another source of the query has chosen.
        """
        if self.options.ending is not None and self._target_offsets is None:
            raise InvalidArgument(
                "an ending option on a stream requires .trigger(availableNow=True), and that all sources of the query "
                "support it; add the trigger, or if it is set, call pyspark_jjq.register(spark) before load()"
            )
        views = fetch_views(self.options.path, self.options.selection)
        self._idle_wait.watch(views.values())
        self._polled_end_offsets = StreamOffsets(
            {name: ranges.edge_positions(view, end=True) for name, view in views.items()}
        )
        start = self._checks.apply_renames(start, self._polled_end_offsets)
        unread_views = self._feed.unread_views(start, views)  # first, because it explains a change of columns better
        self._check_rows(views)
        self._move_replaced_target(views)
        self._move_passed_target(start, views)
        end = self._choose_end(start, unread_views, limited, before_time, waits=waits)
        self._polled_end_offsets = self._feed.offsets_to_report(self._polled_end_offsets, end)
        return end

    def _choose_end(
        self,
        start: StreamOffsets,
        views: Mapping[str, TopicView],
        limited: bool,
        before_time: int | None,
        *,
        waits: bool,
    ) -> StreamOffsets:
        """Return the end of the micro-batch that begins at `start`. The other arguments are those of `_advance`."""
        if start.backlog is None:
            if self.options.change_feed:
                self._emptied_feeds.check(start, views)
            if (end := self._feed.cross_swaps(start, self._target_offsets)) is not None:
                self._limits.restart_delay()
                return end
            return self._admit(
                start, views, limited=limited and before_time is None, before_time=before_time, waits=waits
            )
        # The stream is in the middle of a backlog that it reads in order of event time.
        [start] = self._corrections.in_retained_topics(start)
        assert start.backlog is not None
        backlog_end = StreamOffsets(start.backlog.until)
        self._checks.check_backlog_selected(start, backlog_end)
        if before_time is not None and before_time <= start.backlog.time:
            return start
        if limited and self._limits.has_maximum:  # even if eventTimeOrder has been removed since
            return self._planner.replay(start, backlog_end, start.backlog).advance(start.backlog, before_time)
        return self._admit(backlog_end, views, limited=False)

    def _move_replaced_target(self, views: Mapping[str, TopicView]) -> None:
        """Move the end of an AvailableNow query to the successors of replaced topics that are no longer retained."""
        if self._target_offsets is None:
            return
        targets = self._target_offsets.topics
        any_replaced = any(name in targets and targets[name].id != view.id for name, view in views.items())
        if any_replaced:
            [self._target_offsets] = self._corrections.in_retained_topics(self._target_offsets, is_target=True)

    def _move_passed_target(self, start: StreamOffsets, views: Mapping[str, TopicView]) -> None:
        """Handle a new feed whose start lies after the topic in which an AvailableNow query ends.

        Spark fixes the end before it asks for the start, so a correction can come between them.
        """
        if self._target_offsets is None or not self.options.change_feed or not self._is_query_start(start):
            return
        targets = dict(self._target_offsets.topics)
        for name, target in self._target_offsets.topics.items():
            first = start.topics.get(name)
            if first is None or name not in views or target.id in (first.id, views[name].id):
                continue
            if self._feed.comes_before(name, target.id):
                continue
            if self.options.ending not in (None, LATEST):
                raise InvalidArgument(
                    f"the feed of topic {name!r} ends before a correction, and starts after it. Offsets and earliest "
                    "mean the current topic, so set startingVersion or startingTimestamp to a point before the end",
                    topic=name,
                )
            targets[name] = ranges.edge_positions(views[name], end=True)
        self._target_offsets = StreamOffsets(targets)

    def _admit(
        self,
        start: StreamOffsets,
        views: Mapping[str, TopicView],
        limited: bool,
        before_time: int | None = None,
        *,
        waits: bool = True,
    ) -> StreamOffsets:
        """Choose how many unread records of each partition the next micro-batch takes, and return its end offsets.

        All records before `start` must have been read. `limited` applies the trigger's limits, and `waits` allows
        waiting for minOffsetsPerTrigger. With `before_time`, the micro-batch ends at that event time.
        """
        views = self._corrections.unread_views(start, views, self._target_offsets)
        if self._polled_end_offsets is not None:
            self._polled_end_offsets = self._corrections.offsets_to_report(self._polled_end_offsets)
        gone_topics = self._checks.deleted_topics(start, views)
        since: dict[str, TopicPositions] = {}
        end_positions: dict[str, dict[int, StreamPosition]] = {}
        backlog: dict[limits.TopicPartition, int] = {}
        first_unread: dict[limits.TopicPartition, StreamPosition] = {}
        for name, view in views.items():
            if not self._is_due(view):
                gone_topics |= self._report_replaced_topic(start, view)
                continue
            start_positions = self._start_positions(start, view)
            new_positions = self._new_positions(start, view, start_positions)
            if new_positions.partitions:
                since[name] = new_positions
            for p, bounds in view.offsets.items():
                position = self._checks.resume_position(view, bounds, start_positions[p])
                end_offset = self._end_offset(view, bounds)
                first_available = min(bounds.start, end_offset)
                if position.offset < first_available:
                    # Advance past removed records even if none follow, so that planning reports the loss.
                    position = StreamPosition(first_available, bounds.lineage)
                start_positions[p] = position
                first_unread[name, p] = StreamPosition(position.offset, bounds.lineage)
                backlog[name, p] = max(0, end_offset - position.offset)
            end_positions[name] = start_positions
        backlog = self._commits.adjust_backlog(views, first_unread, backlog)
        shares: Mapping[limits.TopicPartition, int] = backlog
        if limited:
            if self._corrections.unfinished_ids or self._feed.is_in_replaced_topic:
                waits = False  # a replaced topic gets no more records
            if waits and self._target_offsets is None and self._limits.should_wait(sum(backlog.values())):
                return start
            if any(backlog.values()):
                rows_read = sum(
                    position.offset
                    for topic_positions in end_positions.values()
                    for position in topic_positions.values()
                )
                measure = functools.partial(sizes.measure, self.options.max_bytes_per_trigger or 0, views, first_unread)
                divide = functools.partial(self._limits.admit, read_before=rows_read, runs=measure)
                fits = self._limits.limit_test(backlog, measure)
                shares = self._commits.admit(views, first_unread, backlog, divide, fits)
        is_divided = shares != backlog or (before_time is not None and any(backlog.values()))
        time_column = self.options.event_time_order if is_divided else None
        # A backlog that is divided by time is admitted in full here, and cut into ranges of time below.
        admitted_rows = shares if time_column is None else backlog
        for (name, p), rows in admitted_rows.items():
            if rows > 0:
                end_positions[name][p] = StreamPosition(
                    first_unread[name, p].offset + rows, first_unread[name, p].lineage
                )

        passed_versions = {name: topic.version for name, topic in self._corrections.entry_positions.items()}
        passed_versions |= self._feed.position_versions()
        positions = {
            name: TopicPositions(views[name].id, partitions, version=passed_versions.get(name))
            for name, partitions in end_positions.items()
        }
        versioned_offsets = self._corrections.with_versions(StreamOffsets(positions))
        # Keep absent topics, or they would be read from the start if they returned.
        end = StreamOffsets({**start.topics, **gone_topics, **versioned_offsets.topics}, since)
        if time_column is not None:
            unread_names = {name for (name, _), rows in backlog.items() if rows}
            unread_views = [views[name] for name in unread_names]
            time_backlog = Backlog(time_column, NULL_TIME, end.topics, self._planner.last_redactions(unread_views))
            replay = self._planner.replay(start, end, time_backlog)
            return replace(replay.advance(time_backlog, before_time), since=since)
        if shares != backlog:
            self._disorder.check(end, lambda: self._plan_backlog(views, first_unread, backlog))
        return end

    def _plan_backlog(
        self,
        views: Mapping[str, TopicView],
        first_unread: Mapping[limits.TopicPartition, StreamPosition],
        backlog: limits.RowCounts,
    ) -> BacklogSlices:
        """Yield each topic that has a backlog, with the slices of its partitions."""
        for name, view in views.items():
            start_offsets = {p: first_unread[name, p].offset for p in view.offsets if backlog.get((name, p))}
            offset_ranges = {p: (start, start + backlog[name, p]) for p, start in start_offsets.items()}
            if offset_ranges:
                yield open_store(self.options.path).topic_by_id(view.id), sizes.plan_remaining(view, offset_ranges)

    def _check_rows(self, views: Mapping[str, TopicView]) -> None:
        """Check the schemas of topics created or recreated since the query started."""
        for name, view in views.items():
            if view.id not in self._checked_ids:
                topic = find_topic(open_store(self.options.path), name)
                if topic is not None and topic.id == view.id:
                    self.rows.check(topic)
                    check_stream_choice(self.options, topic)
                    self._check_order([topic])
                    self._checked_ids.add(view.id)

    def _is_due(self, view: TopicView) -> bool:
        """Return whether this run reads the topic. AvailableNow skips topics created after it began, so that it ends."""
        if self._target_offsets is None or view.id in self._corrections.unfinished_ids:
            return True
        target = self._target_offsets.topics.get(view.name)
        return target is not None and (target.id == view.id or self._feed.comes_before(view.name, target.id))

    def _report_replaced_topic(self, start: StreamOffsets, view: TopicView) -> dict[str, TopicPositions]:
        """Report a topic recreated during an AvailableNow run. The next run reads its new records."""
        saved_topic = start.topics.get(view.name)
        if saved_topic is None or saved_topic.is_gone or saved_topic.id == view.id:
            return {}
        self.policy.report_recreated(view.name, saved_topic.id, view.id)
        return {view.name: replace(saved_topic, is_gone=True)}

    def _start_positions(self, start: StreamOffsets, view: TopicView) -> dict[int, StreamPosition]:
        """Return the start of the next micro-batch in each partition.

        New topics and newly assigned partitions start at the earliest record. A partition added to the topic starts at
        0, so that records already removed from it count as lost.
        """
        first_positions = ranges.edge_positions(view, end=False)
        saved_topic = start.topics.get(view.name)
        saved_topic = self._corrections.entry_positions.get(view.name, saved_topic)
        has_new_partitions = (
            saved_topic is None
            or saved_topic.id != view.id
            or first_positions.partitions.keys() - saved_topic.partitions.keys()
        )
        if has_new_partitions:
            first_positions = scans.include_base_snapshots(self.options, view, first_positions, EARLIEST, self.policy)
        earliest_positions = first_positions.partitions
        if saved_topic is None:
            return dict(earliest_positions)
        if saved_topic.id != view.id:
            if not saved_topic.is_gone:
                self.policy.report_recreated(view.name, saved_topic.id, view.id)
            return dict(earliest_positions)
        lost_partitions = saved_topic.partitions.keys() - earliest_positions.keys()
        if lost_partitions and self.options.selection.assignment is None:
            self.policy.report_missing_partitions(view.name, lost_partitions)
            # Partitions added later under these numbers will hold different records.
            saved_topic = replace(
                saved_topic,
                partitions={p: position for p, position in saved_topic.partitions.items() if p not in lost_partitions},
            )
        default_positions = (
            earliest_positions
            if self.options.selection.assignment
            else dict.fromkeys(earliest_positions, StreamPosition(0, 0))
        )
        return {**default_positions, **saved_topic.partitions}

    def _new_positions(
        self, start: StreamOffsets, view: TopicView, start_positions: Mapping[int, StreamPosition]
    ) -> TopicPositions:
        """Return the start positions that `start` does not record. The micro-batch's end stores them as `since`."""
        saved_topic = start.topics.get(view.name)
        saved_positions: Mapping[int, StreamPosition] = {}
        if saved_topic is not None and saved_topic.id == view.id and start != self._initial_offsets:
            saved_positions = saved_topic.partitions
        if self._corrections.entry_positions.get(view.name, saved_topic) != saved_topic:
            saved_positions = {}  # the stream has passed over the new rows of a correction
        if self.options.change_feed and start.since.get(view.name) == saved_topic:
            # Repeating `since` shows that the feed has read nothing, so that an earlier emptying is not a loss.
            saved_positions = {}
        return TopicPositions(view.id, {p: start_positions[p] for p in view.offsets if p not in saved_positions})

    def _end_offset(self, view: TopicView, bounds: PartitionOffsets) -> int:
        """Return the partition's end, capped at the target of an AvailableNow query."""
        target = None if self._target_offsets is None else self._target_offsets.topics.get(view.name)
        if target is None or target.id != view.id:  # the view of a replaced topic ends with its stretch
            return bounds.end
        target_positions = target.partitions
        return min(bounds.end, target_positions[bounds.partition].offset) if bounds.partition in target_positions else 0

    @message_first()
    def commit(self, end: dict[str, object]) -> None:
        self._idle_wait.batch_started()  # Spark commits a micro-batch to every source when it starts the next
        self._checkpoint.record_commit(StreamOffsets.from_json(end))
        self._report_progress()

    def _report_progress(self) -> None:
        """Move the subscribers of the option `subscriber` to the offsets at which a restart would resume."""
        offsets = self._checkpoint.offsets
        if self.options.subscriber is None or offsets is None:
            return
        if self._reporter is None:
            self._reporter = ProgressReporter(self.options, self.options.subscriber)
        reporter = self._reporter
        is_provisional = self._checkpoint.is_provisional
        with_retries(
            lambda: reporter.report(
                offsets, is_provisional=is_provisional, respects_owner=not self.is_real_time, query_id=self.query_id
            )
        )

    @message_first()
    def partitions(self, start: dict[str, object], end: dict[str, object]) -> Sequence[InputPartition]:
        """Return the tasks of the micro-batch between two checkpoint offsets.

        On Spark 4.0 and 4.1, a run's first end is chosen without knowing the start. Such an end has the key INITIAL,
        and is checked against the start here.
        """
        if start == end:  # happens after a restart
            self._checkpoint.record_replay(StreamOffsets.from_json(start))
            return []
        self._check_starting_version(start)
        end_offsets = StreamOffsets.from_json(end)
        starts_new_query = end.get(INITIAL) and (self._initial_offsets or self._initial_error)
        if starts_new_query:
            start_offsets = StreamOffsets.from_json(end[INITIAL])
            start_offsets = replace(start_offsets, since=start_offsets.topics)
            self._begin_query(start_offsets)
            ids = {name: topic.id for name, topic in end_offsets.topics.items()}
            end_offsets = replace(
                end_offsets,
                since={name: topic for name, topic in start_offsets.topics.items() if ids.get(name) == topic.id},
            )
        elif end_offsets.since:
            start_offsets = StreamOffsets.from_json(start)
        else:
            start_offsets = self._parse_start(start)
        live_topics = {name: topic for name, topic in end_offsets.topics.items() if not topic.is_gone}
        start_offsets = self._checks.apply_renames(start_offsets, StreamOffsets(live_topics))
        start_offsets, end_offsets = with_retries(
            functools.partial(self._corrections.in_retained_topics, start_offsets, end_offsets)
        )
        replaced = with_retries(lambda: self._plan_replaced(start_offsets, end_offsets, is_first_end=INITIAL in end))
        if INITIAL in end:
            self._checks.check_continuity(replaced.start, replaced.end)
        self._checks.check_selection(end_offsets)
        self._checkpoint.record_replay(StreamOffsets({**start_offsets.topics, **end_offsets.since}))
        return replaced.tasks + with_retries(lambda: self._tasks.tasks(replaced.start, replaced.end, end))

    def _check_starting_version(self, start: dict[str, object]) -> None:
        """Raise InvalidArgument if startingVersion is new or changed, and the checkpoint is before that version."""
        version = self._starting
        if self.options.change_feed or not isinstance(version, Version):
            return
        if start.get(STARTING_VERSION) == version.number or start == self._checked_start:
            return
        saved_topics = StreamOffsets.from_json(start).topics
        for name, view in with_retries(lambda: fetch_views(self.options.path, self.options.selection)).items():
            if name in saved_topics:
                with_retries(
                    functools.partial(check_not_before_version, self.options, view, version.number, saved_topics[name])
                )
        self._checked_start = start

    def _plan_replaced(self, start: StreamOffsets, end: StreamOffsets, *, is_first_end: bool) -> ReplacedPlan:
        """Plan what a micro-batch reads before the topics of its end. `is_first_end` says that the end has INITIAL."""
        if self.options.change_feed and (is_first_end or end.crossed_names):
            return self._crossings.plan(start, end)
        if self.options.skip_change_commits and is_first_end:
            return plan_skipped(self._corrections, self._tasks, start, end)
        return ReplacedPlan([], start, end)

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return read_slices(self.options, self.rows, self.policy, partition)
