"""Finds the types that hold decoded values. Stored types gain fields or widen, unless they are provisional."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns.evolution import merge_schemas
from jjq.columns.iso_times import may_be_range
from jjq.columns.json_values import SpelledNumber
from jjq.columns.provisional import innermost, is_inferred, is_placeholder, known_type, marked, with_innermost
from jjq.columns.schema import MAX_DEPTH, MAX_DIGITS, TIME, TIMESTAMP
from jjq.decoding.values import as_number, entries_of, fits_double, parse_time
from jjq.errors import SchemaMismatch

_NONE = pa.null()
_OBJECT = pa.struct([])
_LIST = pa.list_(pa.null())
_NUMBER = pa.int64()
_LOCAL = pa.timestamp("us")
_KINDS = {bool: pa.bool_(), dict: _OBJECT, list: _LIST, bytes: pa.binary(), date: pa.date32(), time: TIME}
_KINDS |= dict.fromkeys((int, Decimal, SpelledNumber, float), _NUMBER)
_SCALES = (0, 2, 6, 12, 19)  # few steps, because each one changes the schema
_INT64_DIGITS = 19
_EMPTY_OBJECT = pa.map_(pa.string(), _NONE)
# The types that a JSON string can become. Each can hold the values of the types after it.
_TEXTS = (pa.string(), TIMESTAMP, _LOCAL, pa.date32())
_MAP_NAMES = 50  # an object with fewer names is never a map


class Choices(NamedTuple):
    """What inference may do with a new field."""

    maps: bool  # a nested object whose names look like data becomes a map
    has_zone: bool  # a time zone is declared, so times with and without one can share a column


def width(fields: Iterable[pa.Field]) -> int:
    """The number of columns, counting each nested field."""
    return sum(
        1
        if not each.type.num_fields or is_placeholder(each)
        else width(map(each.type.field, range(each.type.num_fields)))
        for each in fields
    )


def grown_fields(
    fields: Iterable[pa.Field], objects: Sequence[dict[str, Any]], choices: Choices, depth: int = 0
) -> list[pa.Field]:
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
        field = found.get(name)
        if field is None or is_inferred(field):
            kind = _NONE if field is None else known_type(field)
            kind = _grown(kind, values, True, choices, depth + 1)
            is_new = field is None or is_placeholder(field)
            found[name] = inferred_field(name, kind) if is_new else found[name].with_type(kind)
        else:
            found[name] = field.with_type(_grown(field.type, values, False, choices, depth + 1))
    return list(found.values())


def inferred_field(name: str, kind: pa.DataType) -> pa.Field:
    inner = innermost(kind)
    field = pa.field(name, with_innermost(kind, pa.string()) if inner == _NONE else kind)
    return marked(field, inner in (_NONE, _NUMBER, pa.float64(), TIMESTAMP))


def _grown(kind: pa.DataType, given: Iterable[Any], inferred: bool, choices: Choices, depth: int) -> pa.DataType:
    """Return a type that extends `kind` to hold the given values.

    A part that has no value to go by, such as the items of empty lists, has the type `null`.
    """
    values = [value for value in given if value is not None]
    if depth > MAX_DEPTH:
        raise SchemaMismatch(f"the value has more than {MAX_DEPTH} levels of nesting")
    if kind == _NONE and values:
        kind = _first_type(values, choices.has_zone)
    if pa.types.is_struct(kind) or kind == _EMPTY_OBJECT:
        known = list(kind) if pa.types.is_struct(kind) else []
        values = [value for value in values if type(value) is dict]
        if known or not (choices.maps and _has_data_as_names(values)):
            fields = grown_fields(known, values, choices, depth)
            return pa.struct(fields) if fields else _EMPTY_OBJECT
        kind = _EMPTY_OBJECT
    if pa.types.is_list(kind):
        items = (item for value in values if type(value) is list for item in value)
        item_type = _grown(kind.value_type, items, inferred, choices, depth + 1)
        return pa.list_(kind.value_field.with_type(item_type))
    if pa.types.is_map(kind):
        items = (item for value in values for _, item in entries_of(value) or ())
        item_type = _grown(kind.item_type, items, inferred, choices, depth + 2)
        return pa.map_(kind.key_field, kind.item_field.with_type(item_type))
    if inferred and kind == _NUMBER and _number_type(values) == pa.float64():
        return pa.float64()
    if pa.types.is_integer(kind) or pa.types.is_decimal(kind):
        return _widened(kind, [number for number in map(as_number, values) if number is not None])
    if kind == pa.float32():
        exact_up_to = 1 << 24  # a float32 holds every integer up to this
        if not all(-exact_up_to <= (as_number(value) or 0) <= exact_up_to for value in values):
            return pa.float64()
    return kind


def _kind_of(value: Any) -> pa.DataType:
    if type(value) is str and (parsed := parse_time(value)) and not may_be_range(value):
        value = parsed
    if type(value) is datetime:
        return _LOCAL if value.tzinfo is None else TIMESTAMP
    return _KINDS.get(type(value), pa.string())


def _first_type(values: Sequence[Any], has_zone: bool) -> pa.DataType:
    """The type of most values, so that a stray one does not decide it."""
    counts = Counter({pa.string(): 0}) + Counter(map(_kind_of, values))
    if counts[TIMESTAMP] or counts[_LOCAL]:
        is_zoned = counts[TIMESTAMP] >= (1 if has_zone else counts[_LOCAL])
        winner = TIMESTAMP if is_zoned else _LOCAL
        counts[winner] += sum(counts.pop(kind, 0) for kind in _TEXTS[1:] if kind != winner)
    kind = max([pa.string(), *counts], key=counts.__getitem__)
    return _number_type(values) if kind == _NUMBER else kind


def _number_type(values: Sequence[Any]) -> pa.DataType:
    if not any(isinstance(each, (Decimal, float)) for each in values):
        return _NUMBER
    exact = [each for each in values if type(each) in (int, Decimal, SpelledNumber)]
    if all(fits_double(Decimal(each)) for each in exact if len(str(each)) > 15):
        return pa.float64()
    kind = _widened(pa.decimal128(1), exact)
    return pa.float64() if kind == pa.decimal128(1) else kind


def _has_data_as_names(objects: Sequence[dict[str, Any]]) -> bool:
    """Whether the objects have many names, few of which repeat, and values of one kind."""
    if not objects or len(set().union(*objects)) <= max(_MAP_NAMES, 3 * max(map(len, objects))):
        return False
    values = [value for each in objects for value in each.values()]
    while values and all(type(each) is list for each in values if each is not None):
        values = [item for each in values for item in each or ()]
    return len({_KINDS.get(type(each)) for each in values if each is not None}) == 1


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
            whole = before
            scale = min(step, MAX_DIGITS - before)
            kind = pa.decimal128(whole + scale, scale)
    return kind


def common_schema(schemas: Iterable[pa.Schema], *, exact_names: bool = False, to_text: bool = True) -> pa.Schema:
    """One schema for values from which several were inferred, none of which has been stored.

    Of unrelated types the first is kept, except that text wins with `to_text`. With `exact_names`, a field is left out
    if an earlier one has its name in another case.
    """

    def common_fields(fields: Iterable[pa.Field]) -> list[pa.Field]:
        by_name: dict[str, list[pa.Field]] = {}
        for field in fields:
            namesakes = by_name.setdefault(field.name.lower(), [])
            if exact_names and namesakes and namesakes[0].name != field.name:
                continue
            namesakes.append(field)
        merged = []
        for namesakes in by_name.values():
            kind = common(map(known_type, namesakes))
            merged.append(inferred_field(namesakes[0].name, kind))
        return merged

    def common(given: Iterable[pa.DataType]) -> pa.DataType:
        kinds = [kind for kind in given if kind != _NONE]
        if not kinds:
            return _NONE
        first = _preferred_type(kinds) if to_text else kinds[0]
        if pa.types.is_list(first):
            return pa.list_(common(kind.value_type for kind in kinds if pa.types.is_list(kind)))
        if not pa.types.is_nested(first):
            return _common_scalar(first, kinds)
        fields = [field for struct in filter(pa.types.is_struct, kinds) for field in struct]
        items = [kind.item_type for kind in kinds if pa.types.is_map(kind) and kind != _EMPTY_OBJECT]
        if items:
            return pa.map_(pa.string(), common([*items, *map(known_type, fields)]))
        return pa.struct(common_fields(fields)) if fields else _EMPTY_OBJECT

    return pa.schema(common_fields(field for schema in schemas for field in schema))


def _preferred_type(kinds: list[pa.DataType]) -> pa.DataType:
    """Choose among unrelated types: the first nested one, or else text if some values need it, or else the first."""
    for kind in kinds:
        if pa.types.is_nested(kind):
            return kind
    has_text = any(kind in _TEXTS for kind in kinds)
    has_only_times = all(kind in _TEXTS and kind != pa.string() for kind in kinds)
    if has_text and not has_only_times:
        return pa.string()
    return kinds[0]


def _common_scalar(first: pa.DataType, kinds: list[pa.DataType]) -> pa.DataType:
    """Widen `first` to hold those of `kinds` that are related to it."""
    numbers = [
        kind for kind in kinds if pa.types.is_integer(kind) or pa.types.is_decimal(kind) or pa.types.is_floating(kind)
    ]
    if first in numbers:
        if pa.float64() in kinds:
            return pa.float64()
        columns = [pa.schema({"number": kind}) for kind in numbers]
        return functools.reduce(merge_schemas, columns).field(0).type
    if first in _TEXTS:  # these are listed widest first
        return next(kind for kind in _TEXTS if kind in (first, *kinds))
    return first
