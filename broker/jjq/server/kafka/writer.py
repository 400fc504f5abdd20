"""Appends the small batches of all connections together, so that they share a change of thread and a round of syncs.

Each topic has its own rounds, one at a time, so a locked or slow topic holds up no other (docs/decisions/0106).
"""

import asyncio
import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from queue import SimpleQueue

from jjq.api.topic import Topic
from jjq.format.requests import Append, TopicAppend
from jjq.server.kafka.wakeups import Wakeups
from jjq.server.operations.internals import internals
from jjq.server.shared_core import record_batch_work
from jjq.store import Store

type PartitionAppends = list[tuple[int, Append]]  # with their partitions
type OnWritten = Callable[[Exception | None], None]  # gets an unexpected error, and must not raise
type _TopicKey = tuple[str, str]  # a topic's ID and name; an append under an outdated name fails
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


class _WriterThread:
    """Runs one call at a time, without the futures of an executor."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self.run = self._calls.put
        self._thread = threading.Thread(target=self._run_calls, name="jjq-kafka-write", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._calls.put(None)
        self._thread.join()

    def _run_calls(self) -> None:
        for call in iter(self._calls.get, None):
            call()
            del call  # so that an idle thread holds no records


class SharedWriter:
    """Collects each topic's appends into rounds, and writes them in a thread. Used from the event loop."""

    def __init__(self, store: Store, wakeups: Wakeups) -> None:
        self._store = store
        self._wakeups = wakeups
        self._waiting_rounds: dict[_TopicKey, _WriteRound] = {}
        self._busy_topics: dict[_TopicKey, list[Callable[[], None]]] = {}  # with the callbacks of `call_when_ready`
        self._threads: list[_WriterThread] = []
        self._idle_threads: list[_WriterThread] = []  # the last is used first, while its memory is in the CPU's caches
        self._rounds_without_thread: deque[_WriteRound] = deque()

    def close(self) -> None:
        """Wait for the rounds that have started. Call it once the event loop has ended."""
        for thread in self._threads:
            thread.stop()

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
        self._assign_thread(write_round)

    def _assign_thread(self, write_round: _WriteRound) -> None:
        if not self._idle_threads and len(self._threads) < _MAX_THREADS:
            try:
                self._threads.append(_WriterThread())
                self._idle_threads.append(self._threads[-1])
            except RuntimeError as error:  # the process has too many threads
                if not self._threads:
                    write_round.failure = error
                    self._end_round(write_round)
                    return
        if not self._idle_threads:
            self._rounds_without_thread.append(write_round)
            return
        thread = self._idle_threads.pop()
        wake_loop = self._wakeups.waker(functools.partial(self._on_round_written, write_round, thread))
        thread.run(functools.partial(self._write_round, write_round, wake_loop))

    def _write_round(self, write_round: _WriteRound, wake_loop: Callable[[], None]) -> None:
        """Runs in a thread. Consumers are woken together with the producers, unless other partitions could delay that."""
        is_single = len({partition for partition, _ in write_round.requests}) == 1
        self._wakeups.thread.is_holding = is_single
        try:
            self._append(write_round.topic, write_round.requests)
        except Exception as error:  # noqa: BLE001 - each connection reports it
            write_round.failure = error
        self._wakeups.thread.is_holding = False
        wake_loop()

    def _on_round_written(self, write_round: _WriteRound, thread: _WriterThread) -> None:
        self._idle_threads.append(thread)
        if self._rounds_without_thread:
            self._assign_thread(self._rounds_without_thread.popleft())
        self._end_round(write_round)

    def _end_round(self, write_round: _WriteRound) -> None:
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
