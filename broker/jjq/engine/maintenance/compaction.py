"""Plans which closed segments to rewrite together. This module does no I/O.

Each rolled stream file is sealed once. Small sealed neighbours of one tier are then merged, at least eight at a time
unless the result reaches half the segment size. A record is therefore rewritten about once for each eightfold growth
in the number of files. The query `segments_to_compact` has the same rules.

Segments that a replaced topic shares are left alone, until more than 64 small neighbours have gathered. That query does
not know which are shared, so it may return a partition that needs nothing.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from jjq.config import TopicConfig
from jjq.format.codec import NO_TS
from jjq.model import Segment
from jjq.storage.upkeep import FAN_IN, merge_period_us

MAX_INPUTS = 512  # limits the swap transaction, which blocks other catalog writers
_MAX_UNMERGED = 64  # small neighbours, beyond which the shared ones are merged too
_SMALL_ROLLED_BYTES = 1 << 20  # a larger segment leaves the database without waiting for a merge


@dataclass(frozen=True, slots=True)
class SegmentRun:
    """Adjacent segments of one schema version to rewrite together. Rolled files may take several steps.

    `level` is the level of the output. `prefix_max_ts` is the partition's maximum timestamp before the inputs.
    """

    inputs: tuple[Segment, ...]
    level: int
    prefix_max_ts: int

    @property
    def bytes(self) -> int:
        return sum(segment.length for segment in self.inputs)

    @property
    def is_merge(self) -> bool:
        return any(segment.kind == "arrow" for segment in self.inputs)


def plan_with_sizes(
    segments: Sequence[Segment],
    sizes: Sequence[int],
    config: TopicConfig,
    skipped_ids: frozenset[str],
    *,
    fewest_files: bool,
    merges_all: bool = False,
    shared_ids: frozenset[str] = frozenset(),
) -> list[SegmentRun]:
    """Plans a partition as if its segments had these sizes, such as those before compression."""
    segments_by_id = {segment.uuid: segment for segment in segments}
    resized_segments = [
        segment if size == segment.length else replace(segment, length=size)
        for segment, size in zip(segments, sizes, strict=True)
    ]
    return [
        replace(run, inputs=tuple(segments_by_id[segment.uuid] for segment in run.inputs))
        for run in plan_partition(
            resized_segments,
            config,
            skipped_ids,
            fewest_files=fewest_files,
            merges_all=merges_all,
            shared_ids=shared_ids,
        )
    ]


def plan_alone(segments: Sequence[Segment], to_rewrite: Sequence[Segment]) -> list[SegmentRun]:
    """Plans a rewrite of each chosen segment by itself."""
    segments_by_end = {segment.end: segment for segment in segments}
    return [
        SegmentRun((segment,), segment.level, _max_ts_before(segments_by_end.get(segment.base), segment))
        for segment in to_rewrite
    ]


def plan_partition(
    segments: Sequence[Segment],
    config: TopicConfig,
    skipped_ids: frozenset[str],
    *,
    fewest_files: bool,
    merges_all: bool = False,
    shared_ids: frozenset[str] = frozenset(),
) -> list[SegmentRun]:
    """Plans a partition's rewrites, keeping the segments of different time periods apart.

    A segment expires only with its last record, so merging across periods would keep old records for too long. With
    `merges_all`, even two small neighbours are merged. The segments in `shared_ids` are merged only as a last resort.
    """
    planner = plan_fewest_files if fewest_files else plan

    def plan_period(period_segments: Sequence[Segment], has_ended: bool) -> list[SegmentRun]:
        runs = planner(period_segments, config.roll_bytes, skipped_ids | shared_ids, has_ended=has_ended)
        if runs or not shared_ids:
            return runs
        spared_ids = shared_ids - _find_crowded_ids(period_segments, config.roll_bytes)
        return planner(period_segments, config.roll_bytes, skipped_ids | spared_ids, has_ended=has_ended)

    segments_by_end = {segment.end: segment for segment in segments}
    return [
        replace(run, prefix_max_ts=_max_ts_before(segments_by_end.get(run.inputs[0].base), run.inputs[0]))
        for period_segments, has_ended in _group_by_period(segments, config)
        for run in plan_period(period_segments, has_ended or merges_all)
    ]


def _find_crowded_ids(segments: Sequence[Segment], segment_bytes: int) -> set[str]:
    """Returns the IDs of the segments in each series of more than `_MAX_UNMERGED` small neighbours."""
    crowded_ids = set[str]()
    for _, group in itertools.groupby(
        segments, lambda segment: (_is_full(segment, segment_bytes), segment.schema_version)
    ):
        neighbour_ids = [segment.uuid for segment in group]
        if len(neighbour_ids) > _MAX_UNMERGED:
            crowded_ids.update(neighbour_ids)
    return crowded_ids


def _is_full(segment: Segment, segment_bytes: int) -> bool:
    return segment.kind == "arrow" and segment.length >= segment_bytes // 2


def _group_by_period(segments: Sequence[Segment], config: TopicConfig) -> Iterator[tuple[Sequence[Segment], bool]]:
    """Yields the segments of each period, and whether the partition has moved on to another period."""
    if (period_us := merge_period_us(config)) is None:
        yield segments, False
        return
    for period, group in itertools.groupby(segments, lambda segment: segment.appended_at // period_us):
        period_segments = list(group)
        has_ended = period != segments[-1].appended_at // period_us
        if config.timestamps == "producer" or period_segments[0].min_ts < period * period_us:
            yield [period_segments.pop(0)], has_ended  # it may have begun in an earlier period
        yield period_segments, has_ended


def plan(
    segments: Sequence[Segment],
    segment_bytes: int,
    skipped_ids: frozenset[str] = frozenset(),
    *,
    has_ended: bool = False,
) -> list[SegmentRun]:
    """Returns the next runs of segments to rewrite, in order. The caller plans again after rewriting them.

    Rolled segments (kind "arrows") are sealed, and small sealed ones (kind "arrow") are merged. The segments in
    `skipped_ids` are left alone. `has_ended` means that no more segments will be added, so even two are merged.
    """
    seals: list[Sequence[Segment]] = []
    merges: list[Sequence[Segment]] = []

    def category(segment: Segment) -> tuple[str | None, int]:
        is_left_alone = _is_full(segment, segment_bytes) or segment.uuid in skipped_ids
        return None if is_left_alone else segment.kind, segment.schema_version

    for (kind, _), group in itertools.groupby(segments, category):
        neighbours = list(group)
        if kind == "arrows":  # their sealed size is unknown, so `SegmentWriter.write` decides where to stop
            seals += map(list, itertools.batched(neighbours, MAX_INPUTS, strict=False))
        elif kind == "arrow":
            for tier in [neighbours] if has_ended else _group_by_tier(neighbours):
                merges += [
                    inputs
                    for inputs, size in _group_by_size(tier, segment_bytes)
                    if len(inputs) >= (2 if has_ended or size >= segment_bytes // 2 else FAN_IN)
                ]
    segments_by_end = {segment.end: segment for segment in segments}
    # Sealing comes first, so that a rolled file does not divide the neighbours that it can then be merged with.
    return [
        SegmentRun(
            tuple(inputs),
            0 if seals else _merged_level(inputs),
            _max_ts_before(segments_by_end.get(inputs[0].base), inputs[0]),
        )
        for inputs in seals or merges
    ]


def plan_fewest_files(
    segments: Sequence[Segment], segment_bytes: int, skipped_ids: frozenset[str], *, has_ended: bool = False
) -> list[SegmentRun]:
    """Plans rewrites, and merges small rolled segments directly with small sealed neighbours if there are enough.

    Every committed file closes the active segment, so a mix of files and pushes leaves many tiny rolled ones.
    """
    segments_by_id = {segment.uuid: segment for segment in segments}
    as_sealed = [replace(segment, kind="arrow") if segment.kind == "arrows" else segment for segment in segments]
    merges = [
        replace(run, inputs=tuple(segments_by_id[segment.uuid] for segment in run.inputs))
        for run in plan(as_sealed, segment_bytes, skipped_ids, has_ended=has_ended)
    ]
    mixed_runs = [
        run
        for run in merges
        if len({segment.kind for segment in run.inputs}) > 1
        and all(segment.kind == "arrow" or segment.length < _SMALL_ROLLED_BYTES for segment in run.inputs)
    ]
    skipped_ids = skipped_ids.union(segment.uuid for run in mixed_runs for segment in run.inputs)
    return mixed_runs + plan(segments, segment_bytes, skipped_ids, has_ended=has_ended)


def _group_by_tier(neighbours: Sequence[Segment]) -> list[list[Segment]]:
    """Splits adjacent segments into tiers. A segment's tier is the highest level among itself and all later ones.

    A segment that precedes a higher level can gain no more neighbours of its own level, so it joins that higher tier.
    """
    tiers: list[list[Segment]] = []
    for segment in reversed(neighbours):
        if not tiers or segment.level > tiers[-1][0].level:
            tiers.append([])
        tiers[-1].append(segment)
    return [tier[::-1] for tier in reversed(tiers)]


def _group_by_size(tier: Sequence[Segment], segment_bytes: int) -> Iterator[tuple[list[Segment], int]]:
    """Divides files into groups that fit in one segment, and yields each with its size."""
    group: list[Segment] = []
    size = 0
    for segment in tier:
        if len(group) == MAX_INPUTS or size + segment.length > segment_bytes:
            yield group, size
            group = []
            size = 0
        group.append(segment)
        size += segment.length
    yield group, size


def _merged_level(inputs: Sequence[Segment]) -> int:
    """Returns the level of a merge's output. A file that only absorbs lower levels keeps its own."""
    *_, second_level, highest_level = sorted(segment.level for segment in inputs)
    return max(highest_level, second_level + 1)


def _max_ts_before(previous: Segment | None, segment: Segment) -> int:
    """Returns the maximum timestamp before a segment.

    For the oldest segment, this is known only if it exceeds the segment's own. Otherwise it does not matter.
    """
    if previous is not None:
        return previous.prefix_max_ts
    return segment.prefix_max_ts if segment.prefix_max_ts > segment.max_ts else NO_TS
