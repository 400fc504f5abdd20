"""Decides which segments a topic's retention settings no longer keep."""

from __future__ import annotations

from collections.abc import Sequence

from jjq.config import TopicConfig
from jjq.model import Segment
from jjq.storage.reader import LOST


def expired(segments: Sequence[Segment], active_bytes: int | None, config: TopicConfig, now: int) -> list[Segment]:
    """Returns the oldest closed segments of a partition that exceed a retention limit.

    As in Kafka, at least `retention_bytes` remain. The active segment never expires, but counts towards the byte and
    segment limits. `active_bytes` is None if it has no records. The query `expired_prefixes` has the same rules.
    """
    size = (active_bytes or 0) + sum(each.length for each in segments)
    count = (active_bytes is not None) + sum(each.kind != LOST for each in segments)
    for index, oldest in enumerate(segments):
        size -= oldest.length
        if not (
            (config.retention_us is not None and oldest.appended_at < now - config.retention_us)
            or (config.retention_bytes is not None and size >= config.retention_bytes)
            or (config.retention_segments is not None and count > config.retention_segments)
            or oldest.kind == LOST  # as after a repair, the partition must not start with a lost range
        ):
            return list(segments[:index])
        count -= oldest.kind != LOST
    return list(segments)
