"""Chooses the snapshot and plans the tail for each part of a table."""

import contextlib
import logging
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple, cast

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.config import GRACE_US
from jjq.engine.snapshots.bitmap_files import BitmapSnapshotFile
from jjq.engine.snapshots.files import FullSnapshotFile, SnapshotFile, UnusableSnapshot
from jjq.errors import DamagedSegment, DataLoss, JjqError
from jjq.model import NOW, BitmapSnapshot, Slice, TablePart, TableSnapshot
from jjq.scans import history
from jjq.scans.source import LogAccess
from jjq.storage.context import Context
from jjq.storage.lifecycle import keeping_format
from jjq.storage.reader import LogReader

_log = logging.getLogger("jjq.topic")


class SnapshotPlan(NamedTuple):
    """A part of a table as a snapshot, if there is a useful one, and the log from `tail_start` on.

    `marked_slices` has the records from which a bitmap snapshot takes the part's rows.
    """

    part: TablePart
    snapshot: TableSnapshot | None
    tail_start: int
    marked_slices: Sequence[Slice] = ()


class SnapshotLocator(LogAccess):
    """Finds the files for one read of a topic, which may differ from those that existed when it was planned.

    `with_gaps` passes over only the ranges that a repair has given up, for a snapshot that records them.
    `with_deletes` avoids the caches, which lack the deletes.
    """

    topic: Topic

    def __init__(
        self, context: Context, topic: Topic, skip: bool, *, with_gaps: bool = False, with_deletes: bool = False
    ) -> None:
        super().__init__(topic, skip)
        self.context = context
        self._with_gaps = with_gaps
        self._with_deletes = with_deletes
        self._seen_snapshots: list[TableSnapshot] = []
        self._partitions: list[int] = []
        self._table_ends: dict[int, int] = {}  # see `Thinning.check_read`
        self._unusable_ids: set[str] = set()

    def choose(self, parts: Sequence[TablePart]) -> list[SnapshotPlan]:
        """Chooses a snapshot for each part. Raises DataLoss if a part needs records that only its base had."""
        self._partitions = [part.partition for part in parts]
        self._seen_snapshots = self.context.catalog.snapshots.list_usable(self.topic.id, self._partitions)
        candidates: dict[int, list[TableSnapshot]] = {}
        for snapshot in self._seen_snapshots:
            is_useful = not self._with_deletes and snapshot.schema_version <= self.topic.schema_version
            if snapshot.uuid not in self._unusable_ids and (snapshot.is_base or is_useful):
                candidates.setdefault(snapshot.partition, []).append(snapshot)
        plans = [self._choose(part, candidates.get(part.partition, ())) for part in parts]
        self._table_ends = {
            plan.part.partition: plan.tail_start if isinstance(plan.snapshot, BitmapSnapshot) else plan.part.end
            for plan in plans
            if plan.part.before is None
        }
        return plans

    def _choose(self, part: TablePart, snapshots: Collection[TableSnapshot]) -> SnapshotPlan:
        """Plans a part with the last of the snapshots that fits its range, if any, and the log after it."""
        if part.start >= part.end:
            return SnapshotPlan(part, None, part.start)
        best_snapshot = None
        for snapshot in snapshots:
            is_too_new = snapshot.end > part.end or (part.before is not None and snapshot.max_ts >= part.before)
            if is_too_new:
                if snapshot.is_base:
                    raise history.before_base_error(self.topic, snapshot, part.end)
            elif part.start < snapshot.end and (self.skip or snapshot.start <= part.start):
                best_snapshot = snapshot
        if best_snapshot is not None and best_snapshot.intact_from > part.start and not self._with_gaps:
            loss = history.missing_keys_error(
                self.topic, part.partition, part.start, best_snapshot.intact_from, exact=False
            )
            self.report_loss(loss)
        is_later = best_snapshot is not None and part.lineage is not None and part.lineage < best_snapshot.lineage
        if is_later and self.topic.reader.check_lineage(part.partition, part.end, part.lineage or 0) is not None:
            best_snapshot = None  # planning the log reports that the offsets were reused
        if best_snapshot is None:
            return SnapshotPlan(part, None, part.start)
        return SnapshotPlan(part, best_snapshot, best_snapshot.end, self._plan_marked_records(part, best_snapshot))

    def _plan_marked_records(self, part: TablePart, snapshot: TableSnapshot) -> list[Slice]:
        """Plans them at once, so that the read can finish even if the topic is emptied or gets a base meanwhile."""
        if not isinstance(snapshot, BitmapSnapshot) or not part.spans:
            return []
        (slices,) = self.slices([(part, max(part.spans[0][0], snapshot.start), min(part.spans[-1][1], snapshot.end))])
        return slices

    def open(
        self, snapshot: TableSnapshot, marked_slices: Sequence[Slice] = (), *, cached: bool = True
    ) -> SnapshotFile:
        """Opens a snapshot of either kind. Raises UnusableSnapshot."""
        if isinstance(snapshot, BitmapSnapshot):
            return BitmapSnapshotFile(self.context, self, snapshot, marked_slices)
        return FullSnapshotFile(self.context, self.topic.name, snapshot, cached=cached)

    def _plan_with_loss(self, partition: int, start: int, end: int) -> list[Slice]:
        if self._with_gaps:
            slices = self.topic._plan(partition, start, end, skip_lost=True)
            if start >= self.topic.reader.offsets(partition).start:
                return slices
        return super()._plan_with_loss(partition, start, end)

    def _read_strictly(
        self, slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> Iterator[pa.RecordBatch]:
        reader = cast(LogReader, self.topic.reader)
        return reader.read(slices, user_schema, metadata, target_bytes, table_ends=self._table_ends)

    def _can_recover(self) -> bool:
        """Whether a base has been added since `choose`."""
        snapshots = self.context.catalog.snapshots.list_current(self.topic.id, self._partitions)
        return any(snapshot not in self._seen_snapshots for snapshot in snapshots if snapshot.is_base)

    def recover(self, error: UnusableSnapshot | DataLoss, parts: Sequence[TablePart]) -> None:
        """Handles a read error. Returns normally if the caller should plan again, and raises an error otherwise."""
        catalog = self.context.catalog
        if isinstance(error, DataLoss):
            if not self._can_recover():
                raise error
            return
        snapshot = error.snapshot
        self.context.hot.release_files(snapshot.uuid)
        usable_snapshots = catalog.snapshots.list_usable(self.topic.id, [part.partition for part in parts])
        if snapshot not in usable_snapshots:  # it was replaced or archived
            return
        if snapshot.is_base and not self.skip:
            raise DamagedSegment(
                f"{error}; it is the base of partition {snapshot.partition} of topic {self.topic.name!r}. Run `jjq "
                "repair` to recover the intact rows",
                path=error.path,
                position=0,
                lost=(snapshot.start, snapshot.end),
            ) from error
        self._unusable_ids.add(snapshot.uuid)
        _log.warning("%s; reading the log instead", error)
        if not snapshot.is_base and not self.context.read_only:
            with contextlib.suppress(JjqError), keeping_format():  # so that maintenance rebuilds it
                catalog.snapshots.drop([snapshot], self.context.now_us() + GRACE_US)


def with_end_offsets(context: Context, topic: Topic, parts: Sequence[TablePart]) -> Sequence[TablePart]:
    """Gives the parts that ask for the current table their partitions' end offsets."""
    partitions = [part.partition for part in parts if part.end == NOW]
    if not partitions:
        return parts
    offsets = context.reader(topic.id, topic.name).source.offsets(partitions)
    current_offsets = {bounds.partition: bounds for bounds in offsets}
    resolved_parts = []
    for part in parts:
        if bounds := current_offsets.get(part.partition):
            resolved_parts.append(part._replace(end=bounds.end, lineage=bounds.lineage))
        else:
            resolved_parts.append(part)
    return resolved_parts
