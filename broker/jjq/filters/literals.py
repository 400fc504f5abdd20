"""SQL literals, and their conversion to a column's type under Spark's ANSI rules.

Functions raise ValueError for anything whose result could differ from Spark's.
"""

import datetime as dt
import math
import re
from decimal import Decimal
from typing import Any
from uuid import UUID

import pyarrow as pa
from sqlglot import exp
from sqlglot.tokenizer_core import Token, TokenType

from jjq.base.checks import short_repr
from jjq.filters.escapes import unescape

_TIME = r"([01]\d|2[0-3]):\d\d(:\d\d(\.\d{1,6})?)?"
_ZONE = r"Z|UTC|[+-]((0\d|1[0-7])(:?[0-5]\d)?|18(:?00)?)"
_TIMESTAMP = re.compile(rf"(?P<date>\d{{4}}-\d\d-\d\d)([ T](?P<time>{_TIME}) ?(?P<zone>{_ZONE})?)?", re.ASCII)
_ZONE_AFTER_MINUTES = re.compile(r"[ T]\d\d:\d\d ?[ZU+-]")
_INTEGER = re.compile(r"[+-]?[0-9]+")
_EXACT_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?")
_DOUBLE = re.compile(r"[+-]?(([0-9]++\.?[0-9]*|\.[0-9]+)(e[+-]?[0-9]+)?|inf|infinity)|nan", re.IGNORECASE | re.ASCII)
MAX_DIGITS = 38  # of a decimal
_NEGATED_DIGITS = 34  # the precision of Spark's unary minus
_BOOLEANS = dict.fromkeys(("t", "true", "y", "yes", "1"), True) | dict.fromkeys(("f", "false", "n", "no", "0"), False)
_CAST_TYPES = {
    "TINYINT": pa.int8(),
    "SMALLINT": pa.int16(),
    "INT": pa.int32(),
    "BIGINT": pa.int64(),
    **dict.fromkeys(("TIMESTAMP", "TIMESTAMPTZ", "TIMESTAMPLTZ"), pa.timestamp("us", "UTC")),
    "TIMESTAMPNTZ": pa.timestamp("us"),
    "DATE": pa.date32(),
    "TIME": pa.time64("us"),
    "FLOAT": pa.float32(),
    "DOUBLE": pa.float64(),
}
_CONSTANT_TYPES = {
    "double": pa.float64(),
    "date": pa.date32(),
    "time": pa.time64("us"),
    "timestamp": pa.timestamp("us", "UTC"),
    "timestamp_ntz": pa.timestamp("us"),
}


def with_spark_literals(tokens: list[Token], sql: str, doubled_quotes: bool) -> list[Token]:
    """Decode and join the tokens of literals by Spark's rules, which differ from the parser's."""
    spark_tokens: list[Token] = []
    for token in tokens:
        previous_types = [earlier_token.token_type for earlier_token in spark_tokens[-2:]]
        if token.token_type is TokenType.DCOLON and previous_types == [TokenType.DASH, TokenType.NUMBER]:
            # The tokenizer turns the type suffix in -128Y into a cast. Join the sign to the digits first, because -128
            # fits a tinyint and 128 does not.
            number = spark_tokens.pop()
            number.text = f"-{number.text}"
            spark_tokens[-1] = number
        if token.token_type is TokenType.STRING:
            token.text = unescape(sql[token.start + 1 : token.end])
            if spark_tokens and spark_tokens[-1].token_type is TokenType.STRING:
                quote = sql[token.start]
                is_doubled = sql[token.start - 1] == quote and doubled_quotes
                spark_tokens[-1].text += quote + token.text if is_doubled else token.text
                continue
        spark_tokens.append(token)
    return spark_tokens


def literal_value(node: Any) -> Any:
    """Return a literal's value. Exact numbers are Decimal, and approximate ones are float."""
    if isinstance(node, exp.Paren):
        node = node.unnest()
    if isinstance(node, exp.Null | exp.Boolean | exp.RawString) or node.is_string:
        return node.this
    if isinstance(node, exp.Literal):
        return _parse_number(node.this)
    if isinstance(node, exp.HexString):
        return bytes.fromhex(node.this)
    if node.key in ("neg", "pos") and isinstance(number := literal_value(node.this), Decimal | float):
        if node.key == "pos":
            return number
        if not isinstance(number, Decimal):
            return -number
        is_computed = not isinstance(node.this, exp.Literal)
        if is_computed and len(number.as_tuple().digits) > _NEGATED_DIGITS:
            raise ValueError(f"Spark would round {node.sql('spark')}; write the sign directly before the digits")
        return number.copy_negate()
    if isinstance(node, exp.Cast) and isinstance(node.this, exp.Literal) and not node.to.expressions:
        if node.to.this.name == "UUID":  # a parameter
            return UUID(node.this.this)
        kind = _CAST_TYPES.get(node.to.this.name)
        if kind is not None:
            if isinstance(node, exp.TryCast) and _ZONE_AFTER_MINUTES.search(node.this.this):
                raise ValueError(f"Spark reads {node.this.this!r} as null; write the seconds before the time zone")
            # CAST and TRY_CAST differ only for values that do not fit, which are refused.
            return _cast_text(node.this.this, kind)
    if node.key in ("placeholder", "parameter"):
        raise ValueError("a placeholder has no value; write a literal, or in Python pass params for ? or $name")
    raise ValueError(f"{node.sql('spark')} is not a column or a supported literal; filter the result instead")


