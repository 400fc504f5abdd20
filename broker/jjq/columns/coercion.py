"""Conversion of Python values to arrays, rejecting those that pyarrow would silently round, truncate or reinterpret."""

import dataclasses
import functools
from collections.abc import Callable, Iterable, Mapping, Sequence, ValuesView
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation
from enum import Enum
from numbers import Integral, Real
from operator import attrgetter, countOf
from types import NoneType
from typing import Any
from uuid import UUID

import pyarrow as pa

from jjq.base.clock import EARLIEST_US, LATEST_US, timestamp_problem
from jjq.classes.annotations import is_path_or_url
from jjq.classes.exclusions import ExcludedField, excluded_names, excluding_fields
from jjq.classes.instances import defaulted_fields
from jjq.columns import compute as pc
from jjq.columns.schema import match_names
from jjq.errors import SchemaMismatch

_FLOAT32_OVERFLOW = 2.0**128 - 2.0**103  # becomes infinite as a 32-bit float
_NUMBERS: Any = (Real, Decimal)
_NUMPY_TIMES = ("datetime64", "timedelta64")
_EPOCH_DAY = date(1970, 1, 1).toordinal()
_LAST_DAY = date.max.toordinal()
# What `to_array` raises for a value that a column cannot hold.
# pyarrow raises KeyError for a mapping that is no dict, because it reads that as a sequence.
CONVERSION_ERRORS = (pa.ArrowNotImplementedError, TypeError, ValueError, OverflowError, KeyError)


def to_array(values: Sequence[Any], kind: pa.DataType) -> Any:
    """Convert Python values without changing any. The result is chunked if it is too large for one array."""
    try:
        check_values(values, kind)
        return pa.array(values, kind)
    except CONVERSION_ERRORS:
        values = [_to_builtin(value, kind) for value in values]
    check_values(values, kind)
    return pa.array(values, kind)


@dataclasses.dataclass(slots=True, repr=False)
class ObjectFields:
    """Stands for a dataclass or a pydantic model. Unlike a dict, it is no value for a map or a JSON field."""

    fields: Mapping[str, Any]
    excluded_names: Sequence[str] = ()  # see `as_mapping`

    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"  # the original may hide some of its fields


