"""Maps Kafka Connect's schemas to Arrow types, and decodes the JSON form of their values.

Change capture reads values *exactly*: one that would change is an error. Other pipes cut nanoseconds, and leave the
checks to `RowCollector`, which may widen a column or rescue the value.
"""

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
from jjq.columns.provisional import innermost_type
from jjq.columns.schema import MAX_DIGITS, TIMESTAMP
from jjq.decoding.declared import (
    AS_IS,
    NEW_COLUMN,
    DeclaredType,
    decimal_from_bytes,
    field_type,
    list_of,
    map_of,
    struct_of,
)
from jjq.decoding.time_text import clock_text, date_text, timestamp_text
from jjq.decoding.values import parse_time

type ConnectSchema = Mapping[str, Any]

CONNECT = "org.apache.kafka.connect.data."
DEBEZIUM = "io.debezium.time."
DECIMAL = CONNECT + "Decimal"
VARIABLE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
UNTYPED = "untyped"  # a type for values that stay in their JSON form
_VARIABLE_SCALE = 18
_EXACT = decimal.Context(prec=decimal.MAX_PREC, traps=[decimal.Inexact, decimal.InvalidOperation])
_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - for timestamps without a zone
DECODING_ERRORS = (ValueError, TypeError, LookupError, ArithmeticError)


def _expect_type(value: Any, *kinds: type) -> Any:
    if type(value) not in kinds:
        raise TypeError("it has another JSON type")
    return value


def _integer_parser(bits: int) -> Callable[[Any], int]:
    def convert(value: Any) -> int:
        if not -(1 << bits - 1) <= _expect_type(value, int) < 1 << bits - 1:
            raise ValueError("it is out of range")
        return int(value)

    return convert


def _parse_bit(value: Any) -> bool:
    if _expect_type(value, int, bool) not in (0, 1):
        raise ValueError("it is neither 0 nor 1")
    return bool(value)


def _parse_float(value: Any) -> float:
    return float(
        value if value in ("NaN", "Infinity", "-Infinity") else _expect_type(value, Decimal, SpelledNumber, int, float)
    )


def _parse_text(value: Any) -> str:
    if not _expect_type(value, str).isascii():
        value.encode()  # fails for a lone surrogate
    return str(value)


def _parse_bytes(value: Any) -> bytes:
    return base64.b64decode(_expect_type(value, str), validate=True)


def _parse_duration(value: Any, unit_ns: int) -> timedelta:
    micros, nanos = divmod(_expect_type(value, int) * unit_ns, 1000)
    if nanos:
        raise ValueError("it is more precise than a microsecond")
    return timedelta(microseconds=micros)


def _parse_time_of_day(value: Any, unit_ns: int) -> time:
    if (since_midnight := _parse_duration(value, unit_ns)).days:
        raise ValueError("it is not a time of day")
    return (_EPOCH + since_midnight).time()


def _parse_instant(value: Any) -> datetime:
    if re.search(r"\.\d{6}0*[1-9]", _expect_type(value, str)):
        raise ValueError("it is more precise than a microsecond")
    if (instant := from_iso(value)).tzinfo is None:
        raise ValueError("it has no time zone")
    return instant.astimezone(UTC)


def _temporal_types(prefix: str, unit_ns: int) -> dict[str, DeclaredType]:
    return {
        f"{prefix}Timestamp": DeclaredType(pa.timestamp("us"), lambda value: _EPOCH + _parse_duration(value, unit_ns)),
        f"{prefix}Time": DeclaredType(pa.time64("us"), lambda value: _parse_time_of_day(value, unit_ns)),
    }


PRIMITIVES = {
    **{f"int{bits}": DeclaredType(pa.type_for_alias(f"int{bits}"), _integer_parser(bits)) for bits in (8, 16, 32, 64)},
    "float": DeclaredType(pa.float32(), _parse_float),
    "double": DeclaredType(pa.float64(), _parse_float),
    "boolean": DeclaredType(pa.bool_(), lambda value: _expect_type(value, bool)),
    "string": DeclaredType(pa.string(), _parse_text),
    "bytes": DeclaredType(pa.binary(), _parse_bytes),
}
TEMPORALS = {
    "Date": DeclaredType(pa.date32(), lambda value: date(1970, 1, 1) + timedelta(days=_expect_type(value, int))),
    **_temporal_types("", 1_000_000),
    **_temporal_types("Micro", 1000),
    **_temporal_types("Nano", 1),
    "ZonedTimestamp": DeclaredType(pa.timestamp("us", "UTC"), _parse_instant),
    "MicroDuration": DeclaredType(pa.duration("us"), lambda value: _parse_duration(value, 1000)),
    "NanoDuration": DeclaredType(pa.duration("us"), lambda value: _parse_duration(value, 1)),
}


