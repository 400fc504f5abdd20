"""Turns rows of any column types into bytes or hashes, so that they can be compared as single values."""

from __future__ import annotations

from collections.abc import Iterable

import pyarrow as pa

from jjq.columns import compute as pc

_BYTES = pa.large_binary()
_ROWS = 1 << 16  # converted to Python objects at a time


def row_bytes(rows: pa.RecordBatch) -> pa.Array:
    """Return bytes that are equal only for identical rows of the same schema."""
    return _joined(map(_encoded, rows.columns))


def row_hashes(rows: pa.RecordBatch) -> pa.Array:
    """Return a 64-bit SipHash of each row. Its key differs between processes, so never store the result."""
    parts = [pa.array([], pa.int64())]
    for start in range(0, len(rows), _ROWS):
        encoded = row_bytes(rows.slice(start, _ROWS)).to_pylist()
        parts.append(pa.array(list(map(hash, encoded)), pa.int64()))
    return pa.concat_arrays(parts)


def _encoded(values: pa.Array) -> pa.Array:
    """Each value's length and bytes, so that joined values stay distinct. A null has the length -1."""
    content = _content(values)
    lengths = pc.binary_length(content).cast(pa.int32()).fill_null(-1)
    return _joined([_content(lengths), content.fill_null(_empty())])


def _content(values: pa.Array) -> pa.Array:
    kind = values.type
    if pa.types.is_struct(kind):
        content = _joined(map(_encoded, values.flatten()))
    elif pa.types.is_nested(kind):  # a list or map
        first = values.offsets[0]
        last = values.offsets[-1]
        items = _encoded(values.values[first.as_py() : last.as_py()])
        content = pc.binary_join(pa.ListArray.from_arrays(pc.subtract(values.offsets, first), items), _empty())
    elif pa.types.is_boolean(kind):
        return _content(values.cast(pa.int8()))
    elif kind in (pa.string(), pa.binary(), pa.large_string(), _BYTES):
        return values.cast(_BYTES)
    else:
        return values.view(pa.binary(kind.byte_width)).cast(_BYTES)
    return pc.if_else(values.is_valid(), content, pa.scalar(None, _BYTES))


def _joined(parts: Iterable[pa.Array]) -> pa.Array:
    return pc.binary_join_element_wise(*parts, _empty())


def _empty() -> pa.Scalar:
    return pa.scalar(b"", _BYTES)
