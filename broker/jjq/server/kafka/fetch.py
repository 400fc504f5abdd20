"""The Fetch request."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import pyarrow as pa

from jjq.access.kept_offsets import resume_at
from jjq.api.topic import Topic
from jjq.errors import JjqError, TooManyRequests, TopicDeleted
from jjq.scans.history import emptied_at
from jjq.server.kafka import idle_epochs
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.epochs import check_epoch, epoch_of, hold_s
from jjq.server.kafka.fetch_encoding import METADATA, encode_stored
from jjq.server.kafka.live_fetch import fetch_live
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.records import Buffer, encode_gap
from jjq.server.kafka.state import Client, Served, check_partition
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.internals import (
    Loss,
    Part,
    Wait,
    WaitingRead,
    Wanted,
    batches_of,
    internals,
    keep_offsets,
    store_time_us,
)
from jjq.server.operations.limits import RESPONSE_BYTES

_MIN_RECORD_BYTES = 8
_MAX_ROWS = 1 << 16  # from one partition in one read
_MAX_WAIT_S = 60.0
_LIVE_BYTES = 256 << 10  # after a larger response, the next is unlikely to be in memory
_MEMORY_SHARE = 8  # a response may take the free budget divided by this number
_MEMORY_RETRY_S = 0.5
_MARKERS_FROM = 5  # a version of Fetch; kafka-python 2.0 uses 4, and takes a commit marker for a record

_Slot = contextlib.AbstractContextManager[object]


@dataclass(slots=True)
class _Cursor:
    """One partition of a fetch."""

    name: str
    partition: int
    epoch: int
    offset: int
    room: int
    reply: Reply
    chunks: list[Buffer] = field(default_factory=list)
    failed: bool = False
    is_moved: bool = False  # a correction has moved `offset`, and no chunk tells the client so
    current_epoch: int = -1

    @property
    def position(self) -> tuple[str, int, int]:
        return self.name, self.partition, self.offset


class _Fetch:
    """Collects records over several polls, until there are enough."""

    def __init__(self, client: Client, request: Request, reading: WaitingRead) -> None:
        body = request.body
        self._request = request
        self._version = request.version
        client.quiet.clear()
        self._client = client
        self._reading = reading
        self._min_bytes = max(body.min_bytes, 1)
        self._room = min(body.max_bytes, RESPONSE_BYTES)
        self._size = 0
        self._has_more = False  # a partition has records that did not fit
        self._is_full = False
        self._cursors: list[_Cursor] = []
        self._replies: list[Reply] = []
        self.hold_s = 0.0  # until the last poll's withheld records may be read
        for topic in body.topics:
            replies = [{"partition_index": each.partition, "high_watermark": -1} for each in topic.partitions]
            self._replies.append({"topic": topic.topic, "partitions": replies})
            self._cursors += [
                _Cursor(topic.topic, p.partition, p.current_leader_epoch, p.fetch_offset, p.partition_max_bytes, reply)
                for p, reply in zip(topic.partitions, replies, strict=True)
            ]
        # The partition that has waited longest comes first, where a record of any size fits.
        client.fetches += 1
        self._cursors.sort(key=self._last_turn)

    def _last_turn(self, cursor: _Cursor) -> int:
        served = self._client.served.get((cursor.name, cursor.partition))
        return 0 if served is None else served.turn

    def poll(self, wait: Wait) -> bool:
        """Read what has arrived, and return whether the response is due."""
        # before the offsets are read
        now = store_time_us(self._client.state.store)
        due = []
        self.hold_s = 0.0
        self._is_full = False
        self._limit_room()
        for cursor, part in self._parts(wait):
            with self._reporting(cursor):
                self._check(cursor, part)
                topic = part.wanted.topic
                if not (held_s := hold_s(topic.created_at, now)):
                    self._client.settled.add((topic.id, topic.created_at))
                if part.offsets.end and held_s:
                    self.hold_s = held_s
                elif cursor.offset < part.offsets.end:
                    due.append((cursor, part))
        if due:
            # A read from a database or object storage can take long, so only its encoding occupies a slot.
            slot = self._client.state.conversions
            no_slot = contextlib.nullcontext()
            is_local = all(_is_local(part) for _, part in due)
            with slot if is_local else no_slot:
                self._fill(due, no_slot if is_local else slot)
        if any(each.failed for each in self._cursors):
            self._reading.stop()  # one more poll, in case the other partitions' offsets came from an earlier check
        return self._has_more or self._size >= self._min_bytes

    def _limit_room(self) -> None:
        """Responses get shorter as their memory runs out, so no consumer waits for a slower one."""
        memory = self._client.state.response_memory
        free = memory.limit - memory.used
        self._room = min(self._room, max(SMALL_BYTES - self._size, free // _MEMORY_SHARE))

    def _fill(self, due: list[tuple[_Cursor, Part]], encoding: _Slot) -> None:
        """Add the records of the parts in turn. Those that a full response has no room for are not read."""
        self._limit_room()
        before = self._size
        reserved = max(self._room, 0)
        self._client.responses.grow(reserved)
        found = batches_of([part for _, part in due], METADATA)
        for cursor, part in due:
            if self._is_full or (self._size and self._room <= reserved // 32):
                break
            if cursor.position == self._client.withheld and self._withholds(cursor):
                break
            part.max_bytes = max(1, min(part.max_bytes, self._room))
            with self._reporting(cursor):
                self._advance(cursor, part, next(found), encoding)
        self._client.responses.grow(self._size - before - reserved)
        self._has_more = self._size > 0 and any(c.offset < part.offsets.end and not c.failed for c, part in due)

    def _parts(self, wait: Wait, *, retry: bool = True) -> list[tuple[_Cursor, Part]]:
        """Read at every cursor that has not failed."""
        state = self._client.state
        wanted = []
        parts = []
        for cursor in self._open_cursors():
            with self._reporting(cursor):
                self._client.caller.authorize("read", cursor.name)
        with self._reporting(*self._open_cursors()):
            found = state.topics(each.name for each in self._open_cursors())
            topics = {name: _unmoving(topic) for name, topic in found.items()}
            keep_offsets(state.store, topics.values())
            for cursor in self._open_cursors():
                with self._reporting(cursor):
                    wanted.append(self._wanted(cursor, topics))
            parts = self._reading.poll(wanted, self._room, wait)
        deleted = [each.wanted.topic.name for each in parts if _is_deleted(each)]
        for name in deleted:  # its name may belong to a new topic
            state.forget_topic(name)
        return (
            self._parts(wait, retry=False) if deleted and retry else list(zip(self._open_cursors(), parts, strict=True))
        )

    def _open_cursors(self) -> list[_Cursor]:
        return [each for each in self._cursors if not each.failed]

    def _wanted(self, cursor: _Cursor, topics: Mapping[str, Topic]) -> Wanted:
        if (topic := topics.get(cursor.name)) is None:
            raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
        if cursor.partition >= topic.partitions:
            self._client.state.forget_topic(cursor.name)
            (topic := _unmoving(self._client.state.topic(cursor.name))).keep_offsets()
        check_partition(cursor.partition, range(topic.partitions))
        self._switch_to_successor(cursor, topic)
        served = self._served(cursor)
        room = max(min(cursor.room, self._room), 1)
        lineage = None if served is None or served.topic_id != topic.id else served.lineage
        # Records that turn out not to fit have been read and encoded for nothing, so expect the size of the last ones.
        rows = min((room - room // 16) // max(_MIN_RECORD_BYTES, served.record_bytes if served else 0) + 1, _MAX_ROWS)
        return Wanted(topic, cursor.partition, cursor.offset, lineage, rows, room, with_base=True)

    def _switch_to_successor(self, cursor: _Cursor, topic: Topic) -> None:
        served = self._served(cursor)
        if served is not None and served.topic_id == topic.id:
            return
        if served is not None and not topic.row.keeps_offsets_of(served.topic_id):
            found = topic.row.swap.continuation
            if not found or cursor.partition >= len(found.starts):
                return
            # Records of a marked topic only move to higher offsets, so the client can continue without skipping any.
            is_same_table = bool(found.lowest) and served.row.origin == topic.row.origin
            if not is_same_table and cursor.offset > found.starts[cursor.partition]:
                return
            self._client.served.pop((cursor.name, cursor.partition))
            served = None
        offset = resume_at(topic.row, served.topic_id if served else None, cursor.partition, cursor.offset)
        if served is not None:
            self._client.served[cursor.name, cursor.partition] = served._replace(topic_id=topic.id, offset=offset)
        cursor.offset, cursor.is_moved = offset, cursor.is_moved or offset != cursor.offset

    def _served(self, cursor: _Cursor) -> Served | None:
        """Where the records came from that the client continues after. Old clients send no leader epoch."""
        served = self._client.served.get((cursor.name, cursor.partition))
        return served if served is not None and served.offset == cursor.offset and cursor.offset else None

    @contextlib.contextmanager
    def _reporting(self, *cursors: _Cursor) -> Iterator[None]:
        try:
            with self._client.translated():
                yield
        except KafkaError as error:
            for cursor in cursors:
                if not cursor.failed and not cursor.chunks:  # otherwise the next fetch gets the error
                    cursor.reply["error_code"] = error.code
                cursor.failed = True

    def _check(self, cursor: _Cursor, part: Part) -> None:
        topic = part.wanted.topic
        offsets = part.offsets
        served = self._served(cursor)
        check_epoch(cursor.epoch, epoch := epoch_of(topic.created_at, offsets.lineage))
        cursor.current_epoch = epoch
        if self._client.needs_idle_epochs and cursor.offset and not cursor.chunks:
            idle_epochs.require_validation(self._client, self._version, cursor.position[:2], cursor.epoch, epoch)
        cursor.reply |= {
            "high_watermark": offsets.end,
            "last_stable_offset": offsets.end,
            "log_start_offset": offsets.start,
        }
        loss = part.check()
        if part.base is not None or topic.config.history_us:
            cursor.reply["log_start_offset"] = emptied_at(topic.row, cursor.partition)
        if loss is not None or (served is not None and served.topic_id != topic.id):
            if not cursor.chunks:
                self._client.served.pop((cursor.name, cursor.partition), None)
            raise KafkaError(Code.OFFSET_OUT_OF_RANGE)
        self._client.served[cursor.name, cursor.partition] = Served(
            topic.id,
            offsets.lineage,
            cursor.offset,
            served.record_bytes if served else 0,
            self._last_turn(cursor),
            topic.row,
        )

    def _advance(
        self, cursor: _Cursor, part: Part, found: Iterator[pa.RecordBatch] | Loss | JjqError, encoding: _Slot
    ) -> None:
        if isinstance(found, Loss):
            raise found.error if found.kind == "missing" else KafkaError(Code.OFFSET_OUT_OF_RANGE)
        if isinstance(found, JjqError):
            raise found
        topic = part.wanted.topic
        epoch = epoch_of(topic.created_at, part.offsets.lineage)
        for batch in found:
            room = min(cursor.room, self._room)
            with encoding:
                chunks, count, end = encode_stored(topic, batch, cursor.offset, epoch, room)
            if (size := sum(map(len, chunks))) > room and self._size:  # only a response's first record may exceed it
                self._is_full = not cursor.chunks  # the next fetch begins with this record
                return
            if size > max(room, SMALL_BYTES) and self._withholds(cursor):
                return
            self._add(cursor, part, chunks, count, end)
            if count < batch.num_rows or size >= room - room // 8:
                return
        if cursor.offset < part.position:  # the last records before the log were not kept in the base
            marked = part.position >= part.offsets.end and self._version >= _MARKERS_FROM
            self._add(cursor, part, [encode_gap(part.position, epoch, marked=marked)], 1, part.position)

    def _withholds(self, cursor: _Cursor) -> bool:
        """Make the large record at a cursor wait, if other responses fill the memory. Returns whether it waits."""
        client = self._client
        memory = self._client.state.response_memory
        client.withheld = cursor.position if memory.used - client.responses.size >= memory.limit else None
        if client.withheld is not None:
            self.hold_s = _MEMORY_RETRY_S
            self._is_full = True
        return client.withheld is not None

    def _add(self, cursor: _Cursor, part: Part, chunks: list[Buffer], records: int, end: int) -> None:
        size = sum(map(len, chunks))
        cursor.chunks += chunks
        cursor.offset = end
        cursor.room = cursor.room - size
        cursor.is_moved = False
        self._size = self._size + size
        self._room = self._room - size
        topic = part.wanted.topic
        served = Served(topic.id, part.offsets.lineage, end, size // records, self._client.fetches, topic.row)
        self._client.served[cursor.name, cursor.partition] = served

    def reply(self) -> Reply:
        self._client.is_live = not self._has_more and self._size <= _LIVE_BYTES
        for cursor in self._cursors:
            if cursor.is_moved and not cursor.failed:
                cursor.chunks.append(
                    encode_gap(cursor.offset, cursor.current_epoch, marked=self._version >= _MARKERS_FROM)
                )
            cursor.reply["records"] = cursor.chunks
        reply = {"responses": self._replies}
        if self._client.needs_idle_epochs:
            idle_epochs.add(self._request, reply)
        return reply


def _unmoving(topic: Topic) -> Topic:
    """Producers share the broker's handles, and a push moves one to the successor of a corrected topic."""
    return copy.copy(topic).stay()


