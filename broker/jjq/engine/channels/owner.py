"""The owner of a channel in one process. It queues the waiting receives and decides who runs the next deal.

A thread that calls `receive` runs a deal itself if one is needed. Later deals run in the process's `Dealer`, or in a
thread of their own if they may block. The main thread deals only to itself, because a signal handler can raise an
exception at any point in it.
"""

from __future__ import annotations

import copy
import functools
import math
import threading
import weakref
from collections.abc import Callable

from jjq.api.consume.channel import Delivery
from jjq.api.topic import Topic
from jjq.base.awaiting import executor
from jjq.base.blocking import WouldBlock
from jjq.base.checks import live_members
from jjq.base.clock import monotonic
from jjq.base.interrupts import despite_interrupts, in_main_thread
from jjq.catalog.channel_requests import FinishRequest, Request
from jjq.engine.channels.dealing import Dealing
from jjq.engine.channels.leaser import ChannelLeaser, Consumer, Deal, Receive
from jjq.engine.channels.open_channels import open_channels
from jjq.errors import JjqError
from jjq.model import ChannelRow
from jjq.storage.context import Context
from jjq.storage.coordinator import WatchLock
from jjq.storage.following.follower import Wait

STANDBY_S = 0.9  # a process that is not watching the channel checks it this often, in case the watching one has frozen
ACK_DELAY_S = 0.02  # how long an acknowledgement without a reply waits for a transaction that it can share
_DEAL_RECEIVES = 64  # the most that one transaction serves


