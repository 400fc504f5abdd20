"""Produce requests. Those that wait together on a connection are appended in one call, and share a commit.

Most of the cost is per batch, so a partition's small batches are also decoded together.
"""

import functools
import math
import secrets
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access import append
from jjq.api.topic import Topic
from jjq.base.background import map_concurrently
from jjq.base.blocking import WouldBlock, before_blocking, without_blocking
from jjq.base.clock import LATEST_US
from jjq.columns.headers import headers_size
from jjq.errors import JjqError, RecordTooLarge
from jjq.format.requests import Append
from jjq.format.sequences import ID_BITS, REMEMBERED_BATCHES, ProducerSequence, StaleEpoch, UnknownProducer
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.kafka import configs, rows
from jjq.server.kafka.codes import Code, KafkaError, ProtocolError
from jjq.server.kafka.messages import PRODUCE, Reply, Request, api_of, decode
from jjq.server.kafka.record_arrays import RecordColumns
from jjq.server.kafka.records import (
    NO_TIMESTAMP,
    DecodeBudget,
    DecodedBatch,
    OpenedBatch,
    decode_batch,
    decode_together,
    open_batch,
    sequence_of,
)
from jjq.server.kafka.small_batches import SMALL_BYTES
from jjq.server.kafka.state import Client, FailedBatches, check_partition
from jjq.server.kafka.transactions import buffering, coordinator
from jjq.server.kafka.writer import OnWritten
from jjq.server.memory import Reservation
from jjq.server.operations.internals import internals, mark_kafka_routed, store_time_us
from jjq.server.operations.limits import check_limit
from jjq.server.workers import LARGE_WRITE_BYTES

_GROUP_BYTES = 8 << 20  # a group takes no further request after this much, decompressed
_GROUP_BATCHES = 1000
_LOOP_BYTES = 256 << 10  # a group that needs more memory is decoded in a thread
_MAX_RECORD_ERRORS = 1000
_MAX_FAILED_BATCHES = 10_000
_MAX_TOPIC_NAME = 249
_MAX_DELAY_S = 15.0  # half of the clients' default timeout


def init_producer_id(client: Client, request: Request) -> Reply:
    """Give a producer its ID.

    IDs are random, so brokers need not agree on a counter, and a client cannot guess the ID of another.
    """
    if request.body.transactional_id is not None:
        return coordinator.init_producer_id(client, request)
    if not client.can_somewhere(PERMISSION_FOR["push"]):
        return {"error_code": Code.CLUSTER_AUTHORIZATION_FAILED, "producer_epoch": -1}
    return {"producer_id": secrets.randbits(ID_BITS)}


class NoMemory(Exception):
    """A request cannot be decoded until the connection's memory is admitted. Call `ProduceGroup.read` again then."""


class _ReceivedBatch(NamedTuple):
    """A batch that awaits decoding. `budget` is its request's."""

    topic: Topic
    partition: int
    batch: OpenedBatch
    sequenced: ProducerSequence | None
    budget: DecodeBudget
    reply: Reply


@dataclass(slots=True)
class _PartitionWrite:
    topic: Topic
    partition: int
    request: Append
    replies: list[tuple[int, Reply]]  # the record count and reply of each batch in the request
    is_answered: bool = False

    @property
    def key(self) -> tuple[str, int, int]:
        """Its key in `Client.failed_batches`."""
        sequenced = self.request.sequenced
        return self.topic.name, self.partition, -1 if sequenced is None else sequenced.producer


