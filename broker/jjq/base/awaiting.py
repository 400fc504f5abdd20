"""Lets a coroutine await a blocking call."""

import contextvars
import logging
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
lazy import asyncio

_executors: dict[int, ThreadPoolExecutor] = {}  # by process, because threads do not survive a fork


def on_event_loop() -> bool:
    if "asyncio" not in sys.modules:
        return False
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def get_executor() -> ThreadPoolExecutor:
    """Returns this process's thread pool. It has no limit, so a call never queues behind calls that wait for records."""
    pid = os.getpid()
    return _executors.get(pid) or _executors.setdefault(pid, ThreadPoolExecutor(sys.maxsize, "jjq-await"))


async def in_thread[Result](
    call: Callable[[], Result],
    *,
    undo: Callable[[Result], object] | None = None,
    interrupt: Callable[[], object] | None = None,
) -> Result:
    """Runs `call` in a thread and returns its result.

    Cancellation does not stop a call that has begun. `interrupt` can then make it return sooner, and `undo` gets the
    result that the caller missed. Both run in a thread.
    """
    future: Future[Result] = get_executor().submit(contextvars.copy_context().run, call)
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        if not future.cancel() and (undo or interrupt):
            get_executor().submit(_clean_up, future, undo, interrupt)
        raise


async def with_lock[Result](lock: threading.RLock, call: Callable[[], Result]) -> Result:
    """Runs a quick call on the event loop under a lock, which another thread may hold during I/O."""
    while not lock.acquire(blocking=False):
        await asyncio.sleep(0.002)
    try:
        return call()
    finally:
        lock.release()


def _clean_up[Result](
    future: Future[Result], undo: Callable[[Result], object] | None, interrupt: Callable[[], object] | None
) -> None:
    """Interrupts a cancelled call if it is still running, and then undoes its result if it succeeds."""
    try:
        if interrupt is not None and not future.done():
            interrupt()
        if undo is not None and future.exception() is None:
            undo(future.result())
    except Exception:
        logging.getLogger("jjq").exception("cannot undo a cancelled call")
