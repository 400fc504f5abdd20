"""Channel consumers in the engine. Deliveries are leases of offset ranges; see `jjq.catalog.channels`."""

from __future__ import annotations

import logging
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from jjq.api.channel import MAX_IN_FLIGHT, Channel, Delivery
from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT
from jjq.base.clock import host, now_us, parse_duration
from jjq.catalog.channel_requests import FinishRequest, LeaseRequest
from jjq.catalog.leases import NEVER, Address, Grant, Lease, Mark, Offer, SizesNeeded
from jjq.columns.deferral import delay_us
from jjq.engine.consume import dead_letters, ephemeral_channels
from jjq.engine.consume.channel_reader import FATAL_ERRORS, READ_ERRORS, ChannelReader
from jjq.engine.consume.cursors import lags_of
from jjq.engine.consume.open_channels import open_channels
from jjq.engine.topic_log import all_topics
from jjq.model import ChannelCounts, ChannelRow, ConsumerInfo, Record
from jjq.storage.context import Context
from jjq.storage.coordinator import Membership
from jjq.system.notification import until_found, wait_for

_REAP_S = 1.0  # the interval between checks for dead consumers
_log = logging.getLogger("jjq.channel")


class EngineChannel(Channel):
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
        self._reap_at = 0.0

    def _receive(self, most: int, seconds: float | None, most_bytes: int) -> list[Delivery]:
        return (
            wait_for(lambda: self._receive_once(most, most_bytes), seconds, self._listener, self.seconds_until_due)
            or []
        )

    async def _prefetch(self) -> None:
        await until_found(self._receive_ahead, self._listener, self.seconds_until_due)

    def _receive_ahead(self) -> bool:
        with self._mutex:
            self._check_open()
            if not self._ahead:
                self._ahead.extend(self._receive_once(1, MAX_INT))
            return bool(self._ahead)

    def join(self, ack_timeout: float | None = None) -> str:
        with self._mutex:
            self._check_writable("receive")
            if ack_timeout is not None:
                self.row = replace(self.row, ack_timeout_us=parse_duration(ack_timeout, "ack_timeout") or 0)
            return self._consumer_id or self._join()

    def seconds_until_due(self) -> float:
        return min(_REAP_S, max(0.001, (self._next_due - self._clock()) / 1_000_000))

    def _receive_once(self, most: int, most_bytes: int) -> list[Delivery]:
        with self._mutex:
            self._check_open()
            if self._ahead:
                return self._take_many_ahead(most, most_bytes)
            while True:
                self._check_open()
                consumer = self._consumer_id or self._join()
                offers, error = self._reader.offers(most, most_bytes)
                now = self._clock()  # after the read, which must not use up the ack timeout
                if self._idle or not offers:
                    # A read is cheaper than a lease transaction, and most checks find nothing.
                    state = self._state.state(consumer, now)
                    more = self._reader.learn(state.places)
                    if state.paused:
                        return self._nothing(NEVER)
                    if more:
                        continue
                    if not offers and not state.ready:
                        if error is not None:
                            raise error
                        if self._reap(now):
                            continue
                        return self._nothing(state.next_due)
                grant, measured = self._lease(consumer, most, most_bytes, now, offers)
                self._reader.learn(grant.state.places)
                if not grant.state.is_registered:  # another consumer declared this one dead
                    self._leave()
                    continue
                if grant.dead:
                    self._bury(grant.dead, now)
                found = [
                    Delivery(self, record, lease, lease.attempts)
                    for record, lease in self._reader.records(grant, now, measured)
                ]
                if found:
                    self._idle = False
                    if time.monotonic() >= self._reap_at:
                        self._ahead.extend(found)  # if this fails, the next call returns them
                        self._reap(now)
                        self._ahead.clear()
                    return found
                if not grant.again and not grant.dead and not grant.redelivered:
                    return self._nothing(grant.state.next_due)

    def _lease(
        self, consumer: str, most: int, most_bytes: int, now: int, offers: Sequence[Offer]
    ) -> tuple[Grant, dict[Address, Record]]:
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
            )
            try:
                self._shared.requests.serve(request)
                return request.grant, measured
            except SizesNeeded as needed:
                addresses = needed.addresses
            sizes, measured = self._reader.measure(addresses, most_bytes)
            now = self._clock()

    def _nothing(self, next_due: int) -> list[Delivery]:
        self._idle, self._next_due = True, next_due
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

    def _settle(self, deliveries: list[Delivery], how: str, **options: Any) -> None:
        now, marks = self._clock(), _marks(deliveries)
        if how == "acknowledged":
            self._shared.requests.serve(request := FinishRequest(self._state, now, marks))
            late = request.late
        elif how == "requeued":
            leases, late = self._state.requeue(marks, now + delay_us(options["delay"]), options["reason"] or how, now)
            if dead := [
                each for each in leases if self.max_attempts is not None and each.attempts >= self.max_attempts
            ]:
                self._bury(dead, now)
        else:
            moved, late = self._state.touch(marks, now + self.row.ack_timeout_us, now)
            renewed = {key: lease for mark, lease in moved for key in _keys(mark)}
            for each in deliveries:
                each._lease = renewed.get(_key(each), each._lease)
        expired, state = {key for mark in late for key in _keys(mark)}, None if how == "touched" else how
        for each in deliveries:
            each._settled = "expired" if expired and _key(each) in expired else state
        if self._idle:
            self._listener.wake()  # another thread may be waiting for max_in_flight
        if how == "requeued" or (how == "acknowledged" and self.ordered):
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
            self._coordinator.notify_channel(self.id)
        return released

    def close(self) -> None:
        self._closed = True
        self._listener.close()  # before taking the mutex, so that waiting calls raise now
        with self._mutex:
            consumer = self._consumer_id
            self._reader.forget()
            self._ahead.clear()
            if consumer is not None:
                try:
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
