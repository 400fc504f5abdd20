"""Support for Arrow's view types, which Polars uses for all text and bytes.

Before version 24, pyarrow cannot compute `nbytes` of a view. It also cannot decode a dictionary of views.
"""

from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc


def is_view(kind: pa.DataType) -> bool:
    return bool(pa.types.is_string_view(kind) or pa.types.is_binary_view(kind))


def without_views(kind: pa.DataType) -> pa.DataType:
    """The type with string and binary views, at any depth, replaced by large_string and large_binary."""
    if is_view(kind):
        return pa.large_string() if pa.types.is_string_view(kind) else pa.large_binary()
    if pa.types.is_dictionary(kind):
        return pa.dictionary(kind.index_type, without_views(kind.value_type), kind.ordered)
    fields = [field.with_type(without_views(field.type)) for field in map(kind.field, range(kind.num_fields))]
    if pa.types.is_struct(kind):
        return pa.struct(fields)
    if pa.types.is_map(kind):
        return pa.map_(*fields[0].type, keys_sorted=kind.keys_sorted)
    if pa.types.is_large_list(kind):
        return pa.large_list(fields[0])
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(fields[0], kind.list_size)
    return pa.list_(fields[0]) if pa.types.is_list(kind) else kind


def materialize(column: Any) -> Any:
    """A validated column with the same values and no string or binary views."""
    kind = without_views(column.type)
    return column if kind == column.type else column.cast(kind)


def view_lengths(column: pa.Array) -> pa.Array:
    """The length of each value, 0 for null. A view has four 32-bit words, and the first is the length."""
    views = column.buffers()[1]
    end = column.offset + len(column)
    if views is None or not len(column):
        return pa.array([], pa.int64())
    words = pa.Array.from_buffers(pa.int32(), 4 * end, [None, views])
    lengths = pc.list_element(pa.FixedSizeListArray.from_arrays(words, 4)[column.offset :], 0)
    return pc.if_else(column.is_valid(), lengths, 0).cast(pa.int64())


def buffer_bytes(data: Any) -> int:
    """`nbytes` of an array, batch or table; the size of its whole buffers if pyarrow cannot compute that."""
    try:
        return int(data.nbytes)
    except pa.ArrowTypeError:
        return int(data.get_total_buffer_size())


def value_bytes(column: Any) -> int:
    """The size of a validated column, with views counted as the values that they refer to.

    Buffer sizes would mislead: a slice keeps all buffers, and many views may share one value.
    """
    kind = column.type
    if without_views(kind) == kind:
        return buffer_bytes(column)
    if isinstance(column, pa.ChunkedArray):
        return sum(map(value_bytes, column.chunks))
    if pa.types.is_dictionary(kind):
        return buffer_bytes(column.indices) + value_bytes(column.dictionary)
    if pa.types.is_struct(kind):
        return sum(value_bytes(column.field(i)) for i in range(kind.num_fields))
    if not len(column):
        return 0
    offset_bytes = 4 * len(column)
    if is_view(kind):
        return offset_bytes + int(pc.sum(view_lengths(column)).as_py())
    if pa.types.is_fixed_size_list(kind):
        return offset_bytes + value_bytes(column.flatten())
    return offset_bytes + value_bytes(column.values[column.offsets[0].as_py() : column.offsets[-1].as_py()])
