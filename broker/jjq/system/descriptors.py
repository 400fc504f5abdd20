"""Process-wide limits on the files that stay open between operations.

All stores in a process share these pools. Together they use at most half of the soft limit on open files, plus the
files that threads are using at the moment.
"""

import os
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from pathlib import Path
from typing import Any, Protocol

from jjq.base.forks import register_at_fork
from jjq.system import platform

_MAX_LIMIT = 20_480  # a higher limit does not enlarge the pools
_RESERVED_FILES = 32  # about what an idle broker has open: its catalog, pipes, listeners and event loops
_MAX_GROUP = 128  # partitions that one thread works on at once

_group_sizes: dict[int, int] = {}  # by thread
register_at_fork(after_in_child=_group_sizes.clear)


def share_of_limit(divisor: int) -> int:
    """The unreserved part of the current limit on open files, divided by `divisor`, and at least 1."""
    usable_files = min(platform.open_file_limit() - _RESERVED_FILES, _MAX_LIMIT)
    return max(1, usable_files // divisor)


def run_in_groups[Item](partitions: Sequence[Item], action: Callable[[Sequence[Item]], object]) -> None:
    """Call `action` for consecutive groups of partitions.

    Groups are sized so that those of all threads together fit in `WRITERS`, the pool of open files for writing.
    """
    thread = threading.get_ident()
    start = 0
    try:
        while start < len(partitions):
            _group_sizes[thread] = 0
            free_slots = share_of_limit(16) - sum(_group_sizes.copy().values())
            size = _group_sizes[thread] = max(1, min(free_slots, _MAX_GROUP, len(partitions) - start))
            action(partitions[start : start + size])
            start += size
    finally:
        _group_sizes.pop(thread, None)


class FileOwner(Protocol):
    def release_files(self, key: Any, /) -> bool:
        """Close the files registered under `key`, or return False if they are in use. Never waits for their user."""

    def open_path(self, key: Any, /) -> Path | None:
        """The data file that is open under `key`, if any."""


class FilePool:
    """Closes the files that were opened longest ago when there are too many.

    Eviction ignores use, so using an open file costs nothing here. The pool needs no lock, which keeps it safe across
    forks and interrupts: each step is one dictionary operation, and releasing files twice is harmless.
    """

    def __init__(self, divisor: int) -> None:
        self._divisor = divisor
        self._owners: OrderedDict[tuple[int, Hashable], weakref.ref[FileOwner]] = OrderedDict()

    def add(self, owner: FileOwner, key: Hashable = None) -> None:
        """Register open files, evicting others to make room."""
        self.remove(owner, key)
        capacity = share_of_limit(self._divisor)
        for _ in range(len(self._owners)):
            if len(self._owners) < capacity:
                break
            try:
                pool_key, reference = self._owners.popitem(last=False)
            except KeyError:  # other threads emptied the pool
                break
            oldest_owner = reference()
            if oldest_owner is not None and not oldest_owner.release_files(pool_key[1]):
                self._owners[pool_key] = reference
        self._owners[id(owner), key] = weakref.ref(owner)

    def remove(self, owner: FileOwner, key: Hashable = None) -> None:
        """Unregister files that their owner is about to close."""
        self._owners.pop((id(owner), key), None)

    def release_removed(self) -> None:
        """Close the files that have been removed, because they take disk space for as long as they are open."""
        for pool_key in list(self._owners):
            reference = self._owners.get(pool_key)
            owner = reference() if reference else None
            if owner is None:
                continue
            _, key = pool_key
            path = owner.open_path(key)
            if path and not os.path.exists(path):  # best effort: a closed file is reopened when it is needed
                owner.release_files(key)


WRITERS = FilePool(16)  # up to four descriptors each: lock, data, index and `waiting`
READERS = FilePool(8)  # two descriptors each: data and index
