"""Copies the arguments of a call that may have to wait, because its caller can reuse them after a timeout.

A copy converts to a column exactly as its original would, and is refused if its original would be. Iterators and objects
of unknown classes are not copied, since reading them could block.
"""

import array
import contextlib
import copy
import dataclasses
import functools
import io
import pickle
from collections import UserList, deque
from collections.abc import Callable, Iterator, KeysView, Mapping, ValuesView
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, NoReturn, cast
from uuid import UUID

import pyarrow as pa

from jjq.classes.exclusions import excluded_names, excluding_fields
from jjq.columns.coercion import ObjectFields, as_mapping
from jjq.columns.json_fields import PickledValue, has_json

_IMMUTABLE_TYPES = frozenset(
    {NoneType, bool, int, float, str, bytes, date, datetime, timedelta, Decimal, UUID, PickledValue}
)
_VALUE_METHODS = ("__len__", "__index__", "__int__", "__float__", "__fspath__")
_ARRAY_PACKAGES = ("numpy", "pandas")


def copy_value[Value](value: Value) -> Value:
    """Returns a deep copy, or the value itself if it cannot be copied."""
    if type(value) in _IMMUTABLE_TYPES:
        return value
    try:
        return cast(Value, _copy(value))
    except RecursionError:  # such as a list that contains itself, which the call then refuses
        return value


def copy_row(row: Any) -> Any:
    """`copy_value` for a row. An object becomes a dict, which is faster, unless it may exclude fields."""
    if type(row) is dict or _may_exclude_fields(row):
        return copy_value(row)
    fields = as_mapping(row)
    return copy_value(row if fields is None else fields)


def _may_exclude_fields(row: Any) -> bool:
    kind: type = type(row)
    return isinstance(row, ObjectFields) or bool(excluding_fields(kind))


def copy_rows[Value](rows: Value, schema: pa.Schema) -> Value:
    """`copy_row` for each element of a list or tuple. The values of JSON columns are only pickled."""
    if type(rows) not in (list, tuple):
        return copy_value(rows)
    json_names = [field.name for field in schema if has_json(field)]
    copy_one = functools.partial(_copy_json_row, json_names) if json_names else copy_row
    return cast(Value, list(map(copy_one, cast(list[Any], rows))))


class _BuiltInPickler(pickle.Pickler):
    """Refuses all but the exact built-in types, because other classes may change or fail when they are unpickled."""

    def reducer_override(self, value: object) -> NoReturn:
        raise pickle.PicklingError(type(value))


def _copy_json_row(json_names: list[str], row: Any) -> Any:
    fields = row if type(row) is dict else as_mapping(row)
    if type(fields) is not dict or (fields is not row and _may_exclude_fields(row)):
        return copy_row(row)
    fields = fields.copy()
    for name in json_names:
        if type(value := fields.get(name)) in (dict, list):
            with contextlib.suppress(pickle.PicklingError, RecursionError):  # it is copied instead
                pickled = io.BytesIO()
                _BuiltInPickler(pickled).dump(value)
                fields[name] = PickledValue(pickled.getvalue())
    return copy_value(fields)


def _copy(value: Any) -> Any:
    kind: Any = type(value)
    copier = None if kind in _IMMUTABLE_TYPES else _find_copier(kind)
    return value if copier is None else copier(value)


@functools.lru_cache(1024)
def _find_copier(kind: type) -> Callable[[Any], Any] | None:
    """Returns the function that copies the values of a class, or None if they are left as they are."""
    if dataclasses.is_dataclass(kind) or hasattr(kind, "model_fields"):
        # Whether a hybrid stands for its fields or for a value depends on its column.
        is_hybrid = issubclass(kind, (*_IMMUTABLE_TYPES, Enum)) or any(hasattr(kind, name) for name in _VALUE_METHODS)
        return None if is_hybrid else _copy_object
    for base, copier in _COPIERS.items():
        if issubclass(kind, base):
            return copier
    is_array = kind.__module__.partition(".")[0] in _ARRAY_PACKAGES and hasattr(kind, "__setitem__")
    return _copy_if_possible if is_array else None


def _copy_list(items: Any) -> list[Any]:
    kinds = set(map(type, items)) - _IMMUTABLE_TYPES
    return list(map(_copy, items)) if any(map(_find_copier, kinds)) else list(items)


def _copy_mapping(mapping: Any) -> Any:
    if type(mapping) is dict and _IMMUTABLE_TYPES.issuperset(map(type, mapping.values())):
        return mapping.copy()
    items = list(mapping.items())
    copied_mapping = {key: _copy(item) for key, item in items}
    has_repeated_keys = len(copied_mapping) < len(items)  # as the headers of a request may
    return _copy_if_possible(mapping) if has_repeated_keys else copied_mapping


@functools.lru_cache(1024)
def _named(name: str, stand_in: Any) -> Any:
    """Returns a subclass of `stand_in` with the name of the caller's class, so that errors name that class."""
    return type(name, (stand_in,), {})


class _OrderedSet(set[Any]):
    """Stands for a set, with its members in their order, which another set might not have."""

    def __init__(self, members: set[Any]) -> None:
        super().__init__(members)
        self._members = _copy_list(members)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._members)

    def __repr__(self) -> str:
        return "{" + ", ".join(map(repr, self._members)) + "}"


def _copy_view(view: memoryview) -> memoryview:
    with contextlib.suppress(TypeError, ValueError):  # it was released, or has a format that Python cannot rebuild
        return memoryview(view.tobytes()).cast(cast(Any, view.format), view.shape or ())
    return view


def _copy_object(instance: Any) -> Any:
    """Copies the fields of a dataclass or a pydantic model. Copying the object itself would run its own hooks."""
    try:
        stand_in = _named(type(instance).__name__, ObjectFields)
        omitted_names = instance.excluded_names if isinstance(instance, ObjectFields) else excluded_names(instance)
        return stand_in(_copy_mapping(as_mapping(instance)), omitted_names)
    except AttributeError:  # a field is not set, which the call then reports
        return instance


def _copy_if_possible[Value](value: Value) -> Value:
    try:
        return copy.deepcopy(value)
    except Exception:  # noqa: BLE001 - the other arguments are still copied
        return value


def _copy_tuple(value: tuple[Any, ...]) -> tuple[Any, ...]:
    """Copies a tuple, a named tuple or a Spark row."""
    if _IMMUTABLE_TYPES.issuperset(map(type, value)):
        return value
    copied_tuple = tuple.__new__(type(value), map(_copy, value))
    if hasattr(value, "__dict__"):
        vars(copied_tuple).update(vars(value))
    return copied_tuple


_COPIERS: dict[type, Callable[[Any], Any]] = {
    list: _copy_list,
    Mapping: _copy_mapping,
    tuple: _copy_tuple,
    deque: lambda items: deque(_copy_list(items)),
    UserList: lambda items: UserList(_copy_list(items)),
    set: lambda members: _named(type(members).__name__, _OrderedSet)(members),
    ValuesView: lambda values: dict(enumerate(_copy_list(values))).values(),
    KeysView: lambda keys: dict.fromkeys(keys).keys(),
    memoryview: _copy_view,
    bytearray: bytearray,
    array.array: copy.copy,
}
