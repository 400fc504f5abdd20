"""Counters of this process's work on all its stores, which become Prometheus metrics."""

import contextlib
import threading
import time
from collections.abc import Iterator, Mapping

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
        started_at = time.monotonic()
        self.add(running=1)
        try:
            yield
        finally:
            self.add(running=-1, seconds=time.monotonic() - started_at)


BUCKET = {operation: Activity() for operation in ("read", "write", "find", "list", "delete")}
SNAPSHOTS = Activity()
MAINTENANCE = Activity()  # the background checks for due work, including the runs that they start
CHILDREN = Activity()  # a broker's child processes

_CHILD_ACTIVITIES = {**BUCKET, "snapshots": SNAPSHOTS, "maintenance": MAINTENANCE}


def totals() -> dict[str, dict[str, float]]:
    """Returns the counters that a child process reports to its broker."""
    return {name: activity.totals.copy() for name, activity in _CHILD_ACTIVITIES.items()}


def add_difference(
    old_totals: Mapping[str, Mapping[str, float]], new_totals: Mapping[str, Mapping[str, float]]
) -> None:
    """Adds the work between two of another process's `totals` to this process's counters."""
    for name, amounts in new_totals.items():
        old_amounts = old_totals.get(name, {})
        _CHILD_ACTIVITIES[name].add(
            **{field: amount - old_amounts.get(field, 0.0) for field, amount in amounts.items()}
        )
