"""Sends the calls that wait together as one request, from a bounded number of threads.

Calls that can share a request, such as the pushes to one topic, wait in one queue. One request of the queue is in flight,
and the next takes the calls that have arrived meanwhile:

    calls:     a       b   c   d        e
    requests:  [a            ][b c d      ][e       ]

- A call never joins a request that has begun, so a read sees every write that was acknowledged before the call.
- Only sender threads make shared requests, so a caller that is cancelled or interrupted cannot affect another.
- A refused request is halved until the call at fault is alone. That call then takes the plain path, and gets its error.
- Once a request has given up in an outage, each call that was waiting has one deadline: `retry_s` after its own start.
"""

import contextlib
import contextvars
import copy
import enum
import itertools
import math
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, cast
lazy import asyncio

from jjq.base.awaiting import get_executor
from jjq.base.backoff import no_deadline, retry_limit
from jjq.base.forks import register_at_fork
from jjq.base.greenlets import in_greenlet_pool
from jjq.base.interrupts import in_main_thread
from jjq.errors import BrokerUnavailable, Forbidden, JjqError, StoreClosed, Unauthorized

MAX_SENDERS = 64  # threads for all queues of a store
MAX_UNSHARED_REQUESTS = 16  # in flight, for a queue whose calls cannot share a request
MAX_DIRECT_CALLS = 4  # so few threads are faster with a request each
MAX_BACKLOG = 10_000  # a longer queue drops cancelled writes
_REGROUP_SHARE = 0.1  # of a shared request's duration
_MAX_REGROUP_S = 0.002
_MIN_REMOTE_CALLERS = 8  # fewer gain too little from waiting for each other
_REMOTE_REGROUP_S = 0.001
_REMOTE_REGROUP_PERIODS = 5
_STALLED_LOOP_S = 0.25
_EARLY_EXPIRY_SHARE = 0.1  # of `retry_s`; calls that expire this close together fail together
_CLOSE_WAIT_S = 2.0  # without progress; closing must also end the calls that wait in an outage
_CLOSE_POLL_S = 0.002

_sender_ids: set[int] = set()
_instances: weakref.WeakSet[SharedCalls] = weakref.WeakSet()


class Resend(enum.Enum):
    """The outcome of a call that has had no effect, and returns to the front of its queue."""

    LATER = enum.auto()  # it did not fit the request
    IN_HALVES = enum.auto()  # the request was refused, perhaps because of another call


class Call[Argument]:
    """One caller's operation. Its `outcome` is a result, an exception or a `Resend`."""

    __slots__ = ("argument", "context", "is_withdrawn", "max_calls", "outcome", "queued_at", "waiter")

    def __init__(self, argument: Argument, max_calls: int, waiter: asyncio.Future[None] | threading.Event) -> None:
        self.argument = argument
        self.max_calls = max_calls  # of a request that begins with this call
        self.waiter = waiter
        self.context = contextvars.copy_context()
        self.queued_at = time.monotonic()
        self.is_withdrawn = False
        self.outcome: Any = Resend.LATER

    def is_pending(self) -> bool:
        return type(self.outcome) is Resend and not self.is_withdrawn

    def take_result(self) -> Any:
        try:
            if isinstance(self.outcome, BaseException):
                raise self.outcome
            return self.outcome
        finally:
            self.outcome = None  # an error's traceback refers to this call


class CallKind[Argument](NamedTuple):
    """How calls of one kind are made.

    `send_alone` takes a call's argument. `send_together` sets the outcome of at least one call, and leaves those that do
    not fit. If it raises, all calls without an outcome get that error.
    """

    send_alone: Callable[[Argument], Any]
    send_together: Callable[[Sequence[Call[Argument]]], None] | None = None
    max_calls: int = 1
    is_read: bool = False
    has_remote_callers: bool = False  # coroutines of a server, whose clients take a round trip to call again


_UNSHARED_WRITE: CallKind[Callable[[], Any]] = CallKind(lambda function: function())
_UNSHARED_READ = _UNSHARED_WRITE._replace(is_read=True)


