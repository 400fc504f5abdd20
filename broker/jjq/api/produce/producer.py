"""The batching producer, which collects records for a few milliseconds and writes them in one append.

```python
with store.producer(linger_ms=5) as producer:
    future = producer.push("events", b"value", key=b"k")
    future.result()        # the Position, when it is as durable as the topic promises
```
"""

import contextlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import TracebackType
from typing import Any, Protocol
lazy import asyncio

from jjq.access import append, outcomes
from jjq.access.topic_state import Headers, Timestamp
from jjq.api.produce.accumulator import OverflowFuture, PendingBatch, PushFuture, blames_a_record, write_together
from jjq.api.produce.open_producers import flush_at_exit, producers
from jjq.api.topic import Topic
from jjq.base.awaiting import in_thread, on_event_loop
from jjq.base.backoff import Backoff, retrying_until
from jjq.base.checks import Timeout, check_int, check_number, check_timeout, counted, short_repr, to_seconds
from jjq.base.process_bound import ProcessBound
from jjq.base.suggestions import suggest_keywords
from jjq.columns.buffers import Key, key_to_bytes
from jjq.columns.deferral import Delay, defer
from jjq.columns.headers import check_headers, headers_size
from jjq.columns.row_format import RowFormat
from jjq.errors import (
    BrokerUnavailable,
    InvalidArgument,
    JjqError,
    StoreClosed,
    TopicDeleted,
    TopicNotFound,
)
from jjq.format.requests import MorePartitions
from jjq.model import check_topic

log = logging.getLogger("jjq.producer")

_FIRST_RETRY_S = 0.05
_LONGEST_RETRY_S = 2.0
_GROUP_BYTES = 32 << 20  # the most to write together
_MAX_GROWTH = 8  # a full batch that is waiting may grow to this multiple of `batch_bytes`
_OVERFLOW_BYTES = 64 << 20  # what event loops may push beyond the window without awaiting it
_RECORD_OVERHEAD = 256  # the approximate memory of a pending record, beside its data
_ANSWER_S = 2.0  # the least time that a broker gets to answer a closing producer
_CHECK_S = 0.1


class ProducerStore(Protocol):
    """The members of `Store` that a producer uses."""

    _closing: bool

    def topic(self, name: str) -> Topic: ...

    def topic_on_first_use(self, name: str, use: Callable[[Topic], object]) -> Topic: ...


