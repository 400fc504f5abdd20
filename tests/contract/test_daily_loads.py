"""An overwrite that matches no row only appends, and a dynamic one replaces the values that it writes."""

import math
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from jjq.plans.overwrites import Overwrite
from jjq.plans.partition_values import PartitionColumn, distinct_values, matching_values
from jjq.plans.plan import WriterBatch
from jjq.plans.provenance import Provenance
from tests.support.write_plans import create, failed_precondition, start, table
from tests.support.write_plans import load as static


def dynamic(store, day, *pairs, batch=None):
    return start(store, Overwrite.of(store.topic("t"), Provenance(), columns=["day"]), pairs, batch=batch)


both_plans = pytest.mark.parametrize("load", [static, dynamic])


@pytest.fixture
def days(store):
    topic = create(store, key=None, sync="none")
    topic.push({"id": 1, "day": 1}, partition=1)
    return topic


@both_plans
def test_a_new_day_is_appended_beside_producers_and_consumers(store, days, load):
    subscriber = store.create_subscriber("t", "s", start="latest")
    commit = load(store, 2, (2, 2))
    days.push({"id": 3, "day": 1}, partition=0)
    commit()
    assert [subscriber.pop().value["id"] for _ in range(2)] == [3, 2]
    assert (table(days), store.stats()["hidden"]) == ([(1, 1), (2, 2), (3, 1)], [])


@pytest.mark.slow
@both_plans
def test_only_one_of_several_simultaneous_loads_of_a_day_remains(store, days, load):
    commits = [load(store, day, (n, day)) for n, day in enumerate([2, 2, 2, 3])]
    with ThreadPoolExecutor(4) as pool:
        failures = list(filter(None, pool.map(failed_precondition, commits)))
    assert failures == ["no_overlapping_overwrite"] * 2
    assert sorted(day for _, day in table(days)) == [1, 2, 3]


@pytest.mark.slow
@both_plans
def test_loads_of_different_days_do_not_conflict(store, days, load):
    appending, replacing = load(store, 2, (2, 2)), load(store, 1, (3, 1))
    appending()
    replacing()
    commits = [load(store, 1, (4, 1)), load(store, 3, (5, 3)), load(store, 2, (6, 2))]
    for commit in commits:
        commit()
    assert table(store.topic("t")) == [(4, 1), (5, 3), (6, 2)]
    assert {found["kind"] for found in store.stats()["hidden"]} == {"replaced"}


@pytest.mark.slow
@both_plans
@pytest.mark.parametrize("day", [1, 2])
def test_a_load_conflicts_with_a_correction_that_changed_its_day(store, days, load, day):
    days.push({"id": 9, "day": 9})
    first, second = load(store, day, (2, day)), load(store, day, (3, day))
    first()
    store.delete_rows("t", "day = 9")
    assert failed_precondition(second) == "same_topic"
    assert table(store.topic("t")) == [(1, 1)] * (day == 2) + [(2, day)]
    assert {found["kind"] for found in store.stats()["hidden"]} == {"replaced"}


@pytest.mark.slow
@pytest.mark.sampled(2)
def test_parallel_loads_of_different_days_all_succeed(store, days):
    days.push_many([{"id": day, "day": day} for day in range(2, 7)])
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: store.overwrite_topic("t", [{"id": -n, "day": n}], f"day = {n}"), range(1, 9)))
    assert table(store.topic("t")) == [(-day, day) for day in range(8, 0, -1)]
    assert {found["kind"] for found in store.stats()["hidden"]} == {"older", "replaced"}


@pytest.mark.slow
def test_a_revert_undoes_the_last_load_and_a_second_revert_redoes_it(store, days):
    for day in (1, 2, 3):
        store.overwrite_topic("t", [{"id": 0, "day": day}], f"day = {day}")
    before, after = [(0, 1), (0, 2)], [(0, 1), (0, 2), (0, 3)]
    assert [table(store.revert_topic("t")) for _ in range(3)] == [before, after, before]


