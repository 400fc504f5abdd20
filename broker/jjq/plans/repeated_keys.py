"""Finds a key that occurs twice among more keys than fit in memory."""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Iterable, Iterator
from typing import IO

import pyarrow as pa

from jjq.access.partitioning import partition_of_each
from jjq.base.shortages import USE_TEMPORARY
from jjq.columns import compute as pc
from jjq.system.files import translate_errors

_BUFFER_BYTES = 16 << 20  # the keys that are compared at once; their hash table takes several times as much
_BUCKETS = 251  # only one is in memory at a time
_SCHEMA = pa.schema({"key": pa.binary()})


def find_repeated_key(chunks: Iterable[pa.Array]) -> bytes | None:
    """Return a key that occurs twice in some binary arrays without nulls, or None.

    If the keys exceed one buffer, they are divided among buckets in a temporary file, so that equal keys meet.
    """
    buffers = _fill_buffers(chunks)
    keys, is_full = next(buffers)
    if not is_full:
        return _find_in_memory(keys)
    with translate_errors(USE_TEMPORARY, "TMPDIR"), tempfile.TemporaryFile() as file:
        buckets = _Buckets(file)
        for buffered_keys, _ in itertools.chain([(keys, is_full)], buffers):
            # Comparing each buffer first keeps a frequent key from filling one bucket.
            if (key := _find_in_memory(buffered_keys)) is not None:
                return key
            buckets.add(buffered_keys)
        for bucket_keys in buckets.read_each():
            if (key := _find_in_memory(bucket_keys)) is not None:
                return key
    return None


def _fill_buffers(chunks: Iterable[pa.Array]) -> Iterator[tuple[pa.Array, bool]]:
    """Yield the keys in arrays, and whether each fills a buffer. The last does not, and may be empty."""
    buffered_chunks = []
    size = 0
    for chunk in chunks:
        buffered_chunks.append(chunk)
        size += chunk.nbytes
        if size >= _BUFFER_BYTES:
            yield pa.concat_arrays(buffered_chunks), True
            buffered_chunks = []
            size = 0
    yield pa.chunked_array(buffered_chunks, pa.binary()).combine_chunks(), False


def _find_in_memory(keys: pa.Array | pa.ChunkedArray) -> bytes | None:
    values, counts = keys.value_counts().flatten()
    repeated_keys = values.filter(pc.greater(counts, 1))
    return bytes(repeated_keys[0].as_py()) if len(repeated_keys) else None


class _Buckets:
    """Keys in a file, divided by their hashes."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._extents: dict[int, list[tuple[int, int]]] = {}  # by bucket: the position and length of each Arrow message

    def add(self, keys: pa.Array) -> None:
        buckets = partition_of_each(keys, _BUCKETS, 0)
        sorted_keys = keys.take(pc.sort_indices(buckets))
        numbers, counts = buckets.value_counts().flatten()
        start = 0
        for number, count in sorted(zip(numbers.to_pylist(), counts.to_pylist(), strict=True)):
            message = pa.record_batch([sorted_keys.slice(start, count)], _SCHEMA).serialize()
            self._extents.setdefault(number, []).append((self._file.tell(), message.size))
            self._file.write(message)
            start += count

    def read_each(self) -> Iterator[pa.ChunkedArray]:
        for extents in self._extents.values():
            yield pa.chunked_array([self._read(position, length) for position, length in extents])

    def _read(self, position: int, length: int) -> pa.Array:
        self._file.seek(position)
        return pa.ipc.read_record_batch(pa.py_buffer(self._file.read(length)), _SCHEMA).column(0)
