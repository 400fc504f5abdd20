"""Answers the fetches of a consumer that has caught up, on the event loop and from the partitions' followers.

It handles only a fetch that continues where the last one ended. Errors, losses and limits are left to `fetch.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any

from jjq.api.topic import Topic
from jjq.base.blocking import WouldBlock
from jjq.errors import JjqError
from jjq.scans.history import emptied_at
from jjq.server.kafka import idle_epochs
from jjq.server.kafka.epochs import epoch_of, is_own
from jjq.server.kafka.fetch_encoding import encode_recent
from jjq.server.kafka.messages import Reply, Request, encode_partition
from jjq.server.kafka.state import Client, Quiet, Served
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.internals import ReaderPosition, Unread, Wait, Waiting, followers_of, listen_to
from jjq.system.notification import Listener

_LOOP_BYTES = 32 << 10  # more than this is encoded in a thread
_RESPONSE_BYTES = 1 << 20
_FOLLOW_S = 10.0  # Java's client omits partitions from some fetches, so they stay followed for this long


class _NotLive(Exception):
    """The fetch needs more than the followers offer."""


async def fetch_live(client: Client, request: Request, deadline: float) -> Reply | None:
    """Returns None, without any effect on the client's positions, if the fetch must take the general path."""
    try:
        with client.state.guard.subscription(client.caller):
            return await _LiveFetch(client, request).answer(deadline)
    except (_NotLive, JjqError):
        return None


