"""Record headers, as (name, bytes) pairs and as an Arrow column."""

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import encode_utf8, to_bytes
from jjq.columns.casting import cast
from jjq.columns.schema import HEADERS
from jjq.errors import InvalidArgument


def check_headers(headers: object) -> list[tuple[str, bytes | None]] | None:
    """Validate headers, and return them in order as a list of (name, bytes) pairs. None stays None."""
    if headers is None:
        return None
    pairs = list(headers.items()) if isinstance(headers, (dict, Mapping)) else headers
    if not isinstance(pairs, (list, tuple)):
        raise InvalidArgument("headers must be a mapping or a list of (name, value) pairs")
    valid_pairs: list[tuple[str, bytes | None]] = []
    for pair in pairs:
        if not isinstance(pair, (list, tuple)) or len(pair) != 2 or not isinstance(pair[0], str):
            raise InvalidArgument(f"a header must be a (name, value) pair with a str name, not {pair!r}")
        name, value = pair
        encode_utf8(name, "the name of a header")
        valid_pairs.append(
            (name, value if value is None or type(value) is bytes else to_bytes(value, f"header {name!r}"))
        )
    return valid_pairs


def headers_size(headers: Sequence[tuple[str, bytes | None]]) -> int:
    """Return the total bytes of the headers' names and values."""
    size = 0
    for name, value in headers:
        size += len(name.encode()) + len(value or b"")
    return size


def headers_array(headers: Sequence[list[tuple[str, bytes | None]] | None]) -> pa.Array:
    return pa.array([None if h is None else [{"key": k, "value": v} for k, v in h] for h in headers], HEADERS)


def _empty_array(kind: pa.DataType) -> pa.Array:
    """Build an empty array from buffers."""
    children = [_empty_array(kind.field(i).type) for i in range(kind.num_fields)]
    buffers = [None] if children else [None, pa.py_buffer(bytes(4)), pa.py_buffer(b"")]
    return pa.Array.from_buffers(kind, 0, buffers, children=children)


_NO_HEADERS = _empty_array(HEADERS.value_type)


def null_headers(rows: int) -> pa.Array:
    """Build an array of `rows` null headers. `pa.nulls` would spend 8 bytes a row on the nested struct."""
    bits = pa.py_buffer(bytes((rows + 7) // 8))
    offsets = pa.py_buffer(bytes(4 * (rows + 1)))
    return pa.ListArray.from_buffers(HEADERS, rows, [bits, offsets], rows, children=[_NO_HEADERS])


def header_column(column: Any) -> Any:
    """Cast a headers column to its stored type. Raises SchemaMismatch, or InvalidArgument for a null name."""
    headers = cast(column, HEADERS, "headers")
    if headers.null_count < len(headers) and _names_and_values(headers)[0].null_count:
        raise InvalidArgument("a header has no name: leave it out, or name it")
    return headers


def largest_headers_size(column: Any) -> int:
    """Return the largest header size of any row. Python objects would take forty times the memory of the column."""
    names, values = map(pc.binary_length, _names_and_values(column))
    rows = pc.list_parent_indices(column)
    if len(rows) > len(names):  # entries under a null list have parent indices but are not flattened
        rows = rows.filter(column.is_valid().take(rows))
    sizes = pa.table({"row": rows, "size": pc.add(names, pc.fill_null(values, 0))})
    return int(pc.max(sizes.group_by("row").aggregate([("size", "sum")]).column("size_sum")).as_py() or 0)


def _names_and_values(column: Any) -> tuple[Any, Any]:
    pairs = pc.list_flatten(column)
    return pc.struct_field(pairs, [0]), pc.struct_field(pairs, [1])
