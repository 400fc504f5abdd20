"""Parsing and encoding of NSQ's wire format, without I/O.

A client sends a four-byte version and then commands: a line of words, followed for some by a size-prefixed body. The
server sends frames: a size, a type and a payload. All integers are big-endian.
"""

import re
import struct
from collections.abc import Generator, Iterator, Sequence
from typing import NamedTuple

from jjq.base.checks import short_repr
from jjq.model import Record

MAGIC = b"  V2"
MAX_DELAY_MS = 3_600_000
MAX_READY = 2500

_MAX_LINE_BYTES = 16 << 10
_MAX_HANDSHAKE_BYTES = 64 << 10  # IDENTIFY and AUTH bodies, which precede authentication
_MAX_NAME_LENGTH = 64
_ID_LENGTH = 16
_NAME = re.compile(r"[.a-zA-Z0-9_-]+(#ephemeral)?")
_SIZE = struct.Struct(">i")
_FRAME = struct.Struct(">ii")
_MESSAGE = struct.Struct(">iiqH16s")  # the frame header, nanoseconds, attempts and ID
_RESPONSE_FRAME, _ERROR_FRAME, _MESSAGE_FRAME = range(3)
_MAX_US = (2**63 - 1) // 1000


class ProtocolError(Exception):
    """An error that closes the connection. `code` is NSQ's, such as E_INVALID."""

    def __init__(self, code: str, reason: str) -> None:
        super().__init__(f"{code} {reason}")
        self.code = code
        self.reason = reason


class Command(NamedTuple):
    """A validated command. `number` is the count of RDY, or the milliseconds of REQ and DPUB."""

    name: str
    topic: str = ""
    channel: str = ""
    number: int = 0
    ids: Sequence[str] = ()
    bodies: Sequence[bytes] = ()


def is_name(name: str) -> bool:
    """Whether NSQ allows a topic or channel name. `.` and `..` are excluded, because a URL cannot address them."""
    return len(name) <= _MAX_NAME_LENGTH and _NAME.fullmatch(name) is not None and name not in (".", "..")


def response_frame(payload: bytes) -> bytes:
    return _FRAME.pack(4 + len(payload), _RESPONSE_FRAME) + payload


def error_frame(code: str, reason: str) -> bytes:
    payload = f"{code} {reason}".rstrip().encode(errors="backslashreplace")
    return _FRAME.pack(4 + len(payload), _ERROR_FRAME) + payload


def message_frame(message_id: str, timestamp_us: int, attempts: int, body: bytes) -> bytes:
    """Encode a message. The timestamp and attempts saturate at the limits of their fields."""
    if attempts > 0xFFFF or not -_MAX_US <= timestamp_us <= _MAX_US:
        attempts = min(attempts, 0xFFFF)
        timestamp_us = max(-_MAX_US, min(timestamp_us, _MAX_US))
    size = _MESSAGE.size - 4 + len(body)
    return _MESSAGE.pack(size, _MESSAGE_FRAME, timestamp_us * 1000, attempts, message_id.encode()) + body


def id_of(record: Record) -> str:
    """Return a record's message ID, which is the same in every delivery."""
    return (record.partition << 48 | record.offset).to_bytes(8).hex()


OK = response_frame(b"OK")
HEARTBEAT = response_frame(b"_heartbeat_")


