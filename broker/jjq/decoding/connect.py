"""Kafka Connect's JSON envelope, whose schema declares the types of the payload and the units of its times."""

from __future__ import annotations

import base64
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.columns.schema import MAX_DIGITS, TIME, TIMESTAMP
from jjq.decoding.declared import AS_IS, Declared, list_of, map_of, struct_of, top_level, unscaled
from jjq.decoding.values import parse_time

_PLAIN = {name: pa.type_for_alias(name) for name in ("int8", "int16", "int32", "int64", "float", "double", "string")}
_PLAIN["boolean"] = pa.bool_()
_TYPES = ("struct", "array", "map", "bytes", *_PLAIN)
_CONNECT, _DEBEZIUM = "org.apache.kafka.connect.data.", "io.debezium.time."
_EPOCH, _LOCAL, _DAY_NS = datetime(1970, 1, 1, tzinfo=UTC), pa.timestamp("us"), 86_400 * 10**9
# The type of each logical name, and the nanoseconds in its unit.
_TIMES = {
    _CONNECT + "Timestamp": (TIMESTAMP, 10**6),
    _CONNECT + "Date": (pa.date32(), _DAY_NS),
    _CONNECT + "Time": (TIME, 10**6),
    _DEBEZIUM + "Date": (pa.date32(), _DAY_NS),
    **{
        f"{_DEBEZIUM}{prefix}{name}": (kind, unit)
        for prefix, unit in (("", 10**6), ("Micro", 1000), ("Nano", 1))
        for name, kind in (("Timestamp", _LOCAL), ("Time", TIME))
    },
}
_KEPT_SCHEMAS = 16


def is_envelope(value: Any) -> bool:
    if type(value) is not dict or len(value) != 2 or "payload" not in value:
        return False
    schema = value.get("schema", "")
    return schema is None or (type(schema) is dict and schema.get("type") in _TYPES)


def struct_fields(text: str) -> dict[str, str]:
    """The fields of `Struct{a=1,b=x}`, which is how Connect's StringConverter writes a key."""
    _, *parts = re.split(r"(?:^|,)(\w+)=", text.removeprefix("Struct{").removesuffix("}"))
    return dict(zip(parts[::2], parts[1::2], strict=True))


class ConnectSchemas:
    """Remembers the recent schemas, since every record repeats its own."""

    def __init__(self) -> None:
        self._recent: list[tuple[Any, pa.Schema | None, Declared]] = []

    def unwrap(self, envelope: dict[str, Any]) -> tuple[pa.Schema | None, Any]:
        """The columns that an envelope declares, and its payload. Raises ValueError."""
        schema, payload = envelope["schema"], envelope["payload"]
        if schema is None or payload is None:
            return None, payload
        try:
            known = next((each for each in self._recent if each[0] == schema), None)
            if known is None:
                declared = _declared(schema)
                known = schema, top_level(declared.type) if pa.types.is_struct(declared.type) else None, declared
                self._recent = [known, *self._recent[:_KEPT_SCHEMAS]]
            return known[1], known[2].fix(payload)
        except (TypeError, KeyError, AttributeError) as error:
            raise ValueError(f"invalid Kafka Connect schema or payload ({type(error).__name__}: {error})") from None


def named_time(name: object) -> Declared | None:
    """The date or time that one of Connect's or Debezium's logical names stands for."""
    if isinstance(name, str) and name in _TIMES:
        return Declared(_TIMES[name][0], lambda value: _time(value, *_TIMES[name]))
    if name == _DEBEZIUM + "ZonedTimestamp":
        return Declared(TIMESTAMP, lambda value: (type(value) is str and parse_time(value)) or value)
    return None


def _declared(schema: dict[str, Any]) -> Declared:
    kind, name = schema["type"], schema.get("name")
    if time := named_time(name):
        return time
    if name == _CONNECT + "Decimal":
        scale = int(schema["parameters"]["scale"])
        digits = min(int(schema["parameters"].get("connect.decimal.precision", MAX_DIGITS)), MAX_DIGITS)
        column = pa.decimal128(digits, scale) if 0 <= scale <= digits else pa.string()
        return Declared(column, lambda value: unscaled(_bytes(value), scale) if type(value) is str else Decimal(value))
    if kind == "struct":
        return struct_of({each["field"]: _declared(each) for each in schema["fields"]})
    if kind == "array":
        return list_of(_declared(schema["items"]))
    if kind == "map":
        return map_of(_declared(schema["keys"]), _declared(schema["values"]))
    return Declared(pa.binary(), _bytes) if kind == "bytes" else Declared(_PLAIN[kind], AS_IS)


def _bytes(text: str) -> bytes:
    return base64.b64decode(text, validate=True)


def _time(count: Any, kind: pa.DataType, unit_ns: int) -> Any:
    if type(count) is not int or (kind == TIME and not 0 <= count * unit_ns < _DAY_NS):
        raise ValueError(f"{count} does not fit {kind}")
    moment = _EPOCH + timedelta(microseconds=count * unit_ns // 1000)
    if pa.types.is_timestamp(kind):
        return moment if kind.tz else moment.replace(tzinfo=None)
    return moment.time() if kind == TIME else moment.date()
