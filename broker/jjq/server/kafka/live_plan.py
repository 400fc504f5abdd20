"""Reads the fetches of a consumer that has caught up, and builds their responses from the tail cache.

Such a consumer repeats one request, in which only the offsets and the order of the partitions change. Each partition is
therefore decoded and checked once, and then recognised by its bytes. A delivery patches the new offset into those bytes:

    request 1:  t/0 at 5, t/1 at 9      decoded
    response:   t/0 has 2 records       t/0 is now expected at 7
    request 2:  t/1 at 9, t/0 at 7      two dictionary lookups

An idle partition's reply is reused while its tail is unchanged. Errors, losses and limits are left to `fetch.py`.
"""

import copy
import struct
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from jjq.api.topic import Topic
from jjq.base.blocking import WouldBlock
from jjq.model import PartitionOffsets, TopicRow
from jjq.scans.history import emptied_at
from jjq.server.kafka import idle_epochs
from jjq.server.kafka.epochs import epoch_of, is_jjq_epoch
from jjq.server.kafka.fetch_encoding import encode_recent
from jjq.server.kafka.fetch_layout import FetchLayout, layout_of
from jjq.server.kafka.messages import decode
from jjq.server.kafka.state import Client, FetchPosition
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.internals import ReaderPosition, Tail, TailCache, UnreadTail, Wait, tail_caches_of

_LOOP_BYTES = 32 << 10  # more than this is encoded in a thread
_RESPONSE_BYTES = 1 << 20
_SETTINGS_AT = 8  # after a request's API key, version and correlation ID
_INT32 = struct.Struct(">i")


class NotLive(Exception):
    """The fetch needs more than the tail cache offers."""


class StaleTails(WouldBlock):
    """The tail cache must check the store for these positions."""

    def __init__(self, positions: list[ReaderPosition]) -> None:
        self.positions = positions


@dataclass(eq=False, slots=True)
class _LivePartition:
    """A partition as its consumer will ask for it next. `reply` is valid for as long as `cache` has `tail`."""

    number: int
    query: bytes
    client_epoch: int
    max_bytes: int
    position: FetchPosition
    cache: TailCache | None = None
    tail: Tail | None = None
    reply: bytes = b""


@dataclass(eq=False, slots=True)
class _LiveTopic:
    name: str
    encoded_name: bytes
    row: TopicRow | None = None  # of the shared handle, when `handle` was copied from it
    handle: Topic | None = None
    partitions_by_query: dict[bytes, _LivePartition] = field(default_factory=dict)
    partitions_by_number: dict[int, _LivePartition] = field(default_factory=dict)


class _Settings(NamedTuple):
    """What a consumer's requests have in common: their first four bytes, and those around their topics."""

    api: bytes
    head: bytes
    trailer: bytes
    layout: FetchLayout
    max_wait_ms: int
    min_bytes: int
    max_bytes: int


class LiveRequest(NamedTuple):
    frame: bytes
    settings: _Settings
    topics: list[tuple[_LiveTopic, list[_LivePartition]]]

    def partition_keys(self) -> set[tuple[str, int]]:
        return {(member.position.topic_id, member.number) for _, members in self.topics for member in members}


class _Delivery(NamedTuple):
    """The new records of a partition. `tail` is the one that has them, if that is known."""

    topic: _LiveTopic
    records: bytes
    offsets: PartitionOffsets
    cache: TailCache | None
    tail: Tail | None


def _find_changes(request: LiveRequest, oldest_check: float) -> list[tuple[_LiveTopic, _LivePartition]]:
    """Return the partitions whose replies may be out of date. `TailCache.is_stale` is written out, for speed."""
    changed_partitions = []
    for topic, partitions in request.topics:
        for partition in partitions:
            cache = partition.cache
            if (
                cache is None
                or cache.tail is not partition.tail
                or cache.notice != cache.checked_notice
                or cache.checked_at < oldest_check
            ):
                changed_partitions.append((topic, partition))
    return changed_partitions


