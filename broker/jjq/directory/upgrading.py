"""Raises a directory's format, and keeps the processes of earlier releases out while it does.

Every process holds a shared lock while it has the store open, and reads the format after taking it. The format is
raised while no earlier release holds such a lock, and `store.lock` is held exclusively meanwhile, so that none can open
the store. Afterwards they refuse its format.

The processes of one release must not block each other's first write. One that opens a store with an earlier format than
its own therefore exchanges its lock on `store.lock` for one on a directory, which even a read-only store has. It keeps
that lock until it closes the store, whatever the format is by then.

    Process                                     Holds
    any release, on its own format              store.lock
    a release of format 3, on format 1 or 2     topics/
    this release, on format 1, 2 or 3           links/

`settings_lock` orders that exchange and the upgrade, so an upgrade that finds `store.lock` or `topics` taken has found
an earlier release. The next format needs another directory, and must add `links` to `_EARLIER_USER_LOCKS`.
"""

import contextlib
import errno
from collections.abc import Callable, Sequence
from pathlib import Path

from jjq.base import filesystem
from jjq.directory import layout, root
from jjq.errors import StoreError, StoreFormat
from jjq.system import files

_USER_LOCK = layout.MANIFESTS
_EARLIER_USER_LOCKS = (layout.TOPICS,)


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
        fd = files.open_lock(self._path / layout.STORE_LOCK)
        try:
            if users := _lock_store(self._path, fd, _EARLIER_USER_LOCKS):
                raise StoreFormat(
                    f"{self._path} is open in an earlier release of jjq, in {users}, so this one "
                    f"cannot raise it to format {root.FORMAT} and write to it; stop or upgrade that program first"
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
            if not read_only:
                files.make_dirs(path / _USER_LOCK)  # it is often empty, so a copy may lack it
            return path / _USER_LOCK, lock_shared(path / _USER_LOCK, read_only)
        finally:
            _release(fd)


def _has_earlier_format(path: Path) -> bool:
    try:
        return int(root.read_identity(path)["format"]) < root.FORMAT
    except StoreFormat:  # the caller reports it, once it knows that no repair is running
        return False


def lock_shared(lock_path: Path, read_only: bool) -> int:
    """Opens and locks one of the paths of `take_user_lock`. Returns the descriptor, or -1."""
    read_only = read_only or lock_path.name == _USER_LOCK  # a directory cannot be opened for writing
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
    return _lock_store(path, lock_fd, (*_EARLIER_USER_LOCKS, _USER_LOCK))


def _lock_store(path: Path, lock_fd: int, directory_names: Sequence[str]) -> str | None:
    """Takes `store.lock` exclusively. Describes the processes, if any, that hold it or one of the directories."""
    if not files.lock(lock_fd, wait=False):
        return root.describe_users(path / layout.STORE_LOCK)
    # One check is enough, because a process needs `store.lock` to take a directory's lock.
    for name in directory_names:
        if users := _describe_holders(path / name):
            return users
    return None


def _describe_holders(directory: Path) -> str | None:
    if not filesystem.is_dir(directory):
        return None
    fd = files.open_lock(directory, read_only=True)
    try:
        return None if files.lock(fd, wait=False) else root.describe_users(directory)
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
