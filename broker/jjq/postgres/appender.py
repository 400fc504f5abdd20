"""Appends to a shared store. Small batches become rows, and larger ones become objects.

Pushes that wait together share a statement, whatever their topics and partitions. Every append has a request ID
and leaves a receipt, so that any process can repeat it safely.
"""

import contextlib
import itertools
import json
import os
import threading
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass

import pyarrow as pa

from jjq.base.background import map_concurrently
from jjq.base.backoff import retry_limit
from jjq.columns.buffers import integer_array
from jjq.columns.schema import TIMESTAMP
from jjq.errors import JjqError, StoreError, TopicDeleted
from jjq.format.codec import NO_PRODUCER, EncodedMessage, crc32c
from jjq.format.kafka_routing import forbids_hashing, min_partition_count
from jjq.format.requests import Append, MorePartitions, Request, TopicAppend, batch_for, build_value_request, encode_all
from jjq.format.sequences import OutOfSequence, StaleEpoch, UnknownProducer
from jjq.model import StagedFile, TopicRow, check_name_is_current, is_replaced
from jjq.postgres.definitions import Backlog, DefinitionCache, TopicDefinition
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.notifications import Notifications
from jjq.postgres.shared_appends import SharedAppends
from jjq.postgres.tails import Tails
from jjq.storage.bucket.cold import staged_key
from jjq.storage.contracts import NO_OWNER, SegmentSink
from jjq.storage.group_commit import GroupCommit
from jjq.storage.lifecycle import Lifecycle, OnFirstUse
from jjq.storage.stage_writer import PartitionWriter
from jjq.storage.tailing.recent import MAX_BYTES, RecentBatch
from jjq.storage.tailing.tail_caches import TailCaches
from jjq.storage.topic_cache import TopicCache

INLINE_BYTES = 256 << 10
_REFUSALS = {-1: OutOfSequence, -2: UnknownProducer, -3: StaleEpoch}  # by the result of check_sequence


def receipt_id(topic_id: str, partition: int, producer: bytes, sequence: int) -> str:
    return f"{producer.hex()} {sequence} {topic_id} {partition}" if producer else os.urandom(16).hex()


@dataclass(eq=False, slots=True)
class _InlinePush:
    """The small requests of one call, with their partitions. `offset` becomes 0 once all are written."""

    requests: Sequence[tuple[int, Request]]
    partition_count: int
    size: int
    offset: int = -1
    error: BaseException | None = None

    @property
    def topic_name(self) -> str | None:
        """The name by which the caller knows the topic."""
        return self.requests[0][1].topic_name


@dataclass(slots=True)
class _InlineBatch:
    """Adjacent requests for one partition, encoded as one message."""

    partition: int
    requests: list[Request]
    message: EncodedMessage
    receipt: str


