"""Decides which segments a topic's retention settings no longer keep."""

import bisect
import itertools
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from jjq.config import TopicConfig
from jjq.model import Segment
from jjq.storage.reader import LOST


class Weight(NamedTuple):
    """How the segment that a correction left at `[base, end)` counts towards the segment and byte limits."""

    base: int
    end: int
    segments: int | None  # None for the usual rule
    extra_bytes: int  # added to its length


class Weighting(NamedTuple):
    """The exceptions to counting each segment of a partition once, with its length."""

    closed_early: Collection[int] = ()  # the end offsets of segments that count as one with their successors
    weights: Sequence[Weight] = ()  # in order


_UNWEIGHTED = Weighting()


def find_expired(
    segments: Sequence[Segment],
    active_bytes: int | None,
    config: TopicConfig,
    now: int,
    weighting: Weighting = _UNWEIGHTED,
) -> list[Segment]:
    """Returns the oldest closed segments of a partition that exceed a retention limit.

    As in Kafka, at least `retention_bytes` remain. The active segment never expires, but counts towards the byte and
    segment limits. `active_bytes` is None if it has no records. The query `expired_prefixes` has the same rules,
    except for the `weighting`.
    """
    weights = list(_weigh_segments(segments, weighting, config))
    counts = [count or 0 for count, _ in weights]
    sizes = [size for _, size in weights]
    if weights and active_bytes is None and weights[-1][0] is None:
        counts[-1] = 1  # the last segment closed early, and has no successor to be counted with
    count = (active_bytes is not None) + sum(counts)
    size = (active_bytes or 0) + sum(sizes)
    for index, segment in enumerate(segments):
        size -= sizes[index]
        if not (
            (config.retention_us is not None and segment.appended_at < now - config.retention_us)
            or (config.retention_bytes is not None and size >= config.retention_bytes)
            or (config.retention_segments is not None and count > config.retention_segments)
            or segment.kind == LOST  # as after a repair, the partition must not start with a lost range
        ):
            return list(segments[:index])
        count -= counts[index]
    return list(segments)


def _weigh_segments(
    segments: Sequence[Segment], weighting: Weighting, config: TopicConfig
) -> Iterator[tuple[int | None, int]]:
    """Yields how much each segment counts towards the retention limits, as (number of segments, bytes).

    The number is None for a segment that was closed before it was full. Consecutive such segments count as one once
    they add up to a full segment, so that frequent early closing cannot stop expiry.
    """
    first_segment = None
    rows = 0
    size = 0
    end_offsets = [weight.end for weight in weighting.weights]
    for segment in segments:
        # Compaction may have merged several weighted segments, also with others.
        weights = weighting.weights[
            bisect.bisect_right(end_offsets, segment.base) : bisect.bisect_right(end_offsets, segment.end)
        ]
        length = max(0, segment.length + sum(weight.extra_bytes for weight in weights))
        weighted_rows = sum(w.end - max(w.base, segment.base) for w in weights if w.segments is not None)
        if weighted_rows == segment.rows:
            yield weights[-1].segments or int(any(weight.segments for weight in weights)), length
            continue
        first_segment = first_segment or segment
        rows = rows + segment.rows
        size = size + segment.length
        is_partial = (
            segment.end in weighting.closed_early
            and size < config.roll_bytes
            and (config.segment_rows is None or rows < config.segment_rows)
            and segment.appended_at - first_segment.appended_at < config.roll_age_us
        )
        yield 0 if segment.kind == LOST else None if is_partial else 1, length
        if not is_partial:
            first_segment = None
            rows = 0
            size = 0


def inherit_weighting(
    old_segments: Sequence[Segment],
    weighting: Weighting,
    new_segments: Sequence[Segment],
    config: TopicConfig,
    added_rows: int,
) -> Weighting:
    """Returns retention weights for a corrected partition, so that the correction makes no record expire sooner.

    Each new segment inherits the segment count and bytes of the old segments that it replaces. Only a net gain of rows
    counts as appended bytes. `added_rows` is the net gain of the entire topic.
    """
    old_weights = list(_weigh_segments(old_segments, weighting, config))
    counts = [0] * len(new_segments)
    sizes = [0] * len(new_segments)
    partial_indexes = set()
    last_counted = max((index for index, (count, _) in enumerate(old_weights) if count), default=-1)
    for index, (heir, (count, size)) in enumerate(
        zip(_find_heirs(old_segments, new_segments), old_weights, strict=True)
    ):
        if heir >= 0:
            counts[heir] += count or 0
            sizes[heir] += size
            if count is None and index > last_counted:
                partial_indexes.add(heir)  # later appends complete it
    rows = sum(segment.rows for segment in new_segments)
    growth = max(0, min(added_rows, rows - sum(segment.rows for segment in old_segments)))
    sizes[-1] += sum(segment.length for segment in new_segments) * growth // rows
    weights = []
    for index, (segment, count, size) in enumerate(zip(new_segments, counts, sizes, strict=True)):
        has_default_count = not config.retention_segments or count == 1 or (not count and index in partial_indexes)
        extra_bytes = size - segment.length if config.retention_bytes else 0
        if extra_bytes or not has_default_count:
            weights.append(Weight(segment.base, segment.end, None if has_default_count else count, extra_bytes))
    return Weighting({segment.end for segment, count in zip(new_segments, counts, strict=True) if not count}, weights)


def _find_heirs(old_segments: Sequence[Segment], new_segments: Sequence[Segment]) -> Iterator[int]:
    """Yields, for each old segment, the index of the new segment that inherits its retention weight.

    The heir is the old segment's copy, recognised by its append time. Without a copy, it is the preceding new segment,
    or -1 if there is none. In doubt an earlier segment is chosen, because that can only delay an expiry.
    """
    new_times = list(itertools.accumulate((segment.appended_at for segment in new_segments), max))
    old_times = list(itertools.accumulate((segment.appended_at for segment in reversed(old_segments)), min))[::-1]
    for time, group in itertools.groupby(old_times):  # the files of one commit have the same time
        count = len(list(group))
        first_copy = bisect.bisect_left(new_times, time)
        copies = min(count, bisect.bisect_right(new_times, time) - first_copy)
        yield from [first_copy - 1] * (count - copies)
        yield from range(first_copy, first_copy + copies)
