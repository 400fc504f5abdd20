"""Converts between the records of a large Kafka batch and Arrow arrays, with array operations instead of loops.

The results equal those of the loops in `records.py`, which are faster for small batches and report malformed ones.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.headers import null_headers
from jjq.columns.schema import HEADERS

type Numbers = np.ndarray[Any, np.dtype[np.int64]]

_MAX_HEADERS = 32  # of one record; each takes a pass over the batch
# Arrow scalars for the empty byte string and for one zero byte. They are built from buffers because pa.scalar()
# imports pandas, which would slow the broker's start.
_EMPTY, _ZERO = pa.Array.from_buffers(
    pa.binary(), 2, [None, pa.py_buffer(np.array([0, 0, 1], np.int32)), pa.py_buffer(b"\0")]
)


class RecordColumns(NamedTuple):
    """Records as arrays. Timestamps are int64 milliseconds."""

    timestamps: pa.Array
    keys: pa.Array
    values: pa.Array
    headers: pa.Array


class RecordRun(NamedTuple):
    """The records of one Kafka batch. Timestamps are in milliseconds."""

    records: int
    first_ts: int
    max_ts: int
    data: memoryview


def encode(columns: RecordColumns, append_time: bool, max_bytes: int, overhead: int) -> Iterator[RecordRun]:
    """Encode as many records as fit `max_bytes`, but at least one, and return them as runs.

    A run has the records of one Kafka batch, whose header takes `overhead` bytes. With `append_time`, each change of
    the timestamp starts another run.
    """
    timestamps = _view_as_int64(columns.timestamps)
    rows = len(columns.timestamps)
    is_first = np.zeros(rows, bool)
    is_first[0] = True
    if append_time:
        is_first[1:] = timestamps[1:] != timestamps[:-1]
    run_starts = np.flatnonzero(is_first)
    run_numbers = is_first.cumsum()
    first_rows = run_starts[run_numbers - 1]
    # A record has its size, unused attributes, its timestamp and offset relative to its run, key, value and headers.
    head = _encode_varints(np.zeros(rows, np.int64), timestamps - timestamps[first_rows], np.arange(rows) - first_rows)
    fields = [head, *_with_lengths(columns.keys), *_with_lengths(columns.values), _encode_headers(columns.headers)]
    sizes = sum(1 if field is _ZERO else np.maximum(_lengths(field), 0) for field in fields)
    records = _join_per_row(_encode_varints(np.asarray(sizes)), *fields)
    record_bounds = np.frombuffer(records.buffers()[1], np.int32, rows + 1)
    fitting_count = int(np.searchsorted(record_bounds[1:] + overhead * run_numbers, max_bytes, "right"))
    count = max(1, fitting_count)
    run_starts = run_starts[run_starts < count]
    data = memoryview(records.buffers()[2])
    run_bounds = np.append(run_starts, count)
    max_timestamps = np.maximum.reduceat(timestamps[:count], run_starts).tolist()
    byte_bounds = record_bounds[run_bounds].tolist()
    run_bodies = (data[start:end] for start, end in itertools.pairwise(byte_bounds))
    return map(
        RecordRun,
        np.diff(run_bounds).tolist(),
        timestamps[run_starts].tolist(),
        max_timestamps,
        run_bodies,
        strict=False,
    )


def to_milliseconds(timestamps: pa.Array) -> pa.Array:
    """Round timestamps in microseconds down."""
    buffer = pa.py_buffer(_view_as_int64(timestamps) // 1000)  # pa.array would import pandas
    return pa.Array.from_buffers(pa.int64(), len(timestamps), [None, buffer])


def _view_as_int64(column: pa.Array) -> Numbers:
    return np.frombuffer(column.buffers()[1], np.int64, len(column), 8 * column.offset)


def _lengths(column: pa.Array) -> Numbers:
    """The length of each binary value or list, or -1 for null."""
    value_offsets = np.frombuffer(column.buffers()[1], np.int32, len(column) + 1, 4 * column.offset)
    lengths = np.diff(value_offsets).astype(np.int64)
    if column.null_count:
        lengths[column.is_null().to_numpy(zero_copy_only=False)] = -1
    return lengths


def _with_lengths(column: pa.Array) -> tuple[pa.Array, pa.Array]:
    return _encode_varints(_lengths(column)), column


def _join_per_row(*columns: Any) -> pa.Array:
    return pc.binary_join_element_wise(*columns, _EMPTY, null_handling="replace")


def _encode_varints(*fields: Numbers) -> pa.Array:
    """Return a binary array in which each row has the concatenated zigzag varints of its `fields`.

    Each pass computes the next byte of all rows' varints, with a mask of the rows that need that byte. The unneeded
    bytes are dropped at the end.
    """
    columns = []
    byte_masks = []
    for numbers in fields:
        remaining_bits = (numbers << 1 ^ numbers >> 63).view(np.uint64)
        has_byte = np.ones(len(numbers), bool)
        while has_byte.any():
            byte_masks.append(has_byte)
            has_byte = remaining_bits >= 0x80
            columns.append(remaining_bits.astype(np.uint8) & 0x7F | has_byte.view(np.uint8) << 7)
            remaining_bits = remaining_bits >> np.uint64(7)
    offsets = np.zeros(len(fields[0]) + 1, np.int32)
    np.cumsum(np.add.reduce(byte_masks, dtype=np.int32), out=offsets[1:])
    data = np.stack(columns, axis=1).ravel()
    if offsets[-1] < len(data):
        data = data[np.stack(byte_masks, axis=1).ravel()]
    return pa.Array.from_buffers(pa.binary(), len(offsets) - 1, [None, pa.py_buffer(offsets), pa.py_buffer(data)])


def _encode_headers(column: pa.ListArray) -> pa.Array | pa.Scalar:
    """Encode each record's header count and headers. If no record has headers, return one zero byte as a scalar."""
    if column.null_count == len(column) or not len(pairs := column.flatten()):
        return _ZERO
    counts = np.maximum(_lengths(column), 0)
    names, values = pairs.flatten()
    encoded_pairs = _join_per_row(*_with_lengths(names.view(pa.binary())), *_with_lengths(values))
    # A record's encoded headers are adjacent, so keeping only the offsets at record boundaries joins them.
    offsets = np.frombuffer(encoded_pairs.buffers()[1], np.int32, len(encoded_pairs) + 1)[np.append(0, counts.cumsum())]
    row_headers = pa.Array.from_buffers(
        pa.binary(), len(column), [None, pa.py_buffer(offsets), encoded_pairs.buffers()[2]]
    )
    return _join_per_row(_encode_varints(counts), row_headers)