class LivePlan:
    """One connection's partitions, while only live fetches move its positions. Used by one thread at a time."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._tail_caches = tail_caches_of(client.state.store)
        self._settings: _Settings | None = None
        self._topics: dict[bytes, _LiveTopic] = {}  # by encoded name
        self._encodable_bytes = 0  # the bytes that the running attempt may still encode

    def forget(self) -> None:
        self._settings = None
        self._topics = {}

    def keep_only(self, request: LiveRequest) -> None:
        """Forget the partitions that a request omits, so that a later request for them is not recognised."""
        self._topics = {topic.encoded_name: topic for topic, _ in request.topics}
        requested_partitions = {*partitions for _, partitions in request.topics}
        for topic in self._topics.values():
            for partition in set(topic.partitions_by_number.values()) - requested_partitions:
                del topic.partitions_by_number[partition.number]
                del topic.partitions_by_query[partition.query]

    def recognise(self, frame: bytes) -> LiveRequest | None:
        """Return the request if all of its parts are known, without decoding it."""
        settings = self._settings
        if settings is None or not (frame.startswith(settings.api) and frame.startswith(settings.head, _SETTINGS_AT)):
            return None
        size = settings.layout.query_size
        at = _SETTINGS_AT + len(settings.head) + 4
        topics = []
        try:
            for _ in range(int.from_bytes(frame[at - 4 : at])):
                name_end = at + 2 + int.from_bytes(frame[at : at + 2])
                topic = self._topics[frame[at:name_end]]
                start = name_end + 4
                at = start + size * int.from_bytes(frame[name_end:start])
                partitions = topic.partitions_by_query
                topics.append((topic, [partitions[frame[index : index + size]] for index in range(start, at, size)]))
        except KeyError:
            return None
        is_complete = at <= len(frame) and frame[at:] == settings.trailer
        return LiveRequest(frame, settings, topics) if is_complete else None

    def learn(self, frame: bytes) -> LiveRequest | None:
        """Decode a request. Returns None unless it waits, and continues where the client's last fetches ended.

        Raises ProtocolError.
        """
        request = decode(frame)
        body = request.body
        if body.session_id or body.max_wait_ms <= 0 or body.min_bytes <= 0:
            return None
        if self._settings is not None and not frame.startswith(self._settings.api):
            self.forget()
        layout = layout_of(request.version)
        head_end = layout.topics_at(frame)
        at = head_end + 4
        for topic_query in body.topics:
            name_end = at + 2 + int.from_bytes(frame[at : at + 2])
            topic = self._topics.get(frame[at:name_end]) or _LiveTopic(topic_query.topic, frame[at:name_end])
            at = name_end + 4
            for query in topic_query.partitions:
                if not self._learn_partition(topic, query, frame[at : at + layout.query_size]):
                    return None
                at += layout.query_size
                self._topics[topic.encoded_name] = topic
        head = frame[_SETTINGS_AT:head_end]
        self._settings = _Settings(
            frame[:4], head, frame[at:], layout, body.max_wait_ms, body.min_bytes, body.max_bytes
        )
        return self.recognise(frame)

    def _learn_partition(self, topic: _LiveTopic, query: Any, encoded_query: bytes) -> bool:
        if encoded_query in topic.partitions_by_query:
            return True
        position = self._client.fetch_positions.get((topic.name, query.partition))
        if position is None or position.offset != query.fetch_offset:
            return False
        if (outdated_partition := topic.partitions_by_number.get(query.partition)) is not None:
            del topic.partitions_by_query[outdated_partition.query]
        partition = _LivePartition(
            query.partition, encoded_query, query.current_leader_epoch, query.partition_max_bytes, position
        )
        topic.partitions_by_query[encoded_query] = partition
        topic.partitions_by_number[query.partition] = partition
        return True

    def try_response(self, request: LiveRequest, wait: Wait, now: float, *, may_block: bool) -> bytes | None:
        """Return the response and move the client's positions, or return None if it is not due yet.

        Raises NotLive, without moving any position, if the fetch needs the general path. Without `may_block`, raises
        WouldBlock if it needs a thread.
        """
        oldest_check = wait.oldest_check(now, self._tail_caches.watch.poll_s)
        changed_partitions = _find_changes(request, oldest_check)
        if not (changed_partitions or wait.is_last):
            return None
        self._encodable_bytes = _RESPONSE_BYTES if may_block else _LOOP_BYTES
        if self._renew_handles(request, may_block):
            changed_partitions = _find_changes(request, oldest_check)
        deliveries = self._read_tails(changed_partitions, wait, may_block)
        size = 0
        for delivery in deliveries.values():
            size += len(delivery.records)
        if size < request.settings.min_bytes and not wait.is_last:
            return None
        self.check_rights(request)
        self._charge_response_memory(request, size)
        response = self._encode_response(request, deliveries)
        self._client.fetch_count += 1
        for partition, delivery in deliveries.items():
            self._move_past(partition, delivery)
        return response

    def check_rights(self, request: LiveRequest) -> None:
        """Raises NotLive unless the token's own patterns let it read the topics, or Unauthorized."""
        for topic, _ in request.topics:
            if not self._client.caller.is_granted("read", topic.name):
                raise NotLive

    def _renew_handles(self, request: LiveRequest, may_block: bool) -> bool:
        """Give each topic its recent definition, and return whether any was renewed.

        Without `may_block`, it uses only cached handles, or raises WouldBlock. Raises NotLive if a topic is missing, or so new that its records may still be withheld.
        """
        state = self._client.state
        find_handle = state.topics(topic.name for topic, _ in request.topics).get if may_block else state.recent_topic
        is_renewed = False
        for topic, _ in request.topics:
            handle = find_handle(topic.name)
            if handle is None:
                raise NotLive if may_block else WouldBlock
            if handle.row is not topic.row:
                self._adopt_handle(topic, handle)
                is_renewed = True
        return is_renewed

    def _adopt_handle(self, topic: _LiveTopic, shared_handle: Topic) -> None:
        handle = copy.copy(shared_handle).stay()  # a push moves the shared one to the successor of a corrected topic
        if handle.name != topic.name or (handle.id, handle.created_at) not in self._client.settled_topics:
            raise NotLive
        if handle.row != topic.row:
            for partition in topic.partitions_by_number.values():
                partition.cache = None
        topic.handle = handle
        topic.row = handle.row

    def _read_tails(
        self, partitions: list[tuple[_LiveTopic, _LivePartition]], wait: Wait, may_block: bool
    ) -> dict[_LivePartition, _Delivery]:
        """Return the new records of those partitions that have any, and renew the replies of the others."""
        positions: list[ReaderPosition] = []
        earlier_tails = []
        for topic, partition in partitions:
            position = partition.position
            if topic.row is None or position.topic_id != topic.row.id:
                raise NotLive
            positions.append((topic.row, partition.number, position.offset, position.lineage))
            cache = self._tail_caches.get(position.topic_id, partition.number)
            earlier_tails.append((cache, None if cache is None else cache.tail))
        try:
            unread_tails = self._tail_caches.find_unread(positions, wait, may_block=may_block)
        except WouldBlock:
            raise StaleTails(positions) from None
        deliveries = {}
        for (topic, partition), unread_tail, (cache, tail) in zip(partitions, unread_tails, earlier_tails, strict=True):
            if unread_tail is None:
                raise NotLive
            is_same_tail = tail is not None and tail.offsets is unread_tail.offsets
            records = self._encode_records(topic, partition, unread_tail, may_block)
            delivery = _Delivery(topic, records, unread_tail.offsets, cache if is_same_tail else None, tail)
            if records:
                deliveries[partition] = delivery
            else:
                self._set_idle(partition, delivery)
        return deliveries

    def _encode_records(self, topic: _LiveTopic, partition: _LivePartition, tail: UnreadTail, may_block: bool) -> bytes:
        """Return a partition's new records as Kafka record batches. The bytes are cached, so other consumers reuse them.

        Raises NotLive if the epoch has changed, the client's position is inside a batch, or the records do not fit.
        """
        handle = topic.handle
        assert handle is not None
        assert topic.row is not None
        epoch = epoch_of(topic.row.created_at, partition.position.lineage)
        if partition.client_epoch != epoch and is_jjq_epoch(partition.client_epoch):
            raise NotLive
        chunks = []
        cache_key = "kafka", epoch, topic.row.schema_version, handle.config.timestamps
        for batch in tail.batches:
            if batch.base_offset < partition.position.offset:
                raise NotLive
            if (data := batch.forms.get(cache_key)) is None:
                self._encodable_bytes -= batch.size
                if self._encodable_bytes < 0:
                    raise NotLive if may_block else WouldBlock
                data = batch.forms[cache_key] = encode_recent(handle, partition.number, batch, epoch)
            chunks.append(data)
        records = b"".join(chunks)
        if len(records) > partition.max_bytes:
            raise NotLive
        return records

    def _charge_response_memory(self, request: LiveRequest, size: int) -> None:
        memory = self._client.state.response_memory
        free_bytes = max(SMALL_BYTES, (memory.limit - memory.used_bytes) // 8)
        if size > min(request.settings.max_bytes, _RESPONSE_BYTES, free_bytes):
            raise NotLive
        if size > _LOOP_BYTES:
            self._client.responses.grow(size)

    def _encode_response(self, request: LiveRequest, deliveries: dict[_LivePartition, _Delivery]) -> bytes:
        chunks = [b"", request.frame[4:_SETTINGS_AT], request.settings.layout.response_head]
        chunks.append(_INT32.pack(len(request.topics)))
        for topic, partitions in request.topics:
            chunks += topic.encoded_name, _INT32.pack(len(partitions))
            for partition in partitions:
                if partition in deliveries:
                    delivery = deliveries[partition]
                    chunks += self._encode_head(delivery, len(delivery.records)), delivery.records
                else:
                    chunks.append(partition.reply)
        chunks[0] = _INT32.pack(sum(map(len, chunks)))
        return b"".join(chunks)

    def _encode_head(self, delivery: _Delivery, record_bytes: int) -> bytes:
        """Encode the fields of a partition's reply that precede its records."""
        handle = delivery.topic.handle
        assert handle is not None
        assert self._settings is not None
        offsets = delivery.offsets
        start = emptied_at(handle.row, offsets.partition) if handle.row.has_bases else offsets.start
        return self._settings.layout.encode_partition_head(offsets.partition, start, offsets.end, record_bytes)

    def _move_past(self, partition: _LivePartition, delivery: _Delivery) -> None:
        """Move a partition's position to the end of its delivered records, and expect its next query there."""
        assert self._settings is not None
        topic = delivery.topic
        assert topic.row is not None
        end = delivery.offsets.end
        record_bytes = len(delivery.records) // (end - partition.position.offset)
        fetch_number = self._client.fetch_count
        position = FetchPosition(topic.row.id, delivery.offsets.lineage, end, record_bytes, fetch_number, topic.row)
        partition.position = self._client.fetch_positions[topic.name, partition.number] = position
        del topic.partitions_by_query[partition.query]
        partition.query = self._settings.layout.with_offset(partition.query, end)
        topic.partitions_by_query[partition.query] = partition
        self._set_idle(partition, delivery)

    def _set_idle(self, partition: _LivePartition, delivery: _Delivery) -> None:
        """Prepare the reply of a partition whose position is the end of a delivery's tail."""
        records = b""
        if self._client.needs_idle_epochs:
            records = idle_epochs.empty_batch(partition.position.offset, partition.client_epoch)
        partition.reply = self._encode_head(delivery, len(records)) + records
        partition.cache = delivery.cache
        partition.tail = delivery.tail
