"""Checks pushed records against a topic's schema and limits, and builds the request that appends them."""

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from types import NoneType
from typing import Any

import pyarrow as pa

from jjq.access.topic_state import Timestamp, TopicState
from jjq.columns.frames import longest_value_bytes
from jjq.columns.headers import headers_array, headers_size, null_headers
from jjq.columns.json_bulk import parse_objects
from jjq.columns.json_rows import JsonRow, rows_from_json
from jjq.columns.row_format import CheckedRow, RowFormat
from jjq.columns.rows import rows_to_columns
from jjq.columns.schema import RAW_PUSHED_SCHEMA, physical_schema_of
from jjq.errors import SchemaMismatch
from jjq.format.requests import OVERHEAD_BYTES, TEMPLATE_ROWS, Append, batch_for, keys_of
from jjq.format.row_codec import FEW_ROWS

_MAX_MESSAGE_BYTES = (1 << 31) - (1 << 20)  # per message, since Arrow offsets have 32 bits
_SAMPLE_ROWS = 8  # used to estimate the size of a push
_LARGE_BYTES = 4 << 10
_DATA_BUFFER = 2  # in a binary array, it follows the validity and offset buffers


def _check_size_before_copy(topic: TopicState, values: Sequence[Any]) -> None:
    """Rejects an oversized batch before copying it.

    The exact check runs only if a sample looks large, since measuring small rows costs as much as copying them.
    """
    measure = _least_bytes if topic.schema is None else _least_bytes_of_rows
    step = len(values) // _SAMPLE_ROWS + 1
    sample = values[::step]
    if measure(sample) > _LARGE_BYTES * len(sample):
        topic.check_size(measure(values), _batch_limit(topic), "the batch")


def _least_bytes(values: Iterable[Any]) -> int:
    """Returns a lower bound of the values' size, which counts only bytes and text."""
    return sum([len(value) for value in values if type(value) is bytes or type(value) is str])


def _least_bytes_of_rows(rows: Iterable[Any]) -> int:
    return sum([_least_bytes(row.values()) for row in rows if type(row) is dict])


def _batch_limit(topic: TopicState) -> int:
    return min(topic.config.max_batch_bytes, _MAX_MESSAGE_BYTES)


def _plain_columns(
    values: Sequence[Any], keys: Sequence[bytes | None] | None, limit: int
) -> tuple[pa.Array, pa.Array | None, int] | None:
    """Builds the value and key arrays in one pass, and returns them with their size.

    Returns None if a record may be invalid or too large; the slow path then identifies it.
    """
    try:
        column = pa.array(values, pa.binary())
        key_column = None if keys is None else pa.array(keys, pa.binary())
    except pa.ArrowException, ValueError:
        return None
    arrays = [column] if key_column is None else [column, key_column]
    if any(isinstance(array, pa.ChunkedArray) for array in arrays):  # too large for one message
        return None
    size = sum([array.buffers()[_DATA_BUFFER].size for array in arrays])
    if size > limit and sum(map(longest_value_bytes, arrays)) > limit:
        return None
    return column, key_column, size


def single_request(
    topic: TopicState, value: Any, key: bytes | None, headers: list[Any] | None, timestamp: Timestamp
) -> Append:
    """Checks one record and builds its append request, with less overhead than `build_request`.

    `headers` is None, or a list whose only entry is the record's list of header pairs.
    """
    try:
        request = small_request(topic, value, key, headers, timestamp)
        return request or general_request(topic, value, key, headers, timestamp)
    except SchemaMismatch:
        if topic._row_format is None:
            raise
    topic._check_row(value)  # raises unless a newer schema accepts the row
    request = small_request(topic, value, key, headers, timestamp)
    return request or general_request(topic, value, key, headers, timestamp)


def small_request(
    topic: TopicState, value: Any, key: bytes | None, headers: list[Any] | None, timestamp: Timestamp
) -> Append | None:
    """`single_request` for bytes or a row that is clearly within the size limit. Returns None for any other record.

    It copies the row, and never asks the store for a newer schema.
    """
    row_format = topic._row_format
    if row_format is not None:
        value, size = row_format.check(value)
        if row_format.key_format is not None:
            key = row_format.key_format.key_of_row(value, key)
    elif type(value) is bytes:
        size = len(value)
    else:
        return None
    size += len(key or b"")
    if headers:
        size += headers_size(headers[0])
    if size > topic._record_bytes:  # a row's size is only an upper bound
        return None
    version = topic.schema_version if row_format is None else row_format.version
    stamps = topic.stamps(None if timestamp is None else [timestamp], 1)
    return Append(version, [key], [value], headers, None, stamps, size + OVERHEAD_BYTES, row_format=row_format)


