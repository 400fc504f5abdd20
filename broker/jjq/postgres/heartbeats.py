"""Rows that show that a process is alive. A thread renews them, and they expire on the database's clock.

They are written on a connection of their own, so that calls that wait for a lock cannot delay them.
"""

import contextlib
import json
import os
import queue
import threading
import time
import uuid
import weakref
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

from jjq.base.forks import register_at_exit
from jjq.errors import JjqError
from jjq.postgres.driver import PostgresDriver

LIFETIME_S = 10.0
_BEATS = 5  # per lifetime


class _HeartbeatRow(NamedTuple):
    scope: str
    member: str
    holder: str
    body: str


class Heartbeat:
    """A lock or membership. It ends when it is closed or garbage collected. Implements `Lock` and `Membership`."""

    def __init__(self, owner: Heartbeats, holder: str) -> None:
        self._owner = owner
        self._holder = holder

    def update(self, body: object) -> None:
        """Replaces the JSON value that other processes see."""
        self._owner.update(self._holder, body)

    def close(self, *, remove: bool = True) -> None:
        if remove:
            self._owner.end(self._holder)
            with contextlib.suppress(JjqError):  # the row expires instead
                self._owner.flush()

    def __del__(self) -> None:
        self._owner.end(self._holder)


class Heartbeats:
    """The heartbeats of one open store. Thread-safe."""

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver = driver
        self.after_fork()
        _open_heartbeats.add(self)

    def after_fork(self) -> None:
        """Leaves all rows with the parent."""
        self._mutex = threading.RLock()  # held during statements, so that a renewal cannot restore an ended row
        self._rows: dict[str, _HeartbeatRow] = {}
        self._ended_holders: set[str] = set()
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()  # safe to use in a finaliser
        self._is_running = False

    def join(self, scope: str, body: object = None, member: str | None = None) -> Heartbeat:
        """Adds a member to a scope. A given `member` name must never have been used before."""
        heartbeat = self._begin_heartbeat(scope, member or uuid.uuid4().hex, body)
        assert heartbeat is not None
        return heartbeat

    def lock(self, scope: str) -> Heartbeat | None:
        """Takes the lock of a scope, or returns None if it is held."""
        with self._mutex:
            return None if self.lock_holder(scope) else self._begin_heartbeat(scope, "", None)

    @contextlib.contextmanager
    def claim(self, scope: str, members: Collection[str]) -> Iterator[set[str]]:
        """Locks those members of a scope that are free, in one statement, and yields them."""
        rows: list[_HeartbeatRow] = []
        try:
            with self._mutex:
                self.flush()
                own_members = {row.member for row in self._rows.copy().values() if row.scope == scope}
                requested_rows = [
                    _HeartbeatRow(scope, member, os.urandom(16).hex(), "null") for member in set(members) - own_members
                ]
                holders = self._write(requested_rows) if requested_rows else set()
                rows = [row for row in requested_rows if row.holder in holders]
                self._keep_alive_locked(rows)
            yield {row.member for row in rows}
        finally:
            with self._mutex, contextlib.suppress(JjqError):  # after a failure, the rows expire instead
                for row in rows:
                    self.end(row.holder)
                self.flush()

    def lock_holder(self, scope: str) -> str | None:
        """The ID under which this process took a lock. After a long pause, another process may have taken it over."""
        return next((row.holder for row in self._rows.copy().values() if row[:2] == (scope, "")), None)

    def members(self, scope: str) -> dict[str, Any]:
        """The bodies of a scope's live members in all processes, by name."""
        self.flush()
        return {member: json.loads(body) for member, body in self._driver.rows("live_members", scope=scope)}

    def _begin_heartbeat(self, scope: str, member: str, body: object) -> Heartbeat | None:
        row = _HeartbeatRow(scope, member, os.urandom(16).hex(), json.dumps(body))
        heartbeat = Heartbeat(self, row.holder)
        with self._mutex:
            self.flush()
            if not self._write([row]):
                return None
            self._keep_alive_locked([row])
        return heartbeat

    def _keep_alive_locked(self, rows: Sequence[_HeartbeatRow]) -> None:
        self._rows.update({row.holder: row for row in rows})
        if rows and not self._is_running:
            threading.Thread(target=self._run, name="jjq-heartbeat", daemon=True).start()
            self._is_running = True

    def update(self, holder: str, body: object) -> None:
        with self._mutex:
            if (row := self._rows.get(holder)) is not None and row.body != (text := json.dumps(body)):
                row = self._rows[holder] = row._replace(body=text)
                self._write([row])

    def end(self, holder: str) -> None:
        """Schedules a row's removal. It takes no lock and does no I/O."""
        if self._rows.pop(holder, None) is not None:
            self._ended_holders.add(holder)
            self._wake.put(None)

    def flush(self) -> None:
        """Removes the rows that have ended."""
        if self._ended_holders:
            with self._mutex:
                if holders := list(self._ended_holders):
                    self._driver.urgent_rows("drop_heartbeats", holders=holders)
                    self._ended_holders.difference_update(holders)

    def _write(self, rows: Sequence[_HeartbeatRow]) -> set[str]:
        """Adds or renews the rows that no other process has, and returns their holders."""
        columns = dict(zip(("scopes", "members", "holders", "bodies"), map(list, zip(*rows, strict=True)), strict=True))
        written_rows = self._driver.urgent_rows("beat", lifetime=int(LIFETIME_S * 1_000_000), **columns)
        return {holder for (holder,) in written_rows}

    def _run(self) -> None:
        """Renews this process's heartbeat rows in a background thread, until no row is left."""
        renewed_at = time.monotonic()
        while True:
            with contextlib.suppress(queue.Empty):
                self._wake.get(timeout=LIFETIME_S / _BEATS)
            with self._mutex:
                rows = list(self._rows.copy().values())
                with contextlib.suppress(JjqError):  # the next beat tries again
                    self.flush()
                    if rows and time.monotonic() - renewed_at >= LIFETIME_S / _BEATS:
                        renewed_at = time.monotonic()
                        self._write(rows)
                if not rows:
                    self._is_running = False
                    return

    def close(self) -> None:
        self._driver.database.retries = False
        for holder in self._rows.copy():
            self.end(holder)
        with contextlib.suppress(JjqError):
            self.flush()


_open_heartbeats: weakref.WeakSet[Heartbeats] = weakref.WeakSet()


def _release_all() -> None:
    """Spares the next process the wait for expiry when a program exits without closing its store."""
    for heartbeats in _open_heartbeats:
        if heartbeats._rows or heartbeats._ended_holders:
            heartbeats.close()


register_at_exit(_release_all)
