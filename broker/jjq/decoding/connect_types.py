"""Maps Kafka Connect's schemas to Arrow types, and decodes the JSON form of their values.

Change capture reads values *exactly*: one that would change is an error. Other pipes cut nanoseconds, and leave the
checks to `Rows`, which may widen a column or rescue the value.
"""

from __future__ import annotations

import base64
import decimal
import re
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.base.clock import from_iso
from jjq.columns.json_values import SpelledNumber
from jjq.columns.provisional import innermost
from jjq.columns.schema import MAX_DIGITS, TIMESTAMP
from jjq.decoding.declared import AS_IS, NEW, Declared, field_type, list_of, map_of, struct_of, unscaled
from jjq.decoding.time_text import clock_text, date_text, timestamp_text
from jjq.decoding.values import parse_time

ConnectSchema = Mapping[str, Any]

CONNECT = "org.apache.kafka.connect.data."
DEBEZIUM = "io.debezium.time."
DECIMAL = CONNECT + "Decimal"
VARIABLE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
UNTYPED = "untyped"  # a type for values that stay in their JSON form
_VARIABLE_SCALE = 18
_EXACT = decimal.Context(prec=decimal.MAX_PREC, traps=[decimal.Inexact, decimal.InvalidOperation])
_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - for timestamps without a zone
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


def _bit(value: Any) -> bool:
    if _expect(value, int, bool) not in (0, 1):
        raise ValueError("it is neither 0 nor 1")
    return bool(value)


def _float(value: Any) -> float:
    return float(
        value if value in ("NaN", "Infinity", "-Infinity") else _expect(value, Decimal, SpelledNumber, int, float)
    )


def _text(value: Any) -> str:
    if not _expect(value, str).isascii():
        value.encode()  # fails for a lone surrogate
    return str(value)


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
    if (parsed := from_iso(value)).tzinfo is None:
        raise ValueError("it has no time zone")
    return parsed.astimezone(UTC)


def _temporal_types(prefix: str, unit_ns: int) -> dict[str, Declared]:
    return {
        f"{prefix}Timestamp": Declared(pa.timestamp("us"), lambda value: _EPOCH + _duration(value, unit_ns)),
        f"{prefix}Time": Declared(pa.time64("us"), lambda value: _time(value, unit_ns)),
    }


PRIMITIVES = {
    **{f"int{bits}": Declared(pa.type_for_alias(f"int{bits}"), _integer(bits)) for bits in (8, 16, 32, 64)},
    "float": Declared(pa.float32(), _float),
    "double": Declared(pa.float64(), _float),
    "boolean": Declared(pa.bool_(), lambda value: _expect(value, bool)),
    "string": Declared(pa.string(), _text),
    "bytes": Declared(pa.binary(), _bytes),
}
TEMPORALS = {
    "Date": Declared(pa.date32(), lambda value: date(1970, 1, 1) + timedelta(days=_expect(value, int))),
    **_temporal_types("", 1_000_000),
    **_temporal_types("Micro", 1000),
    **_temporal_types("Nano", 1),
    "ZonedTimestamp": Declared(pa.timestamp("us", "UTC"), _instant),
    "MicroDuration": Declared(pa.duration("us"), lambda value: _duration(value, 1000)),
    "NanoDuration": Declared(pa.duration("us"), lambda value: _duration(value, 1)),
}


def _number(value: Any, scale: int) -> Decimal:
    """A decimal is a two's complement integer in bytes or base64, a JSON number, or a struct with its own scale."""
    if type(value) is dict:
        value, scale = value["value"], _expect(value["scale"], int)
    if type(value) in (int, Decimal, SpelledNumber):
        return Decimal(value)
    return unscaled(value if type(value) is bytes else _bytes(value), scale)


