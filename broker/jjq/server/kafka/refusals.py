"""Logs and counts what the broker refuses. Clients often drop such errors, or cannot be told the reason."""

import logging
import threading
import time
from collections.abc import Hashable

from jjq.server.counters import RequestCounters
from jjq.server.kafka.codes import Code, KafkaError
from jjq.wire import shorten_message

log = logging.getLogger("jjq.server.kafka")

_INTERVAL_S = 10.0
_MAX_LINES = 100  # in one interval
_MAX_SERIES = 1000
_RETRIABLE_CODES = (Code.KAFKA_STORAGE_ERROR, Code.REQUEST_TIMED_OUT, Code.UNKNOWN_TOPIC_OR_PARTITION)


class RefusalLog:
    """Counts refusals, and logs them at a limited rate. Thread-safe."""

    def __init__(self, requests: RequestCounters) -> None:
        self._requests = requests
        self._mutex = threading.Lock()
        self._logged_subjects: set[Hashable] = set()
        self._logged_since = float("-inf")

    def warn(self, subject: Hashable, message: str, **fields: object) -> None:
        """Log a warning, unless this interval already has one about the subject."""
        with self._mutex:
            if (now := time.monotonic()) - self._logged_since >= _INTERVAL_S:
                self._logged_subjects = set()
                self._logged_since = now
            if subject in self._logged_subjects or len(self._logged_subjects) >= _MAX_LINES:
                return
            self._logged_subjects.add(subject)
        log.warning("%s", shorten_message(message), extra={"fields": fields})

    def record_refused_batch(self, topic: str, partition: int, host: str, error: KafkaError, *, exists: bool) -> None:
        """Count and log a refused batch. `exists` tells whether its topic exists.

        Clients can invent any number of missing topics, so beyond _MAX_SERIES counters these share an empty name.
        """
        code = error.code.name.lower()
        retriable = str(error.code in _RETRIABLE_CODES).lower()
        with self._requests.mutex:
            refusal_counts = self._requests.refused_batches
            key = (topic, code, retriable)
            if not exists and key not in refusal_counts and len(refusal_counts) >= _MAX_SERIES:
                key = "", code, retriable
            refusal_counts[key] += 1
            total = refusal_counts[key]
        message = f"refused a batch for topic {topic!r}: {error}"
        self.warn(key, message, topic=topic, partition=partition, client=host, code=code, total=total)
