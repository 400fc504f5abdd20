"""The loop in which readers wait for new records, in a blocking and an awaitable form.

The loop calls an *attempt* until that returns a true value, and sleeps on a listener in between. It has two rules:

- The listener is armed before the attempt that precedes a sleep, so no wake-up is lost.
- After the deadline there is one last attempt, which sees every write from before the wait began. See `Wait`.
"""

import functools
import math
import time
from collections.abc import Awaitable, Callable
lazy import asyncio

from jjq.base.backoff import Backoff
from jjq.storage.tailing.tail_cache import Wait
from jjq.system.notification import Listener, safety_poll_s

_FIRST_PAUSE_S = 0.0005
_LONGEST_PAUSE_S = 0.02
_GROWTH = 1.3
_SHARE = 20  # a thread that polls spends at most 1/20 (5%) of its time on attempts
_TIMER_S = 0.002  # an event loop's timers count milliseconds, so they can fire this early


class WaitLoop:
    """One wait of `seconds`, or without a limit. Without notifications, it pauses for `poll_s`, or else backs off.

    Each form returns the result of its final attempt. Its `max_sleep_s` limits each sleep, for conditions that no
    notification announces.
    """

    def __init__(self, listener: Listener, seconds: float | None = None, poll_s: float | None = None) -> None:
        self._listener = listener
        self._started_at = time.monotonic()
        self._poll_s = poll_s
        self._deadline = math.inf if seconds is None else self._started_at + seconds
        self._token = 0
        self._backoff: Backoff | None = None

    @property
    def remaining_s(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def next_attempt(self) -> Wait:
        return Wait(self._started_at, time.monotonic() >= self._deadline)

    def stop(self) -> None:
        """Makes the next attempt the last. Any thread may call it."""
        self._deadline = self._started_at
        self._listener.wake()

    def until[Outcome](
        self,
        attempt: Callable[[Wait], Outcome],
        max_sleep_s: Callable[[], float] = safety_poll_s,
        *,
        is_armed: bool = False,
    ) -> Outcome:
        """Calls `attempt` until it returns a true value or the deadline has passed, and returns its last result.

        The thread sleeps on the listener between attempts. With `is_armed`, the caller has already armed the listener
        and called `read_in_background`.
        """
        listener = self._listener
        wait = Wait(self._started_at)
        # Arming costs as much as an attempt, so skip it when success is likely: at first, and after a wake-up.
        should_arm = False
        while True:
            token = listener.arm() if should_arm else listener.token
            started_at = time.monotonic()
            if (outcome := attempt(wait)) or wait.is_last:
                return outcome
            if not (should_arm or is_armed):
                should_arm = True
                continue
            pause = min(self._pause_s(time.monotonic() - started_at), max_sleep_s(), self.remaining_s)
            if is_armed:
                listener.wait(functools.partial(listener.was_woken, token), pause)
            else:
                should_arm = pause > 0 and not listener.sleep(token, pause)
            wait = self.next_attempt()

    async def until_async[Outcome](
        self, attempt: Callable[[Wait], Awaitable[Outcome]], max_sleep_s: Callable[[], float] = safety_poll_s
    ) -> Outcome:
        """Awaits `attempt` until it returns a true value or the deadline has passed, and returns its last result.

        The listener must be armed. No thread is occupied between attempts.
        """
        while True:
            self._token, wait = self._listener.token, self.next_attempt()
            if (outcome := await attempt(wait)) or wait.is_last:
                return outcome
            if remaining_s := self.remaining_s:
                await self._listener.sleep_async(
                    self._token, min(self._pause_s(), max_sleep_s(), remaining_s + _TIMER_S)
                )

    async def until_in_thread[Outcome](
        self,
        attempt: Callable[[Wait], Outcome],
        max_sleep_s: Callable[[], float] = safety_poll_s,
        *,
        run: Callable[..., Awaitable[Outcome]] | None = None,
    ) -> Outcome:
        """Runs a blocking `attempt` in a thread until it returns a true value or the deadline has passed.

        The listener is armed before each attempt. `run`, if given, is used instead of `asyncio.to_thread`.

        Cancellation does not stop a running attempt, so the attempt must keep its records for the next call.
        """

        def arm_and_attempt(wait: Wait) -> Outcome:
            self._arm()
            return attempt(wait)

        return await self.until_async(lambda wait: (run or asyncio.to_thread)(arm_and_attempt, wait), max_sleep_s)

    def _arm(self) -> None:
        self._token = self._listener.arm()

    def _pause_s(self, attempt_s: float = 0.0) -> float:
        if self._listener.is_notified:
            return safety_poll_s()
        if self._poll_s is not None:
            return self._poll_s
        self._backoff = self._backoff or Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S, _GROWTH)
        return max(self._backoff.next(), _SHARE * attempt_s)


def wait_for_records[Outcome](
    attempt: Callable[[Wait | None], Outcome | None], timeout: float | None, listener: Listener
) -> Outcome | None:
    """Waits as a consumer's call does. With a timeout of 0, its only attempt gets no `Wait`, and so asks the store."""
    return (attempt(None) if timeout == 0 else WaitLoop(listener, timeout).until(attempt)) or None