def _decimal(precision: int, scale: int, sent_scale: int | None = None) -> Declared:
    places = min(max(scale, 0), MAX_DIGITS)  # PostgreSQL allows a negative scale, and one above the precision
    digits = min(max(precision - scale, 0) + places, MAX_DIGITS)
    unit = Decimal(1).scaleb(-places)

    def convert(value: Any) -> Decimal:
        number = _number(value, scale if sent_scale is None else sent_scale)
        if number and (number.adjusted() >= digits - places or -number.normalize(_EXACT).as_tuple().exponent > places):  # type: ignore[operator]
            raise ValueError("it has too many digits")
        return number.quantize(unit, context=_EXACT)

    return Declared(pa.decimal128(digits, places), convert)


def _from_text(value: Any, decimals: str | None) -> Any:
    """Parses a decimal that is written in digits, where no schema says whether text is that or base64."""
    if type(value) is not str:
        return value
    if not re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", value):
        if decimals or value == "Infinity":  # which is valid base64
            raise ValueError("it is not a finite number")
        return value
    if decimals is None and value.isdigit() and len(value) % 4 == 0:
        raise ValueError(
            "it can be digits or base64; set the pipe's decimals to string if that is the connector's "
            "decimal.handling.mode, and otherwise to base64"
        )
    return Decimal(value)


def temporal_name(name: str | None) -> str | None:
    """The key in `TEMPORALS` of a logical name."""
    package, dot, short = (name or "").rpartition(".")
    return short if package + dot in (CONNECT, DEBEZIUM) and short in TEMPORALS else None


def type_name(schema: ConnectSchema) -> str:
    """A name for the type of a field, or of an array's items, that shows its precision."""
    if schema["type"] == "array":
        return type_name(schema["items"])
    if (name := schema.get("name")) == DECIMAL:
        parameters = schema["parameters"]
        return f"decimal({parameters.get('connect.decimal.precision', MAX_DIGITS)},{parameters['scale']})"
    return "VariableScaleDecimal" if name == VARIABLE_DECIMAL else temporal_name(name) or schema["type"]


