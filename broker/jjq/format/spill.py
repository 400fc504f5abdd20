"""Divides more rows than fit in memory into groups, through an unnamed temporary file.

Grouping by hash brings equal keys together, and grouping by range sorts numbers. Small inputs never reach the disk.
"""

import errno
import itertools
import mmap
import os
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import IO

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.format.codec import crc32c
from jjq.format.key_hashes import hash_keys
from jjq.system import files

BUFFER_BYTES = 16 << 20
ROUND_BYTES = 4 << 20  # hash tables and sorts of this size mostly stay in the processor's cache
_SPLIT_BYTES = 2 << 20  # rows are reordered in pieces of this size, so that their random reads hit the cache
_BITS = 8
GROUPS = 1 << _BITS
_GOLDEN_RATIO = 0x9E3779B97F4A7C15  # multiplying by it spreads regular values over the high bits


def group_by_hash(keys: pa.Array) -> pa.Array:
    """The group of each int64 or binary value. The values must not be null."""
    if not pa.types.is_integer(keys.type):
        keys = hash_keys(keys).cast(pa.uint64())
    hashes = pc.multiply(keys.view(pa.uint64()), pa.scalar(_GOLDEN_RATIO, pa.uint64()))
    return pc.shift_right(hashes, pa.scalar(64 - _BITS, pa.uint64()))


def split_into_groups(rows: pa.RecordBatch, groups: pa.Array) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Yields each group with its rows, given the group of each row."""
    order, group_ranges = _sort_by_group(groups)
    for group, positions in group_ranges.items():
        yield group, rows.take(order[positions])


def _sort_by_group(groups: pa.Array) -> tuple[pa.Array, dict[int, slice]]:
    """Returns the positions of the rows in a stable order of their groups, and each group's range in that order."""
    groups = groups.cast(pa.uint8())
    numbers, counts = groups.value_counts().flatten()
    group_ranges = {}
    start = 0
    for group, count in sorted(zip(numbers.to_pylist(), counts.to_pylist(), strict=True)):
        group_ranges[group] = slice(start, start + count)
        start += count
    return pc.array_sort_indices(groups), group_ranges


def group_into_tables(batches: Iterable[pa.RecordBatch], max_bytes: int) -> Iterator[pa.Table]:
    pending_batches = []
    free_bytes = max_bytes
    for batch in batches:
        pending_batches.append(batch)
        if (free_bytes := free_bytes - batch.get_total_buffer_size()) <= 0:
            yield pa.Table.from_batches(pending_batches)
            pending_batches = []
            free_bytes = max_bytes
    if pending_batches:
        yield pa.Table.from_batches(pending_batches)


