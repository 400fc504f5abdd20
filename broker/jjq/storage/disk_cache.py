"""The cache's disk tier, which all stores of a process share.

It holds ranges fetched from chosen objects, which never change, and mapped files of decoded data. Each key has an
unnamed temporary file, so nothing outlives the process. A full or missing temporary directory never fails a read.
"""

import bisect
import errno
import logging
import os
import tempfile
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import BinaryIO, NamedTuple, Protocol

import pyarrow as pa

from jjq.base.environment import process_settings
from jjq.base.forks import register_at_fork
from jjq.format.codec import crc32c
from jjq.format.mapping import map_descriptor
from jjq.system import descriptors, files, platform

# The cache leaves this much free, or a quarter of a small disk. With less, a store on the same disk is low on space.
_FREE_BYTES = 1 << 30
_EXTENT_BYTES = 256 << 10  # an extent is read and verified as a unit
_PROTECTED_S = 60  # a file used this recently is not evicted; otherwise repeated scans over the limit always miss
_OFF_S = 600
_MAX_FILES = 4096  # a mapped file needs no descriptor, but the kernel limits mappings too
_log = logging.getLogger("jjq.topic")


class RemoteFile(Protocol):
    @property
    def key(self) -> str: ...

    def read(self, position: int, length: int) -> pa.Buffer: ...


class CacheRoom(NamedTuple):
    """Space for mapped files, and a sentence that tells a user how to get more."""

    bytes: int
    advice: str


class _CachedExtent(NamedTuple):
    start: int  # in the object
    end: int
    position: int  # in the temporary file
    crc: int


class _CacheFile:
    """The cached ranges of one object, or a mapped file. Its space is freed when the last reader has finished."""

    def __init__(self, *, is_mapped: bool = False) -> None:
        self.is_mapped = is_mapped
        self.on_drop: Callable[[], object] | None = None
        self.extents: list[_CachedExtent] = []  # sorted and disjoint
        self.fd = -1
        self.size = 0
        self.used_at = 0.0

    def find(self, start: int, end: int) -> tuple[list[_CachedExtent], list[tuple[int, int]]]:
        """The extents that overlap a range, and the gaps that they leave in it."""
        first_index = bisect.bisect_right(self.extents, start, key=lambda extent: extent.end)
        overlaps = self.extents[first_index : bisect.bisect_left(self.extents, end, key=lambda extent: extent.start)]
        gaps = zip(
            [start, *(extent.end for extent in overlaps)], [*(extent.start for extent in overlaps), end], strict=True
        )
        return overlaps, [(low, high) for low, high in gaps if low < high]

    def load(self, extents: list[_CachedExtent], start: int, end: int) -> list[pa.Buffer]:
        buffers = []
        for extent in extents:
            if extent.start < end and start < extent.end:
                data = files.pread(self.fd, extent.end - extent.start, extent.position)
                if crc32c(data) != extent.crc:
                    raise OSError(errno.EIO, "its bytes have changed")
                buffers.append(pa.py_buffer(data)[max(0, start - extent.start) : end - extent.start])
        return buffers

    def add(self, start: int, data: pa.Buffer) -> None:
        if self.fd < 0:
            file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
            self.fd = file.fileno()
            weakref.finalize(self, file.close)
        if _spare_bytes(self.fd) < 0:
            raise OSError(errno.ENOSPC, "the temporary directory is almost full")
        for low, high in self.find(start, start + len(data))[1]:
            for position in range(low, high, _EXTENT_BYTES):
                chunk = data[position - start : min(position + _EXTENT_BYTES, high) - start]
                files.pwrite(self.fd, chunk, self.size)
                bisect.insort(self.extents, _CachedExtent(position, position + len(chunk), self.size, crc32c(chunk)))
                self.size += len(chunk)


