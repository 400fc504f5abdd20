"""Validation of untrusted Arrow batches."""

from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from jjq.api.topic import Topic
from jjq.columns.frames import is_variable_width, longest_value_bytes
from jjq.columns.schema import MAX_COLUMNS, NO_LIST_VIEWS, RAW_SCHEMA, match_names
from jjq.columns.views import buffer_bytes, is_view, view_lengths
from jjq.errors import InvalidArgument
from jjq.server.operations.limits import check_limit

_METADATA_COLUMNS = 3  # key, headers and timestamp
_ROW_BYTES = 16  # minimum metadata per row
_MAX_BYTES = 1 << 30  # memory limit per batch, unless the topic allows more


def check_batch(batch: pa.RecordBatch, max_record_bytes: int, max_request_bytes: int) -> int:
    """Check that a batch is valid Arrow and within the broker's limits, even with dictionaries and views expanded.

    Returns its expanded size. Sizes are checked last, because computing them follows the batch's offsets.
    """
    if batch.num_columns > MAX_COLUMNS + _METADATA_COLUMNS:
        raise InvalidArgument(f"the batch has {batch.num_columns:,} columns; the limit is {MAX_COLUMNS:,}")
    try:
        batch.validate(full=True)
    except pa.ArrowInvalid as error:
        raise InvalidArgument(f"the batch is damaged: {error}; send it again") from error
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        values = column.dictionary if pa.types.is_dictionary(column.type) else column
        if buffer_bytes(values) > max_record_bytes:
            check_limit(f"a value of column {name!r}", _max_length(values), max_record_bytes, "max_record_bytes")
    size: int = max(buffer_bytes(batch), batch.num_rows, sum(map(_plain_bytes, batch.columns)))
    check_limit("the batch", size, max_request_bytes, "max_request_bytes")
    return size


def check_rows(topic: Topic, batch: pa.RecordBatch | pa.Table) -> None:
    """Check the size of a validated batch after widening its types and filling missing columns with nulls."""
    size = batch.num_rows * _ROW_BYTES
    user_schema = RAW_SCHEMA if topic.schema is None else topic.schema
    indexes = {name: i for i, name in enumerate(match_names(batch.schema.names, user_schema.names))}
    for field in user_schema:
        i = indexes.get(field.name, -1)
        size += batch.num_rows * _null_bytes(field.type) if i < 0 else _cast_bytes(batch.column(i), field.type)
    topic.check_size(size, max(topic.config.max_batch_bytes, _MAX_BYTES), "the batch")


def _max_length(column: Any) -> int:
    return int(pc.max(view_lengths(column)).as_py() or 0) if is_view(column.type) else longest_value_bytes(column)


def _plain_bytes(column: Any) -> int:
    """Return a column's expanded size, counting at least one byte per value."""
    kind = column.type
    is_ = pa.types
    count = len(column)
    if isinstance(kind, pa.BaseExtensionType):
        return _plain_bytes(column.storage)
    if is_.is_dictionary(kind):
        return count + _dictionary_bytes(column)
    if is_view(kind):
        return count + int(pc.sum(view_lengths(column)).as_py() or 0)
    if is_.is_list_view(kind) or is_.is_large_list_view(kind):
        raise InvalidArgument(NO_LIST_VIEWS)
    if isinstance(column, (pa.ListArray, pa.LargeListArray, pa.FixedSizeListArray)):  # a map is a list too
        return max(buffer_bytes(column), count + _plain_bytes(column.values))
    if is_.is_struct(kind):
        return count + sum(_plain_bytes(column.field(i)) for i in range(kind.num_fields))
    return max(count, buffer_bytes(column))


def _dictionary_bytes(column: Any) -> int:
    values = column.dictionary
    kind = values.type
    if is_variable_width(kind) or is_view(kind):
        lengths = view_lengths(values) if is_view(kind) else pc.binary_length(values)
        return int(pc.sum(lengths.take(column.indices).cast(pa.int64())).as_py() or 0)
    is_ = pa.types
    if not any(test(kind) for test in (is_.is_primitive, is_.is_decimal, is_.is_fixed_size_binary, is_.is_null)):
        raise InvalidArgument(f"a dictionary of {kind} is not supported; cast the column to {kind}")
    return len(column) * _null_bytes(kind)


def _null_bytes(kind: pa.DataType) -> int:
    """Return the bytes that a null of this type occupies."""
    if pa.types.is_struct(kind):
        return 1 + sum(_null_bytes(field.type) for field in kind)
    try:
        return (int(kind.bit_width) + 7) // 8
    except ValueError:
        return 4  # a string or list offset


def _cast_bytes(column: Any, kind: pa.DataType) -> int:
    """Return an upper bound on a column's size after a cast to the type `kind`, excluding string data."""
    count = len(column)
    chunks = getattr(column, "chunks", None)
    is_ = pa.types
    if chunks is not None:
        return sum(_cast_bytes(chunk, kind) for chunk in chunks)
    if is_.is_struct(kind) and is_.is_struct(column.type):
        by_name = {name: i for i, name in enumerate(match_names(column.type.names, kind.names))}
        fields = [(by_name.get(field.name), field.type) for field in kind]
        return sum(
            count * _null_bytes(type_) if i is None else _cast_bytes(column.field(i), type_) for i, type_ in fields
        )
    is_list_or_map = is_.is_nested(kind) and not is_.is_struct(kind) and hasattr(column, "values")
    if is_list_or_map:
        # Each row has a four-byte offset in addition to its elements.
        return count * 4 + _cast_bytes(column.values, kind.field(0).type)
    return count * _null_bytes(kind)
