"""The messages, errors and tickets that a broker and its clients exchange over Flight.

Messages are JSON, so any Flight client can write them. Other types are objects with one key that starts with `$`. For
example, `{"$b": [at, length]}` refers to bytes that follow the JSON after a zero byte.
`docs/reference/flight-protocol.md` lists all types and actions.
"""

import codecs
import json
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

from jjq import errors
from jjq.base.checks import check_int, short_repr
from jjq.base.clock import EPOCH
from jjq.base.offset_ranges import ranges_after
from jjq.base.release import VERSION
from jjq.classes.json_dicts import RowWithJson, with_json_names
from jjq.errors import InvalidArgument, JjqError, ProtocolMismatch
from jjq.model import ChannelRow, Record, Slice

PROTOCOL = 3  # raise it when a message changes; clients and brokers work together only if their numbers are equal
PORT = 4750
TOKEN_HEADER = "authorization"  # noqa: S105 - as in HTTP: `Bearer <token>`
# A staged write may have these extra columns.
KEYS = "_jjq_keys"
HEADERS = "_jjq_headers"
TIMESTAMPS = "_jjq_timestamps"
MAX_ROWS_BYTES = 4 << 20  # of a message that appends rows, which take far more memory as Python values
MORE_PARTITIONS = "more_partitions"  # not a JjqError: the client must choose the partition again

STREAM_HEADER = "jjq-stream"  # marks a DoExchange as a consumer's stream
STREAMED_ACTIONS = frozenset({"poll", "commit_polled", "pop", "peek", "follow", "receive", "settle", "get_message"})
CREDIT = "credit"  # the request for live delivery, which exists only on such a stream
# The first byte of a reply on it.
RESULT = b"="
FAILED = b"!"
CRASHED = b"?"
STOPPING = b"."
NOT_LIVE = b"~"

# The first byte of a `OneValue` or its reply. JSON never starts with these.
_ONE = 1
_ONE_KEYED = 2
_ONE_VALUE = struct.Struct("<BIIqq")
_KEY_LENGTH = struct.Struct("<I")
_ONE_ANSWER = struct.Struct("<Bqq")
_SCALARS = frozenset({str, bytes, int, float, bool, type(None)})
_PLAIN_DECODER = json.JSONDecoder()
_US = timedelta(microseconds=1)
# An error travels in a call's trailers, which gRPC limits to 8 KiB. They hold the message up to three times:
# percent-encoded, as binary, and in our JSON. The budgets are bytes of ASCII JSON, and leave room for base64.
_MESSAGE_BYTES = 1000
_MAX_DETAILS_BYTES = 2000
_MAX_MESSAGE_CHARS = 2000  # characters, over HTTP


class EncodedMessage(bytes):
    """A result of `encode`, which passes through it unchanged when it is an entire message."""


