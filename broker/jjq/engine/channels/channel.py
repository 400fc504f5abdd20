"""Channel consumers in the engine. Deliveries are leases of offset ranges; see `jjq.catalog.channels`."""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from dataclasses import replace
from typing import Any
lazy import asyncio

from jjq.api.consume.channel import MAX_IN_FLIGHT, Channel, Delivery
from jjq.api.consume.dead_letters import check_dead_letter_offsets
from jjq.api.topic import Topic
from jjq.base.awaiting import in_thread
from jjq.base.clock import host, now_us, parse_duration
from jjq.catalog.channel_requests import FinishRequest
from jjq.catalog.continuations import new_consumer_id
from jjq.catalog.leases import Lease, LeaseBitmap
from jjq.columns.deferral import check_delay_us
from jjq.engine.channels import dead_letters, revival
from jjq.engine.channels import ephemeral as ephemeral_channels
from jjq.engine.channels.leaser import Receive
from jjq.engine.channels.open_channels import open_channels
from jjq.engine.channels.owner import ChannelOwner, in_background, owner_for
from jjq.engine.channels.reader import FATAL_ERRORS, READ_ERRORS
from jjq.engine.consume.cursors import add_base_rows, lags_of
from jjq.engine.topic_log import all_topics
from jjq.errors import StoreClosed
from jjq.model import ChannelCounts, ChannelRow, ConsumerInfo, LogPosition, PartitionLag
from jjq.storage.context import Context
from jjq.storage.coordinator import Membership
from jjq.storage.space import WritePurpose, writing_for

_CLOSE_S = 5.0  # how long `close` waits for the database of a shared store
_log = logging.getLogger("jjq.channel")


class _ThreadState(threading.local):
    channels_to_close: list[EngineChannel] | None = (
        None  # during `_call_guarded`, the handles that a signal handler has closed
    )


_thread = _ThreadState()


