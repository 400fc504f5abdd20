"""Finds the offsets of a range of time in a topic with backdated rows.

A time normally becomes one offset: that of the first record that is at least as late. But an overwrite cannot always sort
rows that bring a `_timestamp` into place. It then appends them, and the topic records their offsets as *backdated*.
Those are selected by their own timestamps:

    offset       0  1  2  3  4  5
    timestamp    1  3  4  2  3  5      the offsets 3 and 4 are backdated
    from 1 to 3  x        x
    from 3 on       x  x     x  x
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.base.checks import MAX_INT
from jjq.base.clock import format_iso
from jjq.columns import compute as pc
from jjq.errors import DamagedSegment, DataLoss
from jjq.filters.pruning import intersect
from jjq.model import Slice, TablePart
from jjq.scans.latest import partition_runs
from jjq.scans.source import LogAccess, TableSource
from jjq.start import At, parse_for


class OffsetInterval(NamedTuple):
    """The offsets `[start, end)`."""

    start: int
    end: int


def offset_ranges_by_time(
    topic: TableSource,
    start: Any,
    end: Any,
    ranges: Mapping[int, OffsetInterval],
    limits: Mapping[int, int] = frozendict(),
    *,
    skip: bool,
) -> dict[int, list[OffsetInterval]]:
    """Returns the ordered offset ranges to read, for each partition in which backdated rows affect a read by time.

    `start` and `end` are as in `Topic.read`, and `ranges` has the offsets to which they were resolved. Backdated rows
    older than `end` are added, and those older than `start` are removed. Records at or after a partition's offset in
    `limits` are ignored. With `skip`, data loss is logged instead of raised.
    """
    if not topic.row.succession.backdated:
        return {}
    log = LogAccess(topic, skip)
    later_ranges = {
        partition: OffsetInterval(max(offsets), limits.get(partition, MAX_INT)) for partition, offsets in ranges.items()
    }
    added_ranges = _find_older_rows(log, end, later_ranges)
    widened_ranges = dict(ranges)
    for partition, offset_ranges in added_ranges.items():
        start_offset, _ = ranges[partition]
        widened_ranges[partition] = OffsetInterval(start_offset, end_of(offset_ranges))
    removed_ranges = _find_older_rows(log, start, widened_ranges)
    ranges_to_read = {}
    for partition in added_ranges.keys() | removed_ranges.keys():
        offset_ranges = _join_ranges([ranges[partition], *added_ranges.get(partition, ())])
        ranges_to_read[partition] = _subtract_ranges(offset_ranges, removed_ranges.get(partition, ()))
    return ranges_to_read


def offset_ranges_before(
    topic: TableSource, time_us: int, limits: Mapping[int, int]
) -> dict[int, list[OffsetInterval]]:
    """Returns the offsets before a time and below the `limits`, including those of backdated rows."""
    time = format_iso(time_us)
    end_offsets = topic.resolve(time, partitions=list(limits))
    offsets = topic.offsets()
    ranges = {
        partition: OffsetInterval(offsets[partition].start, min(end_offsets[partition], limit))
        for partition, limit in limits.items()
    }
    plain_ranges = {partition: _join_ranges([offsets]) for partition, offsets in ranges.items()}
    return plain_ranges | offset_ranges_by_time(topic, "earliest", time, ranges, limits, skip=True)


def end_of(offset_ranges: Sequence[OffsetInterval]) -> int:
    return max((end for _, end in offset_ranges), default=0)


def plan_offset_ranges(
    log: LogAccess, ranges_by_partition: Mapping[int, Sequence[OffsetInterval]]
) -> dict[int, list[Slice]]:
    """Plans the ordered offset ranges of all partitions together."""
    ranges = []
    for partition, offset_ranges in ranges_by_partition.items():
        start_offset = min((start for start, _ in offset_ranges), default=0)
        end_offset = end_of(offset_ranges)
        ranges.append((TablePart(partition, start_offset, end_offset, None, ()), start_offset, end_offset))
    logs = log.slices(ranges) if ranges else []
    return {
        partition: intersect(slices, ranges_by_partition[partition])
        for partition, slices in zip(ranges_by_partition, logs, strict=True)
    }


def times_of(topic: TableSource, position: Any) -> dict[int, int]:
    """Returns a position's times in microseconds, for the partitions in which it is a time."""
    positions = parse_for(position, topic.partitions, now=topic._log.now_us())
    return {partition: time.us for partition, time in positions.items() if isinstance(time, At)}


def count_older_rows(topic: TableSource, position: Any, offsets: Mapping[int, int]) -> int:
    """Counts the backdated rows that are older than a time, but follow the `offsets` to which it was resolved."""
    return sum(count_older_rows_by_partition(topic, position, offsets).values())


