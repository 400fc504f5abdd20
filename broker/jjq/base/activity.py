"""Counters of this process's work on all its stores, which become Prometheus metrics."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from jjq.base.forks import register_at_fork


class Activity:
    """The totals of one kind of operation. Thread-safe."""

    def __init__(self) -> None:
        self._reset()
        register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._mutex = threading.RLock()
        self.totals = dict.fromkeys(("count", "errors", "bytes", "seconds", "running"), 0.0)

    def add(self, **amounts: float) -> None:
        with self._mutex:
            for name, amount in amounts.items():
                self.totals[name] += amount

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        began = time.monotonic()
        self.add(running=1)
        try:
            yield
        finally:
            self.add(running=-1, seconds=time.monotonic() - began)


BUCKET = {operation: Activity() for operation in ("read", "write", "find", "list", "delete")}
SNAPSHOTS = Activity()
MAINTENANCE = Activity()  # the background checks for due work, including the runs that they start
