"""The `Coordinator` interface. Its state belongs to running processes and ends with them; none of it is durable."""

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Literal, NamedTuple, Protocol

from jjq.system.notification import Listener

RETRY_S = 0.05  # between attempts to take a lock
# "seal" and "merge" are claimed by partition, "table" and "rewrite" by topic, and "cleanup" for the whole store.
type Duty = Literal["seal", "merge", "table", "rewrite", "cleanup"]


@contextmanager
def wait_for_lock(attempt: Callable[[], AbstractContextManager[object]], wait_s: float) -> Iterator[bool]:
    """Tries to take a lock for up to `wait_s`. Yields whether it is held."""
    deadline = time.monotonic() + wait_s
    while True:
        with attempt() as lock:
            if lock or time.monotonic() >= deadline:
                yield bool(lock)
                return
        time.sleep(RETRY_S)


class Lock(Protocol):
    def close(self) -> None:
        """Releases the lock. In a forked child, the parent keeps it."""


class WatchLock(Protocol):
    """Chooses the one process that a channel's new records wake. No method blocks."""

    schedules_checks: bool  # whether it tells a queued process when to check for a frozen holder

    @property
    def is_held(self) -> bool: ...

    def acquire(self) -> bool:
        """Returns whether the lock is held. If not, this process queues for it until `release`."""

    def release(self) -> None: ...
    def close(self) -> None: ...


class Membership(Protocol):
    """Shows other processes that a consumer is alive."""

    def close(self, *, remove: bool) -> None:
        """Ends the membership. A forked child passes `remove=False`, which leaves it with the parent."""


class TopicHold(Membership, Protocol):
    """Keeps an ephemeral topic alive."""

    def advance(self, positions: Mapping[int, int], *, publish: bool) -> None:
        """Records the holder's next offset in these partitions. Other processes need to see it only with `publish`."""


class Registration(Protocol):
    """The published names and patterns of one subscription. `id` is None while nothing is published."""

    id: str | None

    def announce(self, names: Iterable[str], patterns: Iterable[str]) -> None:
        """Replaces the published names and patterns."""

    def withdraw(self) -> None:
        """Removes the registration."""

    def forget(self) -> None:
        """In a forked child, leaves the registration with the parent."""


class Subscription(NamedTuple):
    names: set[str]
    patterns: dict[str, re.Pattern[str]]

    def matches(self, topic: str) -> int:
        """Counts one match for the name and one for each pattern."""
        return (topic in self.names) + sum(bool(pattern.match(topic)) for pattern in self.patterns.values())


class Coordinator(Protocol):
    """Locks, liveness and wake-ups among the processes that share a store.

    Notifications only reduce latency: a waiting caller always rechecks the store's state itself.
    """

    shares_maintenance: bool  # whether several processes maintain the store at once; see `claim`

    def listener(self, on_arm: Callable[[], bool], channel: int | None, topic_list: bool) -> Listener:
        """A listener that is woken by its tail caches and, optionally, by changes to a channel or the list of topics.

        It calls `on_arm` whenever it is armed, and polls if that returns False.
        """

    def notify_topic(self, topic_id: str) -> None:
        """Wakes a topic's listeners after a change other than an append."""

    def notify_channel(self, channel_id: int) -> None:
        """Wakes a channel's listeners after a change other than an append."""

    def notify_topic_list(self) -> None:
        """Announces that a topic was created or deleted."""

    def maintenance_lock(self) -> AbstractContextManager[bool]:
        """Tries to become the only process that expires and cleans up. Yields whether it succeeded.

        Without `shares_maintenance`, this lock covers all maintenance.
        """

    def claim(self, duty: Duty, names: Collection[str]) -> AbstractContextManager[set[str]]:
        """Claims a duty for the named topics or partitions without waiting. Yields the names that were free.

        Without `shares_maintenance`, the caller holds the maintenance lock, and so gets every name.
        """

    def objects_lock(self, *, shared: bool) -> AbstractContextManager[bool]:
        """Uploads wait for this lock and share it. Cleanup tries to take it exclusively. Yields whether it is held."""

    def lock_subscriber(self, subscriber_id: str) -> Lock | None:
        """Takes the exclusive right to poll a subscriber. Returns None if another consumer has it."""

    def forget_subscriber(self, subscriber_id: str) -> None:
        """Removes the state of a deleted subscriber."""

    def join_channel(self, channel_id: int, consumer: str) -> Membership:
        """Registers a live consumer."""

    def dead_consumers(self, channel_id: int, consumers: Collection[str]) -> list[str]:
        """Those of the consumers whose membership has ended."""

    def watch_lock(self, channel_id: int, on_acquired: Callable[[], None]) -> WatchLock | None:
        """The lock of a channel that has a consumer, or None if every process must watch it.

        Another thread calls `on_acquired` when this process gets the lock after queueing for it. With
        `schedules_checks`, it also calls it whenever this process should check the channel without the lock.
        """

    def forget_consumer(self, channel_id: int, consumer: str) -> None:
        """Removes the state of a dead consumer."""

    def forget_channel(self, channel_id: int) -> None:
        """Removes the state of a deleted channel and wakes its listeners."""

    def registration(self) -> Registration:
        """A new, empty registration for a subscription."""

    def subscriptions(self) -> list[Subscription]:
        """The live subscriptions of all processes."""

    def hold_topic(self, topic_id: str, *, publish: bool) -> TopicHold:
        """Holds an ephemeral topic. `publish` is as in `TopicHold.advance`."""

    def holders(self, topic_id: str) -> list[dict[int, int]]:
        """The published positions of each live holder."""

    def add_dropped(self, topic_id: str, rows: int) -> None:
        """Counts records that a full ephemeral topic discarded."""

    def count_dropped(self, topic_id: str) -> int:
        """The total given to `add_dropped`."""
