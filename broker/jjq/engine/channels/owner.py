"""The owner of a channel in one process. It queues the waiting receives and decides who runs the next dispatch.

A thread that calls `receive` runs a dispatch itself if one is needed. Later dispatches run in the process's `Dispatcher`, or in a
thread of their own if they may block. The main thread dispatches only to itself, because a signal handler can raise an
exception at any point in it.
"""

import copy
import errno
import functools
import math
import threading
import weakref
from collections.abc import Callable

from jjq.api.consume.channel import Delivery
from jjq.api.topic import Topic
from jjq.base.awaiting import get_executor
from jjq.base.blocking import WouldBlock
from jjq.base.clock import monotonic
from jjq.base.interrupts import despite_interrupts, in_main_thread
from jjq.catalog.channel_requests import ChannelRequest, FinishRequest
from jjq.engine.channels.dispatch_state import DispatchState
from jjq.engine.channels.leaser import ChannelConsumer, ChannelLeaser, Dispatch, Receive
from jjq.engine.channels.open_channels import open_channels
from jjq.errors import ChannelNotFound, JjqError, StoreError, TopicDeleted
from jjq.model import ChannelRow
from jjq.storage.context import Context
from jjq.storage.coordinator import WatchLock
from jjq.storage.tailing.tail_cache import Wait

STANDBY_S = 0.9  # a process that is not watching the channel checks it this often, in case the watching one has frozen
ACK_DELAY_S = 0.02  # how long an acknowledgement without a reply waits for a transaction that it can share
_DISPATCH_RECEIVES = 64  # the most that one transaction serves
_VANISHED_DIRECTORY_ERRNOS = (errno.ENOENT, errno.EEXIST)  # `Path.mkdir` raises the second if it loses the race


