"""Binds parameters into a `where`, by replacing each placeholder with a literal of the value's type.

This happens in the caller's process and without the parser, so it needs no extra, and brokers receive ordinary filters.
Only lists that would make the text too long stay beside it; see `value_lists`.
"""

import datetime as dt
import re
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from enum import Enum
from typing import Any, cast, overload
from uuid import UUID

import pyarrow as pa

from jjq.base.checks import check_list, counted, short_repr
from jjq.base.single_columns import is_instance_of, known_length
from jjq.classes.annotations import is_path_or_url
from jjq.columns.schema import MAX_DIGITS
from jjq.errors import InvalidArgument
from jjq.filters.language import MAX_CHARACTERS
from jjq.filters.sql_text import format_literal, split_tokens
from jjq.filters.value_lists import Constant, check_count, count_values, format_constant, inline_lists
from jjq.model import ValueList, Where, WhereWithLists

type Params = Sequence[object] | Mapping[str, object] | None
_LONG_RANGE = range(-(2**63), 2**63)


@overload
def bind(where: Where, params: Params) -> Where: ...
@overload
def bind(where: Where | None, params: Params) -> Where | None: ...
def bind(where: Where | None, params: Params) -> Where | None:
    """Return `where` with a list's values in place of `?` or `$1`, or a dict's values in place of `$name`.

    Raises InvalidArgument unless each placeholder has a value, and each value is used.
    """
    if params is None:
        return where
    if not isinstance(where, str):
        raise InvalidArgument(f"params need a where with placeholders, such as 'id = ?', not {short_repr(where)}")
    values = _values_by_name(params)
    unused_names = dict.fromkeys(values)
    highest_number = 0
    follows_in = False
    pieces = []
    value_lists: list[ValueList] = []
    for kind, text in split_tokens(where):
        if kind == "placeholder":
            name = text[1:] or str(highest_number + 1)
            if re.fullmatch("[0-9]{1,9}", name):
                highest_number = max(highest_number, int(name))
            if name not in values:
                raise InvalidArgument(
                    f"where {short_repr(where)}: params has {counted(len(values), 'value')}, but none for parameter "
                    f"{name}; pass a list for ?, or a dict for $name"
                )
            unused_names.pop(name, None)
            if follows_in:
                check_count(count_values(value_lists) + known_length(values[name]))  # before it is converted
                # An iterator can be read only once, but its name may be used again.
                values[name] = items = check_list(
                    values[name], object, f"parameter {name} follows IN, so it must be a list"
                )
                check_count(count_values(value_lists) + len(items))
                value_lists.append(_to_value_list(name, items))
                pieces.append(" (?) ")
            else:
                # The spaces keep the literal apart from its neighbours: `-?` must not become the comment `--1`.
                pieces.append(f" {format_constant(_to_constant(name, values[name]))} ")
        elif kind == "comment":
            pieces.append(" ")  # so that no value can end up in what the parser takes for a comment
        else:
            pieces.append(text)
        if kind not in ("space", "comment"):
            follows_in = text.upper() == "IN"
    if unused_names:
        raise InvalidArgument(
            f"where {short_repr(where)} has no placeholder for parameter {next(iter(unused_names))}; "
            "write ? or $name without quotes, or remove the value from params"
        )
    sql = "".join(pieces)
    if not value_lists:
        return sql
    where_with_lists = WhereWithLists(sql, tuple(value_lists))
    return inline_lists(where_with_lists, MAX_CHARACTERS) or where_with_lists


def _values_by_name(params: object) -> dict[str, object]:
    """Return the values by name. Those of a list are numbered from 1."""
    if isinstance(params, Mapping):
        return {str(name): value for name, value in params.items()}
    expectation = "params must be a list for the placeholders ?, or a dict for $name"
    if isinstance(params, set | frozenset):
        raise InvalidArgument(f"{expectation}, not a set, which has no order")
    if is_instance_of(params, "numpy", "ndarray") and getattr(params, "ndim", 0) > 1:  # each row is a list
        params = list(cast(Iterable[object], params))
    values = check_list(params, object, expectation)
    return {str(number): value for number, value in enumerate(values, start=1)}


def _to_value_list(name: str, items: Iterable[object]) -> ValueList:
    value_list: dict[str, list[Any]] = {}
    for item in items:
        kind, value = _to_constant(name, item)
        value_list.setdefault(kind, []).append(value)
    return value_list


def _to_constant(name: str, parameter: object) -> Constant:
    # The usual values of long lists need no conversion.
    if type(parameter) is int and parameter in _LONG_RANGE:
        return "integer", parameter
    if type(parameter) is str and parameter.isascii():
        return "text", parameter
    if type(parameter) is UUID:
        return "uuid", str(parameter)
    try:
        return _convert_value(_to_builtin(parameter))
    except (TypeError, ValueError, OverflowError) as error:
        raise InvalidArgument(f"parameter {name} cannot be {short_repr(parameter)}: {error}") from None


def _convert_value(value: object) -> Constant:
    if value is None:
        return "null", None
    if isinstance(value, bool):
        return "boolean", value
    if isinstance(value, int) and int(value) in _LONG_RANGE:
        return "integer", int(value)
    if isinstance(value, int | Decimal):
        number = Decimal(value)
        if not number.is_finite() or abs(number.adjusted()) > MAX_DIGITS:
            raise ValueError(f"an exact number must be finite and have at most {MAX_DIGITS} digits")
        return "decimal", format_literal(number)
    if isinstance(value, float):
        return "double", repr(float(value))
    if isinstance(value, str):
        return "text", value.encode().decode()  # refuses surrogates, and ignores a subclass's `__str__`
    if isinstance(value, bytes | bytearray | memoryview):
        return "binary", value.hex()
    if isinstance(value, UUID):
        return "uuid", str(value)
    if isinstance(value, dt.date | dt.time):
        return _convert_time(value)
    if isinstance(value, Iterable) and not isinstance(value, Mapping):
        raise TypeError("a list must directly follow IN, as in 'id IN ?'")
    raise TypeError("use text, bytes, a number, a boolean, a UUID, a date, a time or None")


def _to_builtin(value: Any) -> object:
    """Unwrap an enum, a path, or a scalar of Arrow or NumPy."""
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, pa.Scalar):
        return value.as_py()
    if is_path_or_url(type(value)):
        return str(value)
    is_numpy_scalar = type(value).__module__ == "numpy" and getattr(value, "ndim", None) == 0
    if is_numpy_scalar and value.dtype.kind == "M":
        return _convert_datetime64(value)
    if is_numpy_scalar and value.dtype.kind != "m":  # `item` can turn a duration into a plain number
        return value.item()
    return value


def _convert_datetime64(value: Any) -> dt.date:
    """Return the equal date or datetime. Raises ValueError if there is none."""
    builtin_value = value.item()
    if isinstance(builtin_value, int):  # the unit is finer than microseconds, or the year is out of range
        rounded_value = value.astype("datetime64[us]")
        if rounded_value.astype(value.dtype) == value:
            builtin_value = rounded_value.item()
    if isinstance(builtin_value, dt.date):
        return builtin_value
    raise ValueError("use a time in the years 1 to 9999, in whole microseconds")


def _convert_time(value: dt.date | dt.time) -> Constant:
    if isinstance(value, dt.time):
        return "time", value.isoformat()
    if not isinstance(value, dt.datetime):
        return "date", value.isoformat()
    if value.utcoffset() is None:
        return "timestamp_ntz", value.isoformat()
    return "timestamp", value.astimezone(dt.UTC).isoformat()
