"""Appends the small batches of all connections together, so that they share a change of thread and a round of syncs.

Each topic has its own rounds, one at a time, so a locked or slow topic holds up no other (docs/decisions/0106).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from jjq.api.topic import Topic
from jjq.format.requests import Append, TopicAppend
from jjq.server.operations.internals import internals
from jjq.server.shared_core import record_batch_work
from jjq.server.workers import WorkKind, work_kind
from jjq.store import Store

PartitionAppends = list[tuple[int, Append]]  # with their partitions
_TopicKey = tuple[str, str]  # a topic's ID and name; an append under an outdated name fails
_PAUSE_SHARE = 1 / 3
_MAX_PAUSE_S = 0.01


@dataclass
class _WriteRound:
    requests: PartitionAppends = field(default_factory=list)
    reply_count: int = 0  # the number of produce requests that it answers
    written: asyncio.Future[None] = field(default_factory=asyncio.Future)


class SharedWriter:
    """Collects each topic's appends into rounds, and writes them in a thread. Used from the event loop."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting_rounds: dict[_TopicKey, _WriteRound] = {}
        self._latest_tasks: dict[_TopicKey, asyncio.Task[None]] = {}  # the waiting round, or else the running one

    async def wait_for_round(self, topics: Iterable[Topic]) -> None:
        """Wait until one of the topics can begin a round. Requests that arrive meanwhile can still join it."""
        keys = {(topic.id, topic.name) for topic in topics}
        if keys and all(key in self._latest_tasks and key not in self._waiting_rounds for key in keys):
            await asyncio.wait([self._latest_tasks[key] for key in keys], return_when=asyncio.FIRST_COMPLETED)

    def submit(self, topic: Topic, requests: PartitionAppends, reply_count: int) -> asyncio.Future[None]:
        """Add requests to the topic's next round. The future is done when each has its offset, refusal or error."""
        record_batch_work(len(requests))
        if (next_round := self._waiting_rounds.get(key := (topic.id, topic.name))) is None:
            next_round = self._waiting_rounds[key] = _WriteRound()
            self._latest_tasks[key] = asyncio.create_task(self._run_round(topic, key, self._latest_tasks.get(key)))
        next_round.requests += requests
        next_round.reply_count += reply_count
        return asyncio.shield(next_round.written)

    async def _run_round(self, topic: Topic, key: _TopicKey, previous_task: asyncio.Task[None] | None) -> None:
        """Wait for the topic's previous round, and then write the requests that have collected meanwhile."""
        if previous_task is not None:
            await previous_task
        work_kind.set(WorkKind.SHARED_WRITE)
        write_round = self._waiting_rounds.pop(key)
        start_time = time.monotonic()
        try:
            await asyncio.to_thread(self._append, topic, write_round.requests)
            write_round.written.set_result(None)
        except Exception as error:  # noqa: BLE001 - each connection reports it
            write_round.written.set_exception(error)
        # Pause so that the producers just answered can send again. Otherwise they would miss every other round.
        if write_round.reply_count > 1:
            await asyncio.sleep(min((time.monotonic() - start_time) * _PAUSE_SHARE, _MAX_PAUSE_S))
        if key not in self._waiting_rounds:
            del self._latest_tasks[key]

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
