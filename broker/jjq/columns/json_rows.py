"""Rows that arrive or leave as JSON objects, converted a batch at a time.

`parse_row` defines what is accepted. `columns_from_json` gives the same values for ordinary batches many times faster,
and declines all others. It needs msgspec, which the core install lacks.
"""

import functools
import itertools
import json
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from types import NoneType
from typing import Any

import pyarrow as pa

from jjq.base.byte_order_marks import find_marked_encoding
from jjq.base.checks import reject_duplicate_keys
from jjq.columns.buffers import integer_array
from jjq.columns.coercion import CONVERSION_ERRORS, to_array
from jjq.columns.iso_times import cast_times
from jjq.columns.json_values import fit_json_value, json_number
from jjq.columns.schema import match_names
from jjq.errors import SchemaMismatch

_FALLBACK_ERRORS = (ArithmeticError, RecursionError, *CONVERSION_ERRORS)


class JsonRow(bytes):
    """A row as the text of a JSON object. A push to a topic with a schema takes a list of these."""

    __slots__ = ()


def decode_json(
    data: bytes, pairs_hook: Callable[[list[tuple[str, Any]]], Any] | None = None, *, exact: bool = False
) -> Any:
    """Parse strict JSON. Unlike msgspec's decoder, `json` lets the `pairs_hook` detect duplicate keys.

    With `exact`, fractional numbers become Decimal, so that a decimal column gets every digit.
    """
    try:
        # Given bytes, `json` would guess UTF-16 and UTF-32 from their NULs.
        text = data.decode(find_marked_encoding(data) or "utf-8").removeprefix("\ufeff")
        return json.loads(
            text,
            parse_constant=_reject_constant,
            object_pairs_hook=pairs_hook,
            parse_float=json_number if exact else None,
        )
    except ArithmeticError as error:
        raise ValueError("invalid JSON: the exponent of a number is too large") from error
    except RecursionError as error:
        raise ValueError("the body is nested too deeply") from error
    except ValueError as error:
        raise ValueError(f"invalid JSON: {error}") from error


def _reject_constant(name: str) -> Any:
    raise ValueError(f"{name} is not a JSON value")


def parse_row(text: bytes, schema: pa.Schema, index: int) -> dict[str, Any]:
    """Parse a JSON object as a row of the schema. Raises SchemaMismatch with the index as its `record`."""
    try:
        return fit_row(decode_json(text, reject_duplicate_keys, exact=True), schema)
    except ValueError as error:
        raise SchemaMismatch(f"record {index}: {error}", record=index) from error


def fit_row(value: Any, schema: pa.Schema) -> dict[str, Any]:
    """Convert a decoded JSON object to a row of the schema. Raises ValueError.

    `value` must come from `decode_json(exact=True)`, so that its numbers have all their digits.
    """
    names = schema.names
    if not isinstance(value, dict):
        raise ValueError(f"the topic expects JSON objects with the columns {', '.join(names)}")  # noqa: TRY004
    row = {}
    for name, cell in zip(match_names(list(value), names), value.values(), strict=True):
        kind = schema.field(name).type if name in names else None
        try:
            row[name] = cell if kind is None else fit_json_value(cell, kind, keeps_number_text=True)
        except RecursionError:
            raise ValueError(f"column {name!r} is nested too deeply") from None
        except (pa.ArrowInvalid, ValueError, OverflowError) as error:
            raise ValueError(f"column {name!r} takes {kind}: {error}") from error
    return row


@functools.cache
def _msgspec() -> Any:
    try:
        import msgspec.json  # noqa: PLC0415
    except ImportError:
        return None
    return msgspec


def columns_from_json(texts: Sequence[bytes], schema: pa.Schema) -> list[Any] | None:
    """Convert JSON objects to columns in bulk.

    Returns None if any row is invalid or unusual, for example if it spells a column's name in another case.
    """
    try:
        return _to_columns(_decode_objects(texts, exact=any(_needs_digits(field.type) for field in schema)), schema)
    except _FALLBACK_ERRORS:
        return None


