"""Open readers of active files, so that consumers at the end of a log can skip the catalog."""

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from jjq.catalog.rows import PartitionRow
from jjq.columns.schema import SYSTEM_COLUMNS
from jjq.directory.log.recovery import lacks_entries, truncated_index_error
from jjq.errors import JjqError
from jjq.format.codec import CLOSE, IndexEntry
from jjq.format.projection import output_schema, project
from jjq.format.sealed import rebatch
from jjq.format.stream import StreamReader
from jjq.model import Segment, Slice
from jjq.system import files
from jjq.system.descriptors import READERS

_TAIL_BATCHES = 64  # maximum messages per read


class LiveFiles:
    """One reader per partition, for its last known active file. Thread-safe."""

    def __init__(
        self,
        topic_id: str,
        topic: str,
        boot_id: str,
        open_stream: Callable[[int, str, int, PartitionRow], StreamReader],
    ) -> None:
        """`open_stream` takes the partition, file ID, schema version and catalog row."""
        self._topic_id = topic_id
        self._topic = topic
        self._boot_id = boot_id
        self._open_stream = open_stream
        self._mutex = threading.Lock()
        self._readers: dict[int, StreamReader] = {}
        # By partition, an entry that was followed by only one unindexed write.
        self._checked_entries: dict[int, IndexEntry] = {}

    @contextlib.contextmanager
    def reader(self, row: PartitionRow) -> Iterator[StreamReader]:
        """Yield exclusive use of the reader for the active file in a catalog row."""
        assert row.active is not None
        with self._mutex:
            reader = self._readers.get(row.partition)
            # Entries rebuilt in memory are valid only until a writer recovers the file.
            if reader is None or (reader.path.stem, reader.has_supplied_entries) != (
                row.active,
                row.boot_id != self._boot_id,
            ):
                if reader is not None:
                    # Remove the reader before closing it, so that an interrupt leaves no closed reader in the cache.
                    self._readers.pop(row.partition, None)
                    reader.close()
                reader = self._open_stream(row.partition, row.active, row.active_schema, row)
                self._readers[row.partition] = reader
                READERS.add(self, row.partition)
            yield reader

    def last_entry(self, row: PartitionRow) -> IndexEntry:
        """Return the last index entry of an active file. Raises DamagedSegment if the index has been truncated."""
        with self.reader(row) as reader:
            entry = reader.last_entry()
            if entry.kind == CLOSE or reader.has_supplied_entries or self._checked_entries.get(row.partition) == entry:
                return entry
            if reader.has_data_at(entry.end_position):
                with files.translate_read_errors(reader.path):
                    has_later_writes = lacks_entries(reader.path, entry.end_position)
                # Unindexed writes mean a truncated index, unless the index has grown during this check.
                if has_later_writes and reader.last_entry() == entry:
                    raise truncated_index_error(reader.index_path, entry.end)
                if not has_later_writes:
                    self._checked_entries[row.partition] = entry
            return entry

    def open_path(self, partition: int) -> Path | None:
        return None if (reader := self._readers.get(partition)) is None else reader.path

    def release_files(self, partition: int) -> bool:
        """Drop a partition's reader. It closes its files as soon as no thread is using it."""
        self._readers.pop(partition, None)
        return True

    def mapped_bytes(self, partition: int, uuid: str) -> int | None:
        """The mapped bytes of a segment, or None if it is not the last known active one."""
        reader = self._readers.get(partition)
        return reader.mapped_bytes if reader is not None and reader.path.stem == uuid else None

    def segments(self, partition: int) -> list[Segment]:
        """A list with the last known active segment, if any. Only its ID and base offset are filled in."""
        with self._mutex:
            reader = self._readers.get(partition)
            if reader is None:
                return []
            base_offset = reader.base_offset
        return [Segment(reader.path.stem, "arrows", base_offset, base_offset, 0, 0, 0, 0, 0, 0, 0, 0)]

    def tail(
        self, partition: int, offset: int, rows: int, user_schema: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> pa.RecordBatch | None:
        """Read up to `rows` records at `offset` from the last known active file.

        Returns None if this shortcut does not apply. There may still be records, so the caller must then plan an
        ordinary read through the catalog.
        """
        with self._mutex:
            reader = self._readers.get(partition)
            # If the caller's schema differs from the file's, a planned read handles it.
            if (
                reader is None
                or offset < reader.base_offset
                or reader.schema.types[SYSTEM_COLUMNS:] != user_schema.types
            ):
                return None
            end, is_closed = reader.end()
            if is_closed or end <= offset:
                return None
            stop = min(end, offset + rows)
            scanned_batches: list[tuple[int, pa.RecordBatch]] = []
            size = 0
            try:
                for offset_and_batch in itertools.islice(reader.scan(offset, stop), _TAIL_BATCHES):
                    scanned_batches.append(offset_and_batch)  # keeps the batches that precede an error
                    size += offset_and_batch[1].get_total_buffer_size()
                    if size >= target_bytes:
                        break
            except JjqError:
                # If some batches were read, return them. The next read then raises the error.
                if not scanned_batches:
                    raise
            physical_schema = reader.schema
        offset_range = Slice(self._topic_id, self._topic, partition, offset, stop, 0, 0)
        output = output_schema(user_schema, metadata)
        output_batches = []
        for base_offset, batch in scanned_batches:
            first_offset = max(base_offset, offset)
            sliced_batch = batch.slice(
                first_offset - base_offset, min(base_offset + batch.num_rows, stop) - first_offset
            )
            output_batches.append(
                project(sliced_batch, physical_schema, first_offset, offset_range, user_schema, metadata, output)
            )
        return next(rebatch(output_batches, target_bytes), None)

    def read_single_rows(
        self, partition: int, offset: int
    ) -> tuple[list[tuple[int, bytes | None, bytes | None]], bool]:
        """Read one-record messages at `offset` from the active file, without building Arrow batches.

        Returns the records and whether they reach the end. If there are no records, the caller falls back to `tail`.
        """
        with self._mutex:
            reader = self._readers.get(partition)
            if reader is None:
                return [], False
            rows, at_end = reader.read_single_rows(offset)
            # Do not serve records from a closed file, because a redaction may have replaced it.
            is_closed = rows and not at_end and reader.end()[1]
            return ([], False) if is_closed else (rows, at_end)

    def close(self) -> None:
        with self._mutex:
            for partition, reader in self._readers.copy().items():
                READERS.remove(self, partition)
                reader.close()
            self._readers.clear()

    def after_fork(self) -> None:
        self._mutex = threading.Lock()
        for reader in self._readers.values():
            reader.close()  # these descriptors hold no locks, so the parent is unaffected
        self._readers = {}