class ProduceGroup:
    """The leading produce requests of a connection's input. Call `write` or `refuse`, and then use `replies`."""

    def __init__(self, client: Client, memory: Reservation) -> None:
        self._client = client
        self._memory = memory
        self._decoded_bytes = self._charged_bytes = 0  # bytes of memory
        self.largest_batch_bytes = 0  # the size of the largest batch
        self.small_batch_topics: list[str] = []  # one entry for each small batch
        self._received_batches: list[_ReceivedBatch] = []
        self._undecoded_groups: deque[list[_ReceivedBatch]] = deque()
        # For the headers of joined batches. A strong reference would keep all records until the next garbage collection.
        use_memory = functools.partial(ProduceGroup._use_memory, weakref.proxy(self))
        self._joint_budget = DecodeBudget(0, use_memory=use_memory)
        self._writes: list[_PartitionWrite] = []
        self._transactional_id: str | None = None  # the transactional ID of all its requests
        self._has_begun = False  # it was charged to the token's rate, and may be partly written
        self._record_count = self._body_bytes = self._batch_count = 0
        self.replies: list[tuple[Request, Reply]] = []
        self.may_be_limited = True  # False once its token is known to have no rate limit
        self.max_delay_s = math.inf  # how long the requests can wait without their client sending them again

    @property
    def is_read(self) -> bool:
        return bool(self.replies) and not self._undecoded_groups

    @property
    def wants_more(self) -> bool:
        """Whether to read requests that have arrived meanwhile. An idempotent producer has only a few in flight."""
        return len(self.replies) < REMEMBERED_BATCHES and self._has_room and not self._has_begun

    @property
    def topics(self) -> set[Topic]:
        return {write.topic for write in self._writes}

    @property
    def is_small(self) -> bool:
        """Whether the shared writer may append it."""
        return self._transactional_id is None and self._body_bytes <= LARGE_WRITE_BYTES

    @property
    def _has_room(self) -> bool:
        return self._body_bytes < _GROUP_BYTES and self._batch_count < _GROUP_BATCHES

    def read(self, frames: deque[bytes]) -> None:
        """Take produce requests from `frames` and decode their batches. The first call takes at least one request.

        Raises ProtocolError, NoMemory or, under `without_blocking`, WouldBlock. After NoMemory or WouldBlock, another
        call continues the work.
        """
        if not self._undecoded_groups:
            self._take_requests(frames)
            self.small_batch_topics += [
                received_batch.topic.name
                for received_batch in self._received_batches
                if len(received_batch.batch.body) < SMALL_BYTES
            ]
            self._undecoded_groups = _group_small_batches(self._received_batches)
            self._received_batches = []
        while self._undecoded_groups:
            group = self._undecoded_groups[0]
            budget = self._joint_budget if len(group) > 1 else group[0].budget
            savepoint = self._decoded_bytes, budget.items
            try:
                is_done = self._decode_batches(group, budget)
            except NoMemory, WouldBlock:
                self._decoded_bytes, budget.items = savepoint
                raise
            self._undecoded_groups.popleft()
            if not is_done:
                # The batches could not be decoded together, so queue them one by one.
                self._undecoded_groups.extendleft([batch] for batch in reversed(group))

    def _take_requests(self, frames: deque[bytes]) -> None:
        """Move the leading produce requests that have the same transactional ID from `frames` into this group.

        A request that is malformed, needs memory or would block is left for the next group. If this group is still
        empty, the error is raised instead.
        """
        while frames and api_of(frames[0]) is PRODUCE and self._has_room:
            try:
                request = decode(frames[0])
            except ProtocolError:
                if self.replies:
                    return
                raise
            if self.replies and request.body.transactional_id != self._transactional_id:
                return
            self._transactional_id = request.body.transactional_id
            try:
                topics = self._add_request(request)
            except NoMemory, WouldBlock:
                if self.replies:
                    return
                raise
            frames.popleft()
            if request.body.acks:
                timeout_ms = request.body.timeout_ms
                # A request may be delayed for half of its timeout.
                self.max_delay_s = min(
                    self.max_delay_s, _MAX_DELAY_S, timeout_ms / 2000 if timeout_ms > 0 else math.inf
                )
            # Keep only `acks` as the request's body, so that its records can be freed.
            self.replies.append((request._replace(body=request.body.acks), {"responses": topics}))

    def _add_request(self, request: Request) -> list[Reply]:
        """Add all batches of a request, and return its replies by topic. After NoMemory or WouldBlock, add none."""
        budget = DecodeBudget(self._client.state.settings.max_request_bytes, use_memory=self._use_memory)
        savepoint = (
            len(self._received_batches),
            self._body_bytes,
            self._batch_count,
            self._decoded_bytes,
            self.largest_batch_bytes,
        )
        refusals: list[Callable[[], None]] = []  # recorded last, because an interrupted request is added again
        try:
            topics = [
                {
                    "name": topic.name,
                    "partition_responses": [
                        self._add_batch(request, topic.name, partition, budget, refusals)
                        for partition in topic.partition_data
                    ],
                }
                for topic in request.body.topic_data
            ]
        except NoMemory, WouldBlock:
            count, self._body_bytes, self._batch_count, self._decoded_bytes, self.largest_batch_bytes = savepoint
            del self._received_batches[count:]
            raise
        for refuse in refusals:
            refuse()
        return topics

    def _use_memory(self, size: int) -> None:
        """Charge `size` more decoded bytes to the connection, and raise NoMemory if they are not admitted.

        This runs in a thread pool, so it must not wait for memory. The caller waits and decodes the request again. An
        interrupted decode is charged twice its size so far, and keeps that charge, so that a request needs few attempts
        and the queue for memory keeps moving.
        """
        self._decoded_bytes += size
        if self._decoded_bytes > _LOOP_BYTES:
            before_blocking()
        if self._decoded_bytes > self._charged_bytes:
            self._charge_memory(self._decoded_bytes)
            if not self._memory.try_admit():
                self._charge_memory(self._decoded_bytes if self.is_read else 2 * self._decoded_bytes)
                raise NoMemory

    def _charge_memory(self, total: int) -> None:
        self._memory.grow(total - self._charged_bytes)
        self._charged_bytes = total

    def _add_batch(
        self, request: Request, name: str, partition: Any, budget: DecodeBudget, refusals: list[Callable[[], None]]
    ) -> Reply:
        """Check one partition's batch, queue it for decoding, and return its reply, which is completed later.

        If the batch is invalid, a function that refuses it is added to `refusals` instead.
        """
        client = self._client
        reply = {"index": partition.index}
        self._batch_count = self._batch_count + 1
        topic = None
        try:
            if request.body.acks not in (-1, 0, 1):
                raise KafkaError(Code.INVALID_REQUIRED_ACKS)
            with client.translate_errors(Code.INVALID_RECORD):
                client.caller.authorize("push", name)
                topic = client.state.topic(name)
                if partition.index >= topic.partitions:
                    topic.catch_up()
                if not 0 <= partition.index < topic.partitions:
                    raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION, f"the topic has no partition {partition.index}")
                batch = open_batch(partition.records or b"", budget, self._transactional_id is not None)
                self._body_bytes, self.largest_batch_bytes = (
                    self._body_bytes + len(batch.body),
                    max(self.largest_batch_bytes, len(batch.body)),
                )
                self._received_batches.append(
                    _ReceivedBatch(topic, partition.index, batch, sequence_of(partition.records), budget, reply)
                )
        except KafkaError as error:
            name, sequenced = name[: _MAX_TOPIC_NAME + 1], sequence_of(partition.records)
            # Copy the error, because its traceback would keep the batch in memory.
            refusal = KafkaError(error.code, error.message, *error.records)
            refusals.append(
                functools.partial(self._refuse_batch, name, reply, sequenced, refusal, exists=topic is not None)
            )
        return reply

    def _decode_batches(self, group: list[_ReceivedBatch], budget: DecodeBudget) -> bool:
        """Decode a partition's batches into one pending write. A single invalid batch is refused.

        Returns False if several batches cannot be decoded together. The caller then decodes them one by one, so that an
        invalid batch fails alone.
        """
        first_batch = group[0]
        opened_batches = [member.batch for member in group]
        try:
            with self._client.translate_errors(Code.INVALID_RECORD):
                batch = (
                    decode_together(opened_batches, budget)
                    if len(group) > 1
                    else decode_batch(first_batch.batch, budget)
                )
                if batch is None:
                    return False
                _check_sizes(batch, self._client.state.settings.max_record_bytes)
                topic, request = self._prepare_append(first_batch.topic, first_batch.partition, batch)
        except KafkaError as error:
            if len(group) > 1:
                return False
            self._refuse_batch(first_batch.topic.name, first_batch.reply, first_batch.sequenced, error)
        else:
            request.sequenced, self._record_count = first_batch.sequenced, self._record_count + request.rows
            replies = [(member.batch.rows, member.reply) for member in group]
            self._writes.append(_PartitionWrite(topic, first_batch.partition, request, replies))
        return True

    def _prepare_append(self, topic: Topic, partition: int, batch: DecodedBatch) -> tuple[Topic, Append]:
        """Return the topic and the append for a batch.

        Clients do not retry a refused record, so a refusal is checked again if the cached topic is out of date.
        """
        now = store_time_us(self._client.state.store)
        try:
            return topic, _accept_batch(topic, partition, batch, now)
        except JjqError, KafkaError:
            self._client.state.forget_topic(topic.name)
            current_topic = self._client.state.topic(topic.name)
            if (current_topic.id, current_topic.config) == (topic.id, topic.config):
                raise
        check_partition(partition, range(current_topic.partitions))
        return current_topic, _accept_batch(current_topic, partition, batch, now)

    def write(self, *, may_block: bool = True) -> None:
        """Append the batches, or add them to their transaction.

        Raises TooManyRequests, without writing, while the token is over its rate. Without `may_block`, raises
        WouldBlock if a write would block; another call then writes the remaining batches.
        """
        if self._writes and not self._has_begun:
            self.may_be_limited = self._client.caller.charge_rate_limit(self._record_count, self._body_bytes)
            self._has_begun = True
        if self._transactional_id is not None and self._writes:
            self._buffer_in_transaction(self._transactional_id, may_block)
        by_topic = self._unanswered_by_topic()
        # Concurrency saves time from three topics on: a shared store sends the first topic at once, and all other
        # concurrent topics together in a second round trip.
        is_concurrent = len(by_topic) > 2 and not self._client.state.is_local
        map_topics = map_concurrently if is_concurrent else map
        list(map_topics(functools.partial(self._append_to_topic, may_block=may_block), by_topic.values()))

    def submit_shared(self, on_written: OnWritten) -> bool:
        """Pass the remaining batches to the writer that all connections share, after `write` raised WouldBlock.

        Call `answer_shared` once it has called back. Returns False if the group must be written in a thread of its own.
        """
        groups = self._unanswered_by_topic().values()
        # After a correction, one name can occur with two topic IDs. The shared writer would not keep their order.
        is_corrected = len(groups) > 1 and len({writes[0].topic.name for writes in groups}) < len(groups)
        if is_corrected or not self._has_begun or not groups:
            return False
        on_topic_written = on_written if len(groups) == 1 else _after_all(len(groups), on_written)
        writer = self._client.state.writer
        for writes in groups:
            writer.submit(writes[0].topic, self._unwritten_requests(writes), len(self.replies), on_topic_written)
        return True

    def answer_shared(self) -> None:
        """Fill in the replies of the batches that the shared writer has appended."""
        for write in self._writes:
            if not write.is_answered:
                error = write.request.error
                failure = self._translate_failure(write.topic, error) if error else None
                self._answer_write(write, _error_of(write.request, failure))

    def _unanswered_by_topic(self) -> dict[str, list[_PartitionWrite]]:
        by_topic: dict[str, list[_PartitionWrite]] = {}
        for write in self._writes:
            if not write.is_answered:
                by_topic.setdefault(write.topic.id, []).append(write)
        return by_topic

    def refuse(self, error: KafkaError) -> None:
        """Answer the requests without writing."""
        for write in self._writes:
            for _, reply in write.replies:
                self._refuse_batch(write.topic.name, reply, write.request.sequenced, error)

    def _buffer_in_transaction(self, transactional_id: str, may_block: bool) -> None:
        if not may_block:
            raise WouldBlock
        writes = [(write.topic, write.partition, write.request) for write in self._writes]
        for write, refusal in zip(
            self._writes, buffering.buffer_in_transaction(self._client, transactional_id, writes), strict=True
        ):
            self._answer_write(write, refusal)

    def _unwritten_requests(self, writes: Sequence[_PartitionWrite]) -> list[tuple[int, Append]]:
        """Return the unwritten requests with their partitions, and mark a resent batch as resuming its producer.

        A partition refuses an unknown producer that does not begin at its first batch, because that batch may still be
        on the way to another broker. But the partition may also have forgotten the producer. Clients retry in order, so
        once a producer resends its first refused batch, it may begin there.
        """
        for write in writes:
            if (failures := self._client.failed_batches.get(write.key)) and write.request.sequenced == failures.first:
                write.request.sequenced = failures.first._replace(resumes=True)
        return [(write.partition, write.request) for write in writes if write.request.offset < 0]

    def _append_to_topic(self, writes: Sequence[_PartitionWrite], may_block: bool) -> None:
        """Append to one topic, and fill in the replies."""
        client = self._client
        topic = writes[0].topic
        failure = None
        # These appends block: `sync=always` waits for the disk, and an ephemeral topic is trimmed after the append.
        if not may_block and (topic.config.sync == "always" or topic.config.ephemeral):
            raise WouldBlock
        requests = self._unwritten_requests(writes)
        try:
            if may_block:
                internals(client.state.store).append(topic, requests)
            else:
                without_blocking(internals(client.state.store).append, topic, requests)
        except JjqError as error:
            failure = self._translate_failure(topic, error)
        for write in writes:
            self._answer_write(write, _error_of(write.request, failure))

    def _translate_failure(self, topic: Topic, error: BaseException) -> KafkaError:
        if not isinstance(error, JjqError):
            raise error
        self._client.state.forget_topic(topic.name)
        failure = self._client.translate(error, Code.INVALID_RECORD)
        if failure.code == Code.CORRUPT_MESSAGE:  # the partition is damaged, not the batch
            failure.code = Code.KAFKA_STORAGE_ERROR
        return failure

    def _answer_write(self, write: _PartitionWrite, refusal: KafkaError | None) -> None:
        """Fill in the reply of each batch in a write, with its offset or with the refusal."""
        write.is_answered = True
        request = write.request
        sequenced = write.request.sequenced
        failures = self._client.failed_batches.get(write.key)
        if refusal is not None:
            for _, reply in write.replies:
                self._refuse_batch(write.topic.name, reply, sequenced, refusal)
            return
        # Forget the producer's failures once it has got past its first refused batch.
        if sequenced and failures and not failures.first.is_after(sequenced):
            del self._client.failed_batches[write.key]
        append_time = request.timestamp // 1000 if request.stamps is None else NO_TIMESTAMP
        offset = request.offset
        for count, reply in write.replies:
            reply |= {"base_offset": max(offset, -1), "log_append_time_ms": append_time}
            offset += count

    def _refuse_batch(
        self, name: str, reply: Reply, batch: ProducerSequence | None, error: KafkaError, *, exists: bool = True
    ) -> None:
        """Put an error into a batch's reply, log it, and remember an idempotent producer's run of refused batches.

        `name` is the topic's name, and `exists` tells whether the topic was found.
        """
        client = self._client
        partition = reply["index"]
        reply |= {"error_code": error.code, "base_offset": -1, "error_message": error.message}
        reply["record_errors"] = [{"batch_index": n, "batch_index_error_message": error.message} for n in error.records]
        client.state.refusals.record_refused_batch(name, partition, client.host, error, exists=exists)
        if batch is None:
            return
        failures = client.failed_batches
        key = (name, partition, batch.producer)
        continues = key in failures and batch.is_after(failures[key].last)
        failures[key] = FailedBatches(failures[key].first if continues else batch._replace(resumes=False), batch)
        if len(failures) > _MAX_FAILED_BATCHES:
            raise ProtocolError("too many batches have failed on this connection")


