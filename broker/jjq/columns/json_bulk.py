"""Parses many JSON objects in one call to `pyarrow.json`, with guards against the values that it would misread."""

from collections.abc import Callable

import pyarrow as pa
lazy from pyarrow import json as arrow_json

from jjq.base.imports import hide_lazy_imports
from jjq.columns import compute as pc
from jjq.columns.buffers import binary_array
from jjq.columns.iso_times import cast_times
from jjq.columns.json_checks import check_json_columns
from jjq.errors import SchemaMismatch

__dir__ = hide_lazy_imports(globals())

type ParseTimes = Callable[[pa.Array, pa.DataType], pa.Array]
_EMPTY, _NEWLINE = binary_array([b"", b"\n"])


def parse_objects(texts: pa.Array, schema: pa.Schema, parse_times: ParseTimes = cast_times) -> list[pa.Array] | None:
    """Parse a binary array of JSON objects into columns, with the same values as `json_rows.parse_row` gives.

    Returns None if any text is null, invalid or unusual, and for a schema with decimals, maps, binary, times of day
    or durations. `parse_times` converts the text of each date or timestamp column, and declines by raising ValueError.
    """
    if not len(texts) or texts.null_count:
        return None
    try:
        read_schema = pa.schema(_readable_type(pa.struct(schema)))
        # Only at the top level may "}" be followed by "{". So if the row count matches, each text is one object.
        if not (pc.all(pc.starts_with(texts, "{")).as_py() and pc.all(pc.ends_with(texts, "}")).as_py()):
            return None
        lines = pc.binary_join_element_wise(texts, _EMPTY, _NEWLINE)
        data = lines.buffers()[2][: pc.sum(pc.binary_length(lines)).as_py()]
        table = arrow_json.read_json(
            pa.BufferReader(data),
            arrow_json.ReadOptions(use_threads=False, block_size=len(data) + 1),
            arrow_json.ParseOptions(explicit_schema=read_schema, unexpected_field_behavior="error"),
        )
        if len(table) != len(texts) or table.schema != read_schema:
            return None
        table.validate(full=True)  # the parser does not check UTF-8
        columns = (array.chunk(0) if array.num_chunks == 1 else array.combine_chunks() for array in table.columns)
        arrays = [
            _convert_column(column, field.type, parse_times) for column, field in zip(columns, schema, strict=True)
        ]
        check_json_columns(arrays, schema)
        return arrays
    except pa.ArrowException, ValueError, OverflowError, SchemaMismatch:
        return None


def _readable_type(kind: pa.DataType) -> pa.DataType:
    """Return the type in which pyarrow's JSON parser can safely read a column, or raise ValueError.

    Times are read as text, because the parser ignores time zones. Decimals are refused, because it can overflow them.
    """
    is_ = pa.types
    if is_.is_timestamp(kind) or is_.is_date(kind):
        return pa.string()
    if is_.is_floating(kind):
        return pa.float64()
    if is_.is_list(kind):
        return pa.list_(_readable_type(kind.value_type))
    if is_.is_struct(kind):
        return pa.struct([(field.name, _readable_type(field.type)) for field in kind])
    if is_.is_integer(kind) or kind in (pa.string(), pa.bool_(), pa.null()):
        return kind
    raise ValueError(f"{kind} is parsed row by row")


def _convert_column(column: pa.Array, kind: pa.DataType, parse_times: ParseTimes) -> pa.Array:
    """Convert a column from pyarrow's JSON parser to `kind`. Raises ValueError if a value may have been misread."""
    is_ = pa.types
    if is_.is_temporal(kind):
        return parse_times(column, kind)
    if is_.is_floating(kind):
        # Refuse NaN, infinities, and numbers from 2^24 (float) or 2^53 (double), which may be rounded integers.
        is_exact = pc.less(pc.abs(column), float(1 << 24 if kind == pa.float32() else 1 << 53))
        if pc.all(is_exact).as_py() is False:
            raise ValueError("a number may have been rounded")
        # The bits of -0.0 are those of the smallest int64.
        has_negative_zero = pc.min(column.view(pa.int64())).as_py() == -(1 << 63)
        if has_negative_zero:
            raise ValueError("a negative zero may have been the integer -0")
        return column.cast(kind)
    if not is_.is_nested(kind):
        return column
    mask = column.is_null() if column.null_count else None
    if is_.is_list(kind):
        items = _convert_column(column.values, kind.value_type, parse_times)
        return pa.ListArray.from_arrays(column.offsets, items, kind, mask=mask)
    children = [
        _convert_column(child, field.type, parse_times) for child, field in zip(column.flatten(), kind, strict=True)
    ]
    return pa.StructArray.from_arrays(children, fields=list(kind), mask=mask)
