"""Waits until partitions grow, for callers that read the records elsewhere, such as Spark's driver."""

import time
from collections.abc import Sequence

from jjq.engine.read import PartitionRead, PartitionRequest, WaitingRead
from jjq.engine.topic_log import open_topic
from jjq.model import check_name_is_current
from jjq.storage.context import Context

_LINGER_S = 10.0

type _Partitions = tuple[tuple[str, int], ...]


class _PartitionWatch:
    """The handles of some partitions, and a listener that keeps them in the tail cache."""

    def __init__(self, context: Context, partitions: _Partitions) -> None:
        self._context = context
        self.used_at = time.monotonic()
        self.topics = {topic_id: open_topic(context, context.topic_row(topic_id)) for topic_id in dict(partitions)}
        for topic_id, partition in partitions:
            check_name_is_current(topic_id, self.topics[topic_id].row.name)
            if not 0 <= partition < self.topics[topic_id].row.partitions:
                raise context.catalog.deleted_error(topic_id)
        self.listener = context.listen_to(lambda: partitions)

    def has_moved(self, reads: Sequence[PartitionRead]) -> bool:
        """Returns whether any end offset has moved.

        Raises TopicDeleted also for a replaced topic, whose offsets never move. A live read needs no such check.
        """
        for topic_id in {read.request.topic.id for read in reads if not read.is_live}:
            row = self._context.topic_row(topic_id)
            check_name_is_current(topic_id, row.name)
            self.topics[topic_id] = open_topic(self._context, row)
        return _have_moved(reads)


def _have_moved(reads: Sequence[PartitionRead]) -> bool:
    return any(read.offsets.end != read.request.offset for read in reads)


class AwaitedEndOffsets:
    """Waits for partitions to grow. Thread-safe.

    Callers repeat their waits, so the partitions stay in the tail cache for a while after each one.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._watches: dict[_Partitions, _PartitionWatch] = {}

    def wait(self, end_offsets: Sequence[tuple[str, int, int]], seconds: float) -> bool:
        """Waits up to `seconds` for any partition's end offset to change, and returns whether one has changed.

        Each entry of `end_offsets` is a topic ID, a partition and the end offset that the caller knows.
        """
        self.release_unused()
        partitions = tuple((topic_id, partition) for topic_id, partition, _ in end_offsets)
        watch = self._watches.get(partitions) or _PartitionWatch(self._context, partitions)
        watch = self._watches.setdefault(partitions, watch)
        watch.used_at = time.monotonic() + seconds
        watch.listener.arm()
        requests = [
            PartitionRequest(watch.topics[topic_id], partition, end, max_rows=0)
            for topic_id, partition, end in end_offsets
        ]
        with WaitingRead(self._context, seconds) as waiting_read:
            return _have_moved(waiting_read.read_partitions(requests, 1, watch.has_moved))

    def release_unused(self) -> None:
        for partitions, watch in self._watches.copy().items():
            if watch.used_at < time.monotonic() - _LINGER_S:
                self._watches.pop(partitions, None)
                watch.listener.close()
