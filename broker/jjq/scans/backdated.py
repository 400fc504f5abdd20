"""Finds the offsets of a range of time in a topic with backdated rows.

A time normally becomes one offset: that of the first record that is at least as late. But an overwrite cannot always sort
rows that bring a `_timestamp` into place. It then appends them, and the topic records their offsets as *backdated*.
Those are selected by their own timestamps:

    offset       0  1  2  3  4  5
    timestamp    1  3  4  2  3  5      the offsets 3 and 4 are backdated
    from 1 to 3  x        x
    from 3 on       x  x     x  x
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.base.checks import MAX_INT, counted
from jjq.base.clock import iso
from jjq.columns import compute as pc
from jjq.errors import DamagedSegment, DataLoss
from jjq.filters.pruning import intersect
from jjq.model import Slice, TablePart
from jjq.scans.latest import partition_runs
from jjq.scans.source import LogAccess, TableSource
from jjq.start import At, parse_for

Span = tuple[int, int]  # the offsets `[start, end)`
_log = logging.getLogger("jjq.topic")


def spans_by_time(
    topic: TableSource, start: Any, end: Any, ranges: Mapping[int, Span], limits: Mapping[int, int] = {}, *, skip: bool
) -> dict[int, list[Span]]:
    """Returns the ordered offsets to read, for the partitions in which backdated rows change them.

    `start` and `end` are as in `Topic.read`, and `ranges` has the offsets to which they were resolved.
    Records from the `limits` on are ignored. `skip` is the policy for data loss.
    """
    if not topic.row.swap.backdated:
        return {}
    log = LogAccess(topic, skip)
    after_end = {partition: (max(span), limits.get(partition, MAX_INT)) for partition, span in ranges.items()}
    added = _older_rows(log, end, after_end)
    widened = dict(ranges)
    for partition, spans in added.items():
        first, _ = ranges[partition]
        widened[partition] = (first, end_of(spans))
    removed = _older_rows(log, start, widened)
    chosen = {}
    for partition in added.keys() | removed.keys():
        spans = _joined([ranges[partition], *added.get(partition, ())])
        chosen[partition] = _without(spans, removed.get(partition, ()))
    return chosen


def spans_before(topic: TableSource, time_us: int, limits: Mapping[int, int]) -> dict[int, list[Span]]:
    """Returns the offsets before a time and below the `limits`, including those of backdated rows."""
    time = iso(time_us)
    end_offsets = topic.resolve(time, partitions=list(limits))
    offsets = topic.offsets()
    ranges = {
        partition: (offsets[partition].start, min(end_offsets[partition], limit)) for partition, limit in limits.items()
    }
    plain_spans = {partition: _joined([span]) for partition, span in ranges.items()}
    return plain_spans | spans_by_time(topic, "earliest", time, ranges, limits, skip=True)


def end_of(spans: Sequence[Span]) -> int:
    return max((end for _, end in spans), default=0)


def plan_spans(log: LogAccess, wanted: Mapping[int, Sequence[Span]]) -> dict[int, list[Slice]]:
    """Plans the ordered spans of all partitions together."""
    ranges = []
    for partition, spans in wanted.items():
        first = min((start for start, _ in spans), default=0)
        last = end_of(spans)
        ranges.append((TablePart(partition, first, last, None, ()), first, last))
    logs = log.slices(ranges) if ranges else []
    return {partition: intersect(slices, wanted[partition]) for partition, slices in zip(wanted, logs, strict=True)}


def times_of(topic: TableSource, position: Any) -> dict[int, int]:
    """Returns a position's times in microseconds, for the partitions in which it is a time."""
    parsed = parse_for(position, topic.partitions, now=topic._log.now_us())
    return {partition: at.us for partition, at in parsed.items() if isinstance(at, At)}


def count_older_rows(topic: TableSource, position: Any, offsets: Mapping[int, int]) -> int:
    """Counts the backdated rows that are older than a time, but follow the `offsets` to which it was resolved."""
    if not topic.row.swap.backdated:
        return 0
    following = {partition: (offset, MAX_INT) for partition, offset in offsets.items()}
    older = _older_rows(LogAccess(topic, skip=True), position, following)
    return sum(end - start for spans in older.values() for start, end in spans)