def test_a_revert_of_a_load_needs_force_to_drop_later_records(store, days):
    static(store, 2, (2, 2))()
    store.alter_topic("t", partitions=3).push({"id": 3, "day": 3}, partition=2)
    with pytest.raises(jjq.CommitConflict):
        store.revert_topic("t")
    assert store.stats()["hidden"] == []
    assert table(store.revert_topic("t", force=True)) == [(1, 1)]


def test_a_load_cannot_be_reverted_after_the_topic_was_emptied(store, days):
    static(store, 2, (2, 2))()
    days.empty()
    with pytest.raises(jjq.DataLoss):
        store.revert_topic("t")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_consumer", [True, False])
@pytest.mark.slow
def test_a_repeated_batch_is_skipped_although_its_day_now_exists(store, days, has_consumer):
    if has_consumer:
        store.create_subscriber("t", "s")
    assert [dynamic(store, 2, (n, 2), batch=WriterBatch("w", 1))().duplicate for n in (2, 3)] == [False, True]
    if has_consumer:
        with pytest.raises(jjq.TopicInUse):
            dynamic(store, 2, (4, 2), batch=WriterBatch("w", 2))()
    assert (table(days), store.stats()["hidden"]) == ([(1, 1), (2, 2)], [])


def test_a_swap_refuses_files_that_were_staged_for_another_topic(store, days):
    with store.stage() as stage:
        stage.write(create(store, "other", key=None), pa.table({"id": [2]}))
        files = stage.finish()
    with pytest.raises(jjq.CommitConflict):
        store.swap_topic(store.draft_topic("t", mode="overwrite"), staged=files)
    assert (table(days), store.commit(files).rows) == ([(1, 1)], 1)


@pytest.mark.parametrize(
    "values",
    [
        ["", "é'"],
        [b"\xff", b""],
        [True, False],
        [date(2024, 5, 1), date(1, 1, 1)],
        [datetime(2024, 5, 1, tzinfo=UTC), datetime(2024, 5, 1, microsecond=1, tzinfo=UTC)],
        [Decimal("1.10"), Decimal("1.11")],
        pa.array([0.1, math.nan], pa.float32()),
    ],
)
def test_the_condition_matches_exactly_the_written_combinations(values):
    column = pa.array(values)
    rows = pa.record_batch({"a": column.take([0, 1, None] * 3), "b": column.take([0] * 3 + [1] * 3 + [None] * 3)})
    columns = [PartitionColumn("a"), PartitionColumn("b")]
    for written in ([], [0, 4], [1, 2, 8], [0, 3, 6]):
        arrays = [distinct_values(pa.table(rows.take([i, i])), columns, False) for i in written]
        assert [
            i for i, match in enumerate(matching_values(arrays, columns).mask(rows).to_pylist()) if match
        ] == written


@both_plans
def test_a_revert_of_an_empty_load_keeps_the_load_before_it(store, days, load):
    load(store, 2, (2, 2))()
    load(store, 3)()
    assert table(store.revert_topic("t")) == [(1, 1), (2, 2)]


def test_a_revert_keeps_a_simultaneous_load_that_committed_first(store, days):
    point = jjq.ReadPoint.of(days)
    for day, partitions in ((2, [0, 1]), (3, [0])):
        rows = pa.Table.from_pylist([{"id": p, "day": day, "_partition": p} for p in partitions])
        store.overwrite_topic("t", rows, f"day = {day}", read_at=point)
    assert table(store.revert_topic("t", force=True)) == [(0, 2), (1, 1), (1, 2)]


def test_an_empty_batch_that_cannot_remove_its_rows_is_refused(store, days):
    store.create_subscriber("t", "s")
    with pytest.raises(jjq.TopicInUse):
        start(store, Overwrite.of(days, Provenance()), [], batch=WriterBatch("w", 1))()
    assert (table(days), store.writers()) == ([(1, 1)], [])