def is_cast_to_zoned_time(cast: Any) -> bool:
    return bool(_CAST_TYPES.get(cast.to.this.name) == _CAST_TYPES["TIMESTAMP"])


def constant_value(kind: str, value: Any) -> Any:
    """Return what `literal_value` returns for the literal of a `value_lists.Constant`."""
    if kind in _CONSTANT_TYPES:
        return _cast_text(value, _CONSTANT_TYPES[kind])
    if kind in ("integer", "decimal"):
        if not _EXACT_NUMBER.fullmatch(str(value)):
            raise ValueError(f"{short_repr(value)} is not an exact number")
        return _parse_number(str(value))
    if kind == "binary":
        return bytes.fromhex(value)
    return UUID(value) if kind == "uuid" else value


def _parse_number(text: str) -> Decimal | float:
    if "e" in text.lower():
        if math.isfinite(float(text)):
            return float(text)
    elif sum(count_digits(Decimal(text))) <= MAX_DIGITS:
        return Decimal(text)
    raise ValueError(f"{text} is beyond the range of Spark's numbers")


def count_digits(value: Decimal) -> tuple[int, int]:
    """Return the number of digits before and after the decimal point."""
    return max(value.adjusted() + 1, 0), -int(value.as_tuple().exponent)


def _cast_text(text: str, kind: pa.DataType) -> Any:
    """Evaluate a SQL cast of a literal's text to `kind`. Raises ValueError if Spark's result could differ."""
    value = _parse_text(text, kind)
    if pa.types.is_integer(kind) and not in_range(value, kind):
        raise ValueError(f"{text} does not fit {kind}")
    if kind != pa.float32() or not math.isfinite(value):
        return value
    # Rounding to a double first can change the result for a value next to the midpoint of two floats.
    nearby_doubles = math.nextafter(value, -math.inf), value, math.nextafter(value, math.inf)
    float_below, nearest_float, float_above = pa.array(nearby_doubles, kind).to_pylist()
    if float_below != float_above and Decimal(text) != Decimal(value):
        raise ValueError(f"cannot round {text} to a float as Spark does; write fewer digits, or filter the result")
    return nearest_float


def in_range(value: Decimal | int, kind: pa.DataType) -> bool:
    limit: int = 1 << (kind.bit_width - 1)
    return -limit <= value <= limit - 1


def is_number(kind: pa.DataType) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def convert_literal(value: Any, kind: pa.DataType) -> Any:
    """Return a non-null literal in the form in which Spark compares it with a column of this type."""
    if isinstance(value, str):
        return _parse_text(value, kind)
    if isinstance(value, UUID) and pa.types.is_string(kind):  # a binary column could hold its text or its 16 bytes
        return _parse_text(str(value), kind)
    if isinstance(value, dt.date) and pa.types.is_timestamp(kind):
        return _parse_text(value.isoformat(), kind)
    type_checks = {
        Decimal: is_number,
        float: is_number,
        bool: pa.types.is_boolean,
        bytes: pa.types.is_binary,
        dt.time: pa.types.is_time,
        dt.date: pa.types.is_date,
    }
    if type(value) in type_checks and type_checks[type(value)](kind):
        return value
    raise ValueError(f"cannot compare a {kind} column with {value}; write a literal of the column's type")


def _parse_text(text: str, kind: pa.DataType) -> Any:
    """Parse a string literal as Spark does to compare it with a column of type `kind`. Raises ValueError."""
    if pa.types.is_string(kind) or pa.types.is_binary(kind):
        return text.encode()
    text = text.strip(" \t\n\r")
    if pa.types.is_integer(kind):
        if _INTEGER.fullmatch(text) and in_range(int(text), pa.int64()):
            return Decimal(int(text))
    elif is_number(kind) and _DOUBLE.fullmatch(text):
        return float(text)
    if pa.types.is_boolean(kind) and text.lower() in _BOOLEANS:
        return _BOOLEANS[text.lower()]
    if pa.types.is_time(kind) and re.fullmatch(_TIME, text, re.ASCII):
        return dt.time.fromisoformat(text)
    match = _TIMESTAMP.fullmatch(text)
    if match and pa.types.is_date(kind):
        return dt.date.fromisoformat(match["date"])
    if match and pa.types.is_timestamp(kind):
        zone = (match["zone"] or "").replace("UTC", "Z")
        if kind.tz and not zone:
            raise ValueError(
                f"{text!r} needs a time zone, as in '2024-05-01 10:00:00Z', because a filter has no session time zone"
            )
        if zone and not kind.tz:
            raise ValueError(f"{text!r} has a time zone, but the column is timestamp_ntz; remove the zone")
        return dt.datetime.fromisoformat(f"{match['date']}T{match['time'] or '00:00'}{zone}")
    raise ValueError(f"cannot read {text!r} as {kind}; write dates and times in ISO-8601, or filter the result")
