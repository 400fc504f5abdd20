"""Conversion between JSON and column values, shared by the CLI and the HTTP API."""

import base64
import datetime as dt
import json
import math
import re
import struct
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.columns.coercion import decimal_rescaler
from jjq.columns.iso_times import cast_time, parse_exactly
from jjq.columns.schema import match_names

_NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d{1,9})?", re.ASCII)
_PLAIN_NUMBER = re.compile(r"[-+]?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d{1,4})?", re.ASCII)
NON_FINITE = re.compile(r"[-+]?(inf|infinity|nan)", re.IGNORECASE)
BOOLEANS = {"true": True, "false": False}
# `fromisoformat` would read 24:00, the end of the day, as 00:00.
_TIME = re.compile(r"([01]\d|2[0-3]):\d\d(:\d\d(\.\d{1,6}0*)?)?", re.ASCII)


class SpelledNumber(Decimal):
    """A JSON number that Decimal would print in another way, such as 1e3. It keeps its text for a text column."""

    __slots__ = ("_text",)

    def __init__(self, text: str) -> None:
        self._text = text

    def __str__(self) -> str:
        return self._text


def json_number(text: str) -> Decimal:
    """Parse a number with a fraction or an exponent. The result has all its digits, and `str` returns the text."""
    number = Decimal(text)
    return number if str(number) == text else SpelledNumber(text)


def as_number(value: Any) -> int | Decimal | None:
    """Convert a finite number, or the text of one, to an int or Decimal. Returns None for anything else."""
    if type(value) is int or isinstance(value, Decimal):
        return value
    text = repr(value) if type(value) is float else value
    if type(text) is not str or len(text) >= 400:
        return None
    match = _PLAIN_NUMBER.fullmatch(text)
    if match is None:
        return None
    has_fraction_or_exponent = match[2] or match[3]
    return Decimal(text) if has_fraction_or_exponent else int(text)


def json_text(value: Any, *, strict: bool = True) -> str:
    """Encode a decoded value as JSON, keeping its numbers as they were sent.

    With `strict`, NaN and infinities become text.
    """
    if isinstance(value, (list, tuple)):
        return f"[{','.join(json_text(child, strict=strict) for child in value)}]"
    if isinstance(value, dict):
        pairs = (f"{json_text(str(key))}:{json_text(child, strict=strict)}" for key, child in value.items())
        return "{" + ",".join(pairs) + "}"
    if isinstance(value, Decimal):
        return str(value)
    return json.dumps(jsonable(value) if strict else value, ensure_ascii=False)


def jsonable(value: Any) -> Any:
    """Convert a value to JSON types.

    Bytes become text, or `{"base64": ...}` if they are not UTF-8. Times become ISO-8601, durations become microseconds,
    and decimals and non-finite floats become text.
    """
    if value is None or isinstance(value, (bool, int, str)):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": base64.b64encode(value).decode("ascii")}
    if isinstance(value, dict):
        return {str(key): jsonable(child) for key, child in value.items()}
    if isinstance(value, (list, tuple)):
        return [jsonable(child) for child in value]
    if isinstance(value, dt.datetime):
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, (dt.date, dt.time)):
        return value.isoformat()
    if isinstance(value, dt.timedelta):
        return value // dt.timedelta(microseconds=1)
    return str(value)


def fit_json_value(value: Any, kind: pa.DataType, keeps_number_text: bool = False) -> Any:
    """Convert a JSON value for a column of type `kind`, reversing `jsonable`. A map is an object or a list of pairs.

    `keeps_number_text` says that the value's numbers were parsed by `json_number`, which retains their original text. A
    string column can then store any value as its JSON text.
    """
    if value is None:
        return None
    if isinstance(value, str):
        return _from_text(value, kind)
    if pa.types.is_string(kind):
        if not keeps_number_text:
            raise ValueError("expected text")
        return json_text(value)
    if pa.types.is_binary(kind) and isinstance(value, dict):
        return decode_base64(value)
    if pa.types.is_map(kind) and (entries := map_entries_of(value)) is not None:
        return [
            (
                fit_json_value(key, kind.key_type, keeps_number_text),
                fit_json_value(child, kind.item_type, keeps_number_text),
            )
            for key, child in entries
        ]
    if pa.types.is_list(kind) and isinstance(value, list):
        return [fit_json_value(child, kind.value_type, keeps_number_text) for child in value]
    if pa.types.is_struct(kind) and isinstance(value, dict):
        return {
            name: fit_json_value(child, kind.field(name).type, keeps_number_text)
            if kind.get_field_index(name) >= 0
            else child
            for name, child in zip(match_names(list(value), kind.names), value.values(), strict=True)
        }
    if pa.types.is_date(kind):
        raise ValueError(f"{value} is not a date")
    if isinstance(value, (int, Decimal)) and not isinstance(value, bool):
        if pa.types.is_decimal(kind):
            return decimal_rescaler(kind)(Decimal(value))
        if pa.types.is_floating(kind):
            return _to_float(value, "f" if kind == pa.float32() else "d")
    return value


def _from_text(text: str, kind: pa.DataType) -> Any:
    """Convert a JSON string for a column of type `kind`.

    Text that does not fit may be returned as it is, for the column to refuse.
    """
    is_ = pa.types
    if is_.is_timestamp(kind) or is_.is_date(kind):
        try:
            return cast_time(text, kind)
        except ValueError:
            if (moment := parse_exactly(text, kind)) is None:
                raise
            return moment
    if is_.is_decimal(kind):
        if not _NUMBER.fullmatch(text):
            raise ValueError(f"{text!r} is not a decimal number")
        return decimal_rescaler(kind)(Decimal(text))
    if is_.is_time(kind):
        if not _TIME.fullmatch(text):
            raise ValueError(f"{text!r} is not a time such as 09:30:00.123456")
        return dt.time.fromisoformat(text)
    if is_.is_floating(kind) and NON_FINITE.fullmatch(text):
        return float(text)
    if (is_.is_integer(kind) or is_.is_floating(kind) or is_.is_duration(kind)) and (
        number := as_number(text)
    ) is not None:
        return fit_json_value(number, kind)
    return BOOLEANS.get(text, text) if is_.is_boolean(kind) else text


def map_entries_of(value: Any) -> list[Any] | None:
    """The pairs of a map, which is an object or a list of pairs. Returns None for anything else."""
    if type(value) is dict:
        return list(value.items())
    is_pairs = type(value) is list and all(
        isinstance(pair, (list, tuple)) and len(pair) == 2 and pair[0] is not None for pair in value
    )
    return value if is_pairs else None


def decode_base64(value: Any) -> bytes:
    """The bytes of `{"base64": ...}`; raises ValueError for anything else."""
    if not isinstance(value, dict) or set(value) != {"base64"} or not isinstance(value["base64"], str):
        raise ValueError('bytes must be text, or {"base64": "..."} if they are not UTF-8')
    try:
        return base64.b64decode(value["base64"], validate=True)
    except ValueError as error:
        raise ValueError(f"invalid base64: {error}") from error


def _to_float(value: int | Decimal, code: str) -> float:
    """Convert a number to a float. Fractions may be rounded, but integers must be exact.

    `code` is the `struct` format of the float: "f" for 32 bits, or "d" for 64.
    """
    try:
        nearest_float: float = struct.unpack(code, struct.pack(code, float(value)))[0]
    except OverflowError:
        nearest_float = math.inf
    if math.isinf(nearest_float):
        raise ValueError(f"{Decimal(value):.6g} is too large")
    if isinstance(value, int) and nearest_float != value:
        raise ValueError(f"{value} would be rounded")
    return nearest_float