def _after_all(count: int, on_written: OnWritten) -> OnWritten:
    """Return a callback that passes on the last of `count` calls, with the first failure."""
    failures: list[Exception | None] = []

    def count_call(failure: Exception | None) -> None:
        failures.append(failure)
        if len(failures) == count:
            on_written(next(filter(None, failures), None))

    return count_call


def _group_small_batches(batches: Sequence[_ReceivedBatch]) -> deque[list[_ReceivedBatch]]:
    """Group each partition's consecutive small batches, keeping their order.

    An idempotent producer's batch stays alone, because it is stored with its sequence number. A batch for an ephemeral
    topic also stays alone, because the topic may have room for only some of the batches.
    """
    groups: deque[list[_ReceivedBatch]] = deque()
    open_groups: dict[tuple[str, int], tuple[list[_ReceivedBatch], int]] = {}  # with their sizes
    for received_batch in batches:
        key = (received_batch.topic.name, received_batch.partition)
        size = len(received_batch.batch.body)
        group, group_bytes = open_groups.pop(key, ([], 0))
        is_alone = received_batch.sequenced is not None or received_batch.topic.config.ephemeral
        if is_alone or not group or group_bytes + size > LARGE_WRITE_BYTES:
            group = []
            group_bytes = 0
            groups.append(group)
        group.append(received_batch)
        if not is_alone:
            open_groups[key] = group, group_bytes + size
    return groups


