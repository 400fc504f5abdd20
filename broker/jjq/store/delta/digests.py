"""Finds the partition values whose rows differ between two tables, in any order of rows and in bounded memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc

_BYTES = pa.large_binary()
_EMPTY = pa.scalar(b"", _BYTES)
_ROWS = 1 << 16  # converted to Python objects at a time


def differing_values(column: str, left: Iterable[pa.RecordBatch], right: Iterable[pa.RecordBatch]) -> set[Any]:
    """Both sides must have the same schema. It compares the number of rows and the sum of their 64-bit hashes."""
    counts: Counter[Any] = Counter()
    sums: Counter[Any] = Counter()
    for sign, batches in ((1, left), (-1, right)):
        for rows in (batch.slice(start, _ROWS) for batch in batches for start in range(0, len(batch), _ROWS)):
            hashes = pa.repeat(0, len(rows))
            if others := rows.drop_columns([column]).columns:
                # Python's hash of bytes is SipHash. Its key differs between processes, so a sum is never stored.
                hashes = pa.array(list(map(hash, _joined(map(_encoded, others)).to_pylist())), pa.int64())
            groups = pa.table({"value": rows[column], "hash": hashes}).group_by("value", use_threads=False)
            for group in groups.aggregate([("hash", "sum"), ("hash", "count")]).to_pylist():
                counts[group["value"]] += sign * group["hash_count"]
                sums[group["value"]] += sign * group["hash_sum"]
    return {value for value, count in counts.items() if count or sums[value] % (1 << 64)}


def _encoded(values: pa.Array) -> pa.Array:
    """Each value's length and bytes, so that joined values stay distinct. A null has the length -1."""
    content = _content(values)
    lengths = pc.binary_length(content).cast(pa.int32()).fill_null(-1)
    return _joined([_content(lengths), content.fill_null(_EMPTY)])


def _content(values: pa.Array) -> pa.Array:
    kind = values.type
    if pa.types.is_struct(kind):
        content = _joined(map(_encoded, values.flatten()))
    elif pa.types.is_nested(kind):  # a list or map
        first, last = values.offsets[0], values.offsets[-1]
        items = _encoded(values.values[first.as_py() : last.as_py()])
        content = pc.binary_join(pa.ListArray.from_arrays(pc.subtract(values.offsets, first), items), _EMPTY)
    elif pa.types.is_boolean(kind):
        return _content(values.cast(pa.int8()))
    elif kind in (pa.string(), pa.binary()):
        return values.cast(_BYTES)
    else:
        return values.view(pa.binary(kind.byte_width)).cast(_BYTES)
    return pc.if_else(values.is_valid(), content, pa.scalar(None, _BYTES))


def _joined(parts: Iterable[pa.Array]) -> pa.Array:
    return pc.binary_join_element_wise(*parts, _EMPTY)
