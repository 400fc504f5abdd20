"""Maps Kafka Connect's schemas to Arrow types, and decodes the JSON form of their values."""

from __future__ import annotations

import base64
import decimal
import re
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

from jjq import InvalidArgument

ConnectSchema = Mapping[str, Any]

_DECIMAL = "org.apache.kafka.connect.data.Decimal"
_VARIABLE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
_MAX_DIGITS, _VARIABLE_SCALE = 38, 18
_EXACT = decimal.Context(prec=decimal.MAX_PREC, traps=[decimal.Inexact, decimal.InvalidOperation])
_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - for timestamps without a zone


class Column(NamedTuple):
    """An Arrow type, and a function that decodes a non-null JSON value or raises one of DECODING_ERRORS."""

    type: pa.DataType
    convert: Callable[[Any], Any]

    def decode(self, value: Any) -> Any:
        return None if value is None else self.convert(value)


DECODING_ERRORS = (ValueError, TypeError, LookupError, ArithmeticError)


def _expect(value: Any, *kinds: type) -> Any:
    if type(value) not in kinds:
        raise TypeError("it has another JSON type")
    return value


def _integer(bits: int) -> Callable[[Any], int]:
    def convert(value: Any) -> int:
        if not -(1 << bits - 1) <= _expect(value, int) < 1 << bits - 1:
            raise ValueError("it is out of range")
        return int(value)

    return convert


def _float(value: Any) -> float:
    return float(value if value in ("NaN", "Infinity", "-Infinity") else _expect(value, Decimal, int, float))


def _bytes(value: Any) -> bytes:
    return base64.b64decode(_expect(value, str), validate=True)


def _duration(value: Any, unit_ns: int) -> timedelta:
    micros, rest = divmod(_expect(value, int) * unit_ns, 1000)
    if rest:
        raise ValueError("it is more precise than a microsecond")
    return timedelta(microseconds=micros)


def _time(value: Any, unit_ns: int) -> time:
    if (since_midnight := _duration(value, unit_ns)).days:
        raise ValueError("it is not a time of day")
    return (_EPOCH + since_midnight).time()


def _instant(value: Any) -> datetime:
    if re.search(r"\.\d{6}0*[1-9]", _expect(value, str)):
        raise ValueError("it is more precise than a microsecond")
    if (parsed := datetime.fromisoformat(value)).tzinfo is None:
        raise ValueError("it has no time zone")
    return parsed.astimezone(UTC)


def _temporal_types(prefix: str, unit_ns: int) -> dict[str, Column]:
    return {
        f"{prefix}Timestamp": Column(pa.timestamp("us"), lambda value: _EPOCH + _duration(value, unit_ns)),
        f"{prefix}Time": Column(pa.time64("us"), lambda value: _time(value, unit_ns)),
    }


_PRIMITIVES = {
    **{f"int{bits}": Column(pa.type_for_alias(f"int{bits}"), _integer(bits)) for bits in (8, 16, 32, 64)},
    "float": Column(pa.float32(), _float),
    "double": Column(pa.float64(), _float),
    "boolean": Column(pa.bool_(), lambda value: _expect(value, bool)),
    "string": Column(pa.string(), lambda value: _expect(value, str)),
    "bytes": Column(pa.binary(), _bytes),
}
_TEMPORALS = {
    "Date": Column(pa.date32(), lambda value: date(1970, 1, 1) + timedelta(days=_expect(value, int))),
    **_temporal_types("", 1_000_000),
    **_temporal_types("Micro", 1000),
    **_temporal_types("Nano", 1),
    "ZonedTimestamp": Column(pa.timestamp("us", "UTC"), _instant),
    "MicroDuration": Column(pa.duration("us"), lambda value: _duration(value, 1000)),
    "NanoDuration": Column(pa.duration("us"), lambda value: _duration(value, 1)),
}


def _decimal(precision: int, scale: int) -> Column:
    """A decimal is a base64 two's complement integer, a JSON number, or a struct with its own scale."""
    places = min(max(scale, 0), _MAX_DIGITS)  # PostgreSQL allows a negative scale, and one above the precision
    digits = min(max(precision - scale, 0) + places, _MAX_DIGITS)
    unit = Decimal(1).scaleb(-places)

    def convert(value: Any) -> Decimal:
        if type(value) in (int, Decimal):
            number = Decimal(value)
        else:
            text, own_scale = (value["value"], value["scale"]) if type(value) is dict else (value, scale)
            number = Decimal(int.from_bytes(_bytes(text), signed=True)).scaleb(-own_scale, _EXACT)
        if number and (number.adjusted() >= digits - places or -number.normalize(_EXACT).as_tuple().exponent > places):  # type: ignore[operator]
            raise ValueError("it has too many digits")
        return number.quantize(unit, context=_EXACT)

    return Column(pa.decimal128(digits, places), convert)


