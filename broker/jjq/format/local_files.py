"""Sealed files on a store's own disk, where readers map uncompressed batches without copying them.

A batch is compressed only if that saves enough to make up for the copy. The footer says how much was saved, so that
limits can count a file's *plain length*: the length that it would have without compression.
"""

import struct
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa

from jjq.format import codec, flatbuffers
from jjq.format.footers import TAIL
from jjq.format.mapping import map_file
from jjq.format.sealed import COMPRESSED_ROWS, MAGIC, SEALED_BATCH_BYTES, SealedReader, SealedWriter, rebatch
from jjq.model import Segment

SAVED_BYTES = b"jjq-saved-bytes"  # a footer key of the files of compressed topics
_UNCOMPRESSED = pa.ipc.IpcWriteOptions()
_MAX_COMPRESSED_RATIO = 0.8  # a compressed batch has at most this fraction of its plain size
_SMALLEST_BYTES = 4096  # a smaller batch could not save a block of the disk
_SAMPLED_BYTES = 256 << 10  # a larger batch is sampled before all of it is compressed
_SAMPLE_SHARE = 8  # a sample has one row in this many
_SAMPLE_SLICES = 4


class LocalWriter(SealedWriter):
    """Writes a sealed file. `admit` is called with the size of each batch, and raises an error if there is no room."""

    def __init__(
        self, directory: Path, uuid: str, schema: pa.Schema, compression: str | None, admit: Callable[[int], None]
    ) -> None:
        self._compresses = compression is not None
        self._admit = admit
        self._saved_bytes = 0
        self._last_batch_shrank = False
        super().__init__(directory, uuid, schema, compression)

    @property
    def counted_bytes(self) -> int:
        return self.length + self._saved_bytes

    def write(self, batch: pa.RecordBatch) -> None:
        """Write a batch, compressed if the topic uses compression and that saves enough space."""
        if not self._compresses:
            super().write(batch)
            return
        message = self._compress(batch) if self._may_shrink(batch) else None
        self._last_batch_shrank = message is not None
        if message is not None:
            self._write_message(batch, message)
            self._saved_bytes += _plain_bytes(message) - len(message.body[-1])
        elif len(batch) > COMPRESSED_ROWS:
            # Split the batch, because reading any row of an uncompressed batch verifies all its rows.
            for small_batch in rebatch([batch], SEALED_BATCH_BYTES):
                self._write_message(small_batch, self._encode(small_batch, _UNCOMPRESSED))
        else:
            self._write_message(batch, self._encode(batch, _UNCOMPRESSED))

    def _may_shrink(self, batch: pa.RecordBatch) -> bool:
        """Return whether compressing a batch is worth trying. A large batch is judged by compressing a sample."""
        size = batch.nbytes
        if size < _SMALLEST_BYTES:
            return False
        step = len(batch) // _SAMPLE_SLICES
        if self._last_batch_shrank or size < _SAMPLED_BYTES or step < _SAMPLE_SHARE:
            return True
        slices = [batch.slice(number * step, step // _SAMPLE_SHARE) for number in range(_SAMPLE_SLICES)]
        sample = pa.concat_batches(slices)
        misses_large_values = 2 * _SAMPLE_SHARE * sample.nbytes < size
        return misses_large_values or self._compress(sample) is not None

    def _compress(self, batch: pa.RecordBatch) -> codec.EncodedMessage | None:
        """Return a batch as a compressed message, or None if that saves too little."""
        message = self._encode(batch, self._options)
        if len(message.body[-1]) > _MAX_COMPRESSED_RATIO * _plain_bytes(message):
            return None
        return message

    def _write_message(self, batch: pa.RecordBatch, message: codec.EncodedMessage) -> None:
        self._admit(len(message.head) + len(message.body[-1]))
        super()._write_message(batch, message)

    def append(self, data: pa.Buffer, *, is_first: bool = True) -> int:
        self._admit(len(data))
        return super().append(data, is_first=is_first)

    def finish(self, more_metadata: dict[bytes, bytes] | None = None) -> None:
        metadata = dict(more_metadata or {})
        if self._compresses:
            metadata[SAVED_BYTES] = b"%d" % self._saved_bytes
        super().finish(metadata)


def _plain_bytes(message: codec.EncodedMessage) -> int:
    return flatbuffers.unpacked_bytes(message.head[flatbuffers.PREFIX_BYTES :], message.body[-1])


def predates_compression(file: SealedReader) -> bool:
    """Whether a file was written while its topic had no compression."""
    return SAVED_BYTES not in file.footer_metadata() and not file.is_compressed(0)


def read_plain_length(path: Path, segment: Segment) -> int | None:
    """Return the length that a sealed file would have without compression.

    Return None if the file is missing or damaged, and leave it to the file's readers to report that.
    """
    try:
        data = map_file(path)
        if len(data) != segment.length:
            return None
        footer_end = len(data) - len(TAIL) - 4
        (footer_length,) = struct.unpack_from("<i", data, footer_end)
        footer_start = footer_end - footer_length
        schema_start = len(MAGIC) + flatbuffers.PREFIX_BYTES
        head = data[: schema_start + flatbuffers.metadata_length(data[len(MAGIC) : schema_start])]
        tail = data[footer_start - len(flatbuffers.END_OF_STREAM) :]
    except OSError, IndexError, struct.error, flatbuffers.NotAMessage:
        return None
    if codec.crc32c(tail, codec.crc32c(head)) != segment.meta_crc:
        return None
    metadata = flatbuffers.footer_metadata(bytes(data[footer_start:footer_end]))
    return segment.length + int(metadata.get(SAVED_BYTES, 0))
