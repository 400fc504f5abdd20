"""Appends to a shared store. Small batches become rows, and larger ones become objects.

Pushes that wait together share a statement, whatever their topics and partitions. Every append has a request ID
and leaves a receipt, so that any process can repeat it safely.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import threading
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass

import pyarrow as pa

from jjq.base.background import overlapped
from jjq.columns.buffers import integers
from jjq.columns.schema import TIMESTAMP
from jjq.errors import JjqError
from jjq.format.codec import NO_PRODUCER, Encoded, crc32c
from jjq.format.requests import Append, MorePartitions, Request, TopicAppend, batch_for, encode_all, one_request
from jjq.format.sequences import OutOfSequence, StaleEpoch, UnknownProducer
from jjq.model import StagedFile, TopicRow, is_replaced
from jjq.postgres.definitions import Backlog, Definition, Definitions
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.notifications import Notifications
from jjq.postgres.shared_appends import SharedAppends
from jjq.postgres.tails import Tails
from jjq.storage.bucket.cold import staged_key
from jjq.storage.contracts import SegmentSink
from jjq.storage.following.followers import Followers
from jjq.storage.following.recent import MAX_BYTES, RecentBatch
from jjq.storage.group_commit import GroupCommit
from jjq.storage.lifecycle import Lifecycle, OnFirstUse
from jjq.storage.stage_writer import PartitionWriter
from jjq.storage.topic_cache import TopicCache

INLINE_BYTES = 256 << 10
_REFUSALS = {-1: OutOfSequence, -2: UnknownProducer, -3: StaleEpoch}  # by the result of check_sequence


def receipt_id(topic_id: str, partition: int, producer: bytes, sequence: int) -> str:
    return f"{producer.hex()} {sequence} {topic_id} {partition}" if producer else os.urandom(16).hex()


@dataclass(eq=False, slots=True)
class _Push:
    """The small requests of one call, with their partitions. `offset` becomes 0 once all are written."""

    requests: Sequence[tuple[int, Request]]
    partition_count: int
    size: int
    offset: int = -1
    error: BaseException | None = None


@dataclass(slots=True)
class _Batch:
    """Adjacent requests for one partition, encoded as one message."""

    partition: int
    requests: list[Request]
    message: Encoded
    receipt: str


class PostgresAppender:
    """Implements `Appender`."""

    def __init__(
        self,
        driver: PostgresDriver,
        tails: Tails,
        definitions: Definitions,
        backlog: Backlog,
        metadata: TopicCache,
        sink: SegmentSink,
        notifications: Notifications,
        followers: Followers,
        lifecycle: Lifecycle,
    ) -> None:
        self._driver = driver
        self._tails = tails
        self._definitions = definitions
        self._backlog = backlog
        self._metadata = metadata
        self._sink = sink
        self._lifecycle = lifecycle
        self._notifications = notifications
        self._followers = followers
        self.partitions: OnFirstUse[tuple[str, int], _PartitionAppender] = OnFirstUse(self._partition)
        self.after_fork()

    def after_fork(self) -> None:
        self._groups: dict[str, tuple[threading.Lock, GroupCommit[_Push]]] = {}  # by topic ID
        self._statements = SharedAppends(self._driver)

    def close(self) -> None:
        for mutex, _ in self._groups.copy().values():
            with mutex:  # waits for a running append
                pass

    def _partition(self, key: tuple[str, int]) -> _PartitionAppender:
        self._lifecycle.check_open(write=True)
        return self.partitions.setdefault(key, _PartitionAppender(self, *key))

    def forget(self, topic_ids: Collection[str]) -> None:
        for topic_id in topic_ids:
            self._groups.pop(topic_id, None)
            self._definitions.forget(topic_id)
        for key in self.partitions.copy():
            if key[0] in topic_ids:
                self.partitions.pop(key, None)

    def roll(self, topic: TopicRow, now: int) -> int:
        if not self._driver.row("has_old_tail", topic_id=topic.id, now=now):
            return 0
        return int(self._driver.call("close_tails", topic_id=topic.id, due=now)["closed"])

    def append(self, topic_id: str, requests: Sequence[tuple[int, Request]], partition_count: int) -> None:
        self._lifecycle.check_open(write=True)
        while requests:
            # Each statement takes the requests of one kind that no earlier one of their partition holds back.
            small, large, later = self._split(topic_id, requests)
            attempted: Sequence[tuple[int, Request]] = small or large
            try:
                if small:
                    self._submit(topic_id, _Push(small, partition_count, sum(each.size for _, each in small)))
                    attempted = large
                    partition_count = 0
                if large:
                    self._append_objects(topic_id, large, partition_count)
            except JjqError as error:
                for _, request in attempted:
                    request.error = error if request.offset < 0 else None
                raise
            requests = later
            partition_count = 0

    def append_topics(self, writes: Sequence[TopicAppend]) -> None:
        def append(write: TopicAppend) -> None:
            with write.keeping_error():
                self.append(write.topic_id, write.requests, write.partition_count)

        # The first topic is sent at once, and the concurrent others share one more round trip.
        list(overlapped(append, writes) if len(writes) > 2 else map(append, writes))

    def _split(
        self, topic_id: str, requests: Sequence[tuple[int, Request]]
    ) -> tuple[list[tuple[int, Request]], list[tuple[int, Append]], list[tuple[int, Request]]]:
        """Splits each partition's requests into leading small ones, the large ones that follow, and the rest."""
        small: list[tuple[int, Request]] = []
        large: list[tuple[int, Append]] = []
        later: list[tuple[int, Request]] = []
        has_large = set()
        has_later = set()
        for partition, request in requests:
            is_large = request.size > INLINE_BYTES and not self._definitions.of(topic_id).is_ephemeral
            if partition in has_later or (partition in has_large and not is_large):
                has_later.add(partition)
                later.append((partition, request))
            elif is_large:
                assert isinstance(request, Append)
                has_large.add(partition)
                large.append((partition, request))
            else:
                small.append((partition, request))
        return small, large, later

    # Inline appends

    def _submit(self, topic_id: str, push: _Push) -> None:
        if (found := self._groups.get(topic_id)) is None:
            mutex = threading.Lock()
            found = self._groups.setdefault(topic_id, (mutex, GroupCommit(mutex)))
        found[1].submit(push, lambda pushes: self._write(topic_id, pushes))

    def _write(self, topic_id: str, pushes: list[_Push]) -> None:
        """Sets the result of each push. The caller holds the topic's mutex."""
        may_roll = False
        try:
            while pending := [each for each in pushes if each.offset < 0 and each.error is None]:
                definition = self._writable(topic_id)
                if not (may_roll or definition.is_ephemeral):
                    self._backlog.make_room()
                routed = [each for each in pending if self._is_routed(each, definition.row)]
                self._send(definition, routed, may_roll)
                for each in routed:
                    each.offset = 0 if all(request.offset >= 0 for _, request in each.requests) else -1
                may_roll = True
        except JjqError as error:
            if pushes[0].offset < 0:
                raise
            for each in pushes:  # this thread's own push was written by an earlier statement
                each.error = each.error or error

    def _writable(self, topic_id: str) -> Definition:
        """Raises TopicDeleted if the topic was replaced or renamed."""
        definition = self._definitions.of(topic_id)
        metadata = self._metadata.of(topic_id)
        if definition.row.name != metadata.written_as or is_replaced(definition.row.name):
            self._definitions.forget(topic_id)  # the cached name may be the outdated one
            definition = self._definitions.of(topic_id)
            metadata.check_writable(definition.row)
        return definition

    def _is_routed(self, push: _Push, topic: TopicRow) -> bool:
        """Returns False, after setting its error, if partitions were added before any of the push was written."""
        if not 0 < push.partition_count < topic.partitions:
            return True
        tagged = {
            receipt_id(topic.id, partition, each.producer, each.sequence): each
            for partition, each in push.requests
            if isinstance(each, Append) and each.producer
        }
        for name, offset, timestamp in self._driver.rows("receipts", ids=list(tagged)) if tagged else ():
            tagged[name].offset = offset
            tagged[name].timestamp = timestamp
        if all(request.offset < 0 for _, request in push.requests):
            push.error = MorePartitions()
        return push.error is None

    def _send(self, definition: Definition, pushes: list[_Push], may_roll: bool) -> None:
        """Appends in one statement. Requests stay unwritten if the definition is stale or a segment has filled up."""
        topic = definition.row
        by_partition = dict[int, list[Request]]()
        for push in pushes:
            for partition, request in push.requests:
                if request.offset < 0:
                    by_partition.setdefault(partition, []).append(request)
        batches = list[_Batch]()
        bodies = bytearray()
        for partition, requests in sorted(by_partition.items()):
            encoded = encode_all(requests, self._metadata.of(topic.id), topic.schema_version)
            for group, message in zip(*encoded, strict=True):
                producer = b"" if group[0].sequenced else message.producer
                receipt = receipt_id(topic.id, partition, producer, message.sequence)
                batches.append(_Batch(partition, group, message, receipt))
        if not batches:
            return
        fields = {
            "definition": definition.fields,
            "may_roll": may_roll,
            "sequenced": any(batch.requests[0].sequenced for batch in batches),
            "resendable": [batch.receipt for batch in batches if batch.message.producer],
            "batches": [_describe(batch, bodies) for batch in batches],
        }
        sent_at = time.monotonic()
        appended = set()
        unread = set()
        sent = self._statements.send(fields, bodies)
        reply = sent["reply"]
        new = set(sent["new"])
        for batch, result in zip(batches, reply["results"], strict=True):
            if result and not _refuse(batch.requests[0], result):
                is_new = reply["current"] and (not batch.message.producer or batch.receipt in new)
                new.discard(batch.receipt)  # a resend may be in the same statement as its original
                _settle(batch, result[0], result[1])
                appended.add(batch.partition)
                # For a resend, the log holds an earlier copy, which may differ.
                if not (is_new and self._hand_over(definition, batch, sent_at)):
                    unread.add(batch.partition)
        self._backlog.may_have_grown |= reply["rolled"] and not definition.is_ephemeral
        if not reply["current"]:
            self._definitions.forget(topic.id)
        if appended:
            self._notifications.on_change(topic.id, unread)
            self._notifications.announce_to_others(topic.id, appended)

    def _hand_over(self, definition: Definition, batch: _Batch, sent_at: float) -> bool:
        """Gives a committed batch to its partition's follower. Returns False if readers must get it from the store."""
        topic = definition.row
        first = batch.requests[0]
        if (follower := self._followers.get(topic.id, batch.partition)) is None:
            return False
        message = batch.message.stamped(first.timestamp) if first.stamps is None else batch.message
        if len(data := b"".join((message.head, *message.body))) > MAX_BYTES:
            return False
        metadata = self._metadata.of(topic.id)
        version = topic.schema_version
        try:
            recent = RecentBatch(first.offset, message.rows, data, len(data), metadata, version)
        except JjqError:  # a failover drops the cached schemas, but a committed append must not fail
            return False
        self._followers.add(follower, (topic.name, definition.fields["tag"]), [recent], sent_at)
        return True

    # Large appends

    def _append_objects(self, topic_id: str, requests: list[tuple[int, Append]], partition_count: int) -> None:
        requests = sorted(requests, key=lambda each: each[0])
        topic = self._metadata.of(topic_id).row()
        staged = list[StagedFile]()
        self._metadata.of(topic_id).check_writable(topic)
        ends = self._tails.ends(topic_id, [partition for partition, _ in requests])
        described = []
        counts = list[int]()
        writer = None
        try:
            for (partition, request), end in zip(requests, ends, strict=True):
                writer = PartitionWriter(self._sink, topic, partition, None, staged)
                writer.add(self._stamped(topic, request, end.prefix_max_ts))
                writer.finish()
                counts.append(len(staged) - sum(counts))
            staged = self._sink.persist(staged)
            remaining = iter(staged)
            for (partition, request), count in zip(requests, counts, strict=True):
                files = [asdict(each) | {"key": staged_key(each)} for each in itertools.islice(remaining, count)]
                receipt = receipt_id(topic_id, partition, request.producer, request.sequence)
                described.append(
                    {"partition": partition, "request": receipt, "first_ts": request.timestamp, "files": files}
                    | {"rows": request.rows, "sequenced": _sequenced(request)}
                )
            function = "append_sequenced_uploads" if any(each.sequenced for _, each in requests) else "append_uploads"
            reply = self._driver.call(
                function, topic_id=topic_id, partition_count=partition_count, requests=json.dumps(described)
            )
            if reply["results"] is None:
                self._metadata.of(topic_id).row()  # raises TopicDeleted
                raise MorePartitions
        except BaseException:
            if writer is not None:
                writer.abandon()
            with contextlib.suppress(JjqError):
                self._sink.discard(staged)
            raise
        for (_, request), result in zip(requests, reply["results"], strict=True):
            if not _refuse(request, result):
                request.offset, request.timestamp = result
        self._backlog.may_have_grown = True
        self._notifications.announce(topic_id, {partition for partition, _ in requests})

    def _stamped(self, topic: TopicRow, request: Append, prefix_max_ts: int) -> pa.RecordBatch:
        """The request's physical columns. Also sets its timestamp."""
        if request.stamps is None:
            request.timestamp = max(self._driver.now_us(), prefix_max_ts)
            stamps = pa.repeat(integers([request.timestamp], pa.int64())[0], request.rows)
        else:
            request.timestamp, stamps = request.stamps[0], integers(request.stamps, pa.int64())
        schema = self._metadata.of(topic.id).physical(topic.schema_version)
        return batch_for(request, schema, topic.schema_version).add_column(0, schema.field(0), stamps.view(TIMESTAMP))


