"""Combined micro-batch limits: both maxima apply, and the minimum waits only up to the delay."""

import itertools
from collections.abc import Mapping, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jjq.errors import InvalidArgument
from pyspark_jjq.options.parse import SourceOptions, parse_source
from pyspark_jjq.read.limits import RowCounts, SizeRuns, TopicPartition, TriggerLimits
from pyspark_jjq.read.planning import divide_bytes

runs = st.lists(st.tuples(st.integers(1, 1000), st.integers(1, 10**9)), max_size=4)
waits = st.dictionaries(st.integers(0, 20), runs, min_size=1, max_size=8)


def size_of(waiting: Mapping[int, Sequence[tuple[int, int]]], taken: Mapping[int, int]) -> float:
    """The bytes of each partition's first rows. All rows of a run have the same size."""
    total = 0.0
    for key, rows in taken.items():
        for count, size in waiting[key]:
            some = min(rows, count)
            total += size * some / count
            rows -= some
    return total


@pytest.mark.slow
@given(st.integers(1, 10**9), waits, st.integers(0, 100))
def test_byte_limit_holds_unless_a_single_row_is_larger(
    limit: int, waiting: dict[int, list[tuple[int, int]]], turn: int
) -> None:
    taken = divide_bytes(limit, waiting, turn)
    assert taken.keys() == waiting.keys()
    every = {key: sum(rows for rows, _ in each) for key, each in waiting.items()}
    assert all(0 <= taken[key] <= every[key] for key in waiting)
    assert sum(taken.values()) == 1 or size_of(waiting, taken) <= limit + 1 or sum(every.values()) == 0
    assert (sum(taken.values()) > 0) == (sum(every.values()) > 0)


def test_everything_is_read_if_it_fits() -> None:
    assert divide_bytes(100, {"a": [(10, 60)], "b": [(4, 40)], "c": []}, 3) == {"a": 10, "b": 4, "c": 0}


def test_bytes_are_shared_proportionally_to_within_a_row() -> None:
    taken = divide_bytes(500, {"a": [(100, 1000)], "b": [(300, 3000)], "c": [(100, 1000)]}, 0)
    assert taken == {"a": 11, "b": 30, "c": 9}


def test_leftover_shares_smaller_than_a_row_are_used() -> None:
    waiting = {key: [(5, 550)] for key in "abcdefghij"}
    assert sum(divide_bytes(1000, waiting, 0).values()) == 9


def test_one_record_passes_however_large() -> None:
    assert divide_bytes(10, {"a": [(2, 2000)], "b": [(2, 2000)]}, 0) == {"a": 1, "b": 0}
    assert divide_bytes(10, {"a": [(2, 2000)], "b": [(2, 2000)]}, 1) == {"a": 0, "b": 1}


def test_lost_rows_have_no_size_and_pass() -> None:
    assert divide_bytes(10, {"a": [(5, 0), (2, 20)], "b": [(1, 10)]}, 0) == {"a": 6, "b": 0}


@given(st.integers(1, 4000), st.lists(st.integers(1, 5000), min_size=2, max_size=8), st.integers(0, 50), st.data())
def test_no_partition_starves_however_large_its_rows(
    limit: int, row_sizes: list[int], turn: int, data: st.DataObject
) -> None:
    mine = data.draw(st.integers(0, len(row_sizes) - 1))
    for step in range(len(row_sizes)):
        waiting = {
            key: [(rows, rows * size)] if (rows := data.draw(st.integers(1, 40))) else []
            for key, size in enumerate(row_sizes)
        }
        if divide_bytes(limit, waiting, turn + step)[mine]:
            return
    pytest.fail("never served")


# --- together


def options(**more: str) -> SourceOptions:
    return parse_source({"path": "p", "topic": "t"} | more)


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


class RunsOf:
    """Rows of a fixed size, or of one size per partition."""

    def __init__(self, size: int | dict[TopicPartition, int]) -> None:
        self.size = size
        self.asked: list[RowCounts] = []

    def __call__(self, rows: RowCounts) -> SizeRuns:
        self.asked.append(rows)
        return {key: [(count, count * self.size_in(key))] if count else [] for key, count in rows.items()}

    def size_in(self, key: TopicPartition) -> int:
        return self.size if isinstance(self.size, int) else self.size[key]


def test_both_maxima_hold() -> None:
    waiting = {("t", 0): 100, ("t", 1): 300}
    rows_bind = TriggerLimits(options(maxOffsetsPerTrigger="40", maxBytesPerTrigger="1000000"))
    assert rows_bind.admit(waiting, 0, RunsOf(100)) == {("t", 0): 10, ("t", 1): 30}
    bytes_bind = TriggerLimits(options(maxOffsetsPerTrigger="40", maxBytesPerTrigger="2000"))
    assert bytes_bind.admit(waiting, 0, RunsOf(100)) == {("t", 0): 5, ("t", 1): 15}