class _LiveFetch:
    def __init__(self, client: Client, request: Request) -> None:
        self._client = client
        self._request = request
        self._followers = followers_of(client.state.store)
        self._has_waited = False
        self._room = 0  # the bytes that the running attempt may still encode
        self._keys: set[tuple[str, int]] = set()
        self._stale: list[ReaderPosition] = []  # the last attempt's positions, if their followers need a check
        for topic in request.body.topics:
            for asked in topic.partitions:
                served = client.served.get((topic.topic, partition := asked.partition))
                if served is None or served.offset != asked.fetch_offset:
                    raise _NotLive
                self._keys.add((served.topic_id, partition))

    async def answer(self, deadline: float) -> Reply | None:
        began = time.monotonic()
        client = self._client
        keys = self._keys
        listener = client.listener
        if listener is None or (keys != client.followed and (began > client.followed_until or keys - client.followed)):
            listener = await self._follow(keys, began)
        if not listener.is_notified:
            raise _NotLive
        return await Waiting(listener, deadline - time.monotonic()).until_async(self._attempt_anywhere)

    async def _follow(self, keys: set[tuple[str, int]], now: float) -> Listener:
        client = self._client
        wanted = frozenset(keys | client.followed if now < client.followed_until else keys)
        listener = listen_to(client.state.store, lambda: wanted)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(listener.close)
            await asyncio.to_thread(listener.arm)
            on_failure.pop_all()
        client.stop_following()
        client.listener = listener
        client.followed = wanted
        client.followed_until = now + _FOLLOW_S
        return listener

    async def _attempt_anywhere(self, wait: Wait) -> Reply | None:
        """Attempts on the event loop if that need not block, and otherwise in a thread."""
        try:
            return self._attempt(wait, may_block=False)
        except WouldBlock:
            stale = self._stale
            self._stale = []
        if stale:
            await self._client.state.polls.update(stale, wait)
            with contextlib.suppress(WouldBlock):
                return self._attempt(wait, may_block=False)
        return await asyncio.to_thread(self._attempt, wait, may_block=True)

    def _attempt(self, wait: Wait, *, may_block: bool) -> Reply | None:
        """The response, if it is due."""
        client = self._client
        body = self._request.body
        topics = self._topics(may_block)
        remaining = iter(self._unread(topics, wait, may_block))
        self._room = _RESPONSE_BYTES if may_block else _LOOP_BYTES
        responses = []
        reached = dict[tuple[str, int], Served]()
        size = 0
        version = self._request.version
        for requested, topic in zip(body.topics, topics, strict=True):
            name = requested.topic
            replies = []
            for asked, unread in zip(requested.partitions, remaining, strict=False):
                if unread is None:
                    raise _NotLive
                key = (name, asked.partition)
                inputs = (version, asked, topic, unread.offsets)
                if (quiet := client.quiet.get(key)) is not None and quiet[:-1] == inputs:
                    replies.append(quiet.reply)
                    continue
                records = self._records(topic, asked, unread, may_block)
                end = unread.offsets.end
                if (size := size + len(records)) > _RESPONSE_BYTES or len(records) > asked.partition_max_bytes:
                    raise _NotLive
                replies.append(self._reply(topic, asked, unread, records))
                if records:
                    record_bytes = len(records) // (end - asked.fetch_offset)
                    reached[key] = Served(
                        topic.id, unread.offsets.lineage, end, record_bytes, client.fetches + 1, topic.row
                    )
                else:
                    client.quiet[key] = Quiet(*inputs, replies[-1])
            responses.append({"topic": name, "partitions": replies})
        is_due = size >= max(body.min_bytes, 1) or wait.is_last
        if (is_due or self._has_waited) and not all(client.caller.is_granted("read", each.name) for each in topics):
            raise _NotLive
        self._has_waited = True
        if is_due:
            self._charge(size)
            client.served |= reached
            client.fetches += 1
        return {"responses": responses} if is_due else None

    def _topics(self, may_block: bool) -> list[Topic]:
        client = self._client
        names = [requested.topic for requested in self._request.body.topics]
        topics = []
        for topic in map(client.state.topics(names).get if may_block else client.state.recent_topic, names):
            if topic is None:
                raise _NotLive if may_block else WouldBlock
            if (topic.id, topic.created_at) not in client.settled:
                raise _NotLive
            topics.append(topic)
        return topics

    def _unread(self, topics: list[Topic], wait: Wait, may_block: bool) -> list[Unread | None]:
        positions: list[ReaderPosition] = []
        for requested, topic in zip(self._request.body.topics, topics, strict=True):
            row = topic.row
            name = requested.topic
            for asked in requested.partitions:
                served = self._client.served[name, asked.partition]
                if served.topic_id != row.id or name != row.name:
                    raise _NotLive
                positions.append((row, asked.partition, served.offset, served.lineage))
        try:
            return self._followers.unread(positions, wait, may_block=may_block)
        except WouldBlock:
            self._stale = positions
            raise

    def _records(self, topic: Topic, asked: Any, unread: Unread, may_block: bool) -> bytes:
        served = self._client.served[topic.name, asked.partition]
        claimed = asked.current_leader_epoch
        if topic.id != served.topic_id:
            raise _NotLive
        if claimed != (epoch := epoch_of(topic.created_at, served.lineage)) and is_own(claimed):
            raise _NotLive
        chunks = []
        for batch in unread.batches:
            if batch.base < served.offset:
                raise _NotLive
            form = "kafka", epoch, topic.schema_version, topic.config.timestamps
            if (data := batch.forms.get(form)) is None:
                self._room -= batch.size
                if self._room < 0:
                    raise _NotLive if may_block else WouldBlock
                data = batch.forms[form] = encode_recent(topic, asked.partition, batch, epoch)
            chunks.append(data)
        return b"".join(chunks)

    def _reply(self, topic: Topic, asked: Any, unread: Unread, records: bytes) -> bytes:
        offsets = unread.offsets
        reply = {
            "partition_index": offsets.partition,
            "high_watermark": offsets.end,
            "last_stable_offset": offsets.end,
            "log_start_offset": emptied_at(topic.row, offsets.partition) if topic.config.history_us else offsets.start,
            "records": records or (idle_epochs.empty_batch(asked) if self._client.needs_idle_epochs else b""),
        }
        return encode_partition(self._request, reply)

    def _charge(self, size: int) -> None:
        memory = self._client.state.response_memory
        if size > self._request.body.max_bytes or size > max(SMALL_BYTES, (memory.limit - memory.used) // 8):
            raise _NotLive
        if size > _LOOP_BYTES:
            self._client.responses.grow(size)