def _error_of(request: Append, failure: KafkaError | None) -> KafkaError | None:
    """Return why a batch was not appended, or None. `failure` is the error of the whole append call."""
    if isinstance(request.refusal, StaleEpoch):
        return KafkaError(Code.INVALID_PRODUCER_EPOCH, "the producer has moved on to a later epoch")
    if isinstance(request.refusal, UnknownProducer):
        return KafkaError(Code.KAFKA_STORAGE_ERROR, "the partition has no earlier batch of this producer; retry")
    if request.refusal is not None:
        return KafkaError(Code.OUT_OF_ORDER_SEQUENCE_NUMBER, "the batch does not follow its producer's last one")
    return failure if request.offset < 0 else None


def _check_sizes(batch: DecodedBatch, limit: int) -> None:
    if batch.size <= limit:
        return
    records = batch.to_lists()
    for index, (key, value) in enumerate(zip(records.keys, records.values, strict=True)):
        headers = records.headers[index] if records.headers else None
        size = len(key or b"") + len(value or b"") + headers_size(headers or ())
        try:
            check_limit(f"record {index}", size, limit, "max_record_bytes")
        except RecordTooLarge as error:
            raise KafkaError(Code.MESSAGE_TOO_LARGE, error.message, index) from error


def _accept_batch(topic: Topic, partition: int, batch: DecodedBatch, now: int) -> Append:
    """Build a batch's append. Before a topic gets its first key, store that Kafka's producers route its keys."""
    request = _build_append(topic, partition, batch, now)
    if topic.row.state.kafka_routed or topic.key or topic.config.ephemeral:
        return request
    keys = batch.records.keys
    null_count = keys.count(None) if isinstance(keys, list) else keys.null_count
    if null_count < len(keys):
        before_blocking()
        mark_kafka_routed(topic)
    return request


