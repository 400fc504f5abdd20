"""Finds the current records of given keys, through a snapshot's index and an index of the tail in memory.

A process builds the index of a tail at its first lookup there, and extends it with the records that arrive later.
"""

from __future__ import annotations

import bisect
import itertools
import threading
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from jjq.api.tables import latest
from jjq.base.background import overlapped
from jjq.columns import compute as pc
from jjq.engine.snapshots.files import SnapshotFile, Unusable
from jjq.engine.snapshots.locator import Locator, Plan, with_ends
from jjq.errors import DataLoss
from jjq.format.snapshots import erased
from jjq.model import Slice, TablePart
from jjq.storage.context import Context
from jjq.system.posix import register_at_fork

_MAX_KEYS = 500_000  # in all tail indexes of a store, at about 200 bytes each
_GAP_ROWS = 1024  # wanted records that are further apart are read separately

Change = tuple[Any, int]  # `sequence_by` (or 0) and offset, so that the greater change wins


@dataclass(slots=True)
class _TailIndex:
    basis: object  # what the entries depend on, besides the records up to `end`
    end: int
    changes: dict[bytes, Change] = field(default_factory=dict)


class _TailIndexes:
    """By topic ID and partition, least recently used first. Thread-safe."""

    def __init__(self) -> None:
        self._indexes: dict[tuple[str, int], _TailIndex] = {}
        self._mutex = threading.Lock()

    def known(self, topic_id: str, plan: Plan, basis: object) -> tuple[int, dict[bytes, Change]]:
        """How far a tail has been indexed, and the changes of the part's keys up to there."""
        with self._mutex:
            index = self._indexes.get(place := (topic_id, plan.part.partition))
            if index is None or index.basis != basis or index.end > plan.part.end:
                return plan.tail_start, {}
            self._indexes[place] = self._indexes.pop(place)
            return index.end, {key: index.changes[key] for key in plan.part.keys or () if key in index.changes}

    def extend(self, topic_id: str, plan: Plan, basis: object, start: int, changes: dict[bytes, Change]) -> None:
        """Adds the changes from `start` to the part's end, unless another thread has."""
        with self._mutex:
            index = self._indexes.get(place := (topic_id, plan.part.partition))
            if index is not None and (index.basis, index.end) == (basis, start):
                _add(index.changes, changes)
                index.end = plan.part.end
            elif start == plan.tail_start:
                self._indexes[place] = _TailIndex(basis, plan.part.end, changes)
            while sum(len(each.changes) for each in self._indexes.values()) > _MAX_KEYS:
                del self._indexes[next(iter(self._indexes))]


_tails: weakref.WeakKeyDictionary[Context, _TailIndexes] = weakref.WeakKeyDictionary()
register_at_fork(after_in_child=_tails.clear)


def _add(changes: dict[bytes, Change], later: dict[bytes, Change]) -> None:
    for key, change in later.items():
        changes[key] = max(change, changes.get(key, change))


def _comparable(sequence: pa.Array) -> list[Any]:
    if pa.types.is_temporal(sequence.type):  # Python cannot represent all times
        sequence = sequence.view(pa.int32() if sequence.type.bit_width == 32 else pa.int64())
    return list(sequence.to_pylist())


