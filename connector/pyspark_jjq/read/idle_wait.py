"""Throttling of an idle query: it pauses between polls and wakes when its topics receive records.

Spark polls a query's sources in turn, about every 10 ms, so one source's pause holds up the others. They may not be
jjq's. A source therefore infers their activity from the micro-batches that it did not cause.
"""

import math
import time
from collections.abc import Callable, Collection

from jjq import JjqError
from jjq.base.clock import monotonic
from pyspark_jjq.stores import TopicView, polled_store

FIRST_PAUSE_S = 0.01  # pauses start short and double, so that processAllAvailable returns soon after a micro-batch
LONGEST_PAUSE_S = 0.3
SPARK_PAUSE_S = 0.03  # a longer gap between two polls comes from a trigger or from other sources
_QUIET_SHARE = 100  # a pause is at most 1% of the time since another source had records
_POLL_SHARE = 10  # polls may take a tenth of the time


class IdleWait:
    """The pause between two polls that find nothing. Not thread-safe."""

    def __init__(self, path: str, clock: Callable[[], float] = monotonic) -> None:
        self._path = path
        self._clock = clock
        self._end_offsets: list[tuple[str, int, int]] = []
        self._empty_polls = 0  # since this source last had records
        self._pause_s = 0.0
        self._poll_cost_s = 0.0
        self._polled_at = -math.inf
        self._other_source_at = -math.inf  # when another source last caused a micro-batch

    def wait(self) -> None:
        """Wait until the pause is over or a watched partition grows."""
        now = self._clock()
        pause = min(self._pause_s, (now - self._other_source_at) / _QUIET_SHARE)
        gap = now - self._polled_at
        # A trigger or another source has already delayed this poll, so shorten or skip the pause.
        if gap > SPARK_PAUSE_S:
            if gap > SPARK_PAUSE_S + self._poll_cost_s * _POLL_SHARE:  # polls are already rare enough
                return
            pause -= gap
        if pause < FIRST_PAUSE_S:
            return
        if self._end_offsets:
            try:
                polled_store(self._path).await_records(self._end_offsets, pause)
                return
            except JjqError:  # the next poll reports a deleted topic or an unreachable broker
                pass
        time.sleep(min(pause, self._poll_cost_s * _POLL_SHARE))

    def watch(self, views: Collection[TopicView]) -> None:
        """Record the end offsets that a poll found."""
        self._end_offsets = [(view.id, p, bounds.end) for view in views for p, bounds in view.offsets.items()]

    def schedule(self, cost: float, *, wake_on_write: bool) -> None:
        """Schedule a pause after a poll that took `cost` seconds and produced no micro-batch.

        `wake_on_write` is false while records accumulate towards minOffsetsPerTrigger.
        """
        if not wake_on_write:
            self._end_offsets = []
        self._empty_polls += 1
        self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S) or FIRST_PAUSE_S
        self._polled_at = self._clock()
        self._poll_cost_s = cost

    def found_records(self) -> None:
        self._empty_polls = 0
        self._pause_s = 0.0

    def batch_started(self) -> None:
        """Record that a micro-batch has started, and whether another source must have caused it.

        The micro-batch directly after this source's records does not count, as it may only advance a watermark.
        """
        if self._empty_polls > 1:
            self._other_source_at = self._clock()
