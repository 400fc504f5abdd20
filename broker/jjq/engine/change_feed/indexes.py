"""The indexes of tails that a process keeps between the steps of feeds, so that no step reads all earlier keys again.

Unlike lookups, feeds need a tail as of a past offset, so a partition can have an index for each of several readers.
"""

import threading
import weakref
from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.base.forks import register_at_fork
from jjq.columns import compute as pc
from jjq.engine.snapshots import tail_index
from jjq.engine.snapshots.tail_index import TailIndex, scan
from jjq.scans.latest import Changes
from jjq.storage.context import Context

_PER_PARTITION = 4
_SEARCH_ROWS = 10  # a binary search for a key takes about as long as scanning this many
_SEARCH_FROM = 50_000  # a shorter run is scanned

type IndexName = tuple[str, int]  # topic ID and partition


class FeedIndexes:
    """The tail indexes of a store's change feeds. Thread-safe.

    As in `TailIndexes`, the partitions of one topic do not displace each other.
    """

    def __init__(self) -> None:
        self._indexes: dict[IndexName, list[TailIndex]] = {}  # least recently used first, at both levels
        self._mutex = threading.Lock()

    @property
    def size(self) -> int:
        with self._mutex:
            return sum(index.size for indexes in self._indexes.values() for index in indexes)

    def find_nearest(self, name: IndexName, basis: object, end: int) -> TailIndex | None:
        """The longest index that does not pass `end`."""
        with self._mutex:
            candidates = [index for index in self._indexes.get(name, ()) if index.basis == basis and index.end <= end]
        return max(candidates, key=lambda index: index.end, default=None)

    def max_index_bytes(self, name: IndexName) -> int:
        """The size of the largest index that `keep` accepts."""
        with self._mutex:
            used_bytes = sum(
                indexes[-1].size for key, indexes in self._indexes.items() if key[0] == name[0] and key != name
            )
        return tail_index.MAX_BYTES - used_bytes

    def keep(self, name: IndexName, index: TailIndex, replaced_index: TailIndex | None) -> None:
        """Caches `index` in place of `replaced_index` if it fits, and evicts old indexes to stay within the limit.

        Each partition of the same topic keeps its most recently used index.
        """
        if index.size > self.max_index_bytes(name):
            return
        with self._mutex:
            other_indexes = [old_index for old_index in self._indexes.pop(name, ()) if old_index is not replaced_index]
            self._indexes[name] = [*other_indexes, index][-_PER_PARTITION:]
            excess_bytes = (
                sum(cached_index.size for indexes in self._indexes.values() for cached_index in indexes)
                - tail_index.MAX_BYTES
            )
            for other_name, indexes in list(self._indexes.items()):
                while excess_bytes > 0 and len(indexes) > (1 if other_name[0] == name[0] else 0):
                    excess_bytes -= indexes.pop(0).size
                if not indexes:
                    del self._indexes[other_name]


_by_store: weakref.WeakKeyDictionary[Context, FeedIndexes] = weakref.WeakKeyDictionary()
register_at_fork(after_in_child=_by_store.clear)


def indexes_of(context: Context) -> FeedIndexes:
    return _by_store.setdefault(context, FeedIndexes())


def search(runs: Sequence[Changes], keys: pa.Array) -> Iterator[Changes]:
    """Yields the changes of `keys` in the sorted runs of an index.

    Long runs get a binary search. Short runs come last, and are scanned together so that the keys are hashed once.
    """
    low, high = (key.as_py() for key in pc.min_max(keys).values())
    runs = [run for run in runs if run[0][0].as_py() <= high and low <= run[0][-1].as_py()]
    long_runs = [run for run in runs if len(run[0]) >= _SEARCH_FROM + _SEARCH_ROWS * len(keys)]
    yield from (_binary_search(run, keys) for run in long_runs)
    if short_runs := runs[len(long_runs) :]:
        yield scan(tuple(map(pa.concat_arrays, zip(*short_runs, strict=True))), keys)


def _binary_search(run: Changes, keys: pa.Array) -> Changes:
    size = len(run[0])
    low = pa.repeat(pa.scalar(0, pa.int64()), len(keys))
    while size > 1:
        middle = pc.add(low, pa.scalar(size // 2, pa.int64()))
        low = pc.if_else(pc.less_equal(run[0].take(middle), keys), middle, low)
        size -= size // 2
    matching_rows = low.filter(pc.equal(run[0].take(low), keys))
    return tuple(column.take(matching_rows) for column in run)
