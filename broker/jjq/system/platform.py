"""Every call that differs between operating systems.

Linux has fast paths: byte locks owned by the open file, inotify, early writeback and procfs. Other systems take the
portable path, which needs only POSIX and flock, plus F_FULLFSYNC and sysctl where they exist.
"""

import contextlib
import errno
import functools
import os
import re
import struct
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
lazy import ctypes

from jjq.system.posix import F_UNLCK, F_WRLCK, fcntl, require, resource

LINUX = sys.platform.startswith("linux")

# macOS also defines F_OFD_*, but with another `struct flock`, so byte locks are used on Linux only.
BYTE_LOCKS = LINUX and hasattr(fcntl, "F_OFD_SETLKW")
LOCK_WAIT, LOCK_TRY, _LOCK_QUERY = (getattr(fcntl, f"F_OFD_{name}", 0) for name in ("SETLKW", "SETLK", "GETLK"))
_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid

_F_FULLFSYNC: int = getattr(fcntl, "F_FULLFSYNC", 0)
FLUSHES_SEPARATELY = bool(_F_FULLFSYNC)  # fsync only hands the data to the drive, and one `sync` flushes all of it
_UNSUPPORTED = (errno.ENOSYS, errno.EINVAL, errno.ENOTSUP, errno.ENOTTY)
_SYNC_FILE_RANGE_WRITE = 2
_M_ARENA_MAX = -8


@functools.cache
def _libc() -> Any:
    return ctypes.CDLL(None, use_errno=True)


def sync(fd: int) -> None:
    """Makes a file or directory durable. On macOS, fsync alone leaves the data in the drive's cache."""
    if _F_FULLFSYNC:
        try:
            fcntl.fcntl(fd, _F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # a second sync would hide an I/O error
                raise
    os.fsync(fd)


sync_data: Callable[[int], None] = getattr(os, "fdatasync", sync) if LINUX else sync


def start_writeback(fd: int, position: int, length: int) -> None:
    """Starts writing a range to disk without waiting. Does nothing where the system or a sandbox does not allow it."""
    call = getattr(_libc(), "sync_file_range", None) if LINUX else None
    if call is not None and call(fd, ctypes.c_int64(position), ctypes.c_int64(length), _SYNC_FILE_RANGE_WRITE):
        code = ctypes.get_errno()
        if code not in (*_UNSUPPORTED, errno.ESPIPE, errno.EPERM):
            raise OSError(code, os.strerror(code))


def byte_lock(start: int, kind: int = F_WRLCK, length: int = 1) -> bytes:
    """The argument of `LOCK_WAIT` and `LOCK_TRY` for a byte range. Needs `BYTE_LOCKS`."""
    return _FLOCK.pack(kind, os.SEEK_SET, start, length, 0)


def byte_is_locked(fd: int, start: int) -> bool:
    """Whether another open file holds the lock on this byte. Needs `BYTE_LOCKS`."""
    return bool(_FLOCK.unpack(fcntl.fcntl(fd, _LOCK_QUERY, byte_lock(start)))[0] != F_UNLCK)


def boot_id() -> str:
    """Identifies this boot of this machine. A reboot or power loss changes it; sleep does not."""
    if LINUX:
        with contextlib.suppress(FileNotFoundError, PermissionError):
            return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    if session := _sysctl(b"kern.bootsessionuuid"):
        return session.decode("ascii").lower()
    # Fall back to the boot time, computed from a clock that includes sleep. Setting the wall clock changes the result,
    # which causes a needless recovery.
    uptime = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return f"{uuid.getnode():012x}-{int(time.time() - uptime)}"


def _sysctl(name: bytes) -> bytes:
    """A text value from the kernel of macOS or BSD; empty if there is none."""
    call = getattr(_libc(), "sysctlbyname", None)
    value = ctypes.create_string_buffer(256)
    size = ctypes.c_size_t(len(value))
    return b"" if call is None or call(name, value, ctypes.byref(size), None, ctypes.c_size_t(0)) else value.value


def descriptor_link(fd: int) -> str:
    """The link that `linked_paths` follows to an open file."""
    return f"/proc/self/fd/{fd}"


def linked_paths(links: tuple[str, ...]) -> tuple[str, ...] | None:
    """Returns the current paths of open files from their `descriptor_link`s, or None if the system cannot tell.

    A path changes when its file is moved or removed. For a writer, this check is cheaper than stat: from Linux 6.13 on,
    a stat gives the next write a fresh timestamp, which makes that write's sync take 50% longer.
    """
    try:
        return tuple(map(os.readlink, links)) if LINUX else None
    except OSError:
        return None


def free_address_space() -> int | None:
    """The bytes that this process may still map or allocate under RLIMIT_AS, or None if no limit is known."""
    if not LINUX:
        return None
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    if limit_bytes == resource.RLIM_INFINITY:
        return None
    try:
        used_pages = int(Path("/proc/self/statm").read_bytes().split()[0])
    except OSError:
        return None
    return int(limit_bytes - used_pages * resource.getpagesize())


def open_descriptors() -> list[int]:
    """The file descriptors of this process; empty if the system does not list them."""
    try:
        return [int(name) for name in os.listdir("/proc/self/fd" if LINUX else "/dev/fd")]
    except FileNotFoundError:
        return []


def processes_using(path: Path) -> dict[int, str]:
    """Returns the names of the visible processes that have a file open, by process ID.

    One descriptor of this process is taken to be the caller's own, and does not count.
    """
    name = os.path.realpath(path)
    names_by_pid = {}
    for process in Path("/proc").glob("[0-9]*") if LINUX else ():  # best effort: only for a message
        with contextlib.suppress(OSError):
            link_count = sum(linked_paths((link.path,)) == (name,) for link in os.scandir(process / "fd"))
            is_this_process = int(process.name) == os.getpid()
            if link_count > is_this_process:
                command = (process / "comm").read_text(encoding="utf-8", errors="replace")
                names_by_pid[int(process.name)] = command.strip()
    return dict(sorted(names_by_pid.items()))


def file_system(path: Path) -> str:
    """The kernel's name for the type of file system that holds a path; empty if unknown."""
    try:
        mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="surrogateescape") if LINUX else ""
    except OSError:
        return ""
    return file_system_at(str(path.resolve()), mounts)