class RetryPolicy(Protocol):
    """How long a store or a connection retries, and after which errors besides BrokerUnavailable."""

    retry_s: float

    def is_outage(self, error: JjqError) -> bool: ...


class _CallQueue:
    def __init__(self, kind: CallKind[Any], key: Hashable) -> None:
        self.kind = kind
        self.key = key
        self.calls: OrderedDict[Call[Any], None] = OrderedDict()
        self.sent_calls: dict[object, list[Call[Any]]] = {}  # of the requests in flight, by sender
        self.free_slots = MAX_UNSHARED_REQUESTS if kind.send_together is None else 1
        self.max_slots = self.free_slots

    def take_calls(self) -> list[Call[Any]]:
        count = min(next(iter(self.calls)).max_calls, len(self.calls))
        return [self.calls.popitem(last=False)[0] for _ in range(count)]

    def calls_until(self, moment: float) -> list[Call[Any]]:
        """Returns the waiting calls that were made up to a monotonic time."""
        return list(itertools.takewhile(lambda call: call.queued_at <= moment, self.calls))

    def put_back(self, calls: Sequence[Call[Any]], request_size: int) -> None:
        for call in reversed(calls):
            if call.outcome is Resend.IN_HALVES:
                call.max_calls = request_size // 2
            call.outcome = Resend.LATER
            if not call.is_withdrawn:
                self.calls[call] = None
                self.calls.move_to_end(call, last=False)


