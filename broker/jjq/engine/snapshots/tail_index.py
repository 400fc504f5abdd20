"""Indexes in memory of the records after a snapshot, which give the winning change of a key.

An index is a few runs of Arrow arrays, each sorted by key. New records add a run, and runs of similar size are merged.
An entry takes its key, its `sequence_by` value and 16 bytes.
"""

import bisect
import threading
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.scans import latest

MAX_BYTES = 128 << 20  # of all tail indexes of a store
_RUN_RATIO = 8  # each run is more than this many times as long as the next
_SEARCH_ROWS = 500  # a binary search in Python takes about as long as Arrow needs to scan this many keys

type KeyChange = tuple[Any, int]  # `sequence_by` (or 0) and offset, so that the greater change wins


class TailIndex(NamedTuple):
    """The index of a tail up to the offset `end`. It never changes, so threads search it without a lock."""

    basis: object  # what the entries depend on, besides the records
    end: int
    runs: tuple[latest.Changes, ...] = ()  # oldest first
    size: int = 0  # in bytes

    def with_changes(self, changes: latest.Changes, end: int, ratio: int = _RUN_RATIO) -> TailIndex:
        """Adds the winners among the records from this index's end to a later one."""
        if not len(changes[0]):
            return self._replace(end=end)
        runs = list(self.runs)
        runs_to_merge = [changes]
        while runs and len(runs[-1][0]) <= ratio * sum(len(run[0]) for run in runs_to_merge):
            runs_to_merge.insert(0, runs.pop())
        runs.append(_merge_runs(runs_to_merge))
        return TailIndex(self.basis, end, tuple(runs), sum(map(_bytes_of, runs)))

    def find(self, keys: Sequence[bytes], later_changes: latest.Changes | None = None) -> dict[bytes, KeyChange]:
        """The winning change of each key that has one, in the index or among `later_changes` in any order."""
        matches = [*_search(run, keys) for run in self.runs]
        return dict(sorted([*matches, *(_scan(later_changes, keys) if later_changes else ())]))


def _merge_runs(runs: Sequence[latest.Changes]) -> latest.Changes:
    keys = pa.chunked_array([run[0] for run in runs])
    if pc.all(pc.less(keys[:-1], keys[1:])).as_py():  # new keys are often in order
        return tuple(map(pa.concat_arrays, zip(*runs, strict=True)))
    run = runs[0] if len(runs) == 1 else latest.deduplicate_changes(runs)
    order = pc.array_sort_indices(run[0])
    return tuple(column.take(order) for column in run)


def _bytes_of(changes: latest.Changes) -> int:
    return sum(column.get_total_buffer_size() for column in changes)


def comparable_values(sequence: pa.Array) -> list[Any]:
    if pa.types.is_temporal(sequence.type):  # Python cannot represent all times
        sequence = sequence.view(pa.int32() if sequence.type.bit_width == 32 else pa.int64())
    return list(sequence.to_pylist())


def _search(run: latest.Changes, keys: Sequence[bytes]) -> Iterator[tuple[bytes, KeyChange]]:
    if (len(keys) - 1) * _SEARCH_ROWS > len(run[0]):
        yield from _scan(run, keys)
        return
    for key in keys:
        row = bisect.bisect_left(run[0], key, key=lambda scalar: scalar.as_py())
        if row < len(run[0]) and run[0][row].as_py() == key:
            yield from _entries(*(column.slice(row, 1) for column in run))


def scan(changes: latest.Changes, keys: pa.Array) -> latest.Changes:
    """The changes that have one of the keys."""
    is_match = pc.is_in(changes[0], keys)
    return tuple(column.filter(is_match) for column in changes)


def _scan(changes: latest.Changes, keys: Sequence[bytes]) -> Iterator[tuple[bytes, KeyChange]]:
    return _entries(*scan(changes, pa.array(keys, changes[0].type)))


def _entries(keys: pa.Array, offsets: pa.Array, sequence: pa.Array | None = None) -> Iterator[tuple[bytes, KeyChange]]:
    order = [0] * len(keys) if sequence is None else comparable_values(sequence)
    return zip(keys.to_pylist(), zip(order, offsets.to_pylist(), strict=True), strict=True)


class TailIndexes:
    """The indexes of a store, by topic ID and partition. Thread-safe."""

    def __init__(self) -> None:
        self._indexes: dict[tuple[str, int], TailIndex] = {}  # least recently used first
        self._mutex = threading.Lock()

    @property
    def size(self) -> int:
        with self._mutex:
            return sum(index.size for index in self._indexes.values())

    def get(self, name: tuple[str, int], basis: object) -> TailIndex | None:
        with self._mutex:
            index = self._indexes.pop(name, None)
            if index is None or index.basis != basis:
                return None
            self._indexes[name] = index
            return index

    def drop(self, name: tuple[str, int]) -> None:
        with self._mutex:
            self._indexes.pop(name, None)

    def extend(self, name: tuple[str, int], index: TailIndex, changes: latest.Changes, end: int) -> None:
        """Caches `index` extended by `changes` up to `end`, unless there is no room or another thread got that far.

        Only other topics' indexes are evicted to make room. If the indexes of one topic evicted each other, random
        lookups would sort a tail each time, which is slower than scanning it.
        """
        with self._mutex:
            used_bytes = sum(
                sibling.size for key, sibling in self._indexes.items() if key[0] == name[0] and key != name
            )
            if used_bytes + index.size + _bytes_of(changes) > MAX_BYTES or self._reaches_locked(name, index.basis, end):
                return
        index = index.with_changes(changes, end)
        with self._mutex:
            if not self._reaches_locked(name, index.basis, end):
                self._indexes[name] = index
            while sum(cached_index.size for cached_index in self._indexes.values()) > MAX_BYTES:
                del self._indexes[next((key for key in self._indexes if key[0] != name[0]), name)]

    def _reaches_locked(self, name: tuple[str, int], basis: object, end: int) -> bool:
        index = self._indexes.get(name)
        return index is not None and index.basis == basis and index.end >= end