def file_system_at(path: str, mounts: str) -> str:
    """Returns the file system type of the longest mount point in the mount table `mounts` that contains `path`."""
    best_mount = ""
    best_type = ""
    for line in mounts.splitlines():
        _, mount, type_name, *_ = line.split(" ")
        # The kernel writes special characters, such as spaces, as octal escapes.
        mount = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), mount)
        contains_path = path == mount or path.startswith(mount.rstrip("/") + "/")
        if contains_path and len(mount) >= len(best_mount):
            best_mount = mount
            best_type = type_name
    return best_type


def open_file_limit() -> int:
    """How many files this process may have open."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft_limit == resource.RLIM_INFINITY else soft_limit


def raise_open_file_limit(target_limit: int) -> int:
    """Raises the soft limit on open files towards `target_limit`, and returns the resulting limit."""
    require()
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard_limit != resource.RLIM_INFINITY:
        target_limit = min(target_limit, hard_limit)
    while target_limit > open_file_limit():
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (target_limit, hard_limit))
        except ValueError, OSError:  # macOS can report no hard limit and still refuse a large value
            target_limit //= 2
    return open_file_limit()


def limit_malloc_arenas(count: int) -> None:
    """Caps glibc's per-thread heaps, each of which would keep the memory of its largest allocations."""
    if LINUX and hasattr(_libc(), "mallopt"):
        _libc().mallopt(_M_ARENA_MAX, count)


class Inotify:
    """Linux's notification of file writes. Raises OSError where it is unavailable.

    `fd` becomes readable when there are events, and `interrupt_fd` after `interrupt`.
    """

    _MODIFY = 0x0002
    OVERFLOW = 0x4000
    REMOVED = 0x8000
    MAX_EVENTS = 256
    _EVENT = struct.Struct("iIII")  # watch, mask, cookie, length of the name

    def __init__(self) -> None:
        self.fd: int = _libc().inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK) if LINUX else -1
        if self.fd < 0:
            raise OSError("inotify is unavailable")
        try:
            self.interrupt_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        except OSError:
            os.close(self.fd)
            raise

    def add(self, path: Path) -> int:
        """Returns the number of the watch, or -1 if the file is gone or the kernel has no watches left."""
        return int(_libc().inotify_add_watch(self.fd, os.fsencode(path), self._MODIFY))

    def remove(self, watch: int) -> None:
        _libc().inotify_rm_watch(self.fd, watch)

    def events(self) -> Iterator[tuple[int, int]]:
        """Up to MAX_EVENTS pending events, as (watch, mask). Does not wait."""
        try:
            data = os.read(self.fd, self.MAX_EVENTS * self._EVENT.size)
        except BlockingIOError:
            return
        position = 0
        while position < len(data):
            watch, mask, _, length = self._EVENT.unpack_from(data, position)
            position += self._EVENT.size + length
            yield watch, mask

    def interrupt(self) -> None:
        os.eventfd_write(self.interrupt_fd, 1)

    def clear_interrupt(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self.interrupt_fd)
