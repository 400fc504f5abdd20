"""Counts this process's round trips to PostgreSQL, and its uses of the store-wide writer lock."""

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from jjq.postgres.connection import Connection
from jjq.postgres.driver import PostgresDriver

WIDTHS = (4, 100)  # partition counts at which a cost must be the same
_BACKGROUND = (
    "jjq-cluster",
    "jjq-database",
    "jjq-heartbeat",
    "jjq-listen",
    "jjq-maintenance",
    "jjq-notify",
    "jjq-pipes",
    "jjq-tokens",
)


@dataclass
class Costs:
    round_trips: int = 0
    store_wide_locks: int = 0


@contextlib.contextmanager
def counting() -> Iterator[Costs]:
    """Counts in all threads, except those that connect, notify or run on a timer."""
    costs, mutex = Costs(), threading.Lock()
    wait, begin_write = Connection.wait, PostgresDriver._begin_write

    def is_foreground():
        return not threading.current_thread().name.startswith(_BACKGROUND)

    def counted_wait(connection, *arguments, **options):
        with mutex:
            costs.round_trips += is_foreground()
        return wait(connection, *arguments, **options)

    def counted_begin(driver, *arguments):
        with mutex:
            costs.store_wide_locks += is_foreground() and not driver._scope
        return begin_write(driver, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "wait", counted_wait)
        patch.setattr(PostgresDriver, "_begin_write", counted_begin)
        yield costs
