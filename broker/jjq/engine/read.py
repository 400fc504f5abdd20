"""Reads from positions in a log, for subscribers, channels, pipes, Kafka's fetches and HTTP's polls and streams.

`read` takes positions in any topics and partitions, and returns a `PartitionRead` for each. That has its partition's
offsets, and gives a batch, nothing at the end of the log, or a `ReadLoss`. `WaitingRead` repeats a read until something
arrives.
A caller that accepts gaps in the offsets can have a partition's base too, as the beginning of its log.

A shared store answers for all positions in two statements. A directory does nothing until a `PartitionRead` is used. A
read that waits gets the end offsets and the newest records from the tail cache, for the partitions that it has.

Reads of ranges and tables are scans, in `scans/`. Consumers that have caught up may also bypass this module: they
take batches from the tail cache, and return here after anything unusual.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple, Self

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.background import map_concurrently
from jjq.base.checks import MAX_INT
from jjq.columns.records import METADATA
from jjq.engine.bases import BaseReplaced, base_snapshots_of, find_missing_offset, read_base_range, read_base_rows
from jjq.engine.topic_log import context_of, log_reader
from jjq.errors import DamagedSegment, DataLoss, JjqError, TopicDeleted
from jjq.format.sealed import BATCH_BYTES, rebatch
from jjq.model import PartitionOffsets, Slice, TableSnapshot, is_replaced
from jjq.storage.cache import SegmentPins
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.many_topics import fetch_streams, pin_readers
from jjq.storage.reader import LogReader
from jjq.storage.tailing.tail_cache import UnreadTail, Wait
from jjq.storage.tailing.waiting import WaitLoop

MAX_ROWS = 64 << 10
_POLL_S = 0.05  # without notifications


class PartitionRequest(NamedTuple):
    """A position to read from, and the limits of its batch. Without a lineage, reused offsets go unnoticed.

    With `with_base`, a position that would have expired gets the rows of the partition's base snapshot. With
    `reports_gaps` too, a read that finds no such row gives a `ReadLoss`, and so does the base's missing offset.
    """

    topic: Topic
    partition: int
    offset: int
    lineage: int | None = None
    max_rows: int = MAX_ROWS
    max_bytes: int = BATCH_BYTES
    with_base: bool = False
    reports_gaps: bool = False


class ReadLoss(NamedTuple):
    """Why a position cannot be read. Reading can resume at `error.earliest`.

    The records have `expired`, are `missing` because a repair gave them up, or the end of the log was `rewound` to
    before the position by a power cut, failover or restore. A delete that a base has erased is `missing` too. The last
    records of a base may have been `replaced` by later ones, which loses nothing.
    """

    kind: Literal["expired", "missing", "rewound", "replaced"]
    error: DataLoss


class PartitionRead:
    """The result for one position. Its members raise TopicDeleted, DamagedSegment or StoreError for it alone."""

    __slots__ = (
        "_base_snapshots",
        "_checked_name",
        "_offsets",
        "_slices",
        "max_bytes",
        "next_offset",
        "reader",
        "request",
    )
    is_live = False

    def __init__(self, request: PartitionRequest, pinned_reader: LogReader | None = None) -> None:
        self.request = request
        self.max_bytes = request.max_bytes
        self.reader = pinned_reader or log_reader(request.topic)
        self._offsets = None if pinned_reader is None else pinned_reader.offsets(request.partition)
        self._slices: list[Slice] | None = None
        self._checked_name = self.reader.pinned_name
        # By topic ID and partition. All results of one `read` share it.
        self._base_snapshots: dict[str, dict[int, TableSnapshot]] = {}
        self.next_offset = request.offset  # after the batches that have been taken

    @property
    def offsets(self) -> PartitionOffsets:
        if self._offsets is None:
            try:
                self._offsets = self.reader.offsets(self.request.partition)
            except TopicDeleted:
                if not self._switch_to_successor():
                    raise
                return self.offsets
        return self._offsets

    @property
    def base_snapshot(self) -> TableSnapshot | None:
        """The partition's base snapshot, if the request allows it and the position is in it."""
        topic, partition, offset, *_ = self.request
        if not self.request.with_base or offset >= self.offsets.start:
            return None
        snapshot = self._base_snapshots.get(topic.id, {}).get(partition)
        # A directory reads each partition's offsets lazily, so the cached bases may be older than these offsets.
        if topic.id not in self._base_snapshots or not (self.reader.is_remote or (snapshot and offset < snapshot.end)):
            self._base_snapshots[topic.id] = base_snapshots_of(topic)
            snapshot = self._base_snapshots[topic.id].get(partition)
        return snapshot if snapshot is not None and snapshot.start <= offset < snapshot.end else None

    @property
    def known_rows(self) -> int:
        """How many of the requested records are known to exist, without asking the store."""
        return (
            0 if self._offsets is None else max(0, min(self.request.max_rows, self._offsets.end - self.request.offset))
        )

    def has_news(self) -> bool:
        """Whether `read` would give a batch or a loss, or fail."""
        try:
            return self.offsets.end != self.request.offset or self.find_loss() is not None
        except TopicDeleted, DamagedSegment:
            return True

    def check_name(self) -> None:
        """Raises TopicDeleted if there are new records, but the topic has lost the name that authorized the reader."""
        topic = self.request.topic
        if self.offsets.end != self.request.offset and self._checked_name != topic.name and not is_replaced(topic.name):
            # Check the name after reading the offsets, so that the check covers all records before them.
            try:
                context_of(topic).catalog.check_current(self.reader.topic_id, topic.name)
            except TopicDeleted:
                if not self._switch_to_successor():
                    raise
            self._checked_name = topic.name

    def _switch_to_successor(self) -> bool:
        """Moves a subscriber's or channel's read to the successor of a corrected topic. Returns whether it moved."""
        topic = self.request.topic
        if topic._switches != "to consume":
            return False
        topic.catch_up()
        if has_moved := topic.id != self.reader.topic_id:
            self.reader = log_reader(topic)
            self._drop_cached_state()
        return has_moved

    def find_loss(self) -> ReadLoss | None:
        """Returns a `ReadLoss` if the position has expired or the log was rewound past it, and otherwise None.

        Records that a repair has given up are not detected here, but only when they are read.
        """
        topic, partition, offset, lineage, *_ = self.request
        # Another consumer may have advanced the position in a topic that has replaced this one.
        if not self.offsets.start <= offset <= self.offsets.end:
            self._switch_to_successor()
        bounds = self.offsets
        resume_offset = None
        if lineage is not None and (bounds.lineage > lineage or offset > bounds.end):
            resume_offset = self.reader.check_lineage(partition, offset, lineage)
            if resume_offset is not None and bounds.lineage <= lineage:  # the check has noticed a failover
                self._drop_cached_state()
                return (
                    self.find_loss()
                    if self.offsets.lineage > lineage
                    else rewind_loss(topic, partition, offset, resume_offset)
                )
        if resume_offset is not None or offset > bounds.end:
            return rewind_loss(topic, partition, offset, bounds.end if resume_offset is None else resume_offset)
        if offset < bounds.start and self.base_snapshot is None:
            return ReadLoss("expired", self.reader.loss_error(partition, offset, bounds.start, bounds.end))
        return None

    def _drop_cached_state(self) -> None:
        self.reader = self.reader.unpinned
        self._offsets = None
        self._slices = None
        self._base_snapshots = {}
        self._checked_name = None

    @property
    def slices(self) -> list[Slice]:
        """The plan of the batch, which ends before any missing records. Raises DataLoss if it starts with them."""
        if self._slices is None:
            _, partition, offset, _, rows, *_ = self.request
            end = min(self.offsets.end, offset + rows)
            lineage = self.offsets.lineage
            try:
                plan = self.reader.plan(partition, offset, end, lineage=lineage)
            except DataLoss as loss:
                if loss.asked <= offset:
                    raise
                plan = self.reader.plan(partition, offset, loss.asked, lineage=lineage)
            self._slices = self.reader.leading_slices(plan, self.max_bytes)
        return self._slices

    def read(
        self, columns: Sequence[str] | None = None, *, max_objects: int = MAX_INT, pins: SegmentPins | None = None
    ) -> pa.RecordBatch | ReadLoss | None:
        """The first of `batches`, with METADATA, or None at the end of the partition."""
        batches = self.batches(columns, METADATA, max_objects=max_objects, pins=pins)
        return batches if isinstance(batches, ReadLoss) else next(batches, None)

    def batches(
        self,
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] = METADATA,
        *,
        max_objects: int = MAX_INT,
        pins: SegmentPins | None = None,
    ) -> Iterator[pa.RecordBatch] | ReadLoss:
        """Returns consecutive records from the position on, in batches of about `max_bytes`, or a `ReadLoss`.

        The first batch is read at once, and the caller may stop after any batch. A later error only ends the iterator;
        the next read raises it. The topic's handle is refreshed if the records have a newer schema. If any segment is
        archived, at most `max_objects` segments are read.

        The rows of a base snapshot always have `_offset`. After the last of them, `next_offset` is the snapshot's end.
        """

        def start(slices: list[Slice]) -> Iterator[pa.RecordBatch] | ReadLoss:
            if (base_snapshot := self.base_snapshot) is not None:
                return self._base_batches(base_snapshot, self.schema((), columns), metadata)
            if not slices:
                return iter(())
            if any(log_slice.cold_url for log_slice in slices):
                slices = self._slices = slices[:max_objects]
            cache = pins or context_of(self.request.topic).hot.consumer_access
            batches = self.reader.read(slices, self.schema(slices, columns), metadata, self.max_bytes, cache=cache)
            return self._advance_through(next(batches, None), batches, None)

        return self.read_or_loss(start)

    def _base_batches(
        self, base_snapshot: TableSnapshot, user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch] | ReadLoss:
        topic, partition, offset, *_ = self.request
        missing_offset = find_missing_offset(topic, base_snapshot, offset) if self.request.reports_gaps else None
        end = base_snapshot.end if missing_offset is None else missing_offset
        rows = read_base_rows(topic, base_snapshot, offset, user_schema, metadata, end)
        batches = rebatch(rows, self.max_bytes, self.request.max_rows)
        first_batch = next(batches, None)
        if first_batch is not None or not self.request.reports_gaps:
            return self._advance_through(first_batch, batches, end)
        if missing_offset is None:
            details = {"topic": topic.name, "partition": partition, "asked": offset, "earliest": end}
            return ReadLoss("replaced", DataLoss("replaced records", **details, lost=0, replaced=True))
        return _missing_delete_loss(topic, partition, missing_offset)

    def _advance_through(
        self,
        first_batch: pa.RecordBatch | None,
        later_batches: Iterator[pa.RecordBatch],
        base_end: int | None,
    ) -> Iterator[pa.RecordBatch]:
        """Yields the batches, advancing `next_offset` past each. `base_end` is where the rows end if they are a base's.

        A read error ends them, and recurs in the next read.
        """
        with contextlib.suppress(JjqError, BaseReplaced):
            for batch in itertools.chain(() if first_batch is None else (first_batch,), later_batches):
                self.next_offset = (
                    self.next_offset + len(batch) if base_end is None else batch["_offset"][-1].as_py() + 1
                )
                yield batch
            if base_end is not None:
                self.next_offset = base_end

    def schema(self, slices: Sequence[Slice], columns: Sequence[str] | None = None) -> pa.Schema:
        """The columns to read from these slices."""
        topic = self.request.topic
        topic.catch_up_with(slices)
        return topic.select(topic._with_deleted(columns))

    def read_or_loss[Result](self, read: Callable[[list[Slice]], Result]) -> Result | ReadLoss:
        """Returns `read(slices)`, or a `ReadLoss` if the position is lost. In a base snapshot, `slices` is empty."""
        while (loss := self.find_loss()) is None:
            self.check_name()
            lineage = self.offsets.lineage
            try:
                return read([] if self.base_snapshot else self.slices)
            except BaseReplaced:
                self._drop_cached_state()
            except DataLoss as error:  # a gap, unless the log has changed since the check
                self._drop_cached_state()
                if self.offsets.lineage == lineage and self.find_loss() is None and self.base_snapshot is None:
                    gap = self.reader.loss_error(error.partition, error.asked, error.earliest, error.earliest)
                    return ReadLoss("missing", gap)
        return loss

    def read_surviving(self) -> Iterator[pa.RecordBatch]:
        """Returns all the requested records that the log or its base still has, with METADATA."""
        topic, partition, offset, _, rows, max_bytes, *_ = self.request
        end = min(self.offsets.end, offset + rows)
        slices = self.reader.plan(partition, offset, end, skip_lost=True)
        # The base is looked up after the plan, so it has any records that the log has just dropped.
        base_rows = read_base_range(topic, partition, offset, slices[0].start if slices else end, METADATA)
        cache = context_of(topic).hot.consumer_access
        log_rows = self.reader.read(slices, self.schema(slices), METADATA, max_bytes, cache=cache)
        return itertools.chain(base_rows, log_rows)