class CommandParser:
    """Parses one connection's input, however it is split. It cannot be used after raising ProtocolError.

    The private generators yield None whenever they need more input.
    """

    def __init__(self, max_message_bytes: int, max_body_bytes: int) -> None:
        self.max_message_bytes = min(max_message_bytes, max_body_bytes)
        self._max_body_bytes = max_body_bytes
        self._data = b""
        self._position = 0
        self._new_input = bytearray()  # joined to `_data` only when there is enough, which keeps copying linear
        self._input_bytes = self._body_start = 0  # positions in the whole input
        self._commands = self._parse_commands()
        self.has_started = False  # the version has arrived
        self.incomplete_command: Command | None = None  # the command whose body is still arriving

    @property
    def unparsed_bytes(self) -> int:
        return len(self._data) - self._position + len(self._new_input)

    @property
    def buffered_bytes(self) -> int:
        """The input that has not become a command yet."""
        return self.unparsed_bytes if self.incomplete_command is None else self._input_bytes - self._body_start

    def feed(self, data: bytes) -> Iterator[Command]:
        """Add input and iterate over the commands that it completes."""
        self._input_bytes += len(data)
        self._new_input += data
        while (command := next(self._commands)) is not None:
            yield command

    def split(self, body: bytes) -> list[bytes]:
        """Parse the complete body of a binary HTTP /mpub instead of a connection."""
        self._data = body
        try:
            next(self._read_messages())
        except StopIteration as stop:
            return list(stop.value)
        raise ProtocolError("E_BAD_BODY" if len(body) < 4 else "E_BAD_MESSAGE", "the body is truncated")

    def _parse_commands(self) -> Iterator[Command | None]:
        if (yield from self._read(len(MAGIC))) != MAGIC:
            raise ProtocolError("E_BAD_PROTOCOL", "")
        self.has_started = True
        while True:
            start = self._position
            end = self._data.find(b"\n", start, start + _MAX_LINE_BYTES)
            if end < 0:
                if len(self._data) - start >= _MAX_LINE_BYTES:
                    raise ProtocolError("E_INVALID", f"the command exceeds {_MAX_LINE_BYTES:,} bytes")
                yield from self._fill_buffer(len(self._data) - start + 1)
                continue
            self._position = end + 1
            command = _parse_command(self._data[start:end].decode("latin-1").removesuffix("\r"))
            if command.name in ("PUB", "MPUB", "DPUB", "IDENTIFY", "AUTH"):
                self.incomplete_command, self._body_start = command, self._input_bytes - self.unparsed_bytes
                command = command._replace(bodies=(yield from self._read_bodies(command.name)))
                self.incomplete_command = None
            yield command
            del command  # an idle connection must not keep its last bodies

    def _fill_buffer(self, size: int) -> Generator[None]:
        """Wait until `_data` has `size` unparsed bytes."""
        if len(self._data) - self._position < size:
            self._data = self._data[self._position :]
            self._position = 0
            while self.unparsed_bytes < size:
                yield
            self._data += self._new_input
            self._new_input.clear()

    def _read(self, size: int) -> Generator[None, None, bytes]:
        yield from self._fill_buffer(size)
        self._position += size
        return self._data[self._position - size : self._position]

    def _read_size(self, code: str, subject: str, limit: int) -> Generator[None, None, int]:
        size = int.from_bytes((yield from self._read(4)), signed=True)
        if not 0 < size <= limit:
            raise ProtocolError(code, f"{subject} must be from 1 to {limit:,}, not {size:,}")
        return size

    def _read_bodies(self, name: str) -> Generator[None, None, list[bytes]]:
        if name == "MPUB":
            # nsqd finds the end from the message sizes, so a client may miscalculate the total.
            yield from self._read_size("E_BAD_BODY", "the body size", self._max_body_bytes)
            return (yield from self._read_messages())
        if name in ("PUB", "DPUB"):
            size = yield from self._read_size("E_BAD_MESSAGE", "the message size", self.max_message_bytes)
        else:
            size = yield from self._read_size("E_BAD_BODY", "the body size", _MAX_HANDSHAKE_BYTES)
        return [(yield from self._read(size))]

    def _read_messages(self) -> Generator[None, None, list[bytes]]:
        """Read the count and the size-prefixed messages of MPUB. Yields whenever it needs more input."""
        remaining_bytes = self._max_body_bytes - 4
        # A message takes at least five bytes: four for its size and one for its body.
        count = yield from self._read_size("E_BAD_BODY", "the message count", remaining_bytes // 5)
        messages: list[bytes] = []
        while len(messages) < count:
            size = yield from self._read_size("E_BAD_MESSAGE", "the message size", self.max_message_bytes)
            remaining_bytes -= 4 + size
            if remaining_bytes < 0:
                raise ProtocolError("E_BAD_BODY", f"the body exceeds {self._max_body_bytes:,} bytes")
            messages.append((yield from self._read(size)))
            remaining_bytes -= self._take_buffered(messages, count - len(messages), remaining_bytes)
        return messages

    def _take_buffered(self, messages: list[bytes], count: int, max_bytes: int) -> int:
        """The fast path of MPUB: append the valid messages that have already arrived. Return the bytes consumed."""
        data = self._data
        position = self._position
        limit = self.max_message_bytes
        unpack = _SIZE.unpack_from
        stop = min(len(data), position + max_bytes)
        for _ in range(count):
            start = position + 4
            if start > stop:
                break
            (size,) = unpack(data, position)
            end = start + size
            if end > stop or not 0 < size <= limit:
                break
            messages.append(data[start:end])
            position = end
        consumed_bytes = position - self._position
        self._position = position
        return consumed_bytes


def _parse_command(line: str) -> Command:
    """Parse a command line. Like nsqd, ignore surplus arguments, except those of AUTH."""
    match line.split(" "):
        case ["FIN" | "TOUCH" as name, message_id, *_]:
            return Command(name, ids=[_check_id(message_id)])
        case ["REQ", message_id, delay, *_]:
            return Command("REQ", ids=[_check_id(message_id)], number=min(_parse_number(delay, 2**64), MAX_DELAY_MS))
        case ["PUB" | "MPUB" as name, topic, *_]:
            return Command(name, _check_name(topic, "topic"))
        case ["DPUB", topic, delay, *_]:
            return Command("DPUB", _check_name(topic, "topic"), number=_parse_number(delay, MAX_DELAY_MS))
        case ["SUB", topic, channel, *_]:
            return Command("SUB", _check_name(topic, "topic"), _check_name(channel, "channel"))
        case ["RDY", *count]:
            return Command("RDY", number=_parse_number(count[0], MAX_READY) if count else 1)
        case ["IDENTIFY" | "NOP" | "CLS" as name, *_] | ["AUTH" as name]:
            return Command(name)
    raise ProtocolError("E_INVALID", f"unknown command or wrong number of arguments: {short_repr(line)}")


def _check_name(name: str, kind: str) -> str:
    if not is_name(name):
        raise ProtocolError(
            f"E_BAD_{kind.upper()}",
            f"invalid {kind} name {short_repr(name)}; use 1 to {_MAX_NAME_LENGTH} of A-Z a-z 0-9 . _ -",
        )
    return name


def _check_id(text: str) -> str:
    if len(text) != _ID_LENGTH:
        raise ProtocolError("E_INVALID", f"a message ID must have {_ID_LENGTH} bytes, not {len(text)}")
    return text


def _parse_number(text: str, limit: int) -> int:
    if not (text.isdecimal() and len(text) <= 20 and int(text) <= limit):
        raise ProtocolError("E_INVALID", f"expected a number from 0 to {limit}, not {short_repr(text)}")
    return int(text)