def general_request(
    topic: TopicState, value: Any, key: bytes | None, headers: list[Any] | None, timestamp: Timestamp
) -> Append:
    """`single_request` for any record. It checks the exact size."""
    topic.refresh_before_rounding()
    return build_request(topic, [value], [key], headers, None if timestamp is None else [timestamp])


def with_newer_schema(request: Append, row_format: RowFormat) -> Append:
    """Converts a `small_request` for a row to a later version of its topic's schema."""
    batch = batch_for(request, physical_schema_of(row_format.schema), row_format.version)
    row, size = row_format.from_columns([batch[name] for name in row_format.schema.names])
    return replace(request, version=row_format.version, values=[row], size=request.size + size, row_format=row_format)


def first_key_of(request: Append) -> bytes | None:
    """The key of a request's first record."""
    return keys_of(request)[0]


def build_request(
    topic: TopicState,
    values: Sequence[Any],
    keys: Sequence[bytes | None] | None,
    headers: list[Any] | None,
    timestamps: Sequence[Timestamp] | None,
) -> Append:
    """Checks records and builds the request that appends them to one partition.

    `keys`, `headers` and `timestamps` each have an entry for every value, or are None.
    """
    stamps = topic.stamps(timestamps, len(values))
    limit = topic.config.max_record_bytes
    if topic.schema is not None:
        if len(values) > 1:
            _check_size_before_copy(topic, values)
        return _rows_request(topic, values, keys, headers, stamps)
    plain_columns = None
    if len(values) > TEMPLATE_ROWS:
        _check_size_before_copy(topic, values)
        if headers is None:
            plain_columns = _plain_columns(values, keys, limit)
    if plain_columns is not None:
        column, key_column, size = plain_columns
        topic.check_size(size, _batch_limit(topic), "the batch")
        return Append(topic.schema_version, key_column, column, stamps=stamps, size=size + OVERHEAD_BYTES)
    if keys is None:
        keys = [None] * len(values)
    # Use passes over the entire list, since a Python loop would cost as much as the write.
    kinds = set(map(type, values))
    if not kinds <= {bytes, NoneType}:
        values = [value if value is None else topic.plain(value) for value in values]
        kinds.add(NoneType)  # null scalars have become None
    non_null_values = filter(None, values) if NoneType in kinds else values
    size = sum(map(len, non_null_values))
    if any(keys):
        size += sum(map(len, filter(None, keys)))
    if size > limit:  # otherwise no record can exceed it
        for i, (value, key) in enumerate(zip(values, keys, strict=True)):
            subject = "the record" if len(values) == 1 else f"record {i}"
            topic.check_size(len(value or b"") + len(key or b""), limit, subject, record=i)
    if headers is not None:
        header_sizes = [headers_size(pairs or ()) for pairs in headers]
        topic.check_size(max(header_sizes), limit, "the headers of a record")
        size += sum(header_sizes)
    topic.check_size(size, _batch_limit(topic), "the batch")
    return Append(topic.schema_version, keys, values, headers, stamps=stamps, size=size + OVERHEAD_BYTES)


def _rows_request(
    topic: TopicState,
    values: Sequence[Any],
    keys: Sequence[bytes | None] | None,
    headers: list[Any] | None,
    stamps: list[int] | None,
) -> Append:
    """Builds the append request for rows of a topic with a schema.

    A few small rows stay Python values, which is faster. Other rows are converted to Arrow columns.
    """
    row_format = topic._row_format
    if row_format is not None and 0 < len(values) <= FEW_ROWS:
        with contextlib.suppress(SchemaMismatch):  # the conversion below names the record, or finds a newer schema
            rows = _as_rows(values, row_format)
            if rows:
                checked_rows = list(map(row_format.check, rows))
                small_request = checked_request(row_format, checked_rows, keys, headers, stamps)
                if small_request.size <= topic._record_bytes:
                    return small_request

    def build_columns() -> tuple[list[Any], RowFormat]:
        row_format = topic._row_format
        assert row_format is not None
        return rows_to_columns(values, row_format.schema), row_format

    columns, used_format = topic.retry_schema(build_columns)
    key_column = None if keys is None else pa.array(keys, pa.binary())
    header_column = None if headers is None else headers_array(headers)
    return _columns_request(topic, used_format, columns, key_column, header_column, stamps)


