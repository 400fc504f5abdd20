"""Copies the arguments of a call that may have to wait, because its caller can reuse them after a timeout.

A copy converts to a column exactly as its original would, and is refused if its original would be. Iterators and objects
of unknown classes are not copied, since reading them could block.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import deque
from collections.abc import KeysView, Mapping, ValuesView
from datetime import date, datetime, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any, TypeVar, cast
from uuid import UUID

from jjq.columns.coercion import as_mapping

Value = TypeVar("Value")

_IMMUTABLE_TYPES = frozenset({NoneType, bool, int, float, str, bytes, date, datetime, timedelta, Decimal, UUID})
_ARRAY_PACKAGES = ("numpy", "pandas")


def copy_value(value: Value) -> Value:
    """Returns a deep copy, or the value itself if it cannot be copied."""
    try:
        return cast(Value, _copy(value))
    except Exception:  # noqa: BLE001 - such as a list that contains itself, which the call then refuses
        return value


def copy_row(row: Any) -> Any:
    """`copy_value` for a row. An object becomes a dict, which is much faster than copying it."""
    if type(row) is dict:
        return copy_value(row)
    fields = as_mapping(row)
    return copy_value(row if fields is None else fields)


def copy_rows(rows: Value) -> Value:
    """`copy_row` for each element of a list or tuple."""
    if type(rows) in (list, tuple):
        return cast(Value, list(map(copy_row, cast(list[Any], rows))))
    return copy_value(rows)


def _copy(value: Any) -> Any:
    kind = type(value)
    if kind in _IMMUTABLE_TYPES:
        return value
    if kind is dict and _IMMUTABLE_TYPES.issuperset(map(type, value.values())):
        return value.copy()
    if isinstance(value, list):
        return list(value) if _IMMUTABLE_TYPES.issuperset(map(type, value)) else list(map(_copy, value))
    if isinstance(value, Mapping):
        return {key: _copy(item) for key, item in value.items()}
    if isinstance(value, tuple):
        return _copy_tuple(value)
    if isinstance(value, deque):
        return deque(map(_copy, value))
    if isinstance(value, (KeysView, ValuesView)):
        return dict(enumerate(map(_copy, value))).values()
    if kind is memoryview:
        return memoryview(value.tobytes())
    if isinstance(value, (bytearray, set)):
        return value.copy()
    is_array = kind.__module__.partition(".")[0] in _ARRAY_PACKAGES
    if is_array or dataclasses.is_dataclass(kind) or hasattr(kind, "model_fields"):
        return copy.deepcopy(value)
    return value


def _copy_tuple(value: tuple[Any, ...]) -> tuple[Any, ...]:
    """Copies a tuple, a named tuple or a Spark row."""
    if _IMMUTABLE_TYPES.issuperset(map(type, value)):
        return value
    copied_tuple = tuple.__new__(type(value), map(_copy, value))
    if hasattr(value, "__dict__"):
        vars(copied_tuple).update(vars(value))
    return copied_tuple
