"""Plans the records of a micro-batch from its offsets alone, so that a repeat has the same rows even if the options changed."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from jjq import PartitionOffsets, Slice, Topic, TopicDeleted
from jjq.integration import (
    Divided,
    Part,
    RemovalWatch,
    TablePart,
    check_keys_stay,
    divide,
    intersect,
    last_redacted,
    plan_first_batch,
    retry_for_new_bases,
)
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import layouts, ranges, scans, table_tasks
from pyspark_jjq.read.corrections import leads_to
from pyspark_jjq.read.emptied import report_if_emptied
from pyspark_jjq.read.event_time.column import LAST_TIME, NULL_TIME, TimeRange
from pyspark_jjq.read.event_time.redactions import report_erased_times
from pyspark_jjq.read.event_time.replay import Replay
from pyspark_jjq.read.new_columns import NewColumns
from pyspark_jjq.read.offsets import Backlog, Offsets, Position
from pyspark_jjq.read.reader import prune_slices
from pyspark_jjq.read.rows import Rows
from pyspark_jjq.read.stream_losses import StreamLosses, current_name
from pyspark_jjq.read.stream_tasks import Reading
from pyspark_jjq.stores import TopicView, open_store, pinned_topic, release_readers, snapshot_named, view_of

Wanted = Mapping[int, tuple[Position, Position]]  # the start and end in each partition


def _offset_ranges(view: TopicView, wanted: Wanted) -> list[Slice]:
    return [layouts.offset_range(view.id, p, first.offset, last.offset) for p, (first, last) in wanted.items()]


class MicroBatches:
    """Plans a stream's micro-batches by offsets, or with eventTimeOrder by ranges of time."""

    def __init__(self, options: SourceOptions, rows: Rows, topics: Sequence[Topic], policy: StreamLosses) -> None:
        self.options = options
        self.rows = rows
        self.policy = policy
        self._new_columns = NewColumns(options, rows, topics)
        self._replay: Replay | None = None
        self._removals = RemovalWatch()
        self._checked_from: dict[str, Mapping[int, Position]] = {}  # by topic ID; a micro-batch may be planned twice

    def plan(self, start: Offsets, end: Offsets) -> list[Reading]:
        """Return the records between two offsets of the checkpoint."""
        if end.backlog is not None:
            backlog = start.backlog or replace(end.backlog, time=NULL_TIME)
            return self._plan_times(start, Offsets(backlog.until, end.since), backlog, end.backlog.time - 1)
        if start.backlog is not None:  # the last range, and any later records if the stream has lost its limit
            until = Offsets(start.backlog.until)
            return self._plan_times(start, until, start.backlog, LAST_TIME) + self._plan_offsets(until, end)
        self._replay = None
        return self._plan_offsets(start, end)

    def last_redactions(self, views: Sequence[TopicView]) -> dict[str, int]:
        """Return the time of each redacted topic's last redaction, by topic ID, for a new `Backlog`."""
        found = {}
        for view in views:
            with self._unless_deleted(view):
                topic = open_store(self.options.path).topic_by_id(view.id)
                redacted_at = last_redacted(topic.row)
                if redacted_at:
                    found[view.id] = redacted_at
        return found

    def replay(self, start: Offsets, until: Offsets, backlog: Backlog) -> Replay:
        """Return the plan of a backlog, which is made on first use."""
        if self._replay is None or not self._replay.covers(backlog):
            topics = []
            for view, wanted in self._ranges(start, until):
                with self._unless_deleted(view):
                    topic = pinned_topic(self.options.path, view.id)
                    topics.append((topic, list(ranges.plan_all(view, wanted, self.policy).values())))
            self._replay = Replay(self.options, backlog, topics)
        return self._replay

    def _plan_times(self, start: Offsets, until: Offsets, backlog: Backlog, last: int) -> list[Reading]:
        """Plan the backlog's records from its first unread time up to and including the time `last`."""
        spans = self.replay(start, until, backlog).spans(backlog.time, last)
        times = TimeRange(backlog.column, backlog.time, last, backlog.redacted)
        slices: list[list[Slice]] = []
        unpruned: list[Slice] = []
        for view, wanted in self._ranges(start, until):
            unpruned += _offset_ranges(view, wanted)
            narrowed: dict[int, tuple[Position, Position]] = {}
            for p, (_, end) in wanted.items():
                partition_spans = spans.get((view.id, p))
                if partition_spans:
                    low, _ = partition_spans[0]
                    _, high = partition_spans[-1]
                    narrowed[p] = (replace(end, offset=low), replace(end, offset=min(end.offset, high)))
            planned = ranges.plan_all(view, narrowed, self.policy)
            records = [intersect(pieces, spans[view.id, p]) for p, pieces in planned.items()]
            slices += prune_slices(self.options, self.rows, view, records)
            if times.first != NULL_TIME:
                with self._unless_deleted(view):
                    unread = [(p, first.offset, end.offset) for p, (first, end) in wanted.items()]
                    report_erased_times(open_store(self.options.path).topic_by_id(view.id), times, unread, self.policy)
        self._new_columns.check(piece for own in slices for piece in own)
        return [Reading(unpruned, slices, times=times)]

    def _plan_offsets(self, start: Offsets, end: Offsets) -> list[Reading]:
        slices: list[list[Slice]] = []
        divided: list[Divided] = []
        unpruned: list[Slice] = []
        for view, wanted in self._ranges(start, end):
            unpruned += _offset_ranges(view, wanted)
            with self._unless_deleted(view):
                records, parts = self._plan_topic(view, wanted)
                slices += prune_slices(self.options, self.rows, view, records)
                divided += parts
        logs = [*slices, *(table.pieces for table in divided)]
        self._new_columns.check(piece for log in logs for piece in log)
        return [Reading(unpruned, slices, divided)]

    @contextlib.contextmanager
    def _unless_deleted(self, view: TopicView) -> Iterator[None]:
        """Apply the loss policy if the block finds that the topic was deleted."""
        try:
            yield
        except TopicDeleted:
            self.policy.deleted(view.name)

    def _ranges(self, start: Offsets, end: Offsets) -> Iterator[tuple[TopicView, Wanted]]:
        """Yield the topics that have records between the offsets, and report those that are gone."""
        changed = {
            name: last
            for name, last in end.topics.items()
            if (name in end.since or start.topics.get(name) != last) and not last.gone
        }
        views = snapshot_named(self.options.path, list(changed))
        for name, last in changed.items():
            view = views.get(name)
            if view is None or view.id != last.id:
                renamed = current_name(self.options.path, last.id)
                if renamed:
                    view = snapshot_named(self.options.path, [renamed]).get(renamed)
            if view is not None and view.id != last.id and self.options.skip_change_commits:
                with contextlib.suppress(TopicDeleted):
                    replaced = pinned_topic(self.options.path, last.id)
                    view = view_of(replaced, replaced.offsets())
                    views[name] = view
            if view is None:
                self.policy.deleted(name)
                continue
            if view.id != last.id:
                if self.options.skip_change_commits and leads_to(self.options.path, last, view.id):
                    self.policy.erased(name, last.id)
                else:
                    self.policy.recreated(name, last.id, view.id)
                continue
            first = start.topics.get(name)
            begin = first.partitions if first is not None and first.id == last.id else {}
            if name not in end.since and start.backlog is None and self._checked_from.get(view.id) != begin:
                report_if_emptied(self.options, view, begin, self.policy)
                self._checked_from[view.id] = begin
            if name in end.since:
                begin = {**begin, **end.since[name].partitions}
            yield view, self._between(name, view, begin, last.partitions)
        release_readers(views.values())

    def _between(
        self, name: str, view: TopicView, starts: Mapping[int, Position], ends: Mapping[int, Position]
    ) -> Wanted:
        """Return the range of each partition whose position has changed, and report those that no longer exist."""
        earliest = ranges.positions(view, end=False).partitions
        missing = ends.keys() - earliest.keys()
        if missing:
            self.policy.missing_partitions(name, missing)
        wanted = {}
        for p, planned_end in sorted(ends.items()):
            if p in missing:
                continue
            # Checkpoints from earlier versions have no `since` entry for new partitions.
            default_start = Position(0, 0) if starts else earliest[p]
            start = starts.get(p, default_start)
            end = self._clamp_end(view, view.offsets[p], planned_end)
            if start != end:
                wanted[p] = (start, end)
        return wanted

    def _clamp_end(self, view: TopicView, now: PartitionOffsets, at: Position) -> Position:
        """Clamp a planned end to a partition that has shrunk without a new lineage, as after a restore."""
        if at.offset <= now.end or at.lineage < now.lineage:
            return at
        self.policy.truncated(view.name, now.partition, at, now.end)
        return Position(now.end, now.lineage)

    def _plan_topic(self, view: TopicView, wanted: Wanted) -> tuple[list[list[Slice]], list[Divided]]:
        """Return the records that are read as they are, and the parts for latestByKey, change feeds and bases."""
        current = self.options.latest_by_key
        # A range that starts at 0, or before the first record that is left, may need the rows of a base.
        early = [
            TablePart(p, start.offset, end.offset, end.lineage, ((start.offset, end.offset),))
            for p, (start, end) in wanted.items()
            if start.offset < min(end.offset, view.offsets[p].start or 1)
        ]
        if not (early or current or self.options.change_feed):
            return list(ranges.plan_all(view, wanted, self.policy).values()), []
        log = scans.SparkLog.of(self.options, view, self.policy)
        if self.options.change_feed:
            starts = {partition: start.offset for partition, (start, _) in wanted.items()}
            self._removals.check(log.topic, view.offsets, starts)
        parts: list[Part] = []
        if early:
            parts = retry_for_new_bases(log.topic, lambda: plan_first_batch(log, early, current=current))
        planned_partitions = {part.rows.partition for part in parts}
        rest = {p: wanted[p] for p in sorted(wanted.keys() - planned_partitions)}
        records = list(ranges.plan_all(view, rest, self.policy).values())
        if current:
            parts = parts + [Part.last_changes(pieces) for pieces in records if pieces]
            records = []
            check_keys_stay(log, parts)
        elif self.options.change_feed and log.topic.key:
            parts += [Part.of_records(pieces) for pieces in records if pieces]
            records = []
            parts = [replace(part, changes=True) for part in parts]
        return records, divide(log.topic, parts, self.rows.filter(log.topic), table_tasks.split_bytes(self.options))