class SharedCalls:
    """The waiting calls of one open store or connection, and so of one token. Thread-safe.

    Calls wait in the same queue if they have the same kind and an equal `key`.
    """

    def __init__(self, retry_policy: RetryPolicy | None = None) -> None:
        self._retry_policy = retry_policy
        self._reset()
        _instances.add(self)

    def _reset(self) -> None:
        self._mutex = threading.Lock()
        self._queues: dict[tuple[CallKind[Any], Hashable], _CallQueue] = {}  # only those in use
        self._ready_queues: dict[_CallQueue, None] = {}  # with calls and a free slot, in order of arrival
        self._senders: set[object] = set()
        self._gave_up_at = -math.inf  # when a request last used up its retries
        self._direct_counts: dict[tuple[CallKind[Any], Hashable], int] = {}

    async def acall[Argument](self, kind: CallKind[Argument], key: Hashable, argument: Argument) -> Any:
        """Makes a call for a coroutine. If that is cancelled, a write is still sent, unless its queue is very long."""
        if _is_exiting():
            raise RuntimeError("cannot start a call after interpreter shutdown")
        answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        call = Call(argument, kind.max_calls, answered)
        queue = self._enqueue(kind, key, call, get_executor().submit)
        try:
            await answered
        except asyncio.CancelledError:
            if kind.is_read or len(queue.calls) > MAX_BACKLOG:
                self._withdraw(queue, call)
            raise
        return call.take_result()

    async def acall_unshared[Result](
        self, key: Hashable, function: Callable[[], Result], *, is_read: bool = False
    ) -> Result:
        """Awaits a call that needs a request of its own. It must not wait for records, since others queue behind it."""
        kind = _UNSHARED_READ if is_read else _UNSHARED_WRITE
        return cast(Result, await self.acall(kind, key, function))

    def call[Argument](self, kind: CallKind[Argument], key: Hashable, argument: Argument) -> Any:
        """Makes a call for a thread, which sends it itself unless several others are already under way."""
        # A signal handler can interrupt the main thread anywhere, and a sender's callbacks must not wait for the sender.
        if in_main_thread() or threading.get_ident() in _sender_ids or _is_exiting() or in_greenlet_pool():
            return kind.send_alone(argument)
        queue_id = kind, key
        direct_counts = self._direct_counts
        with self._mutex:
            direct_count = direct_counts.get(queue_id, 0)
            is_direct = direct_count < MAX_DIRECT_CALLS and queue_id not in self._queues
            if is_direct:
                direct_counts[queue_id] = direct_count + 1
        if not is_direct:
            return self._wait_in_queue(kind, key, argument)
        try:
            return kind.send_alone(argument)
        finally:
            with self._mutex:
                direct_counts[queue_id] -= 1
                if not direct_counts[queue_id]:
                    del direct_counts[queue_id]

    def finish_writes(self, key: Hashable = None) -> None:
        """Waits for the earlier writes before a close, unless they stall. With `key`, waits only for its queues."""
        if not self._queues or threading.get_ident() in _sender_ids:
            return
        if not self._mutex.acquire(timeout=_CLOSE_WAIT_S):  # a signal handler has interrupted its holder
            return
        try:
            earlier_writes = self._list_writes_locked(key)
        finally:
            self._mutex.release()
        while earlier_writes:
            pending_writes = _wait_for_calls(earlier_writes, _CLOSE_WAIT_S)
            if len(pending_writes) == len(earlier_writes):
                return
            earlier_writes = pending_writes

    def finish_awaited_writes(self) -> None:
        """Waits until the writes of coroutines have been sent or have failed, even if they were cancelled."""
        with self._mutex:
            writes = self._list_writes_locked(None)
        _wait_for_calls([call for call in writes if not isinstance(call.waiter, threading.Event)], math.inf)

    def _list_writes_locked(self, key: Hashable) -> list[Call[Any]]:
        writes: list[Call[Any]] = []
        for queue in self._queues.values():
            if not queue.kind.is_read and key in (None, queue.key):
                writes += queue.calls
                for calls in list(queue.sent_calls.values()):  # senders remove their entries without the mutex
                    writes += calls
        return writes

    def _wait_in_queue(self, kind: CallKind[Any], key: Hashable, argument: Any) -> Any:
        answered = threading.Event()
        call = Call(argument, kind.max_calls, answered)
        queue = self._enqueue(kind, key, call, _start_daemon)
        try:
            answered.wait()
        except BaseException:  # such as gevent's Timeout
            self._withdraw(queue, call)
            raise
        return call.take_result()

    def _enqueue(
        self, kind: CallKind[Any], key: Hashable, call: Call[Any], start_thread: Callable[[Callable[[], None]], object]
    ) -> _CallQueue:
        """Adds a call to its queue, and starts a sender if the queue has a slot for which none has been started."""
        with self._mutex:
            queue = self._queues.get((kind, key))
            if queue is None:
                queue = _CallQueue(kind, key)
                self._queues[kind, key] = queue
            queue.calls[call] = None
            if not queue.free_slots:
                return queue
            self._ready_queues[queue] = None
            needs_sender = len(queue.calls) <= queue.free_slots or not self._senders
            if not needs_sender or len(self._senders) >= MAX_SENDERS:
                return queue
            sender = object()
            self._senders.add(sender)
        try:
            start_thread(lambda: self._run_sender(sender))
        except BaseException:
            self._senders.discard(sender)
            self._withdraw(queue, call)
            raise
        return queue

    def _withdraw(self, queue: _CallQueue, call: Call[Any]) -> None:
        with self._mutex:
            call.is_withdrawn = True
            queue.calls.pop(call, None)
            self._update_locked(queue)

    def _update_locked(self, queue: _CallQueue) -> None:
        """Lists a queue as ready if it is, and forgets it if it is unused."""
        is_current = self._queues.get((queue.kind, queue.key)) is queue
        if is_current and queue.calls and queue.free_slots:
            self._ready_queues[queue] = None
            return
        self._ready_queues.pop(queue, None)
        if is_current and queue.free_slots == queue.max_slots:
            del self._queues[queue.kind, queue.key]

    def _run_sender(self, sender: object) -> None:
        """Makes one request for each ready queue in turn, until none is ready."""
        _sender_ids.add(threading.get_ident())
        try:
            while True:
                with self._mutex:
                    if not self._ready_queues:
                        self._senders.discard(sender)
                        return
                    queue = next(iter(self._ready_queues))
                    del self._ready_queues[queue]
                    calls = queue.take_calls()
                    queue.sent_calls[sender] = calls
                    queue.free_slots -= 1
                    self._update_locked(queue)
                self._serve(queue, calls)
                del queue.sent_calls[sender]
        finally:
            _sender_ids.discard(threading.get_ident())

    def _serve(self, queue: _CallQueue, calls: list[Call[Any]]) -> None:
        """Makes one request, answers the calls that it has settled, and frees its slot."""
        started_at = time.monotonic()
        _send(queue.kind, calls, lambda: self._deadline_of(calls[0]))
        if len(calls) == 1 and not isinstance(calls[0].outcome, JjqError):
            self._free_slot(queue)  # first, so that a lone thread's next call finds no queue
            _wake(calls)
            return
        duration_s = time.monotonic() - started_at
        with self._mutex:
            settled_calls = self._expire_locked(queue, calls)
            settled_calls += [call for call in calls if type(call.outcome) is not Resend]
            queue.put_back([call for call in calls if type(call.outcome) is Resend], len(calls))
            caller_count = len(settled_calls) + len(queue.calls)
        _wake(settled_calls)
        # Let these callers return. Otherwise they form two groups that take turns, and each call waits twice as long.
        if queue.kind.has_remote_callers and len(settled_calls) > 1 and caller_count >= _MIN_REMOTE_CALLERS:
            _await_remote_callers(queue, calls[0], caller_count)
        elif len(settled_calls) > 1:
            time.sleep(min(duration_s * _REGROUP_SHARE, _MAX_REGROUP_S))
        self._free_slot(queue)

    def _free_slot(self, queue: _CallQueue) -> None:
        with self._mutex:
            queue.free_slots += 1
            self._update_locked(queue)

    def _deadline_of(self, call: Call[Any]) -> float:
        """Returns when a call's retries end. Unless it has waited through an outage, they last as long as a lone call's."""
        if self._retry_policy is None or self._gave_up_at < call.queued_at:
            return math.inf
        return call.queued_at + self._retry_policy.retry_s

    def _expire_locked(self, queue: _CallQueue, sent_calls: list[Call[Any]]) -> list[Call[Any]]:
        """If a request has failed in an outage, fails the waiting calls whose time is up, and returns them.

        They include those of other queues that lack a sender. If the request stopped retrying at the deadline of its
        oldest call, its younger calls are marked to be sent again.
        """
        policy = self._retry_policy
        if policy is None:
            return []
        error = next((call.outcome for call in sent_calls if _is_outage(policy, call.outcome)), None)
        if error is None:
            return []
        had_deadline = self._deadline_of(sent_calls[0]) < math.inf
        self._gave_up_at = time.monotonic()
        if error.outcome is not None:  # it does not describe the calls that were never sent
            return []
        expiry_time = self._gave_up_at - policy.retry_s * (1 - _EARLY_EXPIRY_SHARE)
        if had_deadline:
            expiry_time = max(expiry_time, sent_calls[0].queued_at + policy.retry_s * _EARLY_EXPIRY_SHARE)
            for call in sent_calls:
                if call.queued_at > expiry_time and _is_outage(policy, call.outcome) and call.outcome.retryable:
                    call.outcome = Resend.LATER
        expired_calls = []
        for waiting_queue in {queue, *self._ready_queues}:
            for call in waiting_queue.calls_until(expiry_time):
                del waiting_queue.calls[call]
                call.outcome = copy_error(error)
                expired_calls.append(call)
            self._update_locked(waiting_queue)
        return expired_calls


