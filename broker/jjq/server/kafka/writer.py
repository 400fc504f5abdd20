"""Appends the small batches of all connections together, so that they share a change of thread and a round of syncs.

Each topic has its own rounds, one at a time, so a locked or slow topic holds up no other (docs/decisions/0106).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from jjq.api.topic import Topic
from jjq.format.requests import Append, TopicAppend
from jjq.server.operations.internals import internals
from jjq.server.shared_core import note_batches
from jjq.server.workers import Work, work
from jjq.store import Store

Requests = list[tuple[int, Append]]  # with their partitions
_Key = tuple[str, str]  # a topic's ID and name; an append under an outdated name fails


class SharedWriter:
    """Used from the event loop."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting: dict[_Key, Requests] = {}
        self._latest: dict[_Key, asyncio.Task[None]] = {}  # the round that is waiting, or else the running one

    async def await_turn(self, topics: Iterable[Topic]) -> None:
        """Wait until one of the topics can begin a round. Requests that arrive meanwhile can still join it."""
        keys = {(topic.id, topic.name) for topic in topics}
        if keys and all(key in self._latest and key not in self._waiting for key in keys):
            await asyncio.wait([self._latest[key] for key in keys], return_when=asyncio.FIRST_COMPLETED)

    def submit(self, topic: Topic, requests: Requests) -> asyncio.Task[None]:
        """Return the round after which each request has its offset, refusal or error."""
        note_batches(len(requests))
        if (key := (topic.id, topic.name)) not in self._waiting:
            self._latest[key] = asyncio.create_task(self._run_round(topic, key, self._latest.get(key)))
        self._waiting.setdefault(key, []).extend(requests)
        return self._latest[key]

    async def _run_round(self, topic: Topic, key: _Key, previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            await asyncio.wait([previous])
        work.set(Work.SHARED_WRITE)
        try:
            await asyncio.to_thread(self._append, topic, self._waiting.pop(key))
        finally:
            if key not in self._waiting:
                del self._latest[key]

    def _append(self, topic: Topic, requests: Requests) -> None:
        """An append ends at the first partition that fails, so it is repeated for the others."""
        note_batches(0)
        while requests:
            write = TopicAppend(topic.id, topic.name, requests, 0)
            with write.keeping_error():
                internals(self._store).append(topic, requests)
                return
            errors = {partition: request.error for partition, request in requests if request.error}
            unwritten = [(p, request) for p, request in requests if request.offset < 0 and request.refusal is None]
            for partition, request in unwritten:
                request.error = errors.get(partition)
            requests = [(partition, request) for partition, request in unwritten if partition not in errors]
