"""Finds the current records of given keys, through a snapshot's index and an index of the tail in memory.

A process builds the index of a tail at its first lookup there, and extends it with the records that arrive later.
Once lookups are frequent, `copies/` answers them instead.
"""

import bisect
import itertools
import weakref
from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.base.background import map_concurrently
from jjq.base.forks import register_at_fork
from jjq.engine.snapshots import tail_index
from jjq.engine.snapshots.files import UnusableSnapshot
from jjq.engine.snapshots.locator import SnapshotLocator, SnapshotPlan, with_end_offsets
from jjq.engine.snapshots.lookup_cost import KEY_ROWS, LookupCost
from jjq.engine.snapshots.tail_index import KeyChange, TailIndex, TailIndexes
from jjq.errors import DataLoss
from jjq.format.snapshots import digest_deleted_key
from jjq.model import Slice, TablePart
from jjq.scans import latest
from jjq.storage.context import Context

_GAP_ROWS = 1024  # wanted records that are further apart are read separately

_tails: weakref.WeakKeyDictionary[Context, TailIndexes] = weakref.WeakKeyDictionary()
register_at_fork(after_in_child=_tails.clear)


def find(
    locator: SnapshotLocator,
    parts: Sequence[TablePart],
    user_schema: pa.Schema,
    metadata: Sequence[str],
    cost: LookupCost,
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """The winning records of each part's keys, including deletes, with their partitions."""
    while True:
        try:
            plans = locator.choose(with_end_offsets(locator.context, locator.topic, parts))
            return iter(_find(locator, plans, user_schema, metadata, cost))
        except (UnusableSnapshot, DataLoss) as error:
            locator.recover(error, parts)


def release(context: Context, topic_id: str, partitions: Sequence[int]) -> None:
    """Frees the indexes of partitions whose lookups no longer come here."""
    if indexes := _tails.get(context):
        for partition in partitions:
            indexes.drop((topic_id, partition))
        context.hot.decoded.charge_lookups(indexes, indexes.size)


def _find(
    locator: SnapshotLocator,
    plans: Sequence[SnapshotPlan],
    user_schema: pa.Schema,
    metadata: Sequence[str],
    cost: LookupCost,
) -> list[tuple[int, pa.RecordBatch]]:
    """Returns the winning records of the plans' keys with their partitions, from each snapshot and the log after it."""

    def search_snapshot(plan_and_changes: tuple[SnapshotPlan, dict[bytes, KeyChange]]) -> list[pa.RecordBatch]:
        return list(_find_in_snapshot(locator, *plan_and_changes, user_schema, metadata, cost))

    cost.add(KEY_ROWS * sum(len(plan.part.keys or ()) for plan in plans))
    tails = list(zip(plans, _tail_changes(locator, plans, cost), strict=True))
    is_remote = sum(bool(plan.snapshot and plan.snapshot.key) for plan in plans) > 1
    rows_by_partition = dict(
        zip(
            (plan.part.partition for plan in plans),
            (map_concurrently if is_remote else map)(search_snapshot, tails),
            strict=True,
        )
    )
    if tail_reads := [
        (plan.part, sorted(offset for _, offset in changes.values())) for plan, changes in tails if changes
    ]:
        for partition, rows in _records_at(locator, tail_reads, user_schema, metadata, cost):
            rows_by_partition[partition].append(rows)
    return [(partition, rows) for partition, batches in rows_by_partition.items() for rows in batches]


def _tail_changes(
    locator: SnapshotLocator, plans: Sequence[SnapshotPlan], cost: LookupCost
) -> list[dict[bytes, KeyChange]]:
    """Returns, for each plan, the winning change of each wanted key in the log after the snapshot (the tail).

    Records that the tail's cached index lacks are read, and are added to the index if it has room. Building a
    new index does not count towards `cost`, because later lookups do not repeat it.
    """
    topic = locator.topic
    indexes = _tails.get(locator.context) or _tails.setdefault(locator.context, TailIndexes())
    winners: dict[int, dict[bytes, KeyChange]] = {}
    stale_indexes: dict[int, tuple[TablePart, TailIndex]] = {}
    for plan in plans:
        part = plan.part
        tail_start = plan.tail_start
        empty_index = TailIndex((tail_start, part.lineage, topic.schema_version, locator.skip), tail_start)
        index = indexes.get((topic.id, part.partition), empty_index.basis) or empty_index
        winners[part.partition] = index.find(part.keys or ())
        # A later read may have indexed changes beyond this part's end. Start from an empty index then.
        if any(offset >= part.end for _, offset in winners[part.partition].values()):
            index = empty_index
            winners[part.partition] = {}
        if index.end < part.end:
            stale_indexes[part.partition] = part, index
    if stale_indexes:
        slices = locator.slices([(part, index.end, part.end) for part, index in stale_indexes.values()])
        columns = topic.select([topic.config.sequence_by] if topic.config.sequence_by else [])
        for tail, read in latest.by_partition(list(itertools.chain(*slices)), locator.read, columns, ("_key",)):
            part, index = stale_indexes[tail[0].partition]
            unread_changes = latest.changes_in(topic, tail, read, [])
            size = latest.size_of(new_changes := latest.find_winners(unread_changes, latest.MAX_WINNER_BYTES))
            is_complete = size <= latest.MAX_WINNER_BYTES
            index_would_fit = is_complete or size / len(new_changes[0]) * (part.end - index.end) <= tail_index.MAX_BYTES
            if index_would_fit:
                new_changes = (
                    new_changes if is_complete else latest.find_winners(itertools.chain([new_changes], unread_changes))
                )
                indexes.extend((topic.id, part.partition), index, new_changes, part.end)
            else:  # an index might exceed its memory limit, so scan for the keys
                keys = pa.array(part.keys or (), pa.large_binary())
                matches = (tail_index.scan(changes, keys) for changes in itertools.chain([new_changes], unread_changes))
                new_changes = latest.find_winners(changes for changes in matches if len(changes[0]))
            winners[part.partition] = index.find(part.keys or (), new_changes)
            if index.runs or indexes.get((topic.id, part.partition), index.basis) is None:
                cost.add(part.end - index.end)
        locator.context.hot.decoded.charge_lookups(indexes, indexes.size)
    return [winners[plan.part.partition] for plan in plans]


def _find_in_snapshot(
    locator: SnapshotLocator,
    plan: SnapshotPlan,
    changes: dict[bytes, KeyChange],
    user_schema: pa.Schema,
    metadata: Sequence[str],
    cost: LookupCost,
) -> Iterator[pa.RecordBatch]:
    """Yields the snapshot's rows for the plan's keys, except those that a later change in `changes` replaces.

    With `sequence_by`, a snapshot's row can beat a later change. That change is then removed from `changes`.
    """
    keys = plan.part.keys or ()
    sequence_by = locator.topic.config.sequence_by
    if sequence_by is None:
        key_of = {key: key for key in keys if key not in changes}
    else:
        key_of = {stored_key: key for key in keys for stored_key in (key, digest_deleted_key(key))}
    if plan.snapshot is None or not key_of:
        return
    for rows in locator.open(plan.snapshot).rows_with(key_of, user_schema, metadata, cost):
        if sequence_by is None or not changes:
            yield rows
            continue
        wins = []
        for key, order in zip(
            map(key_of.__getitem__, rows["_key"].to_pylist()),
            tail_index.comparable_values(rows[sequence_by]),
            strict=True,
        ):
            wins.append(key not in changes or order > changes[key][0])
            if wins[-1]:
                changes.pop(key, None)
        yield rows.filter(pa.array(wins, pa.bool_()))


def _records_at(
    locator: SnapshotLocator,
    reads: Sequence[tuple[TablePart, list[int]]],
    user_schema: pa.Schema,
    metadata: Sequence[str],
    cost: LookupCost,
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Reads the sorted offsets of all partitions together."""
    plans = locator.slices([(part, offsets[0], offsets[-1] + 1) for part, offsets in reads])
    slices = [*_slices_around(offsets, plan) for (_, offsets), plan in zip(reads, plans, strict=True)]
    cost.add_slices(slices)
    offset_arrays = {part.partition: pa.array(offsets, pa.int64()) for part, offsets in reads}
    for log_slices, read in latest.by_partition(slices, locator.read, user_schema, metadata):
        for rows in latest.records_at(offset_arrays[log_slices[0].partition], log_slices, read, user_schema, metadata):
            yield log_slices[0].partition, rows


def _slices_around(offsets: Sequence[int], slices: Sequence[Slice]) -> Iterator[Slice]:
    """The parts of slices that hold the offsets."""
    for log_slice in slices:
        hits = offsets[bisect.bisect_left(offsets, log_slice.start) : bisect.bisect_left(offsets, log_slice.end)]
        run_start = 0
        for i, offset in enumerate(hits, 1):
            if i == len(hits) or hits[i] - offset > _GAP_ROWS:
                yield log_slice.part(hits[run_start], offset + 1)
                run_start = i
