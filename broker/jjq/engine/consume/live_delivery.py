"""Live delivery: a broker's consumer at the end of a log takes the tail cache's batches as they are.

The batches after the consumer's positions are its output buffer. Taking them reads nothing and changes nothing, so a
reply may be lost. Anything unusual ends live delivery, and the consumer continues with an ordinary read.
"""

from jjq.api.consume.subscriber import Credit
from jjq.api.topic import Topic
from jjq.engine.consume.live import LiveRecords, live_records
from jjq.storage.tailing.tail_cache import Wait
from jjq.storage.tailing.tail_caches import TailCaches
from jjq.storage.tailing.waiting import WaitLoop
from jjq.system.notification import Listener


class _LiveDeliveryEnded(Exception):
    """The consumer needs an ordinary read."""


def take_live(tail_caches: TailCaches, topic: Topic, listener: Listener, credit: Credit) -> list[LiveRecords] | None:
    """Waits for batches after the consumer's positions, and returns them. Returns None if an ordinary read is needed.

    The caller has armed the listener and called `read_in_background`. An empty list means that nothing was pushed
    before the call. Raises StoreError.
    """
    row = topic.row
    positions = [(row, partition, offset, lineage) for partition, (offset, lineage) in enumerate(credit.positions)]
    if len(positions) != row.partitions:
        return None

    def attempt(wait: Wait) -> list[LiveRecords]:
        batches = []
        remaining_records = credit.max_records
        remaining_bytes = credit.max_bytes
        tails = tail_caches.find_unread(positions, wait, whole_topic=True)
        if listener.changes != credit.epoch or listener.is_closed or not listener.is_notified:
            raise _LiveDeliveryEnded
        for unread, (_, partition, offset, _) in zip(tails, positions, strict=True):
            # If the records exceed the limits, fall back to an ordinary read, which is fair to all partitions.
            if unread is None or (remaining_records := remaining_records - (unread.offsets.end - offset)) < 0:
                raise _LiveDeliveryEnded
            for batch in unread.batches:
                records = live_records(topic, partition, batch, None, shared=True)
                batches.append(
                    records if offset <= batch.base_offset else LiveRecords(records[offset - batch.base_offset :])
                )
                if (remaining_bytes := remaining_bytes - batches[-1].size) < 0:
                    raise _LiveDeliveryEnded
        return batches

    try:
        return WaitLoop(listener, credit.seconds).until(attempt, lambda: tail_caches.watch.poll_s, is_armed=True)
    except _LiveDeliveryEnded:
        return None
