"""Turns rows of any column types into bytes or hashes, so that they can be compared as single values."""

from collections.abc import Iterable

import pyarrow as pa

from jjq.columns import compute as pc

_BYTES = pa.large_binary()
_CHUNK_ROWS = 1 << 16  # converted to Python objects at a time


def row_bytes(rows: pa.RecordBatch) -> pa.Array:
    """Return bytes that are equal only for identical rows of the same schema."""
    return _join_bytes(map(_encode_with_lengths, rows.columns))


def row_hashes(rows: pa.RecordBatch) -> pa.Array:
    """Return a 64-bit SipHash of each row. Its key differs between processes, so never store the result."""
    hash_chunks = [pa.array([], pa.int64())]
    for start in range(0, len(rows), _CHUNK_ROWS):
        encoded_rows = row_bytes(rows.slice(start, _CHUNK_ROWS)).to_pylist()
        hash_chunks.append(pa.array(list(map(hash, encoded_rows)), pa.int64()))
    return pa.concat_arrays(hash_chunks)


def _encode_with_lengths(values: pa.Array) -> pa.Array:
    """Each value's length and bytes, so that joined values stay distinct. A null has the length -1."""
    content = _to_bytes(values)
    lengths = pc.binary_length(content).cast(pa.int32()).fill_null(-1)
    return _join_bytes([_to_bytes(lengths), content.fill_null(_no_bytes())])


def _to_bytes(values: pa.Array) -> pa.Array:
    """Encode each value of any type as bytes that are equal only for equal values. Nulls stay null."""
    kind = values.type
    if pa.types.is_struct(kind):
        content = _join_bytes(map(_encode_with_lengths, values.flatten()))
    elif pa.types.is_nested(kind):  # a list or map
        start = values.offsets[0]
        end = values.offsets[-1]
        items = _encode_with_lengths(values.values[start.as_py() : end.as_py()])
        content = pc.binary_join(pa.ListArray.from_arrays(pc.subtract(values.offsets, start), items), _no_bytes())
    elif pa.types.is_boolean(kind):
        return _to_bytes(values.cast(pa.int8()))
    elif kind in (pa.string(), pa.binary(), pa.large_string(), _BYTES):
        return values.cast(_BYTES)
    else:
        return values.view(pa.binary(kind.byte_width)).cast(_BYTES)
    return pc.if_else(values.is_valid(), content, pa.scalar(None, _BYTES))


def _join_bytes(arrays: Iterable[pa.Array]) -> pa.Array:
    return pc.binary_join_element_wise(*arrays, _no_bytes())


def _no_bytes() -> pa.Scalar:
    return pa.scalar(b"", _BYTES)
