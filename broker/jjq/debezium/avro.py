"""Gives an Avro record the schema and payload that Kafka Connect's JsonConverter would have written."""

import base64
from typing import Any

from jjq.decoding.avro_format import AvroFormat
from jjq.decoding.connect_types import CONNECT, DEBEZIUM, DECIMAL
from jjq.decoding.framing import prefix_of, schema_name
from jjq.decoding.registry import SchemaRegistry

_TYPES = {"int": "int32", "long": "int64", "enum": "string", "fixed": "bytes", "record": "struct"}
_LOGICAL_NAMES = {
    "decimal": DECIMAL,
    "date": CONNECT + "Date",
    "time-millis": CONNECT + "Time",
    "timestamp-millis": CONNECT + "Timestamp",
    "time-micros": DEBEZIUM + "MicroTime",
    "timestamp-micros": DEBEZIUM + "MicroTimestamp",
}


class AvroRecords:
    def __init__(self, registry: SchemaRegistry) -> None:
        self.registry = registry
        self.format = AvroFormat(registry, False)
        self._schemas: dict[tuple[bytes, str], dict[str, Any]] = {}

    def unwrap(self, data: bytes, subject: str) -> tuple[Any, Any]:
        """Returns a record's Connect schema and payload. Raises ValueError or RegistryUnavailable."""
        prefix = prefix_of(data)
        payload = _as_json(self.format.plain_value(data, subject))
        if (schema := self._schemas.get((prefix, subject))) is None:
            named_types: dict[str, Any] = {}
            name = schema_name(prefix, subject)
            assert name is not None
            # Convert the references first, to fill `named_types`. The last schema is the record's own.
            *_, schema = (_convert_schema(avro, named_types, "") for avro in self.registry.avro_schemas(name))
            self._schemas[prefix, subject] = schema
        # The Avro reader wraps anything but a plain record in a field named `value`.
        return schema, payload if schema["type"] == "struct" and not schema.get("optional") else payload["value"]


def _convert_schema(avro: Any, named_types: dict[str, Any], namespace: str) -> dict[str, Any]:
    """Converts an Avro schema to a Kafka Connect schema. `named_types` collects named types for later references."""
    if isinstance(avro, str):
        return named_types.get(f"{namespace}.{avro}") or named_types.get(avro) or {"type": _TYPES.get(avro, avro)}
    if isinstance(avro, list):
        if len(branches := [branch for branch in avro if branch != "null"]) != 1:
            raise ValueError("its schema has a union of several types")
        return _convert_schema(branches[0], named_types, namespace) | {"optional": "null" in avro}
    schema = dict(_convert_schema(avro.get("connect.type", avro["type"]), named_types, namespace))
    name = avro.get("name")
    if name:
        name = name if "." in name else f"{avro.get('namespace', namespace)}.{name}"
        namespace = name.rpartition(".")[0]
    schema["name"] = avro.get("connect.name") or _LOGICAL_NAMES.get(avro.get("logicalType")) or name
    if schema["name"] == DECIMAL:
        avro_parameters = {"scale": avro.get("scale", 0), "connect.decimal.precision": avro.get("precision", 38)}
        schema["parameters"] = avro_parameters | avro.get("connect.parameters", {})
    if avro["type"] == "record":
        schema["fields"] = [_convert_field(field, named_types, namespace) for field in avro["fields"]]
    elif avro["type"] == "array":
        schema["items"] = _convert_schema(avro["items"], named_types, namespace)
    elif avro["type"] == "map":
        schema |= {"keys": {"type": "string"}, "values": _convert_schema(avro["values"], named_types, namespace)}
    if name:
        named_types[name] = schema
    return schema


def _convert_field(avro: dict[str, Any], named_types: dict[str, Any], namespace: str) -> dict[str, Any]:
    schema = _convert_schema(avro["type"], named_types, namespace) | {"field": avro["name"]}
    default = avro.get("default")
    if schema["type"] == "bytes" and isinstance(default, str):
        default = _as_json(default.encode("latin-1", "replace"))
    return schema if default is None else schema | {"default": default}


def _as_json(value: Any) -> Any:
    if type(value) is dict:
        return {name: _as_json(child) if type(child) in (dict, list, bytes) else child for name, child in value.items()}
    if type(value) is list:
        return list(map(_as_json, value))
    return base64.b64encode(value).decode() if type(value) is bytes else value
