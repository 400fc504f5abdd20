"""Gives an Avro record the schema and payload that Kafka Connect's JsonConverter would have written."""

from __future__ import annotations

import base64
from typing import Any

from jjq.decoding.avro_format import AvroFormat
from jjq.decoding.connect_types import CONNECT, DEBEZIUM, DECIMAL
from jjq.decoding.framing import prefix_of, schema_name
from jjq.decoding.registry import Registry

_TYPES = {"int": "int32", "long": "int64", "enum": "string", "fixed": "bytes", "record": "struct"}
_LOGICAL = {
    "decimal": DECIMAL,
    "date": CONNECT + "Date",
    "time-millis": CONNECT + "Time",
    "timestamp-millis": CONNECT + "Timestamp",
    "time-micros": DEBEZIUM + "MicroTime",
    "timestamp-micros": DEBEZIUM + "MicroTimestamp",
}


class AvroRecords:
    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self.format = AvroFormat(registry, False)
        self._schemas: dict[tuple[bytes, str], dict[str, Any]] = {}

    def unwrap(self, data: bytes, subject: str) -> tuple[Any, Any]:
        """Raises ValueError or RegistryUnavailable."""
        prefix = prefix_of(data)
        payload = _as_json(self.format.plain(data, subject))
        if (schema := self._schemas.get((prefix, subject))) is None:
            named: dict[str, Any] = {}
            name = schema_name(prefix, subject)
            assert name is not None
            *_, schema = (_schema(each, named, "") for each in self.registry.schemas(name))
            self._schemas[prefix, subject] = schema
        return schema, payload if schema["type"] == "struct" and not schema.get("optional") else payload["value"]


def _schema(avro: Any, named: dict[str, Any], namespace: str) -> dict[str, Any]:
    if isinstance(avro, str):
        return named.get(f"{namespace}.{avro}") or named.get(avro) or {"type": _TYPES.get(avro, avro)}
    if isinstance(avro, list):
        if len(branches := [each for each in avro if each != "null"]) != 1:
            raise ValueError("its schema has a union of several types")
        return _schema(branches[0], named, namespace) | {"optional": "null" in avro}
    schema = dict(_schema(avro.get("connect.type", avro["type"]), named, namespace))
    name = avro.get("name")
    if name:
        name = name if "." in name else f"{avro.get('namespace', namespace)}.{name}"
        namespace = name.rpartition(".")[0]
    schema["name"] = avro.get("connect.name") or _LOGICAL.get(avro.get("logicalType")) or name
    if schema["name"] == DECIMAL:
        own = {"scale": avro.get("scale", 0), "connect.decimal.precision": avro.get("precision", 38)}
        schema["parameters"] = own | avro.get("connect.parameters", {})
    if avro["type"] == "record":
        schema["fields"] = [_field(each, named, namespace) for each in avro["fields"]]
    elif avro["type"] == "array":
        schema["items"] = _schema(avro["items"], named, namespace)
    elif avro["type"] == "map":
        schema |= {"keys": {"type": "string"}, "values": _schema(avro["values"], named, namespace)}
    if name:
        named[name] = schema
    return schema


def _field(avro: dict[str, Any], named: dict[str, Any], namespace: str) -> dict[str, Any]:
    schema = _schema(avro["type"], named, namespace) | {"field": avro["name"]}
    default = avro.get("default")
    if schema["type"] == "bytes" and isinstance(default, str):
        default = _as_json(default.encode("latin-1", "replace"))
    return schema if default is None else schema | {"default": default}


def _as_json(value: Any) -> Any:
    if type(value) is dict:
        return {name: _as_json(each) if type(each) in (dict, list, bytes) else each for name, each in value.items()}
    if type(value) is list:
        return list(map(_as_json, value))
    return base64.b64encode(value).decode() if type(value) is bytes else value
