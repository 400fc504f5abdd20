"""File operations and file locks.

All durable state goes through this module, so tests can inject failures and simulate power loss. Functions raise
OSError, which `translate_errors` converts to StoreError.
"""

import contextlib
import errno
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from jjq.base import filesystem
from jjq.errors import StoreError
from jjq.system import platform
from jjq.system.posix import AVAILABLE, F_UNLCK, fcntl

FULL_DISK_ADVICE = "; free some space and try again (docs/guides/operations.md, a full disk)"
STORE_GONE = "was removed or moved away while it was open; put it back, and open it again"
_ADVICE = {
    errno.ENOSPC: FULL_DISK_ADVICE,
    errno.EDQUOT: FULL_DISK_ADVICE,
    errno.EMFILE: "; close unused stores, subscribers or connections, or raise `ulimit -n`",
    errno.EACCES: "; grant this user permission, or run as the store's owner",
    errno.EPERM: "; grant this user permission, or run as the store's owner",
    errno.EISDIR: "; expected a file but found a directory: run `jjq repair`, which moves it to quarantine",
    errno.ENOTDIR: "; expected a directory but found a file: move it, or use another path",
    errno.ESPIPE: "; not a regular file: run `jjq repair`, which moves it to quarantine",
}
_IOV_MAX = 512  # POSIX promises 16, Linux and macOS take 1024


def _open_descriptor(path: str | Path, flags: int) -> int:
    """Open a file without leaking it on an interrupt.

    Signal handlers run as soon as a call returns, so one call both opens and records the descriptor. A leaked
    descriptor would keep a deleted file's disk space.
    """
    opened_fds: list[int] = []
    try:
        opened_fds.extend(map(os.open, (path,), (flags | os.O_CLOEXEC,), (0o666,), strict=False))
    except BaseException:
        for fd in opened_fds:
            os.close(fd)
        raise
    return opened_fds[0]


def create(path: Path) -> int:
    """Create a file and open it for reading and writing. Raises FileExistsError if the name is taken."""
    return _open_descriptor(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)


def open_rw(path: Path) -> int:
    return _open_descriptor(path, os.O_RDWR)


def open_ro(path: Path | str) -> int:
    # O_NONBLOCK makes a pipe at this path fail on the first read instead of blocking.
    return _open_descriptor(path, os.O_RDONLY | os.O_NONBLOCK)


def open_lock(path: Path, read_only: bool = False) -> int:
    """Open a lock file, creating it unless `read_only`. flock needs no write permission."""
    if read_only:
        return open_ro(path)
    return _open_descriptor(path, os.O_RDWR | os.O_CREAT)


def close(fd: int) -> None:
    os.close(fd)


def size(fd: int) -> int:
    return os.lseek(fd, 0, os.SEEK_END)  # cheaper than fstat, and nothing uses the file position


def identity(fd: int) -> tuple[int, int]:
    """The device and inode, which are unique while the file is open."""
    status = os.fstat(fd)
    return status.st_dev, status.st_ino


def is_named(file: tuple[int, int], path: str | Path) -> bool:
    """Whether a path still refers to the file with this identity."""
    try:
        status = os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    return (status.st_dev, status.st_ino) == file


def peek(fd: int, length: int, position: int) -> bytes:
    """Read up to `length` bytes with a single system call."""
    return os.pread(fd, length, position)


def pread(fd: int, length: int, position: int) -> bytes:
    """Read exactly `length` bytes, or fewer at the end of the file."""
    data = os.pread(fd, length, position)
    while len(data) < length:
        chunk = os.pread(fd, length - len(data), position + len(data))
        if not chunk:
            break
        data += chunk
    return data


def read(path: Path) -> bytes:
    """All bytes of a small file."""
    fd = open_ro(path)
    try:
        return pread(fd, os.fstat(fd).st_size, 0)  # `size` can be huge for a directory
    finally:
        close(fd)


def pwrite(fd: int, data: Any, position: int, min_bytes: int | None = None) -> int:
    """Write at `position`, continuing after short writes, and return the number of bytes written.

    If `min_bytes` is given, a short write of at least that many bytes is accepted.
    """
    written_bytes = os.pwrite(fd, data, position)
    if written_bytes != len(data) and (min_bytes is None or written_bytes < min_bytes):
        view = memoryview(data).cast("B")[:min_bytes]
        _write_rest(fd, view, position, written_bytes)
        written_bytes = len(view)
    return written_bytes


def _write_rest(fd: int, view: memoryview, position: int, written_bytes: int) -> None:
    while written_bytes < len(view):
        byte_count = os.pwrite(fd, view[written_bytes:], position + written_bytes)
        if byte_count <= 0:
            raise OSError(errno.EIO, "the file system wrote nothing")
        written_bytes += byte_count


def pwrite_all(fd: int, buffers: Sequence[Any], position: int) -> None:
    """Write consecutive buffers at `position` without joining them."""
    views = [memoryview(buffer).cast("B") for buffer in buffers if len(buffer)]
    for start in range(0, len(views), _IOV_MAX):
        group = views[start : start + _IOV_MAX]
        written_bytes = os.pwritev(fd, group, position)
        # After a short write, finish each buffer separately. `written_bytes` counts from the current buffer's start.
        for view in group:
            if written_bytes < len(view):
                _write_rest(fd, view, position, max(0, written_bytes))
            written_bytes -= len(view)
            position += len(view)


def wake_watchers(path: Path) -> None:
    """Notify the watchers of a file. Errors are ignored, because watchers also poll."""
    with contextlib.suppress(OSError):
        fd = open_rw(path)
        try:
            pwrite(fd, b"\0", 0)
        finally:
            close(fd)


