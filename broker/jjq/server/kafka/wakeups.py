"""Passes wake-ups from any thread to an event loop. Those that arrive together share one callback of the loop."""

import asyncio
import contextlib
import functools
import threading
from collections import deque
from collections.abc import Callable


class _ThreadState(threading.local):
    is_holding = False  # its wake-ups wait for its next one, so that the loop does not compete with it for the GIL


class Wakeups:
    """The wake-ups of one event loop."""

    def __init__(self) -> None:
        self._callbacks: deque[Callable[[], None]] = deque()
        self._is_scheduled = False
        self.thread = _ThreadState()

    def waker(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Return a function with which any thread makes the running loop call `callback`, which must not raise."""
        return functools.partial(self._wake, asyncio.get_running_loop(), threading.get_ident(), callback)

    def _wake(self, loop: asyncio.AbstractEventLoop, loop_thread: int, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)
        if self._is_scheduled or self.thread.is_holding:
            return
        self._is_scheduled = True
        if threading.get_ident() == loop_thread:
            loop.call_soon(self._run_callbacks)
            return
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(self._run_callbacks)

    def _run_callbacks(self) -> None:
        self._is_scheduled = False  # first, so that no callback is left without a run
        for _ in range(len(self._callbacks)):
            self._callbacks.popleft()()
