"""Where a reader goes on in a corrected topic; see `history/continuation.py`."""

import functools
import logging
from collections.abc import Callable, Mapping

from jjq.errors import OffsetOutOfRange
from jjq.history.continuation import TranslatedPosition
from jjq.model import TopicRow

_log = logging.getLogger("jjq.topic")


def translate(row: TopicRow, old_topic: TopicRow | str | None, partition: int, offset: int) -> TranslatedPosition:
    """Maps an offset from before one or more corrections to its position in the corrected topic `row`.

    `old_topic` is the row or ID of the topic that the offset came from. If the caller does not know that, it passes
    None, and the offset is taken to be from `row` itself or from a topic whose offsets `row` has kept.
    """
    old_id = old_topic.id if isinstance(old_topic, TopicRow) else old_topic
    continuation = row.continuation
    if continuation is None or old_id == row.id:
        return TranslatedPosition(offset, is_exact=True, is_past_removals=True, end=offset)
    if isinstance(old_topic, TopicRow):
        return continuation.translate(old_id, partition, offset, old_topic.continuation)
    return continuation.translate(old_id, partition, offset)


def resume_at(row: TopicRow, topic_id: TopicRow | str | None, partition: int, offset: int) -> int:
    """Returns the offset in the corrected topic `row` at which a reader continues. Warns if records may repeat.

    `topic_id` is the ID or row of the topic that `offset` came from, or None if that is unknown.
    """
    translation = translate(row, topic_id, partition, offset)
    if translation.is_exact:
        return translation.offset
    if topic_id is None:
        _warn_once(row.id, row.name)
    else:
        message = (
            "a reader of partition %d of topic %r was behind rows that a correction removed, so records may repeat"
        )
        _log.warning(message, partition, row.name)
    return translation.offset


def check_range(row: TopicRow, partition: int, start: int | None, end: int, current_end: Callable[[int], int]) -> None:
    """Raises OffsetOutOfRange if a correction or replacement has moved records out of the range `[start, end)`.

    The range is known to predate that change only if `start` or `end` is below the new topic's first offset. `start` is
    None unless the user gave an offset. `current_end` returns a partition's current end offset.
    """
    continuation = row.continuation
    if continuation is None or partition >= len(continuation.lowest):
        return
    if end <= max(start or 0, continuation.lowest[partition]):
        return
    first_offset = continuation.starts[partition]
    is_outdated = end < first_offset or (start is not None and start < first_offset)
    has_lost_records = end <= first_offset or end < continuation.highest_floors[partition]
    if is_outdated and has_lost_records and end < current_end(partition):
        raise _moved_range_error(row, partition, first_offset, end)


def check_end_offsets(row: TopicRow, end_offsets: Mapping[int, int]) -> None:
    """Refuses end offsets that were taken from a replaced topic, for a read without start offsets.

    A replacement's offsets begin where the replaced topic ended. If the replacement came with records, it never ended
    at its start offsets in all partitions, so such `end_offsets` raise OffsetOutOfRange. A read of only some partitions
    gets a warning instead, because those partitions may really have been empty.
    """
    continuation = row.continuation
    if continuation is None or not continuation.lowest or row.tenure.written <= sum(continuation.starts):
        return
    first_offsets = dict(enumerate(continuation.starts))
    if any(end > first_offsets.get(partition, 0) for partition, end in end_offsets.items()):
        return
    for partition, lowest_offset in enumerate(continuation.lowest):
        if end_offsets.get(partition, 0) > lowest_offset:
            error = _moved_range_error(row, partition, first_offsets[partition], end_offsets[partition])
            if first_offsets.keys() <= end_offsets.keys():
                raise error
            _log.warning("%s", error.message)
            return


def _moved_range_error(row: TopicRow, partition: int, first_offset: int, end: int) -> OffsetOutOfRange:
    return OffsetOutOfRange(
        f"partition {partition} of topic {row.name!r} was corrected or replaced, and now starts at offset {first_offset}, "
        f"so the range up to offset {end} no longer has its records; read without an end, or read a version that "
        f"`jjq topic versions {row.name}` lists"
    )


@functools.lru_cache(maxsize=4096)
def _warn_once(topic_id: str, name: str) -> None:
    """Warns that records may repeat. The cache limits this to once for each topic ID."""
    _log.warning(
        "a read of topic %r starts before rows that a correction removed; if its offset is from before that "
        "correction, records may repeat",
        name,
    )
