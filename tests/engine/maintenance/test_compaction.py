"""Compaction planning: which segments are merged."""

import math
import random
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jjq.config import DAY_US, TopicConfig
from jjq.engine.maintenance.compaction import FAN_IN, MAX_INPUTS, SegmentRun, plan, plan_partition
from jjq.format.codec import NO_TS
from jjq.model import Segment
from jjq.storage.reader import LOST

FULL = 1000


def segment(base: int, length: int = 10, kind: str = "arrow", rows: int = 1, **more: int) -> Segment:
    values = {"min_ts": base, "max_ts": base, "prefix_max_ts": base, "appended_at": base, "level": 0} | more
    return Segment(f"{base:032x}", kind, base, base + rows, length, 0, 0, values.pop("version", 1), **values)


def bases(runs: list[SegmentRun]) -> list[list[int]]:
    return [[each.base for each in run.inputs] for run in runs]


def test_nothing_is_planned_when_there_is_no_work() -> None:
    assert plan([], FULL) == []
    assert plan([segment(0, FULL)], FULL) == []
    assert plan([segment(i) for i in range(FAN_IN - 1)], FULL) == []


def test_rolled_files_are_rewritten_regardless_of_count_and_size() -> None:
    (run,) = plan([segment(0, 5 * FULL, "arrows")], FULL)
    assert (run.level, run.prefix_max_ts) == (0, NO_TS)
    segments = [segment(0), segment(1, 900, "arrows"), segment(2, 900, "arrows"), segment(3)]
    assert bases(plan(segments, FULL)) == [[1, 2]]


def test_small_neighbours_wait_until_there_are_eight() -> None:
    (run,) = plan([segment(i) for i in range(FAN_IN)], FULL)
    assert len(run.inputs) == FAN_IN
    assert run.level == 1


def test_fewer_files_are_merged_if_they_reach_full_size() -> None:
    assert bases(plan([segment(0, 300), segment(1, 300)], FULL)) == [[0, 1]]
    assert plan([segment(0, 200), segment(1, 200)], FULL) == []


def test_a_run_ends_at_full_size() -> None:
    assert bases(plan([segment(i, 300) for i in range(8)], FULL)) == [[0, 1, 2], [3, 4, 5], [6, 7]]


def test_files_of_different_levels_versions_and_kinds_stay_apart() -> None:
    small = [segment(i) for i in range(7)]
    for other in (segment(7, version=2), segment(7, FULL), segment(7, kind=LOST)):
        assert plan([*small, other], FULL) == []
    assert plan([segment(-1, level=1), *small], FULL) == []
    assert len(plan([*small, segment(7)], FULL)) == 1


def test_skipped_files_are_excluded_from_runs() -> None:
    segments = [segment(i, kind="arrows") for i in range(3)]
    assert bases(plan(segments, FULL, frozenset([segments[1].uuid]))) == [[0], [2]]


def test_files_per_transaction_are_limited() -> None:
    runs = plan([segment(i, 1, "arrows") for i in range(MAX_INPUTS + 3)], FULL)
    assert [len(run.inputs) for run in runs] == [MAX_INPUTS, 3]


def test_the_highest_timestamp_before_a_run_is_that_of_the_file_before_it() -> None:
    segments = [segment(0, FULL, prefix_max_ts=77), segment(1, kind="arrows", prefix_max_ts=77)]
    assert plan(segments, FULL)[0].prefix_max_ts == 77
    # For expired files, only the first remaining file's prefix maximum is known.
    assert plan([segment(5, kind="arrows", prefix_max_ts=90)], FULL)[0].prefix_max_ts == 90
    assert plan([segment(5, kind="arrows")], FULL)[0].prefix_max_ts == NO_TS


