"""A run is an immutable set of records with distinct keys, and an index that finds many keys at once.

As in a snapshot, the index is a sorted array of `CRC32C(key) << 32 | row number`. The rows are in a few large chunks,
because Arrow takes rows quickly only from contiguous arrays.
"""

import bisect
import functools
import itertools
import operator
import uuid
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import BinaryIO

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.format.key_hashes import hash_keys
from jjq.format.spill import SortedNumbers, group_into_tables
from jjq.storage.disk_cache import DISK

CHUNK_BYTES = 32 << 20
_BULK_KEYS = 24  # fewer keys are searched faster one by one
_ROW_BITS = 32
_HASH_COUNT = 1 << 32
# Allowances for Arrow's metadata, padding and validity bitmaps.
_HEADER_BYTES = 2048
_PADDING_FACTOR = 1.02
_SENTINEL = b"\xff" * 8  # ends every index, so that a search never passes its end


class NoRoom(Exception):
    """The disk cache is full or off."""


def _uint64_array(numbers: Iterable[int]) -> pa.Array:
    packed_numbers = array("Q", numbers)
    return pa.Array.from_buffers(pa.uint64(), len(packed_numbers), [None, pa.py_buffer(packed_numbers)])


def _uint64_scalar(number: int) -> pa.Scalar:
    return _uint64_array([number])[0]


class HashedKeys:
    """Distinct record keys with their CRC32C, which gives both their partitions and their positions in an index."""

    def __init__(self, keys: pa.Array, hashes: list[int] | None = None) -> None:
        self.keys = keys
        self.hashes: list[int] = hash_keys(keys).to_pylist() if hashes is None else hashes

    def __len__(self) -> int:
        return len(self.hashes)

    def partitions(self, partition_count: int) -> Iterator[int]:
        return map(operator.mod, self.hashes, itertools.repeat(partition_count))

    def split(
        self, partitions: Collection[int], partition_count: int, key_share: float
    ) -> tuple[HashedKeys, HashedKeys]:
        """Returns the keys that are in the partitions and in the share of a copy, and then the others."""
        is_chosen = list(map(partitions.__contains__, self.partitions(partition_count)))
        if key_share < 1:
            is_chosen = list(map(operator.and_, is_chosen, self.are_in_share(key_share), strict=False))
        return self._filter(is_chosen), self._filter(list(map(operator.not_, is_chosen)))

    def are_in_share(self, key_share: float) -> list[bool]:
        """Whether each key's hash is in this lowest fraction of all hashes."""
        hash_limit = int(key_share * _HASH_COUNT)
        return [key_hash < hash_limit for key_hash in self.hashes]

    def _filter(self, is_chosen: list[bool]) -> HashedKeys:
        if all(is_chosen):
            return self
        positions = _uint64_array(itertools.compress(itertools.count(), is_chosen))
        return HashedKeys(self.keys.take(positions), list(itertools.compress(self.hashes, is_chosen)))

    @functools.cached_property
    def lowest_entries(self) -> pa.Array:
        """The lowest index entry that each key can have. They are sorted, so that a search reads memory in order."""
        return pc.shift_left(_uint64_array(self.hashes), _uint64_scalar(_ROW_BITS)).sort()


