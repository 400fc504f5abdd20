"""Schemas from frames, mappings, dataclasses and pydantic models."""

import dataclasses
import enum
import sys
import typing
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType, UnionType
from typing import Annotated, Any, Literal
from uuid import UUID

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.base.single_columns import is_frame
from jjq.classes.annotations import aliased_type, is_path_or_url
from jjq.classes.exclusions import always_excluded_names
from jjq.classes.json_dicts import is_json_dict
from jjq.columns.evolution import has_type
from jjq.columns.frames import is_pandas, to_table
from jjq.columns.json_fields import json_field
from jjq.columns.schema import MAX_DEPTH, MAX_DIGITS, TIME, TIMESTAMP, check_schema
from jjq.columns.type_names import parse_data_type
from jjq.errors import InvalidArgument, SchemaMismatch

# Subclasses come before their bases.
_PYTHON_TYPES = {
    bool: pa.bool_(),
    int: pa.int64(),
    float: pa.float64(),
    str: pa.string(),
    bytes: pa.binary(),
    datetime: TIMESTAMP,
    date: pa.date32(),
    time: TIME,
    timedelta: pa.duration("us"),
    Decimal: pa.decimal128(MAX_DIGITS, 18),
    UUID: pa.string(),
}
_JSON = pa.json_()  # stands for a JSON dict until `_to_field` creates its field
_PYDANTIC_TYPES = {"AwareDatetime": TIMESTAMP, "NaiveDatetime": pa.timestamp("us"), "EmailStr": pa.string()}


def to_schema(definition: Any, argument: str = "schema") -> pa.Schema:
    """Convert any accepted form of a schema to its stored form. `argument` names it in errors."""
    if (members := _member_types(definition)) is not None:
        definition = pa.schema(_to_fields(members, "", 0))
    elif is_pandas(definition):
        definition = to_table(definition).schema
    elif is_frame(definition) and hasattr(type(definition), "collect_schema"):  # Polars
        return to_schema(definition.collect_schema(), argument)
    elif isinstance(definition, (pa.Table, pa.RecordBatch, pa.RecordBatchReader)):
        definition = definition.schema
    elif is_frame(definition) and hasattr(definition, "__arrow_c_stream__"):
        definition = pa.RecordBatchReader.from_stream(definition).schema
    elif not isinstance(definition, pa.Schema):
        raise InvalidArgument(
            f"{argument} must be a pyarrow.Schema, a mapping such as {{'name': str}}, a dataclass, a pydantic model "
            f"or a frame, not {type(definition).__name__}"
        )
    return check_schema(definition)


def _member_types(source: Any) -> Mapping[Any, Any] | None:
    """Return the type hints of a mapping or record class by field name, or None for anything else."""
    if isinstance(source, Mapping):
        return source
    if not isinstance(source, type):
        return None
    omitted_names = always_excluded_names(source)
    if hasattr(source, "model_fields"):
        fields = source.model_fields.items()
        return {name: field.rebuild_annotation() for name, field in fields if name not in omitted_names}
    if not (dataclasses.is_dataclass(source) or typing.is_typeddict(source) or hasattr(source, "_fields")):
        return None
    try:
        hints = typing.get_type_hints(source, include_extras=True)
    except NameError as error:
        raise InvalidArgument(
            f"cannot resolve the annotations of {source.__name__}: {error}; define its types at module level"
        ) from error
    if not dataclasses.is_dataclass(source):
        return hints
    return {field.name: hints[field.name] for field in dataclasses.fields(source) if field.name not in omitted_names}


def _to_fields(members: Mapping[Any, Any], prefix: str, depth: int) -> list[pa.Field]:
    for name in members:
        if not isinstance(name, str):
            raise InvalidArgument(f"column names must be str, not {short_repr(name)}")
    return [_to_field(name, _to_type(hint, prefix + name, depth + 1)) for name, hint in members.items()]


