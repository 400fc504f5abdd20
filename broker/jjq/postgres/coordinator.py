"""Coordination between machines, through heartbeat rows and notifications."""

import contextlib
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from jjq.base.patterns import compile_glob
from jjq.catalog.rows import Statements
from jjq.errors import JjqError
from jjq.postgres import sql
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.heartbeats import Heartbeat, Heartbeats
from jjq.postgres.notifications import DatabaseListener, Notifications
from jjq.storage.coordinator import Duty, Subscription, WatchLock


class _Registration:
    """Implements `Registration`."""

    def __init__(self, heartbeats: Heartbeats) -> None:
        self._heartbeats = heartbeats
        self._heartbeat: Heartbeat | None = None
        self.id: str | None = None

    def announce(self, names: Iterable[str], patterns: Iterable[str]) -> None:
        body = [sorted(names), sorted(patterns)]
        if self._heartbeat is None:
            self._heartbeat, self.id = self._heartbeats.join("subscriptions", body), uuid.uuid4().hex
        else:
            self._heartbeat.update(body)

    def withdraw(self) -> None:
        if self._heartbeat is not None:
            self._heartbeat.close()
        self.forget()

    def forget(self) -> None:
        self._heartbeat = self.id = None


class _TopicHold:
    """Implements `TopicHold`."""

    def __init__(self, heartbeat: Heartbeat) -> None:
        self._heartbeat = heartbeat
        self._positions: dict[int, int] = {}

    def advance(self, positions: Mapping[int, int], *, publish: bool) -> None:
        self._positions.update(positions)
        if publish:
            with contextlib.suppress(JjqError):  # at worst, the topic appears fuller than it is
                self._heartbeat.update(list(self._positions.items()))

    def close(self, *, remove: bool) -> None:
        self._heartbeat.close(remove=remove)


class PostgresCoordinator:
    """Implements `Coordinator`. A stalled process loses its locks, so the catalog checks each write that needs one."""

    shares_maintenance = True

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver = driver
        self.heartbeats = Heartbeats(driver)
        self.notifications = Notifications(driver)

    def listener(self, on_arm: Callable[[], bool], channel: int | None, topic_list: bool) -> DatabaseListener:
        return DatabaseListener(self.notifications, on_arm, [f"channel {channel}", *["topics"] * topic_list])

    def notify_topic(self, topic_id: str) -> None:
        self.notifications.announce(topic_id)

    def notify_channel(self, channel_id: int) -> None:
        self.notifications.announce(f"channel {channel_id}")

    def notify_topic_list(self) -> None:
        self.notifications.announce("topics")

    @contextlib.contextmanager
    def maintenance_lock(self) -> Iterator[bool]:
        with self.claim("cleanup", ["store"]) as claimed_names:
            yield bool(claimed_names)

    def claim(self, duty: Duty, names: Collection[str]) -> contextlib.AbstractContextManager[set[str]]:
        # Each format has its own claims, so that an upgrade can take an earlier format's for good.
        return self.heartbeats.claim(f"maintenance {duty} {sql.FORMAT}", names)

    @contextlib.contextmanager
    def _try_lock(self, scope: str) -> Iterator[bool]:
        lock = self.heartbeats.lock(scope)
        with contextlib.nullcontext() if lock is None else contextlib.closing(lock):
            yield lock is not None

    @contextlib.contextmanager
    def objects_lock(self, *, shared: bool) -> Iterator[bool]:
        """Keeps uploads of large objects apart from their cleanup, and yields whether the caller may proceed.

        An upload passes `shared=True` and waits for a running cleanup. A cleanup never waits.
        """
        # Uploads and cleanups each register before checking for the other, so at least one sees the conflict.
        if shared:
            with contextlib.closing(self.heartbeats.join("uploads")):
                while self.heartbeats.members("upload cleanup"):
                    time.sleep(0.05)
                yield True
        else:
            with self._try_lock("upload cleanup") as is_locked:
                yield is_locked and not self.heartbeats.members("uploads")

    def lock_subscriber(self, subscriber_id: str) -> Heartbeat | None:
        return self.heartbeats.lock(f"subscriber {subscriber_id}")

    def has_lost_lock(self, tx: Statements, scope: str) -> bool:
        """Whether this process took a lock and no longer has it. If it has, the lock lasts until `tx` ends."""
        holder = self.heartbeats.lock_holder(scope)
        return holder is not None and tx.row("lock_holder", scope=scope) != (holder,)

    def forget_subscriber(self, subscriber_id: str) -> None:
        """Its heartbeat ends with its consumer."""

    def join_channel(self, channel_id: int, consumer: str) -> Heartbeat:
        return self.heartbeats.join(f"consumer {consumer}")

    def dead_consumers(self, channel_id: int, consumers: Collection[str]) -> list[str]:
        self.heartbeats.flush()
        scopes = {f"consumer {consumer}": consumer for consumer in consumers}
        live_scopes = {scope for (scope,) in self._driver.rows("live_scopes", scopes=list(scopes))} if scopes else set()
        return [consumer for scope, consumer in scopes.items() if scope not in live_scopes]

    def watch_lock(self, channel_id: int, on_acquired: Callable[[], None]) -> WatchLock | None:
        return self.notifications.watch_lock(f"channel {channel_id}", on_acquired)

    def forget_consumer(self, channel_id: int, consumer: str) -> None:
        """Maintenance removes expired heartbeats."""

    def forget_channel(self, channel_id: int) -> None:
        self.notify_channel(channel_id)

    def registration(self) -> _Registration:
        return _Registration(self.heartbeats)

    def subscriptions(self) -> list[Subscription]:
        members = self.heartbeats.members("subscriptions").values()
        return [
            Subscription(set(names), {pattern: compile_glob(pattern) for pattern in patterns})
            for names, patterns in members
        ]

    def hold_topic(self, topic_id: str, *, publish: bool) -> _TopicHold:
        return _TopicHold(self.heartbeats.join(f"holders {topic_id}", []))

    def holders(self, topic_id: str) -> list[dict[int, int]]:
        return [dict(positions) for positions in self.heartbeats.members(f"holders {topic_id}").values()]

    def add_dropped(self, topic_id: str, rows: int) -> None:
        self._driver.scoped(topic_id).run("add_dropped", durable=False, topic_id=topic_id, records=rows)

    def count_dropped(self, topic_id: str) -> int:
        return int(self._driver.rows("dropped", topic_id=topic_id)[0][0])