def named_time(name: object) -> Declared | None:
    """The date or time that a logical name stands for, when it is not read exactly. Durations stay numbers."""
    if not isinstance(name, str):
        return None
    short = temporal_name(name)
    if short is None or short.endswith("Duration"):
        return None
    kind, convert = TEMPORALS[short]
    if name == CONNECT + "Timestamp":  # an instant, except from Debezium
        return Declared(TIMESTAMP, lambda value: convert(value).replace(tzinfo=UTC))
    if kind == TIMESTAMP:
        return Declared(kind, _parsed_if_time)
    if "Nano" in short:  # rounded down to microseconds
        return Declared(kind, lambda value: convert(_expect(value, int) // 1000 * 1000))
    return Declared(kind, convert)


def _parsed_if_time(value: Any) -> Any:
    """Parse text that spells a time, and return any other value unchanged."""
    if type(value) is str:
        return parse_time(value) or value
    return value


def variable_decimal(column: pa.DataType, *, exact: bool = False) -> Declared | None:
    """A number with its own scale, for a column of this type. One that was created as a struct keeps the two parts."""
    if pa.types.is_struct(column):
        return None
    kind = pa.decimal128(MAX_DIGITS, _VARIABLE_SCALE) if column == NEW else column
    if not pa.types.is_decimal(kind):
        return Declared(pa.string(), lambda value: str(_number(value, 0)))
    return _decimal(kind.precision, kind.scale) if exact else Declared(kind, lambda value: _number(value, 0))


def column_of(schema: ConnectSchema, column: pa.DataType = NEW, *, exact: bool = True) -> Declared:
    """The type of a field, for which the table has `column`. Logical types such as UUIDs and JSON keep their plain type.

    Its function raises one of `DECODING_ERRORS`.
    """
    kind = schema["type"]
    if logical := _logical(schema, column, exact):
        return logical
    if kind == "array":
        item = column_of(schema["items"], innermost(column), exact=exact)
        return _checked(list_of(item), list) if exact else list_of(item)
    if kind == "map":
        key = column_of(schema["keys"], exact=exact)
        item = column_of(schema["values"], innermost(column), exact=exact)
        found = map_of(key, item)
        return _checked(found, dict, list) if exact else found
    if kind == "struct":
        return _struct_column(schema, column, exact)
    if exact and kind == "boolean" and pa.types.is_integer(column):
        in_range = _integer(column.bit_width)
        return Declared(column, lambda value: int(value) if type(value) is bool else in_range(value))
    if exact and kind.startswith("int") and pa.types.is_boolean(column):
        return Declared(column, _bit)
    if exact and kind == UNTYPED:
        return Declared(NEW, AS_IS)
    if exact or kind == "bytes":
        return PRIMITIVES[kind]
    return PRIMITIVES[kind]._replace(fix=AS_IS)


def _struct_column(schema: ConnectSchema, column: pa.DataType, exact: bool) -> Declared:
    fields: dict[str, Declared] = {}
    for field in schema["fields"]:
        name = field["field"]
        fields[name] = column_of(field, field_type(column, name), exact=exact)
    if not exact or not fields:
        return struct_of(fields)

    def decode_fields(row: Any) -> dict[str, Any]:
        return {name: fields[name].decode(value) for name, value in _expect(row, dict).items()}

    return struct_of(fields)._replace(fix=decode_fields)


def _checked(declared: Declared, *kinds: type) -> Declared:
    return declared._replace(fix=lambda value: declared.fix(_expect(value, *kinds)))


def _time_as(name: str, usual: Declared, column: pa.DataType, exact: bool) -> Declared | None:
    """How to read a date or time into a column whose type holds more values than the usual type."""
    unit_ns = 1 if name.startswith("Nano") else 1000 if name.startswith("Micro") else 1_000_000
    is_zoned = name == "ZonedTimestamp"
    if pa.types.is_integer(column) and not is_zoned:
        return PRIMITIVES["int64"]
    if pa.types.is_duration(column) and name.endswith("Time"):
        return Declared(column, lambda value: _duration(value, unit_ns))
    if column != pa.string():
        return None

    def text(value: Any) -> str:
        if is_zoned or name == "Date":
            return _text(value) if is_zoned else date_text(_expect(value, int))
        return (timestamp_text if name.endswith("Timestamp") else clock_text)(_expect(value, int), unit_ns)

    def usual_or_text(value: Any) -> Any:
        try:
            return usual.fix(value)
        except DECODING_ERRORS:
            return text(value)

    return Declared(column, text) if exact and not is_zoned else usual._replace(fix=usual_or_text)


def _logical(schema: ConnectSchema, column: pa.DataType, exact: bool) -> Declared | None:
    """Return the decimal, date or time type that a schema names, or None if it names none."""
    name = schema.get("name")
    if name == VARIABLE_DECIMAL:
        return variable_decimal(column, exact=exact)
    if name == DECIMAL:
        return _fixed_decimal(schema, column, exact)
    short = temporal_name(name) or ""
    usual = TEMPORALS.get(short) if exact else named_time(name)
    if usual is None:
        return None
    return _time_as(short, usual, column, exact) or usual


def _fixed_decimal(schema: ConnectSchema, column: pa.DataType, exact: bool) -> Declared:
    """Return the type of a decimal whose scale is in its schema."""
    scale = int(schema["parameters"]["scale"])
    digits = int(schema["parameters"].get("connect.decimal.precision", MAX_DIGITS))
    if not exact:
        digits = min(digits, MAX_DIGITS)
        kind = pa.decimal128(digits, scale) if 0 <= scale <= digits else pa.string()
        return Declared(kind, lambda value: _number(value, scale))
    decimals = schema.get("decimals", "base64")
    if decimals != "base64":
        kind, convert = _decimal(digits, scale)
        return Declared(kind, lambda value: convert(_from_text(value, decimals)))
    if pa.types.is_decimal(column):
        return _decimal(column.precision, column.scale, scale)
    if column == NEW:
        return _decimal(digits, scale)
    if column == pa.string():  # text holds any number of digits
        return Declared(column, lambda value: str(_number(value, scale)))
    return Declared(NEW, lambda value: _number(value, scale))  # the caller converts it to the declared type
