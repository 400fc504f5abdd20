"""The records of the histories: what writers put in them, and how each interface returns them."""

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import jjq
from tests.histories.history import IDS_PER_DAY, Headers, Record, Row

SCHEMA = {"id": int, "day": int, "n": int, "note": str}
METADATA = ["_partition", "_offset", "_timestamp", "_key", "_headers"]
KEYED, TYPED, RAW = SHAPES = ("keyed", "typed", "raw")  # a raw topic has no schema, and holds JSON
EPOCH = datetime.fromtimestamp(0, UTC)


def values_of(row: Row) -> dict[str, Any]:
    return {"id": row.id, "day": row.id // IDS_PER_DAY, "n": row.n, "note": f"note {row.n};"}


def json_of(row: Row) -> bytes:
    return json.dumps(values_of(row)).encode()


def table_of(topic: jjq.Topic, **options: Any) -> list[dict[str, Any]]:
    """Reads the current rows with all their metadata."""
    if topic.key:
        return topic.table(metadata=METADATA, **options).to_pylist()
    return topic.read(metadata=METADATA, **options).read_all().to_pylist()


def columns_of(fields: Mapping[str, Any]) -> dict[str, Any] | None:
    """Returns the columns in a row or record from any interface, or None for a delete."""
    value = fields.get("value", fields)
    if isinstance(value, bytes | str):
        value = json.loads(value)
    if value is None or value.get("_deleted"):
        return None
    return {name: value.get(name) for name in SCHEMA}


def row_of(fields: Mapping[str, Any]) -> Row:
    columns = columns_of(fields)
    return Row(columns["id"], columns["n"])


def record_of(fields: Mapping[str, Any], shape: str) -> Record:
    """Converts a row or record from any interface. A redaction erases a raw record's headers, and otherwise the note."""
    row = row_of(fields)
    columns = columns_of(fields)
    assert columns in (values_of(row), values_of(row) | {"note": None}), columns
    metadata = {name.removeprefix("_"): value for name, value in fields.items()}
    record = Record(row, partition=metadata.get("partition"), offset=metadata.get("offset"))
    if "timestamp" in metadata:
        record.time_ms = _milliseconds(metadata["timestamp"])
    if "key" in metadata:
        record.key = _bytes(metadata["key"] or b"")
    if "headers" in metadata:
        record.headers = _headers(metadata["headers"] or ())
    if shape != RAW:
        record.is_erased = columns["note"] is None
    elif row.headers and record.headers is not None:
        record.is_erased = not record.headers
        record.headers = record.headers or None
    return record


def _milliseconds(timestamp: datetime | str | int) -> int:
    if isinstance(timestamp, int):
        return timestamp // 1000
    if isinstance(timestamp, str):
        timestamp = datetime.fromisoformat(timestamp)
    return (timestamp - EPOCH) // timedelta(milliseconds=1)


def _bytes(value: bytes | str) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)


def _headers(headers: Iterable[Any]) -> Headers:
    pairs = (header.values() if isinstance(header, dict) else header for header in headers)
    return tuple((name, _bytes(value)) for name, value in pairs)