def _describe(batch: _Batch, bodies: bytearray) -> dict[str, object]:
    """Adds a batch's message to `bodies`, and returns its entry for the SQL function `append_batches`."""
    message = batch.message
    first = batch.requests[0]
    body = b"".join((message.head, *message.body))
    stamps = first.stamps
    at = len(bodies)
    bodies += body
    return {
        "partition": batch.partition,
        "request": batch.receipt,
        "sequenced": _sequenced(first),
        "rows": message.rows,
        "times": None if stamps is None else [stamps[0], message.min_ts, message.max_ts],
        "crc": crc32c(body),
        "at": at,
        "length": len(body),
    }


def _settle(batch: _Batch, offset: int, timestamp: int) -> None:
    for request in batch.requests:
        request.timestamp = timestamp if request is batch.requests[0] or request.stamps is None else request.stamps[0]
        request.offset = offset
        offset += request.rows


def _sequenced(request: Request) -> list[int] | None:
    return None if request.sequenced is None else list(map(int, request.sequenced))


def _refuse(request: Request, result: list[int]) -> bool:
    """Settles a request, and returns True, if its result is a refusal."""
    if result[0] < 0 and isinstance(request, Append):
        request.refuse(_REFUSALS[result[0]]())
    return result[0] < 0


class _PartitionAppender:
    """Implements `PartitionAppender`."""

    def __init__(self, appender: PostgresAppender, topic_id: str, partition: int) -> None:
        self._appender = appender
        self._topic_id = topic_id
        self._partition = partition

    def append(self, request: Request) -> None:
        self._appender.append(self._topic_id, ((self._partition, request),), request.partition_count)

    def append_value(
        self,
        version: int,
        value: bytes,
        partition_count: int = 0,
        key: bytes | None = None,
        push_id: tuple[bytes, int] = NO_PRODUCER,
    ) -> tuple[int, int]:
        request = one_request(version, value, partition_count, key, push_id)
        if request.size > INLINE_BYTES and not isinstance(request, Append):
            request = Append(version, (key,), (value,), size=request.size, partition_count=partition_count)
        self.append(request)
        return request.offset, request.timestamp
