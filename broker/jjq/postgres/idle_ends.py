"""The offsets of the partitions at whose ends readers wait. One statement checks them for all those readers."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass

from jjq.model import PartitionOffsets
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.notifications import Notifications
from jjq.postgres.tails import array
from jjq.storage.contracts import OffsetRange

_UNUSED_S = 10.0  # a partition is no longer checked after this long without a reader
_PATIENCE_S = 1.0  # a reader waits this long for another's statement, and then sends its own


@dataclass(slots=True)
class _Known:
    offsets: PartitionOffsets
    checked_at: float  # when the statement began
    used_at: float


class IdleEnds:
    """Thread-safe. Times are those of `time.monotonic`."""

    def __init__(self, driver: PostgresDriver, notifications: Notifications) -> None:
        self._driver, self._notifications = driver, notifications
        self.after_fork()

    def after_fork(self) -> None:
        self._checking = threading.Lock()
        self._known: dict[tuple[str, int], _Known] = {}
        self._pruned_at = time.monotonic()

    def note(self, ends: Sequence[tuple[str, PartitionOffsets]], checked_at: float) -> None:
        """Remembers what a reader's own statement has found."""
        if checked_at > self._pruned_at + _UNUSED_S:
            self._prune(checked_at)
        for topic_id, offsets in ends:
            self._known[topic_id, offsets.partition] = _Known(offsets, checked_at, checked_at)

    def _prune(self, now: float) -> None:
        self._known = {key: each for key, each in self._known.copy().items() if each.used_at > now - _UNUSED_S}
        self._pruned_at = now

    def unchanged(self, ranges: Sequence[tuple[str, OffsetRange]], since: float) -> list[PartitionOffsets] | None:
        """The offsets as of a time after `since`, if every range starts at the end of its partition."""
        since = max(since, time.monotonic() - self._notifications.poll_s)  # in case a notification was lost
        found = self._at_ends(ranges)
        if _older(found, since) and self._checking.acquire(timeout=_PATIENCE_S):
            try:
                if _older(self._at_ends(ranges), since):
                    self._check_all()
            finally:
                self._checking.release()
            found = self._at_ends(ranges)
        return None if found is None or _older(found, since) else [each.offsets for each in found]

    def _at_ends(self, ranges: Sequence[tuple[str, OffsetRange]]) -> list[_Known] | None:
        found, now = [], time.monotonic()
        for topic_id, each in ranges:
            known = self._known.get((topic_id, each.partition))
            if known is None or known.offsets.end != each.start:
                return None
            if known.checked_at <= self._notifications.announced_at(topic_id):
                return None
            known.used_at = now
            found.append(known)
        return found

    def _check_all(self) -> None:
        self._prune(began := time.monotonic())
        before = self._known.copy()
        topic_ids, partitions = (array([key[index] for key in before]) for index in (0, 1))
        for topic_id, *row in self._driver.rows("partition_ends", topic_ids=topic_ids, partitions=partitions):
            self._known[topic_id, row[0]] = _Known(
                PartitionOffsets(*row), began, before.pop((topic_id, row[0])).used_at
            )
        for key in before:  # its topic was deleted
            self._known.pop(key, None)


def _older(found: list[_Known] | None, since: float) -> bool:
    return any(each.checked_at < since for each in found or ())
