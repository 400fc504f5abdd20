"""Lossless conversion of Arrow columns to a topic's types."""

from __future__ import annotations

import re
import sys
import uuid
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.coercion import duplicate_field, has_list_view
from jjq.columns.schema import (
    NO_LIST_VIEWS,
    index_advice,
    is_bytes,
    is_list,
    is_text,
    is_uuid,
    match_names,
    unknown_columns_error,
    unwrapped,
)
from jjq.columns.views import is_view, materialize
from jjq.errors import SchemaMismatch

_TRUNCATED = re.compile(r"Float value (\S+) was truncated converting to int")


def conform(table: pa.Table, user: pa.Schema) -> pa.Table:
    """Match columns by name to the topic's order and types. Missing columns become null; unknown ones raise."""
    names = match_names(table.schema.names, user.names)
    known = set(user.names)
    given = dict(zip(names, table.columns, strict=True))
    if unknown := [name for name in names if name not in known]:
        raise unknown_columns_error(unknown, user, index_advice(unknown, table.schema))
    columns = [
        cast(given[field.name], field.type, field.name) if field.name in given else pa.nulls(len(table), field.type)
        for field in user
    ]
    return pa.Table.from_arrays(columns, schema=user)


def cast(column: Any, kind: pa.DataType, name: str) -> Any:
    """Cast a column to `kind`. Raises SchemaMismatch if any value would change."""
    if column.type == kind:
        return column
    try:
        if has_list_view(column.type):
            # pyarrow 26 returns wrong values when casting a sliced list view, and fails on an empty one.
            raise pa.ArrowInvalid(f"{NO_LIST_VIEWS} with pa.array(column.to_pylist(), type)")
        if (twice := duplicate_field(column.type)) is not None:
            raise pa.ArrowInvalid(f"it has two fields {twice!r}; rename or drop one")
        if pa.types.is_floating(column.type) and 0 < column.null_count == len(column):
            column = _nulls_like(column)  # pandas gives a column without values the type float
        if (problem := _mismatch(column.type, kind)) is not None:
            raise pa.ArrowInvalid(problem)
        if isinstance(column, pa.ChunkedArray):
            return pa.chunked_array([convert(chunk, kind) for chunk in column.chunks], kind)
        return convert(column, kind)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
        raise SchemaMismatch(f"column {name!r} of type {column.type} does not fit {kind}: {error}") from error


def _nulls_like(column: Any) -> Any:
    nulls = pa.nulls(len(column))
    return pa.chunked_array([nulls]) if isinstance(column, pa.ChunkedArray) else nulls


def decoded(column: Any) -> Any:
    """Decode a dictionary column. Polars uses dictionaries of views, which must be materialised first."""
    if not is_view(column.type):  # a dictionary of views may be at any depth
        column = materialize(column)
    return column.cast(column.type.value_type) if pa.types.is_dictionary(column.type) else column


def convertible(have: pa.DataType, want: pa.DataType) -> bool:
    """Whether `cast` accepts this pair of types. Individual values may still not fit."""
    return _mismatch(have, want) is None


def _mismatch(have: pa.DataType, want: pa.DataType) -> str | None:
    """Return why one type cannot become another, or None if it can."""
    is_ = pa.types
    have = unwrapped(have)
    if is_.is_null(have) or have == want:
        return None
    if is_.is_struct(have) and is_.is_struct(want):
        return _struct_mismatch(have, want)
    if is_.is_map(have) and is_.is_map(want):
        return _mismatch(have.key_type, want.key_type) or _mismatch(have.item_type, want.item_type)
    if (is_list(have) or is_.is_map(have)) and is_.is_list(want):  # headers may be maps
        return _mismatch(have.field(0).type, want.value_type)
    if is_.is_timestamp(have) and is_.is_timestamp(want) and bool(have.tz) != bool(want.tz):
        change = "add" if want.tz else "remove"
        return f"one has a time zone and the other has none; {change} the time zone first (pandas: dt.tz_localize)"
    return None if _same_family(have, want) else f"cast it to {want} first"


def _struct_mismatch(have: pa.DataType, want: pa.DataType) -> str | None:
    try:
        names = match_names(have.names, want.names)
    except SchemaMismatch as error:
        return error.message
    for name, field in zip(names, have, strict=True):
        if want.get_field_index(name) < 0:
            return f"there is no field {name!r}; drop it, or merge the schemas to add it"
        if (problem := _mismatch(field.type, want.field(name).type)) is not None:
            return f"field {name!r}: {problem}"
    return None


