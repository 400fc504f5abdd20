"""Plans which closed segments to rewrite together. This module does no I/O.

Each rolled stream file is sealed once. Small sealed neighbours of one tier are then merged, at least eight at a time
unless the result reaches half the segment size. A record is therefore rewritten about once for each eightfold growth
in the number of files. The query `segments_to_compact` has the same rules.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from jjq.config import TopicConfig
from jjq.format.codec import NO_TS
from jjq.model import Segment
from jjq.storage.upkeep import FAN_IN, merge_period_us

MAX_INPUTS = 512  # limits the swap transaction, which blocks other catalog writers
_SMALL_ROLLED_BYTES = 1 << 20  # a larger segment leaves the database without waiting for a merge


@dataclass(frozen=True, slots=True)
class Run:
    """Adjacent segments of one schema version to rewrite together. Rolled files may take several steps.

    `level` is the level of the output. `prefix_max_ts` is the partition's maximum timestamp before the inputs.
    """

    inputs: tuple[Segment, ...]
    level: int
    prefix_max_ts: int

    @property
    def bytes(self) -> int:
        return sum(each.length for each in self.inputs)

    @property
    def is_merge(self) -> bool:
        return any(each.kind == "arrow" for each in self.inputs)


def plan_with_sizes(
    segments: Sequence[Segment], sizes: Sequence[int], config: TopicConfig, skip: frozenset[str], *, fewest_files: bool
) -> list[Run]:
    """Plans a partition as if its segments had these sizes, such as those before compression."""
    originals = {segment.uuid: segment for segment in segments}
    resized = [
        segment if size == segment.length else replace(segment, length=size)
        for segment, size in zip(segments, sizes, strict=True)
    ]
    return [
        replace(run, inputs=tuple(originals[segment.uuid] for segment in run.inputs))
        for run in plan_partition(resized, config, skip, fewest_files=fewest_files)
    ]


def plan_alone(segments: Sequence[Segment], chosen: Sequence[Segment]) -> list[Run]:
    """Plans a rewrite of each chosen segment by itself."""
    by_end = {segment.end: segment for segment in segments}
    return [Run((segment,), segment.level, _before(by_end.get(segment.base), segment)) for segment in chosen]


def plan_partition(
    segments: Sequence[Segment], config: TopicConfig, skip: frozenset[str], *, fewest_files: bool
) -> list[Run]:
    """Plans each period separately, because a segment expires only with its last record."""
    planner = plan_fewest_files if fewest_files else plan
    by_end = {segment.end: segment for segment in segments}
    return [
        replace(run, prefix_max_ts=_before(by_end.get(run.inputs[0].base), run.inputs[0]))
        for own, ended in _periods(segments, config)
        for run in planner(own, config.segment_bytes, skip, ended=ended)
    ]


def _periods(segments: Sequence[Segment], config: TopicConfig) -> Iterator[tuple[Sequence[Segment], bool]]:
    """Yields the segments of each period, and whether the partition has moved on to another period."""
    if (length := merge_period_us(config)) is None:
        yield segments, False
        return
    for period, group in itertools.groupby(segments, lambda segment: segment.appended_at // length):
        own = list(group)
        ended = period != segments[-1].appended_at // length
        if config.timestamps == "producer" or own[0].min_ts < period * length:
            yield [own.pop(0)], ended  # it may have begun in an earlier period
        yield own, ended


def plan(
    segments: Sequence[Segment], segment_bytes: int, skip: frozenset[str] = frozenset(), *, ended: bool = False
) -> list[Run]:
    """Returns the next runs to rewrite, in order. Plan again after them.

    Segments whose IDs are in `skip` are left alone. `ended` means that no more will join, so even two are merged.
    """
    rolled: list[Sequence[Segment]] = []
    merges: list[Sequence[Segment]] = []

    def category(segment: Segment) -> tuple[str | None, int]:
        is_full = segment.kind == "arrow" and segment.length >= segment_bytes // 2
        return None if is_full or segment.uuid in skip else segment.kind, segment.schema_version

    for (kind, _), group in itertools.groupby(segments, category):
        stretch = list(group)
        if kind == "arrows":  # their sealed size is unknown, so `SegmentWriter.write` decides where to stop
            rolled += [stretch[start : start + MAX_INPUTS] for start in range(0, len(stretch), MAX_INPUTS)]
        elif kind == "arrow":
            for tier in [stretch] if ended else _tiers(stretch):
                merges += [
                    inputs
                    for inputs, size in _fill(tier, segment_bytes)
                    if len(inputs) >= (2 if ended or size >= segment_bytes // 2 else FAN_IN)
                ]
    by_end = {segment.end: segment for segment in segments}
    # Sealing comes first, so that a rolled file does not divide the neighbours that it can then be merged with.
    return [
        Run(tuple(inputs), 0 if rolled else _level(inputs), _before(by_end.get(inputs[0].base), inputs[0]))
        for inputs in rolled or merges
    ]


def plan_fewest_files(
    segments: Sequence[Segment], segment_bytes: int, skip: frozenset[str], *, ended: bool = False
) -> list[Run]:
    """Like `plan`, but merges small rolled segments directly with their small sealed neighbours where there are enough.

    Every committed file closes the active segment, so a mix of files and pushes leaves many tiny rolled ones.
    """
    originals = {each.uuid: each for each in segments}
    as_sealed = [replace(each, kind="arrow") if each.kind == "arrows" else each for each in segments]
    merges = [
        replace(run, inputs=tuple(originals[each.uuid] for each in run.inputs))
        for run in plan(as_sealed, segment_bytes, skip, ended=ended)
    ]
    mixed = [
        run
        for run in merges
        if len({each.kind for each in run.inputs}) > 1
        and all(each.kind == "arrow" or each.length < _SMALL_ROLLED_BYTES for each in run.inputs)
    ]
    skip = skip.union(each.uuid for run in mixed for each in run.inputs)
    return mixed + plan(segments, segment_bytes, skip, ended=ended)


def _tiers(stretch: Sequence[Segment]) -> list[list[Segment]]:
    """Groups files by the highest level among themselves and the later ones.

    A file that precedes a higher level can gain no more neighbours of its own level, so it joins the higher one.
    """
    tiers: list[list[Segment]] = []
    for segment in reversed(stretch):
        if not tiers or segment.level > tiers[-1][0].level:
            tiers.append([])
        tiers[-1].append(segment)
    return [tier[::-1] for tier in reversed(tiers)]


def _fill(tier: Sequence[Segment], segment_bytes: int) -> Iterator[tuple[list[Segment], int]]:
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


def _level(inputs: Sequence[Segment]) -> int:
    """A file that only absorbs lower levels keeps its own."""
    *_, second, highest = sorted(segment.level for segment in inputs)
    return max(highest, second + 1)


def _before(previous: Segment | None, segment: Segment) -> int:
    """Returns the maximum timestamp before a segment.

    For the oldest segment, this is known only if it exceeds the segment's own. Otherwise it does not matter.
    """
    if previous is not None:
        return previous.prefix_max_ts
    return segment.prefix_max_ts if segment.prefix_max_ts > segment.max_ts else NO_TS
