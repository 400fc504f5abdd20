"""Message templates for topics without a schema. They avoid pyarrow's fixed cost, ten times that of a row."""

import functools
import struct
from binascii import b2a_base64
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import pyarrow as pa

from jjq.format import flatbuffers
from jjq.format.codec import (
    ACTIVE_CHARS,
    ACTIVE_CRC,
    ACTIVE_FIELD,
    CRC_CHARS,
    FORMAT_VERSION,
    MAGIC_ACTIVE,
    NO_CRC,
    NO_PRODUCER,
    EncodedMessage,
    crc32c,
    encode,
)

_CRC_IN_PLACE = struct.Struct(f"{CRC_CHARS}s")
_JOIN_BYTES = 16 << 10  # larger buffers are not copied to join them
_PADDING = [bytes(length) for length in range(8)]
_END = struct.Struct("<i")
_KEY_LENGTHS = 1024  # cached layouts, one per key length rounded up to 8 bytes
_LONG = struct.Struct("<q")

type _Column = tuple[int, Any, Any, Any]  # null count, validity bitmap, offsets and data
type Headers = Sequence[Sequence[tuple[str, bytes | None]] | None]  # of each row


def _null_column(rows: int) -> _Column:
    """A column in which every row is null."""
    return rows, bytes((rows + 7) // 8), bytes(4 * (rows + 1)), b""


def binary_buffers(items: Sequence[bytes | None]) -> _Column:
    """Build a binary column. pa.array would import pandas and delay the first push by half a second."""
    nulls = items.count(None)
    if nulls == len(items):
        return _null_column(nulls)
    values: Sequence[bytes] = [item or b"" for item in items] if nulls else items  # type: ignore[assignment]
    return nulls, validity_of(items, nulls), offsets_of(values), b"".join(values)


def validity_of(items: Sequence[object], nulls: int) -> bytes | bytearray:
    """The validity bitmap, which is empty if there are no nulls."""
    if not nulls:
        return b""
    bits = bytearray((len(items) + 7) // 8)
    for i, item in enumerate(items):
        if item is not None:
            bits[i >> 3] |= 1 << (i & 7)
    return bits


def offsets_of(items: Sequence[Any]) -> bytes:
    return struct.pack(f"<{len(items) + 1}i", 0, *accumulate(map(len, items)))


def _array_buffers(column: pa.Array) -> _Column | None:
    """Return a binary array's null count, validity bitmap, offsets and data.

    Return None if the array is a slice that does not start at the beginning of its buffers.
    """
    rows = len(column)
    nulls = column.null_count
    validity, offsets, data = column.buffers()
    if column.offset or offsets is None or nulls == rows:
        return _null_column(rows) if nulls == rows else None
    data_start = _END.unpack_from(offsets)[0]
    data_end = _END.unpack_from(offsets, 4 * rows)[0]
    if data_start:
        return None
    return (
        nulls,
        validity[: (rows + 7) // 8] if nulls else b"",
        offsets[: 4 * (rows + 1)],
        data[:data_end] if data_end else b"",
    )


class RowsTemplate:
    """Encodes rows of (timestamp, key, headers, value) by patching a message that pyarrow wrote once.

    Only lengths, null counts and buffer positions vary. `layout` identifies the remaining metadata of messages without
    headers, so that `rows_at` is used only on messages with this layout.
    """

    # Buffers: timestamp 0-1, key 2-4, headers 5-13 (list 5-6, struct 7, name 8-10, value 11-13; empty from 7 on), value 14-16
    # Nodes: timestamp, key, headers list, struct, name, value, then the value column
    _KEY = 2
    _HEADERS_END = 7
    _VALUE = 14
    _BUFFER_COUNT = 17
    _NODE_COUNT = 7

    def __init__(self, schema: pa.Schema) -> None:
        """Encode a sample row with pyarrow, and record where the numbers that vary are in its metadata."""
        # Build the sample from buffers, because pa.array would import pandas, which is slow.
        byte = pa.Array.from_buffers(pa.binary(), 1, [None, pa.py_buffer(b"\0\0\0\0\1\0\0\0"), pa.py_buffer(b"v")])
        stamp = pa.Array.from_buffers(schema.field(0).type, 1, [None, pa.py_buffer(bytes(8))])
        headers = pa.nulls(1, schema.field(2).type)
        message = encode(pa.RecordBatch.from_arrays([stamp, byte, headers, byte], schema=schema), 0, 0)
        head = message.head
        self._field_at = message.field_at
        self._layout = layout = flatbuffers.batch_layout(head)
        if (layout.buffer_count, layout.node_count) != (self._BUFFER_COUNT, self._NODE_COUNT):
            raise flatbuffers.NotAMessage("pyarrow lays out the columns in an unknown way")
        self._nodes = struct.Struct(f"<{2 * self._NODE_COUNT}q")
        self._buffers = struct.Struct(f"<{2 * self._BUFFER_COUNT}q")
        varying_fields = (
            (layout.body_length, 8),
            (layout.rows, 8),
            (layout.nodes, self._nodes.size),
            (layout.buffers, self._buffers.size),
        )
        for position, length in varying_fields:
            head[position : position + length] = bytes(length)
        self._head = bytes(head)
        self.head_length = len(head)
        self.layout = crc32c(self._head) or 1
        # Prepare one `struct` that reads the position, length and null count of a row's key and value. Each node
        # (length, null count) and each buffer entry (position, length) takes 16 bytes.
        key_node = layout.nodes + 16 + 8
        value_node = layout.nodes + 16 * 6 + 8
        key_data = layout.buffers + 16 * (self._KEY + 2)
        value_data = layout.buffers + 16 * (self._VALUE + 2)
        pads = (value_data - key_data - 16, key_node - value_data - 16, value_node - key_node - 8)
        if min(pads) < 0:  # flatbuffers grow downwards: pyarrow writes the nodes first, so they come last
            raise flatbuffers.NotAMessage("pyarrow lays out the metadata in an unknown way")
        self._row_at = key_data
        self._row = struct.Struct(f"<qq{pads[0]}xqq{pads[1]}xq{pads[2]}xq")
        self._crc_at = self._field_at + ACTIVE_CHARS - CRC_CHARS
        self._keyless_prefix = self._prepare_prefix(None)
        self._keyed_prefix = functools.lru_cache(_KEY_LENGTHS)(self._prepare_prefix)

    def _prepare_prefix(self, words: int | None) -> tuple[Callable[..., bytes], tuple[bytes, ...], int]:
        """Prepare one-row messages whose key takes `words` 8-byte words, or that have no key.

        Returns a function that packs everything before the value, its constant arguments, and the value's position in
        the body.
        """
        sample = self.encode([0], [None if words is None else bytes(8 * words)], [b"v"])
        head = sample.head
        body = b"".join(sample.body)
        layout = self._layout
        buffer_starts = flatbuffers.buffer_starts(head, layout)
        key_at = buffer_starts[self._KEY + 2]
        value_at = buffer_starts[self._VALUE + 2]
        length_at = layout.buffers + 16 * (self._VALUE + 2) + 8
        key_length_at = layout.buffers + 16 * (self._KEY + 2) + 8
        # Cut the sample's head into the constant byte strings that lie between the values that vary: the body's length,
        # jjq's metadata field, the key's length and the value's length.
        constant_starts = [0, layout.body_length + 8, self._field_at + ACTIVE_CHARS, length_at + 8]
        constant_ends = [layout.body_length, self._field_at, length_at, self.head_length]
        if words is not None:
            constant_starts.insert(3, key_length_at + 8)
            constant_ends.insert(2, key_length_at)
        constants = [bytes(head[start:end]) for start, end in zip(constant_starts, constant_ends, strict=True)]
        constants[2] = NO_CRC + constants[2]
        a, b, *other_formats = (f"{len(constant)}s" for constant in constants)
        row_format = f"{a}q{b}{ACTIVE_CHARS - CRC_CHARS}s{'q'.join(other_formats)}q"
        offsets_at = value_at - 8  # the value column's two offsets
        if words is None:
            row_format += f"{offsets_at - 8}x"
        else:
            constants.append(body[key_at + 8 * words : offsets_at])
            row_format += f"ii{8 * words}s{len(constants[-1])}s"
        packer = struct.Struct(f"<{row_format}ii")
        if packer.size != self.head_length + value_at or (words is not None and key_at != 16):
            raise flatbuffers.NotAMessage("pyarrow lays out the metadata in an unknown way")
        return packer.pack, tuple(constants), value_at

    def encode(
        self,
        stamps: Sequence[int],
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        headers: Headers | None = None,
    ) -> EncodedMessage:
        rows = len(stamps)
        stamp_bytes = struct.pack(f"<{rows}q", *stamps)
        return self._encode(
            rows, stamp_bytes, min(stamps), max(stamps), binary_buffers(keys), binary_buffers(values), headers
        )

    def encode_values(self, keys: Sequence[bytes | None], values: Sequence[bytes | None]) -> EncodedMessage:
        """Encode rows with placeholder timestamps."""
        rows = len(values)
        return self._encode(rows, bytes(8 * rows), 0, 0, binary_buffers(keys), binary_buffers(values))

    def encode_batch(self, batch: pa.RecordBatch) -> EncodedMessage | None:
        """Encode (key, headers, value) with placeholder timestamps. Returns None for headers or sliced columns."""
        keys, headers, values = batch.columns
        rows = batch.num_rows
        key = _array_buffers(keys)
        value = _array_buffers(values)
        if key is None or value is None or headers.null_count < rows:
            return None
        return self._encode(rows, bytes(8 * rows), 0, 0, key, value)

    def encode_columns(self, stamps: Sequence[int] | None, keys: pa.Array | None, values: pa.Array) -> EncodedMessage:
        """Encode unsliced arrays. Omitted keys are null, and omitted timestamps are placeholders."""
        rows = len(values)
        key = _null_column(rows) if keys is None else _array_buffers(keys)
        value = _array_buffers(values)
        assert key is not None
        assert value is not None
        if stamps is None:
            return self._encode(rows, bytes(8 * rows), 0, 0, key, value)
        stamp_bytes = pa.array(stamps, pa.int64()).buffers()[1][: 8 * rows]
        return self._encode(rows, stamp_bytes, min(stamps), max(stamps), key, value)

    def _encode(
        self, rows: int, stamps: Any, low: int, high: int, key: _Column, value: _Column, headers: Headers | None = None
    ) -> EncodedMessage:
        """Build a message from the columns' buffers, by patching their sizes into a copy of the template's head.

        `stamps` has the packed timestamps, and `low` and `high` are their minimum and maximum. `key` and `value` are
        each a null count, a validity bitmap, offsets and data.
        """
        header_count = 0
        rows_without_headers = rows
        null_header_values = 0
        header_buffers: tuple[Any, ...] = bytes((rows + 7) // 8), bytes(4 * (rows + 1))
        if headers is not None:
            pairs = [*row_headers for row_headers in headers if row_headers is not None]
            texts = binary_buffers([name.encode() for name, _ in pairs])
            null_header_values, *contents = binary_buffers([content for _, content in pairs])
            header_count = len(pairs)
            rows_without_headers = headers.count(None)
            # The two empty bitmaps belong to the pairs and their names, which are never null.
            header_buffers = (
                validity_of(headers, rows_without_headers),
                offsets_of([row_headers or () for row_headers in headers]),
                b"",
                b"",
                *texts[2:],
                *contents,
            )
        # `buffers` lists each buffer's position and length. Buffers are padded to multiples of 8 bytes.
        buffers = [0, 0, 0, len(stamps)]
        body: list[Any] = [stamps]
        small_buffers: list[Any] = []
        position = len(stamps)
        for buffer in (*key[1:], *header_buffers, *value[1:]):
            length = len(buffer)
            buffers += (position, length)
            if length > _JOIN_BYTES:
                body += (b"".join(small_buffers), buffer)
                small_buffers = [_PADDING[-length & 7]]
            elif length:
                small_buffers += (buffer, _PADDING[-length & 7])
            position += length + (-length & 7)
        if small_buffers:
            body.append(b"".join(small_buffers))
        if headers is None:
            # Insert empty entries for the buffers of the headers' names and values.
            after_headers = 2 * self._HEADERS_END
            buffers[after_headers:after_headers] = (buffers[after_headers], 0) * (self._VALUE - self._HEADERS_END)
        head = bytearray(self._head)
        layout = self._layout
        _LONG.pack_into(head, layout.body_length, position)
        _LONG.pack_into(head, layout.rows, rows)
        # Write a length and a null count for each array: timestamps, keys, header lists, header pairs, header names,
        # header values, and values.
        self._nodes.pack_into(
            head,
            layout.nodes,
            rows,
            0,
            rows,
            key[0],
            rows,
            rows_without_headers,
            header_count,
            0,
            header_count,
            0,
            header_count,
            null_header_values,
            rows,
            value[0],
        )
        self._buffers.pack_into(head, layout.buffers, *buffers)
        return EncodedMessage(head, tuple(body), rows, low, high, self._field_at, self.layout if headers is None else 0)

    def message(
        self,
        ts: int,
        value: bytes,
        topic: bytes,
        partition: int,
        base_offset: int,
        synced_to: int,
        appended_at: int,
        key: bytes | None = None,
        push_id: tuple[bytes, int] = NO_PRODUCER,
    ) -> bytearray:
        """Build a complete one-row message, three times as fast as `encode` followed by `fill_field`."""
        field_bytes = ACTIVE_FIELD.pack(
            MAGIC_ACTIVE,
            FORMAT_VERSION,
            partition,
            0,
            topic,
            base_offset,
            1,
            synced_to,
            appended_at,
            push_id[0],
            push_id[1],
        )
        field = b2a_base64(field_bytes, newline=False)
        length = len(value)
        padding = -length & 7
        # The letters are the template's constant byte strings, which lie between the values that vary.
        if key is None:
            pack, (a, b, c, d), value_at = self._keyless_prefix
            prefix = pack(a, value_at + length + padding, b, field, c, length, d, ts, 0, length)
        else:
            key_length = len(key)
            pack, (a, b, c, d, e, f), value_at = self._keyed_prefix(key_length + 7 >> 3)
            prefix = pack(
                a,
                value_at + length + padding,
                b,
                field,
                c,
                key_length,
                d,
                length,
                e,
                ts,
                0,
                key_length,
                key,
                f,
                0,
                length,
            )
        message = bytearray().join((prefix, value, _PADDING[padding]))
        _CRC_IN_PLACE.pack_into(message, self._crc_at, b2a_base64(ACTIVE_CRC.pack(crc32c(message)), newline=False))
        return message

    def rows_at(self, data: bytes, positions: Sequence[int]) -> tuple[list[bytes | None], list[bytes | None]]:
        """Keys and values of one-row messages of this layout that begin at `positions` of verified bytes."""
        keys: list[bytes | None] = []
        values: list[bytes | None] = []
        add_key = keys.append
        add_value = values.append
        unpack = self._row.unpack_from
        row_at = self._row_at
        head_length = self.head_length
        for position in positions:
            key_at, key_length, value_at, value_length, key_null, value_null = unpack(data, position + row_at)
            body = position + head_length
            add_key(None if key_null else data[body + key_at : body + key_at + key_length])
            add_value(None if value_null else data[body + value_at : body + value_at + value_length])
        return keys, values
