"""Appends the small batches of all connections together, so that they share a change of thread and a round of syncs.

Each topic has its own rounds, one at a time, so a locked or slow topic holds up no other (docs/decisions/0106).
"""

from __future__ import annotations

import asyncio
import functools
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from queue import SimpleQueue

from jjq.api.topic import Topic
from jjq.format.requests import Append, TopicAppend
from jjq.server.kafka.wakeups import Wakeups
from jjq.server.operations.internals import internals
from jjq.server.shared_core import record_batch_work
from jjq.store import Store

PartitionAppends = list[tuple[int, Append]]  # with their partitions
OnWritten = Callable[[Exception | None], None]  # gets an unexpected error, and must not raise
_TopicKey = tuple[str, str]  # a topic's ID and name; an append under an outdated name fails
_PAUSE_SHARE = 1 / 3
_MAX_PAUSE_S = 0.01
_MAX_THREADS = 64


@dataclass(eq=False, slots=True)
class _WriteRound:
    topic: Topic
    key: _TopicKey
    requests: PartitionAppends = field(default_factory=list)
    reply_count: int = 0  # the number of produce requests that it answers
    callbacks: list[OnWritten] = field(default_factory=list)
    started_at: float = 0.0
    failure: Exception | None = None


class SharedWriter:
    """Collects each topic's appends into rounds, and writes them in a thread. Used from the event loop."""

    def __init__(self, store: Store, wakeups: Wakeups) -> None:
        self._store = store
        self._wakeups = wakeups
        self._waiting_rounds: dict[_TopicKey, _WriteRound] = {}
        self._busy_topics: dict[_TopicKey, list[Callable[[], None]]] = {}  # with the callbacks of `call_when_ready`
        self._started_rounds: SimpleQueue[tuple[_WriteRound, Callable[[], None]] | None] = SimpleQueue()
        self._running_count = 0
        self._threads: list[threading.Thread] = []

    def close(self) -> None:
        """Wait for the rounds that have started. Call it once the event loop has ended."""
        for _ in self._threads:
            self._started_rounds.put(None)
        for thread in self._threads:
            thread.join()

    def call_when_ready(self, topics: Iterable[Topic], callback: Callable[[], None]) -> None:
        """Call back once one of the topics can begin a round. Requests that arrive meanwhile can still join it."""
        keys = {(topic.id, topic.name) for topic in topics} if self._busy_topics else ()
        if not keys or not all(key in self._busy_topics and key not in self._waiting_rounds for key in keys):
            callback()
            return
        pending_callbacks = [callback]

        def call_once() -> None:
            if pending_callbacks:
                pending_callbacks.pop()()

        for key in keys:
            self._busy_topics[key].append(call_once)

    def submit(self, topic: Topic, requests: PartitionAppends, reply_count: int, on_written: OnWritten) -> None:
        """Add requests to the topic's next round. Calls back when each has its offset, refusal or error."""
        record_batch_work(len(requests))
        key = topic.id, topic.name
        next_round = self._waiting_rounds.get(key)
        if next_round is None:
            next_round = self._waiting_rounds[key] = _WriteRound(topic, key)
            if key not in self._busy_topics:
                # It starts after the other requests that have already arrived.
                asyncio.get_running_loop().call_soon(self._start_round, key)
        next_round.requests += requests
        next_round.reply_count += reply_count
        next_round.callbacks.append(on_written)

    def _start_round(self, key: _TopicKey) -> None:
        write_round = self._waiting_rounds.pop(key)
        write_round.started_at = time.monotonic()
        self._busy_topics[key] = []
        self._running_count += 1
        if len(self._threads) < min(self._running_count, _MAX_THREADS):
            try:
                self._start_thread()
            except RuntimeError as error:  # the process has too many threads
                write_round.failure = error
                self._end_round(write_round)
                return
        self._started_rounds.put((write_round, self._wakeups.waker(functools.partial(self._end_round, write_round))))

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._write_rounds, name="jjq-kafka-write", daemon=True)
        thread.start()
        self._threads.append(thread)

    def _write_rounds(self) -> None:
        for write_round, wake_loop in iter(self._started_rounds.get, None):
            try:
                self._append(write_round.topic, write_round.requests)
            except Exception as error:  # noqa: BLE001 - each connection reports it
                write_round.failure = error
            wake_loop()
            del write_round, wake_loop  # so that an idle thread holds no records

    def _end_round(self, write_round: _WriteRound) -> None:
        self._running_count -= 1
        duration_s = time.monotonic() - write_round.started_at
        for on_written in write_round.callbacks:
            on_written(write_round.failure)
        if write_round.reply_count > 1:
            # Pause so that the producers just answered can send again. Otherwise they would miss every other round.
            pause_s = min(duration_s * _PAUSE_SHARE, _MAX_PAUSE_S)
            asyncio.get_running_loop().call_later(pause_s, self._release_topic, write_round.key)
        else:
            self._release_topic(write_round.key)

    def _release_topic(self, key: _TopicKey) -> None:
        """Let the connections that have waited for a topic add their requests, and start its next round."""
        callbacks = self._busy_topics[key]
        self._busy_topics[key] = []
        for callback in callbacks:
            callback()
        later_callbacks = self._busy_topics.pop(key)
        if key in self._waiting_rounds:
            self._start_round(key)
        for callback in later_callbacks:
            callback()

    def _append(self, topic: Topic, requests: PartitionAppends) -> None:
        """Append the requests. An append ends at the first partition that fails, so it is repeated for the others."""
        record_batch_work(0)
        while requests:
            write = TopicAppend(topic.id, topic.name, requests, 0)
            with write.recording_error():
                internals(self._store).append(topic, requests)
            if write.error is None:
                return
            errors = {partition: request.error for partition, request in requests if request.error}
            retries = [(p, request) for p, request in requests if request.offset < 0 and request.refusal is None]
            for partition, request in retries:
                request.error = errors.get(partition)
            requests = [(partition, request) for partition, request in retries if partition not in errors]
