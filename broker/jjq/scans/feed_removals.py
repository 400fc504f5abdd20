"""Warns the reader of a change feed of redactions, trims and retention, which change a table without any row in its feed.

Only topics without a key are concerned. A keyed one cannot be redacted or trimmed, and its feed fails after retention.
"""

import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from jjq.access.read_point import ReadPoint, last_redacted
from jjq.base.clock import format_iso
from jjq.errors import DamagedSegment
from jjq.model import PartitionOffsets
from jjq.scans.history import emptied_at, initial_start_offsets
from jjq.scans.source import TableSource

_log = logging.getLogger("jjq.topic")


class PreviousRead(NamedTuple):
    """What is known about a reader's previous read, besides its offsets."""

    time: int | None = None
    start_offset_sum: int | None = None
    redacted_at: int | None = None

    @classmethod
    def from_point(cls, point: ReadPoint) -> PreviousRead:
        return cls(start_offset_sum=point.removed, redacted_at=point.redacted_at)


class RemovalWatch:
    """Warns a stream once of each removal that it passes."""

    def __init__(self) -> None:
        self._previous_reads: dict[str, PreviousRead] = {}  # by topic ID

    def check(
        self, topic: TableSource, offsets: Mapping[int, PartitionOffsets], start_offsets: Mapping[int, int]
    ) -> None:
        """Checks a batch. `start_offsets` lacks the partitions in which it has no records."""
        last_read = self._previous_reads.get(topic.id)
        read_ends = {partition: start_offsets.get(partition, bounds.end) for partition, bounds in offsets.items()}
        if last_read is None and all(read_ends[partition] <= bounds.start for partition, bounds in offsets.items()):
            read_ends = {}  # the stream begins at the earliest records
        self._previous_reads[topic.id] = warn_of_removals(topic, list(offsets.values()), read_ends, last_read)


def warn_of_removals(
    topic: TableSource,
    offsets: Sequence[PartitionOffsets],
    start_offsets: Mapping[int, int],
    last_read: PreviousRead | None = None,
) -> PreviousRead:
    """Warns if records that a feed's reader has already read may have been redacted, trimmed or expired since.

    The reader continues at `start_offsets`, and `offsets` are the topic's current offsets. Returns the value to pass as
    `last_read` in the next call.
    """
    last_read = last_read or PreviousRead()
    redacted_at = last_redacted(topic.row)
    this_read = PreviousRead(start_offset_sum=sum(bounds.start for bounds in offsets), redacted_at=redacted_at)
    read_ends = {p: start for p, start in start_offsets.items() if start > emptied_at(topic.row, p)}
    if topic.key or not read_ends:
        return this_read

    def may_have_read_before(time: int) -> bool:
        if last_read.time is not None:
            return last_read.time <= time
        end_offsets = topic.past_state(time).ends
        return all(start <= end_offsets[partition] for partition, start in read_ends.items())

    with contextlib.suppress(DamagedSegment):  # the read reports any damage within its own range
        if last_read.redacted_at is not None:
            is_redacted = redacted_at > last_read.redacted_at
        else:
            is_redacted = redacted_at > 0 and may_have_read_before(redacted_at)
        if is_redacted:
            _log_redaction(topic)
        if last_read.start_offset_sum != this_read.start_offset_sum:
            read_partitions = [bounds for bounds in offsets if bounds.partition in read_ends]
            _warn_of_trim(topic, read_partitions, last_read, may_have_read_before)
    return this_read


def warn_of_later_removals(topic: TableSource, offsets: Sequence[PartitionOffsets], swapped_at: int) -> bool:
    """Warns if a topic that a feed enters at a swap has been redacted or trimmed since. Returns whether it has."""
    is_redacted = last_redacted(topic.row) > swapped_at
    if is_redacted:
        _log_redaction(topic)
    is_trimmed = sum(bounds.start for bounds in offsets) > sum(initial_start_offsets(topic.row))
    if is_trimmed:
        _log_trim(topic)
    return is_redacted or is_trimmed


def _warn_of_trim(
    topic: TableSource,
    offsets: Sequence[PartitionOffsets],
    last_read: PreviousRead,
    may_have_read_before: Callable[[int], bool],
) -> None:
    is_trimmed = any(bounds.start > emptied_at(topic.row, bounds.partition) for bounds in offsets)
    if not is_trimmed or topic.row.has_bases:
        return
    if last_read.start_offset_sum is None:
        removed_at = topic.past_state(topic._source.now_us()).removed_at
        if not removed_at or not may_have_read_before(removed_at):
            return
    _log_trim(topic)


def _log_redaction(topic: TableSource) -> None:
    _log.warning(
        "topic %r was redacted at %s, and its change feed has no rows for that; erase the same values in "
        "whatever was computed from the feed before then",
        topic.name,
        format_iso(last_redacted(topic.row)),
    )


def _log_trim(topic: TableSource) -> None:
    _log.warning(
        "the oldest records of topic %r were trimmed or have expired, and its change feed has no deletes for them; "
        "if you keep a replica, remove them there too",
        topic.name,
    )
