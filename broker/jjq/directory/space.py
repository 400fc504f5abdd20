"""Admits writes while their disk has room, and has space reclaimed before it refuses one.

The check comes before the write, so a refusal leaves no torn file, and the margin of `reserve.py` stays free.
"""

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from jjq.base.blocking import before_blocking
from jjq.base.threads import join_thread
from jjq.directory import layout, reserve
from jjq.errors import StoreError
from jjq.storage.space import PURPOSE, Reclaim, WritePurpose
from jjq.system import files

_UNCHECKED_BYTES = 16 << 20  # that a process writes to a disk with ample space before it measures again
_BUSY_STORE_BYTES = 64 << 20  # after writing this much, a process creates the reserve however large the disk is
_WAIT_S = 10.0  # how long a writer waits for space to be reclaimed


class _ReclaimThread(threading.Thread):
    """Reclaims space for a writer, which may hold a lock that the work needs."""

    def __init__(self, reclaim: Reclaim, has_room: Callable[[], bool], stop: threading.Event) -> None:
        super().__init__(target=reclaim, args=(self._check_room, stop), name="jjq-reclaim", daemon=True)
        self.found_room = False
        self._has_room = has_room

    def _check_room(self) -> bool:
        has_room = self._has_room()
        self.found_room |= has_room
        return has_room


class DiskSpace:
    """Implements `Space`. Thread-safe."""

    def __init__(self, root: Path, reserve_file: reserve.Reserve) -> None:
        self.reclaim: Reclaim | None = None
        self.reserve = reserve_file
        self._root = root
        self._hold_path = root / layout.SPACE_HOLD
        self._disks: dict[int | None, Disk] = {}  # by device, because directories may be links to other disks
        self.after_fork()

    def after_fork(self) -> None:
        self._mutex = threading.RLock()
        self._closing = threading.Event()
        self._reclaim_thread: _ReclaimThread | None = None

    def close(self) -> None:
        with self._mutex:
            self._closing.set()
            thread = self._reclaim_thread
        join_thread(thread)

    def disk_of(self, directory: Path) -> Disk:
        device = None
        with contextlib.suppress(OSError):  # the write reports it
            device = directory.stat().st_dev
        return self._disks.setdefault(device, Disk(self, directory))

    def _measure_disks(self) -> list[reserve.Room]:
        directories = [disk.last_directory for disk in list(self._disks.values())]
        return [reserve.measure(path) for path in (self._root, self._root / layout.TOPICS, *directories)]

    def is_short(self) -> bool:
        return any(room.is_short for room in self._measure_disks())

    def is_exhausted(self) -> bool:
        return any(room.for_records <= 0 for room in self._measure_disks())

    def is_full(self, directory: Path) -> bool:
        room = reserve.measure(directory)
        return room.for_records < room.margin

    def room_for_rewrite(self, directory: Path) -> int:
        room = reserve.measure(directory)
        return room.free - int(room.margin * WritePurpose.REWRITE.value)

    def remove_obsolete(self) -> None:
        stop = threading.Event()
        stop.set()
        if self.reclaim is not None:
            self.reclaim(lambda: False, stop)

    def hold_writers(self) -> None:
        with contextlib.suppress(OSError):  # the work may succeed without the hold
            self._hold_path.touch()

    def release_writers(self) -> None:
        with contextlib.suppress(OSError):
            self._hold_path.unlink()

    def is_held(self) -> bool:
        return os.access(self._hold_path, os.F_OK)

    def wait_for_room(self, has_room: Callable[[], bool]) -> bool:
        """Reclaim disk space in a background thread for a limited time, and return whether `has_room` became true.

        Reclaiming stops as soon as one write fits, and starts again if another writer takes that space.
        """
        before_blocking()
        deadline = time.monotonic() + _WAIT_S
        while thread := self._ensure_reclaiming(has_room):
            thread.join(deadline - time.monotonic())
            if has_room():
                return True
            if not thread.found_room or time.monotonic() >= deadline:
                break
        return False

    def _ensure_reclaiming(self, has_room: Callable[[], bool]) -> _ReclaimThread | None:
        """Return the running thread or a new one, or None if none can start."""
        with self._mutex:
            if self._closing.is_set() or self.reclaim is None:
                return None
            if self._reclaim_thread is None or not self._reclaim_thread.is_alive():
                thread = _ReclaimThread(self.reclaim, has_room, self._closing)
                try:
                    thread.start()
                except RuntimeError:  # the interpreter is exiting
                    return None
                self._reclaim_thread = thread
            return self._reclaim_thread


class Disk:
    """Admits this process's writes to one file system.

    Its counts are approximate, so threads share it without a lock.
    """

    def __init__(self, space: DiskSpace, directory: Path) -> None:
        self.last_directory = directory
        self._space = space
        self._written_bytes = 0
        self._unchecked_to = 0
        self._unchecked_until = 0.0

    def admit(self, directory: Path, size: int) -> None:
        """Raise StoreError unless `size` bytes of new records fit in a directory, after reclaiming space if needed.

        While the disk has ample room, most calls skip the measurement.
        """
        self._written_bytes += size
        if self._written_bytes < self._unchecked_to and time.monotonic() < self._unchecked_until:
            return
        self.last_directory = directory
        room = reserve.measure(directory)
        if room.free < reserve.AMPLE_BYTES or self._written_bytes > _BUSY_STORE_BYTES:
            self._space.reserve.fill_if_large(self._written_bytes)
        if room.free - size >= reserve.AMPLE_BYTES and not self._space.is_held():
            self._unchecked_to = self._written_bytes + _UNCHECKED_BYTES
            self._unchecked_until = time.monotonic() + reserve.RECHECK_S
            return
        # The purpose of the write decides which fraction of the safety margin it must leave free.
        reserved_bytes = int(room.margin * PURPOSE.get(WritePurpose.GROWTH).value)

        def has_room() -> bool:
            return size <= reserve.measure(directory).free - reserved_bytes and not self._space.is_held()

        if not has_room() and not self._space.wait_for_room(has_room):
            raise _disk_full_error(directory, reserved_bytes)


def admit_rewrite(directory: Path, size: int) -> None:
    """Raise StoreError unless `size` bytes fit for a file that replaces others. It may use most of the margin."""
    room = reserve.measure(directory)
    reserved_bytes = int(room.margin * PURPOSE.get(WritePurpose.REWRITE).value)
    if size > room.free - reserved_bytes:
        raise _disk_full_error(directory, reserved_bytes)


def _disk_full_error(directory: Path, reserved_bytes: int) -> StoreError:
    reason = f"{os.strerror(errno.ENOSPC)} (the last {reserved_bytes:,} bytes are kept for consumers and maintenance)"
    return files.to_store_error(OSError(errno.ENOSPC, reason), "write to", directory)