def as_mapping(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of a mapping, dataclass, pydantic model, named tuple or Spark row, or else None.

    The fields that a pydantic object excludes from its output are left out. To store the result, use `as_row_for`.
    """
    if isinstance(value, ObjectFields):
        return value.fields
    kind: Any = type(value)
    if (names := _field_names(kind)) is not None:
        return _read_attributes(value, kind, names)
    if isinstance(value, Mapping):
        return value
    if hasattr(kind, "model_fields"):
        return _read_attributes(value, kind, kind.model_fields) | (value.model_extra or {})
    if isinstance(value, tuple) and hasattr(value, "__fields__"):
        fields = dict(zip(value.__fields__, value, strict=False))
        # A Spark row with duplicate field names cannot become a mapping.
        return fields if len(fields) == len(value) else None
    return None


def as_row_for(value: Any, target: pa.Schema | pa.StructType) -> Mapping[Any, Any] | None:
    """Return `as_mapping(value)`. Raises ExcludedField if `target` would get a null for a field that is left out."""
    kind: type = type(value)
    if isinstance(value, ObjectFields):
        omitted_names = value.excluded_names
    else:
        omitted_names = excluded_names(value) if excluding_fields(kind) else ()
    for name in omitted_names:
        if name.lower() in map(str.lower, target.names):
            raise ExcludedField(
                f"{kind.__name__} excludes {name!r} from its output, but the topic stores that field; in place "
                "of the object, pass model.model_dump() to store null, or dict(model) to store the value (for a "
                f"dataclass, dataclasses.asdict). In a nested model, replace the inner {kind.__name__} that way"
            )
    return as_mapping(value)


def _read_attributes(instance: Any, kind: Any, names: Iterable[str]) -> dict[str, Any]:
    """Convert an object to a row, with one column for each attribute in `names`. `kind` is the object's class.

    Refuse an attribute that is None if readers would get the field's default instead. The writer has to check, because
    a reader cannot tell a pushed None from the null of a column that was added later.
    """
    if excluding_fields(kind):
        omitted_names = excluded_names(instance)
        names = [name for name in names if name not in omitted_names]
    row = {}
    for name in names:
        row[name] = field_value = getattr(instance, name)
        if field_value is None and name in defaulted_fields(kind):
            raise SchemaMismatch(
                f"field {name!r} of {kind.__name__} is None, which would be read back as its default; add `| None` to "
                "its type"
            )
    return row


@functools.lru_cache(256)
def _field_names(kind: type) -> Sequence[str] | None:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return getattr(kind, "_fields", None) if issubclass(kind, tuple) else None


def _is_misread(kind: type) -> bool:
    """Return whether pyarrow would read the wrong items from a value of this class.

    pyarrow reads a pandas Series in the order of its labels, and ignores the mask of a NumPy array.
    """
    return hasattr(kind, "mask") and hasattr(kind, "tolist")


def _to_builtin(value: Any, kind: pa.DataType) -> Any:
    """Convert a value, at any depth, to the built-in Python types that pyarrow accepts for the type `kind`.

    This covers record objects, enums, UUIDs, paths, URLs, NumPy times and decimals. The names of struct fields get the
    schema's spelling.
    """
    if isinstance(value, Enum):
        value = value.value
    if _is_misread(type(value)):
        value = value.tolist()
    if pa.types.is_temporal(kind) and type(value).__name__ in _NUMPY_TIMES:
        return _convert_numpy_time(value, kind)
    if isinstance(value, UUID) and (pa.types.is_string(kind) or pa.types.is_binary(kind)):
        return str(value) if pa.types.is_string(kind) else value.bytes
    if pa.types.is_string(kind) and is_path_or_url(type(value)):
        return str(value)
    if pa.types.is_struct(kind) and type(value) is tuple and len(value) == kind.num_fields:
        value = dict(zip(kind.names, value, strict=True))  # pyarrow cannot mix tuples and dicts
    row = as_row_for(value, kind) if pa.types.is_struct(kind) else None
    if row is not None and all(isinstance(name, str) for name in row):
        types = {field.name: field.type for field in kind}
        try:
            pairs = zip(match_names(list(row), list(types)), row.values(), strict=True)
        except SchemaMismatch as error:
            raise ValueError(error.message) from None
        return {name: _to_builtin(item, types.get(name, pa.null())) for name, item in pairs}
    numpy_kind = getattr(getattr(value, "dtype", None), "kind", None)
    is_time_array = numpy_kind in ("m", "M") and value.ndim == 1  # timedelta64 or datetime64
    if pa.types.is_list(kind) and (is_time_array or isinstance(value, (list, tuple, set, frozenset, ValuesView))):
        return [_to_builtin(item, kind.value_type) for item in value]
    if pa.types.is_map(kind) and isinstance(value, Mapping):
        return [(_to_builtin(key, kind.key_type), _to_builtin(item, kind.item_type)) for key, item in value.items()]
    if pa.types.is_float64(kind) and isinstance(value, Decimal) and Decimal(repr(float(value))) == value:
        return float(value)
    if pa.types.is_decimal(kind) and isinstance(value, (Decimal, Integral, int)) and type(value) is not bool:
        number = value if isinstance(value, Decimal) else int(value)
        return decimal_rescaler(kind)(number)
    return value


def _convert_numpy_time(value: Any, kind: pa.DataType) -> Any:
    """Convert a NumPy time of any unit to a date, datetime or timedelta for a column of type `kind`.

    NumPy has no time zones, and defines its times as UTC. Raises ValueError if the value would change.
    """
    if value != value:  # NaT
        return None
    name = type(value).__name__
    is_date = pa.types.is_date(kind)
    # A duration without a unit, or in years or months, has no fixed length.
    if name == "timedelta64" and (is_date or value.dtype.name in (name, f"{name}[Y]", f"{name}[M]")):
        raise ValueError(f"{value!r} is not {'a date' if is_date else 'a fixed length of time'}")
    rescaled_time = value.astype(f"{name}[{'D' if is_date else 'us'}]")
    if rescaled_time.astype(value.dtype) != value:
        raise ValueError(f"{value} {'has a time of day' if is_date else 'has nanoseconds or is out of range'}")
    moment = rescaled_time.item()
    if type(moment) is int:  # NumPy returns the count if Python has no such time
        raise ValueError(f"{value} is out of range")
    return moment.replace(tzinfo=UTC) if isinstance(moment, datetime) and getattr(kind, "tz", None) else moment


@functools.lru_cache(256)
def decimal_rescaler(kind: pa.DataType) -> Callable[[Decimal | int], Decimal]:
    """Return a function that gives a number the scale of a decimal type, or raises ValueError if it does not fit."""
    quantize = Context(prec=kind.precision, traps=[Inexact, InvalidOperation]).quantize
    unit = Decimal(f"1e{-kind.scale}")

    def rescale(value: Decimal | int) -> Decimal:
        try:
            scaled_value = quantize(value, unit)
        except ArithmeticError:
            raise ValueError(f"{value} has too many digits, so storing it would cause data loss") from None
        if scaled_value.is_nan():
            raise ValueError("NaN is not a decimal number")
        return scaled_value

    return rescale


def has_list_view(kind: pa.DataType) -> bool:
    """Whether a type is a list view or holds one."""
    is_ = pa.types
    if is_.is_dictionary(kind):
        return has_list_view(kind.value_type)
    if is_.is_list_view(kind) or is_.is_large_list_view(kind):
        return True
    return any(has_list_view(kind.field(i).type) for i in range(kind.num_fields))


def find_duplicate_field(kind: pa.DataType) -> str | None:
    """Return a duplicate struct field name at any depth, or None. pyarrow would drop one of the two fields."""
    if pa.types.is_dictionary(kind):
        return find_duplicate_field(kind.value_type)
    fields = [kind.field(i) for i in range(kind.num_fields)]
    names: list[str] = [field.name for field in fields] if pa.types.is_struct(kind) else []
    repeated_name = next((name for name in names if names.count(name) > 1), None)
    nested_repeats = (find_duplicate_field(field.type) for field in fields)
    return next((name for name in (repeated_name, *nested_repeats) if name is not None), None)


def first_out_of_range(column: Any) -> int | None:
    """Return the first row with a date or timestamp outside the years 1 to 9999, or None."""
    if pa.types.is_timestamp(column.type):
        numbers = column.cast(pa.int64())
        low = EARLIEST_US
        high = LATEST_US
    elif pa.types.is_date(column.type):
        numbers = column.cast(pa.int32())
        low = 1 - _EPOCH_DAY
        high = _LAST_DAY - _EPOCH_DAY
    else:
        return None
    row = pc.index(pc.or_(pc.less(numbers, low), pc.greater(numbers, high)), True).as_py()
    return None if row < 0 else int(row)


def check_values(values: Sequence[Any], kind: pa.DataType) -> None:
    """Raise ValueError for Python values that pyarrow would silently change.

    Raises TypeError for text in a date or timestamp column, where pyarrow's own error is misleading. Other mismatches
    are left to pyarrow.
    """
    check = _CHECKS.get(kind.id)
    if check is not None:
        check(values, kind)


def all_of_type(values: Sequence[Any], kind: type) -> bool:
    return countOf(map(type, values), kind) == len(values)


def _check_integers(values: Sequence[Any], kind: pa.DataType) -> None:
    """Raise for values that pyarrow would silently truncate or misread when it stores them as integers."""
    if all_of_type(values, int) or set(map(type, values)) <= {int, NoneType}:
        return
    for value in values:
        if type(value).__name__ in _NUMPY_TIMES:  # pyarrow takes one unit only, and does not check the range
            raise TypeError(f"{value!r} is not a number")
        if isinstance(value, Decimal) and value and value.adjusted() > 19:  # expanding 1e999999 would take minutes
            raise ValueError(f"{value} is too large")
        is_boxed = hasattr(value, "__len__") and getattr(value, "ndim", None) == 0  # a NumPy array or a tensor
        if (is_boxed or isinstance(value, _NUMBERS)) and not _is_whole(value):
            raise ValueError(f"{value} is not a whole number")
        if isinstance(value, timedelta) and _nanoseconds(value):
            raise ValueError(f"{value} has nanoseconds")


def _is_whole(value: Any) -> bool:
    try:
        return bool(int(value) == value)
    except ValueError, OverflowError:  # not a number, or infinite
        return False


def _check_timestamps(values: Sequence[Any], kind: pa.DataType) -> None:
    """Raise for text, nanoseconds, implausible numbers, and datetimes that wrongly have or lack a time zone."""
    has_zone = kind.tz is not None
    other_values = []
    if all_of_type(values, datetime):
        naive_count = list(map(attrgetter("tzinfo"), values)).count(None)
        if naive_count == (0 if has_zone else len(values)):
            return
    for value in values:
        if not isinstance(value, datetime):
            if isinstance(value, str):
                raise TypeError(f"{value!r} is text; use a datetime, or microseconds since the epoch")
            other_values.append(value)
        elif (value.tzinfo is None) is has_zone:
            zone = "no time zone, but the column requires one" if has_zone else "a time zone, but the column has none"
            raise _datetime_error(value, f"has {zone}")
        elif type(value) is not datetime and _nanoseconds(value):
            raise _datetime_error(value, "has nanoseconds")
    if other_values:
        _check_integers(other_values, kind)
        for value in other_values:
            if (type(value) is int or isinstance(value, _NUMBERS)) and (problem := timestamp_problem(int(value))):
                raise ValueError(f"{value} {problem}; numbers are microseconds since the epoch")


def _nanoseconds(value: Any) -> Any:
    """Return the nanosecond part of a pandas Timestamp or Timedelta."""
    return getattr(value, "nanosecond", None) or getattr(value, "nanoseconds", None)


def _datetime_error(value: datetime, problem: str) -> ValueError:
    """Build the error for a datetime. pandas' NaT, a datetime that is unequal to itself, gets its own advice."""
    return ValueError("NaT is not a valid time; use None for null" if value != value else f"{value} {problem}")


def _check_dates(values: Sequence[Any], kind: pa.DataType) -> None:
    """Raise for datetimes, text, and numbers that are not whole epoch days in the years 1 to 9999."""
    if set(map(type, values)) <= {date, NoneType}:
        return
    for value in values:
        if isinstance(value, datetime):
            raise _datetime_error(value, "has a time of day; take its date()")
        if isinstance(value, str):
            raise TypeError(f"{value!r} is text; use a date, or days since the epoch")
    _check_integers(values, kind)
    for value in values:
        if (type(value) is int or isinstance(value, _NUMBERS)) and not 0 < int(value) + _EPOCH_DAY <= _LAST_DAY:
            raise ValueError(f"{value} is outside the years 1 to 9999; numbers are days since the epoch")


def _check_floats(values: Sequence[Any], kind: pa.DataType) -> None:
    """Raise ValueError for booleans, and for numbers that would overflow in a float column of type `kind`."""
    classes = () if all_of_type(values, float) else set(map(type, values))
    if any(value_class.__name__ in ("bool", "bool_") for value_class in classes):  # including NumPy's
        raise ValueError("true and false are not numbers")
    if any(value_class is not int and issubclass(value_class, Integral) for value_class in classes):
        for value in values:
            if isinstance(value, Integral) and int(value) >= 2**63:  # pyarrow reads NumPy's uint64 as signed
                raise ValueError(f"{value} is too large")
    if kind.bit_width == 32:
        for value in values:
            if isinstance(value, float) and _FLOAT32_OVERFLOW <= abs(value) < float("inf"):
                raise ValueError(f"{value} is too large")


def _check_times(values: Sequence[Any], kind: pa.DataType) -> None:
    for value in values:
        if isinstance(value, time) and value.tzinfo is not None:
            raise ValueError(f"{value} has a time zone, but the column has none")
        if not isinstance(value, (time, NoneType, pa.Scalar)):
            raise TypeError(f"{value!r} is not a datetime.time")


def _check_lists(values: Sequence[Any], kind: pa.DataType) -> None:
    for value_class in set(map(type, values)):
        if issubclass(value_class, (str, bytes)):
            raise TypeError("expected a list, not text")
        if _is_misread(value_class):
            raise TypeError(f"expected a list, not {value_class.__name__}; convert it with tolist()")
    if kind.value_type.id in _CHECKS:
        check_values([*value for value in values if hasattr(value, "__len__")], kind.value_type)


def _refuse_text(values: Sequence[Any]) -> None:
    """Raise TypeError for text or bytes, because pyarrow would take empty text for an empty map or struct."""
    if any(issubclass(value_class, (str, bytes)) for value_class in set(map(type, values))):
        raise TypeError("expected a mapping, not text")


def _check_maps(values: Sequence[Any], kind: pa.DataType) -> None:
    """Check the keys and items of maps. A map is a mapping, or a list of pairs or of `key` and `value` dicts."""
    _refuse_text(values)
    pairs = [
        (pair.get("key"), pair.get("value")) if isinstance(pair, dict) and len(pair) == 2 else pair
        for value in values
        if hasattr(value, "__len__")
        for pair in (value.items() if isinstance(value, Mapping) else value)
    ]
    check_values([key for key, _ in pairs], kind.key_type)
    check_values([item for _, item in pairs], kind.item_type)


def _check_structs(values: Sequence[Any], kind: pa.DataType) -> None:
    """Check that struct values have only known fields, and then check the values of each field."""
    _refuse_text(values)
    names = [field.name for field in kind]
    known_names = set(names)
    rows = []
    for value in values:
        if isinstance(value, tuple):
            if type(value) is not tuple and as_mapping(value) is not None:
                raise TypeError("pyarrow would match a named tuple's fields by position; convert it to a dict")
            row: Mapping[str, Any] = dict(zip(names, value, strict=False))
        elif isinstance(value, (Mapping, list)):
            row = dict(value)
        else:
            continue
        if not known_names.issuperset(row):
            unknown_name = next(name for name in row if name not in known_names)
            raise ValueError(f"there is no field {unknown_name!r}; its fields are {', '.join(names)}")
        rows.append(row)
    for field in kind:
        check_values([row.get(field.name) for row in rows], field.type)


_CHECKS: dict[int, Callable[[Sequence[Any], pa.DataType], None]] = {
    **dict.fromkeys((pa.lib.Type_INT8, pa.lib.Type_INT16, pa.lib.Type_INT32, pa.lib.Type_INT64), _check_integers),
    pa.lib.Type_DURATION: _check_integers,
    pa.lib.Type_TIMESTAMP: _check_timestamps,
    pa.lib.Type_TIME64: _check_times,
    pa.lib.Type_DATE32: _check_dates,
    pa.lib.Type_FLOAT: _check_floats,
    pa.lib.Type_DOUBLE: _check_floats,
    pa.lib.Type_LIST: _check_lists,
    pa.lib.Type_MAP: _check_maps,
    pa.lib.Type_STRUCT: _check_structs,
}
