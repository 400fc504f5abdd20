"""Finds the types that hold decoded values. Stored types gain fields or widen, unless they are provisional."""

import functools
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime, time
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.base.clock import REAL_CLASSES
from jjq.columns.evolution import merge_schemas
from jjq.columns.id_keys import keys_rarely_repeat
from jjq.columns.iso_times import may_be_range
from jjq.columns.json_values import SpelledNumber
from jjq.columns.provisional import (
    innermost_type,
    is_inferred,
    is_placeholder,
    known_type,
    with_inferred_flag,
    with_innermost_type,
)
from jjq.columns.schema import MAX_DEPTH, MAX_DIGITS, TIME, TIMESTAMP
from jjq.decoding.values import as_number, fits_double, map_entries_of, parse_time
from jjq.errors import SchemaMismatch

_NONE = pa.null()
_OBJECT = pa.struct([])
_LIST = pa.list_(pa.null())
_NUMBER = pa.int64()
_LOCAL_TIME = pa.timestamp("us")
_KINDS = {bool: pa.bool_(), dict: _OBJECT, list: _LIST, bytes: pa.binary(), time: TIME}
_KINDS[REAL_CLASSES.date] = pa.date32()
_KINDS |= dict.fromkeys((int, Decimal, SpelledNumber, float), _NUMBER)
_SCALES = (0, 2, 6, 12, 19)  # few steps, because each one changes the schema
_INT64_DIGITS = 19
_EMPTY_OBJECT = pa.map_(pa.string(), _NONE)
# The types that a JSON string can become. Each can hold the values of the types after it.
_TEXT_TYPES = (pa.string(), TIMESTAMP, _LOCAL_TIME, pa.date32())


class InferenceOptions(NamedTuple):
    """What inference may do with a new field."""

    infers_maps: bool  # a nested object whose names look like data becomes a map
    has_zone: bool  # a time zone is declared, so times with and without one can share a column


def count_columns(fields: Iterable[pa.Field]) -> int:
    """The number of columns, counting each nested field."""
    return sum(
        1
        if not field.type.num_fields or is_placeholder(field)
        else count_columns(map(field.type.field, range(field.type.num_fields)))
        for field in fields
    )


def grow_fields(
    fields: Iterable[pa.Field], objects: Sequence[dict[str, Any]], options: InferenceOptions, depth: int = 0
) -> list[pa.Field]:
    """Return `fields`, extended and widened to hold the objects' values. A name with only nulls adds no field."""
    fields_by_name = {field.name: field for field in fields}
    spellings = {name.lower(): name for name in fields_by_name}
    columns: dict[str, list[Any]] = {}
    for row in objects:
        for name, value in row.items():
            if value is not None:
                columns.setdefault(
                    name if name in fields_by_name else spellings.setdefault(name.lower(), name), []
                ).append(value)
    for name, values in columns.items():
        field = fields_by_name.get(name)
        if field is None or is_inferred(field):
            kind = _NONE if field is None else known_type(field)
            kind = _grow_type(kind, values, True, options, depth + 1)
            is_new = field is None or is_placeholder(field)
            fields_by_name[name] = inferred_field(name, kind) if is_new else fields_by_name[name].with_type(kind)
        else:
            fields_by_name[name] = field.with_type(_grow_type(field.type, values, False, options, depth + 1))
    return list(fields_by_name.values())


def inferred_field(name: str, kind: pa.DataType) -> pa.Field:
    leaf_type = innermost_type(kind)
    field = pa.field(name, with_innermost_type(kind, pa.string()) if leaf_type == _NONE else kind)
    return with_inferred_flag(field, leaf_type in (_NONE, _NUMBER, pa.float64(), TIMESTAMP))


