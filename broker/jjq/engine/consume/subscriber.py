"""Subscribers in the engine: cursors in the catalog, read through fetchers."""

import contextlib
import functools
import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any
lazy import asyncio

from jjq.api.consume.subscriber import Credit, Subscriber
from jjq.api.topic import Topic
from jjq.base.awaiting import in_thread, with_lock
from jjq.catalog.base import fenced_error
from jjq.columns.records import bytes_of
from jjq.engine.consume import warming
from jjq.engine.consume.cursors import lags_of, refuse_start_in_base, resolve_positions
from jjq.engine.consume.fetcher import Fetcher
from jjq.engine.consume.live import LiveRecords
from jjq.engine.consume.live_delivery import take_live
from jjq.errors import DataLoss, Hint, JjqError, StoreError, SubscriberBusy, SubscriberNotFound, TopicDeleted
from jjq.model import TAKE_BYTES, LogPosition, PartitionLag, Record, SubscriberRow
from jjq.storage.context import Context
from jjq.storage.coordinator import Lock
from jjq.storage.tailing.tail_cache import Wait
from jjq.storage.tailing.waiting import WaitLoop, wait_for_records
from jjq.system.notification import read_in_background, safety_poll_s

_log = logging.getLogger("jjq.subscriber")

RECHECK_S = 1.0  # how long buffered records may delay a check of the cursors


