"""The hooks that run around a fork, and the exit handlers that survive one.

Python lists the hooks once before a fork and again after it. If another thread imports a module in between, only the
second half of that module's pair would run. This module runs each pair whole or not at all.
"""

import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

type _Hook = Callable[[], object]

_hook_pairs: list[tuple[_Hook, _Hook | None]] = []
_exit_handlers: list[_Hook] = []
_fork_state = threading.local()  # `count` is the number of pairs whose first hook has run for this thread's fork


def register_at_fork(
    *, before: _Hook | None = None, after_in_parent: _Hook | None = None, after_in_child: _Hook
) -> None:
    """Like `os.register_at_fork`, but `after_in_parent` runs only if `before` has. It does nothing on Windows."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=after_in_child)
        if before is not None:
            _hook_pairs.append((before, after_in_parent))


def register_at_exit(handler: _Hook) -> None:
    """Like `atexit.register`, but also for the children that multiprocessing forks, which discard inherited handlers.

    In such a child, the handler runs after the child's own handlers. It must be safe to repeat.
    """
    atexit.register(handler)
    _exit_handlers.append(handler)


def _before_fork() -> None:
    _fork_state.count = 0
    while new_pairs := _hook_pairs[_fork_state.count :]:  # one hook waits for running imports, which may add pairs
        _fork_state.count += len(new_pairs)
        with contextlib.ExitStack() as hooks:  # runs them in reverse order, even if one fails
            for before_hook, _ in new_pairs:
                hooks.callback(before_hook)


def _after_fork_in_parent() -> None:
    with contextlib.ExitStack() as hooks:
        for _, after_hook in reversed(_hook_pairs[: getattr(_fork_state, "count", 0)]):
            if after_hook is not None:
                hooks.callback(after_hook)


def _after_fork_in_child() -> None:
    """Has multiprocessing restore the exit handlers after it has discarded them, if the child turns out to be its own."""
    util: Any = sys.modules.get("multiprocessing.util")  # an import could wait forever for a thread of the parent
    if hasattr(util, "Finalize"):
        for handler in _exit_handlers:
            util.register_after_fork(handler, lambda handler: util.Finalize(None, handler, exitpriority=0))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
