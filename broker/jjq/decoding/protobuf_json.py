"""Protobuf's JSON form, extended to the valid messages that have none."""

import base64
import json
from typing import Any

from google.protobuf import json_format

from jjq.decoding.protobuf_schemas import is_map_entry


def as_dict(message: Any) -> Any:
    """Return a message's JSON form as Python values. Only the parts that have no such form differ from it."""
    try:
        return _to_standard_json(message)
    except ValueError:
        return _to_extended_json(message)


def _to_standard_json(message: Any) -> Any:
    pool = message.DESCRIPTOR.file.pool
    try:
        return json_format.MessageToDict(message, True, preserving_proto_field_name=True, descriptor_pool=pool)
    except Exception as error:  # noqa: BLE001 - the content of an Any raises many kinds
        raise ValueError(str(error)) from None


def _to_extended_json(message: Any) -> Any:
    """Convert a message that Protobuf's standard JSON mapping refuses, such as an Any of an unknown type."""
    match message.DESCRIPTOR.full_name:
        case "google.protobuf.Any":
            return {"@type": message.type_url, "@bytes": base64.b64encode(message.value).decode()}
        case "google.protobuf.Timestamp" | "google.protobuf.Duration":
            return {"seconds": message.seconds, "nanos": message.nanos}
        case "google.protobuf.FieldMask":
            return {"paths": list(message.paths)}
        case "google.protobuf.Struct":
            return {name: as_dict(value) for name, value in message.fields.items()}
        case "google.protobuf.ListValue":
            return [as_dict(value) for value in message.values]
        case "google.protobuf.Value" if message.HasField("number_value"):
            return json.dumps(message.number_value)  # "NaN" or an infinity, as in a double field
        case "google.protobuf.Value":
            return as_dict(getattr(message, message.WhichOneof("kind")))
    return _convert_field_by_field(message)


def _convert_field_by_field(message: Any) -> dict[str, Any]:
    """Convert the nested messages separately from the other fields."""
    scalar_fields = type(message)()
    scalar_fields.CopyFrom(message)
    nested_values = {}
    for field, value in message.ListFields():
        if not _holds_messages(field):
            continue
        if field.is_extension:
            scalar_fields.ClearExtension(field)
            nested_values[f"[{field.full_name}]"] = _convert_message_field(field, value)
        else:
            scalar_fields.ClearField(field.name)
            nested_values[field.name] = _convert_message_field(field, value)
    return {**_to_standard_json(scalar_fields), **nested_values}


def _holds_messages(field: Any) -> bool:
    if is_map_entry(field.message_type):
        field = field.message_type.fields_by_number[2]
    return field.message_type is not None


def _convert_message_field(field: Any, value: Any) -> Any:
    if is_map_entry(field.message_type):
        return {_key_text(key): as_dict(item) for key, item in value.items()}
    if field.is_repeated:
        return [as_dict(item) for item in value]
    return as_dict(value)


def _key_text(key: object) -> str:
    return json.dumps(key) if isinstance(key, bool) else str(key)