def _as_rows(values: Sequence[Any], row_format: RowFormat) -> Sequence[Any] | None:
    """Returns the values as rows for `RowFormat.check`, or None if they should be converted to columns instead."""
    if type(values[0]) is JsonRow:
        if sum(map(len, values)) > row_format.max_small_bytes:
            return None
        return rows_from_json(values, row_format.types)
    if len(values) == 1:
        return values
    _, first_row_bytes = row_format.check(values[0])
    is_small = len(values) * first_row_bytes <= row_format.max_small_bytes
    return values if is_small else None


def checked_request(
    row_format: RowFormat,
    checked_rows: Sequence[tuple[CheckedRow, int]],
    keys: Sequence[bytes | None] | None,
    headers: list[Any] | None,
    stamps: list[int] | None,
) -> Append:
    """Builds an append request from the (row, size) pairs that `RowFormat.check` has returned.

    The request's size is an upper bound. The caller must compare it with the topic's limits.
    """
    rows, sizes = zip(*checked_rows, strict=True)
    if row_format.key_format is not None:
        given_keys = keys or [None] * len(rows)
        keys = list(map(row_format.key_format.key_of_row, rows, given_keys, strict=False))
    key_bytes = sum(map(len, filter(None, keys or ())))
    header_bytes = sum(map(headers_size, filter(None, headers or ())))
    size = sum(sizes) + key_bytes + header_bytes
    return Append(row_format.version, keys, rows, headers, None, stamps, size + OVERHEAD_BYTES, row_format=row_format)


def _columns_request(
    topic: TopicState,
    row_format: RowFormat,
    columns: list[Any],
    keys: pa.Array | None,
    headers: pa.Array | None,
    stamps: list[int] | None,
) -> Append:
    """Checks the size of rows that are already in the topic's Arrow columns, and builds their request."""
    rows = len(columns[0])
    limit = topic.config.max_record_bytes
    size = sum([column.get_total_buffer_size() for column in columns])  # a fast upper bound of `nbytes`
    batch_limit = _batch_limit(topic)
    if size > batch_limit:
        topic.check_size(sum([column.nbytes for column in columns]), batch_limit, "the batch")
    if row_format.key_format is not None:
        keys, columns = row_format.key_format.apply(columns, keys)
    if keys is None:
        keys = pa.nulls(rows, pa.binary())
    if headers is None:
        headers = null_headers(rows)
    batch = pa.RecordBatch.from_arrays([keys, headers, *columns], schema=row_format.pushed_schema)
    size = batch.get_total_buffer_size()
    if size > limit:  # otherwise no record can exceed it
        topic.check_records([column for column in batch.columns if column.null_count < rows], limit)
    return Append(row_format.version, batch=batch, stamps=stamps, size=size + OVERHEAD_BYTES)


def array_request(topic: TopicState, values: pa.Array, keys: pa.Array, headers: pa.Array) -> Append | None:
    """Builds an append request from Arrow arrays of binary values, binary keys and headers.

    If the topic has a schema, each value is a JSON object. The caller sets any producer timestamps. Returns None if a
    record may be invalid or too large; the caller must then use `build_request`, whose checks are exact.
    """
    row_format = topic._row_format
    if row_format is not None:
        columns = parse_objects(values, row_format.schema)
        if columns is None:
            return None
        return _columns_request(topic, row_format, columns, keys, headers, stamps=None)
    batch = pa.RecordBatch.from_arrays([keys, headers, values], schema=RAW_PUSHED_SCHEMA)
    size = batch.get_total_buffer_size()
    limit = topic.config.max_record_bytes
    if size > _batch_limit(topic):
        return None
    may_exceed_record_limit = size > limit and (
        longest_value_bytes(keys) + longest_value_bytes(values) > limit or headers.get_total_buffer_size() > limit
    )
    if may_exceed_record_limit:
        return None
    return Append(topic.schema_version, batch=batch, size=size + OVERHEAD_BYTES)
