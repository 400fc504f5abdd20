"""Channels: groups of consumers that share a topic's records and acknowledge each one.

An unacknowledged record is delivered again when its consumer times out, requeues it, closes or dies.
"""

import contextlib
import inspect
import threading
from abc import abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import Any

from jjq.access.store_state import StoreState
from jjq.api.consume.runners import TaskRunner, ThreadRunner
from jjq.api.consume.shared_acks import ACKS
from jjq.api.consume.worker import Flag, WorkerSettings, lock_deliveries
from jjq.api.handle import Handle, HidesInternals, embedded_only
from jjq.api.topic import Topic
from jjq.base.checks import Timeout, check_byte_limit, check_int, check_list, check_timeout, short_repr
from jjq.columns.copying import copy_value
from jjq.columns.deferral import check_delay_us, due_time_us, pin_delay
from jjq.columns.records import count_fitting
from jjq.errors import DeliveryExpired, InvalidArgument, JjqError
from jjq.model import EPHEMERAL, TAKE_BYTES, ChannelCounts, ChannelRow, ConsumerInfo, Record, check_name

MAX_IN_FLIGHT = 1000
_REASON_CHARS = 1000


class _NotGiven:
    def __repr__(self) -> str:
        return "(not given)"


NOT_GIVEN: Any = _NotGiven()  # distinct from None, which means no limit


def dead_letter_name(topic: str, channel: str, chosen_name: str | None) -> str:
    """The name of a channel's dead-letter topic; raises InvalidName when that is too long."""
    name = chosen_name
    if name is None:
        name = f"{topic.removesuffix(EPHEMERAL)}.{channel.removesuffix(EPHEMERAL)}.dead"
    return check_name(name, "topic")


def _check_reason(reason: object) -> str | None:
    """Shortens a long reason, because each lease and dead letter gets a copy."""
    if reason is None:
        return None
    if not isinstance(reason, str):
        raise InvalidArgument(f"reason must be a str, not {short_repr(reason)}")
    text = reason[: _REASON_CHARS + 1].encode(errors="backslashreplace").decode()
    if len(text) <= _REASON_CHARS:
        return text
    return text[: _REASON_CHARS - 3] + "..."


class Delivery:
    """A delivered record, which the consumer must acknowledge, requeue, release or reject.

    `attempts` includes this delivery. Settling it twice in the same way has no effect. The methods raise
    DeliveryExpired if the consumer no longer holds it, and ChannelNotFound or TopicDeleted after a deletion.
    """

    __slots__ = ("_channel", "_is_started", "_is_suspect", "_lease", "_lock", "_settled", "attempts", "record")

    def __init__(self, channel: Channel, record: Record, lease: Any, attempts: int, _is_suspect: bool = False) -> None:
        self._channel = channel
        self._lease = lease  # the backend's reference to this delivery
        self._settled: str | None = None
        self._lock: threading.RLock | None = None  # keeps a worker's touch apart from its handler's calls
        self._is_suspect = _is_suspect  # on its last attempt, after one that may have crashed its consumer
        self._is_started = False  # a worker has passed it to its handler
        self.record = record
        self.attempts = attempts

    def __repr__(self) -> str:
        record = self.record
        state = self._settled or "in flight"
        return f"<Delivery of {record.topic!r} {record.partition}:{record.offset}, attempt {self.attempts}, {state}>"

    @property
    def expired(self) -> bool:
        """Whether an attempt to settle or touch this delivery came too late."""
        return self._settled == "expired"

    def ack(self) -> None:
        """Acknowledges the record, so that it is not delivered again."""
        self._channel.ack_many((self,))

    def requeue(self, delay: float | timedelta | datetime = 0.0, reason: str | None = None) -> None:
        """Returns the record for redelivery after `delay`. `reason` appears in its dead letter."""
        self._channel.requeue_many((self,), delay, reason)

    def touch(self) -> None:
        """Restarts the ack timeout."""
        self._channel.touch_many((self,))

    def release(self) -> None:
        """Returns the record for redelivery at once, without using an attempt."""
        self._channel.release_many((self,))

    def reject(self, reason: str | None = None) -> None:
        """Makes the record a dead letter at once, however many attempts it has left."""
        self._channel.reject_many((self,), reason)

    async def aack(self) -> None:
        """The awaitable form of `ack`."""
        await self._channel._store.shared_calls.acall(ACKS, self._channel, self)

    async def arequeue(self, delay: float | timedelta | datetime = 0.0, reason: str | None = None) -> None:
        """The awaitable form of `requeue`."""
        await self._channel.arequeue_many((self,), delay, reason)

    async def atouch(self) -> None:
        """The awaitable form of `touch`."""
        await self._channel._asettle(self.touch)

    async def arelease(self) -> None:
        """The awaitable form of `release`."""
        await self._channel._asettle(self.release)

    async def areject(self, reason: str | None = None) -> None:
        """The awaitable form of `reject`."""
        await self._channel._asettle(lambda: self.reject(reason))


