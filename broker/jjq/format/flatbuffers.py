"""Access to the fields of Arrow's flatbuffers that pyarrow does not expose.

The layouts follow Message.fbs, File.fbs and Schema.fbs of the Arrow columnar format 1.5. pyarrow builds the
flatbuffers, and scalars are read or patched here.
"""

import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

_I32 = struct.Struct("<i")
_U16 = struct.Struct("<H")
_U32 = struct.Struct("<I")
_I64 = struct.Struct("<q")

PREFIX_BYTES = 8  # an encapsulated message begins with 0xFFFFFFFF and its metadata's length
CONTINUATION = b"\xff\xff\xff\xff"
END_OF_STREAM = CONTINUATION + b"\0\0\0\0"
BLOCK_SIZE = 24  # Block: offset int64, metaDataLength int32, padding, bodyLength int64
# These are values of the union MessageHeader.
DICTIONARY_BATCH = 2
RECORD_BATCH = 3


class BatchLayout(NamedTuple):
    """Byte positions, from the start of the encapsulated message, of the numbers that vary between batches."""

    body_length: int
    rows: int
    nodes: int
    node_count: int
    buffers: int
    buffer_count: int


class NotAMessage(ValueError):
    """The bytes are not a valid encapsulated record batch message."""


def _slot(data: Any, table: int, index: int) -> int:
    """Position of a table's field, 0 when it is absent (holds its default)."""
    vtable = table - _I32.unpack_from(data, table)[0]
    if 4 + 2 * index >= _U16.unpack_from(data, vtable)[0]:
        return 0
    offset = _U16.unpack_from(data, vtable + 4 + 2 * index)[0]
    return table + offset if offset else 0


def _deref(data: Any, position: int) -> int:
    return position + int(_U32.unpack_from(data, position)[0])


def metadata_length(prefix: Any) -> int:
    """Bytes of metadata after the 8-byte prefix; raises NotAMessage."""
    if bytes(prefix[:4]) != CONTINUATION:
        raise NotAMessage("no continuation marker")
    length = int(_I32.unpack_from(prefix, 4)[0])
    if length <= 0 or length % 8:
        raise NotAMessage(f"metadata of {length} bytes")
    return length


def batch_layout(head: Any) -> BatchLayout:
    """Locate the numbers that vary between batches in a message's `head` (prefix and metadata). Raises NotAMessage.

    The slots follow Arrow's Message.fbs. In Message, 1 is the header's type, 2 the header and 3 the body's length. In
    RecordBatch, 0 is the row count, 1 the nodes and 2 the buffers. A vector starts with its 4-byte length.
    """
    try:
        message = _deref(head, PREFIX_BYTES)
        kind = _slot(head, message, 1)
        if not kind or head[kind] != RECORD_BATCH:
            raise NotAMessage("not a record batch")
        batch = _deref(head, _slot(head, message, 2))
        body_length = _slot(head, message, 3)
        rows = _slot(head, batch, 0)
        nodes = _deref(head, _slot(head, batch, 1))
        buffers = _deref(head, _slot(head, batch, 2))
        return BatchLayout(
            body_length,
            rows,
            nodes + 4,
            _U32.unpack_from(head, nodes)[0],
            buffers + 4,
            _U32.unpack_from(head, buffers)[0],
        )
    except (struct.error, IndexError) as error:
        raise NotAMessage(str(error)) from error


def body_length(head: Any) -> int:
    """Return the length of a message's body, from slot 3 of Arrow's Message table. Raises NotAMessage."""
    try:
        slot = _slot(head, _deref(head, PREFIX_BYTES), 3)
        length = int(_I64.unpack_from(head, slot)[0]) if slot else 0
    except (struct.error, IndexError) as error:
        raise NotAMessage(str(error)) from error
    if length < 0 or length % 8:
        raise NotAMessage(f"a body of {length} bytes")
    return length


def is_compressed(head: Any) -> bool:
    """Whether a record batch's buffers are compressed."""
    return _slot(head, _deref(head, _slot(head, _deref(head, PREFIX_BYTES), 2)), 3) != 0