class LivePartitionRead(PartitionRead):
    """A read whose offsets and records come from the tail cache. Only its `slices` need the store."""

    __slots__ = ("recent_batches",)
    is_live = True

    def __init__(self, request: PartitionRequest, unread: UnreadTail) -> None:
        super().__init__(request)
        self._offsets = unread.offsets
        self._checked_name = request.topic.name
        self.recent_batches = unread.batches

    def batches(
        self,
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] = METADATA,
        *,
        max_objects: int = MAX_INT,
        pins: SegmentPins | None = None,
    ) -> Iterator[pa.RecordBatch] | ReadLoss:
        _, partition, offset, _, rows, *_ = self.request
        user_schema = self.schema((), columns)
        stop = offset + rows
        batches = (
            batch.columns(self.reader.topic, partition, user_schema, metadata)[
                max(0, offset - batch.base_offset) : stop - batch.base_offset
            ]
            for batch in self.recent_batches
            if batch.base_offset < stop and rows
        )
        return self._advance_through(None, rebatch(batches, self.max_bytes), None)


def _missing_delete_loss(topic: Topic, partition: int, offset: int) -> ReadLoss:
    message = (
        f"partition {partition} of topic {topic.name!r} no longer has some unread deletes or other records up to offset "
        f"{offset}, so a copy may still have deleted keys and should be loaded from the table again"
    )
    details = {"topic": topic.name, "partition": partition, "asked": offset, "earliest": offset + 1}
    return ReadLoss("missing", DataLoss(message, **details, lost=1))