def test_sizes_are_fetched_only_for_a_byte_limit_and_within_the_row_limit() -> None:
    runs = RunsOf(1)
    TriggerLimits(options(maxOffsetsPerTrigger="4")).admit({("t", 0): 9}, 0, runs)
    assert runs.asked == []
    TriggerLimits(options(maxOffsetsPerTrigger="4", maxBytesPerTrigger="9")).admit({("t", 0): 9}, 0, runs)
    assert runs.asked == [{("t", 0): 4}]


def test_limits_reported_to_spark() -> None:
    assert TriggerLimits(options()).max_rows is None
    assert TriggerLimits(options(maxOffsetsPerTrigger="7", maxBytesPerTrigger="9")).max_rows == 7
    assert TriggerLimits(options(maxBytesPerTrigger="9")).max_rows == 2**63 - 1
    assert TriggerLimits(options(minOffsetsPerTrigger="9")).max_rows == 2**63 - 1


def test_the_minimum_waits_but_not_longer_than_the_delay() -> None:
    clock = Clock()
    pace = TriggerLimits(options(minOffsetsPerTrigger="10", maxTriggerDelay="30s"), clock)
    assert not pace.should_wait(1)  # the first micro-batch never waits
    pace.admit({("t", 0): 1}, 0, RunsOf(1))
    assert pace.should_wait(0)
    assert pace.should_wait(9)
    assert not pace.should_wait(10)
    clock.now += 29.9
    assert pace.should_wait(9)
    clock.now += 0.2
    assert not pace.should_wait(9)
    pace.admit({("t", 0): 9}, 1, RunsOf(1))
    assert pace.should_wait(9)


def test_no_partition_starves_under_both_maxima() -> None:
    """Large rows in some partitions, small ones in others, fewer rows allowed than there are partitions."""
    for max_rows, most_bytes in itertools.product((1, 2, 3, 5), (10, 150, 1000)):
        pace = TriggerLimits(options(maxOffsetsPerTrigger=str(max_rows), maxBytesPerTrigger=str(most_bytes)))
        sizes = {("t", p): 100 if p % 2 else 1 for p in range(4)}
        served = dict.fromkeys(sizes, 0)
        for _ in range(4):
            admitted = pace.admit(dict.fromkeys(sizes, 50), sum(served.values()), RunsOf(sizes))
            for key, count in admitted.items():
                served[key] += count
        assert all(served.values()), (max_rows, most_bytes, served)


def test_a_minimum_above_the_maximum_is_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"minOffsetsPerTrigger 11.*maxOffsetsPerTrigger 10"):
        options(minOffsetsPerTrigger="11", maxOffsetsPerTrigger="10")
    assert options(minOffsetsPerTrigger="10", maxOffsetsPerTrigger="10").min_offsets_per_trigger == 10


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("15m", 900), ("30s", 30), ("2h", 7200), ("1d", 86400), ("500ms", 0.5), ("2min", 120), ("1500", 1.5), ("0s", 0)],
)
def test_the_delay_is_spelt_as_in_spark(text: str, seconds: float) -> None:
    assert options(maxTriggerDelay=text).max_trigger_delay_s == pytest.approx(seconds)
    assert options().max_trigger_delay_s == 900


@pytest.mark.parametrize("text", ["", "m", "-5m", "1.5h", "15 fortnights", "5m30s"])
def test_invalid_delay_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument, match="maxTriggerDelay"):
        options(maxTriggerDelay=text)


@pytest.mark.parametrize("name", ["maxBytesPerTrigger", "minOffsetsPerTrigger"])
def test_limits_are_positive_integers(name: str) -> None:
    with pytest.raises(InvalidArgument, match=rf"{name}.*'0'"):
        options(**{name: "0"})


def test_byte_limit_takes_the_same_fraction_of_each_backlog() -> None:
    """Only the start of a long backlog is measured, and the partitions have rows of different sizes."""
    measured = {("t", 0): [(4096, 40_960)], ("t", 1): [(1000, 60_000), (3096, 3096)]}
    limits = TriggerLimits(options(maxBytesPerTrigger="20000"))
    shares = limits.admit({("t", 0): 800_000, ("t", 1): 200_000}, 0, lambda _: measured)
    assert shares == pytest.approx({("t", 0): 800, ("t", 1): 200}, rel=0.01)