class EngineSubscriber(Subscriber):
    _internal = Subscriber._internal | {"begin_live", "plan_seek", "poll_live", "skip_delivered"}

    def __init__(self, context: Context, topic: Topic, row: SubscriberRow) -> None:
        super().__init__(context, topic, row)
        self._context = context
        self._lock: Lock | None = None
        self._peeked_partition: int | None = None  # the partition that peek showed, for the next pop
        self._pop_fetcher: Fetcher | None = None
        self._poll_fetcher: Fetcher | None = None
        self._committed_positions: dict[int, LogPosition] = {}  # the last committed polling position
        self._recheck_at = 0.0  # when `_poll_fetcher` is next compared with the cursor
        self.seeks = 0  # the subscriber's count of seeks, as known to `_poll_fetcher`
        # Whether `_poll_fetcher` predates another handle's seek or takeover, and so must not be committed.
        self._is_fenced = False
        self._listener = context.listen(lambda: [topic])
        self.shares_records = False  # set by a broker, which never modifies them
        self._cursor_checks: dict[bool, tuple[int, float]] = {}  # see `_must_check_cursor`
        context.handles.add(self)

    def _pop(self, seconds: float | None) -> Record | None:
        return wait_for_records(self._pop_once, seconds, self._listener)

    def _peek(self, seconds: float | None) -> Record | None:
        return wait_for_records(self._peek_once, seconds, self._listener)

    def _poll(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Record]:
        return (
            wait_for_records(lambda wait: self._poll_once(max_records, max_bytes, wait), seconds, self._listener) or []
        )

    def _must_check_cursor(self, wait: Wait | None, *, pops: bool) -> bool:
        """Returns whether an attempt that found no record must query the catalog for a seek or a deleted subscriber.

        Seeks and deletions notify the listener, so the query is needed only after a notification, periodically, and in
        the last attempt. `pops` selects the schedule of pop, which is separate from that of poll.
        """
        changes = self._listener.changes
        now = time.monotonic()
        seen_changes, due_at = self._cursor_checks.get(pops, (-1, 0.0))
        if wait is not None and not wait.is_last and seen_changes == changes and now < due_at:
            return False
        if self._listener.is_notified and self._context.tail_caches.has_reader(self._listener):
            self._cursor_checks[pops] = changes, now + safety_poll_s()
        return True

    def _pop_once(self, wait: Wait | None = None) -> Record | None:
        with self._mutex:
            fetcher = self._ensure_pop_fetcher()
            while (partition := self._next_partition(fetcher, wait)) is not None:
                offset, lineage = fetcher.position(partition)
                next_offset = fetcher.head(partition).offset + 1  # a base has gaps
                if self._context.catalog.move_cursor(self.id, partition, offset, next_offset, lineage):
                    self._peeked_partition = None
                    # This handle must not also poll the record.
                    if self._poll_fetcher is not None:
                        self._poll_fetcher.skip_to(partition, LogPosition(next_offset, lineage))
                    return fetcher.take(partition)
                # Another consumer moved the cursor, or the lineage changed.
                if not self._align_with_cursor(fetcher):
                    fetcher.drop_buffers(partition)
            return None

    def _peek_once(self, wait: Wait | None = None) -> Record | None:
        with self._mutex:
            fetcher = self._ensure_pop_fetcher()
            self._align_with_cursor(fetcher)
            self._peeked_partition = self._next_partition(fetcher, wait)
            return None if self._peeked_partition is None else fetcher.head(self._peeked_partition)

    def _ensure_pop_fetcher(self) -> Fetcher:
        self._check_open()
        if self._pop_fetcher is None:
            self._pop_fetcher = self._create_fetcher(self.cursors())
        return self._pop_fetcher

    def _next_partition(self, fetcher: Fetcher, wait: Wait | None) -> int | None:
        """The partition to pop from next, allowing for cursor moves by other consumers."""
        while True:
            try:
                if self._peeked_partition is not None and fetcher.has_record(self._peeked_partition):
                    return self._peeked_partition
                partition = fetcher.next_partition(wait)
                # Before giving up, check whether the cursor has moved back.
                if partition is not None or not (
                    self._must_check_cursor(wait, pops=True) and self._align_with_cursor(fetcher)
                ):
                    return partition
            except DataLoss as loss:
                self._skip_loss(fetcher, loss, durable=True)

    def _align_with_cursor(self, fetcher: Fetcher) -> bool:
        """Moves the fetcher to the subscriber's stored cursors, and returns whether any position changed.

        A position with the cursor's offset and a later lineage, as after a restore, is kept. The fetcher has already
        checked the offset against that lineage.
        """
        positions = fetcher.positions()
        has_moved = False
        for partition, cursor in self.cursors().items():
            position = positions.get(partition)
            if position is None or position.offset != cursor.offset or position.lineage < cursor.lineage:
                has_moved |= fetcher.move(partition, cursor)
        return has_moved

    def cursors(self) -> dict[int, LogPosition]:
        positions = self._context.catalog.cursors(self.id)
        if not positions:
            self._cursor_checks.clear()
            raise self._deleted_error()
        return positions

    def _deleted_error(self) -> TopicDeleted | SubscriberNotFound:
        if self._context.catalog.topic_by_id(self.row.topic_id) is None:
            return TopicDeleted(
                f"topic {self._topic.name!r} was deleted, and its subscriber {self.name!r} with it",
                topic_id=self.row.topic_id,
                topic=self._topic.name,
            )
        return SubscriberNotFound(f"subscriber {self.name!r} was deleted")

    def _next_record(self) -> Record:
        with self._mutex:
            if (fetcher := self._poll_fetcher) is not None and time.monotonic() < self._recheck_at:
                try:
                    if (partition := fetcher.next_buffered_partition()) is not None:
                        return fetcher.take(partition)
                except DataLoss:
                    pass  # the poll meets it again, and applies the policy
        return self._poll(1, None, TAKE_BYTES)[0]

    async def _apoll(self, max_records: int, seconds: float | None, max_bytes: int, *, iterating: bool) -> list[Record]:
        """Waits up to `seconds` for records, which are read in a thread and then taken in the event loop."""
        take = functools.partial(with_lock, self._mutex, lambda: self._take_ready(max_records, max_bytes))
        if iterating and time.monotonic() < self._recheck_at and (records := await take()):
            return records
        read_ahead = functools.partial(self._read_ahead, max_records)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while seconds != 0:
                    await WaitLoop(self._listener).until_in_thread(read_ahead)
                    if records := await take():
                        return records
        # The time is up, so make a last attempt that does not wait.
        while await in_thread(lambda: read_ahead(None)):
            if records := await take():
                return records
        return []

    def _take_ready(self, max_records: int, max_bytes: int) -> list[Record]:
        """Takes decoded records without I/O, under the mutex."""
        self._check_open()
        records: list[Record] = []
        while len(records) < max_records:
            fetcher = self._poll_fetcher
            if fetcher is None:
                break
            partition = fetcher.next_decoded_partition()
            if partition is None:
                break
            if max_records > 1:
                max_bytes -= bytes_of(fetcher.head(partition))
                if max_bytes < 0 and records:  # the first record is taken whatever its size
                    break
            records.append(fetcher.take(partition))
        return records

    def _read_ahead(self, max_records: int, wait: Wait | None) -> bool:
        """Reads ahead without taking a record. Returns whether there is one."""

        def read(fetcher: Fetcher) -> bool:
            if fetcher.next_buffered_partition() is None and fetcher.next_partition(wait) is None:
                return False
            for partition in fetcher.partitions() if max_records > 1 else ():
                with contextlib.suppress(JjqError):  # it recurs after the records of the other partitions
                    fetcher.has_record(partition)
            return True

        return self._poll_with(read, wait)

    def _poll_once(self, max_records: int, max_bytes: int = TAKE_BYTES, wait: Wait | None = None) -> list[Record]:
        return self._poll_with(lambda fetcher: fetcher.take_many(max_records, max_bytes, wait), wait)

    def _ensure_poll_fetcher(self) -> Fetcher:
        self._check_open()
        if self._poll_fetcher is None:
            self.poll_from({})
        assert self._poll_fetcher is not None
        return self._poll_fetcher

    def _poll_with[Result](self, read: Callable[[Fetcher], Result], wait: Wait | None) -> Result:
        """Calls `read` with the polling fetcher. After DataLoss, applies `on_data_loss` and calls it again."""
        with self._mutex:
            fetcher = self._ensure_poll_fetcher()
            if time.monotonic() >= self._recheck_at:
                self._drop_emptied(fetcher)
            while True:
                try:
                    outcome = read(fetcher)
                except DataLoss as loss:
                    self._skip_loss(fetcher, loss, durable=False)
                    continue
                if not outcome and self._must_check_cursor(wait, pops=False):
                    self.cursors()  # raises when the subscriber is gone
                return outcome

    def _drop_emptied(self, fetcher: Fetcher) -> None:
        """Drops read-ahead that the cursor has passed, as after `Topic.empty`. A drained fetcher finds out by reading."""
        if not fetcher.is_drained():
            with contextlib.suppress(StoreError):  # an outage does not withhold buffered records
                positions = fetcher.positions()
                for partition, cursor in self.cursors().items():
                    if partition in positions and cursor.lineage == positions[partition].lineage:
                        fetcher.skip_to(partition, cursor)
        self._recheck_at = time.monotonic() + RECHECK_S

    def _create_fetcher(self, positions: Mapping[int, LogPosition]) -> Fetcher:
        new_positions = functools.partial(self._context.catalog.cursors, self.id)  # must not keep this handle alive
        pins = self._context.hot.pins(self.name)
        return Fetcher(
            self._topic, positions, pins=pins, new_positions=new_positions, shared=self.shares_records, with_base=True
        )

    def _commit(self) -> bool:
        if self._poll_fetcher is not None:
            self._commit_locked(self._poll_fetcher.positions())
        return bool(self._committed_positions) or self._pop_fetcher is not None

    def _commit_locked(self, positions: Mapping[int, LogPosition]) -> None:
        if self._is_fenced:
            raise fenced_error()
        moved_positions = {
            partition: position
            for partition, position in positions.items()
            if position != self._committed_positions.get(partition)
        }
        if moved_positions:
            self._set_cursors(moved_positions, only_forward=True, seeks=self.seeks)
            self._committed_positions = {**self._committed_positions, **moved_positions}

    def _set_cursors(
        self, positions: Mapping[int, LogPosition], *, only_forward: bool, seeks: int | None = None
    ) -> None:
        try:
            if not self._context.catalog.set_cursors(self.id, positions, only_forward=only_forward, seek_count=seeks):
                raise self._deleted_error()
        except SubscriberBusy:
            self._is_fenced = True
            raise

    def polled(self) -> dict[int, LogPosition]:
        with self._mutex:
            self._check_open()  # a closed handle has lost its positions
            return {} if self._poll_fetcher is None else self._poll_fetcher.positions()

    def poll_from(self, places: Mapping[int, LogPosition], seeks: int | None = None) -> None:
        """Polls from the positions in `places` on, and from the cursors in the other partitions.

        `seeks` is the subscriber's seek count when the positions were reached. After a later seek, they are not used.
        """
        with self._mutex:
            self._check_open()
            self.seeks = self._context.catalog.seek_count(self.id)  # before the cursors, so that no seek is missed
            self._committed_positions = self.cursors()
            self._is_fenced |= seeks not in (None, self.seeks)
            self._poll_fetcher = self._create_fetcher({**self._committed_positions, **places})
            self._recheck_at = time.monotonic() + RECHECK_S

    def begin_live(self) -> int | None:
        """Prepares for `poll_live`, and returns the listener's change count, which is the epoch of the live delivery.

        Returns None if the last poll has left records or an error behind, or if notifications are unavailable.
        """
        with contextlib.suppress(JjqError), self._mutex:  # the next poll meets the error again
            if self._poll_fetcher is not None and self._poll_fetcher.is_drained():
                epoch = self._listener.changes
                self._listener.arm()
                if self._listener.is_notified:
                    if self._must_check_cursor(Wait(0.0), pops=False):
                        self.cursors()
                    read_in_background()
                    return epoch
        return None

    def poll_live(self, credit: Credit) -> list[LiveRecords] | None:
        """See `take_live`. The polling position stays behind until `skip_delivered`."""
        if self._poll_fetcher is None or self._lacks_lock() or not self._context.tail_caches.has_reader(self._listener):
            return None
        batches = take_live(self._context.tail_caches, self._topic, self._listener, credit)
        if batches == []:
            self.cursors()  # raises when the subscriber is gone
        return batches

    def skip_delivered(self, positions: Mapping[int, LogPosition], seeks: int | None) -> None:
        """Advances the polling position past the records that a client got live, unless a seek has followed them."""
        with self._mutex:
            if (fetcher := self._poll_fetcher) is not None and seeks == self.seeks:
                for partition, (_, lineage) in fetcher.positions().items():
                    if partition in positions and positions[partition].lineage == lineage:
                        fetcher.skip_to(partition, positions[partition])

    def commit_to(self, places: Mapping[int, LogPosition]) -> None:
        with self._mutex:
            self._check_open()  # under the mutex, so that a concurrent close cannot look like a successful commit
            if self._poll_fetcher is not None:
                polled_positions = self._poll_fetcher.positions()
                self._commit_locked(
                    {p: min(position, polled_positions[p]) for p, position in places.items() if p in polled_positions}
                )
            else:
                self.cursors()  # raises when the subscriber is gone

    def _lacks_lock(self) -> bool:
        return self._is_fenced or (self._lock is None and not self._context.read_only)

    def _take_lock(self) -> None:
        with self._mutex:
            self._reset_if_fenced()
            self.hold_lock()

    def _reset_if_fenced(self) -> None:
        """After another handle's seek or takeover, drops the polling position and the lock, which may have expired."""
        if self._is_fenced:
            lock = self._lock
            self._lock = None
            self._poll_fetcher = None
            self._committed_positions = {}
            self._is_fenced = False
            if lock is not None:
                lock.close()

    def hold_lock(self) -> None:
        """Excludes other consumers until this handle is closed. Raises SubscriberBusy."""
        with self._mutex:
            self._check_open()
            # A read-only store needs no lock, because its cursors never move.
            if self._lock is None and not self._context.read_only:
                self._lock = self._acquire_consumer_lock()
                self._is_polling = True

    def _acquire_consumer_lock(self) -> Lock:
        lock = self._context.coordinator.lock_subscriber(self.id)
        if lock is None:
            raise SubscriberBusy(
                f"another consumer is polling subscriber {self.name!r}; wait until it closes, or share the subscriber with pop"
            )
        return lock

    def seek(self, start: Any) -> None:
        with self._mutex:  # held throughout, so that a concurrent poll does not collide with the consumer lock
            self._check_writable("seek")
            self._reset_if_fenced()
            lock = self._lock or self._acquire_consumer_lock()
            try:
                positions = self.plan_seek(start)
                # A seek that fails may have taken effect, so refuse commits until the fetcher has moved too.
                self._is_fenced = True
                self._set_cursors(positions, only_forward=False)
                if self._poll_fetcher is not None:
                    for partition, position in positions.items():
                        self._poll_fetcher.move(partition, position)
                        self._committed_positions[partition] = position
                expected_seeks = self.seeks + 1
                self.seeks = self._context.catalog.seek_count(self.id)
                self._is_fenced = self._poll_fetcher is not None and self.seeks != expected_seeks
                self._context.coordinator.notify_topic(self._topic.id)
                self._peeked_partition = None
                if self._pop_fetcher is not None:
                    self._align_with_cursor(self._pop_fetcher)
            finally:
                if lock is not self._lock:
                    lock.close()

    def plan_seek(self, start: Any) -> dict[int, LogPosition]:
        """Returns the positions to which `seek` would move the cursor. It changes nothing."""
        positions = resolve_positions(self._topic, start, self.on_data_loss, may_resume_in_base=True)
        if isinstance(start, Mapping):
            positions = {partition: position for partition, position in positions.items() if partition in start}
        refuse_start_in_base(self._topic, start, positions, f"jjq subscriber seek {self.name}")
        return positions

    def positions(self) -> dict[int, int]:
        self._check_open()
        return {partition: offset for partition, (offset, _) in self.cursors().items()}

    def lag(self) -> list[PartitionLag]:
        self._check_open()
        return self._topic._on_one_topic(lambda: lags_of(self._topic, self.cursors()))

    def _skip_loss(self, fetcher: Fetcher, loss: DataLoss, *, durable: bool) -> None:
        """Handles lost records as `on_data_loss` asks. With `durable`, as for pop, a skip also moves the cursor.

        If the cursor has moved, as after `Topic.empty` or a seek, the fetcher moves to the cursor instead. A polling
        fetcher moves only forwards.
        """
        partition = loss.partition
        cursor = self.cursors()[partition]
        position = fetcher.position(partition)
        is_cursor_ahead = (cursor.lineage, cursor.offset) > (position.lineage, position.offset)
        if is_cursor_ahead or (durable and cursor != position):
            fetcher.move(partition, cursor)
            return
        was_replaced = loss.details.get("replaced", False)
        if self.on_data_loss != "skip" and not was_replaced:
            if not fetcher.postpone_error(partition, loss):
                hint = Hint(
                    f"continue with store.subscriber({self.name!r}).seek({{{partition}: {loss.earliest}}})",
                    cli=f"continue with `jjq subscriber seek {self.name} {partition}={loss.earliest}`",
                    http=f'continue with POST /api/subscribers/{self.name}/seek and {{"start": {{"{partition}": {loss.earliest}}}}}',
                )
                raise DataLoss(loss.message, **loss.details | {"hint": hint}) from None
            return
        target = LogPosition(loss.earliest, self._topic.reader.offsets(partition).lineage)
        has_lost_race = (
            durable
            and not self._context.read_only
            and not self._context.catalog.move_cursor(self.id, partition, position.offset, *target)
        )
        if has_lost_race:
            self._align_with_cursor(fetcher)  # another consumer moved it first
            return
        fetcher.move(partition, target)
        if not was_replaced:
            self.skipped += loss.lost
            _log.warning("subscriber %r continues at offset %d: %s", self.name, loss.earliest, loss)

    def sleep(self) -> None:
        with self._mutex:
            for fetcher in (self._pop_fetcher, self._poll_fetcher):
                if fetcher is not None:
                    fetcher.sleep()
            if not self._closed:
                warming.set_asleep(self._context, self.id, True)

    def wakeup(self) -> None:
        with self._mutex:
            self._ensure_pop_fetcher()
            for fetcher in (self._pop_fetcher, self._poll_fetcher):
                with contextlib.suppress(DataLoss):  # the next pop or poll reports it
                    if fetcher is not None:
                        fetcher.wake()
            warming.set_asleep(self._context, self.id, False)

    def close(self) -> None:
        self._store.shared_calls.finish_writes(self)
        self._closed = True
        self._listener.close()  # before taking the mutex, so that waiting calls raise now
        with self._mutex:
            lock = self._lock
            self._lock = None
            self._pop_fetcher = self._poll_fetcher = None
            if lock is not None:
                lock.close()

    def _after_fork(self) -> None:
        """The parent keeps polling, so the child starts without a lock or positions."""
        topic = self._topic  # the listener must not keep this handle alive
        self._mutex, self._listener, self._is_polling = threading.RLock(), self._context.listen(lambda: [topic]), False
        self._cursor_checks = {}
        self._lock = self._consumer = self._iterating_thread = self._peeked_partition = self._pop_fetcher = (
            self._poll_fetcher
        ) = None
