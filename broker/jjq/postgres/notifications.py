"""Wakes waiting readers through LISTEN and NOTIFY. Readers also poll, so a lost notification only delays them.

A payload is `SENDER SUBJECT`, or `SENDER:PARTITIONS TOPIC_ID` after appends.
"""

import contextlib
import queue
import select
import socket
import threading
import time
import uuid
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable

import psycopg

from jjq.base.clock import monotonic
from jjq.errors import JjqError
from jjq.postgres.connection import Connection
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.watch_locks import QueuedWatchLock, WatchSession
from jjq.system.notification import Listener

SAFETY_POLL_S = 2.0
_POLL_S = 0.1  # while notifications cannot be received
_SEND_INTERVAL_S = 0.01
_IDLE_S = 1.0
_MAX_PARTITIONS = 1000  # a payload has less than 8,000 bytes
_MAX_WATCH_LOCKS = 8


class DatabaseListener(Listener):
    """Sleeps until one of its subjects is announced or it is time to poll."""

    def __init__(
        self, notifications: Notifications, start_tailing: Callable[[], object], subjects: Iterable[str]
    ) -> None:
        super().__init__(lambda: None)
        self._notifications = notifications
        self._start_tailing = start_tailing
        self.subjects = frozenset(subjects)
        self.is_notified = True  # callers need not poll, because `sleep` returns early

    def arm(self) -> int:
        wake_token = self._wake_count
        if not self._closed:
            self._start_tailing()
            self._notifications.add(self)
        return wake_token

    def sleep(self, wake_token: int, seconds: float) -> bool:
        self.wait(lambda: self.was_woken(wake_token), min(seconds, self._notifications.poll_s))
        return self.was_woken(wake_token)

    async def sleep_async(self, wake_token: int, seconds: float) -> None:
        await super().sleep_async(wake_token, min(seconds, self._notifications.poll_s))


