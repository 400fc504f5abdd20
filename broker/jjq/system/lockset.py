"""Holding more file locks at once than the process can have open files.

An flock lasts as long as any process has the descriptor open, and the limit on open files applies per process. So
when a set grows too large, an idle child process inherits its descriptors and this process closes them. The child
exits when its standard input closes, which frees the locks even if this process is killed.

`docs/decisions/0134-no-topic-lock.md` says why one lock for a whole topic would not do.
"""

import errno
import os
import sys
import threading
import weakref
from pathlib import Path
lazy import subprocess

from jjq.base.forks import register_at_fork
from jjq.base.interrupts import despite_interrupts
from jjq.system import descriptors, files

_SHELL = "/bin/sh"
# A service manager signals every process of a service, and the locks must last through a graceful shutdown.
_SHELL_SCRIPT = "trap '' HUP INT TERM; read line"
_PYTHON_SCRIPT = (
    "import os, signal as s; [s.signal(n, s.SIG_IGN) for n in (s.SIGHUP, s.SIGINT, s.SIGTERM)]; os.read(0, 1)"
)

_lock_sets: weakref.WeakSet[LockSet] = weakref.WeakSet()
# Also held during a fork, so that the forked process knows every descriptor that it has to close.
_mutex = threading.RLock()


class LockSet:
    """Exclusive file locks that are released together. For one thread at a time."""

    def __init__(self) -> None:
        self._fds: list[int] = []
        self._pipe: list[int] = []  # the standard input of all children
        self._children: list[subprocess.Popen[bytes]] = []
        with _mutex:
            _lock_sets.add(self)

    def acquire(self, path: Path) -> None:
        """Wait for the lock of a file, creating the file if necessary. Raises OSError."""
        with _mutex:
            open_locks = sum(len(lock_set._fds) for lock_set in _lock_sets)
            if open_locks >= descriptors.share_of_limit(8) and len(self._fds) >= descriptors.share_of_limit(128):
                self._move_to_child()
            self._fds.append(files.open_lock(path))
        files.lock_fairly(self._fds[-1])

    def _move_to_child(self) -> None:
        """Pass the held locks to an idle child process, and close their descriptors in this process."""
        if not self._pipe:
            self._pipe.extend(os.pipe())
        has_shell = os.path.exists(_SHELL)  # best effort
        command = [_SHELL, "-c", _SHELL_SCRIPT] if has_shell else [sys.executable, "-ISc", _PYTHON_SCRIPT]
        self._children.append(
            subprocess.Popen(
                [*command, "jjq-locks"],
                stdin=self._pipe[0],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=self._fds,
                start_new_session=True,
            )
        )
        _close_all(self._fds)

    def check(self) -> None:
        """Raise StoreError if locks were lost because a child process was killed."""
        for child in self._children:
            if child.poll() is not None:
                error = OSError(errno.ENOLCK, "the process exited early; try again")
                raise files.to_store_error(error, "hold locks in", f"process {child.pid}")

    def close(self) -> None:
        """Release all locks."""
        despite_interrupts(self._release)

    def _release(self) -> None:
        with _mutex:
            _close_all(self._fds)
            _close_all(self._pipe)
        for child in self._children:
            child.kill()
        for child in self._children:
            child.wait()
        self._children.clear()


def _close_all(fds: list[int]) -> None:
    while fds:
        files.close(fds.pop())


def _after_fork_in_child() -> None:
    global _mutex
    _mutex = threading.RLock()
    for lock_set in _lock_sets:
        _close_all(lock_set._fds)
        _close_all(lock_set._pipe)
        for child in lock_set._children:
            child.returncode = 0  # it belongs to the parent, so this process must neither kill nor await it


def _before_fork() -> None:
    _mutex.acquire()


def _after_fork_in_parent() -> None:
    _mutex.release()


register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