def _call_guarded(call: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Runs `call`, and defers any channel `close` in this thread until `call` has returned.

    A signal handler may close a channel while `call` holds locks or a transaction.
    """
    if _thread.channels_to_close is not None:
        return call(*arguments, **keywords)
    channels_to_close: list[EngineChannel] = []
    try:
        _thread.channels_to_close = channels_to_close
        return call(*arguments, **keywords)
    finally:
        _thread.channels_to_close = None
        for channel in channels_to_close:
            with contextlib.suppress(StoreClosed):
                channel.close()


class EngineChannel(Channel):
    """A channel's consumer. A server that waits by itself calls `begin_receive`, and `end_receive` once it is woken."""

    _internal = Channel._internal | {
        "ack_soon",
        "begin_receive",
        "cancel_receive",
        "end_receive",
        "flush_acks",
        "preview_revival",
        "share_records",
    }
    _shares_records = False
    _worker_wait_s = None  # a receive that ends loses its position in the queue, and must ask the store

    def __init__(
        self,
        context: Context,
        topic: Topic,
        row: ChannelRow,
        max_in_flight: int = MAX_IN_FLIGHT,
        clock: Callable[[], int] = now_us,
    ) -> None:
        super().__init__(context, topic, row, max_in_flight)
        self._context = context
        self._coordinator = context.coordinator
        self._clock = context.now_us if clock is now_us else clock
        self._state = context.catalog.channel_state(row)
        self._membership: Membership | None = None
        self._init_process_state()
        context.handles.add(self)

    def _init_process_state(self) -> None:
        """Initialises the state that a fork resets."""
        self._mutex = threading.RLock()
        self._open_channels = open_channels(self._context.catalog.driver)
        self._owner: ChannelOwner | None = None  # set by the first receive
        self._receives: set[Receive] = set()
        self._close_future: Future[None] | None = None
        self._opened_at = time.monotonic()
        self._prefetched_deliveries.clear()

    def share_records(self) -> None:
        """Lets this consumer get the same `Record` objects as others. Its caller must never modify them."""
        self._shares_records = True

    # Receiving

    def _ensure_owner(self) -> ChannelOwner:
        if self._owner is None:
            self._check_writable("receive")
            self._owner = owner_for(self, self._context, self._clock)
        return self._owner

    def _add_receive(self, receive: Receive) -> ChannelOwner:
        owner = self._ensure_owner()
        self._receives.add(receive)
        self._check_open()  # last, so that a concurrent `close` cannot miss the receive
        return owner

    def _receive(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Delivery]:
        """Waits up to `seconds` for deliveries. None waits without a limit, and 0 asks the store without waiting."""
        wakeup = threading.Lock()
        wakeup.acquire()
        receive = Receive(self, max_records, max_bytes, wakeup.release)
        try:
            owner = _call_guarded(self._add_receive, receive)
            _call_guarded(owner.receive, receive, is_last=seconds == 0, directly=seconds == 0)
            if seconds != 0 and not wakeup.acquire(timeout=min(seconds or -1, threading.TIMEOUT_MAX)):
                _call_guarded(owner.receive, receive, is_last=True)
            return self.end_receive(receive)
        except BaseException:
            _call_guarded(self.cancel_receive, receive)
            raise

    async def _areceive(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Delivery]:
        """Waits for deliveries in an event loop.

        Records that a blocked loop does not collect are released before they time out, and the call asks again.
        """
        owner: ChannelOwner = _call_guarded(self._ensure_owner)
        deadline = None if seconds is None else time.monotonic() + seconds
        is_starved = False
        while True:
            collections = owner.collections
            collect_s = None if is_starved else self._collect_s
            if (deliveries := await self._await_dispatch(max_records, seconds, max_bytes, collect_s)) is not None:
                owner.collections += bool(deliveries)
                return deliveries
            # If no coroutine collected records meanwhile, something other than this channel's jobs blocks the loop.
            # This call then drops its deadline for collecting. Raising the counter stops other calls from doing so too.
            is_starved = owner.collections == collections
            owner.collections += is_starved
            # Release the uncollected records first, or the next dispatch could miss them.
            await in_thread(self._return_unseen)
            seconds = None if deadline is None else max(0.0, deadline - time.monotonic())

    async def _await_dispatch(
        self, max_records: int, seconds: float | None, max_bytes: int, collect_s: float | None
    ) -> list[Delivery] | None:
        """Waits for one dispatch and returns its deliveries, or None if they were not collected in time."""
        loop = asyncio.get_running_loop()
        wakeup = asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is already closed
                loop.call_soon_threadsafe(wakeup.set)

        receive = Receive(self, max_records, max_bytes, wake, collect_s=collect_s)
        timer = None
        try:
            owner = _call_guarded(self._add_receive, receive)
            if seconds != 0:
                _call_guarded(owner.join, receive)
                timer = None if seconds is None else loop.call_later(seconds, wakeup.set)
                await wakeup.wait()
            if not receive.is_done:
                await in_thread(lambda: owner.receive(receive, is_last=True, directly=seconds == 0))
            deliveries = self.end_receive(receive)
            return None if receive.is_reclaimed else deliveries
        except BaseException:
            _call_guarded(self.cancel_receive, receive)
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def begin_receive(self, max_records: int, max_bytes: int, wake: Callable[[], object]) -> Receive:
        """Joins the channel's queue without blocking. The caller may change `max_records` while the receive waits."""
        receive = Receive(self, max_records, max_bytes, wake, self._opened_at)  # a subscription is one long wait
        self._add_receive(receive).join(receive)
        return receive

    def end_receive(self, receive: Receive) -> list[Delivery]:
        """Leaves the queue without blocking. Returns the deliveries so far, or raises the receive's error."""
        deliveries: list[Delivery] = _call_guarded(self._ensure_owner().leave, receive)
        self._receives.discard(receive)
        if not deliveries:
            self._check_open()
            if receive.error is not None:
                raise receive.error
        return deliveries

    def cancel_receive(self, receive: Receive) -> None:
        """Leaves the queue without blocking. Records that were already dispatched return without using an attempt."""
        if self._owner is not None and (deliveries := self._owner.leave(receive)):
            self._return_later(deliveries)
        self._receives.discard(receive)

    def _interrupt(self) -> None:
        if (owner := self._owner) is not None:
            for receive in self._receives.copy():
                owner.interrupt(receive)

    def _return_later(self, deliveries: list[Delivery]) -> None:
        self._prefetched_deliveries.extend(deliveries)
        in_background(self._return_unseen)

    def _return_unseen(self) -> None:
        with self._mutex:  # `close` waits for this, because it would count an attempt
            self._give_back([self._prefetched_deliveries.popleft() for _ in range(len(self._prefetched_deliveries))])

    def join(self, ack_timeout: float | None = None) -> str:
        owner = self._ensure_owner()
        with owner.dispatch_lock:
            self._check_writable("receive")
            if ack_timeout is not None:
                self.row = replace(self.row, ack_timeout_us=parse_duration(ack_timeout, "ack_timeout") or 0)
            if self._consumer_id is None:
                _call_guarded(owner.register, self)
            assert self._consumer_id is not None
            return self._consumer_id

    def seconds_until_due(self) -> float:
        return self._ensure_owner().leaser.seconds_until_due(is_notified=True)

    # Settling

    def _bury(self, leases: Sequence[Lease], now: int) -> None:
        """Moves the leased records to the dead-letter topic. If that fails, postpones them by one ack timeout."""
        try:
            with writing_for(WritePurpose.DEAD_LETTERS):
                dead_letters.bury(self._context, self._topic, self.row, self._state, leases, now)
            self.row = replace(self.row, dead_letter=self._state.row().dead_letter)
        except FATAL_ERRORS:
            pass  # the next call raises it
        except READ_ERRORS:
            _log.exception("channel %r of topic %r cannot write its dead letters", self.name, self._topic.name)
            self._state.postpone(leases, now + self.row.ack_timeout_us)

    def ack_soon(
        self,
        deliveries: list[Delivery],
    ) -> Future[None]:
        """Acknowledges unsettled deliveries in the channel's next transaction, or marks them as expired."""
        self._check_open()
        request = FinishRequest(self._state, self._clock(), _lease_bitmaps(deliveries))
        future = Future[None]()

        def on_served() -> None:
            if request.error is not None:
                future.set_exception(request.error)
            else:
                self._record_settled(deliveries, "acknowledged", request.late_bitmaps)
                future.set_result(None)

        future.set_running_or_notify_cancel()
        self._ensure_owner().acknowledge(request, on_served, is_urgent=self.ordered)
        return future

    def flush_acks(self) -> None:
        """Commits the acknowledgements of `ack_soon` now."""
        _call_guarded(self._ensure_owner().flush)

    def _settle(self, deliveries: list[Delivery], outcome: str, **options: Any) -> None:
        _call_guarded(self._apply_outcome, deliveries, outcome, **options)

    def _apply_outcome(self, deliveries: list[Delivery], outcome: str, **options: Any) -> None:
        """Stores the outcome of deliveries: "acknowledged", "requeued", "rejected", "released" or "touched"."""
        now = self._clock()
        bitmaps = _lease_bitmaps(deliveries)
        if outcome == "acknowledged":
            self._open_channels.requests.serve(request := FinishRequest(self._state, now, bitmaps))
            request.check()
            late_bitmaps = request.late_bitmaps
        elif outcome == "requeued":
            leases, late_bitmaps = self._state.requeue(
                bitmaps, now + check_delay_us(options["delay"]), options["reason"] or outcome, now
            )
            if exhausted_leases := [
                lease for lease in leases if self.max_attempts is not None and lease.attempts >= self.max_attempts
            ]:
                self._bury(exhausted_leases, now)
        elif outcome == "rejected":
            # Defer the records, so that no consumer takes them before they reach the dead-letter topic. If that move
            # fails, they are delivered again after the ack timeout.
            leases, late_bitmaps = self._state.requeue(
                bitmaps, now + self.row.ack_timeout_us, options["reason"] or outcome, now
            )
            if leases:
                self._bury(leases, now)
        elif outcome == "released":
            # A separate reason keeps a job that its handler released from being suspected of crashing workers.
            # Otherwise a job that is released repeatedly would block all others.
            reason = "released by its handler" if all(delivery._is_started for delivery in deliveries) else "released"
            late_bitmaps = self._state.give_back(bitmaps, reason, now)
        else:
            renewals, late_bitmaps = self._state.touch(bitmaps, now + self.row.ack_timeout_us, now)
            new_leases = {key: lease for bitmap, lease in renewals for key in _keys_in_bitmap(bitmap)}
            for delivery in deliveries:
                delivery._lease = new_leases.get(_delivery_key(delivery), delivery._lease)
        self._record_settled(deliveries, outcome, late_bitmaps)

    def _record_settled(self, deliveries: list[Delivery], outcome: str, late_bitmaps: Sequence[LeaseBitmap]) -> None:
        """Marks deliveries as settled, or as expired if they are in `late_bitmaps`, and wakes waiting receives."""
        expired_keys = {*_keys_in_bitmap(bitmap) for bitmap in late_bitmaps}
        state = None if outcome == "touched" else outcome
        for delivery in deliveries:
            delivery._settled = "expired" if expired_keys and _delivery_key(delivery) in expired_keys else state
        if outcome == "touched":
            return
        may_unblock_records = outcome != "acknowledged" or self.ordered
        if may_unblock_records:
            if self._owner is not None:
                self._owner.leaser.listener.wake()  # at once, since the notification may take a moment
            self._coordinator.notify_channel(self.id)
        for holder in {delivery._channel for delivery in deliveries}:
            if isinstance(holder, EngineChannel) and holder._receives and holder._owner is not None:
                holder._owner.free(holder)

    # Administration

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
        self._state.empty(
            {bounds.partition: LogPosition(bounds.end, bounds.lineage) for bounds in self._topic.offsets()}
        )
        self._coordinator.notify_channel(self.id)

    def revive(self, offsets: Iterable[int] | None = None) -> int:
        self._check_open(write=True)
        if offsets is None:
            count = revival.revive_all(self._context, self._topic, self._state, self._clock())
        else:
            chosen_offsets = check_dead_letter_offsets(offsets)
            count = revival.revive_chosen(self._context, self._topic, self._state, chosen_offsets, self._clock())
        self._coordinator.notify_channel(self.id)
        return count

    def preview_revival(self, offsets: Iterable[int] | None) -> dict[int, revival.DeadLetterState]:
        """Returns the states of the chosen dead letters, or with None, of only the first that can be revived."""
        self._check_open()
        if offsets is None:
            first = next(revival.find_revivable(self._context, self._topic, self._state), None)
            return {} if first is None else {first.dead_letter.offset: "revivable"}
        return revival.dead_letter_states(self._context, self._topic, self._state, check_dead_letter_offsets(offsets))

    def counts(self) -> ChannelCounts:
        self._check_open()
        positions, sums, load = self._state.counts(self._clock())
        unfetched_count = sum(lag["records"] for lag in self._lag_from(positions))
        return ChannelCounts(load.waiting + unfetched_count, load.in_flight, load.deferred, **sums)

    def fetch_lag(self) -> list[dict[str, int]]:
        self._check_open()
        return self._lag_from({partition: offset for partition, (offset, _) in self._state.fetch_positions().items()})

    def oldest_seconds(self) -> float | None:
        self._check_open()
        end_offsets = {bounds.partition: bounds.end for bounds in self._topic.offsets()}
        lagging_positions = {
            p: position
            for p, position in self._state.unfinished_positions().items()
            if position.offset < end_offsets.get(p, 0)
        }
        ages = [lag.seconds for lag in lags_of(self._topic, lagging_positions)]
        return None if None in ages else max(filter(None, ages), default=0.0)

    def _lag_from(self, positions: dict[int, int]) -> list[dict[str, int]]:
        log_lags = []
        for bounds in self._topic.offsets():
            position = positions.get(bounds.partition, 0)
            records = max(0, bounds.end - max(bounds.start, position))
            log_lags.append(PartitionLag(bounds.partition, position, bounds.start, bounds.end, records, 0, None, 0))
        entries = []
        for log_lag, lag in zip(log_lags, add_base_rows(self._topic, log_lags), strict=True):
            position = lag.position if lag.records > log_lag.records else max(lag.start, lag.position)
            entries.append({"partition": lag.partition, "position": position, "end": lag.end, "records": lag.records})
        return entries

    def consumers(self) -> list[ConsumerInfo]:
        self._check_open()
        consumers = [ConsumerInfo(*row) for row in self._state.consumers(self._clock())]
        dead_ids = set(self._coordinator.dead_consumers(self.id, [consumer.id for consumer in consumers]))
        return [consumer for consumer in consumers if consumer.id not in dead_ids]

    # Joining and leaving

    def _register(self) -> None:
        """Registers this consumer with the coordinator and in the catalog."""
        is_remote_worker = self._process is not None and self._max_beside_suspect is not None
        consumer = new_consumer_id(needs_handover=is_remote_worker and self.ordered)
        self._membership = self._coordinator.join_channel(self.id, consumer)
        try:
            self._state.add_consumer(consumer, *(self._process or (host(), os.getpid())), self._clock())
        except BaseException:
            self._leave()
            raise
        self._consumer_id = consumer

    def _leave(self, *, remove: bool = True) -> None:
        membership = self._membership
        self._membership = None
        self._consumer_id = None
        if membership is not None:
            membership.close(remove=remove)

    def close(self) -> None:
        self._store.shared_calls.finish_writes(self)
        self._closed = True
        if _thread.channels_to_close is not None:
            _thread.channels_to_close.append(self)
        elif (owner := self._owner) is not None:
            _call_guarded(self._close if self._context.cluster is None else self._close_in_thread, owner)

    def _close_in_thread(self, owner: ChannelOwner) -> None:
        """Closes the consumer in another thread, and waits at most `_CLOSE_S` for that thread.

        In a database outage, closing could take long: each of its steps retries for `retry_s`, and so do the threads
        that hold the locks it needs.
        """
        if self._close_future is not None:
            wait([self._close_future], _CLOSE_S)
            return
        future = Future[None]()

        def close() -> None:
            try:
                self._close(owner)
                future.set_result(None)
            except Exception as error:  # noqa: BLE001 - the caller raises it
                future.set_exception(error)

        try:
            threading.Thread(target=close, name="jjq-channel-close", daemon=True).start()
        except RuntimeError:  # the interpreter is exiting
            close()
        self._close_future = future
        if wait([future], _CLOSE_S).done:
            future.result()
        else:
            _log.warning("%r got no answer from the database; its unsettled records will be delivered again", self)

    def _close(self, owner: ChannelOwner) -> None:
        try:
            self._end_consumer(owner)
        finally:
            owner.remove(self)

    def _end_consumer(self, owner: ChannelOwner) -> None:
        for receive in self._receives.copy():
            self._prefetched_deliveries.extend(owner.leave(receive))
        owner.flush()
        with self._mutex:
            if (consumer := self._consumer_id) is not None:
                try:
                    self._return_unseen()
                    self._state.release(consumer, self._clock(), "its consumer closed")
                finally:
                    self._leave()
                self._coordinator.notify_channel(self.id)
                ephemeral_channels.reap(self._context, self.row)

    def _after_fork(self) -> None:
        """The parent keeps the consumer. The child becomes a new one when it receives."""
        self._leave(remove=False)
        self._init_process_state()


def _delivery_key(delivery: Delivery) -> tuple[int, int, int]:
    """Distinguishes two deliveries of a record, and two records that got the same offset after a failed sync."""
    return delivery._lease.id, delivery.attempts, delivery.record.offset


def _keys_in_bitmap(bitmap: LeaseBitmap) -> Iterator[tuple[int, int, int]]:
    return ((bitmap.lease_id, bitmap.attempts, offset) for offset in bitmap.offsets())


def _lease_bitmaps(deliveries: Iterable[Delivery]) -> list[LeaseBitmap]:
    """Groups deliveries by lease and attempt. Bit `n` of a bitmap stands for offset `lease.start + n`."""
    bitmaps: dict[tuple[int, int], LeaseBitmap] = {}  # keyed by attempt too, since a lease survives redelivery
    for delivery in deliveries:
        lease = delivery._lease
        bitmap = bitmaps.get((lease.id, delivery.attempts))
        if bitmap is None:
            bitmap = bitmaps[lease.id, delivery.attempts] = LeaseBitmap(
                lease.id, delivery.attempts, lease.partition, lease.start, 0
            )
        bitmap.bits |= 1 << (delivery.record.offset - lease.start)
    return list(bitmaps.values())


def all_channels(context: Context, topic: str | None) -> list[Channel]:
    context.check_open()
    rows = context.catalog.channels()  # first, so that a topic's handle is never older than a correction of its channel
    topics = {handle.name: handle for handle in all_topics(context, topic).values()}
    return [
        EngineChannel(context, handle, row)
        for row in rows
        if (handle := topics.get(row.topic)) and handle.row.stands_for(row.topic_id)
    ]
