"""Builds the snapshots of tables, and drops the records that a `history` no longer keeps below a base."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

import pyarrow as pa

from jjq.base.clock import MINUTE_US
from jjq.columns import compute as pc
from jjq.columns.schema import RAW_SCHEMA
from jjq.config import TopicConfig, has_snapshots
from jjq.engine.maintenance import moved_keys, tombstones
from jjq.engine.maintenance.garbage import GarbageCollector
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.files import SnapshotFile, UnusableSnapshot
from jjq.engine.snapshots.locator import SnapshotLocator, SnapshotPlan
from jjq.engine.topic_log import open_topic
from jjq.errors import DamagedSegment, DataLoss, JjqError
from jjq.format.codec import NO_TS
from jjq.model import Slice, TablePart, TableSnapshot, TopicOffsets, TopicRow
from jjq.scans import history, latest
from jjq.storage.context import Context
from jjq.storage.snapshot_writer import STORED_METADATA, discard, write
from jjq.storage.upkeep import SYNC_BYTES, Housekeeping, MaintenanceRun

# A snapshot is rebuilt when its tail has half as many records as it has rows. Each record is then written three times
# at most, on average. A tail below the minimum is as quick to scan.
TAIL_SHARE = 0.5
MIN_TAIL_ROWS = 4096
_UPLOAD_BYTES = 128 << 20  # of finished files that wait in the temporary directory
# How long a cache stays after the next one was built. Space on a disk is scarcer than in a bucket.
RETAINED_ON_DISK_US = 60 * MINUTE_US
RETAINED_IN_BUCKET_US = 24 * 60 * MINUTE_US
_SPACING = 4  # the gap between kept caches may be this many times their distance from the newest


class SnapshotMaintenance:
    """Builds and drops snapshots during one maintenance run."""

    def __init__(
        self, context: Context, housekeeping: Housekeeping, run: MaintenanceRun, garbage: GarbageCollector
    ) -> None:
        self._context = context
        self._catalog = context.catalog
        self._housekeeping = housekeeping
        self._run = run
        self._report = run.report
        self._rewritten_due_at = garbage.rewritten_due_at
        self.dropped_due_at = garbage.dropped_due_at  # for all that a new base replaces, which no read can plan again

    def _drop(self, topic: TopicRow | None, snapshots: Sequence[TableSnapshot]) -> None:
        """Drops snapshots of one topic. The files are removed promptly only if readers can get the rows elsewhere."""
        due_at = self.dropped_due_at()
        history_us = None if topic is None else TopicConfig.from_dict(topic.config).history_us
        may_leave_history = history_us and any(snapshot.created_at + history_us < due_at for snapshot in snapshots)
        if not may_leave_history and not any(snapshot.is_base for snapshot in snapshots):
            due_at = self._rewritten_due_at()
        self._catalog.snapshots.drop(snapshots, due_at)

    def drop_unusable(self, topics: Sequence[TopicRow], *, thorough: bool) -> None:
        """Drops the snapshots that are no longer needed and, in a thorough run, the caches whose file is unusable."""
        topics_by_id = {topic.id: topic for topic in topics}
        snapshots = self._catalog.snapshots.all()
        caches = [
            snapshot
            for snapshot, is_current in snapshots
            if thorough and is_current and not snapshot.is_base and snapshot.topic_id in topics_by_id
        ]

        def is_usable(cache: TableSnapshot) -> bool:
            self._run.release_files(cache.uuid)  # an open file outlives its removal
            with contextlib.suppress(UnusableSnapshot):
                file = SnapshotFile(self._context, topics_by_id[cache.topic_id].name, cache, cached=False)
                if self._run.stop is None and cache.key is None:  # otherwise a read finds the damage
                    file.check()
                return True
            return False

        unusable_caches = {
            cache
            for cache, usable in zip(caches, reading.map_snapshots(self._context, is_usable, caches), strict=True)
            if not usable
        }
        unusable_caches.update(
            self._find_superseded_caches(
                snapshot for snapshot, is_current in snapshots if is_current and snapshot not in unusable_caches
            )
        )
        to_drop = (snapshot for snapshot, is_current in snapshots if not is_current or snapshot in unusable_caches)
        for topic_id, topic_snapshots in itertools.groupby(to_drop, lambda snapshot: snapshot.topic_id):
            self._drop(topics_by_id.get(topic_id), list(topic_snapshots))

    def drop_earlier_caches(self) -> None:
        """Drops all caches but the newest of each partition. Reads of the past then use the log."""
        usable_snapshots = self._catalog.snapshots.list_usable(None)
        newest_snapshots = set(self._catalog.snapshots.list_current(None))
        earlier_caches = [
            snapshot for snapshot in usable_snapshots if not snapshot.is_base and snapshot not in newest_snapshots
        ]
        for _, topic_caches in itertools.groupby(earlier_caches, lambda snapshot: snapshot.topic_id):
            self._catalog.snapshots.drop(list(topic_caches), self._rewritten_due_at())

    def _find_superseded_caches(self, snapshots: Iterable[TableSnapshot]) -> list[TableSnapshot]:
        """Returns the cache snapshots to drop: those superseded long ago, and those too close to their neighbours.

        The permitted gap between retained caches grows with their distance from the partition's newest cache.
        """
        default_us = RETAINED_IN_BUCKET_US if self._housekeeping.writes_to_bucket else RETAINED_ON_DISK_US
        retention_us = default_us if self._run.grace_us is None else self._run.grace_us
        superseded_caches = []
        for _, group in itertools.groupby(
            snapshots, lambda snapshot: (snapshot.topic_id, snapshot.partition, snapshot.is_base)
        ):
            caches = list(group)
            retained_cache = None
            for cache, next_cache in itertools.pairwise(caches):
                is_close = retained_cache is not None and next_cache.end - retained_cache.end <= _SPACING * (
                    caches[-1].end - next_cache.end
                )
                if is_close or retention_us <= max(0, self._run.now() - next_cache.created_at):
                    superseded_caches.append(cache)
                else:
                    retained_cache = cache
        return superseded_caches

    def due_caches(self, topics: Sequence[TopicRow]) -> Iterator[tuple[TopicRow, list[TablePart]]]:
        """Yields each topic with the partitions that need a new cache snapshot, because many records follow the last.

        Two catalog statements serve all topics.
        """
        tables = {
            topic.name: topic for topic in topics if has_snapshots(topic.config) and not topic.config.get("ephemeral")
        }
        if not tables:
            return
        newest_snapshots = {
            (snapshot.topic_id, snapshot.partition): snapshot for snapshot in self._catalog.snapshots.list_current(None)
        }
        for name, offsets in self._read_offsets(list(tables)):
            topic = tables[name]
            parts = []
            if offsets.id != topic.id:
                continue  # it was replaced since it was listed
            for bounds in offsets.partitions:
                snapshot = newest_snapshots.get((topic.id, bounds.partition))
                start = history.emptied_at(topic, bounds.partition)
                if snapshot is None and bounds.start != start:
                    continue  # records have expired
                tail_rows, snapshot_rows = (
                    (bounds.end - start, 0) if snapshot is None else (bounds.end - snapshot.end, snapshot.rows)
                )
                if tail_rows >= max(MIN_TAIL_ROWS, snapshot_rows * TAIL_SHARE):
                    parts.append(TablePart(bounds.partition, start, bounds.end, bounds.lineage, ((start, bounds.end),)))
            if parts:
                yield topic, parts

    def _read_offsets(self, names: list[str]) -> Iterator[tuple[str, TopicOffsets]]:
        try:
            offsets_by_name = self._context.storage.topics.offsets(names, None)
        except DamagedSegment:  # readers report it, and the other topics go on
            for name in names if len(names) > 1 else ():
                yield from self._read_offsets([name])
        else:
            yield from offsets_by_name.items()

    def build_caches(self, topic: TopicRow, parts: Sequence[TablePart]) -> None:
        with contextlib.suppress(DataLoss):  # the topic was emptied, or lost its end, since the parts were chosen
            self.build(topic, parts, lambda caches: self._catalog.snapshots.replace(caches, self._rewritten_due_at()))
        if superseded_caches := self._find_superseded_caches(self._catalog.snapshots.list_usable(topic.id)):
            self._drop(topic, superseded_caches)

    def build(
        self,
        row: TopicRow,
        parts: Sequence[TablePart],
        commit: Callable[[list[TableSnapshot]], object],
        *,
        is_base: bool = False,
        deletes_from: Mapping[int, int] | None = None,
    ) -> None:
        """Writes a snapshot of each part, and passes the snapshots to `commit` in groups. Raises DataLoss.

        `deletes_from` has an offset for each partition. A base snapshot keeps the deletes at or after that offset.
        """
        topic = open_topic(self._context, row)
        locator = SnapshotLocator(self._context, topic, skip=False, with_gaps=True)
        while parts and not self._is_stopped():
            planned_parts = reading.plan(locator, parts)
            topic.refresh()  # after planning, so that its columns hold every planned record
            try:
                for snapshots in self._write_in_groups(locator, planned_parts, is_base, deletes_from):
                    with self._discarding_uncommitted(snapshots):
                        commit(self._context.sink.persist_snapshots(snapshots))
                    parts = parts[len(snapshots) :]
            except UnusableSnapshot as error:
                locator.recover(error, parts)

    def _write_in_groups(
        self,
        locator: SnapshotLocator,
        planned_parts: reading.PlannedParts,
        is_base: bool,
        deletes_from: Mapping[int, int] | None,
    ) -> Iterator[list[TableSnapshot]]:
        """Writes a snapshot of each planned part, and yields them in groups to be uploaded or synced together."""
        topic = locator.topic
        group = list[TableSnapshot]()
        max_bytes = _UPLOAD_BYTES if self._housekeeping.writes_to_bucket else SYNC_BYTES
        keeps_deletes = moved_keys.may_have_moved_keys(topic)
        winners = reading.winning_records(
            locator,
            planned_parts,
            topic.schema or RAW_SCHEMA,
            STORED_METADATA,
            for_snapshot=not (keeps_deletes or deletes_from),
        )
        if is_base and not topic.config.sequence_by:
            drop_deletes = (
                moved_keys.base_filter(locator, planned_parts)
                if keeps_deletes
                else partial(latest.without_deletes, topic)
            )
            cutoffs = deletes_from or {plan.part.partition: plan.part.end for plan, _ in planned_parts}
            winners = (
                (part, tombstones.drop_before(cutoffs.get(part.partition, 0), rows, drop_deletes))
                for part, rows in winners
            )
        try:
            for (plan, tail), (_, batches) in zip(planned_parts, winners, strict=True):
                group.append(
                    write(
                        self._context.storage,
                        topic.config,
                        _describe_snapshot(locator, plan, tail, is_base),
                        self._unless_stopped(batches),
                    )
                )
                if sum(snapshot.length for snapshot in group) >= max_bytes:
                    full_group = group
                    group = []
                    yield full_group
        except BaseException as error:
            discard(self._context.storage, group)
            if not isinstance(error, _Stopped):
                raise
        else:
            yield from [group] if group else []

    @contextlib.contextmanager
    def _discarding_uncommitted(self, snapshots: Sequence[TableSnapshot]) -> Iterator[None]:
        """After the `with` block, counts the snapshots if they were committed, and otherwise removes their files.

        It asks the catalog, because a transaction that raised an error may still have committed.
        """
        try:
            yield
        finally:
            with contextlib.suppress(JjqError):  # a later run cleans up
                if self._catalog.snapshots.has(snapshots[0].uuid):
                    self._report.snapshots += len(snapshots)
                    self._report.snapshot_bytes += sum(snapshot.length for snapshot in snapshots)
                else:
                    discard(self._context.storage, snapshots)

    def _unless_stopped(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            if self._is_stopped():
                raise _Stopped
            yield batch

    def _is_stopped(self) -> bool:
        return self._run.stop is not None and self._run.stop.is_set()


class _Stopped(Exception):
    """The store is closing."""


def _describe_snapshot(
    locator: SnapshotLocator, plan: SnapshotPlan, tail: Sequence[Slice], is_base: bool
) -> TableSnapshot:
    """Returns the catalog row of a new snapshot. `write` later fills in the file's ID and sizes.

    `intact_from` is the offset after the last gap in the records that the snapshot covers, or 0 without a gap.
    """
    (part, previous_snapshot, next_offset) = plan
    topic = locator.topic
    now = locator.context.now_us()

    def effective_max_ts(max_ts: int, written_at: int) -> int:
        """Returns `max_ts`, but a base uses `written_at` for a future producer timestamp; see `future_rows`."""
        return written_at if is_base and max_ts > now and topic.config.timestamps == "producer" else max_ts

    start = history.emptied_at(topic.row, part.partition) if previous_snapshot is None else previous_snapshot.start
    intact_from, timestamps = (
        (part.start * (part.start > start), [NO_TS])
        if previous_snapshot is None
        else (previous_snapshot.intact_from, [effective_max_ts(previous_snapshot.max_ts, previous_snapshot.created_at)])
    )
    for tail_slice in tail:
        assert tail_slice.segment is not None
        intact_from = tail_slice.start if tail_slice.start > next_offset else intact_from
        next_offset = tail_slice.end
        if tail_slice.segment.appended_at:
            timestamps.append(effective_max_ts(tail_slice.segment.max_ts, tail_slice.segment.appended_at))
            if topic.config.timestamps == "broker":  # staged rows count from their commit
                timestamps.append(tail_slice.segment.appended_at)
        else:  # an active file has no catalog row
            batches = locator.read([tail_slice], pa.schema([]), ("_timestamp",))
            timestamps += [pc.max(batch.column(0).view(pa.int64())).as_py() for batch in batches]
    intact_from = part.end if next_offset < part.end else intact_from
    assert part.lineage is not None
    coverage = topic.id, part.partition, is_base, min(start, part.start), part.end, part.lineage, intact_from
    return TableSnapshot("", *coverage, 0, 0, 0, 0, topic.schema_version, max(timestamps), now)
