"""The cached end of one partition, and the rules for when a read may use it without asking the store."""

import itertools
import weakref
from collections.abc import Hashable, Sequence
from typing import NamedTuple, Protocol

from jjq.model import PartitionOffsets, Segment, TopicRow
from jjq.storage.batch_size import estimate_bytes
from jjq.storage.tailing.recent import MAX_BYTES, RecentBatch
from jjq.system.notification import Listener

type PartitionKey = tuple[str, int]  # topic ID and partition
type ReaderPosition = tuple[
    TopicRow, int, int, int | None
]  # the topic as a reader knows it, partition, offset and lineage

_LIVE_ROWS = 1024  # a consumer that lags by more catches up from storage
_VALID_S = 0.1  # a waiting read returns cached records only if they were known to be valid this recently
_notices = itertools.count(1)


class Wait(NamedTuple):
    """One attempt of a read that waits for records. `started_at` is the `time.monotonic` at which the read started.

    Every attempt returns only records that were still in the store at some time after that. Only the last attempt
    is sure to see all writes from before then, because earlier attempts rely on notifications, which can be late.
    """

    started_at: float
    is_last: bool = False

    def oldest_check(self, now: float, poll_s: float) -> float:
        """Return the earliest time at which the offsets may have been checked for this attempt to use them."""
        return max(now - poll_s, self.started_at) if self.is_last else now - poll_s


class UnreadTail(NamedTuple):
    """A partition's offsets, and the batches with all its records from a position on. The first may begin earlier."""

    offsets: PartitionOffsets
    batches: tuple[RecentBatch, ...]


class Tail(NamedTuple):
    """The end of a partition at one moment. `name` and `partitions` are the topic's name and partition count."""

    offsets: PartitionOffsets
    name: str
    partitions: int
    tag: Hashable  # changes whenever the records in memory may have changed in the store
    active_segment: Segment | None  # the active segment, as the last check of the store found it
    batches: tuple[RecentBatch, ...] = ()  # the records held in memory, in order and without gaps

    def batches_from(self, offset: int) -> tuple[RecentBatch, ...] | None:
        """The batches with all records from an offset on, or None if some are not in memory."""
        batches = self.batches
        offsets = self.offsets
        if offset == offsets.end:
            return ()
        if not batches or batches[-1].end != offsets.end:
            return None
        if not max(offsets.start, batches[0].base_offset) <= offset < offsets.end:
            return None
        index = len(batches) - 1
        while batches[index].base_offset > offset:
            index -= 1
        return batches[index:]

    def load_from(self, offset: int) -> int | None:
        """Where to start reading the active segment for a consumer at `offset`, or None if it lags too far."""
        batches = self.batches
        active = self.active_segment
        start = batches[-1].end if batches and batches[0].base_offset <= offset <= batches[-1].end else offset
        if active is None or not max(active.base, active.end - _LIVE_ROWS) <= start < active.end:
            return None
        return start if estimate_bytes(active, start, active.end) <= MAX_BYTES else None


class TailCache:
    """The cached end of one partition. `tail` is None if readers must ask the store, as after deletion or damage."""

    __slots__ = ("checked_at", "checked_notice", "key", "listeners", "notice", "tail")

    def __init__(self, key: PartitionKey) -> None:
        self.key = key
        self.tail: Tail | None = None
        self.listeners: set[weakref.ref[Listener]] = set()
        self.checked_at = float("-inf")  # when the last check of the store began
        # The numbers of the latest notification, and of the latest one before that check.
        self.notice = self.checked_notice = 0

    def notify(self, *, is_append: bool) -> None:
        """Mark the tail as stale, and wake the readers so that they check the store."""
        self.notice = next(_notices)
        self.wake(is_append=is_append)

    def wake(self, *, is_append: bool) -> None:
        for reference in self.listeners.copy():
            if (listener := reference()) is not None:
                listener.changes += not is_append
                listener.wake(is_append=is_append)

    def is_stale(self, oldest_check: float) -> bool:
        return self.notice != self.checked_notice or self.checked_at < oldest_check

    def may_have_lost(self, offset: int, wait: Wait, now: float) -> bool:
        """Whether the records from an offset on could have been removed or changed before the read began."""
        checked_at = self.checked_at
        tail = self.tail
        if tail is None or offset == tail.offsets.end:
            return False
        since = max(wait.started_at, now - _VALID_S)
        if checked_at >= since:
            return False
        batches = tail.batches_from(offset)
        return not batches or batches[0].valid_at < since


class LogWatch(Protocol):
    """Checks a store for its tail caches, and calls `TailCache.notify` when another process writes.

    Only one thread at a time calls `check` and `load`.
    """

    is_remote: bool  # each call is a round trip, and notifications arrive later than the writes

    @property
    def poll_s(self) -> float:
        """How long a lost notification may go unnoticed."""

    def receive(self) -> None:
        """Delivers the notifications that have reached this process."""

    def list_unwatched(self) -> Sequence[TailCache]:
        """Return the caches that get no notifications until their next check."""

    def notifies(self, caches: set[TailCache]) -> bool:
        """Whether all these caches, which have been checked, get notifications. If not, their readers must poll."""

    def check(self, caches: Sequence[TailCache], *, with_starts: bool) -> list[Tail | None]:
        """Return the current tails with one statement. Without `with_starts`, start offsets may be a second old."""

    def load(self, requests: Sequence[tuple[TailCache, Segment, int]]) -> list[RecentBatch | None]:
        """Read each active segment from the given offset.

        Returns None for a segment that it cannot load. The reader then plans an ordinary read, which reports any error.
        """

    def forget(self, cache: TailCache) -> None:
        """Release the resources of a cache that has no readers left."""
