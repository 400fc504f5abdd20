"""A process-wide cache of byte ranges of segments in object storage. Only a broker of a shared store turns it on.

Objects never change, so entries need no invalidation. Readers verify cached bytes just as they do fetched ones.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable

import pyarrow as pa

from jjq.storage.bucket.object_store import ObjectFile
from jjq.storage.disk_cache import DISK


class RangeCache:
    """Evicts the least recently used ranges. Thread-safe."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._ranges: OrderedDict[tuple[str, int, int], pa.Buffer] = OrderedDict()
        self.configure(0)

    def configure(self, budget_bytes: int, admits: Callable[[str], bool] = bool) -> None:
        """Empties the cache. From now on it keeps ranges of the segments whose ID `admits` accepts."""
        with self._mutex:
            self.budget = budget_bytes
            self._admits = admits
            self.bytes = 0
            self._ranges.clear()

    def read(self, segment_id: str, file: ObjectFile, position: int, length: int) -> pa.Buffer:
        if length >= self.budget:
            return DISK.read(file, position, length)
        key = file.key, position, length
        with self._mutex:
            if key in self._ranges:
                self._ranges.move_to_end(key)
                return self._ranges[key]
        data = DISK.read(file, position, length)
        with self._mutex:
            if key not in self._ranges and self._admits(segment_id):
                self._ranges[key] = data
                self.bytes += length
                while self.bytes > self.budget:
                    self.bytes -= len(self._ranges.popitem(last=False)[1])
        return data

    def forget(self, file: ObjectFile) -> None:
        """Drops an object's ranges after a failed checksum."""
        with self._mutex:
            for key in [range_key for range_key in self._ranges if range_key[0] == file.key]:
                self.bytes -= len(self._ranges.pop(key))


CACHE = RangeCache()