def _to_field(name: str, kind: pa.DataType) -> pa.Field:
    return json_field(name) if kind is _JSON else pa.field(name, kind)


def _to_type(hint: Any, path: str, depth: int) -> pa.DataType:
    """Convert a type hint or type name to an Arrow type. `path` names the column in errors."""
    if depth > MAX_DEPTH:
        raise SchemaMismatch(f"column {short_repr(path)} is recursive or nested too deeply; store it as JSON")
    if isinstance(hint, pa.DataType):
        return hint
    if isinstance(hint, str):
        return parse_data_type(hint)
    if is_json_dict(hint):
        return _JSON
    if (alias_target := aliased_type(hint)) is not None and not _is_untyped(hint):
        return _to_type(alias_target, path, depth)
    if (members := _member_types(hint)) is not None:
        return pa.struct(_to_fields(members, f"{path}.", depth))
    arrow_type = _simple_type(hint) if typing.get_origin(hint) is None else _generic_type(hint, path, depth)
    if arrow_type is None:
        raise SchemaMismatch(f"column {path!r}: {short_repr(hint)} has no column type; {_advice_for(hint)}")
    return arrow_type


def _is_untyped(hint: Any) -> bool:
    return hint is Any or hint is object or getattr(hint, "__name__", "") in ("Json", "JsonValue")


def _advice_for(hint: Any) -> str:
    """Return advice for a type hint that has no column type."""
    if _is_untyped(hint):
        return "name the type, as in list[str] or dict[str, Any], use a class with fields, or keep json.dumps(value) in a str"
    if getattr(hint, "__name__", "") in ("Secret", "SecretStr", "SecretBytes"):
        return (
            "everyone who reads the topic would see the secret, so push a reference to it, or declare str or bytes "
            "and pass get_secret_value()"
        )
    if typing.get_origin(hint) is UnionType:
        return "give each member its own optional field, as in card: Card | None = None and bank: Bank | None = None"
    return "use a type such as int, list[str], 'decimal(10,2)' or Annotated[int, pa.int32()]"


def _simple_type(hint: Any) -> pa.DataType | None:
    """Return the Arrow type for a hint without type arguments, or None if there is none."""
    package = getattr(hint, "__module__", "").partition(".")[0]
    if package == "polars":
        return sys.modules["polars"].Series(dtype=hint).to_arrow().type
    if not isinstance(hint, type):
        return None
    if is_path_or_url(hint):
        return pa.string()
    if package == "pydantic":
        return _PYDANTIC_TYPES.get(hint.__name__)
    if issubclass(hint, enum.Enum):
        return _type_of_values([member.value for member in hint])
    return next((kind for base_class, kind in _PYTHON_TYPES.items() if issubclass(hint, base_class)), None)


def _type_of_values(values: Sequence[Any]) -> pa.DataType | None:
    classes = {type(value) for value in values} - {NoneType}
    return _simple_type(classes.pop()) if len(classes) == 1 else None


def _generic_type(hint: Any, path: str, depth: int) -> pa.DataType | None:
    """Return the Arrow type for a hint with type arguments, such as `list[int]`, or None if there is none."""
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if origin is Annotated:
        declared_type = next((arg for arg in arguments if isinstance(arg, pa.DataType)), arguments[0])
        return _to_type(declared_type, path, depth)
    if origin is Literal:
        return _type_of_values(arguments)
    types = [_to_type(arg, path, depth + 1) for arg in arguments if arg is not NoneType and arg is not ...]
    if origin in (dict, frozendict, Mapping) and len(types) == 2:
        return pa.map_(types[0], _to_field("value", types[1]))
    # The members of a union or tuple must all have the same type.
    if not types or not all(has_type(types[0], other) and has_type(other, types[0]) for other in types[1:]):
        return None
    if origin in (UnionType, typing.Required, typing.NotRequired, typing.ReadOnly):
        return types[0]
    return pa.list_(_to_field("item", types[0])) if origin in (list, tuple, set, frozenset, Sequence) else None
