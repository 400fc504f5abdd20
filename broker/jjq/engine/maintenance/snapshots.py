"""Finds the snapshots of tables that are due, commits new ones, and drops those that are no longer needed."""

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

import pyarrow as pa

from jjq.base.clock import MINUTE_US
from jjq.engine.maintenance import snapshot_building, snapshot_rules
from jjq.engine.maintenance.garbage import GarbageCollector
from jjq.engine.maintenance.snapshot_rules import BitmapCandidate
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.files import UnusableSnapshot
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.engine.topic_log import open_topic
from jjq.errors import DamagedSegment, DataLoss, JjqError
from jjq.model import BitmapSnapshot, TablePart, TableSnapshot, TopicOffsets, TopicRow
from jjq.scans import history
from jjq.storage.context import Context
from jjq.storage.snapshot_writer import discard
from jjq.storage.upkeep import SYNC_BYTES, Housekeeping, MaintenanceRun

_UPLOAD_BYTES = 128 << 20  # of finished files that wait in the temporary directory
# How long a cache stays after the next one was built. Space on a disk is scarcer than in a bucket.
RETAINED_ON_DISK_US = 60 * MINUTE_US
RETAINED_IN_BUCKET_US = 24 * 60 * MINUTE_US
_SPACING = 4  # the gap between kept caches may be this many times their distance from the newest

type _Commit = Callable[[list[TableSnapshot]], object]
type _WriteFiles = Callable[
    [SnapshotLocator, reading.PlannedParts, snapshot_building.BatchFilter], Iterator[TableSnapshot]
]


class SnapshotMaintenance:
    """Builds and drops snapshots during one maintenance run. `seal` seals the active segments of some partitions."""

    def __init__(
        self,
        context: Context,
        housekeeping: Housekeeping,
        run: MaintenanceRun,
        garbage: GarbageCollector,
        seal: Callable[[TopicRow, Sequence[int]], None],
    ) -> None:
        self._seal = seal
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
        history_us = None if topic is None else topic.settings.history_us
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
        locators = {
            topic_id: SnapshotLocator(self._context, open_topic(self._context, topics_by_id[topic_id]), skip=False)
            for topic_id in {cache.topic_id for cache in caches}
        }

        def is_usable(cache: TableSnapshot) -> bool:
            self._run.release_files(cache.uuid)  # an open file outlives its removal
            with contextlib.suppress(UnusableSnapshot):
                file = locators[cache.topic_id].open(cache, cached=False)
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
            snapshot
            for snapshot, _ in snapshots
            if isinstance(snapshot, BitmapSnapshot) and snapshot.topic_id in topics_by_id
            if not snapshot_rules.allows_bitmaps(topics_by_id[snapshot.topic_id])
        )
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
        tables = {topic.name: topic for topic in topics if topic.has_snapshots and not topic.settings.ephemeral}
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
                if snapshot_rules.is_rebuild_due(tail_rows, snapshot_rows):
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
        """Gives each part a bitmap snapshot if it can, and otherwise a full one."""

        def commit(caches: list[TableSnapshot]) -> None:
            self._catalog.snapshots.replace(caches, self._rewritten_due_at())

        with contextlib.suppress(DataLoss):  # the topic was emptied, or lost its end, since the parts were chosen
            candidates = self._find_bitmap_candidates(topic, parts)
            sealed_parts = [candidate.part for candidate in candidates.values()]
            write_bitmaps = partial(snapshot_building.write_bitmaps, candidates=candidates)
            built_partitions = self._build(topic, sealed_parts, write_bitmaps, commit)
            other_parts = [part for part in parts if part.partition not in built_partitions]
            self._build(topic, other_parts, snapshot_building.write_full_snapshots, commit)
        if superseded_caches := self._find_superseded_caches(self._catalog.snapshots.list_usable(topic.id)):
            self._drop(topic, superseded_caches)

    def _find_bitmap_candidates(self, topic: TopicRow, parts: Sequence[TablePart]) -> dict[int, BitmapCandidate]:
        """Returns the parts that may get a bitmap, by partition. It first seals the last records of the large ones."""
        if self._housekeeping.writes_to_bucket or not snapshot_rules.allows_bitmaps(topic):
            return {}
        newest_snapshots = {snapshot.partition: snapshot for snapshot in self._catalog.snapshots.list_current(topic.id)}
        likely_parts = []
        unsealed_partitions = []
        for part in parts:
            if (segments := snapshot_rules.intact_segments(self._context, topic, part)) is None:
                continue
            previous = newest_snapshots.get(part.partition)
            if previous and not snapshot_rules.would_have_suited_bitmap(self._context, topic, previous, segments):
                continue
            likely_parts.append(part)
            tail_rows = part.end - (part.start if previous is None else previous.end)
            if tail_rows >= snapshot_rules.MIN_SEALING_ROWS and not snapshot_rules.are_sealed_to(segments, part.end):
                unsealed_partitions.append(part.partition)
        if unsealed_partitions and topic.settings.retention_segments is None:  # that limit would count them
            self._seal(topic, unsealed_partitions)
        candidates = {}
        for part in likely_parts:
            segments = snapshot_rules.intact_segments(self._context, topic, part)
            if segments and snapshot_rules.are_sealed_to(segments, part.end):
                candidates[part.partition] = BitmapCandidate(self._context, topic, part, segments)
        return candidates

    def build_bases(
        self, topic: TopicRow, parts: Sequence[TablePart], commit: _Commit, deletes_from: Mapping[int, int] | None
    ) -> None:
        """Writes a base of each part, and passes them to `commit` in groups. Raises DataLoss.

        `deletes_from` has an offset for each partition. A base keeps the deletes at or after that offset.
        """
        write_bases = partial(snapshot_building.write_full_snapshots, is_base=True, deletes_from=deletes_from)
        self._build(topic, parts, write_bases, commit)

    def _build(self, row: TopicRow, parts: Sequence[TablePart], write: _WriteFiles, commit: _Commit) -> set[int]:
        """Commits the snapshots that `write` gives for the parts, and returns their partitions. Raises DataLoss."""
        built_partitions = set[int]()
        if not parts:
            return built_partitions
        topic = open_topic(self._context, row)
        locator = SnapshotLocator(self._context, topic, skip=False, with_gaps=True)
        while parts and not self._is_stopped():
            planned_parts = reading.plan(locator, parts)
            topic.refresh()  # after planning, so that its columns hold every planned record
            try:
                for snapshots in self._in_groups(write(locator, planned_parts, self._unless_stopped)):
                    with self._discarding_uncommitted(snapshots):
                        commit(self._context.sink.persist_snapshots(snapshots))
                    built_partitions.update(snapshot.partition for snapshot in snapshots)
                break
            except UnusableSnapshot as error:
                parts = [part for part in parts if part.partition not in built_partitions]
                locator.recover(error, parts)
        return built_partitions

    def _in_groups(self, snapshots: Iterator[TableSnapshot]) -> Iterator[list[TableSnapshot]]:
        """Yields new snapshots in groups, to be uploaded or synced together."""
        group = list[TableSnapshot]()
        max_bytes = _UPLOAD_BYTES if self._housekeeping.writes_to_bucket else SYNC_BYTES
        try:
            for snapshot in snapshots:
                group.append(snapshot)
                if sum(member.length for member in group) >= max_bytes:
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