def _build_append(topic: Topic, partition: int, batch: DecodedBatch, now: int) -> Append:
    """Validate a decoded batch against its topic, and convert it to an append, without Python values if possible."""
    topic.refresh_before_rounding()
    records = batch.records
    request = None
    if not topic.key and configs.requires_keys(topic.config):
        _check_keys(records.keys)
    if isinstance(records, RecordColumns):
        request = append.array_request(topic, records.values, records.keys, records.headers)
    if request is None:
        keys, values, headers, _ = batch.to_lists()
        payloads = values if topic.schema is None else rows.to_rows(topic, keys, values)
        request = append.build_request(topic, payloads, keys, headers, None)
    if topic.key:
        rows.check_partition(topic, request, partition)
    if topic.config.timestamps == "producer":
        times = records.timestamps.to_pylist() if isinstance(records, RecordColumns) else records.timestamps
        request.stamps = _to_microseconds(times, now)
    return request


def _check_keys(keys: pa.Array | list[bytes | None]) -> None:
    if None in keys if isinstance(keys, list) else keys.null_count:
        key_list = keys if isinstance(keys, list) else keys.to_pylist()
        null_indexes = [index for index, key in enumerate(key_list) if key is None][:_MAX_RECORD_ERRORS]
        raise KafkaError(Code.INVALID_RECORD, "a compacted topic needs a key in every record", *null_indexes)


def _to_microseconds(timestamps: list[int], now: int) -> list[int]:
    """Validate and convert timestamps in milliseconds. A missing one becomes `now`.

    Kafka's unit is unambiguous, so times near 1970 are accepted, unlike in a push.
    """
    latest_ms = LATEST_US // 1000
    if min(timestamps) < NO_TIMESTAMP or max(timestamps) > latest_ms:
        index = next(i for i, time_ms in enumerate(timestamps) if not NO_TIMESTAMP <= time_ms <= latest_ms)
        message = f"record {index}: {timestamps[index]} ms is outside the years 1970 to 9999"
        raise KafkaError(Code.INVALID_TIMESTAMP, message, index)
    return [now if time_ms == NO_TIMESTAMP else time_ms * 1000 for time_ms in timestamps]
