"""Answers the fetches of a consumer that has caught up, on the event loop and from the tail cache.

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
from jjq.server.kafka.epochs import epoch_of, is_jjq_epoch
from jjq.server.kafka.fetch_encoding import encode_recent
from jjq.server.kafka.messages import Reply, Request, encode_partition
from jjq.server.kafka.state import Client, FetchPosition, IdleReply
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.internals import ReaderPosition, UnreadTail, Wait, WaitLoop, listen_to, tail_caches_of
from jjq.system.notification import Listener

_LOOP_BYTES = 32 << 10  # more than this is encoded in a thread
_RESPONSE_BYTES = 1 << 20
_KEEP_TAILING_S = 10.0  # Java's client omits partitions from some fetches, so they are tailed for this long


class _NotLive(Exception):
    """The fetch needs more than the tail cache offers."""


async def fetch_live(client: Client, request: Request, deadline: float) -> Reply | None:
    """Answer a fetch from the tail cache.

    Returns None, without any effect on the client's positions, if the fetch must take the general path.
    """
    try:
        with client.state.guard.subscription_slot(client.caller):
            return await _LiveFetch(client, request).answer(deadline)
    except (_NotLive, JjqError):
        return None


class _LiveFetch:
    def __init__(self, client: Client, request: Request) -> None:
        """Prepare the fetch. Raises _NotLive unless every partition continues where the client's last fetch ended."""
        self._client = client
        self._request = request
        self._tail_caches = tail_caches_of(client.state.store)
        self._has_waited = False
        self._encodable_bytes = 0  # the bytes that the running attempt may still encode
        self._partition_keys: set[tuple[str, int]] = set()
        self._stale_positions: list[ReaderPosition] = []  # of the last attempt, if their cache entries need a check
        for topic in request.body.topics:
            for query in topic.partitions:
                position = client.fetch_positions.get((topic.topic, partition := query.partition))
                if position is None or position.offset != query.fetch_offset:
                    raise _NotLive
                self._partition_keys.add((position.topic_id, partition))

    async def answer(self, deadline: float) -> Reply | None:
        """Wait until the reply is due, and return it. Raises _NotLive if the fetch needs the general path."""
        now = time.monotonic()
        client = self._client
        keys = self._partition_keys
        listener = client.listener
        # Replace the listener at once if the fetch has new partitions, but only after `tail_until` if it has fewer.
        if listener is None or (
            keys != client.tailed_partitions and (now > client.tail_until or keys - client.tailed_partitions)
        ):
            listener = await self._tail_partitions(keys, now)
        if not listener.is_notified:
            raise _NotLive
        return await WaitLoop(listener, deadline - time.monotonic()).until_async(self._try_on_loop_or_thread)

    async def _tail_partitions(self, keys: set[tuple[str, int]], now: float) -> Listener:
        """Give the client a new listener for the partitions `keys`. Its earlier partitions stay until `tail_until`."""
        client = self._client
        tailed_keys = frozenset(keys | client.tailed_partitions if now < client.tail_until else keys)
        listener = listen_to(client.state.store, lambda: tailed_keys)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(listener.close)
            await asyncio.to_thread(listener.arm)
            on_failure.pop_all()
        client.stop_tailing()
        client.listener = listener
        client.tailed_partitions = tailed_keys
        client.tail_until = now + _KEEP_TAILING_S
        return listener

    async def _try_on_loop_or_thread(self, wait: Wait) -> Reply | None:
        """Try to build the reply on the event loop, refreshing stale cache entries if needed, or else in a thread."""
        try:
            return self._try_reply(wait, may_block=False)
        except WouldBlock:
            stale_positions = self._stale_positions
            self._stale_positions = []
        if stale_positions:
            await self._client.state.polls.update(stale_positions, wait)
            with contextlib.suppress(WouldBlock):
                return self._try_reply(wait, may_block=False)
        return await asyncio.to_thread(self._try_reply, wait, may_block=True)

    def _try_reply(self, wait: Wait, *, may_block: bool) -> Reply | None:
        """Build the response from the tail cache, or return None if it is not due yet.

        Raises _NotLive if the fetch needs the general path. Without `may_block`, raises WouldBlock if it needs a
        thread.
        """
        client = self._client
        body = self._request.body
        topics = self._resolve_topics(may_block)
        tails = iter(self._read_tails(topics, wait, may_block))
        self._encodable_bytes = _RESPONSE_BYTES if may_block else _LOOP_BYTES
        responses = []
        new_positions = dict[tuple[str, int], FetchPosition]()
        size = 0
        version = self._request.version
        for topic_query, topic in zip(body.topics, topics, strict=True):
            name = topic_query.topic
            replies = []
            for query, tail in zip(topic_query.partitions, tails, strict=False):
                if tail is None:
                    raise _NotLive
                key = (name, query.partition)
                inputs = (version, query, topic, tail.offsets)
                # An idle partition's encoded reply is cached with its inputs, and reused while they are unchanged.
                if (idle_reply := client.idle_replies.get(key)) is not None and idle_reply[:-1] == inputs:
                    replies.append(idle_reply.reply)
                    continue
                records = self._encode_records(topic, query, tail, may_block)
                end = tail.offsets.end
                if (size := size + len(records)) > _RESPONSE_BYTES or len(records) > query.partition_max_bytes:
                    raise _NotLive
                replies.append(self._encode_partition_reply(topic, query, tail, records))
                if records:
                    record_bytes = len(records) // (end - query.fetch_offset)
                    new_positions[key] = FetchPosition(
                        topic.id, tail.offsets.lineage, end, record_bytes, client.fetch_count + 1, topic.row
                    )
                else:
                    client.idle_replies[key] = IdleReply(*inputs, replies[-1])
            responses.append({"topic": name, "partitions": replies})
        is_due = size >= max(body.min_bytes, 1) or wait.is_last
        if (is_due or self._has_waited) and not all(client.caller.is_granted("read", topic.name) for topic in topics):
            raise _NotLive
        self._has_waited = True
        if is_due:
            self._charge_response_memory(size)
            client.fetch_positions |= new_positions
            client.fetch_count += 1
        return {"responses": responses} if is_due else None

    def _resolve_topics(self, may_block: bool) -> list[Topic]:
        """Return the requested topics. Without `may_block`, use only cached handles, or raise WouldBlock.

        Raises _NotLive if a topic is missing, or so new that its records may still be withheld.
        """
        client = self._client
        names = [topic_query.topic for topic_query in self._request.body.topics]
        topics = []
        find_topic = client.state.topics(names).get if may_block else client.state.recent_topic
        for topic in map(find_topic, names):
            if topic is None:
                raise _NotLive if may_block else WouldBlock
            if (topic.id, topic.created_at) not in client.settled_topics:
                raise _NotLive
            topics.append(topic)
        return topics

    def _read_tails(self, topics: list[Topic], wait: Wait, may_block: bool) -> list[UnreadTail | None]:
        """Look up each requested partition's unread batches in the tail cache, in the order of the request."""
        positions: list[ReaderPosition] = []
        for topic_query, topic in zip(self._request.body.topics, topics, strict=True):
            row = topic.row
            name = topic_query.topic
            for query in topic_query.partitions:
                position = self._client.fetch_positions[name, query.partition]
                if position.topic_id != row.id or name != row.name:
                    raise _NotLive
                positions.append((row, query.partition, position.offset, position.lineage))
        try:
            return self._tail_caches.find_unread(positions, wait, may_block=may_block)
        except WouldBlock:
            self._stale_positions = positions
            raise

    def _encode_records(self, topic: Topic, query: Any, tail: UnreadTail, may_block: bool) -> bytes:
        """Encode a partition's unread batches, and cache each encoding for other consumers.

        Raises _NotLive if the topic or its epoch has changed, or if the client's position is inside a batch.
        """
        position = self._client.fetch_positions[topic.name, query.partition]
        client_epoch = query.current_leader_epoch
        if topic.id != position.topic_id:
            raise _NotLive
        if client_epoch != (epoch := epoch_of(topic.created_at, position.lineage)) and is_jjq_epoch(client_epoch):
            raise _NotLive
        chunks = []
        for batch in tail.batches:
            if batch.base_offset < position.offset:
                raise _NotLive
            cache_key = "kafka", epoch, topic.schema_version, topic.config.timestamps
            if (data := batch.forms.get(cache_key)) is None:
                self._encodable_bytes -= batch.size
                if self._encodable_bytes < 0:
                    raise _NotLive if may_block else WouldBlock
                data = batch.forms[cache_key] = encode_recent(topic, query.partition, batch, epoch)
            chunks.append(data)
        return b"".join(chunks)

    def _encode_partition_reply(self, topic: Topic, query: Any, tail: UnreadTail, records: bytes) -> bytes:
        offsets = tail.offsets
        reply = {
            "partition_index": offsets.partition,
            "high_watermark": offsets.end,
            "last_stable_offset": offsets.end,
            "log_start_offset": emptied_at(topic.row, offsets.partition) if topic.config.history_us else offsets.start,
            "records": records or (idle_epochs.empty_batch(query) if self._client.needs_idle_epochs else b""),
        }
        return encode_partition(self._request, reply)

    def _charge_response_memory(self, size: int) -> None:
        memory = self._client.state.response_memory
        if size > self._request.body.max_bytes or size > max(SMALL_BYTES, (memory.limit - memory.used_bytes) // 8):
            raise _NotLive
        if size > _LOOP_BYTES:
            self._client.responses.grow(size)