def merged(segments: list[Segment], run: SegmentRun) -> list[Segment]:
    first = segments.index(run.inputs[0])
    last = run.inputs[-1]
    output = replace(
        run.inputs[0], kind="arrow", end=last.end, length=run.bytes, level=run.level, uuid=f"{last.end:x}-{run.level}"
    )
    output = replace(output, appended_at=last.appended_at)
    return [*segments[:first], output, *segments[first + len(run.inputs) :]]


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(["arrow", "arrows"]), st.integers(1, 40)), max_size=400), st.integers(1, 30))
def test_rewrites_per_record_grow_logarithmically_with_the_file_count(files: list[tuple[str, int]], turns: int) -> None:
    segments: list[Segment] = []
    written: Counter[int] = Counter()
    for number, (kind, length) in enumerate(files):
        segments.append(segment(number, length, kind))
        if number % turns and number != len(files) - 1:
            continue
        for _ in range(20):
            runs = plan(segments, FULL)
            if not runs:
                break
            for run in runs:
                written.update(offset for each in run.inputs for offset in range(each.base, each.end))
                segments = merged(segments, run)
        else:
            raise AssertionError("planning does not come to an end")
        assert [each.base for each in segments[1:]] == [each.end for each in segments[:-1]]
    # Once to seal it, once for each level, and once to make it part of a file of full size.
    levels = math.ceil(math.log(max(2, len(files)), FAN_IN))
    assert max(written.values(), default=0) <= levels + 2


def settled(segments: list[Segment], config: TopicConfig, fewest_files: bool = False) -> list[Segment]:
    while runs := plan_partition(segments, config, frozenset(), fewest_files=fewest_files):
        for run in runs:
            segments = merged(segments, run)
    return segments


@pytest.mark.parametrize("fewest_files", [False, True])
@pytest.mark.slow
def test_occasional_pushes_leave_as_few_files_as_commits_alone(fewest_files: bool) -> None:
    def count(share: float) -> int:
        chance, segments, config = random.Random(0), [], TopicConfig()
        for number in range(5000):
            segments.append(segment(number, kind="arrows" if chance.random() < share else "arrow"))
            if number % 12 == 11:
                segments = settled(segments, config, fewest_files)
        return len(segments)

    assert count(0.01) == count(0) < 20


def test_files_stranded_between_higher_levels_are_merged() -> None:
    levels = [2, 1, 1, 0, 0, 0, 1, 0, 1, 1] * 85
    assert len(settled([segment(i, level=level) for i, level in enumerate(levels)], TopicConfig())) < FAN_IN
    (run,) = plan([*map(segment, range(7)), segment(7, level=3)], FULL)
    assert (len(run.inputs), run.level) == (8, 3)


@pytest.mark.parametrize("fewest_files", [False, True])
@pytest.mark.parametrize("settings", [{}, {"timestamps": "producer"}])
def test_no_file_spans_more_than_the_segment_age(settings: dict[str, str], fewest_files: bool) -> None:
    config, chance = TopicConfig(retention_us=90 * DAY_US, **settings), random.Random(0)
    segments, begun, now = [], [], 0
    while now < 20 * DAY_US:
        begun.append(now := now + DAY_US // 30)
        kind = "arrows" if chance.random() < 0.05 else "arrow"
        now += chance.randrange(DAY_US) if kind == "arrows" else 0
        added = segment(len(begun) - 1, kind=kind, min_ts=1 << 60 if settings else begun[-1], appended_at=now)
        segments = settled([*segments, added], config, fewest_files)
    assert max(each.appended_at - begun[each.base] for each in segments) <= DAY_US
    assert max(Counter(each.appended_at // DAY_US for each in segments).values()) == 2


def test_short_segment_age_does_not_prevent_merging_under_a_long_retention() -> None:
    minute = DAY_US // 1440
    segments = [segment(i, min_ts=i * minute, appended_at=i * minute) for i in range(1440)]
    assert len(settled(segments, TopicConfig(retention_us=365 * DAY_US, segment_age_us=minute))) == 3
