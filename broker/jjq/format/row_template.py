"""Message templates for one row with headers or typed columns. Nested columns are left to pyarrow.

Rows have the same *shape* if they have the same nulls, header names and value lengths in 8-byte words. Their messages
differ only in the values, so each shape has a prebuilt head and one `struct` format for its body.
"""

import functools
import struct
from binascii import b2a_base64
from collections.abc import Callable, Sequence
from decimal import Context, Decimal
from typing import Any

import pyarrow as pa

from jjq.columns.schema import MAX_DIGITS, SYSTEM_COLUMNS
from jjq.format import flatbuffers
from jjq.format.codec import (
    ACTIVE_CHARS,
    ACTIVE_CRC,
    ACTIVE_FIELD,
    FORMAT_VERSION,
    MAGIC_ACTIVE,
    NO_CRC,
    NO_PRODUCER,
    EncodedMessage,
    crc32c,
    encode,
)
from jjq.format.template import binary_buffers

_MAX_CACHED_SHAPES = 256  # cached per schema
_MAX_COLUMNS = 256  # bounds the memory of that cache
MAX_ROW_BYTES = 16 << 10  # likewise; copying dominates for larger rows
_NULL = -1  # in a shape
_NUMBER_FORMATS = {1: "?7x", 8: "b7x", 16: "h6x", 32: "i4x", 64: "q", 128: "16s"}  # by bit width
_FLOAT_FORMATS = {32: "f4x", 64: "d"}
DECIMAL_CONTEXT = Context(prec=MAX_DIGITS)

type HeadersAndRow = tuple[Sequence[tuple[str, bytes | None]] | None, Sequence[Any]]
type HeaderShape = tuple[tuple[str, int], ...] | None  # the names and value lengths


def row_template(schema: pa.Schema) -> SingleRowTemplate | None:
    """The template for a physical schema, or None if it cannot have one."""
    types = schema.types[SYSTEM_COLUMNS:]
    return None if len(types) > _MAX_COLUMNS or any(map(pa.types.is_nested, types)) else SingleRowTemplate(schema)


