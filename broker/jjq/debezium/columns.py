"""Column types as the `cdc` job's flag --columns declares them."""

import re

from jjq.columns.schema import MAX_DIGITS
from jjq.decoding.connect_types import DECIMAL, PRIMITIVES, TEMPORALS, VARIABLE_DECIMAL, ConnectSchema, temporal_name
from jjq.errors import InvalidArgument


def needs_conversion(declared_schema: ConnectSchema, sent_schema: ConnectSchema) -> bool:
    """Return whether to convert a field to its declared type, because its usual type cannot hold every value."""
    if declared_schema["type"] == sent_schema["type"] == "array":
        return needs_conversion(declared_schema["items"], sent_schema["items"])
    if declared_schema.get("name") == sent_schema.get("name") == DECIMAL:
        return int(sent_schema["parameters"].get("connect.decimal.precision", 0)) > MAX_DIGITS
    declared_unit, sent_unit = (temporal_name(schema.get("name")) or "" for schema in (declared_schema, sent_schema))
    is_text = declared_schema["type"] == "string" != sent_schema["type"]
    return bool(sent_unit) and (is_text or (sent_unit.endswith("Time") and declared_unit.endswith("Duration")))


def contradicts(declared: ConnectSchema, sent: ConnectSchema) -> bool:
    """Return whether a declared type would read the values of a field with another unit or scale."""
    if declared["type"] == sent["type"] == "array":
        return contradicts(declared["items"], sent["items"])
    if declared.get("name") == sent.get("name") == DECIMAL:
        return int(declared["parameters"]["scale"]) != int(sent["parameters"]["scale"])
    if declared.get("name") == DECIMAL:
        return sent.get("name") != VARIABLE_DECIMAL
    unit = temporal_name(declared.get("name"))
    return unit is not None and temporal_name(sent.get("name")) not in (None, unit)


def parse_columns(text: str) -> dict[str, ConnectSchema]:
    """Parse a list such as `id int32, price Decimal(10,2)`. Raises InvalidArgument."""
    columns = {}
    for spec in re.split(r",(?![^()]{0,99}\))", text):
        match = re.fullmatch(r"\s*(\S.*?)(?<=\S)\s++([a-zA-Z][\w<>]*(?:\s*\([\d\s,]*\)>*)?)\s*", spec)
        if not match or match[1] in columns:
            raise InvalidArgument(f"--columns: {spec.strip()!r} is not a new name and a type, such as 'id int32'")
        columns[match[1]] = _parse_type(match[2].replace(" ", "").lower())
    return columns


def _parse_type(text: str) -> ConnectSchema:
    if match := re.fullmatch(r"array<(.+)>", text):
        return {"type": "array", "items": _parse_type(match[1])}
    if (match := re.fullmatch(r"decimal\((\d+),(\d+)\)", text)) and 0 < int(match[1]) <= MAX_DIGITS:
        parameters = {"connect.decimal.precision": match[1], "scale": match[2]}
        return {"type": "bytes", "name": DECIMAL, "parameters": parameters}
    # Debezium's `Timestamp` and `Time` count milliseconds. Someone who means SQL's types would get wrong values.
    temporals = {f"Milli{name}" if name.startswith("Time") else name: name for name in TEMPORALS}
    for spelling, name in temporals.items():
        if spelling.lower() == text:
            return {"type": "temporal", "name": f"io.debezium.time.{name}"}
    if text in PRIMITIVES:
        return {"type": text}
    type_names = ", ".join([*PRIMITIVES, "Decimal(P,S)", *temporals, "array<TYPE>"])
    raise InvalidArgument(f"--columns: there is no type {text!r}; the types are {type_names}")
