"""Temporary directories for records. Other processes remove them if their owner is killed, so that erasure is complete."""

import contextlib
import os
import tempfile
import time
import uuid
from pathlib import Path

from jjq.base import filesystem
from jjq.system.liveness import LivenessLock, is_locked

_LOCK = "lock"
_EMPTY_AGE_S = 3600  # an empty directory may be one whose owner is about to lock it


def path_of(name: str) -> Path:
    return Path(tempfile.gettempdir(), f"jjq-{name}")


class ScratchDirectory:
    """A private directory that is locked until it is removed or its process exits. Raises OSError."""

    def __init__(self) -> None:
        self.name = uuid.uuid4().hex
        self.path = path_of(self.name)
        self.path.mkdir(mode=0o700)
        self._lock = LivenessLock(self.path.parent, self.path / _LOCK)

    def remove(self) -> None:
        _remove_directory(self.path)
        self._lock.close(remove=False)

    def __enter__(self) -> Path:
        return self.path

    def __exit__(self, *_: object) -> None:
        self.remove()


def remove_abandoned() -> int:
    """Removes this user's directories whose processes have exited. Returns their number."""
    removed_count = 0
    for path in Path(tempfile.gettempdir()).glob("jjq-" + "[0-9a-f]" * 32):  # best effort
        with contextlib.suppress(OSError):
            status = path.lstat()
            if status.st_uid != os.geteuid() or filesystem.is_symlink(path):
                continue
            names = {file.name for file in path.iterdir()}
            was_locked = names > {_LOCK}  # the owner takes the lock before it adds other files
            is_left_empty = names <= {_LOCK} and time.time() - status.st_mtime > _EMPTY_AGE_S
            if (was_locked or is_left_empty) and not is_locked(path / _LOCK):
                _remove_directory(path)
                removed_count += 1
    return removed_count


def _remove_directory(path: Path) -> None:
    """Removes the lock last, so that an interrupted removal is resumed."""
    with contextlib.suppress(OSError):
        for file in sorted(path.iterdir(), key=lambda file: file.name == _LOCK):
            file.unlink(missing_ok=True)
        path.rmdir()
