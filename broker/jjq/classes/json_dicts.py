"""Finds the dicts in an annotation that are stored as JSON text, and parses that text."""

import contextlib
import json
import typing
from collections.abc import Collection, Mapping, MutableMapping, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any

from jjq.base.checks import short_repr
from jjq.classes.annotations import aliased_type

_MAPPINGS = (dict, frozendict, Mapping, MutableMapping)
_MAX_STEPS = 60  # an alias can refer to itself


class RowWithJson(dict[str, Any]):
    """A record's value that knows which of its columns have JSON fields.

    A class gets the dicts of those columns. It gets the text of any other column first, since it may parse that itself.
    """

    json_names: Collection[str] = ()


def with_json_names(row: Mapping[str, Any], json_names: Collection[str]) -> RowWithJson:
    marked_row = RowWithJson(row)
    marked_row.json_names = json_names
    return marked_row


def json_names_of(row: object) -> Collection[str]:
    return row.json_names if isinstance(row, RowWithJson) else ()


def mark_structs(value: Any) -> Any:
    """Copies the value of a column that has JSON fields, so that the fields of its structs may be parsed too."""
    if isinstance(value, dict):
        return with_json_names({name: mark_structs(member) for name, member in value.items()}, tuple(value))
    if isinstance(value, list | tuple):
        return type(value)(map(mark_structs, value))
    return value


def is_json_dict(hint: Any) -> bool:
    """Whether an annotation is a dict whose values may have any type, such as `dict[str, Any]`."""
    origin = typing.get_origin(hint) or hint
    if not any(origin is mapping for mapping in _MAPPINGS):
        return False
    arguments = typing.get_args(hint) or (str, Any)
    has_any_values = arguments[-1] is Any or getattr(arguments[-1], "__name__", "") in ("object", "JsonValue")
    return has_any_values and (arguments[0] is str or arguments[0] is Any)


def json_depth(hint: Any) -> int | None:
    """Returns how many lists and maps enclose the JSON dicts of an annotation, or None if it has no such dicts.

    A union of several types has none, because stored text could belong to another member.
    """
    depth = 0
    for _ in range(_MAX_STEPS):
        if is_json_dict(hint):
            return depth
        origin = typing.get_origin(hint)
        arguments = [argument for argument in typing.get_args(hint) if argument not in (NoneType, ...)]
        has_one_type = bool(arguments) and arguments.count(arguments[0]) == len(arguments)
        alias_target = aliased_type(hint)
        if alias_target is not None:
            hint = alias_target
        elif origin is Annotated or (origin is UnionType and has_one_type):
            hint = arguments[0]
        elif (origin in _MAPPINGS and arguments) or (origin in (list, tuple, Sequence) and has_one_type):
            hint = arguments[-1]
            depth += 1
        else:
            break
    return None


def parse_json(value: Any, depth: int) -> Any:
    """Parses the text that lies `depth` lists and maps deep in a stored value. Raises ValueError."""
    if depth == 0:
        return parse_object(value) if isinstance(value, str) else value
    if not isinstance(value, list):
        return value
    if value and isinstance(value[0], tuple):  # the entries of a map
        return [(key, parse_json(item, depth - 1)) for key, item in value]
    return [parse_json(item, depth - 1) for item in value]


def has_text(value: Any, depth: int) -> bool:
    """Whether an object's attribute still has text where `parse_json` would have put a dict."""
    if depth == 0:
        return isinstance(value, str)
    items = list(value.values()) if isinstance(value, Mapping) else value
    return isinstance(items, list | tuple) and any(has_text(item, depth - 1) for item in items)


def parse_object(text: str) -> dict[str, Any] | None:
    """Parse a JSON object into a dict, and JSON `null` into None. Raise ValueError for anything else."""
    with contextlib.suppress(ValueError, RecursionError):
        value = json.loads(text)
        if isinstance(value, dict | None):
            return value
    raise ValueError(f"{short_repr(text)} is not a JSON object")
