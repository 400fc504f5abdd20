"""A producer's pending batches and the futures of their records."""

import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import Any
lazy import asyncio

import pyarrow as pa

from jjq.access import append
from jjq.api.topic import Topic
from jjq.base.checks import Timeout, check_timeout
from jjq.columns.declared_key import DELETED
from jjq.columns.evolution import with_doubles
from jjq.columns.records import python_value
from jjq.columns.row_format import RowFormat
from jjq.errors import JjqError, RecordTooLarge, SchemaMismatch, StoreError, TopicDeleted
from jjq.format.requests import OVERHEAD_BYTES, Append, TopicAppend
from jjq.model import Position

log = logging.getLogger("jjq.producer")
_MAX_BYTES = 1 << 30  # so that each column fits in one Arrow array


class PushFuture:
    """The future position of one record. Call `result`, or `await` it in asyncio code.

    Cancelling the wait does not withdraw the record.
    """

    __slots__ = ("_batch", "_index")  # sharing the batch's state is cheaper than a standard future

    def __init__(self, batch: PendingBatch, index: int) -> None:
        self._batch = batch
        self._index = index

    def __await__(self) -> Generator[Any, None, Position]:
        """Like `result`, without blocking the event loop."""
        batch = self._batch
        if not batch.finished:
            batch.awaited_indexes.add(self._index)
            try:
                yield from batch.event().wait().__await__()
            finally:
                batch.awaited_indexes.discard(self._index)
        return self.result()

    def done(self) -> bool:
        """Whether the record has been written or has failed."""
        return self._batch.finished

    def result(self, timeout: Timeout = None) -> Position:
        """Waits up to `timeout` seconds (None: forever). Raises TimeoutError or the error of the push."""
        error = self.exception(timeout)
        if error is not None:
            raise error
        batch, index = self._batch.locate_record(self._index)
        stamp = batch.timestamp if batch.stamps is None else batch.stamps[index]
        offset = -1 if batch.offset < 0 else batch.offset + index  # -1: a full ephemeral topic dropped the batch
        return Position(batch.partition, offset, stamp)

    def exception(self, timeout: Timeout = None) -> BaseException | None:
        """Waits like `result`, and returns the error of the push, or None if it succeeded."""
        batch = self._batch
        batch.awaited_indexes.add(self._index)
        try:
            batch.wait(timeout)
            return batch.take_error(self._index)
        finally:
            batch.awaited_indexes.discard(self._index)

    def add_done_callback(self, callback: Callable[[PushFuture], Any]) -> None:
        """Calls `callback(self)` from the writer thread on completion, or immediately if already done."""
        self._batch.when_done(lambda: callback(self))


class OverflowFuture(PushFuture):
    """The future of a record that was accepted beyond the window, so that an event loop would not block.

    Its size counts towards the batch's `overflow_bytes` except while a task awaits it, since that task pushes no more.
    """

    __slots__ = ("_size",)

    def __init__(self, future: PushFuture, size: int) -> None:
        super().__init__(future._batch, future._index)
        self._size = size
        self._batch.overflow_bytes += size

    def __await__(self) -> Generator[Any, None, Position]:
        size = self._size
        self._size = 0
        self._batch.overflow_bytes -= size
        try:
            return (yield from super().__await__())
        finally:
            self._batch.overflow_bytes += size
            self._size += size


