"""Places the rows that bring a `_timestamp` in a topic that keeps its offsets.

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
from jjq.plans.copies import Records, matches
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


def find_early_rows(records: Records, part: Divided, where: Filter, new: pa.Table) -> EarlyRows:
    """Compares a partition's new rows, which are sorted by time, with its records. Those that match are being removed."""
    times = new["_timestamp"].cast(pa.int64()).to_pylist()
    pieces = [piece for piece in part.pieces if piece.start < part.log_start]
    segments = part.pieces[len(pieces) :]
    if segments:
        pieces += records.topic.reader.within(segments, times[0], MAX_INT)
    if not pieces:
        return EarlyRows([], [], [])
    first_offsets: list[int] = []
    later_offsets: list[int] = []
    count = 0
    searched = records._replace(parts=[replace(part, pieces=pieces)])
    for batch in searched.read(["_timestamp", "_offset", *where.stored.values()]):
        stamps = batch["_timestamp"].cast(pa.int64())
        reached = numbers_of(pc.cumulative_max(stamps))
        offsets = numbers_of(batch["_offset"])
        met = times[len(first_offsets) : bisect.bisect_right(times, reached[-1])]
        first_offsets += [offsets[bisect.bisect_left(reached, time)] for time in met]
        passed = times[len(later_offsets) : bisect.bisect_left(times, reached[-1])]
        later_offsets += [offsets[bisect.bisect_right(reached, time)] for time in passed]
        remaining = stamps.filter(pc.invert(matches(where, batch)))
        if len(remaining):
            count = max(count, bisect.bisect_left(times, pc.max(remaining).as_py()))
        if count == len(times):
            break
    return EarlyRows(times[:count], first_offsets[:count], later_offsets[:count])


def find_removed(records: Records, where: Filter) -> dict[int, RemovedRecords]:
    """Returns the matching records of each partition that has any."""
    found: dict[int, RemovedRecords] = {}
    for batch in records.matching(where, ["_offset", "_timestamp"]):
        for partition, rows in partition_runs(batch):
            offsets = numbers_of(rows["_offset"])
            times = numbers_of(rows["_timestamp"].cast(pa.int64()))
            removed = found.setdefault(partition, RemovedRecords([], {}))
            removed.offsets.extend(offsets)
            removed.last_by_time.update(zip(times, offsets, strict=True))
    return found


def choose_offsets(rows: EarlyRows, removed: RemovedRecords | None) -> list[int] | None:
    """Returns the offset before which each row goes, or None unless all of them have a place."""
    if removed is None or len(removed.offsets) < len(rows.times):
        return None
    spare = len(removed.offsets) - len(rows.times)
    chosen = []
    for index, (time, first, later) in enumerate(zip(*rows, strict=True)):
        vacated = removed.offsets[spare + index]
        if not removed.covers(vacated, first):  # an older record would have to move down
            return None
        replaced = max(removed.offsets[index], removed.last_by_time.get(time, 0))
        if not removed.covers(later, replaced):  # a reader between those would get neither the old row nor the new one
            return None
        chosen.append(min(vacated, later))
    return chosen
