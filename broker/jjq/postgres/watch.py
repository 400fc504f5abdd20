"""Tails the partitions of a shared store. One statement checks any number of them, and another loads their records."""

import contextlib
from collections.abc import Collection, Sequence

from jjq.errors import DamagedSegment, TopicDeleted
from jjq.model import Segment
from jjq.postgres.bulk_reads import PostgresBulkReads
from jjq.postgres.notifications import Notifications
from jjq.postgres.tails import Tails
from jjq.storage.contracts import StreamRange
from jjq.storage.tailing.recent import RecentBatch, from_scan
from jjq.storage.tailing.tail_cache import Tail, TailCache
from jjq.storage.tailing.tail_caches import TailCaches
from jjq.storage.topic_cache import TopicCache
from jjq.storage.upkeep import Batches


class PostgresWatch:
    """Implements `LogWatch`."""

    is_remote = True

    def __init__(
        self,
        tail_caches: TailCaches,
        tails: Tails,
        bulk: PostgresBulkReads,
        metadata: TopicCache,
        notifications: Notifications,
    ) -> None:
        self._tail_caches = tail_caches
        self._tails = tails
        self._bulk = bulk
        self._metadata = metadata
        self._notifications = notifications
        notifications.on_change = self._on_change

    def _on_change(self, topic_id: str | None, partitions: Collection[int] | None) -> None:
        """Notifies the tail caches of appends to `partitions`, or of any kind of change if that is None.

        A `topic_id` of None stands for all topics.
        """
        if topic_id is None or partitions is None:
            for cache in self._tail_caches.all(topic_id):
                cache.notify(is_append=False)
            return
        for partition in partitions:
            if (partition_cache := self._tail_caches.get(topic_id, partition)) is not None:
                partition_cache.notify(is_append=True)
                continue
            first_cache = self._tail_caches.get(topic_id, 0)
            if first_cache and not (first_cache.tail and partition < first_cache.tail.partitions):
                # The partition may be new, so prompt the topic's readers to check its partition count.
                first_cache.notify(is_append=False)

    @property
    def poll_s(self) -> float:
        return self._notifications.poll_s

    def receive(self) -> None:
        """Does nothing, because a thread receives the notifications."""

    def list_unwatched(self) -> Sequence[TailCache]:
        return ()

    def notifies(self, caches: set[TailCache]) -> bool:
        return True

    def check(self, caches: Sequence[TailCache], *, with_starts: bool) -> list[Tail | None]:
        return self._tails.read_tails([cache.key for cache in caches])

    def load(self, requests: Sequence[tuple[TailCache, Segment, int]]) -> list[RecentBatch | None]:
        ranges = [(cache.key[0], StreamRange(active, start, active.end)) for cache, active, start in requests]
        return list(map(self._build_batch, ranges, self._bulk.scan(ranges), strict=False))

    def _build_batch(self, topic_range: tuple[str, StreamRange], scan: Batches) -> RecentBatch | None:
        topic_id, (active, start, end) = topic_range
        with contextlib.suppress(FileNotFoundError, DamagedSegment, TopicDeleted):
            return from_scan(scan, start, end, self._metadata.of(topic_id), active.schema_version)
        return None

    def forget(self, cache: TailCache) -> None:
        """Nothing is held for a partition."""