class SingleRowTemplate:
    layout = 0  # readers decode these messages with pyarrow

    def __init__(self, schema: pa.Schema) -> None:
        self._types = schema.types[SYSTEM_COLUMNS:]
        sample = encode(pa.RecordBatch.from_arrays([pa.nulls(1, kind) for kind in schema.types], schema=schema), 0, 0)
        self._head = bytes(sample.head)
        self._field_at = sample.field_at
        self._positions = flatbuffers.batch_layout(self._head)
        self._formats = list(map(_struct_format, self._types))
        self._encoders = list(map(value_encoder, self._types))
        self._template_for_shape = functools.lru_cache(_MAX_CACHED_SHAPES)(self._build_for_shape)

    def message(
        self,
        ts: int,
        value: HeadersAndRow,
        topic: bytes,
        partition: int,
        base_offset: int,
        synced_to: int,
        appended_at: int,
        key: bytes | None,
        push_id: tuple[bytes, int],
    ) -> bytes:
        """Build the complete message for one row. `value` holds the headers and a row from `RowFormat.check`.

        `synced_to` is the file's durable position, and `push_id` is the producer ID and sequence number.
        """
        headers, row = value
        # The shape selects a cached template. It has the length of the key and of each encoded value, in 8-byte words.
        shape = [_NULL if key is None else len(key) + 7 >> 3]
        arguments = []
        for cell, encoder in zip(row, self._encoders, strict=True):
            if cell is None:
                shape.append(_NULL)
            elif encoder is None:
                shape.append(0)
                arguments.append(cell)
            else:
                data = encoder(cell)
                shape.append(len(data) + 7 >> 3)
                arguments += (data,) if type(cell) is Decimal else (len(data), data)
        names = None
        contents = b""
        if headers is not None:
            names = tuple([(name, _NULL if content is None else len(content)) for name, content in headers])
            contents = b"".join([content for _, content in headers if content])
        prefix, head_suffix, pack, header_buffers = self._template_for_shape(names, *shape)
        key = key or b""
        suffix = pack(head_suffix, ts, len(key), key, header_buffers, contents, *arguments)
        field = ACTIVE_FIELD.pack(
            MAGIC_ACTIVE, FORMAT_VERSION, partition, 0, topic, base_offset, 1, synced_to, appended_at, *push_id
        )
        prefix += b2a_base64(field, newline=False)
        crc = b2a_base64(ACTIVE_CRC.pack(crc32c(prefix + NO_CRC + suffix)), newline=False)
        return prefix + crc + suffix

    def encode(self, ts: int, value: HeadersAndRow, key: bytes | None) -> EncodedMessage:
        """The message without its position, which `fill_field` adds later."""
        data = self.message(ts, value, b"", 0, 0, 0, 0, key, NO_PRODUCER)
        body_at = len(self._head)
        return EncodedMessage(
            bytearray(data[:body_at]), (data[body_at : body_at + 8], data[body_at + 8 :]), 1, ts, ts, self._field_at, 0
        )

    def _build_for_shape(
        self, headers: HeaderShape, key: int, *shape: int
    ) -> tuple[bytes, bytes, Callable[..., bytes], bytes]:
        """Builds the message template for rows of one shape.

        `key` and `shape` are the lengths of the key and values in 8-byte words, or `_NULL`. Returns the head's bytes
        before jjq's metadata field, its bytes after that field, a function that packs the message from there on, and
        the constant buffers of the headers.
        """
        # `nodes` has each array's length and null count. The timestamp and the key come first.
        nodes = [1, 0, 1, key == _NULL]
        # The buffers are the timestamp's validity and data, and then the key's validity, offsets and data.
        lengths = [0, 8, 8 * (key == _NULL), 8, 8 * max(key, 0)]
        formats = [f"q{lengths[2] + 4}xi{lengths[4]}s"]
        header_nodes, header_buffers = _header_arrays(headers)
        header_bytes = b"".join(header_buffers[:-1])
        nodes += header_nodes
        lengths += map(len, header_buffers)
        formats.append(f"{len(header_bytes)}s{lengths[-1]}s")
        for words, code in zip(shape, self._formats, strict=True):
            is_null = words == _NULL
            column_lengths = [8 * is_null, struct.calcsize(f"<{code}")] if code else [8 * is_null, 8, 8 * max(words, 0)]
            nodes += 1, is_null
            lengths += column_lengths
            formats.append(f"{sum(column_lengths)}x" if is_null else code or f"4xi{8 * words}s")
        buffers = []
        end = 0
        for length in lengths:
            buffers += [end, length]
            end += length
        head = bytearray(self._head)
        positions = self._positions
        struct.pack_into("<q", head, positions.body_length, end)
        struct.pack_into(f"<{2 * positions.node_count}q", head, positions.nodes, *nodes)
        struct.pack_into(f"<{2 * positions.buffer_count}q", head, positions.buffers, *buffers)
        prefix = bytes(head[: self._field_at])
        suffix = bytes(head[self._field_at + ACTIVE_CHARS :])
        return prefix, suffix, struct.Struct(f"<{len(suffix)}s{''.join(formats)}").pack, header_bytes


def _header_arrays(headers: HeaderShape) -> tuple[list[int], list[bytes]]:
    """The nodes and padded buffers of the headers column. The last buffer stands for the values."""
    count = len(headers or ())
    _, *names = binary_buffers([name.encode() for name, _ in headers or ()])
    nulls, *values = binary_buffers([None if length == _NULL else bytes(length) for _, length in headers or ()])
    buffers = [bytes(headers is None), struct.pack("<ii", 0, count), b"", *names, *values]
    nodes = [1, headers is None, count, 0, count, 0, count, nulls]
    return nodes, [bytes(buffer) + bytes(-len(buffer) & 7) for buffer in buffers]


def _struct_format(kind: pa.DataType) -> str | None:
    """The `struct` format of a value with its padding, or None for text and bytes."""
    if pa.types.is_string(kind) or pa.types.is_binary(kind):
        return None
    return (_FLOAT_FORMATS if pa.types.is_floating(kind) else _NUMBER_FORMATS)[kind.bit_width]


def value_encoder(kind: pa.DataType) -> Callable[[Any], bytes] | None:
    """The function that converts a value to bytes, or None if `struct` packs it directly."""
    if pa.types.is_decimal(kind):
        scale = kind.scale
        return lambda value: int(DECIMAL_CONTEXT.scaleb(value, scale)).to_bytes(16, "little", signed=True)
    return str.encode if pa.types.is_string(kind) else bytes if pa.types.is_binary(kind) else None