class Notifications:
    """Sends and receives for one open store. Each thread starts on demand and exits when it has no work."""

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver = driver
        self._database = driver.database
        self._channel = f"jjq_{driver.store_id}"
        # Gets a topic's ID, or None for all, and the partitions that were appended to, or None for any change.
        self.on_change: Callable[[str | None, Collection[int] | None], None] = lambda *_: None
        self.after_fork()

    def after_fork(self) -> None:
        self._sender_id = uuid.uuid4().hex
        self._mutex = threading.Lock()
        self._send_mutex = threading.Lock()
        self._listeners: weakref.WeakSet[DatabaseListener] = weakref.WeakSet()
        self._pending_subjects: dict[str, set[int] | None] = {}
        self._wakeups = queue.SimpleQueue[None]()  # Ctrl-C in `Event.set` could leave that event locked
        self._is_sending = self._is_receiving = False
        self._locks: weakref.WeakSet[QueuedWatchLock] = weakref.WeakSet()
        self._changed_locks: set[QueuedWatchLock] = set()  # keeps a closed lock until it has left its queue
        self._muted_subjects: set[str] = set()
        self._alarm: socket.socket | None = None  # wakes the receiving thread
        self.poll_s = _POLL_S

    def announce(self, subject: str, partitions: Collection[int] | None = None) -> None:
        """Wakes a subject's listeners in all processes.

        Call this after the commit. Inside a transaction, NOTIFY holds a server-wide lock through the disk flush.
        """
        self._wake(subject, partitions)
        self.announce_to_others(subject, partitions)

    def announce_to_others(self, subject: str, partitions: Collection[int] | None) -> None:
        """Queues a notification for other processes, and starts the sending thread if necessary.

        Notifications for one subject are merged. None instead of partitions means that anything may have changed.
        """
        with self._mutex:
            if not self._pending_subjects:
                self._wakeups.put(None)
            pending_partitions = self._pending_subjects.setdefault(subject, set())
            if (
                pending_partitions is None
                or partitions is None
                or len(pending_partitions) + len(partitions) > _MAX_PARTITIONS
            ):
                self._pending_subjects[subject] = None
            else:
                pending_partitions.update(partitions)
            self._is_sending = self._is_sending or _start_thread(self._send, "jjq-notify")

    def _wake(self, subject: str | None = None, partitions: Collection[int] | None = None) -> None:
        self.on_change(subject, partitions)
        for listener in self._listeners if partitions is None and self._listeners else ():
            if subject is None or subject in listener.subjects:
                listener.wake()

    def _send(self) -> None:
        while True:
            with contextlib.suppress(queue.Empty):
                self._wakeups.get(timeout=_IDLE_S)
            with self._mutex:
                if not self._pending_subjects:
                    self._is_sending = False
                    return
            self._flush()
            time.sleep(_SEND_INTERVAL_S)

    def _flush(self) -> None:
        with self._send_mutex, contextlib.suppress(JjqError):
            with self._mutex:
                subjects = self._pending_subjects
                self._pending_subjects = {}
            if payloads := [_build_payload(self._sender_id, *announcement) for announcement in subjects.items()]:
                self._driver.rows("notify", channel=self._channel, payloads=payloads)

    def add(self, listener: DatabaseListener) -> None:
        with self._mutex:
            is_new = listener not in self._listeners
            self._listeners.add(listener)
            if is_new and self._muted_subjects:
                self._interrupt()
            if not self._database.connector.behind_pooler:  # LISTEN is session state
                self._is_receiving = self._is_receiving or _start_thread(self._receive, "jjq-listen")

    def watch_lock(self, subject: str, wake: Callable[[], None]) -> QueuedWatchLock | None:
        """Returns a new watch lock, or None behind a pooler or at the limit.

        A process with many channels gets few locks, because those channels share their other statements.
        """
        if self._database.connector.behind_pooler or len(self._open_locks()) >= _MAX_WATCH_LOCKS:
            return None
        self._locks.add(lock := QueuedWatchLock(subject, wake, self._lock_changed))
        return lock

    def _open_locks(self) -> list[QueuedWatchLock]:
        return [lock for lock in self._locks if not lock.is_closed]

    def _lock_changed(self, lock: QueuedWatchLock) -> None:
        if self._alarm is not None:
            self._changed_locks.add(lock)
            self._interrupt()

    def _interrupt(self) -> None:
        if (alarm := self._alarm) is not None:
            with contextlib.suppress(OSError):  # it is full or closed
                alarm.send(b"!")

    def _is_needed(self) -> bool:
        return bool(self._listeners) and not self._database.closed

    def _must_listen(self) -> bool:
        """Whether any listener needs notifications.

        A channel's listener needs none while another process is first in that channel's queue of watchers.
        """
        muted_subjects = self._muted_subjects = {lock.subject for lock in self._open_locks() if not lock.is_first}
        return not muted_subjects or any(
            not listener.is_closed and muted_subjects.isdisjoint(listener.subjects) for listener in self._listeners
        )

    def _receive(self) -> None:
        """Runs the listening thread, which reconnects after a failure until no listener is left.

        Each disconnection wakes all listeners, which then poll frequently until notifications arrive again.
        """
        while True:
            with contextlib.suppress(psycopg.Error, OSError), self._database.connector.connect() as connection:
                alarm_writer, alarm_reader = socket.socketpair()
                with alarm_writer, alarm_reader:
                    alarm_writer.setblocking(False)
                    self._alarm = alarm_writer
                    self._receive_on(connection, alarm_reader)
            self._alarm = None
            self.poll_s = _POLL_S
            self._changed_locks.clear()
            self._wake()
            for lock in self._open_locks():
                lock.disconnect()
            with self._mutex:
                if not self._is_needed():
                    self._is_receiving = False
                    return
            time.sleep(_IDLE_S)

    def _receive_on(self, connection: Connection, alarm_reader: socket.socket) -> None:
        """Dispatches a connection's notifications and maintains the watch locks, for as long as either is needed.

        Other threads interrupt the wait by making `alarm_reader` readable.
        """
        inbox: deque[tuple[str, str]] = deque()
        # This handler gets the notifications that arrive during a statement.
        connection.add_notify_handler(lambda notice: inbox.append((notice.channel, notice.payload)))
        events = select.poll()
        for source in (connection, alarm_reader):
            events.register(source, select.POLLIN)
        session = None
        is_listening = False
        while self._is_needed() or self._changed_locks:
            while inbox:
                self._dispatch(*inbox.popleft())
            if self._locks and session is None:
                session = WatchSession(connection, self._driver.schema)
            is_listening, deadline = self._update(connection, session, is_listening)
            for fd, _ in () if inbox else events.poll(max(0.0, deadline - monotonic()) * 1000):
                if fd == alarm_reader.fileno():
                    alarm_reader.recv(4096)
                else:
                    connection.pgconn.consume_input()
            while notification := connection.pgconn.notifies():
                inbox.append((notification.relname.decode(), notification.extra.decode()))

    def _dispatch(self, channel: str, payload: str) -> None:
        """Handles a notification: another process's change, or a new position in a watch lock's queue."""
        if channel == self._channel:
            sender_id, _, subject = payload.partition(" ")
            sender_id, _, partitions = sender_id.partition(":")
            if sender_id != self._sender_id:
                self._wake(subject, [int(number) for number in partitions.split(",") if number.isdecimal()] or None)
        else:
            member, position, length = payload.split()
            for lock in self._open_locks():
                lock.advance(member, int(position), int(length))

    def _update(self, connection: Connection, session: WatchSession | None, is_listening: bool) -> tuple[bool, float]:
        """Updates the watch locks in the database, and sends LISTEN or UNLISTEN as needed.

        Returns whether the connection is now listening, and the monotonic time at which to call this again.
        """
        changed_locks = [self._changed_locks.pop() for _ in range(len(self._changed_locks))]
        locks = {*changed_locks, *self._open_locks()}
        locks_to_wake = [lock for lock in locks if session is not None and lock.update(session)]
        if (must_listen := self._must_listen()) != is_listening:
            connection.execute(f"{'LISTEN' if must_listen else 'UNLISTEN'} {self._channel}")
        self.poll_s = SAFETY_POLL_S
        if not is_listening and (must_listen or locks_to_wake):
            # Listeners may have missed changes while the connection was not listening.
            self._wake()
        for lock in locks_to_wake:
            lock.wake()
        return must_listen, min([monotonic() + _IDLE_S, *(lock.renew_at for lock in locks)])

    def close(self) -> None:
        self._flush()
        self._wakeups.put(None)
        self._interrupt()


def _build_payload(sender_id: str, subject: str, partitions: Collection[int] | None) -> str:
    return f"{sender_id}:{','.join(map(str, partitions))} {subject}" if partitions else f"{sender_id} {subject}"


def _start_thread(target: Callable[[], None], name: str) -> bool:
    try:
        threading.Thread(target=target, name=name, daemon=True).start()
    except RuntimeError:  # interpreter shutdown
        return False
    return True
