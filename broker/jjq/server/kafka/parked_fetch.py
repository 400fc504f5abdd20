"""Lets the fetch of a consumer that has caught up wait without a task, and answers it from a callback.

A connection's listener stays under its partitions in the tail cache from one fetch to the next. An append wakes those
listeners, and one callback of the event loop then answers all of their fetches. A task runs only for a step that needs a
thread, such as checking the store before an empty response.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from jjq.base.blocking import WouldBlock
from jjq.errors import JjqError, TooManyRequests
from jjq.server.kafka.live_plan import LivePlan, LiveRequest, NotLive, StaleTails
from jjq.server.kafka.state import Client
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.internals import Wait, listen_to, tail_caches_of
from jjq.system import notification
from jjq.system.notification import Listener

MAX_WAIT_S = 60.0
_KEEP_TAILING_S = 10.0  # Java's client omits partitions from some fetches, so they are tailed for this long
_MAX_QUERY_BYTES = 300  # of one partition in a request, with its topic's name
_TIMER_S = 0.002  # an event loop's timers count milliseconds, so they can fire this early


class FetchOwner(Protocol):
    """Gets exactly one of these calls for each fetch that has started, unless it cancels the fetch."""

    def answer_fetch(self, response: bytes) -> None: ...

    def resume_fetch(self, frame: bytes) -> None:
        """The fetch needs the general path."""

    def fail(self, error: Exception) -> None: ...


class ParkedFetch:
    """One connection's live fetches, of which at most one is running. Used from the event loop."""

    def __init__(self, client: Client, owner: FetchOwner) -> None:
        self._client = client
        self._owner = owner
        self._plan = LivePlan(client)
        self._loop = asyncio.get_running_loop()
        self._watch = tail_caches_of(client.state.store).watch
        self._slots = client.state.guard.subscriptions
        self._wake: Callable[[], None] = client.state.wakeups.waker(self._on_woken)
        self._listener: Listener | None = None
        self._tailed_keys: frozenset[tuple[str, int]] = frozenset()
        self._tail_until = 0.0
        self._request: LiveRequest | None = None
        self._started_at = 0.0
        self._deadline = 0.0
        self._is_parked = False
        self._timer: asyncio.TimerHandle | None = None  # it outlives its fetch, since the next one is due later
        self._timer_at = 0.0
        self._task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._request is not None

    def forget_positions(self) -> None:
        """Call it before a general fetch, which moves them."""
        self._plan.forget()

    def start(self, frame: bytes, now: float) -> bool:
        """Begin to answer a fetch. Returns False if it needs the general path. Raises ProtocolError."""
        # A larger frame has partitions without a position, so it is not worth decoding on the event loop.
        max_frame_bytes = SMALL_BYTES + _MAX_QUERY_BYTES * len(self._client.fetch_positions)
        if not self._client.is_live or len(frame) > max_frame_bytes:
            return False
        known_request = self._plan.recognise(frame)
        request = known_request or self._plan.learn(frame)
        if request is None:
            return False
        new_keys = None
        if known_request is None or now > self._tail_until:
            new_keys = self._choose_tailed_keys(request, now)
        try:
            self._slots.acquire()
        except TooManyRequests:
            return False
        self._request = request
        self._started_at = now
        self._deadline = now + min(request.settings.max_wait_ms / 1000, MAX_WAIT_S)
        if new_keys is None:
            self._attempt(now)
        else:
            self._run_task(self._tail_partitions(new_keys))
        return True

    def close(self) -> None:
        """Abandon the running fetch, and stop tailing. Call it only once."""
        if self._request is not None:
            self._end()
        for pending_step in (self._task, self._timer):
            if pending_step is not None:
                pending_step.cancel()
        if self._listener is not None:
            self._listener.close()
        del self._owner, self._wake  # both lead back to this object

    def _choose_tailed_keys(self, request: LiveRequest, now: float) -> frozenset[tuple[str, int]] | None:
        """Return the partitions to tail from now on, or None if they stay. Omitted ones go only after a while."""
        keys = frozenset(request.partition_keys())
        may_shrink = now > self._tail_until
        if may_shrink:
            self._tail_until = now + _KEEP_TAILING_S
        else:
            keys |= self._tailed_keys
        if self._listener is not None and keys == self._tailed_keys:
            return None
        if may_shrink:
            self._plan.keep_only(request)
        return keys

    async def _tail_partitions(self, keys: frozenset[tuple[str, int]]) -> None:
        listener = listen_to(self._client.state.store, lambda: keys)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(listener.close)
            await asyncio.to_thread(listener.arm)
            on_failure.pop_all()
        if self._listener is not None:
            self._listener.close()
        self._listener = listener
        self._tailed_keys = keys
        notification.read_in_background()
        self._attempt(time.monotonic())

    def _attempt(self, now: float) -> None:
        """Answer the running fetch if that is due, and otherwise park it."""
        request = self._request
        listener = self._listener
        assert request is not None
        assert listener is not None
        wake_token = listener.token
        wait = Wait(self._started_at, now >= self._deadline)
        try:
            if not listener.is_notified:
                raise NotLive
            response = self._plan.try_response(request, wait, now, may_block=False)
        except WouldBlock as blocked:
            self._run_task(self._attempt_slowly(request, wait, wake_token, blocked))
        except NotLive, JjqError:
            self._leave()
        else:
            self._answer_or_park(response, wake_token, now)

    async def _attempt_slowly(self, request: LiveRequest, wait: Wait, wake_token: int, blocked: WouldBlock) -> None:
        """Repeat an attempt after the tail cache has checked the store for all its readers, or else in a thread."""
        self._plan.check_rights(request)  # so that a revoked token does not wait until its deadline
        if isinstance(blocked, StaleTails):
            await self._client.state.polls.update(blocked.positions, wait)
            with contextlib.suppress(WouldBlock):
                response = self._plan.try_response(request, wait, time.monotonic(), may_block=False)
                self._answer_or_park(response, wake_token, time.monotonic())
                return
        response = await asyncio.to_thread(self._plan.try_response, request, wait, time.monotonic(), may_block=True)
        self._answer_or_park(response, wake_token, time.monotonic())

    def _run_task(self, step: Coroutine[Any, Any, None]) -> None:
        self._task = self._loop.create_task(step)
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is None or self._request is None:
            return
        if isinstance(error, (NotLive, JjqError)):
            self._leave()
        elif isinstance(error, Exception):
            self._owner.fail(error)

    def _answer_or_park(self, response: bytes | None, wake_token: int, now: float) -> None:
        assert self._listener is not None
        if response is not None:
            self._end()
            self._owner.answer_fetch(response)
            return
        self._is_parked = True
        if not self._listener.add_callback(self._wake, wake_token):
            self._wake()
        if self._timer is None or self._deadline + _TIMER_S < self._timer_at:
            self._set_timer(now)

    def _set_timer(self, now: float) -> None:
        """Wake the fetch at its deadline, or earlier in case a notification is lost."""
        if self._timer is not None:
            self._timer.cancel()
        poll_s = min(self._watch.poll_s, notification.safety_poll_s())
        self._timer_at = min(self._deadline + _TIMER_S, now + poll_s)
        self._timer = self._loop.call_later(self._timer_at - now, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._on_woken()

    def _on_woken(self) -> None:
        if not self._is_parked:
            return
        self._unpark()
        try:
            self._attempt(time.monotonic())
        except Exception as error:  # noqa: BLE001 - it closes only this connection
            self._owner.fail(error)

    def _unpark(self) -> None:
        assert self._listener is not None
        self._is_parked = False
        self._listener.remove_callback(self._wake)

    def _leave(self) -> None:
        assert self._request is not None
        frame = self._request.frame
        self._end()
        self._owner.resume_fetch(frame)

    def _end(self) -> None:
        if self._is_parked:
            self._unpark()
        self._request = None
        self._slots.release()
