"""What an earlier time, version or range gives after a revert or an overwrite has moved records to later offsets."""

import random
import time
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.engine.swaps import swap as swapping
from tests.support.continued_topics import create, numbers, rows, stored
from tests.support.dated_rows import create_days, dated, day


def read(topic, *positions, **options):
    return topic.read(*positions, **options).read_all()["n"].to_pylist()


def push_before_each_swap(monkeypatch, topic):
    """Returns the list that gets the pushed offsets."""
    offsets = []

    def push_and_swap(*arguments, swap=swapping.swap, **options):
        offsets.append(topic.push({"n": 99}).offset)
        swap(*arguments, **options)

    monkeypatch.setattr(swapping, "swap", push_and_swap)
    return offsets


@pytest.mark.embedded
@pytest.mark.parametrize("mistake", ["n = 1", "n = 7"], ids=["correction", "load"])
def test_only_a_forced_revert_finishes_beside_a_producer(store, monkeypatch, mistake):
    create(store)
    topic = store.overwrite_topic("t", rows(7), f"n = 7 OR {mistake}")
    pushed = push_before_each_swap(monkeypatch, topic)
    with pytest.raises(jjq.CommitConflict):
        store.revert_topic("t")
    assert numbers(store)[-2:] == [7, 99]
    reverted = store.revert_topic("t", force=True)
    assert len(pushed) == 3
    assert read(reverted, pushed[-1] + 1) == [0, 1, 2, 3]
    assert {hidden["kind"] for hidden in store.stats()["hidden"]} == {"replaced"}


def test_a_reverted_table_keeps_its_times_versions_and_read_points(store):
    topic = create(store, key="n")
    version = topic.versions()[0].version
    point = jjq.ReadPoint.of(topic)
    with store.stage() as stage:
        stage.write(topic, pa.table({"n": [4]}))
        files = stage.finish()
    before_commit = datetime.now(UTC)
    store.commit(files)
    store.swap_topic(store.draft_topic("t", mode="overwrite"))
    while_replaced = datetime.now(UTC)
    reverted = store.revert_topic("t")
    store.erase_replaced("t")
    assert read(reverted, end=before_commit, latest_by_key=True) == [0, 1, 2, 3]
    assert read(reverted, version=version) == [0, 1, 2, 3]
    changes = reverted.change_feed(point, metadata=["_commit_version"]).read_all()
    assert changes.to_pylist() == [{"n": 4, "_change_type": "insert", "_commit_version": version + 1}]
    with pytest.raises(jjq.DataLoss):
        reverted.table(end=while_replaced)


@pytest.mark.embedded
def test_a_rebuilt_catalog_keeps_the_past_of_a_reverted_table(directory, backend):
    with jjq.open(directory, maintenance=False) as store:
        topic = create(store, key="n")
        then = datetime.now(UTC)
        topic.push({"n": 4})
        store.swap_topic(store.draft_topic("t", mode="overwrite"))
        store.revert_topic("t")
        store.erase_replaced("t")
    for path in directory.glob("catalog*"):
        path.unlink()
    recovery.repair(directory)
    with jjq.open(directory, maintenance=False) as store:
        assert read(store.topic("t"), end=then, latest_by_key=True) == [0, 1, 2, 3]


@pytest.mark.embedded
def test_the_copies_of_reverts_displace_no_other_replaced_topic(store, monkeypatch):
    topic = create(store)
    version = topic.versions()[0].version
    for n in (7, 8):
        store.overwrite_topic("t", rows(n))
        monkeypatch.setattr(time, "time_ns", lambda clock=time.time_ns: clock() + 3600 * 10**9)
    for _ in range(3):
        store.revert_topic("t")
    assert read(store.topic("t"), version=version) == [0, 1, 2, 3]


def test_a_saved_range_whose_records_have_moved_is_refused(store):
    create(store)
    store.delete_rows("t", "n = 2")
    with pytest.raises(jjq.OffsetOutOfRange):
        read(store.topic("t"), 0, 2)
    assert read(store.topic("t"), 0, 3) == [0, 1]
    replaced = store.overwrite_topic("t", rows(7, 8))
    with pytest.raises(jjq.OffsetOutOfRange):
        read(replaced, 3, 4)
    assert read(replaced, 3, 6) == [7, 8]
    assert read(replaced, 4, 4) == []


