"""The segment format: checksummed messages and index entries.

Arrow IPC has no checksum, so a damaged stream may read as a valid shorter one. Each record batch therefore carries a
fixed-width *field* in its custom metadata, in base64 so that other Arrow readers accept it. An active file also has an
index of fixed-width *entries*. See `docs/internals/file-format.md`.

All checksums are CRC32C (RFC 3720).
"""

import functools
import struct
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import pyarrow as pa
from crc32c import crc32c as crc32c

from jjq.base.checks import counted
from jjq.format import flatbuffers
from jjq.format.clipping import clip_buffers

FIELD_KEY = b"jjq"
NO_PRODUCER = (b"", 0)  # no producer ID or sequence number; see `jjq.directory.log.deduplication`
FORMAT_VERSION = 1

# magic, version, partition, flags, topic, base, rows, synced_to, appended_at, producer, sequence; then the CRC, which is
# a base64 group of its own so that it can be written last
ACTIVE_FIELD = struct.Struct("<3sBHH16sqIqq6sq")
ACTIVE_CRC = struct.Struct("<2xI")
ACTIVE_CHARS = (ACTIVE_FIELD.size + ACTIVE_CRC.size) * 4 // 3
CRC_CHARS = 8
NO_CRC = b"A" * CRC_CHARS
_UNCOMPRESSED = pa.ipc.IpcWriteOptions()  # without options, pyarrow reads the environment for every message
_PLACEHOLDER = b"~" * ACTIVE_CHARS
_LOOSE_BYTES = 16 << 10  # smaller messages cannot waste much space
# magic, version, crc, columns, rows, first row in the file, min and max timestamp; then a CRC for each column
_SEALED = struct.Struct("<3sBIIIqqq")
_SEALED_CRC_AT = 4
MAGIC_ACTIVE = b"jjq"
_MAGIC_SEALED = b"jjs"


class EncodedMessage(NamedTuple):
    """A record batch message that has no offset yet.

    `head` is the prefix and metadata, and `field_at` the position of the field in it. `layout` identifies a
    `RowsTemplate` layout, or is 0. `producer` and `sequence` are used for deduplication.
    """

    head: bytearray
    body: tuple[Any, ...]
    rows: int
    min_ts: int
    max_ts: int
    field_at: int
    layout: int
    producer: bytes = b""
    sequence: int = 0

    def with_timestamp(self, ts: int) -> EncodedMessage:
        """Set all timestamps, which form the first part of the body, to `ts` microseconds."""
        stamps = struct.pack("<q", ts) * self.rows
        return self._replace(body=(stamps, *self.body[1:]), min_ts=ts, max_ts=ts)


class ActiveField(NamedTuple):
    """The metadata in an active file's message. `synced_to` is the durable file position when it was written."""

    topic: bytes
    partition: int
    base_offset: int
    rows: int
    synced_to: int
    appended_at: int
    producer: bytes = b""
    sequence: int = 0


def stream_head(schema: pa.Schema) -> bytes:
    """The schema message an IPC stream begins with."""
    return bytes(schema.serialize().to_pybytes())


