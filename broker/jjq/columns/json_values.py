"""Conversion between JSON and column values, shared by the CLI and the HTTP API."""

from __future__ import annotations

import base64
import datetime as dt
import math
import re
import struct
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.columns.coercion import exact_decimal
from jjq.columns.iso_times import cast_time
from jjq.columns.schema import match_names

_NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d{1,9})?", re.ASCII)
_INTEGER = re.compile(r"0|-?[1-9]\d{0,18}", re.ASCII)
_TIME = re.compile(r"\d\d:\d\d(:\d\d(\.\d{1,6}0*)?)?", re.ASCII)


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
        return {str(key): jsonable(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [jsonable(each) for each in value]
    if isinstance(value, dt.datetime):
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, (dt.date, dt.time)):
        return value.isoformat()
    if isinstance(value, dt.timedelta):
        return value // dt.timedelta(microseconds=1)
    return str(value)


def fitted(value: Any, kind: pa.DataType) -> Any:
    """Convert a JSON value for a column of type `kind`, reversing `jsonable`. A map is an object or a list of pairs."""
    if value is None:
        return None
    if pa.types.is_binary(kind) and isinstance(value, dict):
        return decode_base64(value)
    if pa.types.is_map(kind) and (isinstance(value, dict) or (isinstance(value, list) and all(map(_is_pair, value)))):
        entries = value.items() if isinstance(value, dict) else value
        return [(_map_key(key, kind.key_type), fitted(each, kind.item_type)) for key, each in entries]
    if pa.types.is_list(kind) and isinstance(value, list):
        return [fitted(each, kind.value_type) for each in value]
    if pa.types.is_struct(kind) and isinstance(value, dict):
        return {
            name: fitted(each, kind.field(name).type) if kind.get_field_index(name) >= 0 else each
            for name, each in zip(match_names(list(value), kind.names), value.values(), strict=True)
        }
    is_text, is_number = isinstance(value, str), isinstance(value, (int, Decimal)) and not isinstance(value, bool)
    if pa.types.is_date(kind) and not is_text:
        raise ValueError(f"{value} is not a date")
    if is_text and (pa.types.is_timestamp(kind) or pa.types.is_date(kind)):
        return cast_time(value, kind)
    if pa.types.is_decimal(kind) and (is_text or is_number):
        if is_text and not _NUMBER.fullmatch(value):
            raise ValueError(f"{value!r} is not a decimal number")
        return exact_decimal(kind)(Decimal(value))
    if pa.types.is_time(kind) and is_text:
        if not _TIME.fullmatch(value):
            raise ValueError(f"{value!r} is not a time such as 09:30:00.123456")
        return dt.time.fromisoformat(value)
    if pa.types.is_floating(kind) and is_text and value in ("nan", "inf", "-inf"):
        return float(value)
    if pa.types.is_floating(kind) and is_number:
        return _float(value, "f" if kind == pa.float32() else "d")
    return value


def _map_key(key: Any, kind: pa.DataType) -> Any:
    """The keys of a JSON object are always text, even if they stand for integers."""
    if isinstance(key, str) and pa.types.is_integer(kind) and _INTEGER.fullmatch(key):
        return int(key)
    return fitted(key, kind)


def decode_base64(value: Any) -> bytes:
    """The bytes of `{"base64": ...}`; raises ValueError for anything else."""
    if not isinstance(value, dict) or set(value) != {"base64"} or not isinstance(value["base64"], str):
        raise ValueError('bytes must be text, or {"base64": "..."} if they are not UTF-8')
    try:
        return base64.b64decode(value["base64"], validate=True)
    except ValueError as error:
        raise ValueError(f"invalid base64: {error}") from error


def _float(value: int | Decimal, code: str) -> float:
    """Convert a number to a float. Fractions may be rounded, but integers must be exact."""
    found: float = struct.unpack(code, struct.pack(code, value))[0]
    if math.isinf(found):
        raise ValueError(f"{value} is too large")
    if isinstance(value, int) and found != value:
        raise ValueError(f"{value} would be rounded")
    return found


def _is_pair(value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2