class _ByteRanges(NamedTuple):
    start: Numbers
    end: Numbers
    is_null: np.ndarray[Any, Any]


def decode(batches: Sequence[tuple[bytes, int, int]], take_headers: Callable[[int], None]) -> RecordColumns | None:
    """Decode batches together, given their data, record counts and first timestamps.

    Each step reads one field of all records: size, timestamp delta, offset delta, key, value, and then the headers.
    Returns None if any record is malformed or unusual; the caller then decodes record by record. `take_headers` is
    given the number of headers before they are built.
    """
    bodies, batch_rows, first_times = zip(*batches, strict=True)
    data = b"".join(bodies)
    count = sum(batch_rows)
    batch_end_rows = np.cumsum(batch_rows)
    try:
        byte_array = np.frombuffer(data, np.uint8)
        bounds = _find_record_bounds(data, count)
        size, positions = _read_varints(byte_array, bounds[:-1])
        batch_sizes_differ = bounds[batch_end_rows].tolist() != list(itertools.accumulate(map(len, bodies)))
        if batch_sizes_differ:
            return None
        # Arrow's binary offsets have 32 bits, and each record must end where the next begins.
        if len(byte_array) >= 1 << 31 or (positions + size != bounds[1:]).any():
            return None
        delta, positions = _read_varints(byte_array, positions + 1)  # after the unused attributes
        index, positions = _read_varints(byte_array, positions)
        keys = _read_byte_ranges(byte_array, positions)
        values = _read_byte_ranges(byte_array, keys.end)
        header_counts, positions = _read_varints(byte_array, values.end)
        # Offset deltas restart in each batch. With the batch's first row added, they must count up from 0.
        index += np.repeat(batch_end_rows - batch_rows, batch_rows)
        if (index != np.arange(count)).any() or not 0 <= header_counts.min() <= header_counts.max() <= _MAX_HEADERS:
            return None
        # Timestamps must not overflow int64, and each header needs at least two bytes of its record.
        if max(map(abs, first_times)) >> 62 or (positions + 2 * header_counts > bounds[1:]).any():
            return None
        header_offsets = np.append(0, header_counts.cumsum())
        take_headers(int(header_offsets[-1]))
        # The axes are (name, value), (start, end, is_null), and the header's index.
        ranges = np.empty((2, 3, header_offsets[-1]), np.int64)
        for number in range(header_counts.max()):
            rows = np.flatnonzero(header_counts > number)
            name = _read_byte_ranges(byte_array, positions[rows])
            value = _read_byte_ranges(byte_array, name.end)
            ranges[:, :, header_offsets[rows] + number], positions[rows] = (name, value), value.end
        has_wrong_end_or_null_name = (positions != bounds[1:]).any() or ranges[0, 2].any()
        if has_wrong_end_or_null_name:
            return None
        buffer = pa.py_buffer(data)
        headers = null_headers(count)
        if header_offsets[-1]:
            names, contents = (_gather_bytes(buffer, _ByteRanges(start, end, null > 0)) for start, end, null in ranges)
            pairs = pa.StructArray.from_arrays([names.cast(pa.string()), contents], fields=list(HEADERS.value_type))
            headers = pa.ListArray.from_arrays(
                header_offsets.astype(np.int32), pairs, HEADERS, mask=pa.array(header_counts == 0)
            )
        return RecordColumns(
            pa.array(np.repeat(first_times, batch_rows) + delta),
            _gather_bytes(buffer, keys),
            _gather_bytes(buffer, values),
            headers,
        )
    except IndexError, ValueError:  # which includes a name that is not UTF-8
        return None


