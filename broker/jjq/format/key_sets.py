"""Compares keys that need not fit in memory. Few keys never reach the disk; many are spilled by their hashes."""

from collections.abc import Iterable, Iterator

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.format import spill
from jjq.format.spill import Spill, group_by_hash, group_into_tables

KEY = "_key"
_KEYS = pa.schema({KEY: pa.binary()})
_DISTINCT_KEYS = 1 << 14


class KeyGroups(Spill):
    """Rows with a binary column `_key`, grouped so that equal keys meet. It can be read several times."""

    def __init__(self, schema: pa.Schema = _KEYS) -> None:
        super().__init__(lambda rows: group_by_hash(rows[KEY]))
        self._row_schema = schema

    def tables(self) -> Iterator[pa.Table]:
        """Yield all rows. Those of one key are in one table."""
        for (batches,) in self.read_groups():
            yield pa.Table.from_batches(batches, self._row_schema)

    def pair_with(self, other_batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield pairs of tables for a join by key: some of these rows, and some rows of `other_batches`.

        Each row of `other_batches` is in one pair, whose first table has all matches of its key. Those rows keep their
        order unless this object has spilled to disk.
        """
        if not self.is_on_disk:
            (own_rows,) = self.tables()
            # Each comparison hashes the own rows again, so the other tables are large.
            for other_rows in group_into_tables(other_batches, 2 * spill.BUFFER_BYTES):
                yield own_rows, other_rows
            return
        others = KeyGroups()
        for batch in other_batches:
            others.add(batch)
        for own_batches, batches in self.read_groups(others):
            if other_list := list(batches):
                yield pa.Table.from_batches(own_batches, self._row_schema), pa.Table.from_batches(other_list)


class KeySet(KeyGroups):
    """A set of record keys."""

    def __init__(self, chunks: Iterable[pa.Array] = ()) -> None:
        super().__init__()
        self.added_count = 0  # an upper bound of the distinct keys
        for keys in chunks:
            self.add_keys(keys)

    def add_keys(self, keys: pa.Array | pa.ChunkedArray) -> None:
        # Repeats are dropped so that a frequent key cannot fill its group. Small hash tables stay in the cache.
        for start in range(0, len(keys), _DISTINCT_KEYS):
            distinct_keys = keys.slice(start, _DISTINCT_KEYS).unique().cast(pa.binary())
            self.added_count += len(distinct_keys)
            self.add(pa.record_batch([distinct_keys], _KEYS))

    def __iter__(self) -> Iterator[pa.Array]:
        """Yield each key once."""
        return (rows[KEY].unique() for rows in self.tables())

    def select(self, batches: Iterable[pa.RecordBatch], *, is_member: bool = True) -> Iterator[pa.RecordBatch]:
        """Yield the rows whose `_key` is in the set, or those whose key is not."""
        for keys, rows in self.pair_with(batches):
            is_in_set = pc.is_in(rows[KEY], keys[KEY].combine_chunks())
            yield from filter(len, rows.filter(is_in_set if is_member else pc.invert(is_in_set)).to_batches())

    def without(self, other_keys: KeySet) -> KeySet:
        if not self.added_count or not other_keys.added_count:
            return self
        own_batches = (pa.record_batch([keys], _KEYS) for keys in self)
        return KeySet(rows[KEY] for rows in other_keys.select(own_batches, is_member=False))


class KeyIndex:
    """Looks up a few keys in a set of any size, quickly enough to do so under a lock.

    Each group of a set on disk is sorted into a mapped file, so that a lookup is a binary search.
    """

    def __init__(self, keys: KeySet) -> None:
        self._keys = None if keys.is_on_disk else next(iter(keys))
        self._sorted_groups = {}
        if keys.is_on_disk:
            self._sorted_groups = keys.map_groups(lambda rows: pa.record_batch([rows[KEY].unique().sort()], _KEYS))

    def find_any(self, keys: pa.Array) -> bytes | None:
        """Return one of these keys that is in the set, or None."""
        if self._keys is not None:
            fewer_keys, more_keys = sorted((keys, self._keys), key=len)
            return _first(more_keys.filter(pc.is_in(more_keys, fewer_keys)))
        for group, rows in spill.split_into_groups(pa.record_batch([keys], _KEYS), group_by_hash(keys)):
            if group in self._sorted_groups:
                sorted_keys = self._sorted_groups[group][KEY]
                candidates = rows[KEY].filter(pc.less_equal(rows[KEY], sorted_keys[-1]))
                next_keys = sorted_keys.take(pc.search_sorted(sorted_keys, candidates))
                if (key := _first(candidates.filter(pc.equal(candidates, next_keys)))) is not None:
                    return key
        return None


def find_repeated_key(chunks: Iterable[pa.Array]) -> bytes | None:
    """Return a key that occurs twice in some binary arrays without nulls, or None."""
    groups = KeyGroups()
    for keys in chunks:
        if (key := _find_repeat(keys)) is not None:  # so that a frequent key cannot fill its group
            return key
        groups.add(pa.record_batch([keys], _KEYS))
    for rows in groups.tables():
        if (key := _find_repeat(rows[KEY])) is not None:
            return key
    return None


def _find_repeat(keys: pa.Array | pa.ChunkedArray) -> bytes | None:
    values, counts = keys.value_counts().flatten()
    return _first(values.filter(pc.greater(counts, 1)))


def _first(keys: pa.Array) -> bytes | None:
    return bytes(keys[0].as_py()) if len(keys) else None
