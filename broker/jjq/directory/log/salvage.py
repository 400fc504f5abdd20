"""Finding the intact messages and batches in a damaged file."""

import contextlib
import mmap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa

from jjq.base.error_causes import raise_unless_damage
from jjq.directory.log.recovery import message_at
from jjq.format import codec as fmt
from jjq.format import flatbuffers
from jjq.format.codec import CLOSE, ENTRY_SIZE, IndexEntry
from jjq.format.shifted_arrays import find_damage
from jjq.system import files

_MAX_OFFSET = 1 << 62
# No valid message has this much metadata, so larger candidates are skipped without reading them.
_MAX_METADATA_BYTES = 64 << 20


@dataclass(frozen=True, slots=True)
class IntactMessage:
    """An intact message with offsets `[base_offset, end)` at bytes `[position, position + length)`."""

    base_offset: int
    rows: int
    position: int
    length: int
    appended_at: int

    @property
    def end(self) -> int:
        return self.base_offset + self.rows


class DamagedFile:
    """A memory-mapped file that may be damaged anywhere."""

    def __init__(self, path: Path) -> None:
        with path.open("rb") as file:
            size = file.seek(0, 2)
            self._bytes: mmap.mmap | bytes = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) if size else b""
        self.data: pa.Buffer = pa.py_buffer(self._bytes)

    def __len__(self) -> int:
        return len(self.data)

    def read(self, message: IntactMessage, schema: pa.Schema) -> pa.RecordBatch:
        return pa.ipc.read_record_batch(self.data.slice(message.position, message.length), schema)

    def _find_next_position(self, start: int) -> int:
        """The first position from `start` on where a message may begin, or -1. Messages are aligned to 8 bytes."""
        position = start - 1
        while (position := self._bytes.find(flatbuffers.CONTINUATION, position + 1)) >= 0:
            length = int.from_bytes(self._bytes[position + 4 : position + flatbuffers.PREFIX_BYTES], "little")
            if position % 8 == 0 and position + flatbuffers.PREFIX_BYTES <= len(self) and length < _MAX_METADATA_BYTES:
                break
        return position

    def _candidate_positions(self) -> Iterator[int]:
        position = -1
        while (position := self._find_next_position(position + 1)) >= 0:
            yield position

    def _read_head(self, position: int) -> bytes:
        start = position + flatbuffers.PREFIX_BYTES
        return self._bytes[position : start + flatbuffers.metadata_length(self._bytes[position:start])]

    def stream_messages(
        self,
        schema: pa.Schema,
        topic: bytes,
        partition: int,
        low: int = 0,
        high: int = _MAX_OFFSET,
        stop: int | None = None,
    ) -> list[IntactMessage]:
        """The intact messages of a stream file within offsets `[low, high)` and the first `stop` bytes, in order."""
        stop = len(self.data) if stop is None else min(stop, len(self.data))
        messages: list[IntactMessage] = []
        next_offset = low
        position = self._find_next_position(0)
        while 0 <= position < stop:
            step = 8
            with contextlib.suppress(flatbuffers.NotAMessage):
                buffer, field = message_at(self.data, position)
                step = len(buffer)
                message = IntactMessage(field.base_offset, field.rows, position, step, field.appended_at)
                fits = next_offset <= message.base_offset < message.end <= high and position + step <= stop
                if fits and (field.topic, field.partition) == (topic, partition) and self._can_decode(message, schema):
                    messages.append(message)
                    next_offset = message.end
            position = self._find_next_position(position + step)
        return messages

    def sealed_messages(self, schema: pa.Schema, base_offset: int, rows: int, appended_at: int) -> list[IntactMessage]:
        """The intact batches of a sealed file that starts at offset `base_offset`, in order."""
        messages: list[IntactMessage] = []
        next_offset = base_offset
        position = self._find_next_position(0)
        while position >= 0:
            step = 8
            with contextlib.suppress(flatbuffers.NotAMessage):
                head = self._read_head(position)
                field = fmt.read_sealed_field(head, len(schema))
                # The head is intact, so skip its body even if that is damaged: user data may look like a message.
                step = len(head) + flatbuffers.body_length(head)
                message = IntactMessage(base_offset + field.first_row, field.rows, position, step, appended_at)
                fits = next_offset <= message.base_offset < message.end <= base_offset + rows
                if fits and self._columns_valid(head, field, position, schema) and self._can_decode(message, schema):
                    messages.append(message)
                    next_offset = message.end
            position = self._find_next_position(position + step)
        return messages

    def _columns_valid(self, head: bytes, field: fmt.SealedField, position: int, schema: pa.Schema) -> bool:
        body_length = flatbuffers.body_length(head)
        if position + len(head) + body_length > len(self.data):
            return False
        body = self.data.slice(position + len(head), body_length)
        ranges = fmt.column_ranges(head, body_length, fmt.first_buffers(schema))
        return all(
            fmt.crc32c(body.slice(start, end - start)) == crc
            for (start, end), crc in zip(ranges, field.column_crcs, strict=True)
        )

    def _can_decode(self, message: IntactMessage, schema: pa.Schema) -> bool:
        try:
            batch = self.read(message, schema)
            return batch.num_rows == message.rows and find_damage(batch) is None
        except (pa.ArrowException, OSError) as error:
            raise_unless_damage(error)
            return False

    def fits_stream(self, schema: pa.Schema) -> bool:
        """Whether the first intact message has the number of buffers that this physical schema needs."""
        buffer_count = fmt.first_buffers(schema)[-1]
        for position in self._candidate_positions():
            with contextlib.suppress(flatbuffers.NotAMessage):
                return flatbuffers.batch_layout(bytes(message_at(self.data, position)[0])).buffer_count == buffer_count
        return False

    def fits_sealed(self, schema: pa.Schema) -> bool:
        """Whether any batch, even one with a damaged body, has this physical schema's column count."""
        for position in self._candidate_positions():
            with contextlib.suppress(flatbuffers.NotAMessage):
                fmt.read_sealed_field(self._read_head(position), len(schema))
                return True
        return False