class Channel(HidesInternals, Handle):
    """One consumer of a channel. Close it, or use a `with` block, to release its unsettled deliveries.

    It is thread-safe and holds at most `max_in_flight` deliveries. `timeout` is in seconds: 0 checks once and None
    waits forever. A waiting call raises ChannelNotFound, TopicDeleted or StoreClosed as soon as that applies.
    """

    _factory = "channel"
    _internal = frozenset({"consume_for", "fetch_lag", "join", "oldest_seconds", "row", "seconds_until_due"})
    _worker_wait_s: float | None = 1.0  # the timeout of a worker's receives
    _leased_at = 0.0  # a `time.monotonic` before the leases of the last receive began, if that is known

    def __init__(self, store: StoreState, topic: Topic, row: ChannelRow, max_in_flight: int) -> None:
        super().__init__(store)
        self._topic = topic
        self.row = row
        self._max_in_flight = max_in_flight
        topic._switches = "to consume"  # the handle switches to the successor after each correction
        self._consumer_id: str | None = None  # set by the first receive
        self._max_beside_suspect: int | None = None  # set by a worker; see `LeaseRequest`
        self._process: tuple[str, int] | None = None
        self._prefetched_deliveries: deque[Delivery] = deque()  # received, but not yet returned to a caller

    @property
    def id(self) -> int:
        """The ID, which is unique in the store."""
        return self.row.id

    @property
    def name(self) -> str:
        """The name, which is unique within the topic."""
        return self.row.name

    @property
    def topic(self) -> Topic:
        """The topic that it delivers."""
        return self._topic

    @property
    def max_in_flight(self) -> int:
        """The most unsettled deliveries that this consumer may hold."""
        return self._max_in_flight

    @property
    def ack_timeout(self) -> float:
        """The seconds allowed for settling a delivery."""
        return self.row.ack_timeout_us / 1_000_000

    @property
    def max_attempts(self) -> int | None:
        """The attempts before a record goes to the dead-letter topic, or None for no limit."""
        return self.row.max_attempts

    @property
    def ordered(self) -> bool:
        """Whether a record waits until the previous one with the same key is finished."""
        return self.row.ordered

    @property
    def dead_letter(self) -> str:
        """The name of the dead-letter topic, which is created on first use."""
        return self.row.dead_letter

    @property
    def created_at(self) -> int:
        """Microseconds since the epoch."""
        return self.row.created_at

    def __repr__(self) -> str:
        if self._closed:
            state = "closed"
        elif self._consumer_id is not None:
            state = "consuming"
        else:
            state = "open"
        return f"<Channel {self.name!r} of topic {self._topic.name!r} {state}>"

    def receive(
        self, max_records: int = 1, timeout: Timeout = 0.0, *, max_bytes: int | str | None = TAKE_BYTES
    ) -> list[Delivery]:
        """Returns up to `max_records` deliveries as soon as one is available, or an empty list on timeout.

        Redeliveries come first, then new records in offset order within each partition.

        Their keys, values and headers total at most `max_bytes` (a number, a size such as `"16MB"`, or None for no
        limit). A larger record is returned alone. A record that does not fit stays available and uses no attempt.
        """
        return self._receive(*self._check_receive(max_records, timeout, max_bytes))

    async def areceive(
        self, max_records: int = 1, timeout: Timeout = 0.0, *, max_bytes: int | str | None = TAKE_BYTES
    ) -> list[Delivery]:
        """The awaitable form of `receive`. If it is cancelled, no record uses an attempt."""
        return await self._areceive(*self._check_receive(max_records, timeout, max_bytes))

    def _check_receive(
        self, max_records: int, timeout: Timeout, max_bytes: int | str | None
    ) -> tuple[int, float | None, int]:
        """Checks the arguments of `receive`, and returns those of `_receive`."""
        record_limit = check_int(max_records, "max_records", 1)
        seconds = check_timeout(timeout)
        size_limit = check_byte_limit(max_bytes, "max_bytes")
        self._check_writable("receive")
        return record_limit, seconds, size_limit

    def __iter__(self) -> Iterator[Delivery]:
        """Yields one delivery at a time, forever. Settle each in the loop. Receiving in batches is faster."""
        while True:
            yield from self.receive(timeout=None)

    def __aiter__(self) -> AsyncIterator[Delivery]:
        """Iterates without blocking the event loop."""
        return self._deliveries_async()

    async def _deliveries_async(self) -> AsyncIterator[Delivery]:
        while True:
            for delivery in await self.areceive(timeout=None):
                yield delivery

    def run(
        self,
        handler: Callable[[Delivery], object],
        *,
        concurrency: int = 1,
        retry_delay: float | timedelta = 1.0,
        time_limit: float | timedelta | None = None,
        grace: float | timedelta | None = 25.0,
        stop: Flag | None = None,
    ) -> None:
        """Calls `handler` with each delivery, in `concurrency` threads, until it is stopped.

        A return acknowledges the delivery, unless the handler has settled it. An exception is logged, and requeues it
        after `retry_delay` seconds, which double with each attempt up to ten minutes. A running job is touched for at
        most `time_limit` seconds. Outages of the broker or database are outlasted; other errors of the store are raised.

        It stops when the event `stop` is set or, in the main thread, on SIGTERM or Ctrl-C. Jobs that have not started
        then use no attempt, and running ones get `grace` seconds to finish.
        """
        settings = self._worker_settings(handler, concurrency, retry_delay, time_limit, grace, stop)
        if inspect.iscoroutinefunction(handler):
            raise InvalidArgument("the handler is a coroutine function; use `await channel.arun(...)`")
        ThreadRunner(self, handler, settings).run()

    async def arun(
        self,
        handler: Callable[[Delivery], Awaitable[object]],
        *,
        concurrency: int = 1,
        retry_delay: float | timedelta = 1.0,
        time_limit: float | timedelta | None = None,
        grace: float | timedelta | None = 25.0,
        stop: Flag | None = None,
    ) -> None:
        """Like `run`, with a task for each job. Cancelling it also stops it, with the same grace period.

        A job that exceeds `time_limit` or `grace` is cancelled and requeued.
        """
        settings = self._worker_settings(handler, concurrency, retry_delay, time_limit, grace, stop)
        await TaskRunner(self, handler, settings).run()

    def _worker_settings(
        self, handler: object, concurrency: int, retry_delay: object, time_limit: object, grace: object, stop: Any
    ) -> WorkerSettings:
        if not callable(handler) or inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise InvalidArgument(f"handler must be a function that takes a delivery, not {short_repr(handler)}")
        if check_int(concurrency, "concurrency", 1) > self._max_in_flight:
            raise InvalidArgument(
                f"concurrency is {concurrency}, but this consumer may hold only {self._max_in_flight} deliveries; "
                f"open the channel with max_in_flight={concurrency}"
            )
        if stop is not None and not callable(getattr(stop, "is_set", None)):
            raise InvalidArgument(f"stop must be an event, such as a threading.Event, not {short_repr(stop)}")
        limit_s = None if time_limit is None else check_delay_us(time_limit, "time_limit") / 1e6
        grace_s = None if grace is None else check_delay_us(grace, "grace") / 1e6
        self._check_writable("receive")
        retry_delay_s = check_delay_us(retry_delay, "retry_delay") / 1e6
        return WorkerSettings(
            concurrency=concurrency, retry_delay_s=retry_delay_s, time_limit_s=limit_s, grace_s=grace_s, stop=stop
        )

    @property
    def _collect_s(self) -> float:
        """How long an event loop has to collect a coroutine's records before they are released."""
        return max(0.05, self.ack_timeout / 10)

    def _give_back(self, deliveries: list[Delivery]) -> None:
        """Releases deliveries that no caller has seen. If that fails, they time out or return when the handle closes."""
        if deliveries:
            with contextlib.suppress(JjqError):
                self._settle(deliveries, "released")

    def _interrupt(self) -> None:
        """Makes this handle's waiting receives return at once, if the backend can."""

    def _take_prefetched(self, max_records: int, max_bytes: int) -> list[Delivery]:
        """Removes and returns as many of the deliveries received in advance as fit the limits."""
        count = count_fitting([delivery.record for delivery in self._prefetched_deliveries], max_records, max_bytes)
        return [self._prefetched_deliveries.popleft() for _ in range(count)]

    def ack_many(self, deliveries: Iterable[Delivery]) -> None:
        """Acknowledges deliveries in one transaction. DeliveryExpired lists those that this consumer no longer held."""
        self._settle_many(deliveries, "acknowledged")

    def requeue_many(
        self, deliveries: Iterable[Delivery], delay: float | timedelta | datetime = 0.0, reason: str | None = None
    ) -> None:
        """Returns records for redelivery after `delay`. Those on their last attempt become dead letters."""
        if isinstance(delay, datetime):
            now_us = self._topic._log.now_us()
            delay = timedelta(microseconds=due_time_us(delay, now_us) - now_us)
        self._topic.check_delay(delay, now_us=0)  # it is a duration by now
        self._settle_many(deliveries, "requeued", delay=delay, reason=_check_reason(reason))

    def _limit_backoff(self, delay_s: float) -> float:
        """Shortens an automatic retry's delay to half of the topic's retention, so that `requeue` accepts it."""
        limit_us = self._topic.config.unread_age_limit_us
        return delay_s if limit_us is None else min(delay_s, limit_us // 2 / 1e6)

    def release_many(self, deliveries: Iterable[Delivery]) -> None:
        """Returns records for redelivery at once, without using an attempt."""
        self._settle_many(deliveries, "released")

    def reject_many(self, deliveries: Iterable[Delivery], reason: str | None = None) -> None:
        """Makes records dead letters at once."""
        self._settle_many(deliveries, "rejected", reason=_check_reason(reason))

    def touch_many(self, deliveries: Iterable[Delivery]) -> None:
        """Restarts the ack timeout of these deliveries."""
        self._settle_many(deliveries, "touched")

    async def aack_many(self, deliveries: Iterable[Delivery]) -> None:
        """The awaitable form of `ack_many`."""
        deliveries = copy_value(deliveries)
        await self._asettle(lambda: self.ack_many(deliveries))

    async def arequeue_many(
        self, deliveries: Iterable[Delivery], delay: float | timedelta | datetime = 0.0, reason: str | None = None
    ) -> None:
        """The awaitable form of `requeue_many`."""
        deliveries = copy_value(deliveries)
        if delay:
            delay = pin_delay(delay, self._topic._log.now_us())
        await self._asettle(lambda: self.requeue_many(deliveries, delay, reason))

    async def arelease_many(self, deliveries: Iterable[Delivery]) -> None:
        """The awaitable form of `release_many`."""
        deliveries = copy_value(deliveries)
        await self._asettle(lambda: self.release_many(deliveries))

    async def areject_many(self, deliveries: Iterable[Delivery], reason: str | None = None) -> None:
        """The awaitable form of `reject_many`."""
        deliveries = copy_value(deliveries)
        await self._asettle(lambda: self.reject_many(deliveries, reason))

    async def atouch_many(self, deliveries: Iterable[Delivery]) -> None:
        """The awaitable form of `touch_many`."""
        deliveries = copy_value(deliveries)
        await self._asettle(lambda: self.touch_many(deliveries))

    async def _asettle(self, settle: Callable[[], None]) -> None:
        await self._store.shared_calls.acall_unshared(self, settle)

    def _settle_many(self, deliveries: Iterable[Delivery], outcome: str, **options: Any) -> None:
        self._check_open()
        delivery_list = check_list(deliveries, Delivery, "expected a list of deliveries from receive")
        has_locks = any(delivery._lock is not None for delivery in delivery_list)
        if has_locks:  # only a worker's deliveries have locks
            with lock_deliveries(delivery_list):
                self._settle_locked(delivery_list, outcome, **options)
        else:
            self._settle_locked(delivery_list, outcome, **options)

    def _settle_locked(self, deliveries: Iterable[Delivery], outcome: str, **options: Any) -> None:
        """Settles the deliveries that are still held, and then raises DeliveryExpired if any had expired."""
        candidates: list[Delivery] = []
        for delivery in deliveries:
            owner = delivery._channel
            if owner is not self and (owner.id, owner._store.identity) != (self.id, self._store.identity):
                raise InvalidArgument(
                    f"{delivery!r} does not belong to channel {self.name!r} of topic {self._topic.name!r}"
                )
            if delivery._settled in (None, "expired"):
                candidates.append(delivery)
            elif delivery._settled != outcome:
                raise InvalidArgument(f"{delivery!r} cannot be {outcome}")
        unsettled_deliveries = [delivery for delivery in candidates if delivery._settled is None]
        if unsettled_deliveries:
            self._settle(unsettled_deliveries, outcome, **options)
        expired_records = [delivery.record for delivery in candidates if delivery._settled == "expired"]
        if expired_records:
            subject = (
                f"{len(expired_records)} of {len(candidates)} deliveries" if len(candidates) > 1 else "the delivery"
            )
            raise DeliveryExpired(
                f"{subject} of channel {self.name!r} had expired: each timed out and was redelivered or dead-lettered, "
                "or the channel was emptied",
                expired=sorted({(record.partition, record.offset) for record in expired_records}),
            )

    def describe(self) -> dict[str, Any]:
        """The settings, counts and consumers."""
        return {
            "name": self.name,
            "id": self.id,
            "topic": self.topic.name,
            "paused": self.paused,
            "topic_paused": self.topic.paused,
            "max_attempts": self.max_attempts,
            "ack_timeout": self.ack_timeout,
            "ordered": self.ordered,
            "dead_letter": self.dead_letter,
            "created_at": self.created_at,
            "counts": asdict(self.counts()),
            "consumers": [asdict(consumer) for consumer in self.consumers()],
        }

    def consume_for(self, host: str, pid: int) -> None:
        """Lists this consumer under another process, such as a broker's client. Call it before the first receive."""
        self._process = host, pid

    def join(self, ack_timeout: float | None = None) -> str:
        """Registers this consumer before its first receive and returns its ID. `ack_timeout` applies only to it."""
        raise embedded_only("join")

    def fetch_lag(self) -> list[dict[str, int]]:
        """Each partition's fetch position and end, and the records in between. Redeliveries are not included."""
        raise embedded_only("fetch_lag")

    def oldest_seconds(self) -> float | None:
        """The age of the oldest record that is waiting, in flight or deferred: 0 without one, None if it is damaged."""
        raise embedded_only("oldest_seconds")

    def seconds_until_due(self) -> float:
        """How long a caller that waits by itself may sleep before it must receive again, even without a notification."""
        raise embedded_only("seconds_until_due")

    @property
    @abstractmethod
    def paused(self) -> bool:
        """Whether this channel is paused."""

    @abstractmethod
    def pause(self) -> None:
        """Stops deliveries until `unpause`, even across restarts. In-flight deliveries can still be settled."""

    @abstractmethod
    def unpause(self) -> None:
        """Resumes deliveries."""

    @abstractmethod
    def empty(self) -> None:
        """Skips all records pushed so far, including deferred ones. In-flight deliveries expire."""

    @abstractmethod
    def revive(self, offsets: Iterable[int] | None = None) -> int:
        """Requeues the dead letters that have not been revived before. Returns their number.

        `offsets` chooses dead letters by their offsets in the dead-letter topic; the others stay revivable. If one is not
        a dead letter of this channel, it raises InvalidArgument and revives none.
        """

    @abstractmethod
    def counts(self) -> ChannelCounts:
        """The current depth and the delivery totals."""

    @abstractmethod
    def consumers(self) -> list[ConsumerInfo]:
        """The channel's live consumers."""

    @abstractmethod
    def close(self) -> None:
        """Ends this consumer and releases its unsettled deliveries. Closing it again has no effect."""

    @abstractmethod
    def _receive(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Delivery]:
        """`receive` with checked arguments."""

    @abstractmethod
    async def _areceive(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Delivery]:
        """`areceive` with checked arguments. If it is cancelled, it passes what it has leased to `_give_back`."""

    @abstractmethod
    def _settle(self, deliveries: list[Delivery], outcome: str, **options: Any) -> None:
        """Applies `outcome` and records the result in each delivery's `_settled`."""