def _temporal_name(schema: ConnectSchema) -> str | None:
    package, _, name = (schema.get("name") or "").rpartition(".")
    return name if package in ("io.debezium.time", "org.apache.kafka.connect.data") and name in _TEMPORALS else None


def column_of(schema: ConnectSchema) -> Column:
    """Return the column for a field's schema. Other logical types, such as UUIDs and JSON, keep their plain type."""
    if name := _temporal_name(schema):
        return _TEMPORALS[name]
    if schema.get("name") == _DECIMAL:
        parameters = schema["parameters"]
        return _decimal(int(parameters.get("connect.decimal.precision", _MAX_DIGITS)), int(parameters["scale"]))
    if schema.get("name") == _VARIABLE_DECIMAL:
        return _decimal(_MAX_DIGITS, _VARIABLE_SCALE)
    if schema["type"] == "array":
        item = column_of(schema["items"])
        return Column(pa.list_(item.type), lambda values: [item.decode(each) for each in _expect(values, list)])
    if schema["type"] == "map":
        return _map(column_of(schema["keys"]), column_of(schema["values"]))
    if schema["type"] == "struct":
        fields = {field["field"]: column_of(field) for field in schema["fields"]}
        kind = pa.struct([(name, column.type) for name, column in fields.items()])
        return Column(kind, lambda row: {name: fields[name].decode(each) for name, each in _expect(row, dict).items()})
    return _PRIMITIVES[schema["type"]]


def _map(keys: Column, values: Column) -> Column:
    def convert(pairs: Any) -> list[tuple[Any, Any]]:
        items = pairs.items() if type(pairs) is dict else _expect(pairs, list)
        return [(keys.convert(key), values.decode(value)) for key, value in items]

    return Column(pa.map_(keys.type, values.type), convert)


def contradicts(declared: ConnectSchema, sent: ConnectSchema) -> bool:
    """Return whether a declared type would read the values of a field with another unit or scale."""
    if declared["type"] == sent["type"] == "array":
        return contradicts(declared["items"], sent["items"])
    if declared.get("name") == sent.get("name") == _DECIMAL:
        return int(declared["parameters"]["scale"]) != int(sent["parameters"]["scale"])
    if declared.get("name") == _DECIMAL:
        return sent.get("name") != _VARIABLE_DECIMAL
    return _temporal_name(declared) is not None and _temporal_name(sent) not in (None, _temporal_name(declared))


def parse_columns(text: str) -> dict[str, ConnectSchema]:
    """Parse a list such as `id int32, price Decimal(10,2)`. Raises InvalidArgument."""
    columns = {}
    for part in re.split(r",(?![^()]{0,99}\))", text):
        found = re.fullmatch(r"\s*(\S.*?)(?<=\S)\s++([a-zA-Z][\w<>]*(?:\s*\([\d\s,]*\)>*)?)\s*", part)
        if not found or found[1] in columns:
            raise InvalidArgument(f"--columns: {part.strip()!r} is not a new name and a type, such as 'id int32'")
        columns[found[1]] = _parse_type(found[2].replace(" ", "").lower())
    return columns


def _parse_type(text: str) -> ConnectSchema:
    if found := re.fullmatch(r"array<(.+)>", text):
        return {"type": "array", "items": _parse_type(found[1])}
    if (found := re.fullmatch(r"decimal\((\d+),(\d+)\)", text)) and 0 < int(found[1]) <= _MAX_DIGITS:
        parameters = {"connect.decimal.precision": found[1], "scale": found[2]}
        return {"type": "bytes", "name": _DECIMAL, "parameters": parameters}
    # Debezium's `Timestamp` and `Time` count milliseconds. Someone who means SQL's types would get wrong values.
    temporals = {f"Milli{name}" if name.startswith("Time") else name: name for name in _TEMPORALS}
    for spelling, name in temporals.items():
        if spelling.lower() == text:
            return {"type": "temporal", "name": f"io.debezium.time.{name}"}
    if text in _PRIMITIVES:
        return {"type": text}
    known = ", ".join([*_PRIMITIVES, "Decimal(P,S)", *temporals, "array<TYPE>"])
    raise InvalidArgument(f"--columns: there is no type {text!r}; the types are {known}")
