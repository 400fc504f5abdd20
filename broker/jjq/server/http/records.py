"""JSON forms of records, positions and start offsets."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from jjq.api.topic import Topic
from jjq.base.clock import EARLIEST_US, LATEST_US, format_iso, parse_instant
from jjq.columns.json_values import decode_base64
from jjq.errors import InvalidArgument, SchemaMismatch
from jjq.model import Position, Record
from jjq.server.http.errors import RequestError
from jjq.server.http.routing import as_integer
from jjq.server.operations.json_rows import encode_json, row_for

_POSITIONS = re.compile(r"\d{1,4}:\d{1,19}(?:,\d{1,4}:\d{1,19})*")


def format_instant(us: int | None) -> str | None:
    if us is None:
        return None
    return format_iso(us) if EARLIEST_US <= us <= LATEST_US else f"{us} us"


def record_json(record: Record) -> dict[str, Any]:
    headers = None if record.headers is None else [[name, value] for name, value in record.headers]
    return {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": format_instant(record.timestamp),
        "key": record.key,
        "headers": headers,
        "value": record.value,
    }


def position_json(position: Position) -> dict[str, Any]:
    return {"partition": position.partition, "offset": position.offset, "timestamp": format_instant(position.timestamp)}


def decode_bytes(value: Any, label: str) -> bytes | None:
    """Decode a string or `{"base64": ...}`."""
    if value is None:
        return None
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise RequestError(f"{label} contains an unpaired surrogate, which UTF-8 cannot encode") from error
    try:
        return decode_base64(value)
    except ValueError as error:
        raise RequestError(f"{label}: {error}") from error


def value_for(topic: Topic, value: Any, label: str) -> Any:
    """Convert a JSON value to the topic's record type."""
    if topic.schema is None:
        if isinstance(value, dict) and set(value) != {"base64"}:
            raise SchemaMismatch(
                f'{label}: topic {topic.name!r} has no schema, so a value must be a string or {{"base64": ...}}; '
                "serialize the object to a string, or create the topic with a schema"
            )
        return decode_bytes(value, label)
    return row_for(topic, value, label)


def headers_for(headers: Mapping[str, Any] | None, label: str) -> dict[str, bytes | None] | None:
    if headers is None:
        return None
    return {name: decode_bytes(value, f"{label}, header {name!r}") for name, value in headers.items()}


def timestamp_for(value: Any, label: str, now: int) -> int | None:
    """Convert an integer or ISO-8601 string to microseconds. A relative time counts from `now`."""
    if value is None or isinstance(value, int):
        return value
    timestamp_us = parse_instant(value, now)
    if timestamp_us is None:
        raise RequestError(f"{label}: a timestamp must be ISO-8601 with a zone, or microseconds since 1970")
    return timestamp_us


def parse_start_text(text: str) -> Any:
    """Parse a start: an offset, offsets by partition such as `0:17,1:4`, or any text that `jjq.start` accepts."""
    if _POSITIONS.fullmatch(text):
        pairs = [pair.split(":") for pair in text.split(",")]
        return _by_partition((partition, int(offset)) for partition, offset in pairs)
    return as_integer(text)


def parse_start_json(value: Any) -> Any:
    """Parse a JSON start: a number, a string, or an object keyed by partition."""
    if isinstance(value, dict):
        if not all(name.isdecimal() and name.isascii() and len(name) <= 4 for name in value):
            raise InvalidArgument("the keys of a start object must be partition numbers")
        return _by_partition((name, parse_start_json(start)) for name, start in value.items())
    return parse_start_text(value) if isinstance(value, str) else value


def _by_partition(starts: Iterable[tuple[str, Any]]) -> dict[int, Any]:
    start_by_partition: dict[int, Any] = {}
    for name, start in starts:
        partition = int(name)
        if partition in start_by_partition:
            raise InvalidArgument(f"the start names partition {partition} twice")
        start_by_partition[partition] = start
    return start_by_partition


class RecordEncoding:
    """Encodes records as JSON events whose ID is the stream position."""

    name = "records"
    has_own_ids = False

    def encode(self, records: Sequence[Record]) -> list[bytes]:
        return [b"data: %b\n\n" % encode_json(record_json(record)) for record in records]

    def event_types(self, records: Sequence[Record]) -> list[str] | None:
        return None
