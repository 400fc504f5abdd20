"""Batching of concurrent single-record pushes.

Records that arrive during a write go into the topic's next batch and share one sync. Only the write occupies a thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from jjq.errors import JjqError
from jjq.model import Position
from jjq.server.workers import LARGE_WRITE_BYTES, Work, Workers, work

_MAX_ROWS = 10_000  # per batch
_MAX_BYTES = 8 << 20
_THREADS = 16  # concurrent topics
_MAX_IDLE = 1000  # idle topics whose last batch size is remembered
# With this many concurrent clients, a batch lingers for those that were just answered and will push again. Otherwise
# they split into two alternating groups, which doubles the number of syncs.
_MANY = 8
_LINGER_S = 0.001
_LINGER_PERIODS = 5  # linger periods per batch, at most


class Item(NamedTuple):
    """One request's record, in the form that `push_many` takes."""

    value: Any
    key: bytes | None
    headers: Any
    size: int


Push = Callable[[str, Sequence[Item]], Sequence[Position]]
_Waiting = tuple[Item, "asyncio.Future[Position]"]


@dataclass(slots=True)
class _Queue:
    """The pending records of one topic. `busy` means that a write is scheduled or running."""

    waiting: list[_Waiting] = field(default_factory=list)
    busy: bool = False
    expected: int = 0  # batch size if all recent clients push again
    timer: asyncio.TimerHandle | None = None  # set while lingering


class Batcher:
    """Used from one event loop. The `push` callback writes a batch in a thread and fails like `push_many`."""

    def __init__(self, push: Push) -> None:
        self._push = push
        self._queues: dict[str, _Queue] = {}
        self._threads = Workers(_THREADS, "jjq-http-push")
        self.pending = 0  # unwritten records

    async def push(self, topic: str, item: Item) -> Position:
        """Return the record's position once it is as durable as the topic requires."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Position] = loop.create_future()
        queue = self._queues.get(topic)
        if queue is None:
            self._forget_idle()
            queue = self._queues[topic] = _Queue()
        queue.waiting.append((item, future))
        self.pending += 1
        if not queue.busy:
            self._begin(topic, queue, loop)
        elif queue.timer is not None and len(queue.waiting) >= queue.expected:
            queue.timer.cancel()
            self._submit(topic, queue, loop)
        return await future

    def close(self) -> None:
        """Wait for running writes."""
        self._threads.shutdown()

    def _forget_idle(self) -> None:
        if len(self._queues) >= _MAX_IDLE:
            for topic in [topic for topic, queue in self._queues.items() if not queue.busy]:
                del self._queues[topic]

    def _begin(self, topic: str, queue: _Queue, loop: asyncio.AbstractEventLoop) -> None:
        """Schedule a write, after the loop has handled the requests that have already arrived."""
        queue.busy = True
        if queue.expected >= _MANY and len(queue.waiting) < queue.expected:
            self._linger(topic, queue, loop, _LINGER_PERIODS)
        else:
            loop.call_soon(self._submit, topic, queue, loop)

    def _linger(self, topic: str, queue: _Queue, loop: asyncio.AbstractEventLoop, periods: int) -> None:
        count = len(queue.waiting)

        def poll() -> None:
            if periods > 1 and len(queue.waiting) > count:
                self._linger(topic, queue, loop, periods - 1)
            else:
                self._submit(topic, queue, loop)

        queue.timer = loop.call_later(_LINGER_S, poll)

    def _submit(self, topic: str, queue: _Queue, loop: asyncio.AbstractEventLoop) -> None:
        queue.timer = None
        count = _batch_length(queue.waiting)
        taken = queue.waiting[:count]
        del queue.waiting[:count]
        work.set(Work.LARGE_WRITE if sum(item.size for item, _ in taken) > LARGE_WRITE_BYTES else Work.WRITE)
        self._threads.submit(self._write, topic, queue, taken, loop)

    def _write(self, topic: str, queue: _Queue, taken: Sequence[_Waiting], loop: asyncio.AbstractEventLoop) -> None:
        done = self._written(topic, taken)
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(self._complete, topic, queue, done, loop)

    def _written(self, topic: str, taken: Sequence[_Waiting]) -> list[tuple[asyncio.Future[Position], Any]]:
        try:
            found: Sequence[Any] = self._push(topic, [item for item, _ in taken])
        except JjqError as error:
            if error.outcome is not None:
                return self._after_partial_write(topic, taken, error)
            if len(taken) > 1 and not error.retryable:
                # Retry one by one, so that an invalid record fails only its own request.
                return [result for each in taken for result in self._written(topic, [each])]
            found = [error] * len(taken)
        except Exception as error:  # noqa: BLE001 - reported to every request
            found = [error] * len(taken)
        return [(future, result) for (_, future), result in zip(taken, found, strict=True)]

    def _after_partial_write(
        self, topic: str, taken: Sequence[_Waiting], error: JjqError
    ) -> list[tuple[asyncio.Future[Position], Any]]:
        """Gives each request the result of its own record. Only records known to be unwritten are pushed again."""
        ranges = {each.partition: (itertools.count(each.start), each.timestamp) for each in error.written}
        partitions = error.details.get("record_partitions", [None] * len(taken))
        unwritten = set(error.unwritten or ())
        # A request must not see the counts and offsets of the others.
        unknown = copy.copy(error.__cause__ if ranges and isinstance(error.__cause__, JjqError) else error)
        unknown.details = {"outcome": "unknown"}
        results: list[tuple[asyncio.Future[Position], Any]] = []
        remaining: dict[int, list[_Waiting]] = {}
        for i, (waiting, partition) in enumerate(zip(taken, partitions, strict=True)):
            if partition in ranges:
                offsets, timestamp = ranges[partition]
                results.append((waiting[1], Position(partition, next(offsets), timestamp)))
            elif i in unwritten:
                remaining.setdefault(partition, []).append(waiting)
            else:
                results.append((waiting[1], unknown))
        return results + [result for group in remaining.values() for result in self._written(topic, group)]

    def _complete(
        self,
        topic: str,
        queue: _Queue,
        done: Sequence[tuple[asyncio.Future[Position], Any]],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.pending -= len(done)
        queue.expected = len(done) + len(queue.waiting)
        queue.busy = False
        for future, result in done:
            if future.done():  # cancelled
                continue
            if isinstance(result, Exception):
                future.set_exception(result)
            else:
                future.set_result(result)
        if queue.waiting:
            self._begin(topic, queue, loop)


def _batch_length(waiting: Sequence[_Waiting]) -> int:
    size = 0
    for count, (item, _) in enumerate(waiting):
        size += item.size
        if count and (size > _MAX_BYTES or count >= _MAX_ROWS):
            return count
    return len(waiting)
