"""Guards the imports that happen on first use, when the program is already running.

- A child that is forked while another thread imports a module inherits the module's lock, and would wait for it forever.
- In an application's tests, freezegun replaces the classes of `datetime`, which modules put in their tables of types.
"""

import contextlib
import datetime as dt
import threading
import time
from collections.abc import Callable, Iterator
from types import LazyImportType
from typing import Any

from jjq.base.forks import register_at_fork

_FORK_WAIT_S = 30.0
# In a container, because freezegun also replaces the globals of modules.
_REAL_OBJECTS = {(dt, "date"): dt.date, (dt, "datetime"): dt.datetime, (time, "monotonic"): time.monotonic}

_lock = threading.RLock()


@contextlib.contextmanager
def late_import() -> Iterator[None]:
    """Guard the imports in the block against forks and against freezegun.

    Other threads' forks are delayed, and the real clock and date classes are restored until the block ends. The
    imported modules must not use the names of the package `jjq` while they load, which could deadlock.
    """
    with _lock, contextlib.ExitStack() as stack:
        # The classes differ only while freezegun is active.
        if dt.date is not _REAL_OBJECTS[dt, "date"]:
            for (module, name), real_object in _REAL_OBJECTS.items():
                stack.callback(setattr, module, name, getattr(module, name))
                setattr(module, name, real_object)
        yield


def hide_lazy_imports(namespace: dict[str, Any]) -> Callable[[], list[str]]:
    """Return the `__dir__` of a module that has lazy imports from outside the standard library.

    freezegun reads every name that `dir` lists, and so would load those modules while it has replaced the date classes.
    pandas crashes then, and other libraries keep the replaced classes for good.
    """
    return lambda: [name for name, value in namespace.copy().items() if not isinstance(value, LazyImportType)]


def _after_fork_in_parent() -> None:
    with contextlib.suppress(RuntimeError):  # acquiring it timed out
        _lock.release()


def _after_fork_in_child() -> None:
    global _lock
    _lock = threading.RLock()


register_at_fork(
    before=lambda: _lock.acquire(timeout=_FORK_WAIT_S),
    after_in_parent=_after_fork_in_parent,
    after_in_child=_after_fork_in_child,
)
