"""Chooses offsets for the rows that bring a `_timestamp` in a topic that keeps its offsets.

Such a row belongs before the first record with a later timestamp. But no remaining record may get a lower offset, or a
reader could skip it. Each row therefore needs a removed record at its position or after it:

    before    a1  x2  y2  b2  c3      the digits are timestamps; `x` and `y` are removed
    after         a1  n2  b2  c3      `n` takes the offset of `y`, and `a` moves up

Nor may a row go before a remaining record that precedes the row that it replaces.
"""

from __future__ import annotations

import bisect
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq.base.checks import MAX_INT
from jjq.columns import compute as pc
from jjq.filters.pruning import Filter
from jjq.plans.copies import RecordScan, match_mask
from jjq.scans.dividing import Divided
from jjq.scans.latest import numbers_of, partition_runs


class EarlyRows(NamedTuple):
    """The new rows of a partition that are older than some remaining record. Each list has an entry for each row."""

    times: list[int]
    first_offsets: list[int]  # of the first record that is at least as late
    later_offsets: list[int]  # of the first record that is later


class RemovedRecords(NamedTuple):
    """The records that an overwrite removes from a partition."""

    offsets: list[int]
    last_by_time: dict[int, int]  # the highest of those offsets for each timestamp

    def covers(self, start: int, end: int) -> bool:
        """Returns whether all offsets in `range(start, end)` are removed."""
        if end <= start:
            return True
        count = bisect.bisect_left(self.offsets, end) - bisect.bisect_left(self.offsets, start)
        return count == end - start


def find_early_rows(records: RecordScan, task: Divided, where: Filter, new_rows: pa.Table) -> EarlyRows:
    """Find a partition's new rows that are older than a remaining record, and where their times fall in the log.

    `new_rows` must be sorted by time. The records that match `where` are being removed, and all others remain.
    """
    times = new_rows["_timestamp"].cast(pa.int64()).to_pylist()
    slices = [log_slice for log_slice in task.pieces if log_slice.start < task.log_start]
    segments = task.pieces[len(slices) :]
    if segments:
        slices += records.topic.reader.within(segments, times[0], MAX_INT)
    if not slices:
        return EarlyRows([], [], [])
    first_offsets: list[int] = []
    later_offsets: list[int] = []
    early_count = 0
    candidates = records._replace(tasks=[replace(task, pieces=slices)])
    for batch in candidates.read(["_timestamp", "_offset", *where.stored_names.values()]):
        timestamps = batch["_timestamp"].cast(pa.int64())
        running_max = numbers_of(pc.cumulative_max(timestamps))
        offsets = numbers_of(batch["_offset"])
        reached_times = times[len(first_offsets) : bisect.bisect_right(times, running_max[-1])]
        first_offsets += [offsets[bisect.bisect_left(running_max, time)] for time in reached_times]
        passed_times = times[len(later_offsets) : bisect.bisect_left(times, running_max[-1])]
        later_offsets += [offsets[bisect.bisect_right(running_max, time)] for time in passed_times]
        remaining_times = timestamps.filter(pc.invert(match_mask(where, batch)))
        if len(remaining_times):
            early_count = max(early_count, bisect.bisect_left(times, pc.max(remaining_times).as_py()))
        if early_count == len(times):
            break
    return EarlyRows(times[:early_count], first_offsets[:early_count], later_offsets[:early_count])


def find_removed(records: RecordScan, where: Filter) -> dict[int, RemovedRecords]:
    """Returns the matching records of each partition that has any."""
    removed_by_partition: dict[int, RemovedRecords] = {}
    for batch in records.read_matching(where, ["_offset", "_timestamp"]):
        for partition, rows in partition_runs(batch):
            offsets = numbers_of(rows["_offset"])
            times = numbers_of(rows["_timestamp"].cast(pa.int64()))
            removals = removed_by_partition.setdefault(partition, RemovedRecords([], {}))
            removals.offsets.extend(offsets)
            removals.last_by_time.update(zip(times, offsets, strict=True))
    return removed_by_partition


def choose_offsets(rows: EarlyRows, removals: RemovedRecords | None) -> list[int] | None:
    """Return the offset before which each new row goes, or None if any row has no room.

    No remaining record may get a lower offset, so each row needs a removed record at or after its position.
    """
    if removals is None or len(removals.offsets) < len(rows.times):
        return None
    spare_count = len(removals.offsets) - len(rows.times)
    insert_offsets = []
    for index, (time, first_offset, later_offset) in enumerate(zip(*rows, strict=True)):
        vacated_offset = removals.offsets[spare_count + index]
        if not removals.covers(vacated_offset, first_offset):  # an older record would have to move down
            return None
        replaced_offset = max(removals.offsets[index], removals.last_by_time.get(time, 0))
        # A reader between these offsets would get neither the old row nor the new one.
        if not removals.covers(later_offset, replaced_offset):
            return None
        insert_offsets.append(min(vacated_offset, later_offset))
    return insert_offsets