def _grow_type(
    kind: pa.DataType, raw_values: Iterable[Any], inferred: bool, options: InferenceOptions, depth: int
) -> pa.DataType:
    """Return a type that extends `kind` to hold the given values.

    `inferred` means that `kind` was itself inferred, so an int64 may still become a double. Where no value shows the
    type, as for the items of empty lists, the result has the type `null`.
    """
    values = [value for value in raw_values if value is not None]
    if depth > MAX_DEPTH:
        raise SchemaMismatch(f"the value has more than {MAX_DEPTH} levels of nesting")
    if kind == _NONE and values:
        kind = _majority_type(values, options.has_zone)
    if pa.types.is_struct(kind) or kind == _EMPTY_OBJECT:
        old_fields = list(kind) if pa.types.is_struct(kind) else []
        values = [value for value in values if type(value) is dict]
        if old_fields or not (options.infers_maps and _has_data_as_names(values)):
            fields = grow_fields(old_fields, values, options, depth)
            return pa.struct(fields) if fields else _EMPTY_OBJECT
        # The objects' keys look like data, so continue with a map instead of a struct.
        kind = _EMPTY_OBJECT
    if pa.types.is_list(kind):
        items = (*value for value in values if type(value) is list)
        item_type = _grow_type(kind.value_type, items, inferred, options, depth + 1)
        return pa.list_(kind.value_field.with_type(item_type))
    if pa.types.is_map(kind):
        items = (item for value in values for _, item in map_entries_of(value) or ())
        item_type = _grow_type(kind.item_type, items, inferred, options, depth + 2)
        return pa.map_(kind.key_field, kind.item_field.with_type(item_type))
    if inferred and kind == _NUMBER and _number_type(values) == pa.float64():
        return pa.float64()
    if pa.types.is_integer(kind) or pa.types.is_decimal(kind):
        return _widen_number(kind, [number for number in map(as_number, values) if number is not None])
    if kind == pa.float32():
        exact_up_to = 1 << 24  # a float32 holds every integer up to this
        if not all(-exact_up_to <= (as_number(value) or 0) <= exact_up_to for value in values):
            return pa.float64()
    return kind


def _kind_of(value: Any) -> pa.DataType:
    if type(value) is str and (parsed_time := parse_time(value)) and not may_be_range(value):
        value = parsed_time
    if isinstance(value, datetime):
        return _LOCAL_TIME if value.tzinfo is None else TIMESTAMP
    if isinstance(value, REAL_CLASSES.date):  # under freezegun, parsing gives a subclass
        return pa.date32()
    return _KINDS.get(type(value), pa.string())


def _majority_type(values: Sequence[Any], has_zone: bool) -> pa.DataType:
    """Return the type of most values, so that a stray value does not decide it. Text wins a tie."""
    counts = Counter({pa.string(): 0}) + Counter(map(_kind_of, values))
    if counts[TIMESTAMP] or counts[_LOCAL_TIME]:
        is_zoned = counts[TIMESTAMP] >= (1 if has_zone else counts[_LOCAL_TIME])
        winner = TIMESTAMP if is_zoned else _LOCAL_TIME
        counts[winner] += sum(counts.pop(kind, 0) for kind in _TEXT_TYPES[1:] if kind != winner)
    kind = max([pa.string(), *counts], key=counts.__getitem__)
    return _number_type(values) if kind == _NUMBER else kind


def _number_type(values: Sequence[Any]) -> pa.DataType:
    if not any(isinstance(value, (Decimal, float)) for value in values):
        return _NUMBER
    exact_numbers = [value for value in values if type(value) in (int, Decimal, SpelledNumber)]
    if all(fits_double(Decimal(number)) for number in exact_numbers if len(str(number)) > 15):
        return pa.float64()
    kind = _widen_number(pa.decimal128(1), exact_numbers)
    return pa.float64() if kind == pa.decimal128(1) else kind


def _has_data_as_names(objects: Sequence[dict[str, Any]]) -> bool:
    """Whether the objects have many names, few of which repeat, and values of one kind."""
    if not objects or not keys_rarely_repeat(len(set().union(*objects)), max(map(len, objects))):
        return False
    values = [*mapping.values() for mapping in objects]
    while values and all(type(value) is list for value in values if value is not None):
        values = [*(value or ()) for value in values]
    return len({_KINDS.get(type(value)) for value in values if value is not None}) == 1


