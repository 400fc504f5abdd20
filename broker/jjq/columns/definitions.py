"""Schemas from frames, mappings, dataclasses and pydantic models."""

from __future__ import annotations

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
from jjq.classes.annotations import aliased_type, is_path_or_url
from jjq.columns.evolution import has_type
from jjq.columns.frames import is_frame, is_pandas, to_table
from jjq.columns.schema import MAX_DEPTH, MAX_DIGITS, TIME, TIMESTAMP, check_schema
from jjq.columns.type_names import data_type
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
_PYDANTIC_TYPES = {"AwareDatetime": TIMESTAMP, "NaiveDatetime": pa.timestamp("us"), "EmailStr": pa.string()}


def to_schema(given: Any, argument: str = "schema") -> pa.Schema:
    """Convert any accepted form of a schema to its stored form. `argument` names it in errors."""
    if (members := _members(given)) is not None:
        given = pa.schema(_fields(members, "", 0))
    elif is_pandas(given):
        given = to_table(given).schema
    elif is_frame(given) and hasattr(type(given), "collect_schema"):  # Polars
        return to_schema(given.collect_schema(), argument)
    elif isinstance(given, (pa.Table, pa.RecordBatch, pa.RecordBatchReader)):
        given = given.schema
    elif is_frame(given) and hasattr(given, "__arrow_c_stream__"):
        given = pa.RecordBatchReader.from_stream(given).schema
    elif not isinstance(given, pa.Schema):
        raise InvalidArgument(
            f"{argument} must be a pyarrow.Schema, a mapping such as {{'name': str}}, a dataclass, a pydantic model "
            f"or a frame, not {type(given).__name__}"
        )
    return check_schema(given)


def _members(given: Any) -> Mapping[Any, Any] | None:
    """The types by name of a mapping or record class, or None for anything else."""
    if isinstance(given, Mapping):
        return given
    if not isinstance(given, type):
        return None
    if hasattr(given, "model_fields"):
        return {name: field.rebuild_annotation() for name, field in given.model_fields.items()}
    if not (dataclasses.is_dataclass(given) or typing.is_typeddict(given) or hasattr(given, "_fields")):
        return None
    try:
        hints = typing.get_type_hints(given, include_extras=True)
    except NameError as error:
        raise InvalidArgument(
            f"cannot resolve the annotations of {given.__name__}: {error}; define its types at module level"
        ) from error
    return {f.name: hints[f.name] for f in dataclasses.fields(given)} if dataclasses.is_dataclass(given) else hints


def _fields(members: Mapping[Any, Any], prefix: str, depth: int) -> list[pa.Field]:
    for name in members:
        if not isinstance(name, str):
            raise InvalidArgument(f"column names must be str, not {short_repr(name)}")
    return [pa.field(name, _type(each, prefix + name, depth + 1)) for name, each in members.items()]


def _type(given: Any, where: str, depth: int) -> pa.DataType:
    if depth > MAX_DEPTH:
        raise SchemaMismatch(f"column {short_repr(where)} is recursive or nested too deeply; store it as JSON")
    if isinstance(given, pa.DataType):
        return given
    if isinstance(given, str):
        return data_type(given)
    if (aliased := aliased_type(given)) is not None and not _is_untyped(given):
        return _type(aliased, where, depth)
    if (members := _members(given)) is not None:
        return pa.struct(_fields(members, f"{where}.", depth))
    found = _simple_type(given) if typing.get_origin(given) is None else _generic_type(given, where, depth)
    if found is None:
        raise SchemaMismatch(f"column {where!r}: {short_repr(given)} has no column type; {_advice(given)}")
    return found


def _is_untyped(given: Any) -> bool:
    return given is Any or given is object or given is dict or getattr(given, "__name__", "") in ("Json", "JsonValue")


def _advice(given: Any) -> str:
    if _is_untyped(given):
        return (
            "name the values' type, as in dict[str, str], use a class with fields, or keep json.dumps(value) in a str"
        )
    if getattr(given, "__name__", "") in ("Secret", "SecretStr", "SecretBytes"):
        return (
            "everyone who reads the topic would see the secret, so push a reference to it, or declare str or bytes "
            "and pass get_secret_value()"
        )
    if typing.get_origin(given) in (typing.Union, UnionType):
        return "give each member its own optional field, as in card: Card | None = None and bank: Bank | None = None"
    return "use a type such as int, list[str], 'decimal(10,2)' or Annotated[int, pa.int32()]"


def _simple_type(given: Any) -> pa.DataType | None:
    package = getattr(given, "__module__", "").partition(".")[0]
    if package == "polars":
        return sys.modules["polars"].Series(dtype=given).to_arrow().type
    if not isinstance(given, type):
        return None
    if is_path_or_url(given):
        return pa.string()
    if package == "pydantic":
        return _PYDANTIC_TYPES.get(given.__name__)
    if issubclass(given, enum.Enum):
        return _type_of_values([each.value for each in given])
    return next((kind for base, kind in _PYTHON_TYPES.items() if issubclass(given, base)), None)


def _type_of_values(values: Sequence[Any]) -> pa.DataType | None:
    classes = {type(each) for each in values} - {NoneType}
    return _simple_type(classes.pop()) if len(classes) == 1 else None


def _generic_type(given: Any, where: str, depth: int) -> pa.DataType | None:
    origin = typing.get_origin(given)
    arguments = typing.get_args(given)
    if origin is Annotated:
        return _type(next((each for each in arguments if isinstance(each, pa.DataType)), arguments[0]), where, depth)
    if origin is Literal:
        return _type_of_values(arguments)
    types = [_type(each, where, depth + 1) for each in arguments if each is not NoneType and each is not ...]
    if origin in (dict, Mapping) and len(types) == 2:
        return pa.map_(*types)
    if not types or not all(has_type(types[0], other) and has_type(other, types[0]) for other in types[1:]):
        return None
    if origin in (typing.Union, UnionType, typing.Required, typing.NotRequired):
        return types[0]
    return pa.list_(types[0]) if origin in (list, tuple, set, frozenset, Sequence) else None
