"""Answers the fetches of a consumer that has caught up, on the event loop and from the partitions' followers.

It handles only a fetch that continues where the last one ended. Errors, losses and limits are left to `fetch.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import Any

from jjq.api.tables.history import emptied_at
from jjq.api.topic import Topic
from jjq.base.blocking import WouldBlock
from jjq.errors import JjqError
from jjq.server.kafka.epochs import epoch_of, is_own
from jjq.server.kafka.fetch_encoding import encode_recent
from jjq.server.kafka.messages import Reply
from jjq.server.kafka.state import Client, Served
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.internals import Tail, Wait, followers_of, is_readable, listen_to
from jjq.system.notification import Listener

_LOOP_BYTES = 16 << 10  # more than this is encoded in a thread
_RESPONSE_BYTES = 1 << 20
_FOLLOW_S = 10.0  # Java's client omits partitions from some fetches, so they stay followed for this long


class _NotLive(Exception):
    """The fetch needs more than the followers offer."""


async def fetch_live(client: Client, body: Any, deadline: float) -> Reply | None:
    """Returns None, without any effect on the client's positions, if the fetch must take the general path."""
    try:
        with client.state.guard.subscription(client.caller):
            return await _LiveFetch(client, body).answer(deadline)
    except (_NotLive, JjqError):
        return None


class _LiveFetch:
    def __init__(self, client: Client, body: Any) -> None:
        self._client, self._body, self._followers = client, body, followers_of(client.state.store)
        self._names = [topic.topic for topic in body.topics]
        self._has_waited = False
        self._asked: list[tuple[str, Any, Served]] = []
        for topic in body.topics:
            for asked in topic.partitions:
                served = client.served.get((topic.topic, asked.partition))
                if served is None or served.offset != asked.fetch_offset:
                    raise _NotLive
                self._asked.append((topic.topic, asked, served))
        self._positions = tuple([(served.topic_id, asked.partition, served.offset) for _, asked, served in self._asked])

    async def answer(self, deadline: float) -> Reply:
        began, client = time.monotonic(), self._client
        keys, listener = {position[:2] for position in self._positions}, client.listener
        if listener is None or (keys != client.followed and (began > client.followed_until or keys - client.followed)):
            listener = await self._follow(keys, began)
        while listener.is_notified:
            armed, left = listener.token, deadline - time.monotonic()
            wait = Wait(began, left < 0.002)  # the loop's timers count milliseconds
            try:
                reply = self._attempt(wait, may_block=False)
            except WouldBlock:
                reply = await self._attempt_in_thread(wait)
            if reply is not None:
                return reply
            await listener.sleep_async(armed, min(deadline - time.monotonic(), self._followers.watch.poll_s))
        raise _NotLive

    async def _follow(self, keys: set[tuple[str, int]], now: float) -> Listener:
        client = self._client
        wanted = frozenset(keys | client.followed if now < client.followed_until else keys)
        listener = listen_to(client.state.store, lambda: wanted)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(listener.close)
            await asyncio.to_thread(listener.arm)
            on_failure.pop_all()
        client.stop_following()
        client.listener, client.followed, client.followed_until = listener, wanted, now + _FOLLOW_S
        return listener

    async def _attempt_in_thread(self, wait: Wait) -> Reply | None:
        if self._followers.peek(self._positions, wait) is None:
            await self._client.state.polls.update(self._positions, wait)
            with contextlib.suppress(WouldBlock):
                return self._attempt(wait, may_block=False)
        return await asyncio.to_thread(self._attempt, wait, may_block=True)

    def _attempt(self, wait: Wait, *, may_block: bool) -> Reply | None:
        """The response, if it is due."""
        client, topics = self._client, dict[str, Topic]()
        found = client.state.topics(self._names).get if may_block else client.state.recent_topic
        for name in self._names:
            if (topic := found(name)) is None:
                raise _NotLive if may_block else WouldBlock
            if (topic.id, topic.created_at) not in client.settled:
                raise _NotLive
            topics[name] = topic
        tails = (self._followers.poll if may_block else self._followers.peek)(self._positions, wait)
        if tails is None:
            raise WouldBlock
        records = self._records(topics, tails, _RESPONSE_BYTES if may_block else _LOOP_BYTES)
        size = sum(map(len, records.values()))
        is_due = size >= max(self._body.min_bytes, 1) or wait.is_last
        if (is_due or self._has_waited) and not all(client.caller.is_granted("read", name) for name in topics):
            raise _NotLive
        if not is_due:
            self._has_waited = True
            return None
        memory = client.state.response_memory
        if size > self._body.max_bytes or size > max(SMALL_BYTES, (memory.limit - memory.used) // 8):
            raise _NotLive
        if size > _LOOP_BYTES:
            client.responses.grow(size)
        return self._reply(topics, tails, records)

    def _records(self, topics: Mapping[str, Topic], tails: Sequence[Tail | None], room: int) -> dict[int, bytes]:
        """The new records, by the number of their position. `room` limits the bytes that this call encodes."""
        records, size, too_much = dict[int, bytes](), 0, WouldBlock if room == _LOOP_BYTES else _NotLive
        for number, ((name, asked, served), tail) in enumerate(zip(self._asked, tails, strict=True)):
            topic, claimed = topics[name], asked.current_leader_epoch
            if tail is None or topic.id != served.topic_id or not is_readable(tail, topic, served.lineage):
                raise _NotLive
            if claimed != (epoch := epoch_of(topic.created_at, served.lineage)) and is_own(claimed):
                raise _NotLive
            if served.offset == tail.offsets.end:
                continue
            form, chunks = ("kafka", epoch, topic.schema_version, topic.config.timestamps), []
            for batch in tail.after(served.offset) or ():
                if batch.base < served.offset:
                    raise _NotLive
                if (data := batch.forms.get(form)) is None:
                    if (room := room - batch.size) < 0:
                        raise too_much
                    data = batch.forms[form] = encode_recent(topic, asked.partition, batch, epoch)
                chunks.append(data)
            records[number] = data = b"".join(chunks)
            if len(data) > asked.partition_max_bytes or (size := size + len(data)) > _RESPONSE_BYTES:
                raise _NotLive
        return records

    def _reply(self, topics: Mapping[str, Topic], tails: Sequence[Tail | None], records: Mapping[int, bytes]) -> Reply:
        client, responses, number = self._client, [], 0
        client.fetches += 1
        for requested in self._body.topics:
            topic, replies = topics[requested.topic], []
            has_history = topic.config.history_us
            for tail in tails[number : number + len(requested.partitions)]:
                assert tail is not None
                partition, end, data = tail.offsets.partition, tail.offsets.end, records.get(number, b"")
                replies.append(
                    {
                        "partition_index": partition,
                        "high_watermark": end,
                        "last_stable_offset": end,
                        "log_start_offset": emptied_at(topic.row, partition) if has_history else tail.offsets.start,
                        "records": data,
                    }
                )
                if data:
                    record_bytes = len(data) // (end - self._positions[number][2])
                    served = Served(topic.id, tail.offsets.lineage, end, record_bytes, client.fetches)
                    client.served[requested.topic, partition] = served
                number += 1
            responses.append({"topic": requested.topic, "partitions": replies})
        return {"responses": responses}
