"""Pages of records from several partitions, merged by time in either direction."""

import heapq
import itertools
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from jjq.api.topic import Topic
from jjq.model import Record
from jjq.scans.backdated import OffsetInterval
from jjq.server.operations.limits import RESPONSE_BYTES, bytes_of

_MAX_READ_ROWS = 64


class RecordPage(NamedTuple):
    records: list[Record]
    next: dict[int, int]
    end: bool


def browse(
    topic: Topic,
    positions: Mapping[int, int],
    limit: int,
    *,
    backwards: bool,
    offset_ranges: Mapping[int, Sequence[OffsetInterval]] = frozendict(),
) -> RecordPage:
    """Read a page of records, merged by time: from `positions` on, or with `backwards`, before `positions`.

    Each partition's records stay in offset order. A partition in `offset_ranges` is limited to those ranges.
    """
    partitions = []
    for bounds in topic.offsets():
        if (position := positions.get(bounds.partition)) is not None:
            start, end = (bounds.start, position) if backwards else (max(bounds.start, position), bounds.end)
            ranges = sorted(offset_ranges.get(bounds.partition, [(start, end)]), reverse=backwards)
            scans = [_scan(topic, bounds.partition, low, high, backwards) for low, high in ranges]
            partitions.append(itertools.chain(*scans))
    records: list[Record] = []
    next_offsets = dict(positions)
    size = 0
    for record in heapq.merge(*partitions, key=attrgetter("timestamp"), reverse=backwards):
        if len(records) == limit or size >= RESPONSE_BYTES:
            return RecordPage(records, next_offsets, end=False)
        records.append(record)
        size += bytes_of(record)
        next_offsets[record.partition] = record.offset if backwards else record.offset + 1
    return RecordPage(records, next_offsets, end=True)


def _scan(topic: Topic, partition: int, start: int, end: int, backwards: bool) -> Iterator[Record]:
    """Yield the records of `[start, end)` in either direction, and skip lost records.

    Reads start small and double, because a page may need only one record from this partition. `window` is the number of
    offsets to search for the next records, and `rows` is the number to read.
    """

    def nearest_range(low: int, high: int, count: int) -> tuple[int, int]:
        return (max(low, high - count), high) if backwards else (low, min(high, low + count))

    rows = window = 1
    while start < end:
        low, high = nearest_range(start, end, window)
        if slices := topic.plan(partition, low, high, skip_lost=True):
            next_slice = slices[-1 if backwards else 0]
            low, high = nearest_range(next_slice.start, next_slice.end, rows)
            records = list(topic.records([next_slice.part(low, high)]))
            yield from reversed(records) if backwards else records
            rows = window = min(2 * rows, _MAX_READ_ROWS)
        else:
            window *= 2  # crosses a long range of lost records in few steps
        start, end = (start, low) if backwards else (high, end)