def _parse_decimal(value: Any, scale: int) -> Decimal:
    """Parses a two's complement integer in bytes or base64, a JSON number, or a struct with its own scale."""
    if type(value) is dict:
        value, scale = value["value"], _expect_type(value["scale"], int)
    if type(value) in (int, Decimal, SpelledNumber):
        return Decimal(value)
    return decimal_from_bytes(value if type(value) is bytes else _parse_bytes(value), scale)


def _decimal_column(precision: int, scale: int, sent_scale: int | None = None) -> DeclaredType:
    """Returns a decimal column type, with a converter that refuses values with too many digits.

    `sent_scale` is the scale of the incoming values, if it differs from the column's `scale`.
    """
    stored_scale = min(max(scale, 0), MAX_DIGITS)  # PostgreSQL allows a negative scale, and one above the precision
    digits = min(max(precision - scale, 0) + stored_scale, MAX_DIGITS)
    unit = Decimal(1).scaleb(-stored_scale)

    def convert(value: Any) -> Decimal:
        number = _parse_decimal(value, scale if sent_scale is None else sent_scale)
        if number and (
            number.adjusted() >= digits - stored_scale or -number.normalize(_EXACT).as_tuple().exponent > stored_scale  # type: ignore[operator]
        ):
            raise ValueError("it has too many digits")
        return number.quantize(unit, context=_EXACT)

    return DeclaredType(pa.decimal128(digits, stored_scale), convert)


def _parse_digits(value: Any, decimals: str | None) -> Any:
    """Parses text in digits as a Decimal, and returns other values, such as base64 text, unchanged.

    `decimals` is the pipe's setting for the encoding of decimals. If it is None, text that could be either digits or
    base64 is an error.
    """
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
    package, dot, short_name = (name or "").rpartition(".")
    return short_name if package + dot in (CONNECT, DEBEZIUM) and short_name in TEMPORALS else None


def type_name(schema: ConnectSchema) -> str:
    """A name for the type of a field, or of an array's items, that shows its precision."""
    if schema["type"] == "array":
        return type_name(schema["items"])
    if (name := schema.get("name")) == DECIMAL:
        parameters = schema["parameters"]
        return f"decimal({parameters.get('connect.decimal.precision', MAX_DIGITS)},{parameters['scale']})"
    return "VariableScaleDecimal" if name == VARIABLE_DECIMAL else temporal_name(name) or schema["type"]


