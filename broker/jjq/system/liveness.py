"""Files whose lock tells other processes that a consumer or subscription is alive."""

import contextlib
import os
import weakref
from pathlib import Path

from jjq.system import descriptors, files


class _LockedFile:
    """A locked file with one or more names. It closes with its last reference."""

    def __init__(self, path: Path) -> None:
        self.fd = -1
        self.paths = {path: None}
        self.fd = files.create(path)
        files.lock(self.fd)
        _open_files.add(self)

    def link(self, path: Path) -> bool:
        """Add a name. Returns False if that is not possible, as on a file system without hard links."""
        try:
            os.link(next(reversed(self.paths)), path)
        except OSError, StopIteration, RuntimeError:  # the last two: another thread changed the names
            return False
        self.paths[path] = None
        return True

    def close(self) -> None:
        fd = self.fd
        self.fd = -1
        if fd >= 0:
            files.close(fd)

    def __del__(self) -> None:
        with contextlib.suppress(OSError):
            self.close()


_open_files: weakref.WeakSet[_LockedFile] = weakref.WeakSet()
_shared_files: weakref.WeakValueDictionary[tuple[int, Path], _LockedFile] = weakref.WeakValueDictionary()


class LivenessLock:
    """Creates a file that stays locked until `close`, or until the process exits.

    When a process has many, further ones are hard links to one empty file per store and share its descriptor. Pass
    `private` for a file that needs its own content. Raises OSError.
    """

    def __init__(self, store: Path, path: Path, *, private: bool = False) -> None:
        self.path = path
        self.shared = not private and len(_open_files) >= descriptors.share_of_limit(32)
        self._pid = os.getpid()
        file = _shared_files.get((self._pid, store)) if self.shared else None
        if file is None or not file.link(path):
            file = _LockedFile(path)
            if self.shared:
                _shared_files[self._pid, store] = file
        self._file: _LockedFile | None = file

    @property
    def fd(self) -> int:
        """The descriptor, or -1 after `close`."""
        return -1 if self._file is None else self._file.fd

    def close(self, *, remove: bool) -> None:
        """Release the lock and, with `remove`, delete the file. In a forked child, `remove=False` keeps the parent's
        lock.
        """
        file = self._file
        self._file = None
        if file is None:
            return
        file.paths.pop(self.path, None)
        # A shared file stays locked for its other hard links, so only removing this link releases this lock.
        if remove or (self.shared and self._pid == os.getpid()):
            with contextlib.suppress(OSError):
                files.unlink(self.path)
        if not self.shared:
            file.close()

    def __del__(self) -> None:
        with contextlib.suppress(AttributeError, OSError):
            self.close(remove=False)


def is_locked(path: Path) -> bool:
    try:
        fd = files.open_ro(path)
    except FileNotFoundError:
        return False
    try:
        return not files.lock(fd, shared=True, wait=False)
    finally:
        files.close(fd)