def unpacked_bytes(metadata: Any, body: Any) -> int:
    """The declared uncompressed size of a message body. Raises NotAMessage.

    `metadata` excludes the prefix, as in pyarrow.ipc.Message.
    """
    try:
        # The slots follow Arrow's Message.fbs. In Message, 1 is the header's type and 2 is the header. In RecordBatch,
        # 2 is the list of buffers and 3 is the compression.
        message = _deref(metadata, 0)
        kind = metadata[_slot(metadata, message, 1)]
        batch = _deref(metadata, _slot(metadata, message, 2))
        if kind == DICTIONARY_BATCH:
            batch = _deref(metadata, _slot(metadata, batch, 1))
        elif kind != RECORD_BATCH:
            return 0
        compression_slot = _slot(metadata, batch, 3)
        if not compression_slot:
            return len(body)
        buffers = _deref(metadata, _slot(metadata, batch, 2))
        count = int(_U32.unpack_from(metadata, buffers)[0])
        buffer_table = struct.unpack_from(f"<{2 * count}q", metadata, buffers + 4)
        # Each buffer starts with its uncompressed length, or -1 if it is stored uncompressed.
        return sum(
            max(length, _I64.unpack_from(body, offset)[0])
            for offset, length in zip(buffer_table[::2], buffer_table[1::2], strict=True)
            if length
        )
    except (struct.error, IndexError) as error:
        raise NotAMessage(str(error)) from error


def buffer_starts(head: Any, layout: BatchLayout) -> tuple[int, ...]:
    """Where in the body each buffer begins, in order."""
    try:
        return struct.unpack_from(f"<{2 * layout.buffer_count}q", head, layout.buffers)[::2]
    except struct.error as error:
        raise NotAMessage(str(error)) from error


def select_buffers(head: bytes, nodes: Sequence[int], groups: Sequence[range], lengths: Sequence[int]) -> bytearray:
    """Copy a message's verified head, keeping only the arrays numbered in `nodes` and the buffers in `groups`.

    The copy describes a body in which the groups are contiguous and have the given `lengths`.
    """
    layout = batch_layout(head)
    new_head = bytearray(head)
    # A buffer table has an offset and a length for each buffer.
    old_table = struct.unpack_from(f"<{2 * layout.buffer_count}q", head, layout.buffers)
    new_table: list[int] = []
    position = 0
    for group, length in zip(groups, lengths, strict=True):
        for buffer in group:
            new_table += position + old_table[2 * buffer] - old_table[2 * group.start], old_table[2 * buffer + 1]
        position += length
    # Each vector is preceded by its 4-byte length, and each node takes 16 bytes.
    struct.pack_into(f"<I{len(new_table)}q", new_head, layout.buffers - 4, len(new_table) // 2, *new_table)
    node_bytes = b"".join(struct.unpack_from("16s", head, layout.nodes + 16 * node)[0] for node in nodes)
    struct.pack_into(f"<I{len(node_bytes)}s", new_head, layout.nodes - 4, len(nodes), node_bytes)
    _I64.pack_into(new_head, layout.body_length, position)
    return new_head


def footer_blocks(footer: Any) -> tuple[int, int]:
    """Return the position and the number of the record batch blocks in a file's footer."""
    try:
        vector = _deref(footer, _slot(footer, _deref(footer, 0), 3))
        return vector + 4, int(_U32.unpack_from(footer, vector)[0])
    except (struct.error, IndexError) as error:
        raise NotAMessage(str(error)) from error


def footer_metadata(footer: bytes) -> dict[bytes, bytes]:
    """Return the custom metadata of a verified footer, which is in slot 4 of Arrow's Footer table."""

    def read_text(table: int, index: int) -> bytes:
        start = _deref(footer, _slot(footer, table, index))
        return footer[start + 4 : start + 4 + _U32.unpack_from(footer, start)[0]]

    if not (slot := _slot(footer, _deref(footer, 0), 4)):
        return {}
    vector = _deref(footer, slot)
    tables = (_deref(footer, vector + 4 + 4 * number) for number in range(_U32.unpack_from(footer, vector)[0]))
    return {read_text(table, 0): read_text(table, 1) for table in tables}


def read_blocks(footer: Any) -> list[tuple[int, int, int]]:
    """Return each batch's position in the file, the length of its prefix and metadata, and the length of its body."""
    position, count = footer_blocks(footer)
    try:
        return [
            (offset, meta, body)
            for offset, meta, body in struct.iter_unpack(
                "<qi4xq", bytes(footer[position : position + count * BLOCK_SIZE])
            )
        ]
    except struct.error as error:
        raise NotAMessage(str(error)) from error
