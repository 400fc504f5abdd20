"""Rebuilds instances of dataclasses, pydantic models, named tuples and typed dicts from the values of records."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import sys
import typing
from collections.abc import Mapping, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

from jjq.base.checks import short_repr
from jjq.errors import InvalidArgument, SchemaMismatch

_UNIONS = (typing.Union, UnionType)


class _Field(NamedTuple):
    annotation: Any
    has_default: bool
    aliases: Sequence[Any] = ()  # names, or pydantic's paths


def to_instance(kind: Any, value: Any, subject: str) -> Any:
    """Converts a record's value. `subject` names the record in errors."""
    if not isinstance(kind, type) or _fields(kind) is None:
        raise InvalidArgument(f"expected a dataclass, pydantic model, NamedTuple or TypedDict, not {short_repr(kind)}")
    if not isinstance(value, dict):
        raise SchemaMismatch(f"{subject} has no columns; decode its value, or create the topic with a schema")
    if value.get("_deleted"):
        raise SchemaMismatch(f"{subject} is a deletion; check record.value['_deleted'] first")
    try:
        return _convert(kind, {name: each for name, each in value.items() if name != "_deleted"})
    except (TypeError, ValueError) as error:
        raise SchemaMismatch(f"{subject} does not fit {kind.__name__}: {error}") from error


@functools.lru_cache(256)
def _fields(kind: Any) -> Mapping[str, _Field] | None:
    if hasattr(kind, "__pydantic_validator__"):
        infos = kind.model_fields if hasattr(kind, "model_fields") else kind.__pydantic_fields__
        return {name: _Field(info.annotation, not info.is_required(), _aliases(info)) for name, info in infos.items()}
    if not (dataclasses.is_dataclass(kind) or typing.is_typeddict(kind) or hasattr(kind, "_field_defaults")):
        return None
    try:
        hints = typing.get_type_hints(kind)
    except NameError as error:
        raise InvalidArgument(
            f"cannot resolve the annotations of {kind.__name__}: {error}; define its types at module level"
        ) from error
    if typing.is_typeddict(kind):
        return {name: _Field(hint, name in kind.__optional_keys__) for name, hint in hints.items()}
    if not dataclasses.is_dataclass(kind):
        return {name: _Field(hints.get(name, Any), name in kind._field_defaults) for name in kind._fields}
    missing = (dataclasses.MISSING, dataclasses.MISSING, True)
    return {
        field.name: _Field(hints[field.name], (field.default, field.default_factory, field.init) != missing)
        for field in dataclasses.fields(kind)
    }


def _aliases(info: Any) -> Sequence[Any]:
    alias = info.validation_alias or info.alias
    return [] if alias is None else getattr(alias, "choices", [alias])


def _convert(kind: Any, value: Any) -> Any:
    if value is None:
        return None
    if kind is Any or kind is object or kind is getattr(sys.modules.get("pydantic.types"), "JsonValue", Any):
        # Arrow gives tuples only for the entries of a map.
        is_map = isinstance(value, dict) or (isinstance(value, list) and value and isinstance(value[0], tuple))
        kind = dict if is_map else type(value)
    origin, arguments = typing.get_origin(kind) or kind, typing.get_args(kind)
    if origin is Annotated:
        return _convert(arguments[0], value)
    if isinstance(kind, typing.NewType):
        return _convert(kind.__supertype__, value)
    if type(kind).__name__ == "TypeAliasType":  # from a `type` statement, or from typing_extensions
        return _convert(kind.__value__, value)
    if origin is Literal:
        return next((each for each in arguments if isinstance(each, enum.Enum) and each.value == value), value)
    if origin in _UNIONS:
        *others, last = (each for each in arguments if each is not NoneType)
        for member in others:
            with contextlib.suppress(TypeError, ValueError):
                return _convert(member, value)
        return _convert(last, value)
    if not isinstance(origin, type):
        return value
    if (fields := _fields(origin)) is not None:
        return _build(origin, fields, dict(value))
    if issubclass(origin, enum.Enum):
        return origin(value)
    if issubclass(origin, UUID) and isinstance(value, str | bytes):
        return origin(value) if isinstance(value, str) else origin(bytes=value)
    return _collection(origin, arguments, value) if isinstance(value, list | dict) else value


def _collection(origin: type, arguments: Sequence[Any], value: Any) -> Any:
    if issubclass(origin, Mapping):
        key_type, item_type = arguments if len(arguments) == 2 else (Any, Any)
        pairs = value.items() if isinstance(value, dict) else value
        found = {_convert(key_type, key): _convert(item_type, item) for key, item in pairs}
        if len(found) < len(value):
            raise ValueError(f"the map {short_repr(value)} repeats a key")
        return found
    if isinstance(value, dict):
        return value
    if origin is tuple and arguments and arguments[-1] is not ...:
        return tuple(_convert(kind, item) for kind, item in zip(arguments, value, strict=True))
    items = [_convert(arguments[0] if arguments else Any, item) for item in value]
    return origin(items) if origin in (tuple, set, frozenset) else items


def _allows_none(kind: Any) -> bool:
    if type(kind).__name__ == "TypeAliasType":
        return _allows_none(kind.__value__)
    if typing.get_origin(kind) in (*_UNIONS, Literal, Annotated):
        return any(map(_allows_none, typing.get_args(kind)))
    return kind in (None, NoneType, Any, object)


def _build(kind: Any, fields: Mapping[str, _Field], row: dict[str, Any]) -> Any:
    folded, given = {name.lower(): name for name in row if name not in fields}, {}
    extra = {name: value for name, value in row.items() if name not in fields}
    for name, field in fields.items():
        for path in (name, *field.aliases):
            first, *rest = getattr(path, "path", [path])
            if (column := first if first in row else folded.get(first.lower())) is not None:
                break
        else:
            if not field.has_default:
                raise ValueError(f"there is no column or field {name!r}")
            continue
        extra.pop(column, None)
        value = row[column]
        for step in rest:
            value = (value if isinstance(step, int) else dict(value))[step] if value else None
        # Records from before a column was added have null in it.
        if value is not None or not field.has_default or _allows_none(field.annotation):
            given[name] = _convert(field.annotation, value)
    if getattr(kind, "__pydantic_root_model__", False):
        return kind(*given.values())
    if hasattr(kind, "__pydantic_validator__"):
        return _validate(kind.__pydantic_validator__, fields, _convert(Any, extra) | given)
    later = [each.name for each in dataclasses.fields(kind) if not each.init] if dataclasses.is_dataclass(kind) else []
    instance = kind(**{name: value for name, value in given.items() if name not in later})
    for name in given.keys() & later:
        object.__setattr__(instance, name, given[name])
    return instance


def _validate(validator: Any, fields: Mapping[str, _Field], values: dict[str, Any]) -> Any:
    if tuple(map(int, sys.modules["pydantic"].VERSION.split(".")[:2])) >= (2, 11):
        return validator.validate_python(values, by_alias=False, by_name=True)
    aliases = {name: field.aliases[0] for name, field in fields.items() if field.aliases}
    return validator.validate_python({aliases.get(name, name): value for name, value in values.items()})