class KeyRun:
    """Indexed records. `files` has the run's keys in the disk cache, and is empty for a run in memory."""

    def __init__(self, chunks: Sequence[pa.RecordBatch], index: pa.Buffer, files: Sequence[str] = ()) -> None:
        self.chunks = chunks
        self.files = files
        self._first_rows = [0, *itertools.accumulate(map(len, chunks))]
        self.row_count = self._first_rows[-1]
        self.size: int = len(index) + sum(chunk.get_total_buffer_size() for chunk in chunks)
        self._index = pa.Array.from_buffers(pa.uint64(), self.row_count + 1, [None, index])
        self._entries = memoryview(index).cast("B").cast("Q")

    def record_of(self, key: pa.Scalar, key_hash: int) -> pa.RecordBatch | None:
        """Returns a key's record as a slice of the run."""
        for row_number in self._rows_with_hash(key_hash):
            chunk_number = bisect.bisect_right(self._first_rows, row_number) - 1
            record = self.chunks[chunk_number].slice(row_number - self._first_rows[chunk_number], 1)
            if record.column("_key")[0].equals(key):
                return record
        return None

    def candidates(self, keys: HashedKeys, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yields the named columns of the records that have the hash of one of the keys."""
        if len(keys) < _BULK_KEYS:
            row_numbers = _uint64_array(sorted(itertools.chain(*map(self._rows_with_hash, set(keys.hashes)))))
        else:
            row_numbers = self._search(keys.lowest_entries.unique()).sort()
        if not len(row_numbers):
            return
        searchable_numbers = numbers_of(row_numbers)
        for chunk, first_row in zip(self.chunks, self._first_rows, strict=False):
            start = bisect.bisect_left(searchable_numbers, first_row)
            end = bisect.bisect_left(searchable_numbers, first_row + len(chunk))
            if start < end:
                yield chunk.select(names).take(pc.subtract(row_numbers[start:end], _uint64_scalar(first_row)))

    def _rows_with_hash(self, key_hash: int) -> Iterator[int]:
        lowest_entry = key_hash << _ROW_BITS
        position = bisect.bisect_left(self._entries, lowest_entry)
        while (row_number := self._entries[position] - lowest_entry) < self.row_count:
            yield row_number
            position += 1

    def _search(self, lowest_entries: pa.Array) -> pa.Array:
        """Returns the numbers of the rows that have one of the hashes. `lowest_entries` has each `hash << _ROW_BITS`.

        An index entry is that value plus a row number, so a difference below the row count is a match.
        """
        positions = pc.search_sorted(self._index, lowest_entries)
        matches = []
        while len(positions):
            row_numbers = pc.subtract(self._index.take(positions), lowest_entries)
            is_match = pc.less(row_numbers, _uint64_scalar(self.row_count))
            matches.append(row_numbers.filter(is_match))
            lowest_entries = lowest_entries.filter(is_match)
            positions = pc.add(positions.filter(is_match), _uint64_scalar(1))
        return pa.concat_arrays(matches)


def _index_entries(records: pa.RecordBatch, first_row: int) -> pa.Array:
    hashes = hash_keys(records["_key"]).cast(pa.uint64())
    row_numbers = pa.arange(first_row, first_row + len(records)).view(pa.uint64())
    return pc.bit_wise_or(pc.shift_left(hashes, _uint64_scalar(_ROW_BITS)), row_numbers)


def _bytes_of(entries: pa.Array) -> pa.Buffer:
    return entries.buffers()[1][: 8 * len(entries)]


def run_in_memory(records: pa.RecordBatch) -> KeyRun:
    entries = _index_entries(records, 0).sort()
    return KeyRun([records], pa.py_buffer(b"".join((_bytes_of(entries), _SENTINEL))))


def bytes_on_disk(batches: Iterable[pa.RecordBatch]) -> int:
    """Returns the size of the records as a run on disk, or slightly more."""
    data_bytes = sum(batch.nbytes + 8 * len(batch) for batch in batches)
    return int(_PADDING_FACTOR * data_bytes) + _HEADER_BYTES


def run_on_disk(batches: Iterable[pa.RecordBatch], on_evicted: Callable[[str], None]) -> KeyRun:
    """Writes records to the disk cache, holding one chunk in memory. Raises NoRoom.

    `on_evicted` gets the key of a file that leaves the cache, under the cache's lock.
    """
    files: list[str] = []
    entries = SortedNumbers(0, 1 << 64, pa.uint64())
    row_count = 0

    def map_file(size: int, write: Callable[[BinaryIO], object]) -> pa.Buffer:
        files.append(f"table-copy/{uuid.uuid4().hex}")
        mapping = DISK.put_mapped(files[-1], size, write, functools.partial(on_evicted, files[-1]))
        if mapping is None:
            raise NoRoom
        return mapping

    def map_chunk(records: pa.Table) -> pa.RecordBatch:
        nonlocal row_count
        for batch in records.to_batches(1 << 14):  # hashing holds the GIL
            entries.add(_index_entries(batch, row_count))
            row_count += len(batch)
        chunk = pa.concat_batches(records.to_batches())
        mapping = map_file(chunk.nbytes, functools.partial(_write_chunk, chunk))
        return pa.ipc.open_stream(mapping).read_next_batch()

    def write_index(file: BinaryIO) -> None:
        file.writelines(map(_bytes_of, entries))
        file.write(_SENTINEL)

    # Copy each batch first. A slice would count, and hold, all the memory that it shares.
    compact_batches = (pa.concat_batches([batch]) for batch in batches if len(batch))
    try:
        chunks = list(map(map_chunk, group_into_tables(compact_batches, CHUNK_BYTES)))
        index = map_file(8 * (row_count + 1), write_index)
    except BaseException:
        drop_files(files)
        raise
    return KeyRun(chunks, index, files)


def _write_chunk(chunk: pa.RecordBatch, file: BinaryIO) -> None:
    with pa.ipc.new_stream(file, chunk.schema) as stream:
        stream.write_batch(chunk)


def drop_files(files: Iterable[str]) -> None:
    for file in files:
        DISK.drop(file)
