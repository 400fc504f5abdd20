"""The streaming logic of all Spark versions, which chooses the end of each micro-batch and plans its tasks.

Spark keeps each reader in its own Python process for the lifetime of the query.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa
from pyspark.sql.datasource import DataSourceStreamReader, InputPartition

from jjq import InvalidArgument, JjqError, PartitionOffsets, Slice, Topic, TopicDeleted
from jjq.integration import Divided, Part, TablePart, check_keys_stay, divide, following_bases, plan_first_batch
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.boundaries import EARLIEST, LATEST, Boundary
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import limits, ranges, scans, table_tasks
from pyspark_jjq.read.emptied import warn_if_emptied
from pyspark_jjq.read.idle_wait import IdleWait
from pyspark_jjq.read.new_columns import NewColumns
from pyspark_jjq.read.offsets import INITIAL, Offsets, Position, TopicPositions
from pyspark_jjq.read.progress import CheckpointTracker, Follower
from pyspark_jjq.read.reader import (
    input_partitions,
    prune_slices,
    read_slices,
    table_partitions,
)
from pyspark_jjq.read.rows import Rows
from pyspark_jjq.stores import (
    TopicView,
    find_topic,
    open_store,
    release_readers,
    snapshot,
    snapshot_named,
    with_retries,
)

NO_OFFSETS = Offsets({})

# Rows measured first under a byte limit. The step quadruples until the limit is reached.
FIRST_STEP_ROWS = 4096


class BaseStreamReader(DataSourceStreamReader):
    """A stream of topics. Durable state lives in Spark's checkpoint (see `offsets`)."""

    def __init__(self, options: SourceOptions, rows: Rows, topics: Sequence[Topic]) -> None:
        """`topics` are the existing topics, already checked against `rows`."""
        self.options = options
        self.rows = rows
        self.policy = ranges.LossPolicy(options.fail_on_data_loss)
        self._limits = limits.TriggerLimits(options)
        self._checked_ids = {topic.id for topic in topics}
        self._new_columns = NewColumns(options, rows, topics)
        self._follower: Follower | None = None
        self._checkpoint = CheckpointTracker(asynchronous=options.async_progress)
        self._initial: Offsets | None = None
        self._initial_error: JjqError | None = None  # why there is no initial offset
        self._seen: Offsets | None = None  # partition ends at the last poll
        self._target: Offsets | None = None  # where an AvailableNow query ends
        self._idle = IdleWait(options.path)

    def initialOffset(self) -> dict[str, object]:
        """Return the start of a query that has no checkpoint.

        Spark also calls this when it repeats the first micro-batch after a restart. The result is unused then (see
        `offsets`) and may no longer be resolvable, so errors are deferred until it is used.
        """
        if self._initial is None:  # Spark asks twice, and "latest" must not move in between
            try:
                found = with_retries(lambda: self._resolve(self.options.starting or LATEST, end=False))
            except JjqError as error:
                self._initial_error = error
                return NO_OFFSETS.to_json()
            # With no new records, this also becomes the end of the first micro-batch.
            self._initial = replace(found, since=found.topics)
        return self._initial.to_json()

    def _parse_start(self, start: dict[str, object]) -> Offsets:
        """Parse offsets from Spark, raising any error that `initialOffset` deferred."""
        at = Offsets.from_json(start)
        if self._initial_error is not None and at == NO_OFFSETS:
            raise self._initial_error
        return at

    def _resolve(self, boundary: Boundary, *, end: bool) -> Offsets:
        views = snapshot(self.options.path, self.options.selection, must_exist=True)
        ranges.check_topics(boundary, views, self.options, end=end)
        found = {name: ranges.resolve(view, boundary, self.options, end=end) for name, view in views.items()}
        if not end:
            found = {
                name: scans.before_bases(self.options, views[name], at, boundary, self.policy)
                for name, at in found.items()
            }
        return Offsets(found)

    def _next_end(self, start: dict[str, object], *, limited: bool) -> dict[str, object]:
        """Return the end of the next micro-batch, or `start` unchanged if there is nothing to read."""
        # Pause before polling, not after: processAllAvailable must see records pushed before it was called.
        self._idle.wait()
        began = time.monotonic()
        at = self._parse_start(start)
        self._check_selection(at)
        self._checkpoint.started(at)
        self._follow()
        end = with_retries(lambda: self._advance(at, limited))
        self._checkpoint.planned(at, end, new_query=at == self._initial)
        if end == at:
            self._idle.schedule(time.monotonic() - began, wake_on_write=self._seen == at)
            return start
        return end.to_json()

    def _advance(self, start: Offsets, limited: bool) -> Offsets:
        if self.options.ending is not None and self._target is None:
            raise InvalidArgument(
                "an ending option on a stream requires .trigger(availableNow=True); add the trigger or remove the option"
            )
        views = snapshot(self.options.path, self.options.selection)
        self._idle.watch(views.values())
        self._check_rows(views)
        self._seen = Offsets({name: ranges.positions(view, end=True) for name, view in views.items()})
        gone = self._deleted_topics(start, views)
        since: dict[str, TopicPositions] = {}
        reached: dict[str, dict[int, Position]] = {}
        backlog: dict[limits.TopicPartition, int] = {}
        bases: dict[limits.TopicPartition, Position] = {}
        for name, view in views.items():
            if not self._is_due(view):
                gone |= self._replaced(start, view)
                continue
            begin = reached[name] = self._begin(start, view)
            if (new := self._new_positions(start, view, begin)).partitions:
                since[name] = new
            for p, each in view.offsets.items():
                at = begin[p] = self._resume_position(view, each, begin[p])
                last = self._end_offset(view, each)
                if at.offset < min(each.start, last):
                    # Advance past removed records even if none follow, so that planning reports the loss.
                    at = begin[p] = Position(min(each.start, last), each.lineage)
                bases[name, p] = Position(at.offset, each.lineage)
                backlog[name, p] = max(0, last - at.offset)
        shares: Mapping[limits.TopicPartition, int] = backlog
        if limited:
            if self._target is None and self._limits.should_wait(sum(backlog.values())):
                return start
            if any(backlog.values()):
                before = sum(at.offset for begin in reached.values() for at in begin.values())
                shares = self._limits.admit(backlog, before, lambda rows: self._runs(views, bases, rows))
        for (name, p), rows in shares.items():
            if rows > 0:
                reached[name][p] = Position(bases[name, p].offset + rows, bases[name, p].lineage)
        # Keep absent topics, or they would be read from the start if they returned.
        now = {name: TopicPositions(views[name].id, at) for name, at in reached.items()}
        return Offsets({**start.topics, **gone, **now}, since)

    def _check_selection(self, at: Offsets) -> None:
        """Require a selected topic in the checkpoint. Otherwise, reordered sources would silently start over."""
        if not at.topics or any(self.options.selection.wants(name) for name in at.topics):
            return
        names = sorted(at.topics)
        self.policy.lost(
            f"the checkpoint belongs to {', '.join(names[:5])}{' and others' if len(names) > 5 else ''}, but this source reads {self.options.selection}, so their unread records are skipped. Use one checkpoint per "
            "query and keep its sources in the same order",
            checkpoint=tuple(names),
        )

    def _check_rows(self, views: Mapping[str, TopicView]) -> None:
        """Check the schemas of topics created or recreated since the query started."""
        for name, view in views.items():
            if view.id not in self._checked_ids:
                topic = find_topic(open_store(self.options.path), name)
                if topic is not None and topic.id == view.id:
                    self.rows.check(topic)
                    self._checked_ids.add(view.id)

    def _deleted_topics(self, start: Offsets, views: Mapping[str, TopicView]) -> dict[str, TopicPositions]:
        """Report newly deleted topics and return their positions, marked as gone."""
        found = {}
        for name in self.options.selection.names or start.topics:
            known = start.topics.get(name)
            if name in views or not self.options.selection.wants(name) or (known is not None and known.gone):
                continue
            self.policy.lost(f"topic {name!r} was deleted", topic=name)
            if known is not None:
                found[name] = replace(known, gone=True)
        return found

    def _is_due(self, view: TopicView) -> bool:
        """Return whether this run reads the topic. AvailableNow skips topics created after it began, so that it ends."""
        if self._target is None:
            return True
        fixed = self._target.topics.get(view.name)
        return fixed is not None and fixed.id == view.id

    def _replaced(self, start: Offsets, view: TopicView) -> dict[str, TopicPositions]:
        """Report a topic recreated during an AvailableNow run. The next run reads its new records."""
        known = start.topics.get(view.name)
        if known is None or known.gone or known.id == view.id:
            return {}
        self._report_recreated(view.name, known.id, view.id)
        return {view.name: replace(known, gone=True)}

    def _begin(self, start: Offsets, view: TopicView) -> dict[int, Position]:
        """Return the start of the next micro-batch in each partition.

        New topics and newly assigned partitions start at the earliest record. A partition added to the topic starts at
        0, so that records already removed from it count as lost.
        """
        first, known = ranges.positions(view, end=False), start.topics.get(view.name)
        if known is None or known.id != view.id or first.partitions.keys() - known.partitions.keys():
            first = scans.before_bases(self.options, view, first, EARLIEST, self.policy)
        earliest = first.partitions
        if known is None:
            return dict(earliest)
        if known.id != view.id:
            if not known.gone:
                self._report_recreated(view.name, known.id, view.id)
            return dict(earliest)
        if self.options.selection.assigned is None and (fewer := known.partitions.keys() - earliest.keys()):
            self._report_missing_partitions(view.name, fewer)
            # Partitions added later under these numbers will hold different records.
            known = replace(known, partitions={p: at for p, at in known.partitions.items() if p not in fewer})
        added = earliest if self.options.selection.assigned else dict.fromkeys(earliest, Position(0, 0))
        return {**added, **known.partitions}

    def _new_positions(self, start: Offsets, view: TopicView, begin: Mapping[int, Position]) -> TopicPositions:
        """Return the starting positions that the checkpoint lacks."""
        known = start.topics.get(view.name)
        had = {} if known is None or known.id != view.id or start == self._initial else known.partitions
        return TopicPositions(view.id, {p: begin[p] for p in view.offsets if p not in had})

    def _resume_position(self, view: TopicView, now: PartitionOffsets, at: Position) -> Position:
        """Return `at`, or the position to resume from if the partition was truncated."""
        again = ranges.first_reused_offset(view, now.partition, at) if at.lineage < now.lineage else None
        if again is None and at.offset <= now.end:
            return at
        onward = now.end if again is None else again
        self._report_truncation(view.name, now.partition, at, onward)
        return Position(onward, now.lineage)

    def _clamp_end(self, view: TopicView, now: PartitionOffsets, at: Position) -> Position:
        """Clamp a planned end to a partition that has shrunk without a new lineage, as after a restore."""
        if at.offset <= now.end or at.lineage < now.lineage:
            return at
        self._report_truncation(view.name, now.partition, at, now.end)
        return Position(now.end, now.lineage)

    def _end_offset(self, view: TopicView, now: PartitionOffsets) -> int:
        """Return the partition's end, capped at the target of an AvailableNow query."""
        if self._target is None:
            return now.end
        fixed = self._target.topics[view.name].partitions
        return min(now.end, fixed[now.partition].offset) if now.partition in fixed else 0

    def _runs(
        self, views: Mapping[str, TopicView], bases: Mapping[limits.TopicPartition, Position], rows: limits.Rows
    ) -> limits.Runs:
        """Measure the backlog as (rows, bytes) per segment. Lost rows count as zero bytes."""
        found: dict[limits.TopicPartition, list[tuple[int, int]]] = {}
        for name, view in views.items():
            own = {p: bases[name, p].offset for p in view.offsets if (name, p) in rows}
            runs = self._runs_of(view, own, {p: at + rows[name, p] for p, at in own.items()})
            found |= {(name, p): each for p, each in runs.items()}
        release_readers(views[name] for name, _ in rows)
        return {key: found[key] for key in rows}

    def _runs_of(
        self, view: TopicView, starts: Mapping[int, int], ends: Mapping[int, int]
    ) -> dict[int, list[tuple[int, int]]]:
        """Measure only as much as fits in one micro-batch, so that a long backlog is not planned on every trigger."""
        runs: dict[int, list[tuple[int, int]]] = {p: [] for p in starts}
        at, room, step = dict(starts), dict.fromkeys(starts, self.options.max_bytes_per_trigger or 0), FIRST_STEP_ROWS
        while wanted := {p: (at[p], min(end, at[p] + step)) for p, end in ends.items() if at[p] < end and room[p] >= 0}:
            for (p, (_, stop)), slices in zip(wanted.items(), _plan_remaining(view, wanted), strict=True):
                for each in slices:
                    runs[p] += [(each.start - at[p], 0)] if each.start > at[p] else []
                    runs[p].append((each.end - each.start, each.bytes))
                    at[p], room[p] = each.end, room[p] - each.bytes
                runs[p] += [(stop - at[p], 0)] if stop > at[p] else []
                at[p] = stop
            step *= 4
        return runs

    def _report_recreated(self, name: str, old: str, new: str) -> None:
        self.policy.lost(
            f"topic {name!r} was deleted and recreated (id {old}, now {new}), so its unread records are lost",
            topic=name,
            id=new,
        )

    def _report_missing_partitions(self, name: str, partitions: Collection[int]) -> None:
        gone = ", ".join(map(str, sorted(partitions)))
        self.policy.lost(
            f"topic {name!r} has no partition {gone}, which this query has read; the store was restored from an "
            "older copy",
            topic=name,
            partitions=gone,
        )

    def _report_truncation(self, name: str, partition: int, at: Position, onward: int) -> None:
        self.policy.lost(
            f"this query has read partition {partition} of topic {name!r} up to offset {at.offset}, but its end moved back to {onward}; records were lost in a power cut or by restoring an older copy of the store",
            topic=name,
            partition=partition,
            asked=at.offset,
            earliest=onward,
            lost=at.offset - onward,
        )

    def commit(self, end: dict[str, object]) -> None:
        self._checkpoint.committed(Offsets.from_json(end))
        self._follow()

    def _follow(self) -> None:
        at = self._checkpoint.offsets
        if self.options.subscriber is None or at is None:
            return
        if self._follower is None:
            self._follower = Follower(self.options.path, self.options.subscriber, self.options.selection)
        follower = self._follower
        with_retries(lambda: follower.follow(at))

    @message_first()
    def partitions(self, start: dict[str, object], end: dict[str, object]) -> Sequence[InputPartition]:
        if start == end:  # happens after a restart
            return []
        until = Offsets.from_json(end)
        if end.get(INITIAL) and (self._initial or self._initial_error):  # Spark asked for the start of a new query
            begin = Offsets.from_json(end[INITIAL])
        else:
            begin = Offsets.from_json(start) if until.since else self._parse_start(start)
        if INITIAL in end:
            self._check_continuity(begin, until)
        self._check_selection(until)
        self._checkpoint.replaying(Offsets({**begin.topics, **until.since}))
        return with_retries(lambda: self._plan(begin, until))

    def _check_continuity(self, start: Offsets, end: Offsets) -> None:
        """Report the losses that `_advance` would have found, for an end that was chosen without the start."""
        self._check_selection(start)
        for name, first in start.topics.items():
            if first.gone or not self.options.selection.wants(name):
                continue
            last = end.topics.get(name)
            if last is None:
                self.policy.lost(f"topic {name!r} was deleted", topic=name)
            elif last.id != first.id:
                self._report_recreated(name, first.id, last.id)
            else:
                if self.options.selection.assigned is None and (
                    fewer := first.partitions.keys() - last.partitions.keys()
                ):
                    self._report_missing_partitions(name, fewer)
                for p, at in last.partitions.items():
                    before = first.partitions.get(p, at)
                    if before.offset > at.offset and before.lineage >= at.lineage:
                        self._report_truncation(name, p, before, at.offset)

    def _plan(self, start: Offsets, end: Offsets) -> list[InputPartition]:
        """Plan from the offsets alone, so that a repeated micro-batch has the same rows even if the options changed."""
        changed = {
            name: last
            for name, last in end.topics.items()
            if (name in end.since or start.topics.get(name) != last) and not last.gone
        }
        views = snapshot_named(self.options.path, list(changed))
        slices: list[list[Slice]] = []
        divided: list[Divided] = []
        for name, last in changed.items():
            view = views.get(name)
            if view is None:
                self.policy.lost(f"topic {name!r} was deleted", topic=name)
                continue
            if view.id != last.id:
                self._report_recreated(name, last.id, view.id)
                continue
            first = start.topics.get(name)
            begin = first.partitions if first is not None and first.id == last.id else {}
            if name not in end.since:
                warn_if_emptied(self.options.path, view, begin)
            begin = {**begin, **(end.since[name].partitions if name in end.since else {})}
            earliest = ranges.positions(view, end=False).partitions
            # Checkpoints from earlier versions have no `since` entry for new partitions.
            if fewer := last.partitions.keys() - earliest.keys():
                self._report_missing_partitions(name, fewer)
            between = {
                p: (begin.get(p, Position(0, 0) if begin else earliest[p]), self._clamp_end(view, view.offsets[p], at))
                for p, at in sorted(last.partitions.items())
                if p not in fewer
            }
            wanted = {p: (since, at) for p, (since, at) in between.items() if since != at}
            try:
                records, parts = self._plan_topic(view, wanted)
            except TopicDeleted:
                self.policy.lost(f"topic {name!r} was deleted", topic=name)
                continue
            slices += prune_slices(self.options, self.rows, view, records)
            divided += parts
        release_readers(views.values())
        self._new_columns.check(piece for own in (*slices, *(each.pieces for each in divided)) for piece in own)
        return table_partitions(self.options, divided) + input_partitions(self.options, slices)

    def _plan_topic(
        self, view: TopicView, wanted: Mapping[int, tuple[Position, Position]]
    ) -> tuple[list[list[Slice]], list[Divided]]:
        """Return the records that are read as they are, and the parts for latestByKey and for bases."""
        current = self.options.latest_by_key
        early = [
            TablePart(p, start.offset, end.offset, end.lineage, ((start.offset, end.offset),))
            for p, (start, end) in wanted.items()
            if start.offset < min(end.offset, view.offsets[p].start or 1)
        ]
        if not (early or current):
            return list(ranges.plan_all(view, wanted, self.policy).values()), []
        log = scans.SparkLog.of(self.options, view, self.policy)
        parts = following_bases(log.topic, lambda: plan_first_batch(log, early, current=current)) if early else []
        rest = {p: wanted[p] for p in sorted(wanted.keys() - {each.rows.partition for each in parts})}
        records = list(ranges.plan_all(view, rest, self.policy).values())
        if current:
            records, parts = [], parts + [Part.last_changes(each) for each in records if each]
            check_keys_stay(log, parts)
        return records, divide(log.topic, parts, self.rows.filter(log.topic), table_tasks.split_bytes(self.options))

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return read_slices(self.options, self.rows, self.policy, partition)


def _plan_remaining(view: TopicView, wanted: Mapping[int, tuple[int, int]]) -> list[list[Slice]]:
    """Plan the records that still exist in each partition's range, in one request unless some are lost."""
    asked = [(p, start, view.offsets[p].lineage, end, view.offsets[p].lineage) for p, (start, end) in wanted.items()]
    try:
        return [
            view.reader.plan(p, *wanted[p], skip_lost=True) if slices is None else slices
            for p, slices in zip(wanted, view.reader.plan_all(asked), strict=True)
        ]
    except TopicDeleted:
        return [[] for _ in wanted]
