"""Finds the slices of a topic in which a correction changes records."""

import bisect
import functools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import pyarrow as pa

from jjq.filters.pruning import Filter
from jjq.format.changed_offsets import ChangedBlock, OffsetChanges, build_blocks
from jjq.plans.copies import RecordScan
from jjq.plans.tally import ChangeTally
from jjq.plans.target import WriteStore
from jjq.plans.work import divide_slices, run_all
from jjq.scans.dividing import Divided
from jjq.scans.latest import partition_runs

SliceKey = tuple[int, int]  # a slice's partition and end
type SliceEnds = Mapping[int, Sequence[int]]  # ascending, by partition
_SEARCH_ROWS = 8 << 20  # of one part


def slice_ends(tasks: Sequence[Divided]) -> SliceEnds:
    return {task.part.rows.partition: [log_slice.end for log_slice in task.pieces] for task in tasks}


def count_by_slice(ends: SliceEnds, blocks: Iterable[ChangedBlock]) -> Counter[SliceKey]:
    """Count the changed records of each block for the first slice that ends after its start, if there is one."""
    counts = Counter[SliceKey]()
    for block in blocks:
        partition, start, _, removed, updated = block.range
        partition_ends = ends.get(partition, ())
        index = bisect.bisect_right(partition_ends, start)
        if index < len(partition_ends):
            counts[partition, partition_ends[index]] += removed + updated
    return counts


def has_match(store: WriteStore, records: RecordScan, where: Filter) -> bool:
    """Return whether a record matches. Most searches end in the first part, so that part is never sent."""
    parts = [functools.partial(_has_match, scan, where) for scan in _divide_search(records, where)]
    return any(run_all(store, parts[:1])) or any(run_all(store, parts[1:]))


def find_matches(
    store: WriteStore, records: RecordScan, where: Filter, ends: SliceEnds, tally: ChangeTally
) -> Counter[SliceKey]:
    """Count the matching records of each slice, and record them as removed."""
    parts = [
        functools.partial(_find_matches, scan, where, _ends_around(ends, scan.plan()))
        for scan in _divide_search(records, where)
    ]
    blocks = [*part_blocks for part_blocks in run_all(store, parts)]
    tally.record(blocks)
    return count_by_slice(ends, blocks)


def _divide_search(records: RecordScan, where: Filter) -> list[RecordScan]:
    groups = divide_slices(records.plan(where), Divided.rows_in, _SEARCH_ROWS)
    return [records._replace(tasks=tasks) for tasks in groups]


def _ends_around(ends: SliceEnds, tasks: Sequence[Divided]) -> SliceEnds:
    """Return the ends of the slices that overlap these tasks."""
    nearby_ends = {}
    for task in tasks:
        partition_ends = ends.get(partition := task.part.rows.partition, ())
        first = bisect.bisect_right(partition_ends, task.pieces[0].start)
        nearby_ends[partition] = partition_ends[first : bisect.bisect_left(partition_ends, task.pieces[-1].end) + 1]
    return nearby_ends


def _has_match(records: RecordScan, where: Filter, _: WriteStore) -> bool:
    return records.has_match(where)


def _find_matches(records: RecordScan, where: Filter, ends: SliceEnds, _: WriteStore) -> list[ChangedBlock]:
    runs = (*partition_runs(batch) for batch in records.read_matching(where, ["_offset"]))
    removals = (OffsetChanges(partition, rows["_offset"], pa.repeat(True, len(rows))) for partition, rows in runs)
    return list(build_blocks(removals, ends))