def _await_remote_callers(queue: _CallQueue, answered_call: Call[Any], caller_count: int) -> None:
    """Waits briefly until a queue has so many calls, or they have stopped arriving.

    The callers' event loop times each period, so that it first handles the requests that have already arrived.
    """
    assert not isinstance(answered_call.waiter, threading.Event)
    loop = answered_call.waiter.get_loop()
    for _ in range(_REMOTE_REGROUP_PERIODS):
        earlier_count = len(queue.calls)
        period_ended = threading.Event()
        try:
            loop.call_soon_threadsafe(loop.call_later, _REMOTE_REGROUP_S, period_ended.set)
        except RuntimeError:  # the loop is closed
            return
        is_loop_running = period_ended.wait(_STALLED_LOOP_S)
        if not is_loop_running or len(queue.calls) >= caller_count or 0 < earlier_count == len(queue.calls):
            return


def _wait_for_calls(calls: Sequence[Call[Any]], seconds: float) -> list[Call[Any]]:
    """Waits up to `seconds` for all calls to end, and returns those that are still pending."""
    deadline = time.monotonic() + seconds
    for call in calls:
        while call.is_pending() and time.monotonic() < deadline:
            time.sleep(_CLOSE_POLL_S)
    return [call for call in calls if call.is_pending()]