def consecutive_runs(messages: Sequence[IntactMessage]) -> Iterator[list[IntactMessage]]:
    """Group messages with consecutive offsets."""
    run: list[IntactMessage] = []
    for message in messages:
        if run and run[-1].end != message.base_offset:
            yield run
            run = []
        run.append(message)
    if run:
        yield run


@dataclass(frozen=True, slots=True)
class SalvagedIndex:
    """The valid entries of an index. `prefix` holds those before the first damaged entry."""

    prefix: list[IndexEntry]
    entries: list[IndexEntry]

    @property
    def close_entry(self) -> IndexEntry | None:
        return next((entry for entry in self.entries if entry.kind == CLOSE), None)

    @property
    def is_intact(self) -> bool:
        return bool(self.entries) and len(self.prefix) == len(self.entries)

    @property
    def end(self) -> int:
        """The end offset according to the valid entries, or -1 if there are none."""
        close_entry = self.close_entry
        if close_entry is not None:
            return close_entry.base_offset
        return max((entry.end for entry in self.entries), default=-1)


def read_index(path: Path) -> SalvagedIndex:
    """Read all valid entries, including those after a damaged one."""
    try:
        index_bytes = files.read(path)
    except FileNotFoundError:
        return SalvagedIndex([], [])
    prefix = fmt.valid_prefix(index_bytes)
    if len(prefix) * ENTRY_SIZE == len(index_bytes):
        return SalvagedIndex(prefix, prefix)
    valid_entries = list(prefix)
    for position in range(len(prefix) * ENTRY_SIZE, len(index_bytes) - ENTRY_SIZE + 1, ENTRY_SIZE):
        entry = index_bytes[position : position + ENTRY_SIZE]
        if fmt.entries_valid(entry):
            valid_entries.extend(fmt.unpack_entries(entry))
    return SalvagedIndex(prefix, valid_entries)
