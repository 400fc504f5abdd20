"""The queue of the processes that wait for a channel's records. Only the first one listens for new records.

Each waiting process has a row in `heartbeats`. A statement that removes a row notifies the first two processes, each on
a PostgreSQL channel of its own. The others check the channel in case those ahead of them have frozen, and do so less
often the further back they are. A row ends with its connection, or when its process fails to renew it.

The queue only saves work. Leases keep deliveries exclusive, however many processes believe that they are first.
"""

import math
import threading
import uuid
from collections.abc import Callable
from typing import Any

import psycopg

from jjq.base.clock import monotonic
from jjq.postgres import sql
from jjq.postgres.connection import Connection

STANDBY_S = 0.9  # between the checks of a process, for each process ahead of it
RENEW_S = 2.0  # between the renewals of the first row
GRACE_S = 1.5  # a row expires if its renewal is this late
_MAX_AHEAD = 10


class WatchSession:
    """A listening connection's part in the queues. Others tell from its advisory lock whether it is still open."""

    def __init__(self, connection: Connection, schema: str) -> None:
        self._cursor = psycopg.ClientCursor(connection)
        self._schema = schema
        self._holder = uuid.uuid4().hex
        self.channel = f"jjq_watch_{self._holder}"
        self._cursor.execute(f"{sql.query(schema, 'begin_watching')}; LISTEN {self.channel}", {"holder": self._holder})

    def move(self, subject: str, former_member: str, member: str, is_new: bool) -> Any:
        """Leaves a subject's queue of watchers as `former_member`, and joins it or renews the row as `member`.

        Either name may be empty. Returns the position of `member` and the queue's length.
        """
        values = {"scope": f"watchers of {subject}", "former": former_member, "member": member, "is_new": is_new}
        lifetimes = {"first_lifetime": RENEW_S, "lifetime": _MAX_AHEAD * STANDBY_S}
        values |= {name: int((seconds + GRACE_S) * 1e6) for name, seconds in lifetimes.items()}
        self._cursor.execute(
            sql.query(self._schema, "queue_to_watch"), values | {"holder": self._holder, "schema": self._schema}
        )
        while self._cursor.nextset():
            pass
        return self._cursor.fetchall()[0][:2]


class QueuedWatchLock:
    """Implements `WatchLock`. The listening thread sends its statements, after `on_change` has woken that thread."""

    schedules_checks = True

    def __init__(self, subject: str, wake: Callable[[], None], on_change: Callable[[QueuedWatchLock], None]) -> None:
        self.subject = subject
        self._wake = wake
        self._on_change = on_change
        self._mutex = threading.RLock()  # never held during I/O
        self._is_wanted = self._must_leave = self.is_closed = False
        self._reset(is_granted=True)

    def _reset(self, *, is_granted: bool) -> None:
        """Forgets this process's row.

        A process watches until it knows of another, and whenever it has no connection.
        """
        self._member = ""  # empty while this process has no row
        self._position = 0
        self._renew_at = math.inf
        self._is_granted = self._is_alone = is_granted

    @property
    def is_held(self) -> bool:
        return self._is_wanted and self._is_granted

    @property
    def is_first(self) -> bool:
        return self._is_granted or (bool(self._member) and self._position == 0)

    @property
    def renew_at(self) -> float:
        return self._renew_at if self._is_wanted else math.inf

    def acquire(self) -> bool:
        with self._mutex:
            if not (self._is_wanted or self.is_closed):
                self._is_wanted = True
                if not (self._is_granted and self._member):
                    self._on_change(self)
            return self.is_held

    def release(self) -> None:
        """Gives up the lock.

        If no other process is in the queue, this process keeps its database row until another arrives. A single worker
        therefore sends no statement to release and retake the lock.
        """
        with self._mutex:
            if self._is_wanted:
                self._is_wanted = False
                if not self._is_alone:
                    self._must_leave = True
                    self._is_granted = False
                    self._on_change(self)

    def close(self) -> None:
        with self._mutex:
            self.is_closed = True
            self._is_wanted = False
            self._is_alone = False
            self._on_change(self)

    # In the listening thread

    def update(self, session: WatchSession) -> bool:
        """Joins or leaves the database's queue of watchers, or renews this process's row in it.

        Returns whether the caller must then call `wake`: either this process has become first, or it is further back
        and its periodic check of the channel is due.
        """
        with self._mutex:
            is_leaving = self._must_leave or not (self._is_wanted or self._is_alone)
            former_member = self._member if is_leaving else ""
            self._must_leave = False
            if former_member:
                self._reset(is_granted=False)
            if is_new := self._is_wanted and not self._member:
                self._member = uuid.uuid4().hex
                self._position = 1
            is_due = monotonic() >= self.renew_at
        # A process that was alone may have let its row expire, so its row is written as if it were new.
        if former_member or is_new or is_due:
            position, length = session.move(self.subject, former_member, self._member, is_new or self._is_alone)
            if self._member:
                self._set_position(position, length)
                self._renew_at = self._next_renewal()
        return self._is_wanted and (not self._is_granted if self.is_first else is_due)

    def advance(self, member: str, position: int, length: int) -> None:
        """Applies a notification, which may be older than the last statement."""
        if member == self._member:
            self._set_position(min(position, self._position), length)
            self._renew_at = min(self._renew_at, self._next_renewal())

    def _set_position(self, position: int, length: int) -> None:
        with self._mutex:
            self._position, self._is_alone = position, length == 1 and not self.is_closed
            self._is_granted = self._is_granted and position == 0

    def _next_renewal(self) -> float:
        return monotonic() + (min(self._position, _MAX_AHEAD) * STANDBY_S or RENEW_S)

    def wake(self) -> None:
        """Wakes this process to check the channel. If it is first, it is listening by now and gets the lock."""
        with self._mutex:
            self._is_granted = self.is_first and not self._must_leave
        self._wake()

    def disconnect(self) -> None:
        with self._mutex:
            was_granted = self._is_granted
            self._must_leave = False
            self._reset(is_granted=True)
        if not was_granted:
            self._wake()