class PostgresAppender:
    """Implements `Appender`."""

    def __init__(
        self,
        driver: PostgresDriver,
        tails: Tails,
        definitions: DefinitionCache,
        backlog: Backlog,
        metadata: TopicCache,
        sink: SegmentSink,
        notifications: Notifications,
        tail_caches: TailCaches,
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
        self._tail_caches = tail_caches
        self.partitions: OnFirstUse[tuple[str, int], _PartitionAppender] = OnFirstUse(self._open_partition)
        self.after_fork()

    def after_fork(self) -> None:
        self._groups: dict[str, tuple[threading.Lock, GroupCommit[_InlinePush]]] = {}  # by topic ID
        self._shared_appends = SharedAppends(self._driver)

    def close(self) -> None:
        for mutex, _ in self._groups.copy().values():
            with mutex:  # waits for a running append
                pass

    def _open_partition(self, key: tuple[str, int]) -> _PartitionAppender:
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

    def roll_early(self, topic: TopicRow, partitions: Sequence[int], now: int) -> int:
        return int(self._driver.call("close_tails", topic_id=topic.id, due=None)["closed"])

    def append(self, topic_id: str, requests: Sequence[tuple[int, Request]], partition_count: int) -> None:
        """Appends (partition, request) pairs: small requests as database rows, and large ones as uploaded objects.

        `partition_count` is the count that the caller used to choose partitions. It is checked only by the first write,
        and 0 turns the check off.
        """
        self._lifecycle.check_open(write=True)
        while requests:
            # Each statement takes only small or only large requests, and keeps the order within each partition.
            small_requests, large_requests, later_requests = self._split_by_size(topic_id, requests)
            attempted_requests: Sequence[tuple[int, Request]] = small_requests or large_requests
            try:
                if small_requests:
                    self._submit(
                        topic_id,
                        _InlinePush(
                            small_requests, partition_count, sum(request.size for _, request in small_requests)
                        ),
                    )
                    attempted_requests = large_requests
                    partition_count = 0
                if large_requests:
                    self._append_objects(topic_id, large_requests, partition_count)
            except JjqError as error:
                for _, request in attempted_requests:
                    request.error = error if request.offset < 0 else None
                raise
            requests = later_requests
            partition_count = 0

    def append_topics(self, writes: Sequence[TopicAppend]) -> None:
        def append(write: TopicAppend) -> None:
            with write.recording_error():
                self.append(write.topic_id, write.requests, write.partition_count)

        # The first topic is sent at once, and the concurrent others share one more round trip.
        list(map_concurrently(append, writes) if len(writes) > 2 else map(append, writes))

    def _split_by_size(
        self, topic_id: str, requests: Sequence[tuple[int, Request]]
    ) -> tuple[list[tuple[int, Request]], list[tuple[int, Append]], list[tuple[int, Request]]]:
        """Splits each partition's requests into leading small ones, the large ones that follow, and the rest."""
        small_requests: list[tuple[int, Request]] = []
        large_requests: list[tuple[int, Append]] = []
        later_requests: list[tuple[int, Request]] = []
        large_partitions = set()
        deferred_partitions = set()
        for partition, request in requests:
            is_large = request.size > INLINE_BYTES and not self._definitions.of(topic_id).is_ephemeral
            if partition in deferred_partitions or (partition in large_partitions and not is_large):
                deferred_partitions.add(partition)
                later_requests.append((partition, request))
            elif is_large:
                assert isinstance(request, Append)
                large_partitions.add(partition)
                large_requests.append((partition, request))
            else:
                small_requests.append((partition, request))
        return small_requests, large_requests, later_requests

    # Inline appends

    def _submit(self, topic_id: str, push: _InlinePush) -> None:
        if (mutex_and_group := self._groups.get(topic_id)) is None:
            mutex = threading.Lock()
            mutex_and_group = self._groups.setdefault(topic_id, (mutex, GroupCommit(mutex)))
        deadline = time.monotonic() + self._driver.database.retry_s
        while True:
            try:
                mutex_and_group[1].submit(push, lambda pushes: self._write(topic_id, pushes))
                return
            except StoreError as error:
                # Retry if the statement stopped at the deadline of an older push that shared it.
                if not error._is_cut_short or time.monotonic() >= min(deadline, retry_limit.unsent_deadline()):
                    raise
            push.error = None

    def _write(self, topic_id: str, pushes: list[_InlinePush]) -> None:
        """Appends the pushes' records to the database, and stores the offsets or the error in each push.

        The caller holds the topic's mutex.
        """
        may_roll = False
        try:
            while pending_pushes := [push for push in pushes if push.offset < 0 and push.error is None]:
                definition = self._writable_definition(topic_id, pending_pushes)
                named_pushes = [push for push in pending_pushes if _check_name(push, definition.row)]
                if named_pushes and not (may_roll or definition.is_ephemeral):
                    self._backlog.make_room()
                routed_pushes = [push for push in named_pushes if self._check_routing(push, definition.row)]
                self._send(definition, routed_pushes, may_roll)
                for push in routed_pushes:
                    # An offset of 0 marks a push as complete, and -1 as still pending.
                    push.offset = 0 if all(request.offset >= 0 for _, request in push.requests) else -1
                may_roll = True
        except JjqError as error:
            if pushes[0].offset < 0:
                raise
            # This thread's own push, the first, was already written, so the error is passed on instead of raised.
            for push in pushes:
                push.error = push.error or error

    def _writable_definition(self, topic_id: str, pushes: Sequence[_InlinePush]) -> TopicDefinition:
        """Returns a topic's definition, which is read again if its cached name or routing would fail a push."""
        definition = self._definitions.of(topic_id)
        name = definition.row.name
        refuses_routing = forbids_hashing(definition.row) and any(push.partition_count for push in pushes)
        if refuses_routing or is_replaced(name) or any(push.topic_name not in (name, None) for push in pushes):
            self._definitions.forget(topic_id)
            return self._definitions.of(topic_id)
        return definition

    def _check_routing(self, push: _InlinePush, topic: TopicRow) -> bool:
        """Returns whether a push may be written to the partitions that were chosen for it.

        If the topic has gained partitions since, the push gets the error MorePartitions, unless some of it is already
        written. Receipts reveal the requests that an earlier attempt wrote.
        """
        has_gained_partitions = 0 < push.partition_count < min_partition_count(topic)
        if not has_gained_partitions:
            return True
        requests_by_receipt = {
            receipt_id(topic.id, partition, request.producer, request.sequence): request
            for partition, request in push.requests
            if isinstance(request, Append) and request.producer
        }
        receipt_rows = self._driver.rows("receipts", ids=list(requests_by_receipt)) if requests_by_receipt else ()
        for receipt, offset, timestamp in receipt_rows:
            requests_by_receipt[receipt].offset = offset
            requests_by_receipt[receipt].timestamp = timestamp
        if all(request.offset < 0 for _, request in push.requests):
            push.error = MorePartitions()
        return push.error is None

    def _send(self, definition: TopicDefinition, pushes: list[_InlinePush], may_roll: bool) -> None:
        """Appends the unwritten requests of `pushes` in one statement, sets their offsets, and notifies readers.

        Requests stay unwritten if the cached topic definition is stale or a segment has filled up.
        """
        topic = definition.row
        requests_by_partition = dict[int, list[Request]]()
        for push in pushes:
            for partition, request in push.requests:
                if request.offset < 0:
                    requests_by_partition.setdefault(partition, []).append(request)
        batches = list[_InlineBatch]()
        bodies = bytearray()
        for partition, requests in sorted(requests_by_partition.items()):
            encoding = encode_all(requests, self._metadata.of(topic.id), topic.schema_version)
            for group, message in zip(*encoding, strict=True):
                producer = b"" if group[0].sequenced else message.producer
                receipt = receipt_id(topic.id, partition, producer, message.sequence)
                batches.append(_InlineBatch(partition, group, message, receipt))
        if not batches:
            return
        fields = {
            "definition": definition.fields,
            "may_roll": may_roll,
            "sequenced": any(batch.requests[0].sequenced for batch in batches),
            "resendable": [batch.receipt for batch in batches if batch.message.producer],
            "batches": [_describe_batch(batch, bodies) for batch in batches],
        }
        sent_at = time.monotonic()
        appended_partitions = set()
        uncached_partitions = set()
        response = self._shared_appends.send(fields, bodies)
        reply = response["reply"]
        new_receipts = set(response["new"])
        for batch, result in zip(batches, reply["results"], strict=True):
            if result and not _settle_refusal(batch.requests[0], result):
                is_new = reply["current"] and (not batch.message.producer or batch.receipt in new_receipts)
                new_receipts.discard(batch.receipt)  # a resend may be in the same statement as its original
                _acknowledge_batch(batch, result[0], result[1])
                appended_partitions.add(batch.partition)
                # A resent batch is not cached, because the log holds its earlier copy, which may differ.
                if not (is_new and self._add_to_tail_cache(definition, batch, sent_at)):
                    uncached_partitions.add(batch.partition)
        self._backlog.may_have_grown |= reply["rolled"] and not definition.is_ephemeral
        if not reply["current"]:
            self._definitions.forget(topic.id)
        if appended_partitions:
            self._notifications.on_change(topic.id, uncached_partitions)
            self._notifications.announce_to_others(topic.id, appended_partitions)

    def _add_to_tail_cache(self, definition: TopicDefinition, batch: _InlineBatch, sent_at: float) -> bool:
        """Adds a committed batch to its partition's tail cache. Returns False if readers must get it from the store."""
        topic = definition.row
        request = batch.requests[0]
        if (cache := self._tail_caches.get(topic.id, batch.partition)) is None:
            return False
        message = batch.message.with_timestamp(request.timestamp) if request.stamps is None else batch.message
        if len(message_bytes := b"".join((message.head, *message.body))) > MAX_BYTES:
            return False
        metadata = self._metadata.of(topic.id)
        version = topic.schema_version
        try:
            recent_batch = RecentBatch(
                request.offset, message.rows, message_bytes, len(message_bytes), metadata, version
            )
        except JjqError:  # a failover drops the cached schemas, but a committed append must not fail
            return False
        self._tail_caches.add(cache, (topic.name, definition.fields["tag"]), [recent_batch], sent_at)
        return True

    # Large appends

    def _append_objects(self, topic_id: str, requests: list[tuple[int, Append]], partition_count: int) -> None:
        """Uploads large requests as segment files, appends the files in one statement, and sets each request's result.

        Raises MorePartitions if the topic has outgrown `partition_count`. A failure discards the uploads.
        """
        requests = sorted(requests, key=lambda routed_request: routed_request[0])
        topic = self._metadata.of(topic_id).row()
        staged_files = list[StagedFile]()
        check_name_is_current(topic_id, topic.name, requests[0][1].topic_name)
        if partition_count and forbids_hashing(topic):
            raise MorePartitions
        partition_ends = self._tails.partition_ends(topic_id, [partition for partition, _ in requests])
        descriptions = []
        file_counts = list[int]()
        writer = None
        try:
            for (partition, request), end in zip(requests, partition_ends, strict=True):
                writer = PartitionWriter(self._sink, topic, partition, NO_OWNER, staged_files)
                writer.add(self._build_physical_batch(topic, request, end.prefix_max_ts))
                writer.finish()
                file_counts.append(len(staged_files) - sum(file_counts))
            staged_files = self._sink.persist(staged_files)
            remaining_files = iter(staged_files)
            for (partition, request), count in zip(requests, file_counts, strict=True):
                files = [asdict(file) | {"key": staged_key(file)} for file in itertools.islice(remaining_files, count)]
                receipt = receipt_id(topic_id, partition, request.producer, request.sequence)
                descriptions.append(
                    {"partition": partition, "request": receipt, "first_ts": request.timestamp, "files": files}
                    | {"rows": request.rows, "sequenced": _sequence_fields(request)}
                )
            function = (
                "append_sequenced_uploads" if any(request.sequenced for _, request in requests) else "append_uploads"
            )
            reply = self._driver.call(
                function, topic_id=topic_id, partition_count=partition_count, requests=json.dumps(descriptions)
            )
            if reply["results"] is None:
                self._metadata.of(topic_id).row()  # raises TopicDeleted
                raise MorePartitions
        except BaseException:
            if writer is not None:
                writer.abandon()
            with contextlib.suppress(JjqError):
                self._sink.discard(staged_files)
            raise
        for (_, request), result in zip(requests, reply["results"], strict=True):
            if not _settle_refusal(request, result):
                request.offset, request.timestamp = result
        self._backlog.may_have_grown = True
        self._notifications.announce(topic_id, {partition for partition, _ in requests})

    def _build_physical_batch(self, topic: TopicRow, request: Append, prefix_max_ts: int) -> pa.RecordBatch:
        """Returns a request's records in the stored schema, with the timestamp column, and sets `request.timestamp`."""
        if request.stamps is None:
            request.timestamp = max(self._driver.now_us(), prefix_max_ts)
            timestamps = pa.repeat(integer_array([request.timestamp], pa.int64())[0], request.rows)
        else:
            request.timestamp, timestamps = request.stamps[0], integer_array(request.stamps, pa.int64())
        schema = self._metadata.of(topic.id).physical_schema(topic.schema_version)
        return batch_for(request, schema, topic.schema_version).add_column(
            0, schema.field(0), timestamps.view(TIMESTAMP)
        )


def _check_name(push: _InlinePush, topic: TopicRow) -> bool:
    """Set `push.error` to TopicDeleted if the topic was replaced or renamed. Return True if the push has no error."""
    try:
        check_name_is_current(topic.id, topic.name, push.topic_name)
    except TopicDeleted as error:
        push.error = error
    return push.error is None


def _describe_batch(batch: _InlineBatch, bodies: bytearray) -> dict[str, object]:
    """Adds a batch's message to `bodies`, and returns its entry for the SQL function `append_batches`."""
    message = batch.message
    first_request = batch.requests[0]
    body = b"".join((message.head, *message.body))
    timestamps = first_request.stamps
    position = len(bodies)
    bodies += body
    return {
        "partition": batch.partition,
        "request": batch.receipt,
        "sequenced": _sequence_fields(first_request),
        "rows": message.rows,
        "times": None if timestamps is None else [timestamps[0], message.min_ts, message.max_ts],
        "crc": crc32c(body),
        "at": position,
        "length": len(body),
    }


def _acknowledge_batch(batch: _InlineBatch, offset: int, timestamp: int) -> None:
    for request in batch.requests:
        request.timestamp = timestamp if request is batch.requests[0] or request.stamps is None else request.stamps[0]
        request.offset = offset
        offset += request.rows


def _sequence_fields(request: Request) -> list[int] | None:
    return None if request.sequenced is None else list(map(int, request.sequenced))


def _settle_refusal(request: Request, result: list[int]) -> bool:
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
        topic_name: str | None = None,
    ) -> tuple[int, int]:
        request = build_value_request(version, value, partition_count, key, push_id, topic_name)
        if request.size > INLINE_BYTES and not isinstance(request, Append):
            request = Append(
                version, (key,), (value,), size=request.size, partition_count=partition_count, topic_name=topic_name
            )
        self.append(request)
        return request.offset, request.timestamp
