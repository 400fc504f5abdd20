"""Applies the setting `history`: old segments are replaced by a base, the snapshot of the table at their end."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

import pyarrow as pa

from jjq.base.error_causes import is_out_of_space
from jjq.catalog.retention import RetentionFloor
from jjq.catalog.rows import Statements
from jjq.columns import compute as pc
from jjq.config import TopicConfig
from jjq.engine.bases import BaseReplaced
from jjq.engine.maintenance import moved_keys, retention, thinning
from jjq.engine.maintenance.snapshot_rules import TAIL_SHARE
from jjq.engine.maintenance.snapshots import SnapshotMaintenance
from jjq.engine.maintenance.tombstones import Tombstones
from jjq.engine.snapshots.files import FullSnapshotFile
from jjq.engine.topic_log import open_topic
from jjq.errors import DataLoss, StoreError
from jjq.model import TablePart, TableSnapshot, TopicRow
from jjq.storage.bucket import cold
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.reader import LOST
from jjq.storage.space import Space
from jjq.storage.upkeep import ExpiredSegments, Housekeeping, MaintenanceRun

_SMALL_BASE_BYTES = 64 << 10  # copies of such a base cost less to store than to upload


class HistoryMaintenance:
    """Applies `history` during one maintenance run."""

    def __init__(
        self,
        context: Context,
        housekeeping: Housekeeping,
        run: MaintenanceRun,
        snapshots: SnapshotMaintenance,
        remove_obsolete: Callable[[], None],
    ) -> None:
        self._remove_obsolete = remove_obsolete
        self._context = context
        self._catalog = context.catalog
        self._housekeeping = housekeeping
        self._run = run
        self._report = run.report
        self._snapshots = snapshots
        self._tombstones = Tombstones(context)
        self._thinned = thinning.ThinnedPartitions(context)
        self._vacuum_waits: dict[str, bool] = {}  # by ID, for the topics whose bases move regardless of their settings

    def find_due_topics(
        self, topics: Sequence[TopicRow]
    ) -> Iterator[tuple[TopicRow, list[ExpiredSegments], Mapping[tuple[str, int], RetentionFloor]]]:
        """Returns each topic with segments older than its `history`, those segments, and the retention floors.

        A floor is the position of the slowest consumer that a partition's retention waits for. A topic with thinned
        segments is always due.
        """
        configs = {topic.id: (topic, topic.settings) for topic in topics}
        history_limits = [
            (topic, TopicConfig(retention_us=config.history_us))
            for topic, config in configs.values()
            if config.history_us
        ]
        expired_by_topic: dict[str, list[ExpiredSegments]] = {}
        for expired_range in self._housekeeping.find_expired(history_limits):
            expired_by_topic.setdefault(expired_range.topic_id, []).append(expired_range)
        if topics_with_bases := [topic for topic in topics if topic.has_bases]:
            self._thinned.forget_finished()
            for topic in filter(self._thinned.end_offsets, topics_with_bases):
                expired_by_topic.setdefault(topic.id, [])
        floors = self._catalog.history.floors(
            {topic_id: configs[topic_id][1].retention_waits for topic_id in expired_by_topic}
        )
        return ((configs[topic_id][0], ranges, floors) for topic_id, ranges in expired_by_topic.items())

    def drop_expired(
        self,
        topic: TopicRow,
        expired_ranges: Sequence[ExpiredSegments],
        floors: Mapping[tuple[str, int], RetentionFloor],
    ) -> None:
        """Replaces expired segments with new base snapshots, as far as the awaited consumers in `floors` have read.

        Thinned segments are always replaced.
        """
        config = topic.settings
        thinned_ends = self._thinned.end_offsets(topic)
        drop_ends = dict(thinned_ends)
        for expired_range in expired_ranges:
            floor = floors.get((topic.id, expired_range.partition))
            if floor is not None and floor.offset < expired_range.end:
                self._report.waiting.append(
                    f"{topic.name} partition {expired_range.partition}: keeping history for {floor.consumer}, "
                    f"which is at offset {floor.offset}"
                )
            drop_end = expired_range.end if floor is None else min(expired_range.end, floor.offset)
            drop_ends[expired_range.partition] = max(drop_end, thinned_ends.get(expired_range.partition, 0))
        ranges = [OffsetRange(partition, 0, drop_end) for partition, drop_end in sorted(drop_ends.items())]
        base_snapshots = {snapshot.partition: snapshot for snapshot in self._catalog.snapshots.base_snapshots(topic.id)}
        parts = []
        start_offsets = {}
        for drop_range, (offsets, segments) in zip(
            ranges, self._context.reader(topic.id, topic.name).source.cover(ranges), strict=True
        ):
            base_snapshot = base_snapshots.get(drop_range.partition)
            thinned_end = thinned_ends.get(drop_range.partition, 0)  # compaction may have merged segments across it
            end = max(
                (segment.end for segment in segments if segment.end <= drop_range.end or segment.base < thinned_end),
                default=offsets.start,
            )
            only_erases_deletes = topic.id in self._vacuum_waits and drop_range.end == offsets.start
            is_due = end > offsets.start and (
                base_snapshot is None
                or offsets.start < thinned_end
                or self._is_worth_moving(base_snapshot, end, config)
            )
            if is_due or (only_erases_deletes and base_snapshot is not None):
                start = offsets.start if base_snapshot is None else base_snapshot.start
                start_offsets[drop_range.partition] = offsets.start
                parts.append(TablePart(drop_range.partition, start, end, offsets.lineage, ((start, end),)))
            elif end > offsets.start and self._run.stop is None:
                self._report.waiting.append(
                    f"{topic.name} partition {drop_range.partition}: keeping a few old records, because the base in "
                    "object storage was rewritten recently"
                )
        space = self._context.storage.space
        commit = partial(self._commit_bases, topic, start_offsets)
        if not parts:
            return
        if space is None:
            self._build_bases(topic, parts, commit)
        elif space.is_short() or self._try_to_build(topic, parts, commit) is not None:
            self._move_singly(topic, parts, start_offsets, space)

    def move_bases_now(self, topic: TopicRow, end_offsets: Mapping[int, int], *, waits: bool) -> None:
        """Like `drop_expired`, for a vacuum. With `waits`, the bases wait for every subscriber, channel and pipe."""
        self._vacuum_waits[topic.id] = waits
        ranges = [ExpiredSegments(topic.id, partition, 0, end, end) for partition, end in sorted(end_offsets.items())]
        self.drop_expired(topic, ranges, {})

    def _move_singly(
        self, topic: TopicRow, parts: Sequence[TablePart], start_offsets: Mapping[int, int], space: Space
    ) -> None:
        """Advances one base snapshot at a time, so that each can use the disk space that the earlier ones freed.

        If a base does not fit, the topic's cache snapshots are dropped. On a full disk, the segments of its partition
        are then thinned, and those of the later ones if necessary. If space is short, writers wait meanwhile, because
        they would take what is freed.
        """
        commit = partial(self._commit_bases, topic, dict(start_offsets))
        current_starts = {row.partition: row.start_offset for row in self._catalog.partitions(topic.id)}
        parts = [part for part in parts if current_starts.get(part.partition) == start_offsets[part.partition]]
        parts.sort(key=lambda part: part.end - start_offsets[part.partition])
        unthinned_parts = {part.partition: part for part in parts}
        directories = {part.partition: self._context.sink.location(topic.id, part.partition) for part in parts}
        self._remove_obsolete()
        may_thin = self._is_thinned(topic, current_starts) or any(map(space.is_full, directories.values()))
        refusal = None

        def try_to_thin(part: TablePart) -> bool:
            if not may_thin or part.partition not in unthinned_parts:
                return False
            plans = []
            with contextlib.suppress(DataLoss):  # the topic has just been emptied
                room_bytes = space.room_for_rewrite(directories[part.partition])
                plans = thinning.plan(self._context, topic, list(unthinned_parts.values()), room_bytes)
                if plans and space.is_short():
                    space.hold_writers()
                for plan in plans:
                    unthinned_parts.pop(plan.part.partition)
                    if self._free_space_unless_stopped():
                        thinning.thin(self._context, topic, plan, self._thinned, self._free_space_unless_stopped)
            unthinned_parts.pop(part.partition, None)
            return bool(plans)

        try:
            for part in parts:
                while self._free_space_unless_stopped() and (error := self._try_to_build(topic, [part], commit)):
                    if not self._drop_caches(topic) and not try_to_thin(part):
                        refusal = error
                        break
                unthinned_parts.pop(part.partition, None)
        finally:
            space.release_writers()
        if refusal is not None:
            raise refusal

    def _is_thinned(self, topic: TopicRow, start_offsets: Mapping[int, int]) -> bool:
        """Returns whether any of the partitions has thinned segments from its offset on."""
        end_offsets = self._thinned.end_offsets(topic)
        return any(start < end_offsets.get(partition, 0) for partition, start in start_offsets.items())

    def _try_to_build(
        self, topic: TopicRow, parts: Sequence[TablePart], commit: Callable[[list[TableSnapshot]], None]
    ) -> StoreError | None:
        """Like `_build_bases`, but returns the error if a base does not fit."""
        try:
            self._build_bases(topic, parts, commit)
        except StoreError as error:
            if not is_out_of_space(error):
                raise
            return StoreError(error.message, **error.details)  # a traceback would keep removed files mapped
        return None

    def _free_space_unless_stopped(self) -> bool:
        """Removes the obsolete files, and returns whether the run may continue."""
        self._remove_obsolete()
        return self._run.stop is None or not self._run.stop.is_set()

    def _drop_caches(self, topic: TopicRow) -> bool:
        """Drops the snapshots that only speed up reads. Returns whether there were any."""
        caches = [snapshot for snapshot in self._catalog.snapshots.list_usable(topic.id) if not snapshot.is_base]
        if caches:
            self._catalog.snapshots.drop(caches, self._snapshots.dropped_due_at())
        return bool(caches)

    def bases_with_expired_deletes(self, topics: Sequence[TopicRow]) -> list[tuple[TopicRow, list[TableSnapshot]]]:
        """The bases to pass to `drop_deletes`. A recent one is left out, because its next move drops them too."""
        bases_by_topic: dict[str, list[TableSnapshot]] = {}
        topics_by_id = {topic.id: topic for topic in topics}
        for base_snapshot in self._tombstones.update(topics, self._run.now):
            if not self._is_recent(base_snapshot, topics_by_id[base_snapshot.topic_id].settings):
                bases_by_topic.setdefault(base_snapshot.topic_id, []).append(base_snapshot)
        return [(topics_by_id[topic_id], snapshots) for topic_id, snapshots in bases_by_topic.items()]

    def drop_deletes(self, topic: TopicRow, base_snapshots: Sequence[TableSnapshot]) -> None:
        """Rewrites each base snapshot that has expired deletes without those deletes, keeping its offset range."""

        def commit(new_bases: list[TableSnapshot]) -> None:
            self._commit_bases(topic, {snapshot.partition: snapshot.end for snapshot in new_bases}, new_bases)
            self._tombstones.record_tombstone_removal(new_bases)

        with contextlib.suppress(BaseReplaced):  # the topic has just been emptied
            due_bases = list(
                filter(partial(self._tombstones.has_expired_deletes, open_topic(self._context, topic)), base_snapshots)
            )
            self._tombstones.record_tombstone_removal(
                [snapshot for snapshot in base_snapshots if snapshot not in due_bases]
            )
            if parts := [TablePart(b.partition, b.start, b.end, b.lineage, ((b.start, b.end),)) for b in due_bases]:
                self._build_bases(topic, parts, commit, has_deletes=True)

    def _build_bases(
        self,
        topic: TopicRow,
        parts: Sequence[TablePart],
        commit: Callable[[list[TableSnapshot]], None],
        *,
        has_deletes: bool = False,
    ) -> None:
        """Builds a base snapshot for each part and passes them to `commit`, after dropping conflicting caches."""
        base_ends = {part.partition: part.end for part in parts}
        if topic.id in self._vacuum_waits and not topic.settings.delete_retention_us:
            deletes_from: Mapping[int, int] | None = base_ends
        else:
            deletes_from = self._tombstones.first_retained_offsets(topic, base_ends)

        def commit_and_record(base_snapshots: list[TableSnapshot]) -> None:
            commit(base_snapshots)
            if deletes_from is not None:
                self._tombstones.record_retained(base_snapshots, deletes_from)

        if has_deletes or deletes_from or moved_keys.may_have_moved_keys(open_topic(self._context, topic)):
            # A cache snapshot that ends after the new base would keep keys that the base erases. If the base must
            # retain deletes, earlier caches are dropped too, because they may lack those deletes.
            end_offsets = {p: 0 if deletes_from and deletes_from[p] < end else end for p, end in base_ends.items()}
            snapshots = self._catalog.snapshots.list_usable(topic.id, list(end_offsets))
            if caches := [
                snapshot
                for snapshot in snapshots
                if not snapshot.is_base and snapshot.end > end_offsets.get(snapshot.partition, snapshot.end)
            ]:
                self._catalog.snapshots.drop(caches, self._snapshots.dropped_due_at())
        with contextlib.suppress(DataLoss):  # the topic has just been emptied
            self._snapshots.build_bases(topic, parts, commit_and_record, deletes_from)
        self._housekeeping.save_topic(topic)

    def _is_worth_moving(self, snapshot: TableSnapshot, end: int, config: TopicConfig) -> bool:
        return not self._is_recent(snapshot, config) or end - snapshot.end >= snapshot.rows * TAIL_SHARE

    def _is_recent(self, snapshot: TableSnapshot, config: TopicConfig) -> bool:
        """Returns whether a base snapshot is too new to be rewritten for a small change.

        Background maintenance waits for `history_step_us`. A bucket keeps each replaced base for a grace period, so a
        large base there must also be older than half of the default grace period. A bucket's longer grace period is
        ignored, because it must not prolong the history.
        """
        min_age_us = 0 if self._run.stop is None else config.history_step_us
        if snapshot.key is not None and snapshot.length > _SMALL_BASE_BYTES:
            min_age_us = max(min_age_us, (cold.GRACE_US if self._run.grace_us is None else self._run.grace_us) // 2)
        return 0 <= self._run.now() - snapshot.created_at < min_age_us

    def _commit_bases(
        self, topic: TopicRow, start_offsets: dict[int, int], base_snapshots: list[TableSnapshot]
    ) -> None:
        is_thinned = self._is_thinned(topic, {base.partition: start_offsets[base.partition] for base in base_snapshots})
        is_forced = is_thinned or topic.id in self._vacuum_waits

        def is_due(tx: Statements) -> bool:
            return is_forced or retention.has_same_limits(topic, tx)

        waits = False if is_thinned else self._vacuum_waits.get(topic.id, topic.settings.retention_waits)
        references = dict(self._find_object_references(topic, base_snapshots))
        due_at = self._snapshots.dropped_due_at()
        snapshots = self._catalog.snapshots
        dropped_segments = (
            snapshots.add_base_snapshots(
                base_snapshots, start_offsets, references, waits, due_at, is_due, passes_pipes=is_forced and not waits
            )
            or []
        )
        self._report.expired += len(dropped_segments)
        self._report.expired_records += sum(segment.rows for _, segment in dropped_segments if segment.kind != LOST)
        self._report.expired_bytes += sum(segment.length for _, segment in dropped_segments)

    def _find_object_references(
        self, topic: TopicRow, base_snapshots: Sequence[TableSnapshot]
    ) -> Iterator[tuple[str, bool]]:
        """Each reference to a large object below the bases' ends, and whether its record is in the base."""
        references = self._catalog.snapshots.references(topic.id)
        for base_snapshot in base_snapshots:
            if offsets_by_name := {
                name: offset
                for name, (partition, offset) in references.items()
                if partition == base_snapshot.partition and offset < base_snapshot.end
            }:
                batches = FullSnapshotFile(self._context, topic.name, base_snapshot).rows(
                    [(0, base_snapshot.end)], pa.schema([]), ("_headers", "_offset")
                )
                offsets = pa.chunked_array([batch.drop_null()["_offset"] for batch in batches], pa.int64())
                retained_offsets = set(
                    offsets.filter(pc.is_in(offsets, pa.array(offsets_by_name.values(), pa.int64()))).to_pylist()
                )
                yield from ((name, offset in retained_offsets) for name, offset in offsets_by_name.items())