class ChannelOwner:
    """Serves the consumers of one channel in this process. Thread-safe.

    `_mutex` guards `_dispatch_state` and is never held during I/O. `dispatch_lock` is held for a whole dispatch.
    """

    def __init__(self, context: Context, topic: Topic, row: ChannelRow, clock: Callable[[], int]) -> None:
        self._context = context
        self._clock = clock
        self._id = row.id
        self._open_channels = open_channels(context.catalog.driver)
        self._mutex = threading.RLock()
        self.dispatch_lock = threading.RLock()
        self._dispatch_state: DispatchState[Receive] = DispatchState()
        self._acks: dict[FinishRequest, Callable[[], object]] = {}  # with the function to call once each is served
        self._watch_lock: WatchLock | None = None
        self.collections = 0  # grows whenever a coroutine gets to collect records
        consumers = self.consumers = weakref.WeakSet[ChannelConsumer]()
        self.leaser = ChannelLeaser(context, topic, row, clock)
        self.leaser.local_consumers = lambda: {consumer._consumer_id for consumer in consumers}
        self.leaser.listener.add_callback(_weak_callback(self._on_notified), 0)

    # Receiving

    def join(self, receive: Receive) -> None:
        """Queues a receive without blocking."""
        with self._mutex:
            if not receive.is_done:
                self._join_locked(receive)
                self._schedule()

    def receive(self, receive: Receive, *, is_last: bool, directly: bool = False) -> None:
        """Queues a receive, and runs the dispatches that it needs in this thread.

        `is_last` marks the final attempt, which sees all earlier changes to the channel and then removes the receive
        from the queue. With `directly`, the dispatches ask the store instead of the tail cache.
        """
        # The main thread dispatches only to itself, because a signal handler can interrupt it at any point.
        sole_receive = receive if in_main_thread() else None
        try:
            if not (directly or self.leaser.is_behind):
                # Read pending notifications, or the first dispatch could return only some of the records.
                self._context.tail_caches.watch.receive()
            with self._mutex:
                if receive.is_done:
                    return
                self._dispatch_state = self._dispatch_state.start_running(receive)
                self._join_locked(receive)
                if not is_last and not self._dispatch_state.needs_dispatch(is_watching=self._update_watch_lock()):
                    return
                must_wait_for_turn = (
                    not is_last
                    and sole_receive is not None
                    and self._dispatch_state.ready_receives[0] is not sole_receive
                )
                if must_wait_for_turn:
                    return  # it waits for its turn
            with self.dispatch_lock:
                while receive in self._dispatch_state.ready_receives:  # it leaves the queue when it is done
                    dispatch = self._run_dispatch(sole_receive, is_last=is_last, directly=directly)
                    if dispatch.at_end and (directly or dispatch.wait is not None):
                        break
                    if not is_last and self._must_queue(dispatch):
                        break
        finally:
            despite_interrupts(self._stop_running, receive, [receive] if is_last else [])

    def _join_locked(self, receive: Receive) -> None:
        dispatch_state = self._dispatch_state.join(receive)
        if receive.consumer._consumer_id is None or self.leaser.next_due <= self._clock():
            dispatch_state = dispatch_state.check()
        self._dispatch_state = dispatch_state

    def interrupt(self, receive: Receive) -> None:
        """Ends a receive's wait, without blocking."""
        with self._mutex:
            if not receive.is_done:
                self._dispatch_state = self._dispatch_state.leave([receive])
                self._schedule()
                receive.is_done = True
                receive.wake()

    def leave(self, receive: Receive) -> list[Delivery]:
        """Ends a receive's wait without blocking, and returns its deliveries. Later calls return an empty list."""
        with self._mutex:
            self.interrupt(receive)
            deliveries = receive.deliveries
            receive.deliveries = []
            if deliveries and receive.collect_s is not None:
                self._dispatch_state = self._dispatch_state.collect(receive)
            return deliveries

    def free(self, consumer: ChannelConsumer) -> None:
        """Resumes the receives of a consumer that may have been at `max_in_flight`."""
        with self._mutex:
            if self._dispatch_state.queue:
                was_full = consumer in self._dispatch_state.full_consumers
                self._dispatch_state = self._dispatch_state.free(consumer)
                if was_full:
                    self._schedule()

    def acknowledge(self, request: FinishRequest, on_served: Callable[[], object], *, is_urgent: bool) -> None:
        """Adds an acknowledgement to the next dispatch, without blocking. `on_served` must not block either."""
        with self._mutex:
            self._acks[request] = on_served
            self._dispatch_state = self._dispatch_state.acknowledge_by(monotonic() + (0 if is_urgent else ACK_DELAY_S))
            self._schedule()

    def flush(self) -> None:
        """Waits for the running dispatch, and serves the pending acknowledgements."""
        with self.dispatch_lock:
            if self._acks:
                self._serve(Dispatch((), None, may_block=True))

    def remove(self, consumer: ChannelConsumer) -> None:
        """Removes a consumer, and closes the owner if no consumer remains."""
        with self._open_channels.owners_lock:
            self.consumers.discard(consumer)
            if self.consumers or self._open_channels.owners.get((self._id, self._clock)) is not self:
                return
            del self._open_channels.owners[self._id, self._clock]
        self.leaser.listener.close()
        self.leaser.reader.drop_buffers()
        if self._watch_lock is not None:
            self._watch_lock.close()

    def register(self, consumer: ChannelConsumer) -> None:
        """Adds a consumer to the catalog. The caller holds `dispatch_lock`."""
        self.leaser.admit(consumer.topic, consumer.row)
        try:
            self._join_channel(consumer)
        except ChannelNotFound, TopicDeleted:
            self._context.coordinator.forget_channel(self._id)  # the join may have created its files again
            raise

    def _join_channel(self, consumer: ChannelConsumer) -> None:
        coordinator = self._context.coordinator
        try:
            consumer._register()
            if self._watch_lock is None:
                self._watch_lock = coordinator.watch_lock(self._id, _weak_callback(self._on_watch_acquired))
        except StoreError as error:
            if error.details.get("errno") in _VANISHED_DIRECTORY_ERRNOS:
                self._context.catalog.channel_state(consumer.row).row()  # raises if the channel has just been deleted
            raise

    # Scheduling

    def _on_notified(self) -> None:
        with self._mutex:
            if not self._dispatch_state.is_notified:
                self._dispatch_state = self._dispatch_state.notify()
                self._schedule()

    def _on_watch_acquired(self) -> None:
        """Schedules a dispatch when the watch lock calls back, either on acquisition or to request a periodic check."""
        with self._mutex:
            lock = self._watch_lock
            dispatch_state = self._dispatch_state.notify()
            is_check = (
                lock is not None and lock.schedules_checks and not lock.is_held and bool(dispatch_state.ready_receives)
            )
            self._dispatch_state = dispatch_state.check() if is_check else dispatch_state
            self.leaser.is_outdated = True
            self._schedule()

    def _update_watch_lock(self) -> bool:
        """Returns whether this process watches the channel. It seeks the watch lock only while a receive is ready."""
        lock = self._watch_lock
        if not self._dispatch_state.ready_receives:
            if lock is not None:
                lock.release()
            return False
        return lock is None or (not self._dispatch_state.may_have_more and lock.acquire()) or lock.is_held

    def _stop_running(self, runner: object, ended_receives: list[Receive]) -> None:
        with self._mutex:
            self._dispatch_state = self._dispatch_state.stop_running(runner)
            if any(not receive.is_done for receive in ended_receives):
                self._dispatch_state = self._dispatch_state.leave(ended_receives)
            self._schedule()

    def _schedule(self) -> None:
        """Arranges the next dispatch after any change. The caller holds `_mutex`."""
        is_watching = self._update_watch_lock()
        now = monotonic()
        for collect_by, receive in self._dispatch_state.uncollected_receives:
            if now >= collect_by:
                receive.is_reclaimed = True
                receive.consumer._return_later(self.leave(receive))
        if self._dispatch_state.runners:
            return
        dispatch_state = self._dispatch_state = self._dispatch_state.check_if_due(now, is_watching=is_watching)
        if not dispatch_state.is_due(now, is_watching=is_watching):
            self._open_channels.dispatcher.call_at(
                self, dispatch_state.wake_at(is_watching=is_watching), is_watching, bool(self._acks)
            )
        elif dispatch_state.needs_thread or (self.leaser.is_behind and dispatch_state.ready_receives):
            # Start the thread before registering the runner, so that an interrupt cannot leave a runner without one.
            in_background(functools.partial(self._run_in_thread, runner := object()))
            self._dispatch_state = self._dispatch_state.start_running(runner)
        else:
            self._open_channels.dispatcher.call_at(self, now, is_watching, bool(self._acks))

    def _run_in_thread(self, runner: object) -> None:
        try:
            with self.dispatch_lock:
                self._run_dispatch()
        finally:
            self._stop_running(runner, [])

    def begin_shared_dispatch(self) -> tuple[list[ChannelRequest], Callable[[], None]] | None:
        """Begins a non-blocking dispatch for the dispatcher, and returns its requests and the function that ends it.

        Returns None if there is no work, or if the work needs a thread of its own.
        """
        with self._mutex:
            is_watching = self._update_watch_lock()
            dispatch_state = self._dispatch_state = self._dispatch_state.check_if_due(
                monotonic(), is_watching=is_watching
            )
            needs_dispatch = dispatch_state.needs_dispatch(is_watching=is_watching)
            has_work = (needs_dispatch or self._acks) and not dispatch_state.runners
            if not has_work or dispatch_state.needs_thread or not self.dispatch_lock.acquire(False):
                if has_work:
                    self._dispatch_state = dispatch_state.require_thread()
                self._schedule()
                return None
            self._dispatch_state = dispatch_state.start_running(self)
        dispatch = self._begin_dispatch(may_block=False) if needs_dispatch else Dispatch((), None, may_block=False)
        acks = list(self._acks)

        def end() -> None:
            try:
                self._end_dispatch(dispatch, acks)
            finally:
                self.dispatch_lock.release()
                self._stop_running(self, [])

        return [*acks, *dispatch.requests.values()], end

    # Dispatches

    def _run_dispatch(
        self, sole_receive: Receive | None = None, *, is_last: bool = False, directly: bool = False
    ) -> Dispatch:
        dispatch = self._begin_dispatch(sole_receive, may_block=True, is_last=is_last, directly=directly)
        self._serve(dispatch)
        return dispatch

    def _serve(self, dispatch: Dispatch) -> None:
        acks = list(self._acks)
        try:
            if acks or dispatch.requests:
                self._open_channels.requests.serve(*acks, *dispatch.requests.values())
        except Exception as error:  # each request has the error, unless it comes from a signal handler
            if in_main_thread() and not isinstance(error, JjqError):
                raise
        finally:
            self._end_dispatch(dispatch, acks)

    def _begin_dispatch(
        self, sole_receive: Receive | None = None, *, may_block: bool, is_last: bool = False, directly: bool = False
    ) -> Dispatch:
        """Chooses the receives of a dispatch, registers their new consumers, and plans their lease requests.

        With `sole_receive`, no other receive is served. An error becomes the result of every chosen receive.
        """
        leaser = self.leaser
        is_standby = self._watch_lock is not None and not self._watch_lock.is_held
        if leaser.is_outdated or is_standby:  # this process may not have read its notifications for a while
            self._context.tail_caches.watch.receive()
        with self._mutex:
            ready_receives = self._dispatch_state.ready_receives
            receives = (
                ready_receives[:_DISPATCH_RECEIVES]
                if sole_receive is None
                else (sole_receive,)
                if sole_receive in ready_receives
                else ()
            )
            if receives:
                self._dispatch_state = self._dispatch_state.begin_dispatch()
        dispatch = Dispatch(receives, None, may_block)
        try:
            for receive in receives:
                if receive.consumer._consumer_id is None and not receive.is_done:
                    if not may_block:
                        raise WouldBlock
                    self.register(receive.consumer)
            if receives and not (directly or leaser.is_behind):
                dispatch.wait = Wait(max([receive.began_at for receive in receives]), is_last)
            elif receives and not may_block:
                raise WouldBlock
            if receives:
                leaser.plan(dispatch)
        except WouldBlock:
            dispatch.is_blocked = True
        except Exception as error:  # noqa: BLE001 - the receives raise it
            dispatch.requests.clear()
            dispatch.results = {
                receive: _copy_error(error) if index else error for index, receive in enumerate(receives)
            }
        return dispatch

    def _end_dispatch(self, dispatch: Dispatch, acks: list[FinishRequest]) -> None:
        """Hands out the results of a served dispatch, and calls the callbacks of the served acknowledgements."""
        try:
            if dispatch.requests:
                self.leaser.collect(dispatch)
        except WouldBlock:
            dispatch.is_blocked = True
            dispatch.at_end = False
        with self._mutex:
            ack_callbacks = [self._acks.pop(request) for request in acks if request.is_served]
            needs_thread = dispatch.is_blocked or len(ack_callbacks) < len(acks)
            self._dispatch_state = self._dispatch_state.end_transaction(
                needs_thread=needs_thread, has_acks=bool(self._acks)
            )
            orphaned_deliveries = self._hand_out_locked(dispatch) if dispatch.receives else []
        for callback in ack_callbacks:
            callback()
        for consumer, deliveries in orphaned_deliveries:
            consumer._return_later(deliveries)

    def _must_queue(self, dispatch: Dispatch) -> bool:
        """Returns whether this process lost its records to another one, and should now queue for the watch lock.

        Processes that keep racing for each new record can be too slow to reach the end of the channel.
        """
        lock = self._watch_lock
        return (
            dispatch.is_outrun
            and not dispatch.results
            and lock is not None
            and lock.schedules_checks
            and not lock.is_held
        )

    def _hand_out_locked(self, dispatch: Dispatch) -> list[tuple[ChannelConsumer, list[Delivery]]]:
        """Gives the receives their results and wakes them. Returns the deliveries whose receives have already ended."""
        if must_queue := self._must_queue(dispatch):
            self.leaser.is_behind = False  # so the next dispatch arms the listener, whose connection the lock needs
        dispatch_state = self._dispatch_state.end_dispatch(
            dispatch.results, dispatch.full_consumers, at_end=dispatch.at_end or must_queue
        )
        # Until a dispatch has armed the listener, there may be records that no notification will announce.
        self._dispatch_state = dispatch_state.notify() if dispatch.wait is None or must_queue else dispatch_state
        now = monotonic()
        orphaned_deliveries = []
        check_in_s = self.leaser.seconds_until_due(self.leaser.listener.is_notified or dispatch.wait is None)
        self._dispatch_state = self._dispatch_state.check_later(
            now + check_in_s,
            math.inf if self._watch_lock is not None and self._watch_lock.schedules_checks else now + STANDBY_S,
        )
        for receive, result in dispatch.results.items():
            if isinstance(result, Exception):
                receive.error = result
            elif receive.is_done:
                orphaned_deliveries.append((receive.consumer, result))
            else:
                receive.deliveries = result
                if receive.collect_s is not None:
                    self._dispatch_state = self._dispatch_state.collect_by(receive, now + receive.collect_s)
            if not receive.is_done:
                receive.is_done = True
                receive.wake()
        if dispatch.results and self._watch_lock is not None:
            self._watch_lock.release()  # the next record goes to another process, if one is waiting
        return orphaned_deliveries


def owner_for(consumer: ChannelConsumer, context: Context, clock: Callable[[], int]) -> ChannelOwner:
    """The owner that a consumer joins. Consumers with their own clocks cannot share one."""
    channels = open_channels(context.catalog.driver)
    with channels.owners_lock:
        owner = channels.owners.get((consumer.row.id, clock))
        if not isinstance(owner, ChannelOwner):
            owner = channels.owners[consumer.row.id, clock] = ChannelOwner(context, consumer.topic, consumer.row, clock)
        owner.consumers.add(consumer)
        return owner


def in_background(call: Callable[[], object]) -> None:
    try:
        get_executor().submit(call)
    except RuntimeError:  # executors stop when the main thread ends, but other threads may still be receiving
        threading.Thread(target=call, name="jjq-channel", daemon=True).start()


def _weak_callback(method: Callable[[], None]) -> Callable[[], None]:
    """A callback that does not keep its object alive."""
    reference = weakref.WeakMethod(method)
    return lambda: None if (live_method := reference()) is None else live_method()


def _copy_error(error: Exception) -> Exception:
    """Copies an error for another thread, because raising changes the traceback."""
    return copy.copy(error) if isinstance(error, JjqError) else error