class ChannelOwner:
    """Thread-safe. `_mutex` guards `_dealing` and is never held during I/O. `deal_lock` is held for a whole deal."""

    def __init__(self, context: Context, topic: Topic, row: ChannelRow, clock: Callable[[], int]) -> None:
        self._context = context
        self._clock = clock
        self._id = row.id
        self._shared = open_channels(context.catalog.driver)
        self._mutex = threading.RLock()
        self.deal_lock = threading.RLock()
        self._dealing: Dealing[Receive] = Dealing()
        self._acks: dict[FinishRequest, Callable[[], object]] = {}  # with the function to call once each is served
        self._watch_lock: WatchLock | None = None
        self.collections = 0  # grows whenever a coroutine gets to collect records
        consumers = self.consumers = weakref.WeakSet[Consumer]()
        self.leaser = ChannelLeaser(context, topic, row, clock)
        self.leaser.local_consumers = lambda: {consumer._consumer_id for consumer in live_members(consumers)}
        self.leaser.listener.add_callback(_weak_callback(self._on_notified), 0)

    # Receiving

    def join(self, receive: Receive) -> None:
        """Queues a receive without blocking."""
        with self._mutex:
            if not receive.is_done:
                self._join_locked(receive)
                self._schedule()

    def receive(self, receive: Receive, *, is_last: bool, directly: bool = False) -> None:
        """Queues a receive, and runs the deals that it needs in this thread.

        With `is_last`, it leaves the queue afterwards, and has seen all earlier changes to the channel. With `directly`,
        the deals ask the store instead of the followers.
        """
        sole_receive = receive if in_main_thread() else None
        try:
            if not (directly or self.leaser.is_behind):
                self._context.followers.watch.receive()  # or the first deal could return only some of the records
            with self._mutex:
                if receive.is_done:
                    return
                self._dealing = self._dealing.start_running(receive)
                self._join_locked(receive)
                if not is_last and not self._dealing.needs_deal(is_watching=self._update_watch_lock()):
                    return
                if not is_last and sole_receive is not None and self._dealing.ready[0] is not sole_receive:
                    return  # it waits for its turn
            with self.deal_lock:
                while receive in self._dealing.ready:  # it leaves the queue when it is done
                    deal = self._run_deal(sole_receive, is_last=is_last, directly=directly)
                    if deal.at_end and (directly or deal.wait is not None):
                        break
                    if not is_last and self._must_queue(deal):
                        break
        finally:
            despite_interrupts(self._stop_running, receive, [receive] if is_last else [])

    def _join_locked(self, receive: Receive) -> None:
        dealing = self._dealing.join(receive)
        if receive.consumer._consumer_id is None or self.leaser.next_due <= self._clock():
            dealing = dealing.check()
        self._dealing = dealing

    def interrupt(self, receive: Receive) -> None:
        """Ends a receive's wait, without blocking."""
        with self._mutex:
            if not receive.is_done:
                self._dealing = self._dealing.leave([receive])
                self._schedule()
                receive.is_done = True
                receive.wake()

    def leave(self, receive: Receive) -> list[Delivery]:
        """Like `interrupt`. The first call returns the deliveries that the receive was dealt."""
        with self._mutex:
            self.interrupt(receive)
            deliveries = receive.deliveries
            receive.deliveries = []
            if deliveries and receive.collect_s is not None:
                self._dealing = self._dealing.collect(receive)
            return deliveries

    def free(self, consumer: Consumer) -> None:
        """Resumes the receives of a consumer that may have been at `max_in_flight`."""
        with self._mutex:
            if self._dealing.queue:
                was_full = consumer in self._dealing.full
                self._dealing = self._dealing.free(consumer)
                if was_full:
                    self._schedule()

    def acknowledge(self, request: FinishRequest, served: Callable[[], object], *, is_urgent: bool) -> None:
        """Adds an acknowledgement to the next deal, without blocking. `served` must not block either."""
        with self._mutex:
            self._acks[request] = served
            self._dealing = self._dealing.acknowledge_by(monotonic() + (0 if is_urgent else ACK_DELAY_S))
            self._schedule()

    def flush(self) -> None:
        """Waits for the running deal, and serves the pending acknowledgements."""
        with self.deal_lock:
            if self._acks:
                self._serve(Deal((), None, may_block=True))

    def remove(self, consumer: Consumer) -> None:
        """Closes the owner with its last consumer."""
        with self._shared.registry:
            self.consumers.discard(consumer)
            if self.consumers or self._shared.owners.get((self._id, self._clock)) is not self:
                return
            del self._shared.owners[self._id, self._clock]
        self.leaser.listener.close()
        self.leaser.reader.forget()
        if self._watch_lock is not None:
            self._watch_lock.close()

    def register(self, consumer: Consumer) -> None:
        """Adds a consumer to the catalog. The caller holds `deal_lock`."""
        self.leaser.admit(consumer.topic, consumer.row)
        consumer._register()
        if self._watch_lock is None:
            self._watch_lock = self._context.coordinator.watch_lock(self._id, _weak_callback(self._on_watch_acquired))

    # Scheduling

    def _on_notified(self) -> None:
        with self._mutex:
            if not self._dealing.is_notified:
                self._dealing = self._dealing.notify()
                self._schedule()

    def _on_watch_acquired(self) -> None:
        with self._mutex:
            lock = self._watch_lock
            dealing = self._dealing.notify()
            is_check = lock is not None and lock.schedules_checks and not lock.is_held and bool(dealing.ready)
            self._dealing = dealing.check() if is_check else dealing
            self.leaser.is_outdated = True
            self._schedule()

    def _update_watch_lock(self) -> bool:
        """Whether this process is the one that watches the channel. It tries to be while any receive is ready."""
        lock = self._watch_lock
        if not self._dealing.ready:
            if lock is not None:
                lock.release()
            return False
        return lock is None or (not self._dealing.may_have_more and lock.acquire()) or lock.is_held

    def _stop_running(self, runner: object, ended_receives: list[Receive]) -> None:
        with self._mutex:
            self._dealing = self._dealing.stop_running(runner)
            if any(not receive.is_done for receive in ended_receives):
                self._dealing = self._dealing.leave(ended_receives)
            self._schedule()

    def _schedule(self) -> None:
        """Arranges the next deal after any change. The caller holds `_mutex`."""
        is_watching = self._update_watch_lock()
        now = monotonic()
        for collect_by, receive in self._dealing.uncollected:
            if now >= collect_by:
                receive.is_reclaimed = True
                receive.consumer._return_later(self.leave(receive))
        if self._dealing.runners:
            return
        dealing = self._dealing = self._dealing.check_if_due(now, is_watching=is_watching)
        if not dealing.is_due(now, is_watching=is_watching):
            self._shared.dealer.call_at(self, dealing.wake_at(is_watching=is_watching), is_watching, bool(self._acks))
        elif dealing.needs_thread or (self.leaser.is_behind and dealing.ready):
            # In this order, an interrupt cannot leave a runner without a thread.
            in_background(functools.partial(self._run_in_thread, runner := object()))
            self._dealing = self._dealing.start_running(runner)
        else:
            self._shared.dealer.call_at(self, now, is_watching, bool(self._acks))

    def _run_in_thread(self, runner: object) -> None:
        try:
            with self.deal_lock:
                self._run_deal()
        finally:
            self._stop_running(runner, [])

    def begin_shared_deal(self) -> tuple[list[Request], Callable[[], None]] | None:
        """For the dealer: the requests of a deal that does not block, and the function that ends it."""
        with self._mutex:
            is_watching = self._update_watch_lock()
            dealing = self._dealing = self._dealing.check_if_due(monotonic(), is_watching=is_watching)
            needs_deal = dealing.needs_deal(is_watching=is_watching)
            has_work = (needs_deal or self._acks) and not dealing.runners
            if not has_work or dealing.needs_thread or not self.deal_lock.acquire(False):
                if has_work:
                    self._dealing = dealing.require_thread()
                self._schedule()
                return None
            self._dealing = dealing.start_running(self)
        deal = self._begin_deal(may_block=False) if needs_deal else Deal((), None, may_block=False)
        acks = list(self._acks)

        def end() -> None:
            try:
                self._end_deal(deal, acks)
            finally:
                self.deal_lock.release()
                self._stop_running(self, [])

        return [*acks, *deal.requests.values()], end

    # Deals

    def _run_deal(self, sole_receive: Receive | None = None, *, is_last: bool = False, directly: bool = False) -> Deal:
        deal = self._begin_deal(sole_receive, may_block=True, is_last=is_last, directly=directly)
        self._serve(deal)
        return deal

    def _serve(self, deal: Deal) -> None:
        acks = list(self._acks)
        try:
            if acks or deal.requests:
                self._shared.requests.serve(*acks, *deal.requests.values())
        except Exception as error:  # each request has the error, unless it comes from a signal handler
            if in_main_thread() and not isinstance(error, JjqError):
                raise
        finally:
            self._end_deal(deal, acks)

    def _begin_deal(
        self, sole_receive: Receive | None = None, *, may_block: bool, is_last: bool = False, directly: bool = False
    ) -> Deal:
        leaser = self.leaser
        is_standby = self._watch_lock is not None and not self._watch_lock.is_held
        if leaser.is_outdated or is_standby:  # this process may not have read its notifications for a while
            self._context.followers.watch.receive()
        with self._mutex:
            ready_receives = self._dealing.ready
            receives = (
                ready_receives[:_DEAL_RECEIVES]
                if sole_receive is None
                else (sole_receive,)
                if sole_receive in ready_receives
                else ()
            )
            if receives:
                self._dealing = self._dealing.begin_deal()
        deal = Deal(receives, None, may_block)
        try:
            for receive in receives:
                if receive.consumer._consumer_id is None and not receive.is_done:
                    if not may_block:
                        raise WouldBlock
                    self.register(receive.consumer)
            if receives and not (directly or leaser.is_behind):
                deal.wait = Wait(max([receive.began for receive in receives]), is_last)
            elif receives and not may_block:
                raise WouldBlock
            if receives:
                leaser.plan(deal)
        except WouldBlock:
            deal.is_blocked = True
        except Exception as error:  # noqa: BLE001 - the receives raise it
            deal.requests.clear()
            deal.results = {receive: _copy_error(error) if index else error for index, receive in enumerate(receives)}
        return deal

    def _end_deal(self, deal: Deal, acks: list[FinishRequest]) -> None:
        try:
            if deal.requests:
                self.leaser.collect(deal)
        except WouldBlock:
            deal.is_blocked = True
            deal.at_end = False
        with self._mutex:
            ack_callbacks = [self._acks.pop(request) for request in acks if request.is_served]
            needs_thread = deal.is_blocked or len(ack_callbacks) < len(acks)
            self._dealing = self._dealing.end_transaction(needs_thread=needs_thread, has_acks=bool(self._acks))
            orphaned_deliveries = self._hand_out_locked(deal) if deal.receives else []
        for callback in ack_callbacks:
            callback()
        for consumer, deliveries in orphaned_deliveries:
            consumer._return_later(deliveries)

    def _must_queue(self, deal: Deal) -> bool:
        """Whether to wait for the lock. A pool that keeps racing for each new record can be too slow to reach the end."""
        lock = self._watch_lock
        return deal.is_outrun and not deal.results and lock is not None and lock.schedules_checks and not lock.is_held

    def _hand_out_locked(self, deal: Deal) -> list[tuple[Consumer, list[Delivery]]]:
        """Returns the deliveries of the receives that have ended since the deal began."""
        if must_queue := self._must_queue(deal):
            self.leaser.is_behind = False  # so the next deal arms the listener, whose connection the lock needs
        dealing = self._dealing.end_deal(deal.results, deal.full, at_end=deal.at_end or must_queue)
        # Until a deal has armed the listener, there may be records that no notification will announce.
        self._dealing = dealing.notify() if deal.wait is None or must_queue else dealing
        now = monotonic()
        orphaned_deliveries = []
        self._dealing = self._dealing.check_later(
            now + self.leaser.seconds_until_due(self.leaser.listener.is_notified or deal.wait is None),
            math.inf if self._watch_lock is not None and self._watch_lock.schedules_checks else now + STANDBY_S,
        )
        for receive, result in deal.results.items():
            if isinstance(result, Exception):
                receive.error = result
            elif receive.is_done:
                orphaned_deliveries.append((receive.consumer, result))
            else:
                receive.deliveries = result
                if receive.collect_s is not None:
                    self._dealing = self._dealing.collect_by(receive, now + receive.collect_s)
            if not receive.is_done:
                receive.is_done = True
                receive.wake()
        if deal.results and self._watch_lock is not None:
            self._watch_lock.release()  # the next record goes to another process, if one is waiting
        return orphaned_deliveries


def owner_for(consumer: Consumer, context: Context, clock: Callable[[], int]) -> ChannelOwner:
    """The owner that a consumer joins. Consumers with their own clocks cannot share one."""
    channels = open_channels(context.catalog.driver)
    with channels.registry:
        owner = channels.owners.get((consumer.row.id, clock))
        if not isinstance(owner, ChannelOwner):
            owner = channels.owners[consumer.row.id, clock] = ChannelOwner(context, consumer.topic, consumer.row, clock)
        owner.consumers.add(consumer)
        return owner


def in_background(call: Callable[[], object]) -> None:
    try:
        executor().submit(call)
    except RuntimeError:  # executors stop when the main thread ends, but other threads may still be receiving
        threading.Thread(target=call, name="jjq-channel", daemon=True).start()


def _weak_callback(method: Callable[[], None]) -> Callable[[], None]:
    """A callback that does not keep its object alive."""
    reference = weakref.WeakMethod(method)
    return lambda: None if (live_method := reference()) is None else live_method()


def _copy_error(error: Exception) -> Exception:
    """Each thread raises its own error, because raising changes the traceback."""
    return copy.copy(error) if isinstance(error, JjqError) else error
