"""Builds the snapshots of tables, and drops the records that a `history` no longer keeps below a base."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

import pyarrow as pa

from jjq.base.clock import MINUTE_US
from jjq.columns import compute as pc
from jjq.columns.schema import RAW
from jjq.config import TopicConfig, has_snapshots
from jjq.engine.maintenance import moved_keys, tombstones
from jjq.engine.maintenance.garbage import Garbage
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.files import SnapshotFile, Unusable
from jjq.engine.snapshots.locator import Locator, Plan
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
KEPT_ON_DISK_US = 60 * MINUTE_US
KEPT_IN_BUCKET_US = 24 * 60 * MINUTE_US
_SPACING = 4  # the gap between kept caches may be this many times their distance from the newest


class Snapshots:
    """The snapshots' part of one maintenance run."""

    def __init__(self, context: Context, housekeeping: Housekeeping, run: MaintenanceRun, garbage: Garbage) -> None:
        self._context = context
        self._catalog = context.catalog
        self._housekeeping = housekeeping
        self._run = run
        self._report = run.report
        self._rewritten_due_at = garbage.rewritten_due_at
        self.dropped_due_at = garbage.dropped_due_at  # for all that a new base replaces, which no read can plan again

    def _drop(self, topic: TopicRow | None, snapshots: Sequence[TableSnapshot]) -> None:
        """Drops snapshots of one topic. Their files go promptly only if readers can still get their rows elsewhere."""
        due_at = self.dropped_due_at()
        history_us = None if topic is None else TopicConfig.from_dict(topic.config).history_us
        may_leave_history = history_us and any(snapshot.created_at + history_us < due_at for snapshot in snapshots)
        if not may_leave_history and not any(snapshot.is_base for snapshot in snapshots):
            due_at = self._rewritten_due_at()
        self._catalog.snapshots.drop(snapshots, due_at)

    def drop_unusable(self, topics: Sequence[TopicRow], *, thorough: bool) -> None:
        """Drops the snapshots that are no longer needed and, in a thorough run, the caches whose file is unusable."""
        topics_by_id = {topic.id: topic for topic in topics}
        found = self._catalog.snapshots.all()
        caches = [
            each
            for each, is_current in found
            if thorough and is_current and not each.is_base and each.topic_id in topics_by_id
        ]

        def is_usable(cache: TableSnapshot) -> bool:
            self._run.release_files(cache.uuid)  # an open file outlives its removal
            with contextlib.suppress(Unusable):
                file = SnapshotFile(self._context, topics_by_id[cache.topic_id].name, cache, cached=False)
                if self._run.stop is None and cache.key is None:  # otherwise a read finds the damage
                    file.check()
                return True
            return False

        unusable = {
            each
            for each, usable in zip(caches, reading.for_each(self._context, is_usable, caches), strict=True)
            if not usable
        }
        unusable.update(self._superseded(each for each, is_current in found if is_current and each not in unusable))
        dropped = (each for each, is_current in found if not is_current or each in unusable)
        for topic_id, own in itertools.groupby(dropped, lambda each: each.topic_id):
            self._drop(topics_by_id.get(topic_id), list(own))

    def drop_earlier(self) -> None:
        """Drops all caches but the newest of each partition. Reads of the past then use the log."""
        usable = self._catalog.snapshots.usable(None)
        newest = set(self._catalog.snapshots.current(None))
        earlier = [snapshot for snapshot in usable if not snapshot.is_base and snapshot not in newest]
        for _, own in itertools.groupby(earlier, lambda snapshot: snapshot.topic_id):
            self._catalog.snapshots.drop(list(own), self._rewritten_due_at())

    def _superseded(self, snapshots: Iterable[TableSnapshot]) -> list[TableSnapshot]:
        """The earlier caches to drop: old ones, and those too near the next. The kept ones thin out with age."""
        usual = KEPT_IN_BUCKET_US if self._housekeeping.writes_to_bucket else KEPT_ON_DISK_US
        kept_us = usual if self._run.grace_us is None else self._run.grace_us
        found = []
        for _, own in itertools.groupby(snapshots, lambda each: (each.topic_id, each.partition, each.is_base)):
            caches = list(own)
            kept = None
            for cache, later in itertools.pairwise(caches):
                is_close = kept is not None and later.end - kept.end <= _SPACING * (caches[-1].end - later.end)
                if is_close or kept_us <= max(0, self._run.now() - later.created_at):
                    found.append(cache)
                else:
                    kept = cache
        return found

    def due_caches(self, topics: Sequence[TopicRow]) -> Iterator[tuple[TopicRow, list[TablePart]]]:
        """The partitions whose tails have outgrown their snapshots. Two statements answer for all topics."""
        tables = {
            topic.name: topic for topic in topics if has_snapshots(topic.config) and not topic.config.get("ephemeral")
        }
        if not tables:
            return
        newest = {(each.topic_id, each.partition): each for each in self._catalog.snapshots.current(None)}
        for name, offsets in self._offsets(list(tables)):
            topic = tables[name]
            parts = []
            if offsets.id != topic.id:
                continue  # it was replaced since it was listed
            for each in offsets.partitions:
                known = newest.get((topic.id, each.partition))
                start = history.emptied_at(topic, each.partition)
                if known is None and each.start != start:
                    continue  # records have expired
                tail, rows = (each.end - start, 0) if known is None else (each.end - known.end, known.rows)
                if tail >= max(MIN_TAIL_ROWS, rows * TAIL_SHARE):
                    parts.append(TablePart(each.partition, start, each.end, each.lineage, ((start, each.end),)))
            if parts:
                yield topic, parts

    def _offsets(self, names: list[str]) -> Iterator[tuple[str, TopicOffsets]]:
        try:
            found = self._context.storage.topics.offsets(names, None)
        except DamagedSegment:  # readers report it, and the other topics go on
            for name in names if len(names) > 1 else ():
                yield from self._offsets([name])
        else:
            yield from found.items()

    def build_caches(self, topic: TopicRow, parts: Sequence[TablePart]) -> None:
        with contextlib.suppress(DataLoss):  # the topic was emptied, or lost its end, since the parts were chosen
            self.build(topic, parts, lambda built: self._catalog.snapshots.replace(built, self._rewritten_due_at()))
        if superseded := self._superseded(self._catalog.snapshots.usable(topic.id)):
            self._drop(topic, superseded)

    def build(
        self,
        row: TopicRow,
        parts: Sequence[TablePart],
        commit: Callable[[list[TableSnapshot]], object],
        *,
        is_base: bool = False,
        deletes_from: Mapping[int, int] | None = None,
    ) -> None:
        """Writes a snapshot of each part, and passes them to `commit`, some at a time. Raises DataLoss.

        A base keeps the deletes from its partition's offset in `deletes_from` on.
        """
        topic = open_topic(self._context, row)
        locator = Locator(self._context, topic, skip=False, with_gaps=True)
        while parts and not self._is_stopped():
            planned = reading.plan(locator, parts)
            topic.refresh()  # after planning, so that its columns hold every planned record
            try:
                for written in self._written(locator, planned, is_base, deletes_from):
                    with self._discarding(written):
                        commit(self._context.sink.persist_snapshots(written))
                    parts = parts[len(written) :]
            except Unusable as error:
                locator.recover(error, parts)

    def _written(
        self, locator: Locator, planned: reading.Planned, is_base: bool, deletes_from: Mapping[int, int] | None
    ) -> Iterator[list[TableSnapshot]]:
        """Yields groups of finished files. Each group is uploaded or synced together."""
        topic = locator.topic
        group = list[TableSnapshot]()
        most_bytes = _UPLOAD_BYTES if self._housekeeping.writes_to_bucket else SYNC_BYTES
        keeps_deletes = moved_keys.can_hide(topic)
        found = reading.winning_records(
            locator, planned, topic.schema or RAW, STORED_METADATA, for_snapshot=not (keeps_deletes or deletes_from)
        )
        if is_base and not topic.config.sequence_by:
            needed = (
                moved_keys.base_filter(locator, planned) if keeps_deletes else partial(latest.without_deletes, topic)
            )
            kept = deletes_from or {plan.part.partition: plan.part.end for plan, _ in planned}
            found = ((part, tombstones.drop_before(kept.get(part.partition, 0), rows, needed)) for part, rows in found)
        try:
            for (plan, tail), (_, batches) in zip(planned, found, strict=True):
                group.append(
                    write(
                        self._context.storage,
                        topic.config,
                        _described(locator, plan, tail, is_base),
                        self._unless_stopped(batches),
                    )
                )
                if sum(each.length for each in group) >= most_bytes:
                    full = group
                    group = []
                    yield full
        except BaseException as error:
            discard(self._context.storage, group)
            if not isinstance(error, _Stopped):
                raise
        else:
            yield from [group] if group else []

    @contextlib.contextmanager
    def _discarding(self, written: Sequence[TableSnapshot]) -> Iterator[None]:
        """Removes the files that the block has not committed. A failed transaction may still have committed."""
        try:
            yield
        finally:
            with contextlib.suppress(JjqError):  # a later run cleans up
                if self._catalog.snapshots.has(written[0].uuid):
                    self._report.snapshots += len(written)
                    self._report.snapshot_bytes += sum(each.length for each in written)
                else:
                    discard(self._context.storage, written)

    def _unless_stopped(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            if self._is_stopped():
                raise _Stopped
            yield batch

    def _is_stopped(self) -> bool:
        return self._run.stop is not None and self._run.stop.is_set()


class _Stopped(Exception):
    """The store is closing."""


def _described(locator: Locator, plan: Plan, tail: Sequence[Slice], is_base: bool) -> TableSnapshot:
    """The row of a new snapshot, without what `write` adds."""
    (part, earlier, at) = plan
    topic = locator.topic
    now = locator.context.now_us()

    def reach(max_ts: int, written_at: int) -> int:
        """A producer timestamp in the future does not limit the times of a base; see `future_rows`."""
        return written_at if is_base and max_ts > now and topic.config.timestamps == "producer" else max_ts

    start = history.emptied_at(topic.row, part.partition) if earlier is None else earlier.start
    intact_from, stamps = (
        (part.start * (part.start > start), [NO_TS])
        if earlier is None
        else (earlier.intact_from, [reach(earlier.max_ts, earlier.created_at)])
    )
    for each in tail:
        assert each.segment is not None
        intact_from = each.start if each.start > at else intact_from
        at = each.end
        if each.segment.appended_at:
            stamps.append(reach(each.segment.max_ts, each.segment.appended_at))
            if topic.config.timestamps == "broker":  # staged rows count from their commit
                stamps.append(each.segment.appended_at)
        else:  # an active file has no catalog row
            batches = locator.read([each], pa.schema([]), ("_timestamp",))
            stamps += [pc.max(batch.column(0).view(pa.int64())).as_py() for batch in batches]
    intact_from = part.end if at < part.end else intact_from
    assert part.lineage is not None
    place = topic.id, part.partition, is_base, min(start, part.start), part.end, part.lineage, intact_from
    return TableSnapshot("", *place, 0, 0, 0, 0, topic.schema_version, max(stamps), now)
