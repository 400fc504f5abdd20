"""Text search in the keys, values and headers of a topic."""

import functools
import heapq
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from jjq.api.topic import Topic
from jjq.columns.declared_key import DELETED
from jjq.columns.records import METADATA, to_records
from jjq.columns.schema import RAW_SCHEMA
from jjq.errors import JjqError
from jjq.model import Record, Slice
from jjq.scans.backdated import OffsetInterval
from jjq.server.operations.browsing import RecordPage
from jjq.server.operations.displayed_text import DisplayedText, format_value
from jjq.server.operations.limits import RESPONSE_BYTES, bytes_of

_SEARCH_S = 2.0  # a search then returns its partial result
_FIRST_ROWS = 256  # a page of the newest matches starts with this many records of every partition
_SEARCH_ROWS = 16 << 10
_BATCH_BYTES = 1 << 20

type DecodeValues = Callable[[Sequence[Record]], Iterable[tuple[int, Any]]]  # as `avro_values.decode_each`


class _SearchStep(NamedTuple):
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
    displayed: bool = False,
    decode: DecodeValues | None = None,
    backwards: bool = False,
    offset_ranges: Mapping[int, Sequence[OffsetInterval]] = frozendict(),
) -> RecordPage:
    """Return a page of the records that contain `text`. The page ends at `limit` matches, or after _SEARCH_S seconds.

    A forward search goes from `start` through one partition at a time. With `backwards`, it finds the records before
    `start`, newest first, and a partition in `offset_ranges` is limited to those ranges.

    With `displayed`, the text is also found in the forms that the console displays, including the values from `decode`.
    """
    scan = _TextScan(topic, text, ignore_case, DisplayedText(text, ignore_case) if displayed else None, decode)
    stop_offsets = {
        bounds.partition: bounds.start if backwards else bounds.end
        for bounds in topic.offsets()
        if bounds.partition in start
    }
    if backwards:
        partitions = (
            scan.backwards(p, offset_ranges.get(p, [OffsetInterval(goal, start[p])]))
            for p, goal in stop_offsets.items()
        )
        steps = iter(heapq.merge(*partitions, key=attrgetter("timestamp"), reverse=True))
    else:
        steps = (*scan.forwards(p, start[p], goal) for p, goal in stop_offsets.items())
    positions = dict(start)
    matches = list[Record]()
    size = 0
    deadline = None
    try:
        for step in steps:
            # The time limit starts at the first step, because a merge reads from every partition before that step.
            deadline = deadline or time.monotonic() + _SEARCH_S
            positions[step.partition] = step.position
            if step.record is not None:
                matches.append(step.record)
                size += bytes_of(step.record)
                if len(matches) >= limit or size > RESPONSE_BYTES:
                    return RecordPage(matches, positions, end=False)
            elif time.monotonic() > deadline:
                return RecordPage(matches, positions, end=positions == stop_offsets)
    except JjqError:
        if not matches:
            raise
        return RecordPage(matches, positions, end=False)  # the next request raises the error
    return RecordPage(matches, positions, end=True)


