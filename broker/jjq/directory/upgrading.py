"""Raises a directory's format, and keeps the processes of earlier releases out while it does.

Every release holds a shared lock on `store.lock` while it has the store open, and reads the format after taking it.
The format is therefore raised under that lock, held exclusively: no earlier release has the store open then, and none
can open it afterwards.

The processes of this release must not block each other's first write. One that opens a store with an earlier format
therefore holds its shared lock on the `topics` directory instead, which even a read-only store has. `settings_lock`
orders that exchange and the upgrade, so an upgrade that finds `store.lock` taken has found an earlier release.
"""

import contextlib
import errno
from collections.abc import Callable
from pathlib import Path

from jjq.base import filesystem
from jjq.directory import layout, root
from jjq.errors import StoreError, StoreFormat
from jjq.system import files


class DirectoryUpgrade:
    """Implements `FormatUpgrade`. `prepare` is called before the change."""

    def __init__(self, path: Path, prepare: Callable[[], None], *, is_exclusive: bool) -> None:
        self._path = path
        self._prepare = prepare
        self._is_exclusive = is_exclusive  # whether the store's handle holds `store.lock` exclusively

    def stored_format(self) -> int:
        return int(root.read_identity(self._path)["format"])

    def is_done(self) -> bool:
        return self.stored_format() == root.FORMAT

    def run(self) -> None:
        self._prepare()
        with files.translate_errors("upgrade", self._path), root.settings_lock(self._path):
            if self._is_exclusive:
                raise_format_locked(self._path)
            elif not self.is_done():
                self._lock_and_raise()

    def _lock_and_raise(self) -> None:
        lock_path = self._path / layout.STORE_LOCK
        fd = files.open_lock(lock_path)
        try:
            if not files.lock(fd, wait=False):
                raise StoreFormat(
                    f"{self._path} is open in an earlier release of jjq, in {root.describe_users(lock_path)}, so this "
                    f"one cannot raise it to format {root.FORMAT} and write to it; stop or upgrade that program first"
                )
            raise_format_locked(self._path)
        finally:
            _release(fd)


def raise_format_locked(path: Path) -> None:
    """Gives a store the current format. The caller holds `store.lock` exclusively."""
    identity = root.read_identity(path)
    if identity["format"] != root.FORMAT:
        layout.write_json(path / layout.IDENTITY, root.with_current_format(identity))


def take_user_lock(path: Path, read_only: bool) -> tuple[Path, int]:
    """Takes the shared lock that a process holds while it has the store open. Raises StoreError during a repair.

    Returns the locked path and its descriptor, which is -1 if there is nothing to lock.
    """
    lock_path = path / layout.STORE_LOCK
    if not _has_earlier_format(path):
        with contextlib.suppress(StoreError):  # an upgrade may be about to release the lock
            return lock_path, lock_shared(lock_path, read_only)
    with root.settings_lock(path, shared=True):
        fd = lock_shared(lock_path, read_only)
        if not _has_earlier_format(path):
            return lock_path, fd
        try:
            return path / layout.TOPICS, lock_shared(path / layout.TOPICS, read_only)
        finally:
            _release(fd)


def _has_earlier_format(path: Path) -> bool:
    try:
        return int(root.read_identity(path)["format"]) < root.FORMAT
    except StoreFormat:  # the caller reports it, once it knows that no repair is running
        return False


def lock_shared(lock_path: Path, read_only: bool) -> int:
    """Opens and locks one of the paths of `take_user_lock`. Returns the descriptor, or -1."""
    read_only = read_only or lock_path.name == layout.TOPICS  # a directory cannot be opened for writing
    try:
        fd = files.open_lock(lock_path, read_only)
    except FileNotFoundError:
        if read_only:  # a copy, or a store after a power cut, may have no lock file
            return -1
        raise
    try:
        root.take_shared_lock(lock_path.parent, fd)
    except BaseException:
        files.close(fd)
        raise
    return fd


def lock_alone(path: Path, lock_fd: int) -> str | None:
    """Takes `store.lock` exclusively. If other processes have the store open, returns a description of them."""
    if not files.lock(lock_fd, wait=False):
        return root.describe_users(path / layout.STORE_LOCK)
    topics_path = path / layout.TOPICS
    if not filesystem.is_dir(topics_path):
        return None
    # One check is enough, because a process needs `store.lock` to take this lock.
    fd = files.open_lock(topics_path, read_only=True)
    try:
        return None if files.lock(fd, wait=False) else root.describe_users(topics_path)
    except OSError as error:
        # A backup's network share may refuse to lock a directory exclusively. Only readers can have it open there.
        if error.errno != errno.EBADF:
            raise
        return None
    finally:
        _release(fd)


def _release(fd: int) -> None:
    if fd >= 0:
        files.set_lock(fd, files.UNLOCK)  # a forked child may share the descriptor
        files.close(fd)
