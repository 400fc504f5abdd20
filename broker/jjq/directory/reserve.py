"""The space that keeps a store working on a full disk.

Writers leave a *margin* free, in which maintenance rewrites files. Other programs do not respect that margin, so a
*reserve file* also holds some space, and shrinks whenever the catalog would otherwise have none.
"""

import contextlib
import os
import sys
import time
from pathlib import Path
from typing import NamedTuple

from jjq.directory import layout

AMPLE_BYTES = 1 << 30
RECHECK_S = 0.1  # how long a measurement of ample space is trusted
_MARGIN_BYTES = 96 << 20  # enough to seal a segment of the default size that does not shrink
_RESERVE_BYTES = 8 << 20
_RELEASES = 4  # the reserve is given up in parts, because another program may take what is released


class Room(NamedTuple):
    """A measurement of a file system, in bytes."""

    free: int
    total: int

    @property
    def margin(self) -> int:
        return min(_MARGIN_BYTES, self.total // 16)

    @property
    def reserve(self) -> int:
        return min(_RESERVE_BYTES, self.total // 8)

    @property
    def for_records(self) -> int:
        return self.free - self.margin

    @property
    def is_short(self) -> bool:
        return self.free < min(AMPLE_BYTES, self.total // 4)


_UNLIMITED = Room(sys.maxsize, sys.maxsize)


def measure(path: Path) -> Room:
    """Measure the file system of a path. One that gives no answer counts as unlimited, so that the write decides."""
    try:
        status = os.statvfs(path)
    except OSError:
        return _UNLIMITED
    if not status.f_blocks:
        return _UNLIMITED
    return Room(status.f_bavail * status.f_frsize, status.f_blocks * status.f_frsize)


def _count_bytes(root: Path, limit: int) -> int:
    """Return the space that a store's files take. The count stops once it reaches `limit`."""
    total_bytes = 0
    for directory, _, names in os.walk(root):  # best effort: only an estimate
        for name in names:
            with contextlib.suppress(OSError):
                total_bytes += os.stat(os.path.join(directory, name)).st_blocks * 512
            if total_bytes >= limit:
                return total_bytes
    return total_bytes


class Reserve:
    """A store's reserve file. It has no contents, so it needs no lock or sync, and errors are ignored."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._path = root / layout.RESERVE
        self._ample_until = 0.0
        self._stored_bytes: int | None = None  # at this process's first check

    def _size(self) -> int:
        try:
            return self._path.stat().st_size
        except OSError:
            return 0

    def fill_if_large(self, written_bytes: int) -> None:
        """Call `fill`, unless the file would be larger than the store.

        `written_bytes` counts this process's records.
        """
        if self._stored_bytes is None:
            self._stored_bytes = _count_bytes(self._root, _RESERVE_BYTES)
        if self._stored_bytes + written_bytes >= measure(self._root).reserve:
            self.fill()

    def fill(self) -> None:
        """Allocate the reserve file at its full size, if the disk has room."""
        room = measure(self._root)
        missing_bytes = room.reserve - self._size()
        if not 0 < missing_bytes <= room.for_records:
            return
        with contextlib.suppress(OSError), self._path.open("wb") as file:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(file.fileno(), 0, room.reserve)
            else:
                file.write(os.urandom(room.reserve))  # the file system might compress zeros

    def make_room(self) -> bool:
        """Shrink the reserve file if a small write might not fit. Return whether the disk is nearly full."""
        if time.monotonic() < self._ample_until:
            return False
        room = measure(self._root)
        if room.free >= AMPLE_BYTES:
            self._ample_until = time.monotonic() + RECHECK_S
        release_bytes = room.reserve // _RELEASES
        if room.free < release_bytes:
            with contextlib.suppress(OSError):
                os.truncate(self._path, max(0, self._size() - release_bytes))
        return room.free < room.reserve
