"""The Fetch request."""

import asyncio
import contextlib
import copy
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import pyarrow as pa

from jjq.access.offset_translation import resume_at
from jjq.api.topic import Topic
from jjq.errors import JjqError, TooManyRequests, TopicDeleted
from jjq.scans.history import emptied_at
from jjq.server.kafka import idle_epochs
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.epochs import check_epoch, epoch_of, new_topic_delay_s
from jjq.server.kafka.fetch_encoding import METADATA, encode_stored
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.parked_fetch import MAX_WAIT_S
from jjq.server.kafka.records import Buffer, encode_gap
from jjq.server.kafka.state import Client, FetchPosition, check_partition
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.internals import (
    PartitionRead,
    PartitionRequest,
    ReadLoss,
    Wait,
    WaitingRead,
    batches_of,
    internals,
    store_time_us,
)
from jjq.server.operations.internals import read as read_partitions
from jjq.server.operations.limits import RESPONSE_BYTES

_MIN_RECORD_BYTES = 8
_MAX_ROWS = 1 << 16  # from one partition in one read
_LIVE_BYTES = 256 << 10  # after a larger response, the next is unlikely to be in memory
_MEMORY_SHARE = 8  # a response may take the free budget divided by this number
_MEMORY_RETRY_S = 0.5
# The first Fetch version that gets commit markers. kafka-python 2.0 uses 4, and takes a marker for a record.
_MARKERS_FROM = 5

type _Slot = contextlib.AbstractContextManager[object]


@dataclass(slots=True)
class _PartitionCursor:
    """One partition of a fetch."""

    topic_name: str
    partition: int
    epoch: int
    asked_offset: int
    offset: int
    free_bytes: int
    reply: Reply
    chunks: list[Buffer] = field(default_factory=list)
    start: FetchPosition | None = None  # before the chunks
    has_failed: bool = False
    is_moved: bool = False  # a correction has moved `offset`, and no chunk tells the client so
    current_epoch: int = -1

    @property
    def position(self) -> tuple[str, int, int]:
        return self.topic_name, self.partition, self.offset