def _find_record_bounds(data: bytes, count: int) -> Numbers:
    """Return the start of each record, and the end of the last record.

    A record begins with its length as a zigzag varint, of which up to three bytes are decoded inline for speed. The
    lengths may be invalid, so the caller checks them.
    """
    position = 0
    bounds = [0] * (count + 1)
    for index in range(1, count + 1):
        if (low_byte := data[position]) < 0x80:
            position += 1 + (low_byte >> 1)
        elif (middle_byte := data[position + 1]) < 0x80:
            position += 2 + (low_byte - 0x80 >> 1) + (middle_byte << 6)
        else:
            position += 3 + (low_byte - 0x80 >> 1) + (middle_byte - 0x80 << 6) + (data[position + 2] << 13)
        bounds[index] = position
    return np.array(bounds, np.int64)


def _read_varints(byte_array: np.ndarray[Any, Any], positions: Numbers) -> tuple[Numbers, Numbers]:
    """Decode the zigzag varints at these positions, and return their values and the positions after them.

    Each pass reads one more byte of every varint. `has_more` is 0 for a finished varint, which masks its byte.
    """
    byte = byte_array[positions].astype(np.int64)
    value = byte & 0x7F
    positions = positions + 1
    shift = 7
    while (has_more := byte >> 7).any():
        if shift > 49:
            raise ValueError("a varint is unusually long")
        byte = byte_array.take(positions, mode="clip") * has_more
        value = value | (byte & 0x7F) << shift
        positions = positions + has_more
        shift = shift + 7
    return value >> 1 ^ -(value & 1), positions


def _read_byte_ranges(byte_array: np.ndarray[Any, Any], positions: Numbers) -> _ByteRanges:
    size, positions = _read_varints(byte_array, positions)
    if size.min() < -1:
        raise ValueError("a length is negative")
    return _ByteRanges(positions, positions + np.maximum(size, 0), size < 0)


def _gather_bytes(buffer: pa.Buffer, ranges: _ByteRanges) -> pa.Array:
    """Copy the byte ranges of a buffer into a binary array.

    Ascending ranges and the gaps between them form an array without a copy, from which `take` picks the ranges.
    """
    rows = len(ranges.start)
    if ranges.is_null.all():
        return pa.nulls(rows, pa.binary())
    bounds = np.stack([ranges.start, ranges.end], axis=1).astype(np.int32)
    values_and_gaps = pa.Array.from_buffers(pa.binary(), 2 * rows - 1, [None, pa.py_buffer(bounds.ravel()), buffer])
    return values_and_gaps.take(
        pa.array(np.arange(0, 2 * rows, 2), mask=ranges.is_null if ranges.is_null.any() else None)
    )