def named_time(name: object) -> DeclaredType | None:
    """Returns the date or time type for a Kafka Connect logical name, or None for durations and other names.

    The converter truncates nanoseconds instead of refusing them.
    """
    if not isinstance(name, str):
        return None
    short_name = temporal_name(name)
    if short_name is None or short_name.endswith("Duration"):
        return None
    kind, convert = TEMPORALS[short_name]
    # Connect's own Timestamp is a UTC instant, whereas Debezium's has no zone.
    if name == CONNECT + "Timestamp":
        return DeclaredType(TIMESTAMP, lambda value: convert(value).replace(tzinfo=UTC))
    if kind == TIMESTAMP:
        return DeclaredType(kind, _parse_if_time)
    if "Nano" in short_name:  # rounded down to microseconds
        return DeclaredType(kind, lambda value: convert(_expect_type(value, int) // 1000 * 1000))
    return DeclaredType(kind, convert)


def _parse_if_time(value: Any) -> Any:
    """Parse text that spells a time, and return any other value unchanged."""
    if type(value) is str:
        return parse_time(value) or value
    return value


def variable_decimal(column: pa.DataType, *, exact: bool = False) -> DeclaredType | None:
    """Returns the type and converter for Debezium's VariableScaleDecimal, given the table's type `column`.

    Returns None for a struct column, which stores the scale and the value separately. With `exact`, the converter
    refuses a number that does not fit.
    """
    if pa.types.is_struct(column):
        return None
    kind = pa.decimal128(MAX_DIGITS, _VARIABLE_SCALE) if column == NEW_COLUMN else column
    if not pa.types.is_decimal(kind):
        return DeclaredType(pa.string(), lambda value: str(_parse_decimal(value, 0)))
    return (
        _decimal_column(kind.precision, kind.scale)
        if exact
        else DeclaredType(kind, lambda value: _parse_decimal(value, 0))
    )


def column_of(schema: ConnectSchema, column: pa.DataType = NEW_COLUMN, *, exact: bool = True) -> DeclaredType:
    """Returns the Arrow type and the converter for a Kafka Connect field.

    `column` is the type that the table already has for the field. With `exact`, the converter refuses any value that
    would change, by raising one of `DECODING_ERRORS`. Logical types such as UUIDs and JSON keep their plain type.
    """
    kind = schema["type"]
    if logical_type := _find_logical_type(schema, column, exact):
        return logical_type
    if kind == "array":
        item_type = column_of(schema["items"], innermost_type(column), exact=exact)
        return _with_type_check(list_of(item_type), list) if exact else list_of(item_type)
    if kind == "map":
        key_type = column_of(schema["keys"], exact=exact)
        item_type = column_of(schema["values"], innermost_type(column), exact=exact)
        map_type = map_of(key_type, item_type)
        return _with_type_check(map_type, dict, list) if exact else map_type
    if kind == "struct":
        return _struct_column(schema, column, exact)
    if exact and kind == "boolean" and pa.types.is_integer(column):
        parse_integer = _integer_parser(column.bit_width)
        return DeclaredType(column, lambda value: int(value) if type(value) is bool else parse_integer(value))
    if exact and kind.startswith("int") and pa.types.is_boolean(column):
        return DeclaredType(column, _parse_bit)
    if exact and kind == UNTYPED:
        return DeclaredType(NEW_COLUMN, AS_IS)
    if exact or kind == "bytes":
        return PRIMITIVES[kind]
    return PRIMITIVES[kind]._replace(convert=AS_IS)


def _struct_column(schema: ConnectSchema, column: pa.DataType, exact: bool) -> DeclaredType:
    fields: dict[str, DeclaredType] = {}
    for field in schema["fields"]:
        name = field["field"]
        fields[name] = column_of(field, field_type(column, name), exact=exact)
    if not exact or not fields:
        return struct_of(fields)

    def decode_fields(row: Any) -> dict[str, Any]:
        return {name: fields[name].decode(value) for name, value in _expect_type(row, dict).items()}

    return struct_of(fields)._replace(convert=decode_fields)


def _with_type_check(declared_type: DeclaredType, *kinds: type) -> DeclaredType:
    return declared_type._replace(convert=lambda value: declared_type.convert(_expect_type(value, *kinds)))


def _wider_time_column(name: str, usual_type: DeclaredType, column: pa.DataType, exact: bool) -> DeclaredType | None:
    """Returns a converter from the Connect time type `name` to an integer, duration or string `column`.

    Such a column can hold values that `usual_type` cannot. Returns None for other columns.
    """
    unit_ns = 1 if name.startswith("Nano") else 1000 if name.startswith("Micro") else 1_000_000
    is_zoned = name == "ZonedTimestamp"
    if pa.types.is_integer(column) and not is_zoned:
        return PRIMITIVES["int64"]
    if pa.types.is_duration(column) and name.endswith("Time"):
        return DeclaredType(column, lambda value: _parse_duration(value, unit_ns))
    if column != pa.string():
        return None

    def to_text(value: Any) -> str:
        if is_zoned or name == "Date":
            return _parse_text(value) if is_zoned else date_text(_expect_type(value, int))
        format_time = timestamp_text if name.endswith("Timestamp") else clock_text
        return format_time(_expect_type(value, int), unit_ns)

    def usual_or_text(value: Any) -> Any:
        try:
            return usual_type.convert(value)
        except DECODING_ERRORS:
            return to_text(value)

    return DeclaredType(column, to_text) if exact and not is_zoned else usual_type._replace(convert=usual_or_text)


def _find_logical_type(schema: ConnectSchema, column: pa.DataType, exact: bool) -> DeclaredType | None:
    """Return the decimal, date or time type that a schema names, or None if it names none."""
    name = schema.get("name")
    if name == VARIABLE_DECIMAL:
        return variable_decimal(column, exact=exact)
    if name == DECIMAL:
        return _fixed_decimal(schema, column, exact)
    short_name = temporal_name(name) or ""
    usual_type = TEMPORALS.get(short_name) if exact else named_time(name)
    if usual_type is None:
        return None
    return _wider_time_column(short_name, usual_type, column, exact) or usual_type


def _fixed_decimal(schema: ConnectSchema, column: pa.DataType, exact: bool) -> DeclaredType:
    """Return the column type and converter for a Connect decimal with a fixed scale.

    `column` is the table's current type. Without `exact`, values are not checked against the type.
    """
    scale = int(schema["parameters"]["scale"])
    digits = int(schema["parameters"].get("connect.decimal.precision", MAX_DIGITS))
    if not exact:
        digits = min(digits, MAX_DIGITS)
        kind = pa.decimal128(digits, scale) if 0 <= scale <= digits else pa.string()
        return DeclaredType(kind, lambda value: _parse_decimal(value, scale))
    decimals = schema.get("decimals", "base64")
    if decimals != "base64":
        kind, convert = _decimal_column(digits, scale)
        return DeclaredType(kind, lambda value: convert(_parse_digits(value, decimals)))
    if pa.types.is_decimal(column):
        return _decimal_column(column.precision, column.scale, scale)
    if column == NEW_COLUMN:
        return _decimal_column(digits, scale)
    if column == pa.string():  # text holds any number of digits
        return DeclaredType(column, lambda value: str(_parse_decimal(value, scale)))
    return DeclaredType(
        NEW_COLUMN, lambda value: _parse_decimal(value, scale)
    )  # the caller converts it to the declared type
