"""Large messages whose checksum this process has verified recently.

A message has one checksum, however large it is. Consumers read about a megabyte at a time, so verifying the message for
every read would be quadratic in its size. The cache is per process because file readers do not outlive a read.
"""

import time
from pathlib import Path

from jjq.format.codec import IndexEntry

# Entries expire because the kernel may drop the verified pages and read them from disk again.
_VALID_S = 10.0
_MAX_ENTRIES = 8192

# Each access is a single dict operation, so neither threads nor forks need a lock.
_expiry: dict[tuple[Path, IndexEntry], float] = {}


def is_recent(path: Path, entry: IndexEntry) -> bool:
    return time.monotonic() < _expiry.get((path, entry), 0.0)


def remember(path: Path, entry: IndexEntry) -> None:
    if len(_expiry) >= _MAX_ENTRIES:
        _expiry.clear()
    _expiry[path, entry] = time.monotonic() + _VALID_S


def forget(path: Path, entry: IndexEntry) -> None:
    _expiry.pop((path, entry), None)
