"""Wakes waiting readers through LISTEN and NOTIFY. Readers also poll, so a lost notification only delays them."""

from __future__ import annotations

import contextlib
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Iterable

import psycopg

from jjq.base.checks import live_members
from jjq.errors import JjqError
from jjq.postgres.driver import PostgresDriver
from jjq.system.notification import Listener

SAFETY_POLL_S = 2.0
_POLL_S = 0.1  # while notifications cannot be received
_SEND_INTERVAL_S = 0.01
_IDLE_S = 1.0
_MAX_SUBJECTS = 10_000


class DatabaseListener(Listener):
    """Sleeps until one of its subjects is announced or it is time to poll."""

    def __init__(self, notifications: Notifications, subjects: Callable[[], Iterable[str]]) -> None:
        super().__init__(lambda: None)
        self._notifications, self._subjects = notifications, subjects
        self.subjects: frozenset[str] = frozenset()
        self.is_notified = True  # callers need not poll, because `sleep` returns early

    def arm(self) -> int:
        armed = self._wakes
        if not self._closed:
            self.subjects = frozenset(self._subjects())
            self._notifications.add(self)
        return armed

    def sleep(self, armed: int, seconds: float) -> bool:
        self.wait(lambda: self.woken(armed), min(seconds, self._notifications.poll_s))
        return self.woken(armed)

    async def sleep_async(self, armed: int, seconds: float) -> None:
        await super().sleep_async(armed, min(seconds, self._notifications.poll_s))


class Notifications:
    """Sends and receives for one open store. Each thread starts on demand and exits when it has no work."""

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver, self._database = driver, driver.database
        self._channel = f"jjq_{driver.store_id}"
        self.after_fork()

    def after_fork(self) -> None:
        self._origin = uuid.uuid4().hex
        self._mutex = threading.Lock()
        self._send_mutex = threading.Lock()
        self._listeners: weakref.WeakSet[DatabaseListener] = weakref.WeakSet()
        self._pending: set[str] = set()
        self._has_pending = threading.Event()
        self._sending = self._receiving = False
        self.poll_s = _POLL_S
        self._announced: dict[str | None, float] = {None: time.monotonic()}  # None stands for all subjects

    def announced_at(self, subject: str) -> float:
        """The monotonic time after which this process has learnt of no change to a subject."""
        announced = self._announced
        return max(announced[None], announced.get(subject, announced[None]))

    def announce(self, subject: str) -> None:
        """Call this after the commit. Inside a transaction, NOTIFY holds a server-wide lock through the disk flush."""
        self._wake(subject)
        with self._mutex:
            if subject not in self._pending:
                self._pending.add(subject)
                self._has_pending.set()
                self._sending = self._sending or _start(self._send, "jjq-notify")

    def _wake(self, subject: str | None = None) -> None:
        if len(self._announced) >= _MAX_SUBJECTS:
            self._announced = {None: time.monotonic()}
        self._announced[subject] = time.monotonic()
        for listener in live_members(self._listeners) if self._listeners else ():
            if subject is None or subject in listener.subjects:
                listener.wake()

    def _send(self) -> None:
        while True:
            self._has_pending.wait(_IDLE_S)
            with self._mutex:
                if not self._pending:
                    self._sending = False
                    return
            self._flush()
            time.sleep(_SEND_INTERVAL_S)

    def _flush(self) -> None:
        with self._send_mutex, contextlib.suppress(JjqError):
            with self._mutex:
                subjects, self._pending = self._pending, set()
                self._has_pending.clear()
            if payloads := [f"{self._origin} {subject}" for subject in subjects]:
                self._driver.rows("notify", channel=self._channel, payloads=payloads)

    def add(self, listener: DatabaseListener) -> None:
        with self._mutex:
            self._listeners.add(listener)
            if not self._database.connector.behind_pooler:  # LISTEN is session state
                self._receiving = self._receiving or _start(self._receive, "jjq-listen")

    def _is_needed(self) -> bool:
        return bool(self._listeners) and not self._database.closed

    def _receive(self) -> None:
        while True:
            with contextlib.suppress(psycopg.Error), self._database.connector.connect() as connection:
                connection.execute(f"LISTEN {self._channel}")
                self.poll_s = SAFETY_POLL_S
                self._wake()  # for changes made before LISTEN took effect
                while self._is_needed():
                    for each in connection.notifies(timeout=_IDLE_S):
                        origin, _, subject = each.payload.partition(" ")
                        if origin != self._origin:
                            self._wake(subject)
            self.poll_s = _POLL_S
            self._wake()
            with self._mutex:
                if not self._is_needed():
                    self._receiving = False
                    return
            time.sleep(_IDLE_S)

    def close(self) -> None:
        self._flush()
        self._has_pending.set()


def _start(target: Callable[[], None], name: str) -> bool:
    try:
        threading.Thread(target=target, name=name, daemon=True).start()
    except RuntimeError:  # interpreter shutdown
        return False
    return True
