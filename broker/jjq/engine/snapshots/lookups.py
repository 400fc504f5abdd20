"""Finds the current records of given keys, through a snapshot's index and an index of the tail in memory.

A process builds the index of a tail at its first lookup there, and extends it with the records that arrive later.
Once lookups are frequent, `copies/` answers them instead.
"""

from __future__ import annotations

import bisect
import itertools
import weakref
from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.base.background import overlapped
from jjq.base.forks import register_at_fork
from jjq.engine.snapshots import tail_index
from jjq.engine.snapshots.files import SnapshotFile, Unusable
from jjq.engine.snapshots.locator import Locator, Plan, with_ends
from jjq.engine.snapshots.tail_index import Change, TailIndex, TailIndexes
from jjq.errors import DataLoss
from jjq.format.snapshots import erased
from jjq.model import Slice, TablePart
from jjq.scans import latest
from jjq.storage.context import Context

_GAP_ROWS = 1024  # wanted records that are further apart are read separately

_tails: weakref.WeakKeyDictionary[Context, TailIndexes] = weakref.WeakKeyDictionary()
register_at_fork(after_in_child=_tails.clear)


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


def release(context: Context, topic_id: str, partitions: Sequence[int]) -> None:
    """Frees the indexes of partitions whose lookups no longer come here."""
    if indexes := _tails.get(context):
        for partition in partitions:
            indexes.drop((topic_id, partition))
        context.hot.decoded.charge(indexes, indexes.size)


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
    indexes = _tails.get(locator.context) or _tails.setdefault(locator.context, TailIndexes())
    found: dict[int, dict[bytes, Change]] = {}
    behind: dict[int, tuple[TablePart, TailIndex]] = {}
    for part, _, tail_start in plans:
        empty = TailIndex((tail_start, part.lineage, topic.schema_version, locator.skip), tail_start)
        index = indexes.get((topic.id, part.partition), empty.basis) or empty
        found[part.partition] = index.find(part.keys or ())
        if any(offset >= part.end for _, offset in found[part.partition].values()):  # indexed by a later read
            index = empty
            found[part.partition] = {}
        if index.end < part.end:
            behind[part.partition] = part, index
    if behind:
        slices = locator.slices([(part, index.end, part.end) for part, index in behind.values()])
        columns = topic.select([topic.config.sequence_by] if topic.config.sequence_by else [])
        for own, read in latest.by_partition(list(itertools.chain(*slices)), locator.read, columns, ("_key",)):
            part, index = behind[own[0].partition]
            unread = latest.changes_in(topic, own, read, [])
            size = latest.size_of(later := latest.winners(unread, latest.HELD_BYTES))
            is_complete = size <= latest.HELD_BYTES
            if is_complete or size / len(later[0]) * (part.end - index.end) <= tail_index.MAX_BYTES:
                later = later if is_complete else latest.winners(itertools.chain([later], unread))
                indexes.extend((topic.id, part.partition), index, later, part.end)
            else:  # an index might exceed its memory limit, so scan for the keys
                keys = pa.array(part.keys or (), pa.large_binary())
                matches = (tail_index.scan(changes, keys) for changes in itertools.chain([later], unread))
                later = latest.winners(changes for changes in matches if len(changes[0]))
            found[part.partition] = index.find(part.keys or (), later)
        locator.context.hot.decoded.charge(indexes, indexes.size)
    return [found[each.part.partition] for each in plans]


def _in_snapshot(
    locator: Locator, plan: Plan, changes: dict[bytes, Change], user: pa.Schema, metadata: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """The snapshot's rows that win. Removes the changes that lose to them."""
    keys = plan.part.keys or ()
    sequence_by = locator.topic.config.sequence_by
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
            map(wanted.__getitem__, rows["_key"].to_pylist()), tail_index.comparable(rows[sequence_by]), strict=True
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
