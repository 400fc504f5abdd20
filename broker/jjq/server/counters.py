"""Request counters and concurrency limits. They need no Prometheus package, so Flight runs on the core install."""

import bisect
import math
import threading
import time
from collections import Counter, defaultdict

from jjq.errors import TooManyRequests

LATENCY_BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, math.inf)


class RequestCounters:
    """Thread-safe request counts and latencies by operation."""

    def __init__(self) -> None:
        self.mutex = threading.RLock()  # reentrant, because garbage collection can end a read at any point
        self.running_counts: Counter[str] = Counter()
        self.answer_counts: Counter[tuple[str, str]] = Counter()
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.latency_buckets: Counter[tuple[str, int]] = Counter()  # by operation and index into LATENCY_BUCKETS_S
        self.refused_batches: Counter[tuple[str, str, str]] = (
            Counter()
        )  # Kafka's batches, by topic, code and retriability

    def begin(self, operation: str) -> None:
        with self.mutex:
            self.running_counts[operation] += 1

    def withdraw(self, operation: str) -> None:
        """Undo `begin` for a request that will begin again."""
        with self.mutex:
            self.running_counts[operation] -= 1

    def end(self, operation: str, result: str, seconds: float) -> None:
        """Count a finished request. `result` is an HTTP status, or for Flight an error code or "ok"."""
        # Find the bucket before taking the mutex. A call under the mutex could give up the GIL, and all other requests
        # would then queue for the mutex and the GIL in turn.
        bucket = bisect.bisect_left(LATENCY_BUCKETS_S, seconds)
        with self.mutex:
            self.running_counts[operation] -= 1
            self.answer_counts[operation, result] += 1
            self.latency_buckets[operation, bucket] += 1
            self.seconds[operation] += seconds


class HttpCounters(RequestCounters):
    """Adds the HTTP server's connection counts, which only its event loop updates."""

    def __init__(self) -> None:
        super().__init__()
        self.started_at = time.time()
        self.slow_clients = 0
        self.refused_connections = 0


class ConcurrencyLimit:
    """A thread-safe context manager that admits `limit` concurrent users and refuses the rest."""

    def __init__(self, limit: int, setting: str, retry_after: float) -> None:
        self._limit = limit
        self._users: list[None] = []  # changing a list is atomic, and several times cheaper than a semaphore
        self._message = f"the broker has reached {setting} ({limit:,}); try again later"
        self._retry_after = retry_after

    def acquire(self) -> None:
        """Raises TooManyRequests."""
        self._users.append(None)
        if len(self._users) > self._limit:
            self._users.pop()
            raise TooManyRequests(self._message, retry_after=self._retry_after)

    def release(self, *_: object) -> None:
        self._users.pop()

    __enter__ = acquire
    __exit__ = release
