"""Lossless conversion of Arrow columns to a topic's types."""

import re
import sys
import uuid
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.coercion import find_duplicate_field, has_list_view
from jjq.columns.schema import (
    NO_LIST_VIEWS,
    index_advice,
    is_bytes,
    is_list,
    is_text,
    is_uuid,
    match_names,
    unknown_columns_error,
    value_type_of,
)
from jjq.columns.views import is_view, materialize
from jjq.errors import SchemaMismatch

_TRUNCATION_ERROR = re.compile(r"Float value (\S+) was truncated converting to int")


def conform(table: pa.Table, schema: pa.Schema) -> pa.Table:
    """Match columns by name to the topic's order and types. Missing columns become null; unknown ones raise."""
    names = match_names(table.schema.names, schema.names)
    known_names = set(schema.names)
    inputs = dict(zip(names, table.columns, strict=True))
    if unknown_names := [name for name in names if name not in known_names]:
        raise unknown_columns_error(unknown_names, schema, index_advice(unknown_names, table.schema))
    columns = [
        cast(inputs[field.name], field.type, field.name) if field.name in inputs else pa.nulls(len(table), field.type)
        for field in schema
    ]
    return pa.Table.from_arrays(columns, schema=schema)


def cast(column: Any, kind: pa.DataType, name: str) -> Any:
    """Cast a column to `kind`. Raises SchemaMismatch if any value would change."""
    if column.type == kind:
        return column
    try:
        if has_list_view(column.type):
            # pyarrow 26 returns wrong values when casting a sliced list view, and fails on an empty one.
            raise pa.ArrowInvalid(f"{NO_LIST_VIEWS} with pa.array(column.to_pylist(), type)")
        if (repeated_name := find_duplicate_field(column.type)) is not None:
            raise pa.ArrowInvalid(f"it has two fields {repeated_name!r}; rename or drop one")
        if pa.types.is_floating(column.type) and 0 < column.null_count == len(column):
            column = _nulls_like(column)  # pandas gives a column without values the type float
        if (problem := _type_mismatch(column.type, kind)) is not None:
            raise pa.ArrowInvalid(problem)
        if isinstance(column, pa.ChunkedArray):
            return pa.chunked_array([convert(chunk, kind) for chunk in column.chunks], kind)
        return convert(column, kind)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
        raise SchemaMismatch(f"column {name!r} of type {column.type} does not fit {kind}: {error}") from error


def _nulls_like(column: Any) -> Any:
    nulls = pa.nulls(len(column))
    return pa.chunked_array([nulls]) if isinstance(column, pa.ChunkedArray) else nulls


def decode_dictionary(column: Any) -> Any:
    """Decode a dictionary column. Polars uses dictionaries of views, which must be materialised first."""
    if not is_view(column.type):  # a dictionary of views may be at any depth
        column = materialize(column)
    return column.cast(column.type.value_type) if pa.types.is_dictionary(column.type) else column


def can_cast(source: pa.DataType, target: pa.DataType) -> bool:
    """Whether `cast` accepts this pair of types. Individual values may still not fit."""
    return _type_mismatch(source, target) is None


def _type_mismatch(source: pa.DataType, target: pa.DataType) -> str | None:
    """Return why one type cannot become another, or None if it can."""
    is_ = pa.types
    source = value_type_of(source)
    if is_.is_null(source) or source == target:
        return None
    if is_.is_struct(source) and is_.is_struct(target):
        return _struct_mismatch(source, target)
    if is_.is_map(source) and is_.is_map(target):
        return _type_mismatch(source.key_type, target.key_type) or _type_mismatch(source.item_type, target.item_type)
    if (is_list(source) or is_.is_map(source)) and is_.is_list(target):  # headers may be maps
        return _type_mismatch(source.field(0).type, target.value_type)
    if is_.is_timestamp(source) and is_.is_timestamp(target) and bool(source.tz) != bool(target.tz):
        change = "add" if target.tz else "remove"
        return f"one has a time zone and the other has none; {change} the time zone first (pandas: dt.tz_localize)"
    if is_.is_struct(source) and is_text(target):  # Polars would cast a struct to text without its keys
        return "encode it as JSON text first (Polars: struct.json_encode()), or declare the column as dict"
    if is_.is_nested(source) and is_text(target):
        return "encode each value as JSON text first"
    return None if _is_same_family(source, target) else f"cast it to {target} first"


def _struct_mismatch(source: pa.DataType, target: pa.DataType) -> str | None:
    """Return why one struct type cannot become another, or None if it can."""
    try:
        names = match_names(source.names, target.names)
    except SchemaMismatch as error:
        return error.message
    for name, field in zip(names, source, strict=True):
        if target.get_field_index(name) < 0:
            return f"there is no field {name!r}; drop it, or merge the schemas to add it"
        if (problem := _type_mismatch(field.type, target.field(name).type)) is not None:
            return f"field {name!r}: {problem}"
    return None