class PendingBatch:
    """Records for one append. `partition_count` is the partition count used for routing, or 0 if the caller chose."""

    __slots__ = (
        "_callbacks",
        "_events",
        "_new_locations",
        "_waiters",
        "awaited_indexes",
        "error",
        "finished",
        "headers",
        "is_plain",
        "is_ready",
        "keys",
        "limit",
        "offset",
        "overflow_bytes",
        "partition",
        "partition_count",
        "row_format",
        "size",
        "stamps",
        "started_at",
        "timestamp",
        "topic",
        "unseen_failures",
        "values",
    )

    def __init__(self, topic: Topic, partition: int, partition_count: int, row_format: RowFormat | None = None) -> None:
        self.row_format = row_format  # the format that the rows were validated against, if the topic has a schema
        self.topic = topic
        self.partition = partition
        self.partition_count = partition_count
        self.values: list[Any] = []
        self.keys: list[bytes | None] | None = None  # these three lists are created on first use
        self.headers: list[Any] | None = None
        self.stamps: list[int] | None = None
        self.is_plain = True  # no keys, headers or timestamps
        self.is_ready = False  # queued for writing, but still accepting records
        self.size = 0
        self.overflow_bytes = 0  # bytes accepted beyond the producer's window, for records that no task is awaiting
        self.limit = min(topic.config.max_batch_bytes, _MAX_BYTES)
        self.started_at = time.monotonic()
        self.offset = -1  # the first record's offset, or -1 until the batch is written
        self.timestamp: int | None = 0  # the append time: 0 until written, and None if the write reported no time
        self.error: BaseException | None = None
        self.finished = False
        self.awaited_indexes: set[int] = set()  # the records whose futures are being waited for
        self.unseen_failures: bytearray | None = None  # after a failure, 1 for each record whose error nobody has seen
        self._waiters: list[threading.Lock] = []
        self._callbacks: deque[Callable[[], Any]] = deque()
        self._events: dict[asyncio.AbstractEventLoop, asyncio.Event] = {}
        self._new_locations: list[tuple[PendingBatch, int]] | None = None  # each record's location after `divide`

    def add(self, value: Any, key: bytes | None, headers: Any, stamp: int | None) -> int:
        """Adds a record and returns its index."""
        index = len(self.values)
        if key is not None or self.keys is not None:
            if self.keys is None:
                self.keys = [None] * index
            self.keys[index:] = [key]  # slice assignment overwrites leftovers of an interrupted add
        if headers is not None or self.headers is not None:
            if self.headers is None:
                self.headers = [None] * index
            self.headers[index:] = [headers]
        if stamp is not None:
            self.stamps = self.stamps or []
            self.stamps[index:] = [stamp]
        self.is_plain = self.keys is None and self.headers is None and self.stamps is None
        # Add the value last. `values` defines the batch's length, so an interrupted call adds no partial record.
        self.values.append(value)
        return index

    def trim(self) -> None:
        """Removes leftovers of an interrupted add, once the batch is complete."""
        for column in (self.keys, self.headers, self.stamps):
            if column is not None:
                del column[len(self.values) :]

    def divide(self, *, in_halves: bool = False) -> list[PendingBatch]:
        """Splits the batch into new ones, and remembers where each record went.

        The records are routed again under the current partition count. With `in_halves`, they keep their partition.
        """
        new_batches: dict[tuple[int, int, bool], PendingBatch] = {}
        self._new_locations = []
        for index, value in enumerate(self.values):
            key = None if self.keys is None else self.keys[index]
            if in_halves:
                partition = self.partition
                partition_count = self.partition_count
            else:
                partition, partition_count = self.topic.choose(None, key)
            is_second_half = in_halves and index >= len(self.values) // 2
            destination = partition, partition_count, is_second_half
            if destination not in new_batches:
                new_batches[destination] = PendingBatch(self.topic, partition, partition_count, self.row_format)
            new_batch = new_batches[destination]
            headers = None if self.headers is None else self.headers[index]
            stamp = None if self.stamps is None else self.stamps[index]
            new_index = new_batch.add(value, key, headers, stamp)
            self._new_locations.append((new_batch, new_index))
        for new_batch in new_batches.values():
            new_batch.size = self.size  # an upper bound
        return list(new_batches.values())

    def move_to(self, topic: Topic) -> None:
        """Moves the batch to its topic's replacement. If the rows do not fit it, raises the same error as a push."""
        old_format = self.row_format
        new_format = topic._row_format
        values = self.values
        keys = self.keys
        if old_format is not None and (
            new_format is None or (old_format.schema, self.topic.key) != (new_format.schema, topic.key)
        ):
            values = _to_pushed_rows(values, old_format)
            old_format = None  # the values must be checked again
            if self.topic.key:
                keys = None  # they came from the old topic's key columns
        if new_format is not None and old_format is None:
            checked_rows = list(map(new_format.check, values))
            values = [row for row, _ in checked_rows]
            self.size = self.size + sum(size for _, size in checked_rows)
            if new_format.key_format is not None:
                keys = list(map(new_format.key_format.key_of_row, values, keys or [None] * len(values), strict=False))
        if new_format is not None:
            topic.check_records(new_format.to_columns(values), topic.config.max_record_bytes)
        if not self.partition_count:  # the caller chose the partition, so check that the new topic allows it
            for key in keys or [None]:
                topic.choose(self.partition, key)
        self.stamps = topic.stamps(self.stamps, len(values))
        self.topic = topic
        self.row_format = new_format
        self.values = values
        self.keys = keys

    def build_request(self) -> Append:
        """Builds the request that appends the records. Raises the errors of an invalid push."""
        row_format = self.row_format
        if row_format is None:
            return append.build_request(self.topic, self.values, self.keys, self.headers, self.stamps)
        size = self.size + OVERHEAD_BYTES
        return Append(
            row_format.version,
            keys=self.keys,
            values=self.values,
            headers=self.headers,
            stamps=self.stamps,
            size=size,
            row_format=row_format,
        )

    def write(self) -> None:
        """Appends the records and stores their position. Raises MorePartitions and the errors of a push."""
        position_range = append.append_one(
            self.topic, self.topic._log, self.partition, self.partition_count, self.build_request()
        )
        self.offset = position_range.start
        self.timestamp = position_range.timestamp

    def locate_record(self, index: int) -> tuple[PendingBatch, int]:
        """Returns the batch that holds a record after any `divide`, and the record's index there."""
        if self._new_locations is None or self.error is not None:
            return self, index
        batch, index = self._new_locations[index]
        return batch.locate_record(index)

    def take_error(self, index: int) -> BaseException | None:
        """Returns the error of a finished record, if any, and records that the caller has seen it."""
        batch, index = self.locate_record(index)
        if batch.unseen_failures is not None:
            batch.unseen_failures[index] = 0
        return batch.error

    # The following methods share no lock, because an interrupt could leave it held.

    def wait(self, timeout: Timeout) -> None:
        seconds = check_timeout(timeout)
        if not self.finished:
            lock_timeout = -1 if seconds is None else seconds  # a lock waits forever with -1
            self._wait(lock_timeout)

    def _wait(self, seconds: float) -> None:
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)  # before checking `finished`, so that no wake-up is missed
        if not self.finished and not waiter.acquire(timeout=seconds):
            with contextlib.suppress(ValueError):
                self._waiters.remove(waiter)
            raise TimeoutError("the record is not written yet; it may be written later")

    def when_done(self, callback: Callable[[], Any]) -> None:
        self._callbacks.append(callback)
        if self.finished:
            self._call_back()

    def event(self) -> asyncio.Event:
        """Returns an event of the running loop that is set when the batch finishes.

        All records of the batch share the event, so that the loop is woken only once.
        """
        loop = asyncio.get_running_loop()
        if loop not in self._events:
            event = asyncio.Event()
            self._events[loop] = event

            def wake() -> None:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(event.set)

            self.when_done(wake)
        return self._events[loop]

    def leave_to_parent(self) -> None:
        """In a forked child, fails the futures without running the parent's callbacks."""
        self._waiters = []
        self._callbacks = deque()
        self.finish(
            StoreError(
                "the record was pushed before the fork, so only the parent process writes it and learns its position"
            )
        )

    def finish(self, error: BaseException | None) -> None:
        """Stores the result, wakes the waiting threads and runs the callbacks."""
        self.error = error
        self.finished = True
        if error is not None or self._new_locations is not None:
            for index in self.awaited_indexes.copy():  # now, because the producer may close before a waiter runs
                self.take_error(index)
        with contextlib.suppress(IndexError):  # a waiter that times out removes itself concurrently
            while True:
                self._waiters.pop().release()
        self._call_back()

    def _call_back(self) -> None:
        with contextlib.suppress(IndexError):  # another thread may be draining the queue too
            while True:
                callback = self._callbacks.popleft()
                try:
                    callback()
                except Exception:
                    log.exception("a push callback failed")