def _is_local(part: Part) -> bool:
    if part.is_live or part.reader.is_remote:
        return part.is_live
    try:
        return not (base.key if (base := part.base) else any(each.cold_url for each in part.slices))
    except JjqError:  # the read reports it
        return True


def _is_deleted(part: Part) -> bool:
    try:
        part.check_name()
    except JjqError as error:
        return isinstance(error, TopicDeleted)
    return False


async def fetch(client: Client, request: Request) -> Reply:
    """A fetch that waits occupies no thread. Every fetch is a full one, because no fetch session is ever created."""
    if request.body.session_id:
        return {"error_code": Code.FETCH_SESSION_ID_NOT_FOUND}
    wait_s = min(request.body.max_wait_ms / 1000, _MAX_WAIT_S)
    if client.is_live and wait_s > 0:
        deadline = time.monotonic() + wait_s
        if (reply := await fetch_live(client, request, deadline)) is not None:
            return reply
        wait_s = deadline - time.monotonic()
    with internals(client.state.store).waiting_read(wait_s) as reading, contextlib.ExitStack() as waiting:
        fetching = _Fetch(client, request, reading)
        first = reading.next_attempt()
        if await asyncio.to_thread(fetching.poll, first) or first.is_last:
            return fetching.reply()
        try:
            waiting.enter_context(client.state.guard.subscription(client.caller))
        except TooManyRequests:  # this client polls instead of being notified
            await asyncio.sleep(reading.left_s)
        await reading.until_in_thread(fetching.poll, lambda: fetching.hold_s or _MAX_WAIT_S)
        return fetching.reply()