class _PendingFetch:
    """Collects records over several polls, until there are enough."""

    def __init__(self, client: Client, request: Request, waiting_read: WaitingRead) -> None:
        body = request.body
        self._request = request
        self._version = request.version
        self._client = client
        self._waiting_read = waiting_read
        self._min_bytes = max(body.min_bytes, 1)
        self._free_bytes = min(body.max_bytes, RESPONSE_BYTES)
        self._response_bytes = 0
        self._has_more = False  # a partition has records that did not fit
        self._is_full = False
        self._cursors: list[_PartitionCursor] = []
        self._replies: list[Reply] = []
        self.retry_delay_s = 0.0  # until the last poll's withheld records may be read
        for topic in body.topics:
            replies = [{"partition_index": partition.partition, "high_watermark": -1} for partition in topic.partitions]
            self._replies.append({"topic": topic.topic, "partitions": replies})
            for query, reply in zip(topic.partitions, replies, strict=True):
                offset = query.fetch_offset
                self._cursors.append(
                    _PartitionCursor(
                        topic.topic,
                        query.partition,
                        query.current_leader_epoch,
                        offset,
                        offset,
                        query.partition_max_bytes,
                        reply,
                    )
                )
        # Serve the partition that has waited longest first, because only a response's first record may have any size.
        client.fetch_count += 1
        self._cursors.sort(key=self._last_fetch_number)

    def _last_fetch_number(self, cursor: _PartitionCursor) -> int:
        position = self._client.fetch_positions.get((cursor.topic_name, cursor.partition))
        return 0 if position is None else position.fetch_number

    def poll(self, wait: Wait) -> bool:
        """Read the records that have arrived, and return whether the response is due.

        Before the response, it reads the records of earlier polls again if they may have been changed or removed.
        """
        starts = [(cursor, cursor.start) for cursor in self._cursors if cursor.chunks and cursor.start]
        is_due = self._collect_records(wait)
        if starts and (is_due or wait.is_last) and not self._are_unchanged(starts):
            for cursor, start in starts:
                self._discard_records(cursor, start)
            return self._collect_records(wait)
        return is_due

    def _are_unchanged(self, starts: list[tuple[_PartitionCursor, FetchPosition]]) -> bool:
        """Ask the store whether the records from these positions on are intact. A redaction changes a topic's row."""
        try:
            topics = internals(self._client.state.store).topics_named({cursor.topic_name for cursor, _ in starts})
            topics_by_name = {topic.name: topic.stay() for topic in topics}
            requests = []
            for cursor, start in starts:
                topic = topics_by_name.get(cursor.topic_name)
                if cursor.has_failed or topic is None or topic.row != start.row:
                    return False
                requests.append(PartitionRequest(topic, cursor.partition, start.offset, start.lineage, 0, 1, True))
            return all(partition_read.find_loss() is None for partition_read in read_partitions(requests))
        except JjqError:
            return False

    def _discard_records(self, cursor: _PartitionCursor, start: FetchPosition) -> None:
        size = sum(map(len, cursor.chunks))
        self._client.responses.grow(-size)
        self._response_bytes -= size
        self._free_bytes += size
        self._has_more = False
        cursor.free_bytes += size
        cursor.chunks = []
        cursor.offset = start.offset
        cursor.is_moved = start.offset != cursor.asked_offset
        cursor.has_failed = False
        self._client.fetch_positions[cursor.topic_name, cursor.partition] = start
        self._client.state.forget_topic(cursor.topic_name)

    def _collect_records(self, wait: Wait) -> bool:
        """Add the records that have arrived to the response, and return whether it is due.

        A new topic's records are withheld until the second of its creation ends, because a topic that replaced it
        within that second would get the same leader epoch.
        """
        # The clock must be read before the offsets.
        now = store_time_us(self._client.state.store)
        due_reads = []
        self.retry_delay_s = 0.0
        self._is_full = False
        self._limit_room()
        for cursor, read in self._poll_partitions(wait):
            with self._reporting_errors(cursor):
                self._check_cursor(cursor, read)
                topic = read.request.topic
                if not (delay_s := new_topic_delay_s(topic.created_at, now)):
                    self._client.settled_topics.add((topic.id, topic.created_at))
                if read.offsets.end and delay_s:
                    self.retry_delay_s = delay_s
                elif cursor.offset < read.offsets.end:
                    due_reads.append((cursor, read))
        if due_reads:
            # Slots limit how many threads convert records at once. Local reads hold a slot throughout. A read from a
            # database or object storage can take long, so it holds a slot only for encoding.
            slot = self._client.state.conversion_slots
            no_slot = contextlib.nullcontext()
            is_local = all(_is_local(read) for _, read in due_reads)
            with slot if is_local else no_slot:
                self._fill_response(due_reads, no_slot if is_local else slot)
        if any(cursor.has_failed for cursor in self._cursors):
            # Report the failure after one more poll, because the other partitions' offsets may be from an earlier
            # check.
            self._waiting_read.stop()
        return self._has_more or self._response_bytes >= self._min_bytes

    def _limit_room(self) -> None:
        """Shorten the response as response memory runs out, so that no consumer waits for a slower one."""
        memory = self._client.state.response_memory
        free_memory = memory.limit - memory.used_bytes
        self._free_bytes = min(self._free_bytes, max(SMALL_BYTES - self._response_bytes, free_memory // _MEMORY_SHARE))

    def _fill_response(self, due_reads: list[tuple[_PartitionCursor, PartitionRead]], encoding_slot: _Slot) -> None:
        """Add the records of each read to the response in turn, and stop reading when the response is full.

        Memory is first reserved for all of the free space, and the reservation is corrected afterwards.
        """
        self._limit_room()
        initial_bytes = self._response_bytes
        reserved_bytes = max(self._free_bytes, 0)
        self._client.responses.grow(reserved_bytes)
        batch_streams = batches_of([read for _, read in due_reads], METADATA)
        for cursor, read in due_reads:
            must_stop_reading = self._is_full or (self._response_bytes and self._free_bytes <= reserved_bytes // 32)
            if must_stop_reading:
                break
            if cursor.position == self._client.withheld_position and self._withhold_large_record(cursor):
                break
            read.max_bytes = max(1, min(read.max_bytes, self._free_bytes))
            with self._reporting_errors(cursor):
                self._encode_records(cursor, read, next(batch_streams), encoding_slot)
        self._client.responses.grow(self._response_bytes - initial_bytes - reserved_bytes)
        self._has_more = self._response_bytes > 0 and any(
            cursor.offset < read.offsets.end and not cursor.has_failed for cursor, read in due_reads
        )

    def _poll_partitions(self, wait: Wait, *, retry: bool = True) -> list[tuple[_PartitionCursor, PartitionRead]]:
        """Start a read at every cursor that has not failed, and return the cursors with their reads.

        If a topic turns out to be deleted, the poll is repeated once, because a new topic may have its name.
        """
        state = self._client.state
        read_requests = []
        reads = []
        for cursor in self._open_cursors():
            with self._reporting_errors(cursor):
                self._client.caller.authorize("read", cursor.topic_name)
        with self._reporting_errors(*self._open_cursors()):
            shared_topics = state.topics(cursor.topic_name for cursor in self._open_cursors())
            topics = {name: _pin_topic(topic) for name, topic in shared_topics.items()}
            for cursor in self._open_cursors():
                with self._reporting_errors(cursor):
                    read_requests.append(self._plan_read(cursor, topics))
            reads = self._waiting_read.poll(read_requests, self._free_bytes, wait)
        deleted_names = [read.request.topic.name for read in reads if _is_deleted(read)]
        for name in deleted_names:  # its name may belong to a new topic
            state.forget_topic(name)
        return (
            self._poll_partitions(wait, retry=False)
            if deleted_names and retry
            else list(zip(self._open_cursors(), reads, strict=True))
        )

    def _open_cursors(self) -> list[_PartitionCursor]:
        return [cursor for cursor in self._cursors if not cursor.has_failed]

    def _plan_read(self, cursor: _PartitionCursor, topics: Mapping[str, Topic]) -> PartitionRequest:
        """Build the read request for one partition, with limits that fit the space left in the response."""
        if (topic := topics.get(cursor.topic_name)) is None:
            raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
        if cursor.partition >= topic.partitions:
            # The cached handle may be from before partitions were added, so open the topic again.
            self._client.state.forget_topic(cursor.topic_name)
            topic = _pin_topic(self._client.state.topic(cursor.topic_name))
        check_partition(cursor.partition, range(topic.partitions))
        self._switch_to_successor(cursor, topic)
        last_fetch = self._served_position(cursor)
        room = max(min(cursor.free_bytes, self._free_bytes), 1)
        lineage = None if last_fetch is None or last_fetch.topic_id != topic.id else last_fetch.lineage
        # Estimate how many rows fit from the record size of the last fetch, because surplus records would be read and
        # encoded for nothing.
        record_bytes = max(_MIN_RECORD_BYTES, last_fetch.record_bytes if last_fetch else 0)
        room_after_margin = room - room // 16
        rows = min((room_after_margin) // record_bytes + 1, _MAX_ROWS)
        return PartitionRequest(topic, cursor.partition, cursor.offset, lineage, rows, room, with_base=True)

    def _switch_to_successor(self, cursor: _PartitionCursor, topic: Topic) -> None:
        """Move a cursor to the offset at which its client continues, if a correction has replaced the topic.

        If the client cannot continue without skipping records, the cursor stays, and `_check_cursor` refuses it.
        """
        last_fetch = self._served_position(cursor)
        if last_fetch is not None and last_fetch.topic_id == topic.id:
            return
        if last_fetch is not None and not topic.row.keeps_offsets_of(last_fetch.topic_id):
            continuation = topic.row.continuation
            if not continuation or cursor.partition >= len(continuation.starts):
                return
            # A replacement follows the old end, so a client of the same table can continue without skipping records.
            is_same_table = bool(continuation.lowest) and last_fetch.row.table_id == topic.row.table_id
            if not is_same_table and cursor.offset > continuation.starts[cursor.partition]:
                return
            self._client.fetch_positions.pop((cursor.topic_name, cursor.partition))
            last_fetch = None
        offset = resume_at(topic.row, last_fetch.topic_id if last_fetch else None, cursor.partition, cursor.offset)
        if last_fetch is not None:
            self._client.fetch_positions[cursor.topic_name, cursor.partition] = last_fetch._replace(
                topic_id=topic.id, offset=offset
            )
        cursor.offset, cursor.is_moved = offset, cursor.is_moved or offset != cursor.offset

    def _served_position(self, cursor: _PartitionCursor) -> FetchPosition | None:
        """Return the end of the last fetch, if the cursor continues there. Old clients send no leader epoch."""
        position = self._client.fetch_positions.get((cursor.topic_name, cursor.partition))
        return position if position is not None and position.offset == cursor.offset and cursor.offset else None

    @contextlib.contextmanager
    def _reporting_errors(self, *cursors: _PartitionCursor) -> Iterator[None]:
        try:
            with self._client.translate_errors():
                yield
        except KafkaError as error:
            for cursor in cursors:
                if not cursor.has_failed and not cursor.chunks:  # otherwise the next fetch gets the error
                    cursor.reply["error_code"] = error.code
                cursor.has_failed = True

    def _check_cursor(self, cursor: _PartitionCursor, read: PartitionRead) -> None:
        """Validate a cursor's epoch and offset, add the partition's offsets to the reply, and remember the position.

        Raises KafkaError if the epoch is not current, or if the client cannot continue at its offset.
        """
        topic = read.request.topic
        offsets = read.offsets
        last_fetch = self._served_position(cursor)
        check_epoch(cursor.epoch, epoch := epoch_of(topic.created_at, offsets.lineage))
        cursor.current_epoch = epoch
        if self._client.needs_idle_epochs and cursor.offset and not cursor.chunks:
            idle_epochs.require_validation(self._client, self._version, cursor.position[:2], cursor.epoch, epoch)
        cursor.reply |= {
            "high_watermark": offsets.end,
            "last_stable_offset": offsets.end,
            "log_start_offset": offsets.start,
        }
        loss = read.find_loss()
        if read.base_snapshot is not None or topic.row.has_bases:
            # A base snapshot serves the offsets before the log's start, back to where the topic was last emptied.
            cursor.reply["log_start_offset"] = emptied_at(topic.row, cursor.partition)
        if loss is not None or (last_fetch is not None and last_fetch.topic_id != topic.id):
            if not cursor.chunks:
                self._client.fetch_positions.pop((cursor.topic_name, cursor.partition), None)
            raise KafkaError(Code.OFFSET_OUT_OF_RANGE)
        position = FetchPosition(
            topic.id,
            offsets.lineage,
            cursor.offset,
            last_fetch.record_bytes if last_fetch else 0,
            self._last_fetch_number(cursor),
            topic.row,
        )
        self._client.fetch_positions[cursor.topic_name, cursor.partition] = position
        if not cursor.chunks:
            cursor.start = position

    def _encode_records(
        self,
        cursor: _PartitionCursor,
        read: PartitionRead,
        batches: Iterator[pa.RecordBatch] | ReadLoss | JjqError,
        encoding_slot: _Slot,
    ) -> None:
        """Encode a partition's batches into the response while they fit. If `batches` is a failure, raise it."""
        if isinstance(batches, ReadLoss):
            raise batches.error if batches.kind == "missing" else KafkaError(Code.OFFSET_OUT_OF_RANGE)
        if isinstance(batches, JjqError):
            raise batches
        topic = read.request.topic
        epoch = epoch_of(topic.created_at, read.offsets.lineage)
        for batch in batches:
            room = min(cursor.free_bytes, self._free_bytes)
            with encoding_slot:
                chunks, count, end = encode_stored(topic, batch, cursor.offset, epoch, room)
            size = sum(map(len, chunks))
            # Only the first record of a response may exceed the size limits.
            if size > room and self._response_bytes:
                self._is_full = not cursor.chunks  # the next fetch begins with this record
                return
            if size > max(room, SMALL_BYTES) and self._withhold_large_record(cursor):
                return
            self._add_chunks(cursor, read, chunks, count, end)
            is_out_of_room = count < batch.num_rows or size >= room - room // 8
            if is_out_of_room:
                return
        # The base snapshot has no rows for its last offsets. Send a gap batch, which moves the client past them.
        if cursor.offset < read.next_offset:
            needs_marker = read.next_offset >= read.offsets.end and self._version >= _MARKERS_FROM
            self._add_chunks(
                cursor, read, [encode_gap(read.next_offset, epoch, with_marker=needs_marker)], 1, read.next_offset
            )

    def _withhold_large_record(self, cursor: _PartitionCursor) -> bool:
        """Make the large record at a cursor wait, if other responses fill the memory. Returns whether it waits."""
        client = self._client
        memory = self._client.state.response_memory
        client.withheld_position = (
            cursor.position if memory.used_bytes - client.responses.size >= memory.limit else None
        )
        if client.withheld_position is not None:
            self.retry_delay_s = _MEMORY_RETRY_S
            self._is_full = True
        return client.withheld_position is not None

    def _add_chunks(
        self, cursor: _PartitionCursor, read: PartitionRead, chunks: list[Buffer], record_count: int, end_offset: int
    ) -> None:
        size = sum(map(len, chunks))
        cursor.chunks += chunks
        cursor.offset = end_offset
        cursor.free_bytes = cursor.free_bytes - size
        cursor.is_moved = False
        self._response_bytes = self._response_bytes + size
        self._free_bytes = self._free_bytes - size
        topic = read.request.topic
        position = FetchPosition(
            topic.id, read.offsets.lineage, end_offset, size // record_count, self._client.fetch_count, topic.row
        )
        self._client.fetch_positions[cursor.topic_name, cursor.partition] = position

    def reply(self) -> Reply:
        """Build the response. A gap batch tells the client about each offset that a correction has moved."""
        self._client.is_live = not self._has_more and self._response_bytes <= _LIVE_BYTES
        for cursor in self._cursors:
            if cursor.is_moved and not cursor.has_failed:
                cursor.chunks.append(
                    encode_gap(cursor.offset, cursor.current_epoch, with_marker=self._version >= _MARKERS_FROM)
                )
            cursor.reply["records"] = cursor.chunks
        reply = {"responses": self._replies}
        if self._client.needs_idle_epochs:
            idle_epochs.add_empty_batches(self._request, reply)
        return reply


def _pin_topic(topic: Topic) -> Topic:
    """Return a copy of a handle that never switches to a successor.

    Producers share the broker's handles, and a push moves one to the successor of a corrected topic.
    """
    return copy.copy(topic).stay()


def _is_local(read: PartitionRead) -> bool:
    """Whether a read needs only memory or the local disk, and neither a database nor object storage."""
    if read.is_live or read.reader.is_remote:
        return read.is_live
    try:
        return not (
            snapshot.key if (snapshot := read.base_snapshot) else any(log_slice.cold_url for log_slice in read.slices)
        )
    except JjqError:  # the read reports it
        return True


def _is_deleted(read: PartitionRead) -> bool:
    try:
        read.check_name()
    except JjqError as error:
        return isinstance(error, TopicDeleted)
    return False


async def fetch(client: Client, request: Request) -> Reply:
    """Answer a Fetch request.

    A fetch that waits occupies no thread. Every fetch is a full one, because no fetch session is ever created.
    """
    if request.body.session_id:
        return {"error_code": Code.FETCH_SESSION_ID_NOT_FOUND}
    wait_s = min(request.body.max_wait_ms / 1000, MAX_WAIT_S) if request.body.min_bytes > 0 else 0
    if wait_s > 0:  # it may already have waited as a live fetch
        wait_s -= time.monotonic() - client.request_started_at
    with internals(client.state.store).waiting_read(wait_s) as waiting_read, contextlib.ExitStack() as cleanup:
        pending_fetch = _PendingFetch(client, request, waiting_read)
        first_attempt = waiting_read.next_attempt()
        if await asyncio.to_thread(pending_fetch.poll, first_attempt) or first_attempt.is_last:
            return pending_fetch.reply()
        try:
            cleanup.enter_context(client.state.guard.subscription_slot(client.caller))
        except TooManyRequests:  # this client polls instead of being notified
            await asyncio.sleep(waiting_read.remaining_s)
        await waiting_read.until_in_thread(pending_fetch.poll, lambda: pending_fetch.retry_delay_s or MAX_WAIT_S)
        return pending_fetch.reply()
