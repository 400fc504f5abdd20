"""Decides which segments a topic's retention settings no longer keep."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from jjq.config import TopicConfig
from jjq.model import Segment
from jjq.storage.reader import LOST


def expired(
    segments: Sequence[Segment],
    active_bytes: int | None,
    config: TopicConfig,
    now: int,
    closed_early: Collection[int] = (),
) -> list[Segment]:
    """Returns the oldest closed segments of a partition that exceed a retention limit.

    As in Kafka, at least `retention_bytes` remain. The active segment never expires, but counts towards the byte and
    segment limits. `active_bytes` is None if it has no records. The query `expired_prefixes` has the same rules,
    except for `closed_early`: the end offsets of segments that count as one with their successors.
    """
    size = (active_bytes or 0) + sum(each.length for each in segments)
    counts = list(_counted(segments, closed_early, config))
    if counts and active_bytes is None:
        counts[-1] = segments[-1].kind != LOST  # it has no successor yet
    count = (active_bytes is not None) + sum(counts)
    for index, oldest in enumerate(segments):
        size -= oldest.length
        if not (
            (config.retention_us is not None and oldest.appended_at < now - config.retention_us)
            or (config.retention_bytes is not None and size >= config.retention_bytes)
            or (config.retention_segments is not None and count > config.retention_segments)
            or oldest.kind == LOST  # as after a repair, the partition must not start with a lost range
        ):
            return list(segments[:index])
        count -= counts[index]
    return list(segments)


def _counted(segments: Sequence[Segment], closed_early: Collection[int], config: TopicConfig) -> Iterator[bool]:
    """Whether each segment counts. Pieces do once they add up to a full one, so frequent changes cannot stop expiry."""
    first, size = None, 0
    for segment in segments:
        first, size = first or segment, size + segment.length
        is_piece = (
            segment.end in closed_early
            and size < config.segment_bytes
            and (config.segment_rows is None or segment.end - first.base < config.segment_rows)
            and segment.appended_at - first.appended_at < config.roll_age_us
        )
        yield not is_piece and segment.kind != LOST
        if not is_piece:
            first, size = None, 0