class Spill:
    """Collects batches of one schema, which `read_groups` yields by group. A group keeps the order of its rows.

    Raises StoreError.
    """

    def __init__(self, group_of: Callable[[pa.RecordBatch], pa.Array]) -> None:
        self._group_of = group_of
        self._buffered_batches: list[pa.RecordBatch] = []
        self._buffered_bytes = 0
        self._file: IO[bytes] | None = None
        self._extents: dict[int, list[tuple[int, int, int]]] = {}  # position, length and checksum, by group

    @property
    def is_on_disk(self) -> bool:
        return self._file is not None

    def add(self, batch: pa.RecordBatch) -> None:
        self._buffered_batches.append(batch)
        self._buffered_bytes += batch.nbytes
        if self._buffered_bytes > BUFFER_BYTES:
            self.flush()

    def flush(self) -> None:
        """Appends the buffered rows to the temporary file, as one batch for each group."""
        if not self._buffered_batches:
            return
        rows = pa.concat_batches(self._buffered_batches)
        self._buffered_batches = []
        self._buffered_bytes = 0
        if self._file is None:
            self._file, self._schema = _temporary_file(), rows.schema
            weakref.finalize(self, self._file.close)
        position = self._file.seek(0, os.SEEK_END)  # a read may have moved the position
        for group, slices in sorted(self._split(rows).items()):
            data = pa.concat_batches(slices).serialize()
            self._extents.setdefault(group, []).append((position, len(data), crc32c(data)))
            _write(self._file, data)
            position += len(data)

    def _split(self, rows: pa.RecordBatch) -> dict[int, list[pa.RecordBatch]]:
        """Returns the rows of each group, in their order."""
        slices_by_group: dict[int, list[pa.RecordBatch]] = {}
        step = max(1, len(rows) * _SPLIT_BYTES // max(1, rows.nbytes))
        for start in range(0, len(rows), step):
            nearby_rows = rows.slice(start, step)
            order, group_ranges = _sort_by_group(self._group_of(nearby_rows))
            sorted_rows = nearby_rows.take(order)
            for group, positions in group_ranges.items():
                slices_by_group.setdefault(group, []).append(sorted_rows[positions])
        return slices_by_group

    def _read(self, groups: range) -> Iterator[pa.RecordBatch]:
        for position, length, crc in itertools.chain.from_iterable(self._extents.get(group, ()) for group in groups):
            assert self._file is not None
            with _translate_errors("read"):
                self._file.seek(position)
                if crc32c(data := self._file.read(length)) != crc:
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
            yield pa.ipc.read_record_batch(pa.py_buffer(data), self._schema)

    def read_group(self, group: int) -> Iterator[pa.RecordBatch]:
        self.flush()
        return self._read(range(group, group + 1))

    def map_groups(self, convert: Callable[[pa.Table], pa.RecordBatch]) -> dict[int, pa.RecordBatch]:
        """Converts each group to one batch of the same schema, and returns those from a memory-mapped file."""
        self.flush()
        positions = {}
        with _temporary_file() as file:
            for group in self._extents:
                positions[group] = file.tell()
                _write(file, convert(pa.Table.from_batches(self.read_group(group))).serialize())
            with _translate_errors("read"):
                data = pa.py_buffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        return {group: pa.ipc.read_record_batch(data[start:], self._schema) for group, start in positions.items()}

    def read_groups(self, *others: Spill) -> Iterator[list[Iterator[pa.RecordBatch]]]:
        """Yields a few groups at a time, in ascending order.

        Each result has one iterator of batches for this spill, followed by one for the same groups in each of `others`.
        """
        spills = (self, *others)
        if all(spill._file is None for spill in spills):
            yield [iter(spill._buffered_batches) for spill in spills]
            return
        for spill in spills:
            spill.flush()
        first_group = size = 0
        for group in range(GROUPS):
            size += sum(length for spill in spills for _, length, _ in spill._extents.get(group, ()))
            if size >= ROUND_BYTES or group == GROUPS - 1:
                yield [spill._read(range(first_group, group + 1)) for spill in spills]
                first_group = group + 1
                size = 0


class SortedNumbers:
    """Sorts integers in `[low, high)`. A 256th of that range must fit in memory."""

    def __init__(self, low: int, high: int, kind: pa.DataType) -> None:
        start = pa.scalar(low, kind)
        width = pa.scalar(-((low - high) // GROUPS), kind)
        self._spill = Spill(lambda rows: pc.divide(pc.subtract(rows[0], start), width))

    def add(self, numbers: pa.Array) -> None:
        if len(numbers):
            self._spill.add(pa.record_batch([numbers], ["number"]))

    def __iter__(self) -> Iterator[pa.Array]:
        for (batches,) in self._spill.read_groups():
            if arrays := [batch[0] for batch in batches]:
                yield pc.sort_numbers(pa.concat_arrays(arrays))


def _write(file: IO[bytes], data: pa.Buffer) -> None:
    with _translate_errors("write"):
        while len(data):
            data = data[file.write(data) :]


def _temporary_file() -> IO[bytes]:
    with _translate_errors("create"):
        return tempfile.TemporaryFile(buffering=0)


def _translate_errors(verb: str) -> AbstractContextManager[None]:
    directory = tempfile.tempdir or "which must be a writable directory"  # unset if Python has found none
    return files.translate_errors(f"{verb} a temporary file in TMPDIR,", directory)
