"""Counts the lookups in one table, to decide whether a copy would pay and which columns it needs.

A copy costs about one scan. It is *earned* once the lookups without it have decoded as many rows as the table has, so
never by the time of the first lookup. The counts then start again.
"""

import threading
from collections import Counter
from collections.abc import Collection

MIN_KEYS = 64  # fewer keys never earn a copy, and a lookup of fewer never waits for one
_COLUMN_SHARE = 0.1  # a column is copied if lookups asked for it with this share of their keys
_MAX_BACKOFF = 64


class CopyDemand:
    """The lookups since a copy was last earned. Thread-safe."""

    def __init__(self) -> None:
        self.table_rows = 0  # an estimate, which the owner updates
        self._key_count = 0  # hits and misses
        self._keys_by_column = Counter[str]()
        self._missed_keys = 0
        self._decoded_rows = 0
        self._rows_per_missed_key = 0.0
        self._backoff = 1  # multiplies the work that earns a copy, after failures
        self._mutex = threading.Lock()

    def count_keys(self, key_count: int, names: Collection[str]) -> None:
        """Counts the keys and columns of a lookup, whether or not a copy answered it."""
        with self._mutex:
            self._key_count += key_count
            for name in names:
                self._keys_by_column[name] += key_count

    def count_misses(self, key_count: int, decoded_rows: int) -> None:
        with self._mutex:
            self._missed_keys += key_count
            self._decoded_rows += decoded_rows
            self._rows_per_missed_key = self._decoded_rows / max(1, self._missed_keys)

    def has_earned_copy(self) -> bool:
        return self._missed_keys >= MIN_KEYS * self._backoff and self._decoded_rows >= self.table_rows * self._backoff

    def is_costly(self, key_count: int) -> bool:
        """Whether a lookup without a copy would decode a quarter of the table, judging by the earlier ones."""
        return key_count >= MIN_KEYS and 4 * key_count * self._rows_per_missed_key >= self.table_rows

    def frequent_columns(self) -> frozenset[str]:
        """Returns the columns to copy. Those of rare lookups are left out, or the copy might outgrow the cache."""
        with self._mutex:
            min_count = _COLUMN_SHARE * self._key_count
            return frozenset(name for name, count in self._keys_by_column.items() if count >= min_count)

    def restart(self, *, has_failed: bool) -> None:
        """Clears the counts. After a failed build, the next copy takes longer to earn."""
        with self._mutex:
            self._backoff = min(4 * self._backoff, _MAX_BACKOFF) if has_failed else 1
            self._key_count = 0
            self._keys_by_column.clear()
            self._missed_keys = 0
            self._decoded_rows = 0
