"""Adds up the work of a lookup in snapshots and tails, which a copy of the table would have saved."""

import threading
from collections.abc import Iterable

from jjq.model import Slice

# The fixed costs of some steps, as the number of rows that can be copied in about the same time.
KEY_ROWS = 16  # searching the indexes for a key
CACHED_BATCH_ROWS = 256  # taking rows from a batch that is already decoded
SLICE_ROWS = 1024  # starting a read of the log


class LookupCost:
    """A count of decoded rows. Thread-safe."""

    def __init__(self) -> None:
        self.rows = 0
        self._mutex = threading.Lock()

    def add(self, rows: int) -> None:
        with self._mutex:
            self.rows += rows

    def add_slices(self, slices: Iterable[Slice]) -> None:
        self.add(sum(SLICE_ROWS + log_slice.end - log_slice.start for log_slice in slices))