def test_saved_end_offsets_are_refused_after_a_revert(store):
    topic = store.create_topic("t", schema={"n": int}, key="n", partitions=2)
    topic.push({"n": 1})
    saved_ends = topic.resolve("latest")
    emptied = store.swap_topic(store.draft_topic("t", mode="overwrite"))
    assert len(emptied.table(end=saved_ends)) == 0
    reverted = store.revert_topic("t")
    for read_rows in (reverted.table, reverted.read, reverted.change_feed):
        with pytest.raises(jjq.OffsetOutOfRange):
            read_rows(end=saved_ends)
        with pytest.raises(jjq.OffsetOutOfRange):
            read_rows(end=saved_ends, partitions=[max(saved_ends, key=saved_ends.get)])
    new_ends = reverted.resolve("latest")
    reverted.push_many(rows(*range(10)))
    assert reverted.table(end=new_ends)["n"].to_pylist() == [1]


def test_rows_that_are_written_back_stay_in_their_range_of_time(store):
    create_days(store, {10: 1, 20: 2, 21: 2, 30: 3})
    topic = store.overwrite_topic("t", dated({22: 2, 23: 2}), "n BETWEEN 20 AND 29")
    assert read(topic, day(2), day(3)) == [22, 23]
    assert stored(store) == [(2, 10), (3, 30), (4, 22), (5, 23)]


@pytest.mark.parametrize("new", [{21: 2, 22: 2}, {21: 4}], ids=["more rows", "later rows"])
def test_earlier_rows_go_last(store, new):
    create_days(store, {10: 1, 20: 2, 30: 3, 50: 5})
    topic = store.overwrite_topic("t", dated(new), "n BETWEEN 20 AND 29")
    assert numbers(store) == [10, 30, 50, *new]
    assert read(topic, 4) == list(new)
    assert read(topic, day(2), day(5)) == [30, *new]


@pytest.mark.embedded
def test_earlier_rows_go_last_in_every_partition(store):
    def spread(days):
        return [row | {"_partition": row["n"] % 2} for row in dated(days)]

    store.create_topic("t", schema={"n": int}, partitions=2, sync="none")
    store.overwrite_topic("t", spread({20: 2, 21: 2, 30: 3, 31: 3}))
    topic = store.overwrite_topic("t", spread({22: 2, 23: 2, 25: 2}), "n < 30")
    assert sorted(read(topic)) == [22, 23, 25, 30, 31]
    assert sorted(read(topic, {0: 2, 1: 2})) == [22, 23, 25]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize(("where", "new_day"), [("n = 21", 2), ("n = 21", 1), ("n <= 21", 2)])
def test_a_repeated_load_moves_no_unread_row_behind_a_reader(store, where, new_day):
    create_days(store, {10: 1, 30: 3, 40: 4})
    position = store.topic("t").offsets()[0].end
    store.overwrite_topic("t", dated({21: 2}), "n = 21")
    topic = store.overwrite_topic("t", dated({21: new_day}), where)
    assert read(topic, position).count(21) == 1


@pytest.mark.embedded
def test_a_filter_finds_late_rows_and_a_sorted_overwrite_puts_them_in_order(store):
    create_days(store, {10: 1, 30: 3})
    topic = store.overwrite_topic("t", dated({21: 2}), "n = 21")
    assert read(topic, where="_timestamp = '2020-01-02T00:00:00Z'") == [21]
    table = topic.read(metadata=["_key", "_headers", "_partition", "_timestamp"]).read_all()
    topic = store.overwrite_topic("t", table.sort_by("_timestamp"))
    assert [read(topic, day(number), day(number + 1)) for number in (1, 2, 3)] == [[10], [21], [30]]


@pytest.mark.embedded
@pytest.mark.sampled(8, fast=2)
@pytest.mark.parametrize("seed", range(40))
def test_a_write_back_keeps_the_ranges_of_time_and_moves_no_record_down(store, seed):
    draw = random.Random(seed)
    days = dict(enumerate(sorted(draw.choices(range(1, 6), k=12))))
    create_days(store, days)
    removed = draw.sample(sorted(days), draw.randrange(1, 9))
    new = {100 + n: days[n] for n in draw.sample(removed, draw.randint(1, len(removed)))}
    topic = store.overwrite_topic("t", dated(new), f"n >= 100 OR n IN ({', '.join(map(str, removed))})")
    expected = {n: number for n, number in days.items() if n not in removed} | new
    for number in range(1, 6):
        assert sorted(read(topic, day(number))) == sorted(n for n in expected if expected[n] >= number)
    assert all(offset >= n for offset, n in stored(store) if n < 100)
