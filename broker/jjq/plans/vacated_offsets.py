"""Places the rows that bring a `_timestamp` in a topic that keeps its offsets.

Such a row belongs before the first record with a later timestamp. But no remaining record may get a lower offset, or a
reader could skip it. Each row therefore needs a removed record at its position or after it:

    before    a1  x2  y2  b2  c3      the digits are timestamps; `x` and `y` are removed
    after         a1  n2  b2  c3      `n` takes the offset of `y`, and `a` moves up
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq.base.checks import MAX_INT
from jjq.base.clock import iso
from jjq.columns import compute as pc
from jjq.errors import Hint, InvalidArgument
from jjq.filters.pruning import Filter
from jjq.plans.copies import Records, matches
from jjq.scans.dividing import Divided
from jjq.scans.latest import numbers_of


class EarlyRows(NamedTuple):
    """The new rows of a partition that are older than some remaining record. Each list has an entry for each row."""

    times: list[int]
    first_offsets: list[int]  # of the first record that is at least as late
    later_offsets: list[int]  # of the first record that is later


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


def choose_offsets(topic: str, partition: int, rows: EarlyRows, removed: Sequence[int]) -> list[int]:
    """Returns the offset before which each row goes, given the removed offsets. Raises InvalidArgument without room."""
    spare = len(removed) - len(rows.times)
    if spare < 0:
        raise _no_room(topic, partition, rows.times[0])
    chosen = []
    for index, (time, first, later) in enumerate(zip(*rows, strict=True), spare):
        vacated = removed[index]
        removed_between = bisect.bisect_left(removed, first, index) - index
        if first - vacated > removed_between:  # a remaining record after that offset is older than the row
            raise _no_room(topic, partition, time)
        chosen.append(min(vacated, later))
    return chosen


def _no_room(topic: str, partition: int, time: int) -> InvalidArgument:
    return InvalidArgument(
        f"topic {topic!r} keeps its offsets for its readers, and the overwrite removes too few rows of partition "
        f"{partition} to make room for the new ones from the _timestamp {iso(time)} on, so nothing was written",
        hint=Hint(
            "write rows back with their _partition, leave _timestamp out to append them as new records, or overwrite "
            "all rows"
        ),
        topic=topic,
        partition=partition,
    )