def find(
    locator: Locator, parts: Sequence[TablePart], user: pa.Schema, metadata: Sequence[str]
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """The winning records of each part's keys, including deletes, with their partitions."""
    while True:
        try:
            plans = locator.choose(with_ends(locator.context, locator.topic, parts))
            return iter(_find(locator, plans, user, metadata))
        except (Unusable, DataLoss) as error:
            locator.recover(error, parts)


def _find(
    locator: Locator, plans: Sequence[Plan], user: pa.Schema, metadata: Sequence[str]
) -> list[tuple[int, pa.RecordBatch]]:
    def in_snapshot(each: tuple[Plan, dict[bytes, Change]]) -> list[pa.RecordBatch]:
        return list(_in_snapshot(locator, *each, user, metadata))

    tails = list(zip(plans, _tail_changes(locator, plans), strict=True))
    remote = sum(bool(each.snapshot and each.snapshot.key) for each in plans) > 1
    found = dict(
        zip((each.part.partition for each in plans), (overlapped if remote else map)(in_snapshot, tails), strict=True)
    )
    if wanted := [(plan.part, sorted(at for _, at in changes.values())) for plan, changes in tails if changes]:
        for partition, rows in _records_at(locator, wanted, user, metadata):
            found[partition].append(rows)
    return [(partition, rows) for partition, batches in found.items() for rows in batches]


def _tail_changes(locator: Locator, plans: Sequence[Plan]) -> list[dict[bytes, Change]]:
    """The winning change of each wanted key in each plan's tail."""
    topic = locator.topic
    indexes = _tails.get(locator.context) or _tails.setdefault(locator.context, _TailIndexes())
    bases = [(each.tail_start, each.part.lineage, topic.schema_version, locator.skip) for each in plans]
    known = [indexes.known(topic.id, *each) for each in zip(plans, bases, strict=True)]
    new = {
        plan.part.partition: (plan, basis, *each)
        for plan, basis, each in zip(plans, bases, known, strict=True)
        if each[0] < plan.part.end
    }
    if new:
        slices = locator.slices([(plan.part, start, plan.part.end) for plan, _, start, _ in new.values()])
        columns = topic.select([topic.config.sequence_by] if topic.config.sequence_by else [])
        for own, read in latest.by_partition(list(itertools.chain(*slices)), locator.read, columns, ("_key",)):
            plan, basis, start, changes = new[own[0].partition]
            keys, offsets, *sequence = found = latest.winners(topic, own, read, [])
            if is_large := len(keys) > _MAX_KEYS:
                chosen = pc.is_in(keys, pa.array(plan.part.keys, keys.type))
                keys, offsets, *sequence = (each.filter(chosen) for each in found)
            order = _comparable(sequence[0]) if sequence else itertools.repeat(0)
            later = dict(zip(keys.to_pylist(), zip(order, offsets.to_pylist(), strict=False), strict=True))
            _add(changes, {key: later[key] for key in plan.part.keys or () if key in later})
            if not is_large:
                indexes.extend(topic.id, plan, basis, start, later)
    return [changes for _, changes in known]


def _in_snapshot(
    locator: Locator, plan: Plan, changes: dict[bytes, Change], user: pa.Schema, metadata: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """The snapshot's rows that win. Removes the changes that lose to them."""
    keys, sequence_by = plan.part.keys or (), locator.topic.config.sequence_by
    if sequence_by is None:
        wanted = {key: key for key in keys if key not in changes}
    else:
        wanted = {stored: key for key in keys for stored in (key, erased(key))}
    if plan.snapshot is None or not wanted:
        return
    for rows in SnapshotFile(locator.context, locator.topic.name, plan.snapshot).rows_with(wanted, user, metadata):
        if sequence_by is None or not changes:
            yield rows
            continue
        wins = []
        for key, order in zip(
            map(wanted.__getitem__, rows["_key"].to_pylist()), _comparable(rows[sequence_by]), strict=True
        ):
            wins.append(key not in changes or order > changes[key][0])
            if wins[-1]:
                changes.pop(key, None)
        yield rows.filter(pa.array(wins, pa.bool_()))


def _records_at(
    locator: Locator, wanted: Sequence[tuple[TablePart, list[int]]], user: pa.Schema, metadata: Sequence[str]
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Reads the sorted offsets of all partitions together."""
    planned = locator.slices([(part, offsets[0], offsets[-1] + 1) for part, offsets in wanted])
    slices = [each for (_, offsets), own in zip(wanted, planned, strict=True) for each in _around(offsets, own)]
    by_partition = {part.partition: pa.array(offsets, pa.int64()) for part, offsets in wanted}
    for own, read in latest.by_partition(slices, locator.read, user, metadata):
        for rows in latest.records_at(by_partition[own[0].partition], own, read, user, metadata):
            yield own[0].partition, rows


def _around(offsets: Sequence[int], slices: Sequence[Slice]) -> Iterator[Slice]:
    """The parts of slices that hold the offsets."""
    for each in slices:
        inside = offsets[bisect.bisect_left(offsets, each.start) : bisect.bisect_left(offsets, each.end)]
        first = 0
        for i, at in enumerate(inside, 1):
            if i == len(inside) or inside[i] - at > _GAP_ROWS:
                yield each.part(inside[first], at + 1)
                first = i
