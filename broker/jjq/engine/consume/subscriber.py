"""Subscribers in the engine: cursors in the catalog, read through feeds."""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from jjq.api.consume.subscriber import Credit, Subscriber
from jjq.api.topic import Topic
from jjq.base.awaiting import in_thread, with_lock
from jjq.catalog.base import fenced
from jjq.columns.records import bytes_of
from jjq.engine.consume import warming
from jjq.engine.consume.cursors import lags_of, resolve_positions
from jjq.engine.consume.feed import Feed
from jjq.engine.consume.live import LiveRecords
from jjq.engine.consume.live_delivery import take_live
from jjq.errors import DataLoss, Hint, JjqError, StoreError, SubscriberBusy, SubscriberNotFound, TopicDeleted
from jjq.model import TAKE_BYTES, PartitionLag, Place, Record, SubscriberRow
from jjq.storage.context import Context
from jjq.storage.coordinator import Lock
from jjq.storage.following.follower import Wait
from jjq.storage.following.waiting import Waiting, wait_for_records
from jjq.system.notification import read_in_background, safety_s

Result = TypeVar("Result")
_log = logging.getLogger("jjq.subscriber")

RECHECK_S = 1.0  # how long buffered records may delay a check of the cursors


class EngineSubscriber(Subscriber):
    _internal = Subscriber._internal | {"begin_live", "poll_live", "skip_delivered"}

    def __init__(self, context: Context, topic: Topic, row: SubscriberRow) -> None:
        super().__init__(context, topic, row)
        self._context = context
        self._lock: Lock | None = None
        self._pinned: int | None = None  # the partition that peek showed, for the next pop
        self._popping: Feed | None = None
        self._polling: Feed | None = None
        self._polled: dict[int, Place] = {}  # the last committed polling position
        self._recheck_at = 0.0  # when `_polling` is next compared with the cursor
        self.seeks = 0  # the subscriber's count of seeks, as known to `_polling`
        self._fenced = False  # `_polling` predates another handle's seek or takeover, and must not be committed
        self._listener = context.listen(lambda: [topic])
        self.shares_records = False  # set by a broker, which never modifies them
        self._cursor_checks: dict[bool, tuple[int, float]] = {}  # see `_must_check_cursor`
        context.handles.add(self)

    def _pop(self, seconds: float | None) -> Record | None:
        return wait_for_records(self._pop_once, seconds, self._listener)

    def _peek(self, seconds: float | None) -> Record | None:
        return wait_for_records(self._peek_once, seconds, self._listener)

    def _poll(self, most: int, seconds: float | None, most_bytes: int) -> list[Record]:
        return wait_for_records(lambda wait: self._poll_once(most, most_bytes, wait), seconds, self._listener) or []

    def _must_check_cursor(self, wait: Wait | None, *, pops: bool) -> bool:
        """Whether an attempt that found nothing must look for a seek or a deletion. Both notify the listener."""
        changes = self._listener.changes
        now = time.monotonic()
        seen, due_at = self._cursor_checks.get(pops, (-1, 0.0))
        if wait is not None and not wait.is_last and seen == changes and now < due_at:
            return False
        if self._listener.is_notified and self._context.followers.has_reader(self._listener):
            self._cursor_checks[pops] = changes, now + safety_s()
        return True

    def _pop_once(self, wait: Wait | None = None) -> Record | None:
        with self._mutex:
            feed = self._at_cursor()
            while (partition := self._next_of(feed, wait)) is not None:
                offset, lineage = feed.place(partition)
                if self._context.catalog.move_cursor(self.id, partition, offset, offset + 1, lineage):
                    self._pinned = None
                    # This handle must not also poll the record.
                    if self._polling is not None:
                        self._polling.skip_to(partition, (offset + 1, lineage))
                    return feed.take(partition)
                # Another consumer moved the cursor, or the lineage changed.
                if not self._align_with_cursor(feed):
                    feed.forget(partition)
            return None

    def _peek_once(self, wait: Wait | None = None) -> Record | None:
        with self._mutex:
            feed = self._at_cursor()
            self._align_with_cursor(feed)
            self._pinned = self._next_of(feed, wait)
            return None if self._pinned is None else feed.head(self._pinned)

    def _at_cursor(self) -> Feed:
        self._check_open()
        if self._popping is None:
            self._popping = self._feed(self.cursors())
        return self._popping

    def _next_of(self, feed: Feed, wait: Wait | None) -> int | None:
        """The partition to pop from next, allowing for cursor moves by other consumers."""
        while True:
            try:
                if self._pinned is not None and feed.has(self._pinned):
                    return self._pinned
                partition = feed.waiting(wait)
                # Before giving up, check whether the cursor has moved back.
                if partition is not None or not (
                    self._must_check_cursor(wait, pops=True) and self._align_with_cursor(feed)
                ):
                    return partition
            except DataLoss as loss:
                self._skip_loss(feed, loss, durable=True)

    def _align_with_cursor(self, feed: Feed) -> bool:
        """Moves the feed to the cursor. Returns whether they differed.

        A feed that has checked the cursor's offset against a later lineage, as after a restore, stays in that lineage.
        """
        places = feed.places()
        moved = False
        for partition, (offset, lineage) in self.cursors().items():
            if partition not in places or places[partition][0] != offset or places[partition][1] < lineage:
                moved |= feed.move(partition, (offset, lineage))
        return moved

    def cursors(self) -> dict[int, Place]:
        found = self._context.catalog.cursors(self.id)
        if not found:
            self._cursor_checks.clear()
            raise self._gone()
        return found

    def _gone(self) -> TopicDeleted | SubscriberNotFound:
        if self._context.catalog.topic_by_id(self.row.topic_id) is None:
            return TopicDeleted(
                f"topic {self._topic.name!r} was deleted, and its subscriber {self.name!r} with it",
                topic_id=self.row.topic_id,
                topic=self._topic.name,
            )
        return SubscriberNotFound(f"subscriber {self.name!r} was deleted")

    def _next_record(self) -> Record:
        with self._mutex:
            if (feed := self._polling) is not None and time.monotonic() < self._recheck_at:
                try:
                    if (partition := feed.buffered()) is not None:
                        return feed.take(partition)
                except DataLoss:
                    pass  # the poll meets it again, and applies the policy
        return self._poll(1, None, TAKE_BYTES)[0]

    async def _apoll(self, most: int, seconds: float | None, most_bytes: int, *, iterating: bool) -> list[Record]:
        take = functools.partial(with_lock, self._mutex, lambda: self._take_ready(most, most_bytes))
        if iterating and time.monotonic() < self._recheck_at and (found := await take()):
            return found
        import asyncio

        read_ahead = functools.partial(self._read_ahead, most)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while seconds != 0:
                    await Waiting(self._listener).until_in_thread(read_ahead)
                    if found := await take():
                        return found
        while await in_thread(lambda: read_ahead(None)):
            if found := await take():
                return found
        return []

    def _take_ready(self, most: int, most_bytes: int) -> list[Record]:
        """Takes decoded records without I/O, under the mutex."""
        self._check_open()
        found: list[Record] = []
        while len(found) < most:
            feed = self._polling
            if feed is None:
                break
            partition = feed.ready()
            if partition is None:
                break
            if most > 1:
                most_bytes -= bytes_of(feed.head(partition))
                if most_bytes < 0 and found:  # the first record is taken whatever its size
                    break
            found.append(feed.take(partition))
        return found

    def _read_ahead(self, most: int, wait: Wait | None) -> bool:
        """Reads ahead without taking a record. Returns whether there is one."""

        def read(feed: Feed) -> bool:
            if feed.buffered() is None and feed.waiting(wait) is None:
                return False
            for partition in feed.places() if most > 1 else ():
                with contextlib.suppress(JjqError):  # it recurs after the records of the other partitions
                    feed.has(partition)
            return True

        return self._polled_by(read, wait)

    def _poll_once(self, most: int, most_bytes: int = TAKE_BYTES, wait: Wait | None = None) -> list[Record]:
        return self._polled_by(lambda feed: feed.take_many(most, most_bytes, wait), wait)

    def _polling_feed(self) -> Feed:
        self._check_open()
        if self._polling is None:
            self.poll_from({})
        assert self._polling is not None
        return self._polling

    def _polled_by(self, act: Callable[[Feed], Result], wait: Wait | None) -> Result:
        with self._mutex:
            feed = self._polling_feed()
            if time.monotonic() >= self._recheck_at:
                self._drop_emptied(feed)
            while True:
                try:
                    found = act(feed)
                except DataLoss as loss:
                    self._skip_loss(feed, loss, durable=False)
                    continue
                if not found and self._must_check_cursor(wait, pops=False):
                    self.cursors()  # raises when the subscriber is gone
                return found

    def _drop_emptied(self, feed: Feed) -> None:
        """Drops read-ahead that the cursor has passed, as after `Topic.empty`. A drained feed finds out by reading."""
        if not feed.is_drained():
            with contextlib.suppress(StoreError):  # an outage does not withhold buffered records
                places = feed.places()
                for partition, cursor in self.cursors().items():
                    if partition in places and cursor[1] == places[partition][1]:
                        feed.skip_to(partition, cursor)
        self._recheck_at = time.monotonic() + RECHECK_S

    def _feed(self, places: Mapping[int, Place]) -> Feed:
        new_positions = functools.partial(self._context.catalog.cursors, self.id)  # must not keep this handle alive
        pins = self._context.hot.pins(self.name)
        return Feed(self._topic, places, pins=pins, new_positions=new_positions, shared=self.shares_records)

    def _commit(self) -> bool:
        if self._polling is not None:
            self._commit_locked(self._polling.places())
        return bool(self._polled) or self._popping is not None

    def _commit_locked(self, places: Mapping[int, Place]) -> None:
        if self._fenced:
            raise fenced()
        moved = {partition: place for partition, place in places.items() if place != self._polled.get(partition)}
        if moved:
            self._set_cursors(moved, only_forward=True, seeks=self.seeks)
            self._polled = {**self._polled, **moved}

    def _set_cursors(self, places: Mapping[int, Place], *, only_forward: bool, seeks: int | None = None) -> None:
        try:
            if not self._context.catalog.set_cursors(self.id, places, only_forward=only_forward, seeks=seeks):
                raise self._gone()
        except SubscriberBusy:
            self._fenced = True
            raise

    def polled(self) -> dict[int, Place]:
        with self._mutex:
            self._check_open()  # a closed handle has lost its positions
            return {} if self._polling is None else self._polling.places()

    def poll_from(self, places: Mapping[int, Place], seeks: int | None = None) -> None:
        """`seeks` is that of the handle that reached these positions. If it is out of date, they are not used."""
        with self._mutex:
            self._check_open()
            self.seeks = self._context.catalog.seeks(self.id)  # before the cursors, so that no seek is missed
            self._polled = self.cursors()
            self._fenced |= seeks not in (None, self.seeks)
            self._polling = self._feed({**self._polled, **places})
            self._recheck_at = time.monotonic() + RECHECK_S

    def begin_live(self) -> int | None:
        """The epoch for `poll_live`, or None if the last poll has left records or an error behind."""
        with contextlib.suppress(JjqError), self._mutex:  # the next poll meets the error again
            if self._polling is not None and self._polling.is_drained():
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
        if self._polling is None or self._lacks_lock() or not self._context.followers.has_reader(self._listener):
            return None
        batches = take_live(self._context.followers, self._topic, self._listener, credit)
        if batches == []:
            self.cursors()  # raises when the subscriber is gone
        return batches

    def skip_delivered(self, places: Mapping[int, Place], seeks: int | None) -> None:
        """Advances the polling position past the records that a client got live, unless a seek has followed them."""
        with self._mutex:
            if (feed := self._polling) is not None and seeks == self.seeks:
                for partition, (_, lineage) in feed.places().items():
                    if partition in places and places[partition][1] == lineage:
                        feed.skip_to(partition, places[partition])

    def commit_to(self, places: Mapping[int, Place]) -> None:
        with self._mutex:
            self._check_open()  # under the mutex, so that a concurrent close cannot look like a successful commit
            if self._polling is not None:
                polled = self._polling.places()
                self._commit_locked({p: min(place, polled[p]) for p, place in places.items() if p in polled})
            else:
                self.cursors()  # raises when the subscriber is gone

    def _lacks_lock(self) -> bool:
        return self._fenced or (self._lock is None and not self._context.read_only)

    def _take_lock(self) -> None:
        with self._mutex:
            self._reset_if_fenced()
            self.hold_lock()

    def _reset_if_fenced(self) -> None:
        """Drops the polling position, and the lock, which may have expired."""
        if self._fenced:
            lock = self._lock
            self._lock = None
            self._polling = None
            self._polled = {}
            self._fenced = False
            if lock is not None:
                lock.close()

    def hold_lock(self) -> None:
        """Excludes other consumers until this handle is closed. Raises SubscriberBusy."""
        with self._mutex:
            self._check_open()
            # A read-only store needs no lock, because its cursors never move.
            if self._lock is None and not self._context.read_only:
                self._lock = self._consumer_lock()
                self._polls = True

    def _consumer_lock(self) -> Lock:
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
            held = self._lock or self._consumer_lock()
            try:
                places = resolve_positions(self._topic, start, self.on_data_loss)
                if isinstance(start, Mapping):
                    places = {partition: place for partition, place in places.items() if partition in start}
                self._fenced = True  # until the feed has moved too, since a seek that fails may have taken effect
                self._set_cursors(places, only_forward=False)
                if self._polling is not None:
                    for partition, place in places.items():
                        self._polling.move(partition, place)
                        self._polled[partition] = place
                expected = self.seeks + 1
                self.seeks = self._context.catalog.seeks(self.id)
                self._fenced = self._polling is not None and self.seeks != expected
                self._context.coordinator.notify_topic(self._topic.id)
                self._pinned = None
                if self._popping is not None:
                    self._align_with_cursor(self._popping)
            finally:
                if held is not self._lock:
                    held.close()

    def positions(self) -> dict[int, int]:
        self._check_open()
        return {partition: offset for partition, (offset, _) in self.cursors().items()}

    def lag(self) -> list[PartitionLag]:
        self._check_open()
        return self._topic._on_one_topic(lambda: lags_of(self._topic, self.cursors()))

    def _skip_loss(self, feed: Feed, loss: DataLoss, *, durable: bool) -> None:
        """Applies `on_data_loss`, unless the cursor has moved, as after `Topic.empty` or a seek.

        In that case the feed moves to the cursor. A polling feed moves only forwards.
        """
        partition = loss.partition
        cursor = self.cursors()[partition]
        place = feed.place(partition)
        if (cursor[1], cursor[0]) > (place[1], place[0]) or (durable and cursor != place):
            feed.move(partition, cursor)
            return
        if self.on_data_loss != "skip":
            if not feed.hold(partition, loss):
                hint = Hint(
                    f"continue with store.subscriber({self.name!r}).seek({{{partition}: {loss.earliest}}})",
                    cli=f"continue with `jjq subscriber seek {self.name} {partition}={loss.earliest}`",
                    http=f'continue with POST /api/subscribers/{self.name}/seek and {{"start": {{"{partition}": {loss.earliest}}}}}',
                )
                raise DataLoss(loss.message, **loss.details | {"hint": hint}) from None
            return
        target = (loss.earliest, self._topic.reader.offsets(partition).lineage)
        if (
            durable
            and not self._context.read_only
            and not self._context.catalog.move_cursor(self.id, partition, place[0], *target)
        ):
            self._align_with_cursor(feed)  # another consumer moved it first
            return
        feed.move(partition, target)
        self.skipped += loss.lost
        _log.warning("subscriber %r continues at offset %d: %s", self.name, loss.earliest, loss)

    def sleep(self) -> None:
        with self._mutex:
            for feed in (self._popping, self._polling):
                if feed is not None:
                    feed.sleep()
            if not self._closed:
                warming.set_asleep(self._context, self.id, True)

    def wakeup(self) -> None:
        with self._mutex:
            self._at_cursor()
            for feed in (self._popping, self._polling):
                with contextlib.suppress(DataLoss):  # the next pop or poll reports it
                    if feed is not None:
                        feed.wake()
            warming.set_asleep(self._context, self.id, False)

    def close(self) -> None:
        self._closed = True
        self._listener.close()  # before taking the mutex, so that waiting calls raise now
        with self._mutex:
            lock = self._lock
            self._lock = None
            self._popping = self._polling = None
            if lock is not None:
                lock.close()

    def _after_fork(self) -> None:
        """The parent keeps polling, so the child starts without a lock or positions."""
        topic = self._topic  # the listener must not keep this handle alive
        self._mutex, self._listener, self._polls = threading.RLock(), self._context.listen(lambda: [topic]), False
        self._cursor_checks = {}
        self._lock = self._consumer = self._iterating = self._pinned = self._popping = self._polling = None
