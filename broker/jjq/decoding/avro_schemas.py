"""Translates an Avro schema to column types, and to the plain schema with which fastavro reads its values.

The plain schema has the same encoding. It has no logical types, because fastavro rounds decimals and durations and is
slow for times. Each branch of a union is wrapped in a record, because fastavro does not say which one it has read.
"""

from __future__ import annotations

import itertools
import struct
import uuid
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from jjq.columns.schema import MAX_COLUMNS, MAX_DIGITS, TIME, TIMESTAMP
from jjq.decoding.declared import AS_IS, AS_JSON, Declared, list_of, map_of, struct_of, unscaled

_PRIMITIVES = {
    "null": pa.string(),
    "boolean": pa.bool_(),
    "int": pa.int32(),
    "long": pa.int64(),
    "float": pa.float32(),
    "double": pa.float64(),
    "bytes": pa.binary(),
    "string": pa.string(),
}
_DURATION = pa.struct([(name, pa.int64()) for name in ("months", "days", "milliseconds")])
_LOGICAL = {
    ("int", "date"): Declared(pa.date32(), AS_IS),
    ("int", "time-millis"): Declared(pa.time32("ms"), AS_IS),
    ("long", "time-micros"): Declared(TIME, AS_IS),
    ("long", "timestamp-millis"): Declared(pa.timestamp("ms", "UTC"), AS_IS),
    ("long", "timestamp-micros"): Declared(TIMESTAMP, AS_IS),
    ("long", "timestamp-nanos"): Declared(TIMESTAMP, lambda count: count // 1000),
    ("long", "local-timestamp-millis"): Declared(pa.timestamp("ms"), AS_IS),
    ("long", "local-timestamp-micros"): Declared(pa.timestamp("us"), AS_IS),
    ("long", "local-timestamp-nanos"): Declared(pa.timestamp("us"), lambda count: count // 1000),
    (16, "uuid"): Declared(pa.string(), lambda data: str(uuid.UUID(bytes=data))),  # by the size of a `fixed`
    (12, "duration"): Declared(
        _DURATION, lambda data: dict(zip(_DURATION.names, struct.unpack("<III", data), strict=True))
    ),
}
_NUMERIC_UNIONS = {frozenset(("int", "long")): pa.int64(), frozenset(("float", "double")): pa.float64()}


def translate(schemas: Sequence[Any]) -> tuple[dict[str, Any], Declared, set[pa.DataType]]:
    """The plain form and type of the last schema, which may refer to the others, and the structs that are unions.

    Any other type than a record is a field `value`.
    """
    translator = _Translator()
    for each in schemas[:-1]:
        translator.walk(each, "")
    plain, declared = translator.walk(schemas[-1], "")
    if isinstance(plain, dict) and plain["type"] == "record" and plain["fields"]:
        return plain, declared, translator.unions
    return translator.record({"value": plain}), struct_of({"value": declared}), translator.unions


class _Translator:
    """A named type is translated anew at each use, except inside itself, where it is JSON text."""

    def __init__(self) -> None:
        self._named: dict[str, tuple[dict[str, Any], str]] = {}  # with the namespace around the definition
        self._open: dict[str, str] = {}  # the plain name of each record that is being translated
        self._numbers = itertools.count()
        self.unions: set[pa.DataType] = set()

    def _new_name(self) -> str:
        if (number := next(self._numbers)) > 4 * MAX_COLUMNS:
            raise ValueError("it has too many nested types")
        return f"T{number}"

    def record(self, fields: dict[str, Any], name: str | None = None) -> dict[str, Any]:
        listed = [{"name": field, "type": each} for field, each in fields.items()]
        return {"type": "record", "name": name or self._new_name(), "fields": listed}

    def walk(self, schema: Any, namespace: str) -> tuple[Any, Declared]:
        if isinstance(schema, list):
            return self._union(schema, namespace)
        if isinstance(schema, str):
            if schema in _PRIMITIVES:
                return schema, Declared(_PRIMITIVES[schema], AS_IS)
            name = next((each for each in (f"{namespace}.{schema}", schema) if each in self._named), None)
            if name is None:
                raise ValueError(f"it uses the undefined type {schema!r}")
            return (self._open[name], AS_JSON) if name in self._open else self.walk(*self._named[name])
        kind = schema["type"]
        if kind in ("record", "error", "enum", "fixed"):
            plain, declared = self._define(schema, namespace)
        elif kind == "array":
            items, item = self.walk(schema["items"], namespace)
            if _is_empty(items):  # a few bytes could then claim billions of items
                raise ValueError("it has an array of items without any content")
            return {"type": kind, "items": items}, list_of(item)
        elif kind == "map":
            items, item = self.walk(schema["values"], namespace)
            return {"type": kind, "values": items}, map_of(Declared(pa.string(), AS_IS), item)
        else:
            plain, declared = self.walk(kind, namespace)
        return plain, _logical(schema) or declared

    def _define(self, schema: dict[str, Any], around: str) -> tuple[Any, Declared]:
        name, namespace = schema["name"], schema.get("namespace", around)
        name = name if "." in name or not namespace else f"{namespace}.{name}"
        self._named[name] = schema, around
        plain = {"type": schema["type"], "name": self._new_name()}
        if schema["type"] == "enum":
            return plain | {"symbols": schema["symbols"]}, Declared(pa.string(), AS_IS)
        if schema["type"] == "fixed":
            return plain | {"size": schema["size"]}, Declared(pa.binary(), AS_IS)
        self._open[name] = plain["name"]
        fields = {each["name"]: self.walk(each["type"], name.rpartition(".")[0]) for each in schema["fields"]}
        if len(fields) != len(schema["fields"]):
            raise ValueError(f"the record {name} repeats a field")
        record = self.record({field: each[0] for field, each in fields.items()}, self._open.pop(name))
        return record, struct_of({field: each[1] for field, each in fields.items()})

    def _union(self, schemas: list[Any], namespace: str) -> tuple[Any, Declared]:
        branches = [self.walk(each, namespace) for each in schemas]
        plain, present = [each for each, _ in branches], [each for each in branches if each[0] != "null"]
        if len(present) <= 1:
            return plain, (present or branches)[0][1]
        names = frozenset(each for each in schemas if isinstance(each, str) and each != "null")
        if len(present) == 2 and names in _NUMERIC_UNIONS:
            return plain, Declared(_NUMERIC_UNIONS[names], AS_IS)
        fields = {}
        for index, (branch, declared) in enumerate(branches):
            if branch != "null":
                given = schemas[index]
                name = (given if isinstance(given, str) else given.get("name") or given["type"]).rpartition(".")[2]
                name = f"{name}_{index}" if name in fields else name
                plain[index], fields[name] = self.record({name: branch}), declared
        union = struct_of(fields)
        self.unions.add(union.type)
        return plain, union


def _is_empty(plain: Any) -> bool:
    if isinstance(plain, dict) and plain["type"] == "record":
        return all(_is_empty(each["type"]) for each in plain["fields"])
    return bool(plain == "null" or (isinstance(plain, dict) and plain.get("size") == 0))


def _logical(schema: dict[str, Any]) -> Declared | None:
    """An unknown or invalid logical type is ignored, as the specification requires."""
    kind, name = schema["type"], schema.get("logicalType")
    if name != "decimal":
        return _LOGICAL.get((schema["size"] if kind == "fixed" else str(kind), str(name)))
    digits, scale = schema.get("precision"), schema.get("scale", 0)
    if kind not in ("bytes", "fixed") or type(digits) is not int or type(scale) is not int or not 0 <= scale <= digits:
        return None
    if digits > MAX_DIGITS:
        return Declared(pa.string(), lambda data: f"{unscaled(data, scale):f}")
    return Declared(pa.decimal128(digits, scale), lambda data: unscaled(data, scale))
