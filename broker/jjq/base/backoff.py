"""Exponential backoff for retry and polling loops."""

import contextlib
import math
import random
import threading
from collections.abc import Callable, Iterator


def no_deadline() -> float:
    return math.inf


class _RetryLimit(threading.local):
    def __init__(self) -> None:
        self.deadline: Callable[[], float] = no_deadline
        self.unsent_deadline: Callable[[], float] = (
            no_deadline  # applies only while the request cannot have taken effect
        )

    def deadline_for(self, *, may_have_run: bool) -> float:
        """Returns the monotonic time after which this thread's request is not retried."""
        return self.deadline() if may_have_run else min(self.deadline(), self.unsent_deadline())


retry_limit = _RetryLimit()


@contextlib.contextmanager
def retrying_until(deadline: Callable[[], float]) -> Iterator[None]:
    """Within the block, this thread's requests to a broker are not retried after `deadline()`, a monotonic time."""
    previous_deadline = retry_limit.deadline
    retry_limit.deadline = deadline
    try:
        yield
    finally:
        retry_limit.deadline = previous_deadline


class Backoff:
    """Delays that grow from `first_s` to `longest_s` seconds. `delay` is the upcoming one.

    With `jitter`, each delay is shortened by up to half, so that clients do not all retry at once.
    """

    def __init__(self, first_s: float, longest_s: float, factor: float = 2.0, jitter: bool = False) -> None:
        self._first_s = first_s
        self._longest_s = longest_s
        self._factor = factor
        self._jitter = jitter
        self.delay = first_s

    def next(self) -> float:
        """Returns the seconds to wait now, and lengthens the following delay."""
        delay = self.delay
        self.delay = min(self.delay * self._factor, self._longest_s)
        return delay * random.uniform(0.5, 1.0) if self._jitter else delay  # noqa: S311 - not a secret

    def reset(self) -> None:
        self.delay = self._first_s
