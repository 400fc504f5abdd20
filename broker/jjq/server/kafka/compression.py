"""Decompresses record batches, without ever holding much more than a limit."""

from collections.abc import Callable

import pyarrow as pa

from jjq.server.kafka.codes import Code, KafkaError

_STREAM_CODECS = {1: "gzip", 3: "lz4", 4: "zstd"}
_SNAPPY = 2
_XERIAL = b"\x82SNAPPY\x00"  # Java's framing: this, two version numbers, and then blocks with their lengths
_XERIAL_HEADER = 16
_CHUNK_BYTES = 256 << 10
_MAX_BLOCKS = 1 << 16


def decompress(codec: int, data: bytes, limit: int, use_memory: Callable[[int], object]) -> bytes:
    """Decompress a batch. Raises KafkaError for an unknown codec, invalid data, or more than `limit` bytes of output.

    `use_memory` is given the size of each chunk of the output, and may raise.
    """
    if codec != _SNAPPY and codec not in _STREAM_CODECS:
        raise KafkaError(Code.UNSUPPORTED_COMPRESSION_TYPE, f"unknown compression codec {codec}")
    try:
        if codec == _SNAPPY:
            return _decompress_snappy(data, limit, use_memory)
        return _decompress_stream(_STREAM_CODECS[codec], data, limit, use_memory)
    except (OSError, ValueError, pa.ArrowException) as error:
        raise KafkaError(Code.INVALID_RECORD, f"the batch cannot be decompressed: {error}") from error


def check_size(size: int, limit: int) -> None:
    if size > limit:
        raise KafkaError(Code.MESSAGE_TOO_LARGE, "the decompressed request exceeds the broker's max_request_bytes")


def _decompress_stream(codec: str, data: bytes, limit: int, use_memory: Callable[[int], object]) -> bytes:
    chunks = []
    size = 0
    with pa.CompressedInputStream(pa.BufferReader(data), codec) as stream:
        while chunk := stream.read(_CHUNK_BYTES):
            size += len(chunk)
            check_size(size, limit)
            use_memory(len(chunk))
            chunks.append(chunk)
    return b"".join(chunks)


def _decompress_snappy(data: bytes, limit: int, use_memory: Callable[[int], object]) -> bytes:
    """Decompress one raw Snappy block, or the length-prefixed blocks of Java's Xerial framing."""
    blocks = [data]
    if data.startswith(_XERIAL):
        blocks = []
        position = _XERIAL_HEADER
        while position < len(data):
            start = position + 4
            position = start + int.from_bytes(data[position:start])
            if position > len(data) or len(blocks) >= _MAX_BLOCKS:
                raise ValueError("invalid snappy framing")
            blocks.append(data[start:position])
    sizes = list(map(_snappy_size, blocks))
    check_size(sum(sizes), limit)
    use_memory(sum(sizes))
    return b"".join([pa.decompress(block, size, "snappy") for block, size in zip(blocks, sizes, strict=True)])


def _snappy_size(block: bytes) -> int:
    size = 0
    for i, byte in enumerate(block[:5]):
        size |= (byte & 0x7F) << 7 * i
        if byte < 0x80:
            return size
    raise ValueError("a snappy block does not begin with its size")
