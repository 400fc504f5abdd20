"""Hands the work of all ready consumers to one thread, where it shares transactions."""

from __future__ import annotations

import asyncio
import functools
from typing import Any, TypeVar

from jjq.server.operations.internals import Steps, channels_of
from jjq.server.workers import Work, work
from jjq.store import Store

Result = TypeVar("Result")

_PATIENCE_S = 0.25  # the next batch waits this long for one that is stuck, for example on a dead database connection


class Dispatcher:
    """Calls that arrive while a batch runs form the next batch. Only for its event loop's thread."""

    def __init__(self, store: Store) -> None:
        self._channels = channels_of(store)
        self._ready: dict[Steps[Any], asyncio.Future[Any]] = {}
        self._next: asyncio.Handle | None = None  # starts the next batch

    def submit(self, call: Steps[Result]) -> asyncio.Future[Result]:
        loop = asyncio.get_running_loop()
        future = self._ready[call] = loop.create_future()
        self._next = self._next or loop.call_soon(self._start)
        return future

    def _start(self) -> None:
        batch = {call: future for call, future in self._ready.items() if not future.cancelled()}
        self._ready, self._next = {}, None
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
