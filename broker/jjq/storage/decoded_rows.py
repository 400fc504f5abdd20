"""The rows of a decoded batch, in either tier of the cache. Rows are numbered from the start of the stored batch."""

import uuid
from typing import BinaryIO, NamedTuple

import pyarrow as pa

from jjq.format.codec import compact_slice, crc32c
from jjq.storage.disk_cache import DISK

_CHUNK_BYTES = 256 << 10  # on disk, a chunk is read and verified as a unit


class RowChunk(NamedTuple):
    """Consecutive rows of a batch. `bytes` is the size of their buffers."""

    first_row: int
    rows: pa.RecordBatch
    bytes: int

    @classmethod
    def of(cls, first_row: int, rows: pa.RecordBatch) -> RowChunk:
        return cls(first_row, rows, rows.get_total_buffer_size())

    @property
    def end_row(self) -> int:
        return self.first_row + len(self.rows)

    def count_rows_in(self, size: int) -> int:
        """Return how many average rows it takes to exceed `size` bytes."""
        return len(self.rows) * size // max(1, self.bytes) + 1

    def slice(self, first_row: int, count: int) -> pa.RecordBatch:
        return self.rows.slice(first_row - self.first_row, count)

    def copy(self, first_row: int, count: int) -> pa.RecordBatch:
        """Like `slice`, but the result does not keep the other rows in memory."""
        return pa.concat_batches([self.slice(first_row, count)])


class _Message(NamedTuple):
    position: int
    length: int
    crc: int


class SpilledRows:
    """All rows of a batch in the disk tier, as uncompressed Arrow messages. Thread-safe."""

    def __init__(self, source: RowChunk) -> None:
        """Write the rows. If the disk tier has no room, `bytes` is 0."""
        self._key = uuid.uuid4().hex
        self._schema = source.rows.schema
        self._chunk_rows = source.count_rows_in(_CHUNK_BYTES)
        self._messages: list[_Message] = []
        self._mapping = DISK.put_mapped(self._key, source.bytes, lambda file: self._write(file, source), self._unmap)

    @property
    def bytes(self) -> int:
        mapping = self._mapping
        return 0 if mapping is None else len(mapping)

    def _write(self, file: BinaryIO, source: RowChunk) -> None:
        for row in range(0, source.end_row, self._chunk_rows):
            data = compact_slice(source.slice(row, self._chunk_rows)).serialize()
            self._messages.append(_Message(file.tell(), len(data), crc32c(data)))
            file.write(data)

    def _unmap(self) -> None:
        self._mapping = None

    def read(self, row: int) -> RowChunk | None:
        """Return the mapped chunk that has a row, or None if it is evicted or damaged."""
        mapping = self._mapping
        if mapping is None or not DISK.touch(self._key):
            return None
        index = row // self._chunk_rows
        message = self._messages[index]
        data = mapping.slice(message.position, message.length)
        if crc32c(data) != message.crc:
            return None
        return RowChunk.of(index * self._chunk_rows, pa.ipc.read_record_batch(data, self._schema))

    def drop(self) -> None:
        DISK.drop(self._key)
