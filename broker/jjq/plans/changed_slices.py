"""Finds the slices of a topic in which a correction changes records."""

from __future__ import annotations

import bisect
import functools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.filters.pruning import Filter
from jjq.plans.copies import RecordScan
from jjq.plans.tally import ChangeTally, PartitionChanges
from jjq.plans.target import WriteStore
from jjq.plans.work import divide_slices, run_all
from jjq.scans.dividing import Divided
from jjq.scans.latest import partition_runs

ChangedOffsets = tuple[int, pa.Array]  # a partition, and ascending offsets in it
SliceKey = tuple[int, int]  # a slice's partition and end
SliceEnds = Mapping[int, Sequence[int]]  # ascending, by partition
_SEARCH_ROWS = 8 << 20  # of one part


def slice_ends(tasks: Sequence[Divided]) -> SliceEnds:
    return {task.part.rows.partition: [log_slice.end for log_slice in task.pieces] for task in tasks}


def count_by_slice(ends: SliceEnds, changed_offsets: Iterable[ChangedOffsets]) -> Counter[SliceKey]:
    """Count each offset for the first slice that ends after it, if there is one."""
    counts = Counter[SliceKey]()
    for partition, offsets in changed_offsets:
        partition_ends = ends.get(partition, ())
        position = 0
        while position < len(offsets):
            index = bisect.bisect_right(partition_ends, offsets[position].as_py())
            if index == len(partition_ends):
                break
            end = partition_ends[index]
            next_position = bisect.bisect_left(offsets, end, position, key=lambda offset: offset.as_py())
            counts[partition, end] += next_position - position
            position = next_position
    return counts


def offsets_by_partition(batches: Iterable[pa.RecordBatch]) -> Iterator[ChangedOffsets]:
    return ((partition, rows["_offset"]) for batch in batches for partition, rows in partition_runs(batch))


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
    counts = Counter[SliceKey]()
    for part_counts, changes in run_all(store, parts):
        counts.update(part_counts)
        for partition, partition_changes in changes.items():
            tally.record(partition, partition_changes)
    return counts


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


def _find_matches(
    records: RecordScan, where: Filter, ends: SliceEnds, _: WriteStore
) -> tuple[Counter[SliceKey], Mapping[int, PartitionChanges]]:
    counts = Counter[SliceKey]()
    changes = defaultdict[int, PartitionChanges](PartitionChanges)
    for partition, offsets in offsets_by_partition(records.read_matching(where, ["_offset"])):
        counts.update(count_by_slice(ends, [(partition, offsets)]))
        changes[partition] = changes[partition].merge(PartitionChanges.of(offsets, offsets))
    return counts, changes