@suggest_keywords("__init__")
class Producer(ProcessBound):
    """Batches pushes and writes them in the background. Thread-safe.

    Close it, or use a `with` or `async with` block; otherwise `Store.close` or a normal process exit does so.

    A batch is written within `linger_ms` or when it reaches `batch_bytes`, and keeps growing while another is being
    written. Each partition keeps push order. `push` blocks while `window` records are unacknowledged. Transient
    failures, such as a full disk, are retried in order for `delivery_timeout_s`. An append that may have taken effect
    is never repeated: its futures fail with an error whose `outcome` is "unknown". `on_error` is called with the future
    of each failed record. `acknowledged` and `failed` count the records so far.

    At its end, a `with` block raises JjqError if a record has failed, unless its future has given the error to the
    caller, there is an `on_error`, or the block raises another exception.
    """

    def __init__(
        self,
        store: ProducerStore,
        *,
        linger_ms: float = 5.0,
        batch_bytes: int = 1 << 20,
        window: int = 65_536,
        delivery_timeout_s: float | timedelta = 30.0,
        on_error: Callable[[PushFuture], Any] | None = None,
    ) -> None:
        check_number(linger_ms, "linger_ms", 0, 60_000)
        check_int(batch_bytes, "batch_bytes", 1, 1 << 30)
        check_int(window, "window", 1, 100_000_000)
        delivery_timeout_s = check_number(to_seconds(delivery_timeout_s), "delivery_timeout_s", 0, 1e9)
        if on_error is not None and not callable(on_error):
            raise InvalidArgument(
                f"on_error must be a function that takes a failed record's future, not {short_repr(on_error)}"
            )
        self._store = store
        self._linger_s = linger_ms / 1000
        self._batch_bytes = batch_bytes
        self._window = window
        self._delivery_timeout_s = delivery_timeout_s
        self._on_error = on_error
        self._topics: dict[str, Topic] = {}
        self._routings: dict[str, tuple[str, int]] = {}  # the topic ID and partition count last used for each name
        self._open_batches: dict[tuple[str, int], PendingBatch] = {}
        self._ready_batches: deque[PendingBatch] = deque()
        self._writing_batches: list[PendingBatch] = []
        # The batches being written, or the batches that they were divided into, until they have a result.
        self._unreported_batches: list[PendingBatch] = []
        self._writing_since = math.inf  # while the writer waits for a broker
        self._is_abandoned = False  # `close` has failed the pending records, so the writer's results come too late
        self._pending_count = 0  # records pushed and not yet acknowledged
        self._closed = False
        self._retry_deadline = math.inf  # the deadline for retries after closing
        self._outage_error: BrokerUnavailable | None = None  # once set, the remaining batches fail with it
        self.acknowledged = 0
        self.failed = 0
        self._init_process_state()
        producers.add(self)
        if store._closing:  # checked after registering, so that a concurrent close cannot miss this producer
            raise StoreClosed("the store is closed or closing; open it again to create a producer")

    def _init_process_state(self) -> None:
        """Initialises the state that a fork resets. The thread starts with the first record."""
        self._mutex = threading.Lock()
        self._changed = threading.Condition(self._mutex)
        self._flush_count = 0
        self._window_waiters: list[threading.Lock] = []  # one lock for each push that waits for the window
        self._thread: threading.Thread | None = None
        self._unseen_failures: list[bytearray] = []  # see `PendingBatch.unseen_failures`
        self._last_error: BaseException | None = None

    def push(
        self,
        topic: str,
        value: Any,
        *,
        key: Key = None,
        headers: Headers = None,
        timestamp: Timestamp = None,
        partition: int | None = None,
        delay: Delay = None,
    ) -> PushFuture:
        """Queues a record, with the arguments of `Topic.push`. Blocks only when the window is full.

        In asyncio code, `await` the result. On an event loop, a full window delays the `await` instead of the call,
        unless 64 MiB of records beyond the window are not being awaited.

        Invalid arguments raise immediately. Later errors go to the future and are counted in `failed`.
        """
        data = value
        row_format = None
        size = 0
        fast_path_bytes = -1  # the largest size for the fast path; -1 rules it out
        target = self._topics.get(topic) if type(topic) is str else None
        if target is None:
            target = self._open_on_first_use(
                topic, value, key=key, headers=headers, timestamp=timestamp, partition=partition, delay=delay
            )
            self._topics[topic] = target
        if delay is not None:
            given_headers = None if headers is None else check_headers(headers)
            due_us = target.check_delay(delay, target._log.now_us())
            headers = defer(given_headers, due_us)
            target._has_delayed_pushes = True
        if target._row_format is not None:
            try:
                row_format, data, size = target._check_row(value)  # here, so that a bad row fails alone
            except TopicDeleted:  # the row may fit the topic that has the name now
                self._topics.pop(topic, None)
                return self.push(topic, value, key=key, headers=headers, timestamp=timestamp, partition=partition)
            if target.most_at_once is None:
                fast_path_bytes = target._record_bytes
        elif type(value) is bytes:
            size = len(value)
            fast_path_bytes = target._plain_bytes
        if (
            size <= fast_path_bytes
            and key is None
            and headers is None
            and timestamp is None
            and (partition is None or type(partition) is int)
        ):
            # Fast path: the value joins an open batch whose partition is already checked.
            if partition is None:
                destination = 0
                partition_count = 1  # matches only the batch of a topic with one partition
            else:
                destination = partition
                partition_count = 0  # the caller chose, so the count does not matter
            with self._mutex:
                batch = self._open_batches.get((topic, destination))
                if (
                    batch is not None
                    and batch.is_plain
                    and batch.partition_count == partition_count
                    and batch.topic is target
                    and batch.row_format is row_format
                    and batch.size + size <= batch.limit
                    and self._pending_count < self._window
                    and not self._closed
                ):
                    values = batch.values
                    values.append(data)
                    self._pending_count += 1
                    batch.size += size
                    if batch.size >= self._batch_bytes:
                        self._queue_full_locked(batch)
                    return PushFuture(batch, len(values) - 1)
        plain_key = None if key is None else key_to_bytes(key)
        if row_format is not None and row_format.key_format is not None:
            plain_key = row_format.key_format.key_of_row(data, plain_key)
        destination, partition_count = target.choose(partition, plain_key)
        if row_format is None:
            if type(value) is not bytes and value is not None:
                data = target.plain(value)
            size = len(data or b"") + len(plain_key or b"")
            target.check_size(size, target.config.max_record_bytes, "the record")
        else:
            size += len(plain_key or b"")
            if size > target._record_bytes:
                # `size` is an upper bound. Building a request checks the exact size.
                append.build_request(target, [value], [plain_key], headers=None, timestamps=None)
        pairs = None if headers is None else check_headers(headers)
        if pairs:
            header_bytes = headers_size(pairs)
            target.check_size(header_bytes, target.config.max_record_bytes, "the headers of a record")
            size += header_bytes
        timestamps = None if timestamp is None else [timestamp]
        stamps = target.stamps(timestamps, 1)
        while True:
            with self._mutex:
                if self._closed:
                    raise StoreClosed("the producer was closed; create another with store.producer()")
                fits = self._pending_count < self._window
                if fits or self._may_overflow_locked():
                    stamp = None if stamps is None else stamps[0]
                    future = self._add_locked(
                        target, destination, partition_count, data, size, plain_key, pairs, stamp, row_format
                    )
                    if fits:
                        return future
                    self._changed.notify_all()
                    return OverflowFuture(future, size + _RECORD_OVERHEAD)
                # The window is full, so flush and wait. Condition.wait is unsafe here: if it is interrupted while
                # reacquiring the mutex, the `with` block would release another thread's lock.
                room = threading.Lock()
                room.acquire()
                self._window_waiters.append(room)
                self._changed.notify_all()
            room.acquire()

    def _may_overflow_locked(self) -> bool:
        """Whether to accept a record beyond the window, because waiting for room would block an event loop."""
        if not on_event_loop():
            return False
        batches = {*self._writing_batches, *self._ready_batches, *self._open_batches.values()}
        return sum(batch.overflow_bytes for batch in batches if not batch.finished) < _OVERFLOW_BYTES

    def _is_urgent_locked(self) -> bool:
        """Whether a caller is waiting for the pending records, so that batches must not linger."""
        return bool(self._flush_count or self._window_waiters or self._closed or self._pending_count > self._window)

    def _open_on_first_use(self, topic: str, value: Any, **options: Any) -> Topic:
        """Opens a topic. A missing one is created only if it would accept this record."""
        cached_topic = self._topics.get(check_topic(topic))
        return cached_topic or self._store.topic_on_first_use(topic, lambda dry_run: dry_run.push(value, **options))

    def _add_locked(
        self,
        target: Topic,
        destination: int,
        partition_count: int,
        data: Any,
        size: int,
        key: bytes | None,
        headers: Any,
        stamp: int | None,
        row_format: RowFormat | None,
    ) -> PushFuture:
        """Adds a checked record to its partition's open batch, or to a new one. Starts the writer thread if needed."""
        topic = target.name
        routing = target.id, partition_count
        if partition_count and self._routings.setdefault(topic, routing) != routing:
            # An earlier record with this key may be in another partition's batch, which must go first.
            self._routings[topic] = routing
            open_partitions = [partition for name, partition in self._open_batches if name == topic]
            for partition in open_partitions:
                self._close_batch_locked(self._open_batches[topic, partition])
        if self._thread is None:
            flush_at_exit()
            thread = threading.Thread(target=self._run, name="jjq-producer", daemon=True)
            thread.start()
            self._thread = thread  # only now, because an interrupt may prevent the start
        batch = self._open_batches.get((topic, destination))
        if batch is not None and (
            batch.partition_count != partition_count
            or batch.topic is not target
            or batch.row_format is not row_format
            or batch.size + size > batch.limit
            or len(batch.values) == target.most_at_once
        ):
            self._close_batch_locked(batch)
            batch = None
        if batch is None:
            batch = PendingBatch(target, destination, partition_count, row_format)
            if not self._open_batches:
                self._changed.notify_all()
        index = batch.add(data, key, headers, stamp)
        self._open_batches[topic, destination] = batch  # only now, so that an interrupt cannot leave an empty batch
        self._pending_count += 1
        batch.size += size
        if batch.size >= self._batch_bytes:
            self._queue_full_locked(batch)
        return PushFuture(batch, index)

    def _notify_locked(self) -> None:
        """Wakes the writer thread and all blocked pushes."""
        self._changed.notify_all()
        for room in self._window_waiters:
            if room.locked():
                room.release()
        self._window_waiters.clear()  # last, so that an interrupted call can be repeated

    def _queue_full_locked(self, batch: PendingBatch) -> None:
        """Queues a full batch. It keeps growing until it is written, which saves writes and syncs."""
        if not batch.is_ready:
            self._changed.notify_all()  # first, in case of an interrupt
            batch.is_ready = True
            self._ready_batches.append(batch)
        if batch.size >= _MAX_GROWTH * self._batch_bytes:
            self._close_batch_locked(batch)

    def _close_batch_locked(self, batch: PendingBatch) -> None:
        """Closes a batch to further records and queues it."""
        del self._open_batches[batch.topic.name, batch.partition]
        if not batch.is_ready:
            batch.is_ready = True
            self._ready_batches.append(batch)

    def flush(self, timeout: Timeout = None) -> None:
        """Waits until all earlier pushes are written or have failed. Raises TimeoutError after `timeout` seconds."""
        seconds = check_timeout(timeout)
        deadline = None if seconds is None else time.monotonic() + seconds
        with self._flushing() as earlier_batches:
            for batch in earlier_batches:
                if deadline is None:
                    batch.wait(None)
                else:
                    batch.wait(max(0.0, deadline - time.monotonic()))

    @contextlib.contextmanager
    def _flushing(self) -> Iterator[list[PendingBatch]]:
        """Yields the pending batches, and keeps them from lingering while the caller waits for them."""
        with self._mutex:
            # Track batches rather than a count, because later records of other topics may finish first.
            earlier_batches = [*self._writing_batches, *self._ready_batches, *self._open_batches.values()]
            self._flush_count += 1
            self._changed.notify_all()
        try:
            yield earlier_batches
        except TimeoutError:
            raise TimeoutError(f"{counted(self._pending_count, 'record is', 'records are')} not written yet") from None
        finally:
            with self._mutex:
                self._flush_count -= 1

    def close(self) -> None:
        """Writes the pending records and stops, retrying for at most `delivery_timeout_s`. Safe to repeat."""
        self._end()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._wait_for_writer(self._join)

    def _join(self, seconds: float) -> None:
        if self._thread is not None:
            self._thread.join(seconds)
            if self._thread.is_alive():
                raise TimeoutError

    def _wait_for_writer(self, wait: Callable[[float], object]) -> None:
        """After `_end`, repeats `wait` while it times out, unless the broker has stopped answering."""
        while not self._is_abandoned:
            try:
                wait(_CHECK_S)
            except TimeoutError:
                self._abandon_if_stalled()
            else:
                return

    def _abandon_if_stalled(self) -> None:
        """Fails all pending records if the writer thread's request to the broker, which cannot be cancelled, hangs."""
        seconds = max(self._delivery_timeout_s, _ANSWER_S)
        with self._mutex:
            if self._is_abandoned or time.monotonic() < max(self._retry_deadline, self._writing_since + seconds):
                return
            self._is_abandoned = True
            self._closed = True
            error = BrokerUnavailable(f"the broker did not answer within {seconds:g} s")
            self._outage_error = error
            sent_batches = self._unreported_batches
            queued_batches = dict.fromkeys([*self._ready_batches, *self._open_batches.values()])
            divided_batches = [
                batch for batch in self._writing_batches if batch not in sent_batches and not batch.finished
            ]
            self._ready_batches.clear()
            self._open_batches.clear()
        for batch in sent_batches:
            self._report(batch, outcomes.as_unknown_error(error))
        for batch in queued_batches:
            self._report(batch, error)
        for batch in divided_batches:
            batch.finish(None)

    def _end(self, *, close: bool = True) -> None:
        """Stops lingering and sets the retry deadline. With `close`, also rejects new pushes."""
        with self._mutex:
            if not self._closed:
                self._retry_deadline = time.monotonic() + self._delivery_timeout_s
            self._flush_count += 1
            if close:
                self._closed = True
            self._notify_locked()

    def __enter__(self) -> Producer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
        if _is_success(error):
            self._check_failures_were_seen()

    async def __aenter__(self) -> Producer:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()
        if _is_success(error):
            self._check_failures_were_seen()

    def _check_failures_were_seen(self) -> None:
        """Raises JjqError, once, for the failed records that neither a future nor `on_error` has reported."""
        with self._mutex:
            count = sum(flags.count(1) for flags in self._unseen_failures)
            self._unseen_failures.clear()
        if count:
            raise JjqError(
                f"the producer could not write {counted(count, 'record')}; to handle failures yourself, pass on_error, "
                f"or check each future inside the block; the last error was: {self._last_error}",
                outcome="partial" if self.acknowledged else getattr(self._last_error, "outcome", None),
            ) from self._last_error

    async def aflush(self, timeout: Timeout = None) -> None:
        """The awaitable form of `flush`."""
        seconds = check_timeout(timeout)
        with self._flushing() as earlier_batches:
            async with asyncio.timeout(seconds):
                for batch in earlier_batches:
                    if not batch.finished:
                        await batch.event().wait()

    async def aclose(self) -> None:
        """The awaitable form of `close`."""
        self._end()  # here, in case the wait is cancelled before its thread starts
        await in_thread(self.close)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "open"
        return (
            f"<Producer {state}, {self._pending_count} pending, {self.acknowledged} acknowledged, {self.failed} failed>"
        )

    def _run(self) -> None:
        with self._mutex:
            if self._thread is not threading.current_thread():
                return  # the start was interrupted; the next push starts another thread
        with retrying_until(lambda: self._retry_deadline):
            self._write_all()

    def _write_all(self) -> None:
        """Writes batches as they become due, until the producer is closed and has none left."""
        while True:
            with self._mutex:
                first_batch = self._next_batch_locked()
                batches: list[PendingBatch] = []
                if first_batch is not None:
                    batches = [first_batch, *self._take_companions_locked(first_batch)]
                self._writing_batches = batches
                self._unreported_batches = list(batches)
                self._start_clock(batches)
            if not batches:
                return
            for batch in batches:
                batch.trim()
            results: dict[PendingBatch, BaseException | None] = {}
            if len(batches) > 1 and self._outage_error is None:
                results = write_together(batches)
            # The written batches go first, so that they do not wait for the retries of others.
            for batch in sorted(batches, key=lambda batch: batch.offset < 0):
                if batch.offset >= 0:
                    self._finish(batch, None)
                else:
                    self._deliver(batch, results.get(batch))
            self._refresh_delay_limits(batches)

    def _refresh_delay_limits(self, batches: list[PendingBatch]) -> None:
        """Lets later delayed pushes see a new retention. The writer does this, so that `push` does not wait for it."""
        for batch in batches:
            if batch.topic._has_delayed_pushes and batch.offset >= 0 and not self._closed:
                with contextlib.suppress(JjqError):  # the next write reports it
                    batch.topic._refresh_delay_limit()

    def _start_clock(self, batches: list[PendingBatch]) -> None:
        """Records when a write to a broker begins, so that `close` can abandon it if it stalls.

        An embedded write is never abandoned, because the store would close under it.
        """
        if batches and batches[0].topic._log.is_remote:
            self._writing_since = time.monotonic()
        else:
            self._writing_since = math.inf

    def _deliver(
        self, batch: PendingBatch, failure: BaseException | None = None, divide_until: float | None = None
    ) -> None:
        """Writes one batch and reports its result, dividing it if necessary.

        `failure` is the error of a first attempt that was made together with other batches.

        A batch with a refused record is halved until that record is alone, or `divide_until` has passed.
        """
        self._start_clock([batch])
        if blames_a_record(failure):
            failure = None  # the refused record may be in another batch, so try this one alone
        try:
            error = self._write(batch, failure)
        except MorePartitions:
            try:
                sub_batches = batch.divide()
            except JjqError as refusal:  # the topic no longer lets keys choose their partitions
                self._finish(batch, refusal)
                return
        else:
            divide_until = divide_until or time.monotonic() + max(self._delivery_timeout_s, _ANSWER_S)
            if len(batch.values) == 1 or not blames_a_record(error) or time.monotonic() > divide_until:
                self._finish(batch, error)
                return
            sub_batches = batch.divide(in_halves=True)
        with self._mutex:
            if self._is_abandoned:
                return
            self._unreported_batches = [
                other for other in (*sub_batches, *self._unreported_batches) if other is not batch
            ]
        for sub_batch in sub_batches:
            self._deliver(sub_batch, divide_until=divide_until)
        batch.finish(None)

    def _finish(self, batch: PendingBatch, error: BaseException | None) -> None:
        """Reports the writer's result for a batch, unless `close` has already failed it."""
        with self._mutex:
            if self._is_abandoned:
                return
            self._unreported_batches.remove(batch)
            self._writing_since = math.inf
        self._report(batch, error)

    def _report(self, batch: PendingBatch, error: BaseException | None) -> None:
        """Counts a batch's records as acknowledged or failed, completes their futures and calls `on_error`."""
        with self._mutex:
            rows = len(batch.values)
            self._pending_count -= rows
            if error is None:
                self.acknowledged += rows
            else:
                self.failed += rows
                if self._on_error is None:
                    self._track_failure_locked(batch, error)
                if isinstance(error, TopicDeleted) and self._topics.get(batch.topic.name) is batch.topic:
                    del self._topics[batch.topic.name]  # the next push finds or creates the topic again
            self._notify_locked()
        batch.finish(error)
        if error is not None:
            may_be_written = isinstance(error, JjqError) and error.outcome == "unknown"
            outcome = "possibly not" if may_be_written else "not"
            log.warning("%s for topic %r %s written: %s", counted(rows, "record"), batch.topic.name, outcome, error)
            if self._on_error is not None:
                for index in range(rows):
                    try:
                        self._on_error(PushFuture(batch, index))
                    except Exception:
                        log.exception("a producer's on_error callback failed")

    def _track_failure_locked(self, batch: PendingBatch, error: BaseException) -> None:
        """Remembers a batch's records as lost unseen, until their futures give out the error. Keeps no values."""
        while self._unseen_failures and not any(self._unseen_failures[-1]):
            self._unseen_failures.pop()
        batch.unseen_failures = bytearray([1]) * len(batch.values)
        self._unseen_failures.append(batch.unseen_failures)
        self._last_error = error

    def _next_batch_locked(self) -> PendingBatch | None:
        """Waits for the next due batch. Returns None when the producer is closed and drained."""
        while True:
            linger_left_s = None
            oldest_batch = next((batch for batch in self._open_batches.values() if not batch.is_ready), None)
            if oldest_batch is not None:
                linger_left_s = oldest_batch.started_at + self._linger_s - time.monotonic()
                # Oldest first, so that full batches cannot starve a lingering one. This also keeps partition order.
                is_due = linger_left_s <= 0 or self._is_urgent_locked()
                has_older_ready = (
                    bool(self._ready_batches) and self._ready_batches[0].started_at <= oldest_batch.started_at
                )
                if is_due and not has_older_ready:
                    del self._open_batches[oldest_batch.topic.name, oldest_batch.partition]
                    return oldest_batch
            if self._ready_batches:
                batch = self._ready_batches.popleft()
                topic_partition = batch.topic.name, batch.partition
                if self._open_batches.get(topic_partition) is batch:
                    del self._open_batches[topic_partition]
                return batch
            if linger_left_s is not None:
                self._changed.wait(linger_left_s)
            elif self._closed:
                return None
            else:
                self._changed.wait()

    def _take_companions_locked(self, first_batch: PendingBatch) -> list[PendingBatch]:
        """Takes the batches of other partitions and topics that can be written together with `first_batch`.

        If `first_batch` has waited out its linger time, younger batches join it early, which saves separate writes.
        """
        if first_batch.topic.config.ephemeral:  # a full topic refuses or drops each batch separately
            return []
        if self._is_urgent_locked() or not first_batch.is_ready:
            began_by = math.inf
        else:
            began_by = time.monotonic() - self._linger_s
        group = {(first_batch.topic.name, first_batch.partition): first_batch}
        size = first_batch.size
        routings: dict[str, object] = {first_batch.topic.name: (first_batch.topic, first_batch.partition_count)}
        lingering_batches = [batch for batch in self._open_batches.values() if not batch.is_ready]
        for batch in [*self._ready_batches, *lingering_batches]:
            name = batch.topic.name
            routing = (batch.topic, batch.partition_count)
            if routings.setdefault(name, routing) != routing or batch.topic.config.ephemeral:
                routings[name] = None  # skip the topic's later batches too, to keep each key's records in order
            elif (name, batch.partition) not in group and (batch.is_ready or batch.started_at <= began_by):
                size += batch.size
                if size > _GROUP_BYTES:
                    break
                group[name, batch.partition] = batch
        companions = list(group.values())[1:]
        for batch in companions:
            topic_partition = batch.topic.name, batch.partition
            if self._open_batches.get(topic_partition) is batch:
                del self._open_batches[topic_partition]
            if batch.is_ready:
                self._ready_batches.remove(batch)
        return companions

    def _write(self, batch: PendingBatch, failure: BaseException | None) -> BaseException | None:
        """Writes with retries and returns the final error, if any. Raises MorePartitions to request rerouting."""
        deadline = time.monotonic() + self._delivery_timeout_s
        backoff = Backoff(_FIRST_RETRY_S, _LONGEST_RETRY_S)
        if self._outage_error is not None:
            return failure or self._outage_error
        while True:
            try:
                if failure is not None:  # handle an earlier error as if this attempt had raised it
                    earlier_error = failure
                    failure = None
                    raise earlier_error
                batch.write()
                return None
            except TopicDeleted as error:
                try:
                    if error.outcome or not self._switch_after_swap(batch):
                        return error
                except Exception as refusal:  # noqa: BLE001 - handled like the error of a write
                    failure = refusal
            except MorePartitions:
                raise
            except JjqError as error:
                if not error.retryable or time.monotonic() + backoff.delay > min(deadline, self._retry_deadline):
                    is_closing = self._retry_deadline < math.inf
                    if is_closing and isinstance(error, BrokerUnavailable):
                        # Fail the remaining batches without sending them, so that `close` does not wait for each.
                        unsent = BrokerUnavailable("the broker could not be reached for an earlier record")
                        self._outage_error = unsent if error.outcome else error
                    return error
                log.warning("topic %r: %s; trying again in %.2f s", batch.topic.name, error, backoff.delay)
            except Exception as error:  # noqa: BLE001 - the futures must receive every error
                return error
            time.sleep(backoff.next())

    def _switch_after_swap(self, batch: PendingBatch) -> bool:
        """Moves a batch to its topic's replacement, or returns False. Raises MorePartitions if it needs rerouting."""
        try:
            current_topic = self._store.topic(batch.topic.name)
        except TopicNotFound:
            return False
        if current_topic.id == batch.topic.id or current_topic.row.table_id != batch.topic.row.table_id:
            return False
        self._topics[current_topic.name] = current_topic
        batch.move_to(current_topic)
        if batch.partition_count:
            raise MorePartitions
        return True

    def _after_fork(self) -> None:
        """In a forked child, leaves the pending records to the parent."""
        batches = [*self._writing_batches, *self._ready_batches, *self._open_batches.values()]
        self._open_batches.clear()
        self._ready_batches.clear()
        self._writing_batches = []
        self._pending_count = 0
        self._writing_since = math.inf
        self._init_process_state()
        for batch in batches:
            batch.leave_to_parent()


def _is_success(error: BaseException | None) -> bool:
    """Whether a `with` block has ended normally, or by `sys.exit(0)`."""
    return error is None or (isinstance(error, SystemExit) and not error.code)