def warn_of_untrimmed(topic: TableSource, before: Any, starts: Mapping[int, int]) -> None:
    """Warns if a trim by time, which has led to these `starts`, has left older rows."""
    count = count_older_rows(topic, before, starts)
    if count:
        _log.warning(
            "topic %r still has %s from before that time, which an overwrite wrote after newer records; "
            "delete them with a condition on _timestamp",
            topic.name,
            counted(count, "row"),
        )


def _older_rows(log: LogAccess, position: Any, searched: Mapping[int, Span]) -> dict[int, list[Span]]:
    """Finds the backdated rows in the `searched` offsets that are older than a position, where that is a time."""
    times = times_of(log.topic, position)
    candidates: dict[int, list[Span]] = {}
    for partition, start, end in log.topic.row.swap.backdated:
        if partition in times and partition in searched:
            low, high = searched[partition]
            first = max(start, low)
            last = min(end, high)
            if first < last:
                candidates.setdefault(partition, []).append((first, last))
    by_time: dict[int, list[Slice]] = {}
    for partition, slices in plan_spans(log, candidates).items():
        by_time.setdefault(times[partition], []).extend(slices)
    found: dict[int, list[Span]] = {}
    for time_us, slices in by_time.items():
        found |= _records_before(log, slices, time_us)
    return {partition: spans for partition, spans in found.items() if spans}


def _records_before(log: LogAccess, slices: Sequence[Slice], time_us: int) -> dict[int, list[Span]]:
    """Finds the records before a time. It reads timestamps only in the batches that have later records too."""
    reader = log.topic.reader
    try:
        with_earlier = reader.within(slices, -MAX_INT, time_us)
        mixed = reader.within(with_earlier, time_us, MAX_INT)
    except (DamagedSegment, DataLoss):  # the read below reports or skips it
        with_earlier = list(slices)
        mixed = with_earlier
    candidates: dict[int, list[Span]] = {}
    for piece in with_earlier:
        candidates.setdefault(piece.partition, []).append((piece.start, piece.end))
    later: dict[int, list[Span]] = {partition: [] for partition in candidates}
    if mixed:
        for batch in log.read(mixed, pa.schema([]), ("_partition", "_offset", "_timestamp")):
            for partition, rows in partition_runs(batch):
                is_later = pc.greater_equal(rows["_timestamp"].cast(pa.int64()), time_us)
                later[partition] += _runs(rows["_offset"].filter(is_later))
    return {partition: _without(_joined(spans), later[partition]) for partition, spans in candidates.items()}


def _runs(offsets: pa.Array) -> Iterator[Span]:
    """Yields the runs of consecutive numbers among ascending offsets."""
    if not len(offsets):
        return
    previous = offsets[:-1]
    following = offsets[1:]
    is_gap = pc.greater(pc.subtract(following, previous), 1)
    firsts = [offsets[0].as_py(), *following.filter(is_gap).to_pylist()]
    lasts = [*previous.filter(is_gap).to_pylist(), offsets[-1].as_py()]
    for first, last in zip(firsts, lasts, strict=True):
        yield first, last + 1


def _joined(spans: Iterable[Span]) -> list[Span]:
    """Drops the empty ones among ordered spans, and joins adjacent ones."""
    joined: list[Span] = []
    reached = None
    for start, end in spans:
        if start < end:
            first = start
            if start == reached:
                first, _ = joined.pop()
            joined.append((first, end))
            reached = end
    return joined


def _without(spans: Sequence[Span], holes: Sequence[Span]) -> list[Span]:
    """Returns the offsets of `spans` that are not in `holes`. Both are ordered."""
    kept = []
    pending = list(reversed(holes))
    for start, end in spans:
        at = start
        while pending and at < end:
            hole_start, hole_end = pending[-1]
            kept.append((at, min(hole_start, end)))
            at = max(at, hole_end)
            if hole_end <= end:
                pending.pop()
        kept.append((at, end))
    return _joined(kept)
