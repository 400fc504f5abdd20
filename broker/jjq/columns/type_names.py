"""Parsing of column type names for the CLI and the HTTP API."""

import re

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.columns.schema import MAX_DEPTH, TIME
from jjq.errors import InvalidArgument

TYPES: dict[str, pa.DataType] = {
    "string": pa.string(), "str": pa.string(), "text": pa.string(), "binary": pa.binary(), "bytes": pa.binary(),
    "bool": pa.bool_(), "boolean": pa.bool_(), "int8": pa.int8(), "int16": pa.int16(), "int32": pa.int32(),
    "int64": pa.int64(), "int": pa.int32(), "long": pa.int64(), "float": pa.float32(), "float32": pa.float32(),
    "double": pa.float64(), "float64": pa.float64(), "date": pa.date32(), "date32": pa.date32(), "duration": pa.duration("us"),
    "timestamp": pa.timestamp("us", tz="UTC"), "timestamp_ntz": pa.timestamp("us"),
    "time": TIME, "uuid": pa.string(),
    "tinyint": pa.int8(), "smallint": pa.int16(), "integer": pa.int32(), "bigint": pa.int64(),
}  # fmt: skip
# Arrow's parameterised type names, in lower case and without spaces.
_ARROW_NAMES = {
    "timestamp[us,tz=utc]": TYPES["timestamp"],
    "timestamp[us]": TYPES["timestamp_ntz"],
    "duration[us]": TYPES["duration"],
    "time64[us]": TIME,
    "date32[day]": TYPES["date"],
}
_MAX_CHARACTERS = 1 << 16


def parse_data_type(text: str) -> pa.DataType:
    """Parse a type such as `int32`, `decimal(10,2)`, `list<string>`, `map<string,int64>` or `struct<a:int32>`.

    Spark's spellings (`bigint`, `array<string>`) and Arrow's, which jjq prints (`timestamp[us, tz=UTC]`), also work.
    """
    if len(text) > _MAX_CHARACTERS:
        raise InvalidArgument(f"a type can have up to {_MAX_CHARACTERS:,} characters; store wider data as JSON")
    # Nested types keep their case, because they may contain field names.
    kind, rest = _parse_type(text.replace(" ", "").lower() if "<" not in text else text.replace(" ", ""), 0)
    if rest:
        raise InvalidArgument(f"invalid type {short_repr(text)}: unexpected {short_repr(rest)}")
    return kind


def _parse_type(text: str, depth: int) -> tuple[pa.DataType, str]:
    """Parse the type at the start of `text` and return it with the remaining text."""
    if depth > MAX_DEPTH:
        raise InvalidArgument(f"a type can have up to {MAX_DEPTH} levels of nesting; store deeper data as JSON")
    word = re.match(r"[a-z_0-9]*", text, re.IGNORECASE)
    name = word.group().lower() if word else ""
    rest = text[len(name) :]
    if match := re.match(r"\((\d{1,6}),(\d{1,6})\)", rest):
        digits = int(match.group(1))
        scale = int(match.group(2))
        if name not in ("decimal", "decimal128") or not 1 <= digits <= 38 or scale > digits:
            raise InvalidArgument(
                f"invalid type {short_repr(text)}; write a decimal as decimal(10,2), with up to 38 digits"
            )
        return pa.decimal128(digits, scale), rest[match.end() :]
    if match := re.match(r"\[[a-z0-9,=]*\]", rest, re.IGNORECASE):
        full_name = name + match.group().lower()
        if full_name not in _ARROW_NAMES:
            raise InvalidArgument(
                f"unknown type {short_repr(text[: len(full_name)])}; use timestamp (UTC) or timestamp_ntz (no zone), both in "
                "microseconds, or date"
            )
        return _ARROW_NAMES[full_name], rest[match.end() :]
    if name in ("list", "array", "map", "struct") and rest.startswith("<"):
        return _parse_nested_type("list" if name == "array" else name, text, rest[1:], depth + 1)
    if name not in TYPES:
        raise InvalidArgument(
            f"unknown type {short_repr(name or text)}; use string, binary, bool, int8 to int64, float, double, date, time, "
            "timestamp, timestamp_ntz, duration, decimal(p,s), list<t>, map<k,v> or struct<name:t>"
        )
    return TYPES[name], rest


def _parse_nested_type(name: str, text: str, rest: str, depth: int) -> tuple[pa.DataType, str]:
    """Parse the members of a list, map or struct, and return the type with the text after its `>`.

    `name` says which of the three it is, `rest` is the text after its `<`, and `text` is the full type, for errors.
    """
    fields: list[pa.Field] = []
    while True:
        label = f"f{len(fields)}"
        if name == "struct":
            label, _, rest = rest.partition(":")
        elif name == "list" and (match := re.match(r"\w+:", rest)):
            rest = rest[match.end() :]
        kind, rest = _parse_type(rest, depth)
        fields.append(pa.field(label, kind))
        separator = rest[:1]
        rest = rest[1:]
        if separator == ">":
            break
        if separator != ",":
            raise InvalidArgument(f"invalid type {short_repr(text)}: a > is missing")
    types = [field.type for field in fields]
    if name == "struct":
        return pa.struct(fields), rest
    if len(types) != (2 if name == "map" else 1):
        raise InvalidArgument(
            f"invalid type {short_repr(text)}: a {name} takes {'two types' if name == 'map' else 'one type'}"
        )
    return (pa.map_(*types) if name == "map" else pa.list_(types[0])), rest
