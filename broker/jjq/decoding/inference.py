"""Finds the types that hold decoded values. Stored types only ever gain fields or widen."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.columns.evolution import merge_schemas
from jjq.columns.schema import MAX_DEPTH, MAX_DIGITS, TIME, TIMESTAMP
from jjq.decoding.values import INFERRED, as_number, entries_of, fits_double, parse_time
from jjq.errors import SchemaMismatch

_NONE, _OBJECT, _LIST, _NUMBER = pa.null(), pa.struct([]), pa.list_(pa.null()), pa.int64()
_LOCAL = pa.timestamp("us")
_KINDS = {bool: pa.bool_(), dict: _OBJECT, list: _LIST, bytes: pa.binary(), date: pa.date32(), time: TIME}
_KINDS |= dict.fromkeys((int, Decimal, float), _NUMBER)
_SCALES = (0, 2, 6, 12, 19)  # few steps, because each one changes the schema
_INT64_DIGITS = 19
_MAP_NAMES = 50  # a new nested object with more names than this, few of which repeat, is a map


def grown_fields(fields: Iterable[pa.Field], objects: Sequence[dict[str, Any]], depth: int = 0) -> list[pa.Field]:
    """The fields with those that the objects add. A name that has only nulls adds none."""
    found = {field.name: field for field in fields}
    spellings = {name.lower(): name for name in found}
    columns: dict[str, list[Any]] = {}
    for each in objects:
        for name, value in each.items():
            if value is not None:
                columns.setdefault(name if name in found else spellings.setdefault(name.lower(), name), []).append(
                    value
                )
    for name, values in columns.items():
        if name in found:
            found[name] = found[name].with_type(_grown(found[name].type, values, depth + 1))
        else:
            found[name] = _inferred_field(name, _grown(_NONE, values, depth + 1))
    return list(found.values())


def _inferred_field(name: str, kind: pa.DataType) -> pa.Field:
    item = kind
    while pa.types.is_list(item) or pa.types.is_map(item):
        item = item.item_type if pa.types.is_map(item) else item.value_type
    return pa.field(name, kind, metadata={INFERRED: b"true"} if item == pa.float64() else None)


def _grown(kind: pa.DataType, given: Iterable[Any], depth: int) -> pa.DataType:
    """A part that has no value to go by, such as the items of empty lists, becomes text, which holds anything."""
    is_, values = pa.types, [each for each in given if each is not None]
    if depth > MAX_DEPTH:
        raise SchemaMismatch(f"the value has more than {MAX_DEPTH} levels of nesting")
    if kind == _NONE:
        kind = _first_type(values)
    if is_.is_struct(kind):
        fields = grown_fields(kind, [each for each in values if type(each) is dict], depth)
        return pa.struct(fields) if fields else pa.map_(pa.string(), pa.string())
    if is_.is_list(kind):
        items = (item for each in values if type(each) is list for item in each)
        return pa.list_(kind.value_field.with_type(_grown(kind.value_type, items, depth + 1)))
    if is_.is_map(kind):
        items = (item for each in values for _, item in entries_of(each) or ())
        return pa.map_(kind.key_field, kind.item_field.with_type(_grown(kind.item_type, items, depth + 2)))
    if is_.is_integer(kind) or is_.is_decimal(kind):
        return _widened(kind, [number for each in values if (number := as_number(each)) is not None])
    if kind == pa.float32() and any(not -(1 << 24) <= (as_number(each) or 0) <= 1 << 24 for each in values):
        return pa.float64()
    return kind


def _kind_of(value: Any) -> pa.DataType:
    value = (parse_time(value) or value) if type(value) is str else value
    if type(value) is datetime:
        return _LOCAL if value.tzinfo is None else TIMESTAMP
    return _KINDS.get(type(value), pa.string())


def _first_type(values: Sequence[Any]) -> pa.DataType:
    """The type of most values, so that a stray one does not decide it."""
    counts = Counter({pa.string(): 0}) + Counter(map(_kind_of, values))
    for narrow, wide in ((pa.date32(), _LOCAL), (pa.date32(), TIMESTAMP), (_LOCAL, TIMESTAMP)):
        if counts[wide]:
            counts[wide] += counts.pop(narrow, 0)
    kind = max([pa.string(), *counts], key=counts.__getitem__)
    if kind == _OBJECT:
        objects = [each for each in values if type(each) is dict]
        if len(set().union(*objects)) > max(_MAP_NAMES, 3 * max(map(len, objects))):
            return pa.map_(pa.string(), _NONE)
    if kind == _NUMBER and any(type(each) in (Decimal, float) for each in values):
        long = (Decimal(each) for each in values if type(each) in (int, Decimal) and len(str(each)) > 15)
        if all(map(fits_double, long)):
            return pa.float64()
        exact = _widened(pa.decimal128(1), [each for each in values if type(each) in (int, Decimal)])
        return pa.float64() if exact == pa.decimal128(1) else exact
    return kind


def _widened(kind: pa.DataType, numbers: Sequence[int | Decimal]) -> pa.DataType:
    """An int64 widens to a decimal, since a double would round some values. Numbers that none holds are ignored."""
    if pa.types.is_integer(kind):
        limit = 1 << (kind.bit_width - 1)
        numbers = [each for each in numbers if not (-limit <= each < limit and each == int(each))]
        if not numbers:
            return kind
        if kind != _NUMBER:
            return _widened(_NUMBER, numbers)
    scale = getattr(kind, "scale", 0)
    whole = kind.precision - scale if pa.types.is_decimal(kind) else _INT64_DIGITS
    for number in (Decimal(each) for each in numbers if each):
        _, digits, exponent = number.as_tuple()
        before = max(whole, number.adjusted() + 1)
        after = max(scale, len(bytes(digits).rstrip(b"\0")) - len(digits) - int(exponent))
        if (before, after) != (whole, scale) and before + after <= MAX_DIGITS:
            step = next((each for each in _SCALES if each >= after > scale), after)
            whole, scale = before, min(step, MAX_DIGITS - before)
            kind = pa.decimal128(whole + scale, scale)
    return kind


def common_schema(schemas: Sequence[pa.Schema]) -> pa.Schema:
    """One schema for values from which several were inferred, none of which has been stored."""
    return pa.schema(_common_fields([field for each in schemas for field in each]))


def _common_fields(fields: Sequence[pa.Field]) -> list[pa.Field]:
    by_name: dict[str, list[pa.Field]] = {}
    for field in fields:
        by_name.setdefault(field.name.lower(), []).append(field)
    return [_inferred_field(same[0].name, _common([each.type for each in same])) for same in by_name.values()]


def _common(kinds: list[pa.DataType]) -> pa.DataType:
    """Nested types come first, since an empty object or list gave text elsewhere."""
    is_ = pa.types
    if structs := list(filter(is_.is_struct, kinds)):
        return pa.struct(_common_fields([field for each in structs for field in each]))
    if lists := list(filter(is_.is_list, kinds)):
        return pa.list_(_common([each.value_type for each in lists]))
    if maps := list(filter(is_.is_map, kinds)):
        return pa.map_(pa.string(), _common([each.item_type for each in maps]))
    if all(is_.is_integer(each) or is_.is_decimal(each) or is_.is_floating(each) for each in kinds):
        columns = [pa.schema({"number": each}) for each in kinds]
        return pa.float64() if pa.float64() in kinds else functools.reduce(merge_schemas, columns).field(0).type
    if set(kinds) <= {pa.date32(), _LOCAL, TIMESTAMP}:
        return next(each for each in (TIMESTAMP, _LOCAL, pa.date32()) if each in kinds)
    return kinds[0] if len(set(kinds)) == 1 else pa.string()
