"""Hands the work of all ready consumers to one thread, where it shares transactions."""

from __future__ import annotations

import asyncio
import functools
import random
from typing import Any, TypeVar

from jjq.server.operations.internals import Steps, channels_of
from jjq.server.workers import Work, work
from jjq.store import Store

Result = TypeVar("Result")

_DEFER_S = 0.02
_PATIENCE_S = 0.25  # the next batch waits this long for one that is stuck, for example on a dead database connection


class Dispatcher:
    """Calls that arrive while a batch runs form the next batch. Only for its event loop's thread."""

    def __init__(self, store: Store) -> None:
        self._channels = channels_of(store)
        self._ready: dict[Steps[Any], asyncio.Future[Any]] = {}
        self._next: asyncio.Handle | None = None  # starts the next batch
        self._deferral: asyncio.Handle | None = None
        self._is_due = False

    def submit(self, call: Steps[Result], *, defer: bool) -> asyncio.Future[Result]:
        """With `defer`, the call waits briefly for a batch that it can join."""
        loop = asyncio.get_running_loop()
        future = self._ready[call] = loop.create_future()
        if defer:
            self._deferral = self._deferral or loop.call_later(_DEFER_S, self.hurry)
        else:
            self.hurry()
        return future

    def hurry(self) -> None:
        """End the wait of the deferred calls."""
        if self._ready:
            self._is_due = True
            self._next = self._next or asyncio.get_running_loop().call_soon(self._start)

    def _start(self) -> None:
        self._next = None
        if not self._is_due:
            return
        if self._deferral is not None:
            self._deferral.cancel()
        # Consumers wake in the same order each time, and the first of a channel takes all that it has room for.
        ready = random.sample(list(self._ready.items()), len(self._ready))
        batch = {call: future for call, future in ready if not future.cancelled()}
        self._ready, self._deferral, self._is_due = {}, None, False
        if batch:
            loop, previous = asyncio.get_running_loop(), work.set(Work.OTHER)
            running = loop.run_in_executor(None, self._channels.run_together, list(batch))
            work.reset(previous)
            self._next = loop.call_later(_PATIENCE_S, self._start)
            running.add_done_callback(functools.partial(self._finish, list(batch.values()), self._next))

    def _finish(
        self, futures: list[asyncio.Future[Any]], timer: asyncio.Handle, done: asyncio.Future[list[Any]]
    ) -> None:
        results = [done.exception()] * len(futures) if done.exception() else done.result()
        for future, result in zip(futures, results, strict=True):
            if not future.cancelled():
                (future.set_exception if isinstance(result, BaseException) else future.set_result)(result)
        if self._next is timer:
            timer.cancel()
            self._next = asyncio.get_running_loop().call_soon(self._start)  # after the connections have written
