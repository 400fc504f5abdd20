"""Where a reader goes on in a corrected topic; see `history/continuation.py`."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable

from jjq.errors import OffsetOutOfRange
from jjq.history.continuation import Moved
from jjq.model import TopicRow

_log = logging.getLogger("jjq.topic")


def translate(row: TopicRow, old: TopicRow | str | None, partition: int, offset: int) -> Moved:
    """Finds a position of a topic that `row` continues, given as its row or ID.

    None stands for any topic whose offsets `row` keeps, including itself.
    """
    old_id = old.id if isinstance(old, TopicRow) else old
    found = row.swap.continuation
    if found is None or old_id == row.id:
        return Moved(offset, True, True, offset)
    return found.translate(old_id, partition, offset, old.swap.continuation if isinstance(old, TopicRow) else "unknown")


def resume_at(row: TopicRow, topic_id: TopicRow | str | None, partition: int, offset: int) -> int:
    """Returns the offset of `translate`, and warns if records may repeat."""
    moved, is_exact, *_ = translate(row, topic_id, partition, offset)
    if not is_exact and topic_id is None:
        _warn_once(row.id, row.name, partition)
    elif not is_exact:
        message = (
            "a reader of partition %d of topic %r was behind rows that a correction removed, so records may repeat"
        )
        _log.warning(message, partition, row.name)
    return moved


def check_range(row: TopicRow, partition: int, start: int | None, end: int, current_end: Callable[[int], int]) -> None:
    """Raises OffsetOutOfRange if a range is from before a correction or replacement that moved records out of it.

    Only an offset below the topic's first one shows that. `start` is None unless it was given as an offset.
    """
    found = row.swap.continuation
    if found is None or partition >= len(found.lowest) or end <= max(start or 0, found.lowest[partition]):
        return
    first = found.starts[partition]
    is_outdated = end < first or (start is not None and start < first)
    has_lost_records = end <= first or end < found.highest_floors[partition]
    if is_outdated and has_lost_records and end < current_end(partition):
        raise OffsetOutOfRange(
            f"partition {partition} of topic {row.name!r} was corrected or replaced, and now starts at offset {first}, "
            f"so the range up to offset {end} no longer has its records; read without an end, or read a version that "
            f"`jjq topic versions {row.name}` lists"
        )


@functools.lru_cache(maxsize=4096)
def _warn_once(topic_id: str, name: str, partition: int) -> None:
    _log.warning(
        "a read of partition %d of topic %r starts before rows that a correction removed; if its offset is from before "
        "that correction, records may repeat",
        partition,
        name,
    )