def _spare_bytes(fd: int) -> int:
    disk = os.fstatvfs(fd)
    return disk.f_bavail * disk.f_frsize - min(_FREE_BYTES, disk.f_blocks * disk.f_frsize // 4)


class DiskCache:
    """Caches fetched ranges and mapped files on disk, and evicts the least recently used. Thread-safe."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._mutex = threading.Lock()
        self._copies: OrderedDict[str, _CacheFile] = OrderedDict()  # by key, least recently used first
        self._limit = 0
        self._share = 1.0
        self._off_until = 0.0

    @property
    def bytes(self) -> int:
        return sum(copy.size for copy in list(self._copies.values()))

    @property
    def limit_bytes(self) -> int:
        return int(process_settings().disk_cache_bytes * self._share)

    def capacity(self) -> CacheRoom:
        """Returns the size that the cache can reach now, under the tightest of its limits."""
        no_room = CacheRoom(0, "The cache is off; check JJQ_DISK_CACHE_BYTES, and that TMPDIR is writable and not full")
        if not self.limit_bytes or time.monotonic() < self._off_until:
            return no_room
        try:
            with tempfile.TemporaryFile(buffering=0) as file:
                spare_bytes = _spare_bytes(file.fileno())
        except OSError as error:
            self._turn_off(error)
            return no_room
        used_bytes = self.bytes
        limits = [
            CacheRoom(self.limit_bytes, "Raise JJQ_DISK_CACHE_BYTES"),
            CacheRoom(max(0, used_bytes + spare_bytes), "Set TMPDIR to a directory with more free space"),
        ]
        address_bytes = platform.free_address_space()
        if address_bytes is not None:  # half stays free, so that mapped files leave room for allocations
            advice = "Raise spark.executor.pyspark.memory or `ulimit -v`, which count mapped files"
            limits.append(CacheRoom(max(0, used_bytes + address_bytes) // 2, advice))
        return min(limits)

    def room(self) -> CacheRoom:
        """Returns the space for new mapped files, including that of the idle files that they would evict."""
        capacity = self.capacity()
        idle_since = time.monotonic() - _PROTECTED_S
        with self._mutex:
            protected_bytes = sum(copy.size for copy in self._copies.values() if copy.used_at > idle_since)
        return CacheRoom(max(0, capacity.bytes - protected_bytes), capacity.advice)

    def set_share(self, share: float) -> None:
        """Limits this process to a fraction of the budget. Files beyond it are evicted once they are idle."""
        with self._mutex:
            self._share = share
            self._limit = self.limit_bytes
            self._make_room_locked(0)

    def admit(self, key: str) -> bool:
        """Caches an object's reads until it is dropped or evicted. Returns False if the cache is off or full."""
        with self._mutex:
            self._limit = self.limit_bytes
            if key not in self._copies:
                if not self._limit or time.monotonic() < self._off_until:
                    return False
                while sum(not copy.is_mapped for copy in self._copies.values()) >= descriptors.share_of_limit(8):
                    if not self._evict_locked():
                        return False
                self._copies[key] = _CacheFile()
            return self._use_locked(key) is not None

    def drop(self, key: str) -> None:
        with self._mutex:
            self._drop_locked(key)

    def touch(self, key: str) -> bool:
        """Protects a file from eviction for a while. Returns False if it has been dropped."""
        with self._mutex:
            return self._use_locked(key) is not None

    def put_mapped(
        self, key: str, size: int, write: Callable[[BinaryIO], object], on_drop: Callable[[], object] | None = None
    ) -> pa.Buffer | None:
        """Creates a cache file of about `size` bytes by calling `write`, and returns its memory mapping.

        Returns None if there is no room. The cache does not keep the mapping. When it drops the file, it calls
        `on_drop` under its lock, and the caller must then release the mapping.
        """
        copy = self._reserve(key, size)
        if copy is None:
            return None
        mapping = None
        try:
            mapping = _write_mapped(write)
        except OSError as error:
            self._turn_off(error)
        finally:
            is_cached = self._end_reservation(key, copy, mapping, on_drop)
        return mapping if is_cached else None

    def _reserve(self, key: str, size: int) -> _CacheFile | None:
        capacity = self.capacity()
        with self._mutex:
            self._drop_locked(key)
            self._limit = capacity.bytes
            if size >= self._limit or not self._make_room_locked(size):
                return None
            if len(self._copies) >= _MAX_FILES and not self._evict_locked():
                return None
            self._copies[key] = _CacheFile(is_mapped=True)
            self._copies[key].size = size
            return self._use_locked(key)

    def _end_reservation(
        self, key: str, copy: _CacheFile, mapping: pa.Buffer | None, on_drop: Callable[[], object] | None
    ) -> bool:
        """Replaces a reservation with the written file. Returns False if that is missing, dropped or too large."""
        with self._mutex:
            if self._copies.get(key) is not copy:
                return False
            del self._copies[key]
            if mapping is None or not self._make_room_locked(len(mapping)):
                return False
            copy.size = len(mapping)
            copy.on_drop = on_drop
            copy.used_at = time.monotonic()
            self._copies[key] = copy
            return True

    def read(self, file: RemoteFile, position: int, length: int) -> pa.Buffer:
        """Reads a byte range through the cache. One request fetches from the first uncached byte to the last."""
        end = position + length
        with self._mutex:
            copy = self._use_locked(file.key)
            extents, gaps = ([], []) if copy is None else copy.find(position, end)
        if copy is None:
            return file.read(position, length)
        low, high = (gaps[0][0], gaps[-1][1]) if gaps else (end, end)
        try:
            prefix = copy.load(extents, position, low)
            suffix = copy.load(extents, high, end) if gaps else []
        except OSError as error:
            self._turn_off(error)
            return file.read(position, length)
        downloads = [file.read(low, high - low)] if gaps else []
        for data in downloads:
            self._store_range(file.key, copy, low, data)
        return pa.py_buffer(b"".join([*prefix, *downloads, *suffix])) if prefix or suffix or not gaps else downloads[0]

    def _make_room_locked(self, size: int) -> bool:
        while self.bytes + size > self._limit:
            if not self._evict_locked():
                return False
        return True

    def _store_range(self, key: str, copy: _CacheFile, position: int, data: pa.Buffer) -> None:
        try:
            with self._mutex:
                if self._make_room_locked(len(data)) and self._copies.get(key) is copy:
                    copy.add(position, data)
        except OSError as error:
            self._turn_off(error)

    def _use_locked(self, key: str) -> _CacheFile | None:
        if (copy := self._copies.get(key)) is not None:
            copy.used_at = time.monotonic()
            self._copies.move_to_end(key)
        return copy

    def _evict_locked(self) -> bool:
        oldest_copy = next(iter(self._copies.values()), None)
        if oldest_copy is None or time.monotonic() - oldest_copy.used_at < _PROTECTED_S:
            return False
        self._drop_locked(next(iter(self._copies)))
        return True

    def _drop_locked(self, key: str) -> None:
        copy = self._copies.pop(key, None)
        if copy is not None and copy.on_drop is not None:
            copy.on_drop()

    def _turn_off(self, error: OSError) -> None:
        with self._mutex:
            for key in list(self._copies):
                self._drop_locked(key)
            self._off_until = time.monotonic() + _OFF_S
        _log.warning("the disk cache is off for %d minutes: %s", _OFF_S // 60, str(error))


def _write_mapped(write: Callable[[BinaryIO], object]) -> pa.Buffer:
    with tempfile.TemporaryFile() as file:
        write(file)
        file.flush()
        return map_descriptor(file.fileno())


DISK = DiskCache()
register_at_fork(after_in_child=DISK.reset)