def _to_pushed_rows(checked_rows: list[Any], row_format: RowFormat) -> list[Any]:
    """Converts checked rows back to dicts, without the nulls and the false `_deleted` that checking has added.

    The topic that they move to need not have those columns.
    """
    rows = []
    for checked_row in pa.array(checked_rows, with_doubles(pa.struct(row_format.schema))):
        row = {}
        for name, cell in python_value(checked_row).items():
            is_default = cell is None or (name == DELETED and not cell)
            if not is_default:
                row[name] = cell
        rows.append(row)
    return rows


def _is_final(error: BaseException | None) -> bool:
    """Whether a request's error in a combined write counts as an attempt of its batch."""
    if isinstance(error, TopicDeleted) and error.outcome is None:
        return False  # the batch is written again alone, which finds any successor of the topic
    return isinstance(error, JjqError)


def write_together(batches: Sequence[PendingBatch]) -> dict[PendingBatch, BaseException | None]:
    """Appends batches for different partitions in one call. All batches of a topic must have the same routing.

    The result maps each written batch to None, and each failed batch to its error. The caller must write any batch that
    is missing from the result separately.
    """
    try:
        sorted_batches = sorted(batches, key=lambda batch: batch.partition)
        requests = {batch: batch.build_request() for batch in sorted_batches}
    except Exception:  # noqa: BLE001 - the batch at fault raises it again when it is written alone
        return {}
    appends_by_topic: dict[tuple[Topic, int], list[tuple[int, Append]]] = {}
    for batch, request in requests.items():
        appends_by_topic.setdefault((batch.topic, batch.partition_count), []).append((batch.partition, request))
    writes = {
        topic._log: TopicAppend(topic.id, topic.name, appends, partition_count)
        for (topic, partition_count), appends in appends_by_topic.items()
    }
    results: dict[PendingBatch, BaseException | None]
    try:
        batches[0].topic._log.append_topics(writes)
    except Exception as error:  # noqa: BLE001 - the futures must receive every error
        results = dict.fromkeys(batches, error)
    else:
        results = {batch: request.error for batch, request in requests.items() if _is_final(request.error)}
    for batch, request in requests.items():
        if request.offset >= 0:
            batch.offset = request.offset
            batch.timestamp = request.timestamp
            results[batch] = None
    return results


def blames_a_record(error: BaseException | None) -> bool:
    """Return whether one invalid record may have caused this error, and nothing was written."""
    return isinstance(error, (RecordTooLarge, SchemaMismatch)) and error.outcome is None