def encode(message: Any) -> bytes:
    """Encodes a message. Raises InvalidArgument for unsupported values."""
    if isinstance(message, EncodedMessage):
        return message
    tail: list[bytes] = []
    tail_length = 0

    def encode_special(value: object) -> dict[str, Any]:
        nonlocal tail_length
        if isinstance(value, (bytes, bytearray, memoryview, pa.Buffer)):
            tail.append(bytes(value))
            tail_length += len(tail[-1])
            return {"$b": [tail_length - len(tail[-1]), len(tail[-1])]}
        if isinstance(value, datetime):
            is_aware = value.tzinfo is not None
            return {"$t": [(value - (EPOCH if is_aware else EPOCH.replace(tzinfo=None))) // _US, is_aware]}
        if isinstance(value, timedelta):
            return {"$i": value // _US}
        if isinstance(value, date):
            return {"$d": value.toordinal()}
        if isinstance(value, time):
            return {"$c": value.isoformat()}
        if isinstance(value, Decimal):
            return {"$n": str(value)}
        raise InvalidArgument(f"{short_repr(value)} cannot be sent to a broker: it is {type(value).__name__}")

    try:
        text = json.JSONEncoder(default=encode_special, separators=(",", ":")).encode(message).encode()
    except InvalidArgument:
        raise
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgument(f"the request cannot be sent to a broker: {error}") from error
    return b"".join((text, b"\0", *tail)) if tail else text


def decode(data: bytes | pa.Buffer) -> Any:
    """The inverse of `encode`. Raises InvalidArgument for malformed input."""
    data = data.to_pybytes() if isinstance(data, pa.Buffer) else data
    end = data.find(b"\0")
    text, start = (data, len(data)) if end < 0 else (data[:end], end + 1)
    remaining_bytes = len(data) - start  # without this limit, repeated references could expand to any size

    def decode_special(json_object: dict[str, Any]) -> Any:
        nonlocal remaining_bytes
        if len(json_object) != 1:
            return json_object
        ((name, value),) = json_object.items()
        match name:
            case "$b":
                position, length = value
                remaining_bytes -= length
                if min(position, length, remaining_bytes) < 0 or start + position + length > len(data):
                    raise ValueError("byte range out of bounds")
                return data[start + position : start + position + length]
            case "$t":
                us, is_aware = value
                return (EPOCH if is_aware else EPOCH.replace(tzinfo=None)) + us * _US
            case "$i":
                return value * _US
            case "$c":
                return time.fromisoformat(value)
            case "$d":
                return date.fromordinal(value)
            case "$n":
                return Decimal(value)
            case "$u":
                return tuple(value)
            case "$m":
                return dict(value)
            case "$j":
                row, json_names = value
                return with_json_names(dict(row), list(json_names))
        return json_object

    try:
        decoder = json.JSONDecoder(object_hook=decode_special) if b'"$' in text else _PLAIN_DECODER
        return decoder.decode(text.removeprefix(codecs.BOM_UTF8).decode("utf-8", "surrogatepass"))
    except (TypeError, ValueError, OverflowError, ArithmeticError, RecursionError) as error:
        raise InvalidArgument(f"invalid jjq message: {error}") from error


def encode_request(fields: Mapping[str, Any]) -> bytes:
    """Encodes a command or ticket, with the protocol's number."""
    return encode({**fields, "protocol": PROTOCOL})


def encode_action(body: Mapping[str, Any]) -> bytes:
    """Encodes the body of an action, with the protocol's number among its `args`.

    gRPC reconnects unnoticed, so any request may reach a broker of another release. Every release rejects an unknown
    argument before it runs the action.
    """
    return encode({**body, "args": {**body["args"], "protocol": PROTOCOL}})


def check_protocol(fields: Mapping[str, Any], *, is_required: bool = False) -> dict[str, Any]:
    """Returns a request's fields without the protocol's number. Raises ProtocolMismatch if it is not this broker's."""
    other_fields = dict(fields)
    protocol = other_fields.pop("protocol", 1 if is_required else PROTOCOL)
    if protocol != PROTOCOL:
        raise mismatch_error(client=Release(check_int(protocol, "protocol", 1)), broker=Release.current())
    return other_fields


class Release(NamedTuple):
    """One end of a connection. `version` is None if that end has not said it."""

    protocol: int
    version: str | None = None

    @classmethod
    def current(cls) -> Release:
        return cls(PROTOCOL, VERSION)

    def __str__(self) -> str:
        version = self.version or ("0.17.0 or earlier" if self.protocol == 1 else None)
        return f"protocol {self.protocol}" if version is None else f"protocol {self.protocol} (jjq {version})"


def mismatch_error(*, client: Release, broker: Release, url: str | None = None) -> ProtocolMismatch:
    """Returns the error that names both releases, and the end to upgrade."""
    outdated_end, newer = ("client", broker) if client.protocol < broker.protocol else ("broker", client)
    return ProtocolMismatch(
        f"the broker{f' at {url}' if url else ''} uses {broker}, but this client uses {client}; upgrade the "
        f"{outdated_end}{f' to jjq {newer.version}' if newer.version else ''}",
        client_protocol=client.protocol,
        broker_protocol=broker.protocol,
    )


class OneValue(NamedTuple):
    """A compact push of one value without headers, which avoids the cost of JSON and an Arrow batch.

    `number` and `done` are the request's `id` and `done`.
    """

    partition: int
    partition_count: int
    number: int
    done: int
    value: bytes
    key: bytes | None = None

    def pack(self) -> bytes:
        partition, partition_count, number, done, value, key = self
        if key is None:
            return _ONE_VALUE.pack(_ONE, partition, partition_count, number, done) + value
        return (
            _ONE_VALUE.pack(_ONE_KEYED, partition, partition_count, number, done)
            + _KEY_LENGTH.pack(len(key))
            + key
            + value
        )

    @classmethod
    def unpack(cls, data: bytes) -> OneValue | None:
        """Decodes a push, or returns None for another kind of message. Raises InvalidArgument if it is malformed."""
        if not data or data[0] not in {_ONE, _ONE_KEYED}:
            return None
        key_start = _ONE_VALUE.size
        key_end = _ONE_VALUE.size
        has_key = data[0] == _ONE_KEYED
        try:
            _, partition, partition_count, number, done = _ONE_VALUE.unpack_from(data)
            if has_key:
                key_start += _KEY_LENGTH.size
                key_end = key_start + _KEY_LENGTH.unpack_from(data, _ONE_VALUE.size)[0]
        except struct.error as error:
            raise InvalidArgument(f"invalid jjq message: {error}") from error
        if min(number, done) < 0:
            raise InvalidArgument("invalid jjq message: negative request number")
        if key_end > len(data):
            raise InvalidArgument("invalid jjq message: truncated key")
        return cls(
            partition, partition_count, number, done, data[key_end:], data[key_start:key_end] if has_key else None
        )


def pack_answer(start: int, timestamp: int) -> bytes:
    """Encodes the reply to a `OneValue`."""
    return _ONE_ANSWER.pack(_ONE, start, timestamp)


def unpack_answer(data: bytes) -> dict[str, Any]:
    """Decodes the reply to an append."""
    if data[:1] == b"\1":
        _, start, timestamp = _ONE_ANSWER.unpack(data)
        return {"start": start, "timestamp": timestamp}
    reply: dict[str, Any] = decode(data)
    return reply


def wrap_value(value: Any) -> Any:
    """Wraps a user's value so that tuples and arbitrary mapping keys survive JSON."""
    if type(value) in _SCALARS:
        return value
    if isinstance(value, (dict, Mapping)):
        return {"$m": [[key, wrap_value(member)] for key, member in value.items()]}
    if isinstance(value, tuple):
        return {"$u": [wrap_value(element) for element in value]}
    if isinstance(value, list):
        return [wrap_value(element) for element in value]
    return value


def _wrap_row(row: dict[str, Any]) -> Any:
    """Wraps a record's value, with the names of its columns that have JSON fields."""
    if isinstance(row, RowWithJson):
        return {"$j": [wrap_value(row), list(row.json_names)]}
    return wrap_value(row)


def pack_records(records: Sequence[Record]) -> list[Any]:
    return [
        [
            record.topic,
            record.partition,
            record.offset,
            record.timestamp,
            record.key,
            record.headers,
            _wrap_row(record.value) if isinstance(record.value, dict) else record.value,
        ]
        for record in records
    ]


def unpack_records(rows: Sequence[Any]) -> list[Record]:
    return [
        Record(
            topic, partition, offset, timestamp, key, None if headers is None else [(k, v) for k, v in headers], value
        )
        for topic, partition, offset, timestamp, key, headers, value in rows
    ]


def pack_live(records: Sequence[Record]) -> bytes:
    """Encodes one batch of a live delivery. Any number of these can be concatenated."""
    data = encode(pack_records(records))
    return len(data).to_bytes(4, "little") + data


def unpack_live(data: bytes) -> list[Record]:
    rows = []
    end = 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start], "little")
        rows += decode(data[start:end])
    return unpack_records(rows)


def pack_channel(row: ChannelRow) -> dict[str, Any]:
    packed = {name: value for name, value in asdict(row).items() if name not in ("paused", "ack_timeout_us")}
    return packed | {"ack_timeout": row.ack_timeout_us / 1_000_000}


def unpack_channel(packed: Mapping[str, Any]) -> ChannelRow:
    fields = {name: value for name, value in packed.items() if name in ChannelRow.__annotations__}
    fields.update(ack_timeout_us=round(packed["ack_timeout"] * 1_000_000), paused=False)
    return ChannelRow(**fields)


def pack_schema(schema: pa.Schema | None) -> bytes | None:
    return None if schema is None else schema.serialize().to_pybytes()


def unpack_schema(data: object) -> pa.Schema | None:
    if data is None:
        return None
    if not isinstance(data, bytes):
        raise InvalidArgument("a schema must be sent as a serialized Arrow schema")
    try:
        return pa.ipc.read_schema(pa.py_buffer(data))
    except (pa.ArrowException, OSError) as error:
        raise InvalidArgument(f"invalid schema: {error}") from error


def pack_start(start: Any) -> Any:
    """Wraps a start position so that integer partition keys survive JSON."""
    if isinstance(start, Mapping):
        return {"$m": [[key if isinstance(key, int) else short_repr(key), value] for key, value in start.items()]}
    return start


def _error_classes(kind: type[JjqError] = JjqError) -> Iterator[type[JjqError]]:
    yield kind
    for subclass in kind.__subclasses__():
        if subclass.__module__ == errors.__name__:
            yield from _error_classes(subclass)


ERROR_CLASSES = {error_class.code: error_class for error_class in _error_classes()}


def flag_as_settled(error: JjqError) -> None:
    """Mark an error as the recorded result of a request, as opposed to a refusal to run it."""
    error._settled = True


def pack_error(error: JjqError, store: str) -> dict[str, Any]:
    """Encodes an error for a client, hiding the store's path, `store`."""
    details: dict[str, Any] = {}
    # Details that exceed the size limit are dropped. Sort the write's outcome first, so that it is always kept.
    for name, value in sorted(error.details.items(), key=lambda item: item[0] not in ("outcome", "written_count")):
        text = (
            hide_store_path(str(value), store)
            if isinstance(value, (str, bytes)) or hasattr(value, "__fspath__")
            else value
        )
        extended_details = {**details, name: text}
        try:
            if len(json.dumps(extended_details, default=str)) <= _MAX_DETAILS_BYTES:
                details = extended_details
        except TypeError, ValueError, RecursionError:
            continue
    return {
        "code": error.code,
        "message": _fit_trailers(hide_store_path(error.message, store)),
        "details": json.loads(json.dumps(details, default=str)),
        "retryable": error.retryable,
        "settled": error._settled,
        **Release.current()._asdict(),
    }


def _fit_trailers(message: str) -> str:
    """Returns the message as valid Unicode, shortened to fit gRPC's trailers both percent-encoded and as JSON."""
    text = message[: _MESSAGE_BYTES + 1].encode(errors="backslashreplace").decode()
    size = 0
    for i, char in enumerate(text):
        percent_encoded = 1 if " " <= char <= "~" and char != "%" else 3 * len(char.encode())
        json_encoded = len(json.dumps(char)) - 2
        size += max(percent_encoded, json_encoded)
        if size > _MESSAGE_BYTES:
            return f"{text[:i]}... ({len(message):,} characters)"
    return text


def shorten_message(message: str) -> str:
    """Truncates a message, which may quote a value of any length."""
    if len(message) <= _MAX_MESSAGE_CHARS:
        return message
    return f"{message[:_MAX_MESSAGE_CHARS]}... ({len(message):,} characters)"


def hide_store_path(value: Any, store: str) -> Any:
    """Removes the store's path from every string in a value."""
    if isinstance(value, str):
        text = value.replace(f"{store}/", "")
        return text.replace(f"the store at {store}", "the store").replace(store, "the store")
    if isinstance(value, dict):
        return {key: hide_store_path(member, store) for key, member in value.items()}
    return [hide_store_path(element, store) for element in value] if isinstance(value, (list, tuple)) else value


def unpack_error(packed: Mapping[str, Any]) -> JjqError:
    """Rebuilds a packed error with its original class."""
    kind = ERROR_CLASSES.get(str(packed.get("code")), JjqError)
    details = packed.get("details")
    error = kind(str(packed.get("message")), **(details if isinstance(details, dict) else {}))
    if packed.get("retryable") is False:
        error.retryable = False
    error._settled = packed.get("settled") is True
    return error


@dataclass(frozen=True, slots=True)
class TicketRange:
    """The offsets `[start, end)` of a partition in one lineage. It names no file, so the reader replans."""

    partition: int
    start: int
    end: int
    lineage: int

    def part(self, start: int, end: int) -> TicketRange:
        return TicketRange(self.partition, start, end, self.lineage)


@dataclass(frozen=True, slots=True)
class Ticket:
    """A DoGet request: ordered ranges of one topic, with the columns of `schema` followed by `metadata`."""

    topic_id: str
    ranges: tuple[TicketRange, ...]
    schema: pa.Schema
    metadata: tuple[str, ...]
    target_bytes: int

    def pack(self) -> bytes:
        return encode_request(
            {
                "topic_id": self.topic_id,
                "schema": pack_schema(self.schema),
                "metadata": self.metadata,
                "ranges": [[r.partition, r.start, r.end, r.lineage] for r in self.ranges],
                "target_bytes": self.target_bytes,
            }
        )

    @classmethod
    def unpack(cls, data: bytes) -> Ticket:
        """Decodes a ticket. Raises InvalidArgument if it is malformed."""
        fields = decode(data)
        try:
            ranges = tuple(TicketRange(*(_check_number(n) for n in numbers)) for numbers in fields["ranges"])
            schema = unpack_schema(fields["schema"])
            target = _check_number(fields["target_bytes"])
            topic_id = fields["topic_id"]
            metadata = tuple(fields["metadata"])
            if schema is None or not isinstance(topic_id, str) or not all(isinstance(m, str) for m in metadata):
                raise TypeError("a part is missing")
        except (KeyError, TypeError, ValueError) as error:
            raise InvalidArgument(f"invalid ticket: {error}; get one with GetFlightInfo") from error
        return cls(topic_id, ranges, schema, metadata, target)

    def after(self, rows: int) -> Ticket:
        """The ticket for the remainder after the first `rows` rows."""
        return replace(self, ranges=tuple(ranges_after(self.ranges, rows)))


def _check_number(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 1 << 63:
        raise ValueError(f"{short_repr(value)} is not a non-negative 64-bit integer")
    return value


def ranges_of(slices: Sequence[Slice]) -> tuple[TicketRange, ...]:
    """Converts slices to ranges, merging adjacent ones."""
    ranges: list[TicketRange] = []
    for log_slice in slices:
        last_range = ranges[-1] if ranges else None
        if last_range and (last_range.partition, last_range.end, last_range.lineage) == (
            log_slice.partition,
            log_slice.start,
            log_slice.lineage,
        ):
            ranges[-1] = TicketRange(last_range.partition, last_range.start, log_slice.end, last_range.lineage)
        else:
            ranges.append(TicketRange(log_slice.partition, log_slice.start, log_slice.end, log_slice.lineage))
    return tuple(ranges)