def compact_slice(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Copy a sliced batch if its message would include unrelated data.

    For a slice with no strings in its lists, Arrow writes the strings of the entire parent column, so each batch could
    be as large as the table.
    """
    size = pa.ipc.get_record_batch_size(batch)
    if size < _LOOSE_BYTES or size <= 1.25 * batch.nbytes:
        return batch
    # Concatenation copies only the referenced data.
    columns = [pa.concat_arrays([column, column.slice(0, 0)]) for column in batch.columns]
    return pa.RecordBatch.from_arrays(columns, schema=batch.schema)


def encode(
    batch: pa.RecordBatch,
    min_ts: int,
    max_ts: int,
    placeholder: bytes = _PLACEHOLDER,
    options: pa.ipc.IpcWriteOptions = _UNCOMPRESSED,
) -> EncodedMessage:
    """Encode a batch as an Arrow IPC message, with `placeholder` where jjq's metadata field is written later."""
    schema = batch.schema
    batch = clip_buffers(compact_slice(batch))
    start = schema.serialize().size
    # Allocate up front, because a growing stream would copy a large batch several times.
    size = pa.ipc.get_record_batch_size(batch)
    if options is not _UNCOMPRESSED:
        # Compression can enlarge random data a little, and adds up to 40 bytes to each of a column's three buffers. The
        # size of the schema message stands in for the number of columns.
        size += size // 128 + 5 * start
    buffer = pa.allocate_buffer(start + size + 4096 + 2 * len(placeholder))
    sink = pa.FixedSizeBufferWriter(buffer)
    writer = pa.ipc.new_stream(sink, schema, options=options)
    writer.write_batch(batch, custom_metadata={FIELD_KEY: placeholder})
    stream = buffer.slice(0, sink.tell())
    head_end = (
        start + flatbuffers.PREFIX_BYTES + flatbuffers.metadata_length(stream[start : start + flatbuffers.PREFIX_BYTES])
    )
    head = bytearray(stream[start:head_end])
    # Split off the timestamps, so that they can be replaced. They come first in the body, at eight bytes a row.
    stamps_end = head_end + (8 * batch.num_rows if options is _UNCOMPRESSED else 0)
    body = (stream[head_end:stamps_end], stream[stamps_end:])
    return EncodedMessage(head, body, batch.num_rows, min_ts, max_ts, head.find(placeholder), 0)


def fill_field(message: EncodedMessage, field: ActiveField) -> bytes:
    """Write jjq's metadata field and the message's checksum into the message's head, and return the head."""
    head = message.head
    field_start = message.field_at
    end = field_start + ACTIVE_CHARS
    topic, partition, base_offset, rows, synced_to, appended_at, _, _ = field
    field_bytes = ACTIVE_FIELD.pack(
        MAGIC_ACTIVE,
        FORMAT_VERSION,
        partition,
        0,
        topic,
        base_offset,
        rows,
        synced_to,
        appended_at,
        message.producer,
        message.sequence,
    )
    head[field_start:end] = b2a_base64(field_bytes, newline=False) + NO_CRC
    crc = crc32c(bytes(head))
    for buffer in message.body:
        crc = crc32c(buffer, crc)
    head[end - CRC_CHARS : end] = b2a_base64(ACTIVE_CRC.pack(crc), newline=False)
    return bytes(head)


def _field_position(head: Any, magic: bytes) -> int:
    position = bytes(head).find(b2a_base64(magic, newline=False))
    if position < 0:
        raise flatbuffers.NotAMessage("the message carries no field")
    return position


def read_active_field(head: bytes, body: pa.Buffer) -> ActiveField:
    """Verify a message and return its field. Raises NotAMessage."""
    field_start = _field_position(head, MAGIC_ACTIVE)
    end = field_start + ACTIVE_CHARS
    try:
        field_bytes = a2b_base64(head[field_start:end], strict_mode=True)
        _, version, partition, _, topic, base_offset, rows, synced_to, appended_at, producer, sequence = (
            ACTIVE_FIELD.unpack_from(field_bytes)
        )
        (crc,) = ACTIVE_CRC.unpack_from(field_bytes, ACTIVE_FIELD.size)
    except (ValueError, struct.error) as error:
        raise flatbuffers.NotAMessage("the message's field is damaged") from error
    # The CRC does not cover its own characters, so require their canonical encoding.
    if head[end - CRC_CHARS : end] != b2a_base64(ACTIVE_CRC.pack(crc), newline=False):
        raise flatbuffers.NotAMessage("the message's field is damaged")
    if crc32c(body, crc32c(head[: end - CRC_CHARS] + NO_CRC + head[end:])) != crc:
        raise flatbuffers.NotAMessage("the message's checksum does not match")
    if version != FORMAT_VERSION:
        raise flatbuffers.NotAMessage(f"a message of format version {version}")
    return ActiveField(topic, partition, base_offset, rows, synced_to, appended_at, producer.rstrip(b"\0"), sequence)


class IndexEntry(NamedTuple):
    """One entry of an index. The meaning of the fields depends on `kind`:

    OPEN   the head of the file: base_offset = the file's base offset, length = bytes of the schema message
    BATCH  a message: offsets `[base_offset, base_offset + rows)`, bytes `[position, position + length)`
    CLOSE  the file's end: base_offset = its end offset, position = its end in bytes, rows = the reason (CLOSE_REASONS)
    SYNC   all earlier data is durable: base_offset = the end offset then, position = the end in bytes

    `file_crc` is the CRC of the file from byte 0 to the end of this entry's bytes, so that any run of messages is
    verified by one pass. Timestamps and `appended_at` in microseconds; `run_max_ts` over the file so far.
    """

    kind: int
    flags: int
    reserved: int
    layout: int
    base_offset: int
    rows: int
    position: int
    length: int
    min_ts: int
    max_ts: int
    run_max_ts: int
    appended_at: int
    file_crc: int

    @property
    def end(self) -> int:
        """The offset after this entry's records."""
        return self.base_offset + self.rows if self.kind == BATCH else self.base_offset

    @property
    def end_position(self) -> int:
        return self.position + self.length


OPEN = 1
BATCH = 2
CLOSE = 3
SYNC = 4
SYNCED = 1  # flag: everything up to this entry was on disk when the entry was written
CLOSE_REASONS = ("rolled", "linked", "altered", "emptied", "deleted", "failed", "torn", "recovered")

ENTRY = struct.Struct("<BBHIqqqqqqqqI")  # without its own CRC
ENTRY_SIZE = ENTRY.size + 4
_ENTRY_WITH_CRC = struct.Struct("<BBHIqqqqqqqqI4x")
ENTRY_MIN_TS = struct.Struct("<40xq32x")  # extracts `min_ts` from an entry

# The CRC32C of any bytes followed by their own CRC. Each entry's CRC is seeded with it, so one pass verifies a run of
# entries.
CRC_RESIDUE = crc32c(struct.pack("<I", crc32c(b"jjq")), crc32c(b"jjq"))
NO_TS = -(1 << 63)


def pack_entry(entry: tuple[int, ...]) -> bytes:
    """Pack an entry and append its CRC."""
    entry_bytes = ENTRY.pack(*entry)
    return entry_bytes + crc32c(entry_bytes, CRC_RESIDUE).to_bytes(4, "little")


def entries_valid(data: bytes) -> bool:
    """Whether the data consists of complete, valid entries."""
    return len(data) % ENTRY_SIZE == 0 and (not data or crc32c(data, CRC_RESIDUE) == CRC_RESIDUE)


# Skips the NamedTuple's Python constructor, because an index may have a hundred thousand entries.
make_entry: Callable[[tuple[int, ...]], IndexEntry] = functools.partial(tuple.__new__, IndexEntry)


def iter_entries(data: bytes) -> Iterator[IndexEntry]:
    return map(make_entry, _ENTRY_WITH_CRC.iter_unpack(data))


def unpack_entries(data: bytes) -> list[IndexEntry]:
    return list(iter_entries(data))


def valid_prefix(data: bytes) -> list[IndexEntry]:
    """The entries before the first damaged or partial one."""
    entry_bytes = data[: len(data) - len(data) % ENTRY_SIZE]
    if entries_valid(entry_bytes):
        return unpack_entries(entry_bytes)
    valid_end = 0
    while valid_end < len(entry_bytes) and entries_valid(entry_bytes[valid_end : valid_end + ENTRY_SIZE]):
        valid_end += ENTRY_SIZE
    return unpack_entries(entry_bytes[:valid_end])


def reuse_message(message: pa.Buffer, field: ActiveField, entry: IndexEntry) -> EncodedMessage:
    """Prepare a verified message of an active file to be appended to another one."""
    head_length = flatbuffers.PREFIX_BYTES + flatbuffers.metadata_length(message[: flatbuffers.PREFIX_BYTES])
    head = bytearray(message[:head_length])
    body = (message[head_length:],)
    field_at = _field_position(head, MAGIC_ACTIVE)
    push_id = (field.producer, field.sequence)
    return EncodedMessage(head, body, entry.rows, entry.min_ts, entry.max_ts, field_at, entry.layout, *push_id)


class SealedField(NamedTuple):
    """The metadata in a sealed batch. `first_row` is relative to the file."""

    rows: int
    first_row: int
    min_ts: int
    max_ts: int
    column_crcs: tuple[int, ...]


def _sealed_chars(columns: int) -> int:
    return (_SEALED.size + 4 * columns + 2) // 3 * 4


def sealed_placeholder(columns: int) -> bytes:
    return b"~" * _sealed_chars(columns)


def _pack_sealed(crc: int, field: SealedField) -> bytes:
    crcs = field.column_crcs
    head = _SEALED.pack(
        _MAGIC_SEALED, FORMAT_VERSION, crc, len(crcs), field.rows, field.first_row, field.min_ts, field.max_ts
    )
    return b2a_base64(head + struct.pack(f"<{len(crcs)}I", *crcs), newline=False)


@functools.lru_cache(maxsize=1024)
def count_buffers(field_type: pa.DataType) -> int:
    """How many buffers a column of this type has in a message, children included."""
    if pa.types.is_null(field_type):
        return 0
    if pa.types.is_map(field_type):
        return 3 + count_buffers(field_type.key_type) + count_buffers(field_type.item_type)
    if pa.types.is_list(field_type):
        return 2 + count_buffers(field_type.value_type)
    if pa.types.is_struct(field_type):
        return 1 + sum(count_buffers(field_type.field(i).type) for i in range(field_type.num_fields))
    if pa.types.is_binary(field_type) or pa.types.is_string(field_type):
        return 3
    return 2


def first_buffers(schema: pa.Schema) -> tuple[int, ...]:
    """The index of each column's first buffer, followed by the total number of buffers."""
    return tuple(accumulate((count_buffers(field.type) for field in schema), initial=0))


def column_ranges(head: Any, body_length: int, first_buffers: Sequence[int]) -> list[tuple[int, int]]:
    """Each column's byte range in the body. `first_buffers` is the schema's `first_buffers`."""
    buffer_starts = (*flatbuffers.buffer_starts(head, flatbuffers.batch_layout(head)), body_length)
    if first_buffers[-1] >= len(buffer_starts):
        raise flatbuffers.NotAMessage("fewer buffers than the schema has")
    return [(buffer_starts[first], buffer_starts[next_first]) for first, next_first in pairwise(first_buffers)]


def fill_sealed_field(message: EncodedMessage, first_row: int, first_buffers: Sequence[int]) -> None:
    """Writes jjq's metadata field into a sealed batch, with a CRC for each column and one for the head."""
    body = message.body[-1]
    crcs = tuple(crc32c(body[start:end]) for start, end in column_ranges(message.head, len(body), first_buffers))
    field = SealedField(message.rows, first_row, message.min_ts, message.max_ts, crcs)
    field_start = message.field_at
    end = field_start + _sealed_chars(len(crcs))
    # The head's checksum is computed while its own bytes are zero, so the field is written twice.
    message.head[field_start:end] = _pack_sealed(0, field)
    message.head[field_start:end] = _pack_sealed(crc32c(bytes(message.head)), field)


def read_sealed_field(head: bytes, columns: int) -> SealedField:
    """Verify a sealed batch's metadata, but not its columns, and return its field. Raises NotAMessage."""
    field_start = _field_position(head, _MAGIC_SEALED)
    end = field_start + _sealed_chars(columns)
    try:
        field_bytes = a2b_base64(head[field_start:end], strict_mode=True)
        _magic, version, crc, count, rows, first_row, min_ts, max_ts = _SEALED.unpack_from(field_bytes)
        crcs = struct.unpack_from(f"<{columns}I", field_bytes, _SEALED.size)
    except (ValueError, struct.error) as error:
        raise flatbuffers.NotAMessage("the batch's field is damaged") from error
    if count != columns or version != FORMAT_VERSION:
        raise flatbuffers.NotAMessage(f"a batch of {counted(count, 'column')}, format version {version}")
    # The checksum was computed with its own bytes set to zero.
    zeroed_field = b2a_base64(
        field_bytes[:_SEALED_CRC_AT] + bytes(4) + field_bytes[_SEALED_CRC_AT + 4 :], newline=False
    )
    if crc32c(head[end:], crc32c(zeroed_field, crc32c(head[:field_start]))) != crc:
        raise flatbuffers.NotAMessage("the batch's metadata does not match its checksum")
    return SealedField(rows, first_row, min_ts, max_ts, crcs)