def _is_outage(policy: RetryPolicy, outcome: object) -> bool:
    return isinstance(outcome, JjqError) and (isinstance(outcome, BrokerUnavailable) or policy.is_outage(outcome))


def _send(kind: CallKind[Any], calls: list[Call[Any]], deadline: Callable[[], float]) -> None:
    """Makes one request, and sets the outcomes of its calls."""
    retry_limit.unsent_deadline = deadline
    try:
        if len(calls) == 1:
            calls[0].outcome = calls[0].context.run(kind.send_alone, calls[0].argument)
        else:
            assert kind.send_together is not None
            kind.send_together(calls)
    except BaseException as error:  # noqa: BLE001 - the callers raise it
        for call in calls:
            if call.outcome is Resend.LATER:
                call.outcome = error if len(calls) == 1 else copy_error(error)
    finally:
        retry_limit.unsent_deadline = no_deadline


def copy_error(error: BaseException) -> BaseException:
    """Returns a shared request's error for one caller, who needs a traceback and details of their own."""
    if not isinstance(error, JjqError):
        return error
    own_error = copy.copy(error)
    own_error.__cause__ = error.__cause__
    return own_error


def _concerns_all(error: BaseException) -> bool:
    """Whether an error is due to the store or the token, or forbids a repeat, so that a smaller request cannot help."""
    if not isinstance(error, JjqError):
        return False
    return error.retryable or error.outcome is not None or isinstance(error, (Unauthorized, Forbidden, StoreClosed))


def fail_or_halve(calls: Sequence[Call[Any]], error: BaseException) -> None:
    """Sets the outcomes of calls whose request has failed."""
    is_final = _concerns_all(error)
    for call in calls:
        call.outcome = copy_error(error) if is_final else Resend.IN_HALVES


@contextlib.contextmanager
def halving_on_error(calls: Sequence[Call[Any]]) -> Iterator[None]:
    """Applies `fail_or_halve` to the unsettled calls if the block raises. The block must be safe to repeat."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the call at fault raises it when it is sent alone
        fail_or_halve([call for call in calls if call.outcome is Resend.LATER], error)


def _wake(calls: Sequence[Call[Any]]) -> None:
    """Wakes each waiting thread, and each event loop once."""
    futures_by_loop: dict[asyncio.AbstractEventLoop, list[asyncio.Future[None]]] = {}
    for call in calls:
        if isinstance(call.waiter, threading.Event):
            call.waiter.set()
        else:
            futures_by_loop.setdefault(call.waiter.get_loop(), []).append(call.waiter)
    for loop, futures in futures_by_loop.items():
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(_complete_futures, futures)


def _complete_futures(futures: Sequence[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)


def _start_daemon(run_sender: Callable[[], None]) -> None:
    """Starts a sender for threads. It must not delay the exit, because its callers may be daemons."""
    try:
        threading.Thread(target=run_sender, name="jjq-send", daemon=True).start()
    except RuntimeError:  # the process is exiting, or has too many threads
        run_sender()


def _is_exiting() -> bool:
    """Whether the interpreter is waiting for its threads. New calls would then keep a sender running forever."""
    return getattr(threading, "_SHUTTING_DOWN", False)


def _after_fork_in_child() -> None:
    """Leaves the waiting calls to the parent."""
    _sender_ids.clear()
    for shared_calls in list(_instances):
        shared_calls._reset()


def _finish_at_exit() -> None:
    """Keeps the process alive for cancelled writes. Their sender may be a daemon, which a waiting thread has started."""
    for shared_calls in _instances:
        shared_calls.finish_awaited_writes()


register_at_fork(after_in_child=_after_fork_in_child)
# Unlike `atexit`, this runs before any handler closes a store, and also in the children of multiprocessing.
with contextlib.suppress(RuntimeError):  # jjq was imported during the exit
    threading._register_atexit(_finish_at_exit)  # type: ignore[attr-defined]