def count_older_rows_by_partition(topic: TableSource, position: Any, offsets: Mapping[int, int]) -> dict[int, int]:
    """Like `count_older_rows`, for each partition that has such rows."""
    if not topic.row.succession.backdated:
        return {}
    later_ranges = {partition: OffsetInterval(offset, MAX_INT) for partition, offset in offsets.items()}
    older_ranges = _find_older_rows(LogAccess(topic, skip=True), position, later_ranges)
    return {partition: sum(end - start for start, end in ranges) for partition, ranges in older_ranges.items()}


def _find_older_rows(
    log: LogAccess, position: Any, search_ranges: Mapping[int, OffsetInterval]
) -> dict[int, list[OffsetInterval]]:
    """Returns the offset ranges of the backdated rows within `search_ranges` that are older than `position`.

    Partitions for which `position` is not a time are left out.
    """
    times = times_of(log.topic, position)
    candidates: dict[int, list[OffsetInterval]] = {}
    for partition, start, end in log.topic.row.succession.backdated:
        if partition in times and partition in search_ranges:
            low, high = search_ranges[partition]
            overlap_start = max(start, low)
            overlap_end = min(end, high)
            if overlap_start < overlap_end:
                candidates.setdefault(partition, []).append(OffsetInterval(overlap_start, overlap_end))
    slices_by_time: dict[int, list[Slice]] = {}
    for partition, slices in plan_offset_ranges(log, candidates).items():
        slices_by_time.setdefault(times[partition], []).extend(slices)
    older_ranges: dict[int, list[OffsetInterval]] = {}
    for time_us, slices in slices_by_time.items():
        older_ranges |= _records_before(log, slices, time_us)
    return {partition: offset_ranges for partition, offset_ranges in older_ranges.items() if offset_ranges}


def _records_before(log: LogAccess, slices: Sequence[Slice], time_us: int) -> dict[int, list[OffsetInterval]]:
    """Returns the offset ranges of the records that are older than `time_us`, by partition.

    Timestamps are read only from the batches that have records on both sides of that time.
    """
    reader = log.topic.reader
    try:
        early_slices = reader.within(slices, -MAX_INT, time_us)
        mixed_slices = reader.within(early_slices, time_us, MAX_INT)
    except DamagedSegment, DataLoss:  # the read below reports or skips it
        early_slices = list(slices)
        mixed_slices = early_slices
    candidates: dict[int, list[OffsetInterval]] = {}
    for log_slice in early_slices:
        candidates.setdefault(log_slice.partition, []).append(OffsetInterval(log_slice.start, log_slice.end))
    later_ranges: dict[int, list[OffsetInterval]] = {partition: [] for partition in candidates}
    if mixed_slices:
        for batch in log.read(mixed_slices, pa.schema([]), ("_partition", "_offset", "_timestamp")):
            for partition, rows in partition_runs(batch):
                is_later = pc.greater_equal(rows["_timestamp"].cast(pa.int64()), time_us)
                later_ranges[partition] += _consecutive_ranges(rows["_offset"].filter(is_later))
    return {
        partition: _subtract_ranges(_join_ranges(offset_ranges), later_ranges[partition])
        for partition, offset_ranges in candidates.items()
    }


def _consecutive_ranges(offsets: pa.Array) -> Iterator[OffsetInterval]:
    """Yields the runs of consecutive numbers among ascending offsets."""
    if not len(offsets):
        return
    previous_offsets = offsets[:-1]
    next_offsets = offsets[1:]
    is_gap = pc.greater(pc.subtract(next_offsets, previous_offsets), 1)
    first_offsets = [offsets[0].as_py(), *next_offsets.filter(is_gap).to_pylist()]
    last_offsets = [*previous_offsets.filter(is_gap).to_pylist(), offsets[-1].as_py()]
    for first, last in zip(first_offsets, last_offsets, strict=True):
        yield OffsetInterval(first, last + 1)


def _join_ranges(ranges: Iterable[OffsetInterval]) -> list[OffsetInterval]:
    """Joins adjacent ranges and drops empty ranges. The input must be in offset order."""
    joined_ranges: list[OffsetInterval] = []
    previous_end = None
    for start, end in ranges:
        if start < end:
            joined_start = start
            if start == previous_end:
                joined_start, _ = joined_ranges.pop()
            joined_ranges.append(OffsetInterval(joined_start, end))
            previous_end = end
    return joined_ranges


def _subtract_ranges(ranges: Sequence[OffsetInterval], holes: Sequence[OffsetInterval]) -> list[OffsetInterval]:
    """Returns the offsets of `ranges` that are not in `holes`. Both are ordered."""
    remaining_ranges = []
    pending_holes = list(reversed(holes))
    for start, end in ranges:
        offset = start
        while pending_holes and offset < end:
            hole_start, hole_end = pending_holes[-1]
            remaining_ranges.append(OffsetInterval(offset, min(hole_start, end)))
            offset = max(offset, hole_end)
            if hole_end <= end:
                pending_holes.pop()
        remaining_ranges.append(OffsetInterval(offset, end))
    return _join_ranges(remaining_ranges)