def rewind_loss(topic: Topic, partition: int, offset: int, resume_offset: int) -> ReadLoss:
    message = (
        f"partition {partition} of topic {topic.name!r} lost its end in a power cut, failover or restore: offsets from "
        f"{resume_offset} on are gone or were reused, so position {offset} is no longer valid"
    )
    details = {"topic": topic.name, "partition": partition, "asked": offset, "earliest": resume_offset}
    return ReadLoss("rewound", DataLoss(message, **details, lost=offset - resume_offset))


def read(
    requests: Sequence[PartitionRequest], max_bytes: int = MAX_INT, *, max_rows: int = MAX_INT, wait: Wait | None = None
) -> list[PartitionRead]:
    """Returns a `PartitionRead` for each request. All requests must be for one store. Raises StoreError.

    A shared store fetches records in advance, for as many requests as it takes to reach `max_rows`. Those requests
    share `max_bytes`, and the others fetch when they are used. With `wait`, the tail cache answers from memory where it
    can, so the partitions' end offsets may be from different moments.
    """
    live_reads = {} if wait is None else _live_reads(requests, wait)
    store_requests = [request for number, request in enumerate(requests) if number not in live_reads]
    store_reads = map(
        PartitionRead,
        store_requests,
        pin_readers([(log_reader(request.topic), _offset_range(request)) for request in store_requests]),
        strict=False,
    )
    reads = [live_reads.get(number) or next(store_reads) for number in range(len(requests))]
    due_reads = []
    checked_handles = set()
    for partition_read in reads:
        topic = partition_read.request.topic
        should_check_successor = partition_read._checked_name != topic.name and (
            id(topic) not in checked_handles or topic.id != partition_read.reader.topic_id
        )
        if should_check_successor:
            checked_handles.add(id(topic))
            with contextlib.suppress(TopicDeleted):  # it is raised when the read is used
                # Switch even without new records, because a topic that a correction has replaced never gets any.
                partition_read._switch_to_successor()
        partition_read._base_snapshots = reads[0]._base_snapshots
        if partition_read.known_rows and max_rows > 0:
            due_reads.append(partition_read)
            max_rows -= partition_read.known_rows
    plans = []
    for partition_read in due_reads:
        partition_read.max_bytes = max(1, min(partition_read.max_bytes, max_bytes // len(due_reads)))
        if partition_read.is_live:
            continue
        with contextlib.suppress(DataLoss):  # it is reported when the read is used
            unarchived_slices = list(
                itertools.takewhile(lambda log_slice: not log_slice.cold_url, partition_read.slices)
            )
            plans.append((partition_read.reader, unarchived_slices))
    fetch_streams(plans)
    return reads


def _live_reads(requests: Sequence[PartitionRequest], wait: Wait) -> dict[int, PartitionRead]:
    positions = [(request.topic.row, request.partition, request.offset, request.lineage) for request in requests]
    unread_tails = context_of(requests[0].topic).tail_caches.find_unread(positions, wait) if requests else ()
    return {
        number: LivePartitionRead(requests[number], unread)
        for number, unread in enumerate(unread_tails)
        if unread is not None
    }


def _offset_range(request: PartitionRequest) -> OffsetRange:
    start = min(request.offset, MAX_INT)  # a client may send any offset
    return OffsetRange(request.partition, start, start + request.max_rows)


def batches_of(
    reads: Sequence[PartitionRead], metadata: Sequence[str]
) -> Iterator[Iterator[pa.RecordBatch] | ReadLoss | JjqError]:
    """Yields `PartitionRead.batches`, or its error, for each read in order. Requests for archived records overlap."""

    def start(partition_read: PartitionRead) -> Iterator[pa.RecordBatch] | ReadLoss | JjqError:
        try:
            return partition_read.batches(None, metadata)
        except JjqError as error:
            return error

    archived_count = 0
    for partition_read in (partition_read for partition_read in reads if not partition_read.is_live):
        with contextlib.suppress(JjqError):
            archived_count += (
                bool(snapshot.key)
                if (snapshot := partition_read.base_snapshot)
                else any(log_slice.cold_url for log_slice in partition_read.slices)
            )
    return map_concurrently(start, reads) if archived_count > 1 else map(start, reads)


def _have_news(reads: Sequence[PartitionRead]) -> bool:
    return any(partition_read.has_news() for partition_read in reads)


class WaitingRead(WaitLoop):
    """A wait whose attempts call `poll`. It listens to the partitions of the latest poll. Close it afterwards.

    They enter the tail cache once a poll has found nothing. To keep them there between reads, hold an armed
    listener for the partitions.
    """

    def __init__(self, context: Context, seconds: float) -> None:
        requests = self._requests = list[PartitionRequest]()
        listener = context.listen_to(lambda: [(request.topic.id, request.partition) for request in requests])
        super().__init__(listener, seconds, _POLL_S)
        self._may_wait = seconds > 0
        self._should_arm = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.close()

    def read_partitions(
        self,
        requests: Sequence[PartitionRequest],
        max_bytes: int,
        are_enough: Callable[[list[PartitionRead]], bool] = _have_news,
    ) -> list[PartitionRead]:
        """Returns the reads as soon as they satisfy `are_enough`, and otherwise at the end of the wait."""

        def attempt(wait: Wait) -> list[PartitionRead]:
            reads = self.poll(requests, max_bytes, wait)
            return reads if are_enough(reads) or wait.is_last else []

        return self.until(attempt) if self.remaining_s else attempt(self.next_attempt())

    def poll(self, requests: Sequence[PartitionRequest], max_bytes: int, wait: Wait) -> list[PartitionRead]:
        self._requests[:] = requests
        if self._should_arm:
            super()._arm()
        return read(requests, max_bytes, wait=wait if self._may_wait else None)

    def _arm(self) -> None:
        """Leaves the arming to `poll`, because an attempt may switch to other partitions."""
        self._should_arm = True