def _same_family(have: pa.DataType, want: pa.DataType) -> bool:
    is_ = pa.types
    if is_.is_integer(have):
        return bool(is_.is_integer(want) or is_.is_floating(want) or is_.is_decimal(want))
    if is_.is_floating(have):
        return bool(is_.is_integer(want) or is_.is_floating(want))
    if is_.is_decimal(have):
        # A literal such as 1.5 is a decimal in SQL. A double keeps every number of up to 15 digits.
        short = is_.is_float64(want) and have.precision <= sys.float_info.dig
        return bool(is_.is_integer(want) or is_.is_decimal(want) or short)
    if is_text(have) or is_bytes(have):
        return is_text(want) or is_bytes(want)
    return any(test(have) and test(want) for test in (is_.is_timestamp, is_.is_date, is_.is_time, is_.is_duration))


def convert(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert between types that are known to be related. Struct fields that `kind` lacks are dropped.

    Raises ArrowInvalid for a value that would change.
    """
    is_ = pa.types
    have = array.type
    if have == kind:
        return array
    if array.null_count == len(array):
        return pa.nulls(len(array), kind)
    if is_.is_dictionary(have):
        return convert(materialize(array).dictionary_decode(), kind)
    if is_uuid(have) and is_text(kind):
        return pa.array([each and str(uuid.UUID(bytes=each)) for each in array.storage.to_pylist()], kind)
    if isinstance(have, pa.BaseExtensionType):
        return convert(array.storage, kind)
    if is_.is_struct(have) and is_.is_struct(kind):
        given = dict(zip(match_names(have.names, kind.names), array.flatten(), strict=True))
        children = [convert(given.get(field.name, pa.nulls(len(array))), field.type) for field in kind]
        return pa.StructArray.from_arrays(
            children, fields=list(kind), mask=array.is_null() if array.null_count else None
        )
    if is_.is_map(have) and is_.is_struct(kind) and array.items.null_count == len(array.items):  # see `provisional`
        children = [pa.nulls(len(array), field.type) for field in kind]
        return pa.StructArray.from_arrays(children, fields=list(kind), mask=array.is_null())
    if (is_.is_map(have) and is_.is_map(kind)) or ((is_list(have) or is_.is_map(have)) and is_.is_list(kind)):
        return _convert_items(array, kind)
    return _convert_scalars(array, kind)


def _convert_items(array: pa.Array, kind: pa.DataType) -> pa.Array:
    if not (pa.types.is_map(array.type) or pa.types.is_list(array.type)):
        array = array.cast(pa.list_(array.type.value_field))
    array = pa.concat_arrays([array])  # drops the items outside a slice
    item = kind.field(0).type
    if pa.types.is_map(kind):  # producers name the key and the value differently
        parts = [convert(array.keys, kind.key_type), convert(array.items, kind.item_type)]
        if parts[0].null_count:  # also caches the count, without which pyarrow 21 aborts when it concatenates maps
            raise pa.ArrowInvalid("a map key is null")
        values = pa.StructArray.from_arrays(parts, fields=list(item))
    else:
        values = convert(array.values, item)
    return pa.Array.from_buffers(kind, len(array), array.buffers()[:2], array.null_count, children=[values])


def _convert_scalars(array: pa.Array, kind: pa.DataType) -> pa.Array:
    is_ = pa.types
    if is_.is_float16(array.type):
        array = array.cast(pa.float32())
    elif is_.is_decimal(kind) and not is_.is_floating(array.type):
        # pyarrow rejects integers by their type rather than their values, and can overflow when it rescales.
        array = array.cast(pa.decimal256(76, getattr(array.type, "scale", 0)))
    elif is_.is_decimal(array.type) and is_.is_floating(kind):
        array = array.cast(pa.string())  # the direct cast does not always choose the nearest double
    try:
        result = array.cast(kind, safe=True)
    except pa.ArrowInvalid as error:
        found = _TRUNCATED.match(str(error))
        if found is None:
            raise
        null = "; replace it with null first (Polars: fill_nan(None))" if found[1] == "nan" else ""
        raise pa.ArrowInvalid(f"{found[1]} is not a whole number{null}") from error
    if is_.is_float64(array.type) and is_.is_float32(kind):  # pyarrow does not check this cast
        same = pc.or_(pc.equal(result.cast(array.type), array), pc.is_nan(array))
        if pc.all(same).as_py() is False:
            value = array.filter(pc.invert(same))[0]
            raise pa.ArrowInvalid(f"{value} would be rounded; cast the column first to allow that")
    return result
