"""Chooses the snapshot and plans the tail for each part of a table."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.api.data_loss import plan_or_raise, plan_skipping_loss, read_skipping_loss
from jjq.api.tables import history
from jjq.api.topic import Topic
from jjq.config import GRACE_US
from jjq.engine.snapshots.files import Unusable
from jjq.errors import DamagedSegment, DataLoss, JjqError
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.model import NOW, Slice, TablePart, TableSnapshot
from jjq.storage.context import Context

_log = logging.getLogger("jjq.topic")


class Plan(NamedTuple):
    """A part of a table as a snapshot, if there is a useful one, and the log from `tail_start` on."""

    part: TablePart
    snapshot: TableSnapshot | None
    tail_start: int


class Locator:
    """Plans one read of a topic. With `skip`, it logs lost and damaged records instead of raising an error.

    `with_gaps` passes over only the ranges that a repair has given up, for a snapshot that records them.
    """

    def __init__(self, context: Context, topic: Topic, skip: bool, *, with_gaps: bool = False) -> None:
        self.context, self.topic, self.skip, self._with_gaps = context, topic, skip, with_gaps
        self._seen: list[TableSnapshot] = []
        self._avoided: set[str] = set()

    def choose(self, parts: Sequence[TablePart]) -> list[Plan]:
        """Raises DataLoss if a part needs records that only its base had."""
        self._seen = self.context.catalog.snapshots.current(self.topic.id, [each.partition for each in parts])
        by_partition: dict[int, list[TableSnapshot]] = {}
        for each in self._seen:
            if each.uuid not in self._avoided and (each.is_base or each.schema_version <= self.topic.schema_version):
                by_partition.setdefault(each.partition, []).append(each)
        return [self._choose(part, by_partition.get(part.partition, ())) for part in parts]

    def _choose(self, part: TablePart, snapshots: Collection[TableSnapshot]) -> Plan:
        chosen = None
        for each in snapshots if part.start < part.end else ():
            if each.end > part.end or (part.before is not None and each.max_ts >= part.before):
                if each.is_base:
                    raise history.before_base(self.topic, each, part.end)
            elif part.start < each.end and (self.skip or each.start <= part.start):
                chosen = each
        if chosen is not None and chosen.intact_from > part.start and not self._with_gaps:
            loss = history.missing_keys(self.topic, part.partition, part.start, chosen.intact_from, exact=False)
            if not self.skip:
                raise loss
            _log.warning("%s", loss.message)
        is_later = chosen is not None and part.lineage is not None and part.lineage < chosen.lineage
        if is_later and self.topic.reader.check_lineage(part.partition, part.end, part.lineage or 0) is not None:
            chosen = None  # planning the log reports that the offsets were reused
        return Plan(part, chosen, part.start if chosen is None else chosen.end)

    def slices(self, ranges: Sequence[tuple[TablePart, int, int]]) -> list[list[Slice]]:
        """Plans the offsets `[start, end)` of each part's partition, together."""
        intact = self.topic._log.plan_intact({p.partition: (start, end) for p, start, end in ranges if start < end})
        found = []
        for part, start, end in ranges:
            own = intact.get(part.partition) or []
            if start < end and not own and self._with_gaps:
                own = self.topic.plan(part.partition, start, end, skip_lost=True)
                if start < self.topic.reader.offsets(part.partition).start:
                    own = plan_or_raise(self.topic, part.partition, start, end)
            elif start < end and not own:
                own = (plan_skipping_loss if self.skip else plan_or_raise)(self.topic, part.partition, start, end)
            if own and part.lineage is not None and own[0].lineage > part.lineage:
                self.topic.plan(part.partition, own[0].start, end, part.lineage, skip_lost=True)  # checks the lineage
            found.append(own)
        return found

    def read(self, slices: Sequence[Slice], user: pa.Schema, metadata: Sequence[str]) -> Iterator[pa.RecordBatch]:
        def plain(slices: Sequence[Slice]) -> Iterator[pa.RecordBatch]:
            return self.topic.reader.read(slices, user, metadata, SEALED_BATCH_BYTES)

        return read_skipping_loss(self.topic, slices, plain) if self.skip else plain(slices)

    def recover(self, error: Unusable | DataLoss, parts: Sequence[TablePart]) -> None:
        """Returns if planning again may avoid an error, and raises one otherwise."""
        catalog = self.context.catalog
        current = catalog.snapshots.current(self.topic.id, [each.partition for each in parts])
        if isinstance(error, DataLoss):
            if all(each in self._seen for each in current if each.is_base):  # or a new base has those records
                raise error
            return
        snapshot = error.snapshot
        self.context.hot.release_files(snapshot.uuid)
        if snapshot not in current:  # it was replaced or archived
            return
        if snapshot.is_base and not self.skip:
            raise DamagedSegment(
                f"{error}; it is the base of partition {snapshot.partition} of topic {self.topic.name!r}. Run `jjq "
                "repair` to recover the intact rows",
                path=error.path,
                position=0,
                lost=(snapshot.start, snapshot.end),
            ) from error
        self._avoided.add(snapshot.uuid)
        _log.warning("%s; reading the log instead", error)
        if not snapshot.is_base and not self.context.read_only:
            with contextlib.suppress(JjqError):  # so that maintenance rebuilds it
                catalog.snapshots.drop([snapshot], self.context.now_us() + GRACE_US)


def with_ends(context: Context, topic: Topic, parts: Sequence[TablePart]) -> Sequence[TablePart]:
    """Gives the parts that ask for the current table their partitions' ends."""
    if not (wanted := [each.partition for each in parts if each.end == NOW]):
        return parts
    ends = {each.partition: each for each in context.reader(topic.id, topic.name).source.offsets(wanted)}
    return [
        each._replace(end=now.end, lineage=now.lineage) if (now := ends.get(each.partition)) else each for each in parts
    ]