class _TextScan:
    """Searches ranges of a topic's partitions, and skips lost records."""

    def __init__(
        self, topic: Topic, text: str, ignore_case: bool, displayed: DisplayedText | None, decode: DecodeValues | None
    ) -> None:
        self._topic = topic
        self._text = text
        self._ignore_case = ignore_case
        self._displayed = displayed
        self._decode = decode

    def forwards(self, partition: int, start: int, end: int) -> Iterator[_SearchStep]:
        for low in range(start, end, _SEARCH_ROWS):
            high = min(end, low + _SEARCH_ROWS)
            for _, matches in self._read(self._topic.plan(partition, low, high, skip_lost=True)):
                for record in self._records(matches):
                    yield _SearchStep(record.timestamp, partition, record.offset + 1, record)
            yield _SearchStep(0, partition, high)

    def backwards(self, partition: int, offset_ranges: Sequence[OffsetInterval]) -> Iterator[_SearchStep]:
        for start, end in reversed(offset_ranges):
            yield from self._backwards_in(partition, start, end)

    def _backwards_in(self, partition: int, start: int, end: int) -> Iterator[_SearchStep]:
        """Yield the matches in `[start, end)` from last to first, and a step without a record after each window."""
        rows = _FIRST_ROWS
        is_ordered = self._topic.config.timestamps == "broker"
        while start < end:
            low = max(start, end - rows)
            for log_slice in reversed(self._topic.plan(partition, low, end, skip_lost=True)):
                # Read about one batch at a time, to limit memory.
                count = max(1, (log_slice.end - log_slice.start) * _BATCH_BYTES // max(1, log_slice.bytes))
                for high in range(log_slice.end, log_slice.start, -count):
                    window = log_slice.part(max(log_slice.start, high - count), high)
                    batches = list(self._read([window]))
                    for _, matches in reversed(batches):
                        for index in reversed(range(len(matches))):
                            (record,) = self._records(matches.slice(index, 1))
                            yield _SearchStep(record.timestamp, partition, record.offset, record)
                    # The merge of partitions resumes this partition at the step's time. With producer timestamps, use
                    # the window's highest time, so that one record with an old timestamp cannot postpone the partition.
                    times = pa.chunked_array([times for times, _ in batches])
                    yield _SearchStep((times[0] if is_ordered else pc.max(times)).as_py(), partition, window.start)
            end = low
            rows = min(4 * rows, _SEARCH_ROWS)

    def _read(self, slices: list[Slice]) -> Iterator[tuple[pa.Array, pa.RecordBatch]]:
        """Yield the timestamps and the matching rows of each batch."""
        user_schema = RAW_SCHEMA if self._topic.schema is None else self._topic.schema
        for batch in filter(len, self._topic.reader.read(slices, user_schema, METADATA, _BATCH_BYTES)):
            metadata = dict(zip(METADATA, batch.columns[len(user_schema) :], strict=True))
            columns = [*batch.columns[: len(user_schema)], metadata["_key"], metadata["_headers"]]
            mask = _any_contains(columns, len(batch), self._text, self._ignore_case)
            if self._displayed is not None:
                mask = functools.reduce(pc.or_, self._mark_displayed(self._displayed, batch, metadata), mask)
            yield metadata["_timestamp"].cast(pa.int64()), batch.filter(mask)

    def _mark_displayed(
        self, displayed: DisplayedText, batch: pa.RecordBatch, metadata: Mapping[str, pa.Array]
    ) -> Iterator[pa.Array]:
        """Yield a mask for each column of the console's table."""
        yield displayed.in_record_times(metadata["_timestamp"])
        yield displayed.in_keys(metadata["_key"])
        yield displayed.in_headers(metadata["_headers"])
        if self._topic.key:
            yield displayed.in_changes(pc.fill_null(batch[DELETED], False))
        if self._decode is None:
            yield from map(displayed.in_values, batch.columns[: -len(METADATA)])
        else:
            records = self._records(batch)
            decoded_values = dict(self._decode(records))
            values = (decoded_values.get(index, record.value) for index, record in enumerate(records))
            yield displayed.in_texts(map(format_value, values))

    def _records(self, rows: pa.RecordBatch) -> list[Record]:
        return list(to_records(self._topic.name, rows, self._topic.schema is None))


def _any_contains(columns: list[pa.Array], rows: int, text: str, ignore_case: bool) -> pa.Array:
    return functools.reduce(pc.or_, (_contains(array, text, ignore_case) for array in columns), pa.repeat(False, rows))


def _contains(column: pa.Array, text: str, ignore_case: bool) -> pa.Array:
    """Mark the values that contain the text at any depth. Map keys count, but the names of fields do not."""
    kind = column.type
    if pa.types.is_struct(kind):
        return _any_contains(column.flatten(), len(column), text, ignore_case)
    if pa.types.is_map(kind):
        return _contains(column.cast(pa.list_(pa.struct([kind.key_field, kind.item_field]))), text, ignore_case)
    if pa.types.is_nested(kind):
        # A list matches if the running count of matching elements grows between its start and its end.
        matches = _contains(column.flatten(), text, ignore_case).cast(pa.int64())
        match_counts = pa.concat_arrays([pa.array([0]), pc.cumulative_sum(matches)])
        lengths = pc.fill_null(pc.list_value_length(column), 0)
        list_ends = pc.cumulative_sum(lengths)
        return pc.greater(match_counts.take(list_ends), match_counts.take(pc.subtract(list_ends, lengths)))
    # Arrow would fold the case of binary values as Latin-1. Viewed as text, their invalid bytes just match nothing.
    column = column.view(pa.string()) if pa.types.is_binary(kind) else column.cast(pa.string())
    return pc.fill_null(pc.match_substring(column, text, ignore_case=ignore_case), False)
