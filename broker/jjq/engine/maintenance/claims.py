"""Waits for maintenance, on behalf of other operations that rewrite segments."""

import contextlib
import time
from collections.abc import Iterable, Iterator

from jjq.model import TopicRow
from jjq.storage.context import Context
from jjq.storage.coordinator import RETRY_S, Duty, wait_for_lock


def partition_name(topic_id: str, partition: int) -> str:
    return f"{topic_id} {partition}"


@contextlib.contextmanager
def claim_topic(context: Context, topic: TopicRow, wait_s: float) -> Iterator[bool]:
    """Locks a topic against merges and other callers of this function. Yields False after a timeout of `wait_s`.

    In a shared store, segments are still sealed and expired. The caller must plan again if one of its inputs is gone.
    """
    coordinator = context.coordinator
    deadline = time.monotonic() + wait_s
    with contextlib.ExitStack() as locks:
        if not coordinator.shares_maintenance:
            yield locks.enter_context(wait_for_lock(coordinator.maintenance_lock, wait_s))
            return
        unclaimed_partitions = {partition_name(topic.id, partition) for partition in range(topic.partitions)}
        # Without this claim, two callers could each hold some of the partitions.
        if locks.enter_context(wait_for_lock(lambda: coordinator.claim("rewrite", [topic.id]), wait_s)):
            while True:
                unclaimed_partitions -= locks.enter_context(coordinator.claim("merge", unclaimed_partitions))
                if not unclaimed_partitions or time.monotonic() >= deadline:
                    break
                time.sleep(RETRY_S)
        yield not unclaimed_partitions


def await_release(context: Context, duty: Duty, names: Iterable[str], wait_s: float) -> bool:
    """Waits until the work that has claimed these names has ended. Returns False after a timeout of `wait_s`."""
    deadline = time.monotonic() + wait_s
    busy_names = set(names)
    while True:
        with context.coordinator.claim(duty, busy_names) as free_names:
            busy_names = busy_names - free_names
        if not busy_names or time.monotonic() >= deadline:
            return not busy_names
        time.sleep(RETRY_S)
