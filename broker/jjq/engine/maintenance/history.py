"""Applies the setting `history`: old segments are replaced by a base, the snapshot of the table at their end."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

import pyarrow as pa

from jjq.catalog.retention import Floor
from jjq.columns import compute as pc
from jjq.config import TopicConfig
from jjq.engine.bases import BaseReplaced
from jjq.engine.maintenance import moved_keys, retention
from jjq.engine.maintenance.snapshots import TAIL_SHARE, Snapshots
from jjq.engine.maintenance.tombstones import Tombstones
from jjq.engine.snapshots.files import SnapshotFile
from jjq.engine.topic_log import open_topic
from jjq.errors import DataLoss, StoreError
from jjq.model import TablePart, TableSnapshot, TopicRow
from jjq.storage.bucket import cold
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.reader import LOST
from jjq.storage.space import is_out_of_space
from jjq.storage.upkeep import Expired, Housekeeping, MaintenanceRun

_SMALL_BASE_BYTES = 64 << 10  # copies of such a base cost less to store than to upload


class History:
    """The history's part of one maintenance run."""

    def __init__(
        self,
        context: Context,
        housekeeping: Housekeeping,
        run: MaintenanceRun,
        snapshots: Snapshots,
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

    def due(
        self, topics: Sequence[TopicRow]
    ) -> Iterator[tuple[TopicRow, list[Expired], Mapping[tuple[str, int], Floor]]]:
        """The topics with segments older than their history, and the consumers that those wait for."""
        configs = {topic.id: (topic, TopicConfig.from_dict(topic.config)) for topic in topics}
        limited = [
            (topic, TopicConfig(retention_us=each.history_us)) for topic, each in configs.values() if each.history_us
        ]
        found: dict[str, list[Expired]] = {}
        for each in self._housekeeping.expired(limited):
            found.setdefault(each.topic_id, []).append(each)
        floors = self._catalog.history.floors({each: configs[each][1].retention_waits for each in found})
        return ((configs[topic_id][0], expired, floors) for topic_id, expired in found.items())

    def drop(self, topic: TopicRow, expired: Sequence[Expired], floors: Mapping[tuple[str, int], Floor]) -> None:
        """Moves the bases past the expired segments that the awaited consumers have read."""
        config = TopicConfig.from_dict(topic.config)
        ranges = []
        for each in expired:
            floor = floors.get((topic.id, each.partition))
            if floor is not None and floor.offset < each.end:
                self._report.waiting.append(
                    f"{topic.name} partition {each.partition}: keeping history for {floor.consumer}, which is at offset {floor.offset}"
                )
            ranges.append(OffsetRange(each.partition, 0, each.end if floor is None else min(each.end, floor.offset)))
        bases = {each.partition: each for each in self._catalog.snapshots.bases(topic.id)}
        parts = []
        starts = {}
        for wanted, (offsets, segments) in zip(
            ranges, self._context.reader(topic.id, topic.name).source.cover(ranges), strict=True
        ):
            base = bases.get(wanted.partition)
            end = max((each.end for each in segments if each.end <= wanted.end), default=offsets.start)
            if end > offsets.start and (base is None or self._is_worth_it(base, end, config)):
                start = offsets.start if base is None else base.start
                starts[wanted.partition] = offsets.start
                parts.append(TablePart(wanted.partition, start, end, offsets.lineage, ((start, end),)))
            elif end > offsets.start and self._run.stop is None:
                self._report.waiting.append(
                    f"{topic.name} partition {wanted.partition}: keeping a few old records, because the base in object "
                    "storage was rewritten recently"
                )
        space = self._context.storage.space
        if parts and space is not None and space.is_short():
            self._move_singly(topic, parts, starts)
        elif parts:
            self._build(topic, parts, partial(self._commit, topic, starts))

    def _move_singly(self, topic: TopicRow, parts: Sequence[TablePart], starts: Mapping[int, int]) -> None:
        """Moves one base at a time, so that each can use the space that the earlier ones have freed."""
        refusal = None
        for part in sorted(parts, key=lambda part: part.end - part.start):
            try:
                self._move_in_steps(topic, part, starts[part.partition])
            except StoreError as error:
                if not is_out_of_space(error):
                    raise
                refusal = error
        if refusal is not None:
            raise refusal

    def _move_in_steps(self, topic: TopicRow, part: TablePart, start_offset: int) -> None:
        """Moves a base to the end of `part`. If it does not fit, drops the topic's caches, and then tries shorter moves."""
        end_offset = part.end
        while start_offset < part.end:
            self._remove_obsolete()
            step = part._replace(end=end_offset, spans=((part.start, end_offset),))
            try:
                self._build(topic, [step], partial(self._commit, topic, {part.partition: start_offset}))
            except StoreError as error:
                if not is_out_of_space(error):
                    raise
                if self._drop_caches(topic):
                    continue
                _, segments = self._catalog.segments(topic.id, part.partition)
                earlier_ends = [segment.end for segment in segments if segment.end < end_offset]
                if not earlier_ends:
                    raise
                end_offset = earlier_ends[len(earlier_ends) // 2]
            else:
                start_offset = self._catalog.partition(topic.id, part.partition).start_offset
                if start_offset != end_offset:
                    return  # the topic has changed, or the store is closing
                end_offset = part.end

    def _drop_caches(self, topic: TopicRow) -> bool:
        """Drops the snapshots that only speed up reads. Returns whether there were any."""
        caches = [snapshot for snapshot in self._catalog.snapshots.usable(topic.id) if not snapshot.is_base]
        if caches:
            self._catalog.snapshots.drop(caches, self._snapshots.dropped_due_at())
        return bool(caches)

    def expired_deletes(self, topics: Sequence[TopicRow]) -> list[tuple[TopicRow, list[TableSnapshot]]]:
        """The bases to pass to `drop_deletes`. A recent one is left out, because its next move drops them too."""
        found: dict[str, list[TableSnapshot]] = {}
        by_id = {topic.id: topic for topic in topics}
        for base in self._tombstones.update(topics, self._run.now):
            if not self._is_recent(base, TopicConfig.from_dict(by_id[base.topic_id].config)):
                found.setdefault(base.topic_id, []).append(base)
        return [(by_id[topic_id], bases) for topic_id, bases in found.items()]

    def drop_deletes(self, topic: TopicRow, bases: Sequence[TableSnapshot]) -> None:
        """Rewrites those of the bases that have expired deletes, without moving them."""

        def commit(written: list[TableSnapshot]) -> None:
            self._commit(topic, {each.partition: each.end for each in written}, written)
            self._tombstones.note_removal(written)

        with contextlib.suppress(BaseReplaced):  # the topic has just been emptied
            due = list(filter(partial(self._tombstones.has_expired, open_topic(self._context, topic)), bases))
            self._tombstones.note_removal([each for each in bases if each not in due])
            if parts := [TablePart(b.partition, b.start, b.end, b.lineage, ((b.start, b.end),)) for b in due]:
                self._build(topic, parts, commit, has_deletes=True)

    def _build(
        self,
        topic: TopicRow,
        parts: Sequence[TablePart],
        commit: Callable[[list[TableSnapshot]], None],
        *,
        has_deletes: bool = False,
    ) -> None:
        kept_from = self._tombstones.kept_from(topic)
        if has_deletes or kept_from or moved_keys.can_hide(open_topic(self._context, topic)):
            # A cache beyond the new base would keep the keys that the base erases. An earlier one may lack its deletes.
            ends = {each.partition: 0 if kept_from else each.end for each in parts}
            found = self._catalog.snapshots.usable(topic.id, list(ends))
            if caches := [each for each in found if not each.is_base and each.end > ends.get(each.partition, each.end)]:
                self._catalog.snapshots.drop(caches, self._snapshots.dropped_due_at())
        with contextlib.suppress(DataLoss):  # the topic has just been emptied
            self._snapshots.build(topic, parts, commit, is_base=True, deletes_from=kept_from)
        self._housekeeping.save_topic(topic)

    def _is_worth_it(self, base: TableSnapshot, end: int, config: TopicConfig) -> bool:
        return not self._is_recent(base, config) or end - base.end >= base.rows * TAIL_SHARE

    def _is_recent(self, base: TableSnapshot, config: TopicConfig) -> bool:
        """Whether the base is too new to be rewritten for a small change.

        Background maintenance waits for `history_step_us`. A bucket keeps each replaced base for the grace period, so
        a large base there must also be older than half of the default one. A longer one must not prolong the history.
        """
        least_age = 0 if self._run.stop is None else config.history_step_us
        if base.key is not None and base.length > _SMALL_BASE_BYTES:
            least_age = max(least_age, (cold.GRACE_US if self._run.grace_us is None else self._run.grace_us) // 2)
        return 0 <= self._run.now() - base.created_at < least_age

    def _commit(self, topic: TopicRow, starts: dict[int, int], bases: list[TableSnapshot]) -> None:
        waits = TopicConfig.from_dict(topic.config).retention_waits
        references = dict(self._references(topic, bases))
        is_due = partial(retention.has_same_limits, topic)
        due_at = self._snapshots.dropped_due_at()
        snapshots = self._catalog.snapshots
        dropped = snapshots.add_bases(bases, starts, references, waits, due_at, is_due) or []
        self._report.expired += len(dropped)
        self._report.expired_records += sum(each.rows for _, each in dropped if each.kind != LOST)
        self._report.expired_bytes += sum(each.length for _, each in dropped)

    def _references(self, topic: TopicRow, bases: Sequence[TableSnapshot]) -> Iterator[tuple[str, bool]]:
        """Each reference to a large object below the bases' ends, and whether its record is in the base."""
        references = self._catalog.snapshots.references(topic.id)
        for base in bases:
            if own := {
                name: at
                for name, (partition, at) in references.items()
                if partition == base.partition and at < base.end
            }:
                rows = SnapshotFile(self._context, topic.name, base).rows(
                    [(0, base.end)], pa.schema([]), ("_headers", "_offset")
                )
                offsets = pa.chunked_array([each.drop_null()["_offset"] for each in rows], pa.int64())
                kept = set(offsets.filter(pc.is_in(offsets, pa.array(own.values(), pa.int64()))).to_pylist())
                yield from ((name, at in kept) for name, at in own.items())
