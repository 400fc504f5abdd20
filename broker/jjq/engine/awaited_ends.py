"""Waits until partitions grow, for callers that read the records elsewhere, such as Spark's driver."""

from __future__ import annotations

import time
from collections.abc import Sequence

from jjq.engine.read import PartitionRead, PartitionRequest, WaitingRead
from jjq.engine.topic_log import open_topic
from jjq.model import check_named
from jjq.storage.context import Context

_LINGER_S = 10.0

_Partitions = tuple[tuple[str, int], ...]


class _PartitionWatch:
    """The handles of some partitions, and a listener that keeps them followed."""

    def __init__(self, context: Context, partitions: _Partitions) -> None:
        self._context = context
        self.used_at = time.monotonic()
        self.topics = {topic_id: open_topic(context, context.topic_row(topic_id)) for topic_id in dict(partitions)}
        for topic_id, partition in partitions:
            check_named(topic_id, self.topics[topic_id].row.name)
            if not 0 <= partition < self.topics[topic_id].row.partitions:
                raise context.catalog.deleted(topic_id)
        self.listener = context.listen_to(lambda: partitions)

    def has_moved(self, parts: Sequence[PartitionRead]) -> bool:
        """Raises TopicDeleted also for a replaced topic, whose ends never move. A live part still has its name."""
        for topic_id in {part.wanted.topic.id for part in parts if not part.is_live}:
            row = self._context.topic_row(topic_id)
            check_named(topic_id, row.name)
            self.topics[topic_id] = open_topic(self._context, row)
        return _have_moved(parts)


def _have_moved(parts: Sequence[PartitionRead]) -> bool:
    return any(part.offsets.end != part.wanted.offset for part in parts)


class AwaitedEndOffsets:
    """Callers repeat their waits, so partitions stay followed for a while after each one. Thread-safe."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._watches: dict[_Partitions, _PartitionWatch] = {}

    def wait(self, ends: Sequence[tuple[str, int, int]], seconds: float) -> bool:
        self.release_unused()
        partitions = tuple((topic_id, partition) for topic_id, partition, _ in ends)
        watch = self._watches.get(partitions) or _PartitionWatch(self._context, partitions)
        watch = self._watches.setdefault(partitions, watch)
        watch.used_at = time.monotonic() + seconds
        watch.listener.arm()
        positions = [
            PartitionRequest(watch.topics[topic_id], partition, end, rows=0) for topic_id, partition, end in ends
        ]
        with WaitingRead(self._context, seconds) as waiting:
            return _have_moved(waiting.parts(positions, 1, watch.has_moved))

    def release_unused(self) -> None:
        for partitions, watch in self._watches.copy().items():
            if watch.used_at < time.monotonic() - _LINGER_S:
                self._watches.pop(partitions, None)
                watch.listener.close()