def _widen_number(kind: pa.DataType, numbers: Sequence[int | Decimal]) -> pa.DataType:
    """Widen an integer or decimal type to hold the numbers, ignoring those that need over 38 digits.

    An int64 widens to a decimal, since a double would round some values.
    """
    if pa.types.is_integer(kind):
        limit = 1 << (kind.bit_width - 1)
        numbers = [number for number in numbers if not (-limit <= number < limit and number == int(number))]
        if not numbers:
            return kind
        if kind != _NUMBER:
            return _widen_number(_NUMBER, numbers)
    scale = getattr(kind, "scale", 0)
    integer_digits = kind.precision - scale if pa.types.is_decimal(kind) else _INT64_DIGITS
    for number in (Decimal(value) for value in numbers if value):
        _, digits, exponent = number.as_tuple()
        needed_digits = max(integer_digits, number.adjusted() + 1)
        needed_scale = max(scale, len(bytes(digits).rstrip(b"\0")) - len(digits) - int(exponent))
        if (needed_digits, needed_scale) != (integer_digits, scale) and needed_digits + needed_scale <= MAX_DIGITS:
            # Grow the scale in a few large steps, because each step changes the schema.
            rounded_scale = next(
                (candidate for candidate in _SCALES if candidate >= needed_scale > scale), needed_scale
            )
            integer_digits = needed_digits
            scale = min(rounded_scale, MAX_DIGITS - needed_digits)
            kind = pa.decimal128(integer_digits + scale, scale)
    return kind


def common_schema(schemas: Iterable[pa.Schema], *, exact_names: bool = False, to_text: bool = True) -> pa.Schema:
    """Merge several inferred schemas, under which no rows have been stored yet.

    If a field has unrelated types, the first type is kept, except that `to_text` prefers nested types and then text.
    With `exact_names`, a field is left out if an earlier field has the same name in another case.
    """

    def common_fields(fields: Iterable[pa.Field]) -> list[pa.Field]:
        by_name: dict[str, list[pa.Field]] = {}
        for field in fields:
            namesakes = by_name.setdefault(field.name.lower(), [])
            if exact_names and namesakes and namesakes[0].name != field.name:
                continue
            namesakes.append(field)
        merged_fields = []
        for namesakes in by_name.values():
            kind = common_type(map(known_type, namesakes))
            merged_fields.append(inferred_field(namesakes[0].name, kind))
        return merged_fields

    def common_type(candidates: Iterable[pa.DataType]) -> pa.DataType:
        kinds = [kind for kind in candidates if kind != _NONE]
        if not kinds:
            return _NONE
        main_type = _preferred_type(kinds) if to_text else kinds[0]
        if pa.types.is_list(main_type):
            return pa.list_(common_type(kind.value_type for kind in kinds if pa.types.is_list(kind)))
        if not pa.types.is_nested(main_type):
            return _common_scalar(main_type, kinds)
        fields = [*struct for struct in filter(pa.types.is_struct, kinds)]
        items = [kind.item_type for kind in kinds if pa.types.is_map(kind) and kind != _EMPTY_OBJECT]
        if items:
            return pa.map_(pa.string(), common_type([*items, *map(known_type, fields)]))
        return pa.struct(common_fields(fields)) if fields else _EMPTY_OBJECT

    return pa.schema(common_fields([*schema for schema in schemas]))


def _preferred_type(kinds: list[pa.DataType]) -> pa.DataType:
    """Choose among unrelated types: the first nested one, or else text if some values need it, or else the first."""
    for kind in kinds:
        if pa.types.is_nested(kind):
            return kind
    has_text = any(kind in _TEXT_TYPES for kind in kinds)
    has_only_times = all(kind in _TEXT_TYPES and kind != pa.string() for kind in kinds)
    if has_text and not has_only_times:
        return pa.string()
    return kinds[0]


def _common_scalar(main_type: pa.DataType, kinds: list[pa.DataType]) -> pa.DataType:
    """Widen `main_type` to hold those of `kinds` that are related to it."""
    numbers = [
        kind for kind in kinds if pa.types.is_integer(kind) or pa.types.is_decimal(kind) or pa.types.is_floating(kind)
    ]
    if main_type in numbers:
        if pa.float64() in kinds:
            return pa.float64()
        columns = [pa.schema({"number": kind}) for kind in numbers]
        return functools.reduce(merge_schemas, columns).field(0).type
    if main_type in _TEXT_TYPES:  # these are listed widest first
        return next(kind for kind in _TEXT_TYPES if kind in (main_type, *kinds))
    return main_type