def rows_from_json(texts: Sequence[bytes], types: Mapping[str, pa.DataType]) -> list[dict[str, Any]] | None:
    """Parse a few JSON objects as rows. Returns None if any is invalid or unusual, and so needs `parse_row`."""
    try:
        rows = _decode_objects(texts, exact=True)
        for row in rows:
            for name, value in row.items():
                if type(value) is not _PLAIN_CLASSES.get(types[name].id):
                    row[name] = fit_json_value(value, types[name])
    except (KeyError, *_FALLBACK_ERRORS):
        return None
    return rows


def _decode_objects(texts: Sequence[bytes], *, exact: bool) -> list[dict[str, Any]]:
    """Decode JSON objects with msgspec.

    Raises ValueError unless msgspec is installed, and all texts are objects without duplicate keys.
    """
    if (msgspec := _msgspec()) is None:
        raise ValueError("msgspec is missing")
    try:
        rows = list(map(msgspec.json.Decoder(float_hook=Decimal if exact else None).decode, texts))
        colons = msgspec.json.encode(rows).count(b":")
    except msgspec.MsgspecError as error:
        raise ValueError("invalid JSON") from error
    # The decoder silently drops duplicate keys. Detect that by counting colons, since the re-encoded rows then have
    # fewer than the input. An escaped colon in the input could hide the difference, so it is refused too.
    text = b"".join(texts)
    has_escaped_colon = b"\\u003a" in text or b"\\u003A" in text
    if has_escaped_colon or colons != text.count(b":") or set(map(type, rows)) != {dict}:
        raise ValueError("not plain objects")
    return rows


def _needs_digits(kind: pa.DataType) -> bool:
    """Whether a type's values are converted one by one from numbers, which must then be exact."""
    child_needs = (_needs_digits(kind.field(i).type) for i in range(kind.num_fields))
    return pa.types.is_decimal(kind) or pa.types.is_map(kind) or any(child_needs)


def _to_columns(rows: Sequence[dict[str, Any]], fields: pa.Schema | pa.StructType) -> list[Any]:
    names = fields.names
    if not all(map(set(names).issuperset, rows)):
        raise ValueError("an unknown name")
    get = dict.get
    repeat = itertools.repeat
    return [
        _to_column(list(map(get, rows, repeat(name), strict=False)), field.type)
        for name, field in zip(names, fields, strict=True)
    ]


def _to_column(values: list[Any], kind: pa.DataType) -> Any:
    """Convert decoded JSON values to an array of type `kind`. Raises ValueError if they need row-by-row parsing."""
    is_ = pa.types
    classes = set(map(type, values)) - {NoneType}
    if not classes:
        return pa.array(values, kind)
    if classes == {_PLAIN_CLASSES.get(kind.id)} or (classes == {int, float} and is_.is_float64(kind)):
        return pa.array(values, kind)  # refuses integers that the type cannot hold exactly
    if classes <= {int, float} and is_.is_floating(kind):
        return to_array(values, kind)
    if classes == {str} and (is_.is_timestamp(kind) or is_.is_date(kind)):
        return cast_times(pa.array(values, pa.string()), kind)
    if classes == {dict} and is_.is_struct(kind):
        children = _to_columns([value or {} for value in values], kind)
        return pa.StructArray.from_arrays(children, fields=list(kind), mask=_null_mask(values))
    if classes == {list} and is_.is_list(kind):
        lists = [value or () for value in values]
        offsets = integer_array(itertools.accumulate(map(len, lists), initial=0), pa.int32())
        items = _to_column(list(itertools.chain.from_iterable(lists)), kind.value_type)
        return pa.ListArray.from_arrays(offsets, items, kind, mask=_null_mask(values))
    if float in classes or (is_.is_nested(kind) and not is_.is_map(kind)):
        raise ValueError("a number may have been rounded")
    return to_array([fit_json_value(value, kind) for value in values], kind)


_PLAIN_CLASSES = {
    pa.lib.Type_BOOL: bool,
    pa.lib.Type_STRING: str,
    pa.lib.Type_DOUBLE: float,
    **dict.fromkeys((pa.lib.Type_INT8, pa.lib.Type_INT16, pa.lib.Type_INT32, pa.lib.Type_INT64), int),
}


def _null_mask(values: list[Any]) -> pa.Array | None:
    return pa.array([value is None for value in values], pa.bool_()) if None in values else None