def set_size(fd: int, length: int) -> None:
    """Truncate a file or extend it with zeros. This needs no space, so it works on a full disk."""
    os.ftruncate(fd, length)


def datasync(fd: int) -> None:
    """Make a file's data and length durable. Never retry a failure: the kernel marks the failed pages as clean."""
    platform.sync_data(fd)


def begin_writing(fd: int, position: int, length: int) -> None:
    """Start writeback. Treat an error as a failed sync, because the next sync may not report it again."""
    platform.start_writeback(fd, position, length)


def wait_written(path: Path) -> None:
    """Flush a file through a separate descriptor. Errors are left for the writer's own sync to report."""
    with contextlib.suppress(OSError):
        fd = _open_descriptor(path, os.O_RDONLY)
        try:
            platform.sync_data(fd)
        finally:
            os.close(fd)


def sync_dir(path: Path) -> None:
    """Makes the names in a directory durable."""
    fd = _open_descriptor(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        platform.sync(fd)
    finally:
        os.close(fd)


def make_dirs(path: Path, within: Path | None = None) -> None:
    """Create a directory and its parents. Fails if the store `within` is gone, rather than recreating it."""
    if within is not None and not filesystem.exists(within / "jjq.json"):
        raise FileNotFoundError(errno.ENOENT, f"the store {STORE_GONE}", str(within))
    path.mkdir(parents=True, exist_ok=True)


def replace(source: Path, target: Path) -> None:
    os.replace(source, target)


def link(source: Path, target: Path) -> None:
    os.link(source, target)


def move(source: Path, target: Path) -> None:
    """Move a file, link or directory, across file systems if necessary."""
    try:
        replace(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        if filesystem.is_symlink(source) or not filesystem.is_file(source):
            shutil.move(source, target)
            return
        shutil.copy2(source, target)
        fd = open_rw(target)
        try:
            datasync(fd)
        finally:
            close(fd)
        unlink(source)


def unlink(path: Path) -> None:
    path.unlink(missing_ok=True)


def remove_dir(path: Path) -> None:
    path.rmdir()


def write_small(path: Path, data: bytes, mode: int | None = None) -> None:
    """Replace a small file atomically and durably. `mode` overrides the default permissions."""
    temporary_path = path.with_name(path.name + ".new")
    unlink(temporary_path)
    fd = create(temporary_path)
    try:
        try:
            if mode is not None:
                os.fchmod(fd, mode)
            pwrite(fd, data, 0)
            datasync(fd)
        finally:
            close(fd)
        replace(temporary_path, path)
    except BaseException:  # nothing else would remove it
        with contextlib.suppress(OSError):
            unlink(temporary_path)
        raise
    sync_dir(path.parent)


def lock(fd: int, *, shared: bool = False, wait: bool = True) -> bool:
    """Take an flock. Returns False if it is held elsewhere and `wait` is false."""
    operation = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    if wait:
        fcntl.flock(fd, operation)
        return True
    try:
        fcntl.flock(fd, operation | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


_TAKE_WAITER_LOCK = platform.byte_lock(0)
_RELEASE_WAITER_LOCK = platform.byte_lock(0, F_UNLCK)
# `set_lock(fd, UNLOCK)` unlocks. It has no Python wrapper, which could be interrupted on entry and leave the lock held.
set_lock: Callable[[int, int], None]
UNLOCK: int
if AVAILABLE:
    set_lock = fcntl.flock
    UNLOCK = fcntl.LOCK_UN


def lock_fairly(fd: int) -> None:
    """Take an exclusive flock fairly, so that the previous holder cannot take it again ahead of a waiter.

    The kernel usually gives a free lock back to the process that released it, which is still running. So the first
    waiter holds a byte lock that all others must take first. Without byte locks, this is a plain flock.
    """
    if not platform.BYTE_LOCKS:
        fcntl.flock(fd, fcntl.LOCK_EX)
        return
    try:  # covers both calls, so that an interrupt cannot leave the byte lock held
        fcntl.fcntl(fd, platform.LOCK_WAIT, _TAKE_WAITER_LOCK)
        fcntl.flock(fd, fcntl.LOCK_EX)
    finally:
        fcntl.fcntl(fd, platform.LOCK_TRY, _RELEASE_WAITER_LOCK)


def try_fair_lock(fd: int) -> bool:
    """Take the fair lock if it has no holder or waiter. Returns whether it was taken."""
    return not (platform.BYTE_LOCKS and platform.byte_is_locked(fd, 0)) and lock(fd, wait=False)


@contextlib.contextmanager
def translate_errors(operation: str, path: Path | str) -> Iterator[None]:
    """Turns an OSError inside into a StoreError that names the operation and the path."""
    try:
        yield
    except OSError as error:
        raise to_store_error(error, operation, path) from error


@contextlib.contextmanager
def translate_read_errors(path: Path | str) -> Iterator[None]:
    """Like `translate_errors`, but let FileNotFoundError through so that readers can replan."""
    try:
        yield
    except FileNotFoundError:
        raise
    except OSError as error:
        raise to_store_error(error, "read", path) from error


def to_store_error(error: OSError, operation: str, path: Path | str) -> StoreError:
    reason = error.strerror or str(error)
    failed_path = "" if error.filename is None else os.fsdecode(error.filename)
    if failed_path and failed_path != str(path):
        reason = f"{failed_path}: {reason}"
    return StoreError(
        f"cannot {operation} {path}: {reason}{_ADVICE.get(error.errno or 0, '')}",
        operation=operation,
        path=str(path),
        errno=error.errno,
    )
