"""Channel consumers in the engine. Deliveries are leases of offset ranges; see `jjq.catalog.channels`."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from jjq.api.channel import MAX_IN_FLIGHT, Channel, Delivery
from jjq.api.topic import Topic
from jjq.base.awaiting import in_thread
from jjq.base.blocking import WouldBlock
from jjq.base.checks import MAX_INT
from jjq.base.clock import host, now_us, parse_duration
from jjq.catalog.channel_requests import FinishRequest, LeaseRequest
from jjq.catalog.leases import NEVER, Address, Grant, Lease, Mark, Offer, SizesNeeded, State
from jjq.columns.deferral import delay_us
from jjq.engine.consume import dead_letters, ephemeral_channels
from jjq.engine.consume.channel_reader import FATAL_ERRORS, READ_ERRORS, ChannelReader
from jjq.engine.consume.cursors import lags_of
from jjq.engine.consume.live import until_records, wait_for_records
from jjq.engine.consume.open_channels import Steps, open_channels
from jjq.engine.topic_log import all_topics
from jjq.model import ChannelCounts, ChannelRow, ConsumerInfo, Record
from jjq.storage.context import Context
from jjq.storage.coordinator import Membership
from jjq.storage.following.follower import Wait
from jjq.system.notification import Listener

_REAP_S = 1.0  # the interval between checks for dead consumers
_LATE_S = 0.005  # a timer may fire slightly early
_BULK_RECORDS = 256  # receiving this many at once gains nothing from the followers
_log = logging.getLogger("jjq.channel")


class _Known(NamedTuple):
    """A state without due records. It holds until the listener is woken, `next_due` passes or a survey differs."""

    state: State
    armed: int
    at: float  # the `time.monotonic` before it was read


class EngineChannel(Channel):
    """A server that waits by itself calls `poll`, and then sleeps on `listener` with the token `armed`."""

    _internal = Channel._internal | {
        "ack_live",
        "armed",
        "is_drained",
        "listener",
        "poll",
        "poll_live",
        "shares_records",
    }
    shares_records = False  # set by a caller that never modifies them

    def __init__(
        self,
        context: Context,
        topic: Topic,
        row: ChannelRow,
        max_in_flight: int = MAX_IN_FLIGHT,
        clock: Callable[[], int] = now_us,
    ) -> None:
        super().__init__(context, topic, row, max_in_flight)
        self._context, self._coordinator = context, context.coordinator
        self._clock = context.now_us if clock is now_us else clock
        self._state = context.catalog.channel_state(row)
        self._membership: Membership | None = None
        self._begin()
        context.handles.add(self)

    def _begin(self) -> None:
        """Initialises the state that a fork resets."""
        self._mutex = threading.RLock()
        self._shared = open_channels(self._context.catalog.driver)
        self._reader = ChannelReader(self._topic, self.row, self._state, self._shared.requests)
        self._listener = self._context.listen(lambda: [self._topic], channel=self.id)
        self._ahead.clear()
        self._idle = False  # the last attempt found nothing
        self._next_due = NEVER
        self._refused = False  # the last offers were not leased, so reading the state first may save a transaction
        self._may_be_full = False
        self._is_behind = True  # working off a backlog, for which following the partitions would only add cost
        self._known: _Known | None = None
        self._reap_at = 0.0
        self.armed = 0

    def _receive(self, most: int, seconds: float | None, most_bytes: int) -> list[Delivery]:
        if seconds != 0 and not self._is_behind:
            self._context.followers.watch.receive()  # or the first attempt could return only some of the records
        attempt = functools.partial(self.poll, most, most_bytes)
        return wait_for_records(attempt, seconds, self._listener, self.seconds_until_due) or []

    async def _areceive(self, most: int, seconds: float | None, most_bytes: int) -> list[Delivery]:
        import asyncio

        def receive_ahead(wait: Wait) -> bool:
            with self._mutex:
                self._check_open()
                if not self._ahead:
                    self._ahead.extend(self.poll(most, most_bytes, wait))
                return bool(self._ahead)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while seconds != 0:
                    await until_records(receive_ahead, self._listener, self.seconds_until_due)
                    if self._mutex.acquire(blocking=False):
                        try:
                            if self._ahead:
                                return self._take_many_ahead(most, most_bytes)
                        finally:
                            self._mutex.release()
        return await in_thread(lambda: self.poll(most, most_bytes, None), undo=self._give_back)

    def join(self, ack_timeout: float | None = None) -> str:
        with self._mutex:
            self._check_writable("receive")
            if ack_timeout is not None:
                self.row = replace(self.row, ack_timeout_us=parse_duration(ack_timeout, "ack_timeout") or 0)
            return self._consumer_id or self._join()

    def seconds_until_due(self) -> float:
        until_reap = self._reap_at - time.monotonic() + _LATE_S
        until_due = max(0.001, (self._next_due - self._clock()) / 1_000_000)
        return min(_REAP_S + _LATE_S, until_due, until_reap if until_reap > 0 else _REAP_S)

    @property
    def listener(self) -> Listener:
        return self._listener

    @property
    def is_drained(self) -> bool:
        """Whether the last poll left nothing to deliver."""
        return self._idle or (self._known is not None and self._reader.is_at_end())

    def poll(self, most: int, most_bytes: int, wait: Wait | None) -> list[Delivery]:
        """One attempt to receive. Without `wait`, it asks the store and relies on no notification."""
        with self._mutex:
            if wait is not None and self._is_behind and (found := self.poll(most, most_bytes, None)):
                return found
            return self._shared.run(self._poll_locked(most, most_bytes, wait, may_block=True))

    def poll_live(self, most: int, most_bytes: int, wait: Wait) -> Steps[list[Delivery]]:
        """`poll` for new records that are in memory. Raises WouldBlock if there is anything else to do."""
        with self._mutex:
            if self._is_behind:
                raise WouldBlock
            return (yield from self._poll_locked(most, most_bytes, wait, may_block=False))

    def _poll_locked(self, most: int, most_bytes: int, wait: Wait | None, may_block: bool) -> Steps[list[Delivery]]:
        self._check_writable("receive")
        if self._ahead:
            return self._take_many_ahead(most, most_bytes)
        while True:
            self._check_open()
            if self._consumer_id is None and not may_block:
                raise WouldBlock
            consumer = self._consumer_id or self._join()
            is_surveyed = wait is not None and (self._follow(may_block) >= wait.began or not wait.is_last)
            known = self._known_state() if is_surveyed else None
            if known is not None and known.paused:
                return self._nothing(known)
            offers, error = self._offers(most, most_bytes, wait, may_block)
            if known is not None and not offers and error is None:
                return self._nothing(known)
            now = self._clock()  # after the read, which must not use up the ack timeout
            moment = self._before_query(wait)
            if not offers or (self._refused and may_block):
                state = self._state.state(consumer, now)
                if self._learn(state, moment) and not state.paused:
                    continue
                if state.paused or (offers and self._may_be_full):
                    return self._nothing(state)
                if not state.ready and not any(offer.covers(state.places) for offer in offers):
                    if error is not None and not offers:
                        raise error
                    if offers or (not is_surveyed and self._reap(now)):
                        continue
                    return self._nothing(state)
                if not may_block:
                    raise WouldBlock
            grant, measured = yield from self._lease(consumer, most, most_bytes, now, offers, may_block)
            has_grown = self._learn(grant.state, moment)
            if not may_block and (grant.state.ready or not grant.state.is_registered):
                raise WouldBlock
            if not grant.state.is_registered:  # another consumer declared this one dead
                self._leave()
                continue
            if grant.dead:
                self._bury(grant.dead, now)
            records = self._reader.records(grant, now, measured)
            self._refused = not records
            if found := [Delivery(self, record, lease, lease.attempts) for record, lease in records]:
                self._idle = False
                self._is_behind = len(found) == most and (most >= _BULK_RECORDS or not self._reader.is_live)
                if not is_surveyed and time.monotonic() >= self._reap_at:
                    self._ahead.extend(found)  # if this fails, the next call returns them
                    self._reap(now)
                    self._ahead.clear()
                return found
            if not (grant.again or grant.dead or grant.redelivered or has_grown):
                return self._nothing(grant.state)

    def _offers(
        self, most: int, most_bytes: int, wait: Wait | None, may_block: bool
    ) -> tuple[list[Offer], Exception | None]:
        if wait is not None and (live := self._reader.live_offers(most, wait, shared=self.shares_records)) is not None:
            return live, None
        if not may_block:
            raise WouldBlock
        return self._reader.offers(most, most_bytes, wait)

    def _follow(self, may_block: bool) -> float:
        """Arms the listener and applies the latest survey. Returns when that began."""
        self.armed = self._listener.arm()
        began, channels = self._shared.survey(self.id, _REAP_S)
        self._reap_at, summary = began + _REAP_S, channels.get(self.id)
        if (known := self._known) is not None and began > known.at:
            if summary is None or (summary.paused, summary.partitions) != (known.state.paused, len(known.state.places)):
                self._known = None
            else:
                known.state.next_due, self._known = summary.next_due, known._replace(at=began)
        if summary is not None and (others := summary.holders - {self._consumer_id}):
            if not may_block:
                raise WouldBlock
            summary.holders.difference_update(others)
            self._release_dead(others, self._clock())
        return began

    def _known_state(self) -> State | None:
        known = self._known
        if known is None or known.armed != self.armed or not self._listener.is_notified:
            return None
        return known.state if known.state.paused or known.state.next_due > self._clock() else None

    def _before_query(self, wait: Wait | None) -> tuple[int, float] | None:
        """Forgets the state. Returns the listener's token and the time, from which the next state will be valid."""
        self._known, self._may_be_full = None, True
        return None if wait is None else (self._listener.token, time.monotonic())

    def _learn(self, state: State, moment: tuple[int, float] | None) -> bool:
        """Returns whether the state has new partitions."""
        is_stable = state.is_registered and (state.paused or not state.ready)
        self._known = _Known(state, *moment) if moment and is_stable else None
        self._may_be_full, self._next_due = state.in_flight >= self._max_in_flight, state.next_due
        return self._reader.learn(state.places)

    def _lease(
        self, consumer: str, most: int, most_bytes: int, now: int, offers: Sequence[Offer], may_block: bool
    ) -> Steps[tuple[Grant, dict[Address, Record]]]:
        """Leases records within both limits. Also returns the due records that were read to find their sizes.

        They are read between transactions, so the catalog is never locked during a read of the log.
        """
        sizes: dict[Address, int] = {}
        measured: dict[Address, Record] = {}
        # With object storage they are always read first, so that an outage costs no delivery attempt.
        read_first = (most > 1 and most_bytes < MAX_INT) or self._context.cold.is_set()
        while True:
            deadline = now + self.row.ack_timeout_us
            request = LeaseRequest(
                self._state,
                now,
                consumer,
                most,
                self._max_in_flight,
                deadline,
                offers,
                most_bytes,
                sizes if read_first else None,
                only_fresh=not may_block,
            )
            self._known, self._may_be_full = None, True
            yield request
            try:
                if not request.check():
                    raise WouldBlock
                return request.grant, measured
            except SizesNeeded as needed:
                addresses = needed.addresses
            sizes, measured = self._reader.measure(addresses, most_bytes)
            now = self._clock()

    def _nothing(self, state: State) -> list[Delivery]:
        self._is_behind = False
        self._idle, self._next_due = True, NEVER if state.paused else state.next_due
        return []

    def _bury(self, leases: Sequence[Lease], now: int) -> None:
        try:
            dead_letters.bury(self._context, self._topic, self.row, self._state, leases, now)
            self.row = replace(self.row, dead_letter=self._state.row().dead_letter)
        except FATAL_ERRORS:
            pass  # the next call raises it
        except READ_ERRORS:
            _log.exception("channel %r of topic %r cannot write its dead letters", self.name, self._topic.name)
            self._state.postpone(leases, now + self.row.ack_timeout_us)

    def ack_live(self, deliveries: list[Delivery]) -> Steps[None]:
        """Acknowledges this handle's unsettled deliveries, or marks them as expired. Raises WouldBlock."""
        yield (request := FinishRequest(self._state, self._clock(), _marks(deliveries)))
        if not request.check():
            raise WouldBlock
        self._record_settled(deliveries, "acknowledged", request.late)

    def _settle(self, deliveries: list[Delivery], how: str, **options: Any) -> None:
        if how == "acknowledged":
            self._shared.run(self.ack_live(deliveries))
            return
        now, marks = self._clock(), _marks(deliveries)
        if how == "requeued":
            leases, late = self._state.requeue(marks, now + delay_us(options["delay"]), options["reason"] or how, now)
            if dead := [
                each for each in leases if self.max_attempts is not None and each.attempts >= self.max_attempts
            ]:
                self._bury(dead, now)
        elif how == "rejected":
            # No consumer can take them before they are buried. If that fails, they return after the ack timeout.
            leases, late = self._state.requeue(marks, now + self.row.ack_timeout_us, options["reason"] or how, now)
            if leases:
                self._bury(leases, now)
        elif how == "released":
            late = self._state.give_back(marks, now)
        else:
            moved, late = self._state.touch(marks, now + self.row.ack_timeout_us, now)
            renewed = {key: lease for mark, lease in moved for key in _keys(mark)}
            for each in deliveries:
                each._lease = renewed.get(_key(each), each._lease)
        self._record_settled(deliveries, how, late)

    def _record_settled(self, deliveries: list[Delivery], how: str, late: Sequence[Mark]) -> None:
        expired, state = {key for mark in late for key in _keys(mark)}, None if how == "touched" else how
        for each in deliveries:
            each._settled = "expired" if expired and _key(each) in expired else state
        if how in ("requeued", "released", "rejected") or (how == "acknowledged" and self.ordered):
            self._notify()
        elif self._may_be_full:
            self._listener.wake()  # another thread may be waiting for max_in_flight

    def _notify(self) -> None:
        self._listener.wake()  # at once, since the notification may take a moment
        self._coordinator.notify_channel(self.id)

    @property
    def paused(self) -> bool:
        return self._state.row().paused

    def pause(self) -> None:
        self._check_open(write=True)
        self._state.pause(True)

    def unpause(self) -> None:
        self._check_open(write=True)
        self._state.pause(False)
        self._coordinator.notify_channel(self.id)

    def empty(self) -> None:
        self._check_open(write=True)
        self._state.empty({each.partition: (each.end, each.lineage) for each in self._topic.offsets()})
        self._coordinator.notify_channel(self.id)

    def revive(self) -> int:
        self._check_open(write=True)
        count = dead_letters.revive(self._context, self._topic, self.row, self._state, self._clock())
        self._coordinator.notify_channel(self.id)
        return count

    def counts(self) -> ChannelCounts:
        self._check_open()
        positions, sums, load = self._state.counts(self._clock())
        ahead = sum(each["records"] for each in self._lag_from(positions))
        return ChannelCounts(load.waiting + ahead, load.in_flight, load.deferred, **sums)

    def fetch_lag(self) -> list[dict[str, int]]:
        self._check_open()
        return self._lag_from({partition: offset for partition, (offset, _) in self._state.places().items()})

    def oldest_seconds(self) -> float | None:
        self._check_open()
        ends = {each.partition: each.end for each in self._topic.offsets()}
        lagging = {p: at for p, at in self._state.first_unfinished().items() if at[0] < ends.get(p, 0)}
        ages = [each.seconds for each in lags_of(self._topic, lagging)]
        return None if None in ages else max(filter(None, ages), default=0.0)

    def _lag_from(self, positions: dict[int, int]) -> list[dict[str, int]]:
        lag = []
        for each in self._topic.offsets():
            position = max(each.start, positions.get(each.partition, 0))
            records = max(0, each.end - position)
            lag.append({"partition": each.partition, "position": position, "end": each.end, "records": records})
        return lag

    def consumers(self) -> list[ConsumerInfo]:
        self._check_open()
        found = [ConsumerInfo(*each) for each in self._state.consumers(self._clock())]
        return [each for each in found if self._coordinator.consumer_is_alive(self.id, each.id)]

    def _join(self) -> str:
        """Registers this consumer with the coordinator and in the catalog."""
        now = self._clock()
        self._reader.learn(self._state.places())
        consumer = uuid.uuid4().hex
        self._membership = self._coordinator.join_channel(self.id, consumer)
        try:
            self._state.add_consumer(consumer, *(self._process or (host(), os.getpid())), now)
        except BaseException:
            self._leave()
            raise
        self._consumer_id = consumer
        self._release_dead([each[0] for each in self._state.consumers(now) if each[0] != consumer], now)
        return consumer

    def _leave(self, *, remove: bool = True) -> None:
        membership, self._membership, self._consumer_id = self._membership, None, None
        if membership is not None:
            membership.close(remove=remove)

    def _reap(self, now: int) -> bool:
        """Releases the deliveries of dead consumers. Returns whether there were any."""
        self._reap_at = time.monotonic() + _REAP_S
        assert self._consumer_id is not None
        return self._release_dead(self._state.holders(self._consumer_id), now) > 0

    def _release_dead(self, consumers: Iterable[str], now: int) -> int:
        released = 0
        for each in consumers:
            if not self._coordinator.consumer_is_alive(self.id, each):
                released += self._state.release(each, now, "its consumer died")
                self._coordinator.forget_consumer(self.id, each)
        if released:
            self._known = None
            self._notify()
        return released

    def close(self) -> None:
        self._closed = True
        self._listener.close()  # before taking the mutex, so that waiting calls raise now
        with self._mutex:
            consumer = self._consumer_id
            self._reader.forget()
            unseen = list(self._ahead)
            self._ahead.clear()
            if consumer is not None:
                try:
                    self._give_back(unseen)
                    self._state.release(consumer, self._clock(), "its consumer closed")
                finally:
                    self._leave()
                self._coordinator.notify_channel(self.id)
                ephemeral_channels.reap(self._context, self.row)

    def _after_fork(self) -> None:
        """The parent keeps the consumer. The child becomes a new one when it receives."""
        self._leave(remove=False)
        self._begin()


def _key(delivery: Delivery) -> tuple[int, int, int]:
    """Distinguishes two deliveries of a record, and two records that got the same offset after a failed sync."""
    return delivery._lease.id, delivery.attempts, delivery.record.offset


def _keys(mark: Mark) -> Iterator[tuple[int, int, int]]:
    return ((mark.lease, mark.attempts, offset) for offset in mark.offsets())


def _marks(deliveries: Iterable[Delivery]) -> list[Mark]:
    marks: dict[tuple[int, int], Mark] = {}  # keyed by attempt too, since a lease survives redelivery
    for each in deliveries:
        lease = each._lease
        mark = marks.get((lease.id, each.attempts))
        if mark is None:
            mark = marks[lease.id, each.attempts] = Mark(lease.id, each.attempts, lease.partition, lease.start, 0)
        mark.bits |= 1 << (each.record.offset - lease.start)
    return list(marks.values())


def all_channels(context: Context, topic: str | None) -> list[Channel]:
    topics = all_topics(context, topic)
    return [
        EngineChannel(context, topics[row.topic_id], row)
        for row in context.catalog.channels()
        if row.topic_id in topics
    ]