def _is_same_family(source: pa.DataType, target: pa.DataType) -> bool:
    """Return whether two scalar types are closely enough related to allow a cast, such as integer and decimal."""
    is_ = pa.types
    if is_.is_integer(source):
        return bool(is_.is_integer(target) or is_.is_floating(target) or is_.is_decimal(target))
    if is_.is_floating(source):
        return bool(is_.is_integer(target) or is_.is_floating(target))
    if is_.is_decimal(source):
        # A literal such as 1.5 is a decimal in SQL. A double keeps every number of up to 15 digits.
        fits_double = is_.is_float64(target) and source.precision <= sys.float_info.dig
        return bool(is_.is_integer(target) or is_.is_decimal(target) or fits_double)
    if is_text(source) or is_bytes(source):
        return is_text(target) or is_bytes(target)
    return any(test(source) and test(target) for test in (is_.is_timestamp, is_.is_date, is_.is_time, is_.is_duration))


def convert(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert between types that are known to be related. Struct fields that `kind` lacks are dropped.

    Raises ArrowInvalid for a value that would change.
    """
    is_ = pa.types
    source = array.type
    if source == kind:
        return array
    if array.null_count == len(array):
        return pa.nulls(len(array), kind)
    if is_.is_dictionary(source):
        return convert(materialize(array).dictionary_decode(), kind)
    if is_uuid(source) and is_text(kind):
        return pa.array([value and str(uuid.UUID(bytes=value)) for value in array.storage.to_pylist()], kind)
    if isinstance(source, pa.BaseExtensionType):
        return convert(array.storage, kind)
    if is_.is_struct(source) and is_.is_struct(kind):
        children_by_name = dict(zip(match_names(source.names, kind.names), array.flatten(), strict=True))
        children = [convert(children_by_name.get(field.name, pa.nulls(len(array))), field.type) for field in kind]
        return pa.StructArray.from_arrays(
            children, fields=list(kind), mask=array.is_null() if array.null_count else None
        )
    # A pipe stores empty JSON objects as maps until it learns their fields. See `provisional`.
    is_map_placeholder = is_.is_map(source) and is_.is_struct(kind) and array.items.null_count == len(array.items)
    if is_map_placeholder:
        children = [pa.nulls(len(array), field.type) for field in kind]
        return pa.StructArray.from_arrays(children, fields=list(kind), mask=array.is_null())
    if (is_.is_map(source) and is_.is_map(kind)) or ((is_list(source) or is_.is_map(source)) and is_.is_list(kind)):
        return _convert_items(array, kind)
    return _convert_scalars(array, kind)


def _convert_items(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert a list or map array to the type `kind`, by converting its items and reusing its offsets."""
    if not (pa.types.is_map(array.type) or pa.types.is_list(array.type)):
        array = array.cast(pa.list_(array.type.value_field))
    array = pa.concat_arrays([array])  # drops the items outside a slice
    item_type = kind.field(0).type
    if pa.types.is_map(kind):  # producers name the key and the value differently
        children = [convert(array.keys, kind.key_type), convert(array.items, kind.item_type)]
        if children[0].null_count:
            raise pa.ArrowInvalid("a map key is null")
        values = pa.StructArray.from_arrays(children, fields=list(item_type))
    else:
        values = convert(array.values, item_type)
    return pa.Array.from_buffers(kind, len(array), array.buffers()[:2], array.null_count, children=[values])


def _convert_scalars(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Cast an array that is not nested to the type `kind`. Raises ArrowInvalid if a value would change."""
    is_ = pa.types
    if is_.is_float16(array.type):
        array = array.cast(pa.float32())
    elif is_.is_decimal(kind) and not is_.is_floating(array.type):
        # pyarrow rejects integers by their type rather than their values, and can overflow when it rescales.
        array = array.cast(pa.decimal256(76, getattr(array.type, "scale", 0)))
    elif is_.is_decimal(array.type) and is_.is_floating(kind):
        array = array.cast(pa.string())  # the direct cast does not always choose the nearest double
    try:
        cast_array = array.cast(kind, safe=True)
    except pa.ArrowInvalid as error:
        match = _TRUNCATION_ERROR.match(str(error))
        if match is None:
            raise
        advice = "; replace it with null first (Polars: fill_nan(None))" if match[1] == "nan" else ""
        raise pa.ArrowInvalid(f"{match[1]} is not a whole number{advice}") from error
    if is_.is_float64(array.type) and is_.is_float32(kind):  # pyarrow does not check this cast
        is_unchanged = pc.or_(pc.equal(cast_array.cast(array.type), array), pc.is_nan(array))
        if pc.all(is_unchanged).as_py() is False:
            value = array.filter(pc.invert(is_unchanged))[0]
            raise pa.ArrowInvalid(f"{value} would be rounded; cast the column first to allow that")
    return cast_array
