"""Converts between the records of a large Kafka batch and Arrow arrays, with array operations instead of loops.

The results equal those of the loops in `records.py`, which are faster for small batches and report malformed ones.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.headers import null_headers
from jjq.columns.schema import HEADERS

Numbers = np.ndarray[Any, np.dtype[np.int64]]

_MAX_HEADERS = 32  # of one record; each takes a pass over the batch
# Arrow scalars for the empty byte string and for one zero byte. They are built from buffers because pa.scalar()
# imports pandas, which would slow the broker's start.
_EMPTY, _ZERO = pa.Array.from_buffers(
    pa.binary(), 2, [None, pa.py_buffer(np.array([0, 0, 1], np.int32)), pa.py_buffer(b"\0")]
)


class Columns(NamedTuple):
    """Records as arrays. Timestamps are int64 milliseconds."""

    timestamps: pa.Array
    keys: pa.Array
    values: pa.Array
    headers: pa.Array


class Run(NamedTuple):
    """The records of one Kafka batch. Timestamps are in milliseconds."""

    records: int
    first_ts: int
    max_ts: int
    data: memoryview


def encode(columns: Columns, append_time: bool, max_bytes: int, overhead: int) -> Iterator[Run]:
    """Encode as many records as fit `max_bytes`, but at least one. Each run costs `overhead` bytes.

    With `append_time`, each change of the timestamp starts another run.
    """
    timestamps = _numbers(columns.timestamps)
    rows = len(columns.timestamps)
    is_first = np.zeros(rows, bool)
    is_first[0] = True
    if append_time:
        is_first[1:] = timestamps[1:] != timestamps[:-1]
    starts = np.flatnonzero(is_first)
    runs = is_first.cumsum()
    firsts = starts[runs - 1]
    head = _varints(np.zeros(rows, np.int64), timestamps - timestamps[firsts], np.arange(rows) - firsts)
    parts = [head, *_sized(columns.keys), *_sized(columns.values), _encode_headers(columns.headers)]
    sizes = sum(1 if part is _ZERO else np.maximum(_lengths(part), 0) for part in parts)
    records = _join(_varints(np.asarray(sizes)), *parts)
    ends = np.frombuffer(records.buffers()[1], np.int32, rows + 1)
    count = max(1, int(np.searchsorted(ends[1:] + overhead * runs, max_bytes, "right")))
    starts = starts[starts < count]
    data = memoryview(records.buffers()[2])
    bounds = np.append(starts, count)
    highest = np.maximum.reduceat(timestamps[:count], starts).tolist()
    at = ends[bounds].tolist()
    pieces = (data[start:end] for start, end in itertools.pairwise(at))
    return map(Run, np.diff(bounds).tolist(), timestamps[starts].tolist(), highest, pieces)


def milliseconds(timestamps: pa.Array) -> pa.Array:
    """Round timestamps in microseconds down."""
    rounded = pa.py_buffer(_numbers(timestamps) // 1000)  # pa.array would import pandas
    return pa.Array.from_buffers(pa.int64(), len(timestamps), [None, rounded])


def _numbers(column: pa.Array) -> Numbers:
    return np.frombuffer(column.buffers()[1], np.int64, len(column), 8 * column.offset)


def _lengths(column: pa.Array) -> Numbers:
    """The length of each binary value or list, or -1 for null."""
    ends = np.frombuffer(column.buffers()[1], np.int32, len(column) + 1, 4 * column.offset)
    lengths = np.diff(ends).astype(np.int64)
    if column.null_count:
        lengths[column.is_null().to_numpy(zero_copy_only=False)] = -1
    return lengths


def _sized(column: pa.Array) -> tuple[pa.Array, pa.Array]:
    return _varints(_lengths(column)), column


def _join(*parts: Any) -> pa.Array:
    return pc.binary_join_element_wise(*parts, _EMPTY, null_handling="replace")


def _varints(*fields: Numbers) -> pa.Array:
    """For each row, the zigzag varints of its fields."""
    columns = []
    present = []
    for numbers in fields:
        rest = (numbers << 1 ^ numbers >> 63).view(np.uint64)
        has = np.ones(len(numbers), bool)
        while has.any():
            present.append(has)
            has = rest >= 0x80
            columns.append(rest.astype(np.uint8) & 0x7F | has.view(np.uint8) << 7)
            rest = rest >> np.uint64(7)
    ends = np.zeros(len(fields[0]) + 1, np.int32)
    np.cumsum(np.add.reduce(present, dtype=np.int32), out=ends[1:])
    data = np.stack(columns, axis=1).ravel()
    if ends[-1] < len(data):
        data = data[np.stack(present, axis=1).ravel()]
    return pa.Array.from_buffers(pa.binary(), len(ends) - 1, [None, pa.py_buffer(ends), pa.py_buffer(data)])


def _encode_headers(column: pa.ListArray) -> pa.Array | pa.Scalar:
    if column.null_count == len(column) or not len(pairs := column.flatten()):
        return _ZERO
    counts = np.maximum(_lengths(column), 0)
    names, values = pairs.flatten()
    encoded = _join(*_sized(names.view(pa.binary())), *_sized(values))
    # A record's headers are adjacent, so other offsets into the same bytes join them.
    ends = np.frombuffer(encoded.buffers()[1], np.int32, len(encoded) + 1)[np.append(0, counts.cumsum())]
    joined = pa.Array.from_buffers(pa.binary(), len(column), [None, pa.py_buffer(ends), encoded.buffers()[2]])
    return _join(_varints(counts), joined)


class _Span(NamedTuple):
    start: Numbers
    end: Numbers
    is_null: np.ndarray[Any, Any]


def decode(batches: Sequence[tuple[bytes, int, int]], take_headers: Callable[[int], None]) -> Columns | None:
    """Decode batches together, given their data, record counts and first timestamps.

    Returns None if any record is malformed or unusual.
    `take_headers` is given the number of headers before they are built.
    """
    bodies, sizes, first_times = zip(*batches, strict=True)
    data = b"".join(bodies)
    count = sum(sizes)
    stops = np.cumsum(sizes)
    try:
        raw = np.frombuffer(data, np.uint8)
        bounds = _bounds(data, count)
        size, at = _varint(raw, bounds[:-1])
        if bounds[stops].tolist() != list(itertools.accumulate(map(len, bodies))):
            return None
        if len(raw) >= 1 << 31 or (at + size != bounds[1:]).any():
            return None
        delta, at = _varint(raw, at + 1)  # after the unused attributes
        index, at = _varint(raw, at)
        keys = _span(raw, at)
        values = _span(raw, keys.end)
        counts, at = _varint(raw, values.end)
        index += np.repeat(stops - sizes, sizes)
        if (index != np.arange(count)).any() or not 0 <= counts.min() <= counts.max() <= _MAX_HEADERS:
            return None
        if max(map(abs, first_times)) >> 62 or (at + 2 * counts > bounds[1:]).any():
            return None
        ends = np.append(0, counts.cumsum())
        take_headers(int(ends[-1]))
        spans = np.empty((2, 3, ends[-1]), np.int64)  # of each header's name and value
        for number in range(counts.max()):
            rows = np.flatnonzero(counts > number)
            name = _span(raw, at[rows])
            value = _span(raw, name.end)
            spans[:, :, ends[rows] + number], at[rows] = (name, value), value.end
        if (at != bounds[1:]).any() or spans[0, 2].any():
            return None
        buffer = pa.py_buffer(data)
        headers = null_headers(count)
        if ends[-1]:
            names, contents = (_gather(buffer, _Span(start, end, null > 0)) for start, end, null in spans)
            pairs = pa.StructArray.from_arrays([names.cast(pa.string()), contents], fields=list(HEADERS.value_type))
            headers = pa.ListArray.from_arrays(ends.astype(np.int32), pairs, HEADERS, mask=pa.array(counts == 0))
        return Columns(
            pa.array(np.repeat(first_times, sizes) + delta), _gather(buffer, keys), _gather(buffer, values), headers
        )
    except (IndexError, ValueError):  # which includes a name that is not UTF-8
        return None


def _bounds(data: bytes, count: int) -> Numbers:
    """The start of each record, and the end of the last. The caller checks the lengths, which may be invalid."""
    at = 0
    found = [0] * (count + 1)
    for index in range(1, count + 1):
        if (low := data[at]) < 0x80:
            at += 1 + (low >> 1)
        elif (middle := data[at + 1]) < 0x80:
            at += 2 + (low - 0x80 >> 1) + (middle << 6)
        else:
            at += 3 + (low - 0x80 >> 1) + (middle - 0x80 << 6) + (data[at + 2] << 13)
        found[index] = at
    return np.array(found, np.int64)


def _varint(raw: np.ndarray[Any, Any], at: Numbers) -> tuple[Numbers, Numbers]:
    """The zigzag varints at these positions, and the positions after them."""
    byte = raw[at].astype(np.int64)
    value = byte & 0x7F
    at = at + 1
    shift = 7
    while (more := byte >> 7).any():
        if shift > 49:
            raise ValueError("a varint is unusually long")
        byte = raw.take(at, mode="clip") * more
        value = value | (byte & 0x7F) << shift
        at = at + more
        shift = shift + 7
    return value >> 1 ^ -(value & 1), at


def _span(raw: np.ndarray[Any, Any], at: Numbers) -> _Span:
    size, at = _varint(raw, at)
    if size.min() < -1:
        raise ValueError("a length is negative")
    return _Span(at, at + np.maximum(size, 0), size < 0)


def _gather(buffer: pa.Buffer, span: _Span) -> pa.Array:
    """Ascending spans and the gaps between them form an array without a copy, from which `take` picks the spans."""
    rows = len(span.start)
    if span.is_null.all():
        return pa.nulls(rows, pa.binary())
    bounds = np.stack([span.start, span.end], axis=1).astype(np.int32)
    alternating = pa.Array.from_buffers(pa.binary(), 2 * rows - 1, [None, pa.py_buffer(bounds.ravel()), buffer])
    return alternating.take(pa.array(np.arange(0, 2 * rows, 2), mask=span.is_null if span.is_null.any() else None))
