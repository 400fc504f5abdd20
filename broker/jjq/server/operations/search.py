"""Text search in the keys, values and headers of a topic."""

from __future__ import annotations

import functools
import heapq
import time
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from jjq.api.topic import Topic
from jjq.columns.records import METADATA, to_records
from jjq.columns.schema import RAW
from jjq.errors import JjqError
from jjq.model import Record, Slice
from jjq.scans.backdated import Span
from jjq.server.operations.browsing import Page
from jjq.server.operations.limits import RESPONSE_BYTES, bytes_of

_SEARCH_S = 2.0  # a search then returns its partial result
_FIRST_ROWS = 256  # a page of the newest matches starts with this many records of every partition
_SEARCH_ROWS = 16 << 10
_BATCH_BYTES = 1 << 20


class _Step(NamedTuple):
    """A match, or the end of a searched range. The search of its partition continues at `position`."""

    timestamp: int
    partition: int
    position: int
    record: Record | None = None


def search(
    topic: Topic,
    start: Mapping[int, int],
    text: str,
    limit: int,
    *,
    ignore_case: bool,
    backwards: bool = False,
    spans: Mapping[int, Sequence[Span]] = {},
) -> Page:
    """Find records from `start` on, one partition at a time. With `backwards`, find those before it, newest first.

    A backward search of a partition in `spans` is limited to those ranges of offsets.
    """
    scan = _Scan(topic, text, ignore_case)
    goals = {at.partition: at.start if backwards else at.end for at in topic.offsets() if at.partition in start}
    if backwards:
        partitions = (scan.backwards(p, spans.get(p, [(goal, start[p])])) for p, goal in goals.items())
        steps = iter(heapq.merge(*partitions, key=attrgetter("timestamp"), reverse=True))
    else:
        steps = (step for p, goal in goals.items() for step in scan.forwards(p, start[p], goal))
    positions = dict(start)
    found = list[Record]()
    size = 0
    until = None
    try:
        for step in steps:
            until = until or time.monotonic() + _SEARCH_S  # a merge first reads from every partition
            positions[step.partition] = step.position
            if step.record is not None:
                found.append(step.record)
                size += bytes_of(step.record)
                if len(found) >= limit or size > RESPONSE_BYTES:
                    return Page(found, positions, end=False)
            elif time.monotonic() > until:
                return Page(found, positions, end=positions == goals)
    except JjqError:
        if not found:
            raise
        return Page(found, positions, end=False)  # the next request raises the error
    return Page(found, positions, end=True)


class _Scan:
    """Searches ranges of a topic's partitions, and skips lost records."""

    def __init__(self, topic: Topic, text: str, ignore_case: bool) -> None:
        self._topic = topic
        self._text = text
        self._ignore_case = ignore_case

    def forwards(self, partition: int, start: int, end: int) -> Iterator[_Step]:
        for low in range(start, end, _SEARCH_ROWS):
            high = min(end, low + _SEARCH_ROWS)
            for _, matches in self._read(self._topic.plan(partition, low, high, skip_lost=True)):
                for record in self._records(matches):
                    yield _Step(record.timestamp, partition, record.offset + 1, record)
            yield _Step(0, partition, high)

    def backwards(self, partition: int, spans: Sequence[Span]) -> Iterator[_Step]:
        for start, end in reversed(spans):
            yield from self._backwards_in(partition, start, end)

    def _backwards_in(self, partition: int, start: int, end: int) -> Iterator[_Step]:
        rows = _FIRST_ROWS
        is_ordered = self._topic.config.timestamps == "broker"
        while start < end:
            low = max(start, end - rows)
            for piece in reversed(self._topic.plan(partition, low, end, skip_lost=True)):
                count = max(1, (piece.end - piece.start) * _BATCH_BYTES // max(1, piece.bytes))  # limits memory
                for high in range(piece.end, piece.start, -count):
                    part = piece.part(max(piece.start, high - count), high)
                    batches = list(self._read([part]))
                    for _, matches in reversed(batches):
                        for index in reversed(range(len(matches))):
                            (record,) = self._records(matches.slice(index, 1))
                            yield _Step(record.timestamp, partition, record.offset, record)
                    # The merge resumes this partition at that time, which one late record must not set back.
                    times = pa.chunked_array([times for times, _ in batches])
                    yield _Step((times[0] if is_ordered else pc.max(times)).as_py(), partition, part.start)
            end = low
            rows = min(4 * rows, _SEARCH_ROWS)

    def _read(self, slices: list[Slice]) -> Iterator[tuple[pa.Array, pa.RecordBatch]]:
        """Yield the timestamps and the matching rows of each batch."""
        user = RAW if self._topic.schema is None else self._topic.schema
        for batch in filter(len, self._topic.reader.read(slices, user, METADATA, _BATCH_BYTES)):
            metadata = dict(zip(METADATA, batch.columns[len(user) :], strict=True))
            columns = [*batch.columns[: len(user)], metadata["_key"], metadata["_headers"]]
            mask = _in_any(columns, len(batch), self._text, self._ignore_case)
            yield metadata["_timestamp"].cast(pa.int64()), batch.filter(mask)

    def _records(self, rows: pa.RecordBatch) -> list[Record]:
        return list(to_records(self._topic.name, rows, self._topic.schema is None))


def _in_any(columns: list[pa.Array], rows: int, text: str, ignore_case: bool) -> pa.Array:
    return functools.reduce(pc.or_, (_contains(each, text, ignore_case) for each in columns), pa.repeat(False, rows))


def _contains(column: pa.Array, text: str, ignore_case: bool) -> pa.Array:
    """Mark the values that contain the text at any depth. Map keys count, but the names of fields do not."""
    kind = column.type
    if pa.types.is_struct(kind):
        return _in_any(column.flatten(), len(column), text, ignore_case)
    if pa.types.is_map(kind):
        return _contains(column.cast(pa.list_(pa.struct([kind.key_field, kind.item_field]))), text, ignore_case)
    if pa.types.is_nested(kind):
        # A list matches if the running count of matching elements grows between its start and its end.
        matches = _contains(column.flatten(), text, ignore_case).cast(pa.int64())
        before = pa.concat_arrays([pa.array([0]), pc.cumulative_sum(matches)])
        lengths = pc.fill_null(pc.list_value_length(column), 0)
        ends = pc.cumulative_sum(lengths)
        return pc.greater(before.take(ends), before.take(pc.subtract(ends, lengths)))
    # Arrow would fold the case of binary values as Latin-1. Viewed as text, their invalid bytes just match nothing.
    column = column.view(pa.string()) if pa.types.is_binary(kind) else column.cast(pa.string())
    return pc.fill_null(pc.match_substring(column, text, ignore_case=ignore_case), False)
