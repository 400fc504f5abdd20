"""Builds the footer of an Arrow IPC file whose batches were written one by one."""

import struct
from collections.abc import Sequence

import pyarrow as pa

from jjq.format import flatbuffers

TAIL = b"ARROW1"  # ends the file, after the footer and its length


def build_footer(
    schema: pa.Schema, blocks: Sequence[tuple[int, int, int]], metadata: dict[bytes, bytes] | None = None
) -> bytes:
    """Build an Arrow file footer that lists these blocks, each a batch's position, head length and body length.

    pyarrow writes a file with one empty batch per block, and the real blocks are patched into that file's footer.
    """
    sink = pa.BufferOutputStream()
    empty_batch = pa.RecordBatch.from_arrays([pa.nulls(0, field.type) for field in schema], schema=schema)
    with pa.ipc.new_file(sink, schema, metadata=metadata) as writer:
        for _ in blocks:
            writer.write_batch(empty_batch)
    data = sink.getvalue().to_pybytes()
    length = struct.unpack_from("<i", data, len(data) - len(TAIL) - 4)[0]
    footer = bytearray(data[len(data) - len(TAIL) - 4 - length : len(data) - len(TAIL) - 4])
    position, count = flatbuffers.footer_blocks(footer)
    if count != len(blocks):
        raise flatbuffers.NotAMessage("pyarrow wrote an unexpected number of blocks")
    for i, block in enumerate(blocks):
        struct.pack_into("<qi4xq", footer, position + i * flatbuffers.BLOCK_SIZE, *block)
    return bytes(footer)
