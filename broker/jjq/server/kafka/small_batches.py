"""Notices when small batches keep the broker busy, and reports that in its log and in the store's statistics."""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Collection

from jjq.server.operations.internals import report_small_batches
from jjq.store import Store

SMALL_BYTES = 2 << 10
_WINDOW_S = 10.0
_MIN_WAITING = 20  # small batches in progress, on average. CPU time would miss a slow disk or a fraction of a core
_MIN_PER_S = 200
_LOG_EVERY_S = 3600.0
_MAX_TOPICS = 5


class SmallBatchMonitor:
    """Counts small batches by topic in windows of time. Used from the event loop."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._logged_at = -math.inf
        self._begin_window()

    def _begin_window(self) -> None:
        self._counts, self._window_start, self._waited_s = Counter[str](), time.monotonic(), 0.0

    def count(self, topics: Collection[str], waited_s: float) -> None:
        """Count small batches, and report their topics at the end of a busy window.

        `topics` has the topic name of each small batch in one write, which took `waited_s` seconds.
        """
        self._waited_s += waited_s * len(topics)
        self._counts.update(topics)
        if (seconds := time.monotonic() - self._window_start) < _WINDOW_S:
            return
        is_busy = self._counts.total() > _MIN_PER_S * seconds and self._waited_s >= _MIN_WAITING * seconds
        if is_busy:
            rates = {name: math.ceil(count / seconds) for name, count in self._counts.most_common(_MAX_TOPICS)}
            asyncio.get_running_loop().run_in_executor(None, report_small_batches, self._store, rates)
            if self._window_start - self._logged_at >= _LOG_EVERY_S:
                self._logged_at = self._window_start
                message = "small batches keep the broker busy; raise linger.ms in the Kafka producers of these topics"
                logging.getLogger("jjq.server.kafka").warning(message, extra={"fields": {"small_batches_per_s": rates}})
        self._begin_window()
