"""Live delivery: a broker's consumer at the end of a log takes the followers' batches as they are.

The batches after the consumer's positions are its output buffer. Taking them reads nothing and changes nothing, so a
reply may be lost. Anything unusual ends live delivery, and the consumer continues with an ordinary read.
"""

from __future__ import annotations

import functools
import time

from jjq.api.consume.subscriber import Credit
from jjq.api.topic import Topic
from jjq.engine.consume.live import LiveRecords, live_records
from jjq.engine.read import is_readable
from jjq.storage.following.follower import Wait
from jjq.storage.following.followers import Followers
from jjq.system.notification import Listener


def take_live(followers: Followers, topic: Topic, listener: Listener, credit: Credit) -> list[LiveRecords] | None:
    """Waits for batches, and returns all that have queued. Returns None if live delivery has ended.

    The caller has armed the listener and called `read_in_background`.
    An empty list means that nothing was pushed before the call. Raises StoreError.
    """
    topic_id, wait = topic.id, Wait(time.monotonic())
    positions = [(topic_id, partition, place[0]) for partition, place in enumerate(credit.places)]
    while True:
        token, found, most, most_bytes = listener.token, [], credit.most, credit.most_bytes
        tails = followers.poll(positions, wait)
        if listener.changes != credit.epoch or listener.is_closed or not listener.is_notified:
            return None
        for tail, (offset, lineage) in zip(tails, credit.places, strict=True):
            if tail is None or tail.partitions != len(tails) or tail.offsets.lineage != lineage:
                return None
            if offset == tail.offsets.end:
                continue
            # An ordinary read shares the limits fairly among the partitions.
            if (most := most - (tail.offsets.end - offset)) < 0 or not is_readable(tail, topic, lineage):
                return None
            for batch in tail.after(offset) or ():
                records = live_records(topic, tail.offsets.partition, batch, None, shared=True)
                found.append(records if offset <= batch.base else LiveRecords(records[offset - batch.base :]))
                if (most_bytes := most_bytes - found[-1].size) < 0:
                    return None
        if found or wait.is_last:
            return found
        if (left := wait.began + credit.seconds - time.monotonic()) > 0:
            listener.wait(functools.partial(listener.woken, token), min(left, followers.watch.poll_s))
        if time.monotonic() >= wait.began + credit.seconds:
            wait = Wait(wait.began, True)
