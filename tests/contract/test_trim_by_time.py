"""A trim to a time removes the rows that a read up to that time returns, even those that an overwrite wrote last."""

import random

import pytest

import jjq
from jjq.engine.swaps import backdated
from tests.support.continued_topics import before_swap, no_wait, numbers
from tests.support.dated_rows import create_backdated, dated, day
from tests.support.stores import assert_intact

__all__ = ["before_swap", "no_wait"]

ALL_ROWS = [10, 30, 40, 21, 22, 31, 50]
FROM_DAY_3 = [30, 40, 31, 50]


def read(topic, **options):
    return topic.read(**options).read_all()["n"].to_pylist()


def spread(days, partitions=2):
    return [row | {"_partition": row["n"] % partitions} for row in dated(days)]


@pytest.mark.slow
@pytest.mark.core
@pytest.mark.always_on("broker")
def test_backdated_rows_are_removed_and_the_handle_goes_on(store, location):
    topic = create_backdated(store)
    start_offsets = topic.trim(day(3))
    assert numbers(store) == FROM_DAY_3
    assert start_offsets == {bounds.partition: bounds.start for bounds in topic.offsets()}
    corrected_id = topic.id
    assert topic.trim(day(3)) == start_offsets
    assert store.topic("t").id == corrected_id
    assert_intact(location)


@pytest.mark.embedded
def test_trim_without_older_backdated_rows_is_no_correction(store):
    topic = create_backdated(store)
    topic_id = topic.id
    topic.trim(day(2))
    assert numbers(store) == ALL_ROWS[1:]
    topic.trim(day(5))
    assert numbers(store) == [50]
    assert store.topic("t").id == topic_id


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"timestamps": "producer"}], ids=str)
@pytest.mark.parametrize("write", ["some rows", "all rows"])
@pytest.mark.sampled(4, each="settings")
def test_rows_that_were_written_back_are_removed(store, settings, write):
    store.create_topic("t", schema={"n": int}, partitions=2, sync="none", **settings)
    store.overwrite_topic("t", spread({10: 1, 11: 1, 30: 3, 31: 3}))
    if write == "some rows":
        topic = store.overwrite_topic("t", spread({12: 1, 13: 1}), "n < 20")
    else:
        topic = store.overwrite_topic("t", spread({30: 3, 31: 3, 12: 1, 13: 1}))
    assert sorted(read(topic, end=day(2))) == [12, 13]
    topic.trim(day(2))
    assert numbers(store) == [30, 31]


@pytest.mark.slow
@pytest.mark.embedded
def test_late_record_of_a_producer_stays_for_the_read_of_the_next_period(store):
    topic = store.create_topic("t", schema={"n": int}, timestamps="producer", sync="none")
    topic.push_many([{"n": 10}, {"n": 30}], timestamps=[day(1), day(3)])
    store.overwrite_topic("t", dated({11: 1}), "n < 20")
    topic.push({"n": 12}, timestamp=day(1))
    topic = store.overwrite_topic("t", dated({31: 3, 13: 1}), "n IN (13, 30, 31)")
    topic.push({"n": 14}, timestamp=day(1))
    assert read(topic, end=day(2)) == [11, 12, 13]
    topic.trim(day(2))
    assert numbers(store) == [31, 14]


@pytest.mark.slow
@pytest.mark.embedded
def test_each_partition_has_its_own_position(store):
    store.create_topic("t", schema={"n": int}, partitions=3, sync="none")
    store.overwrite_topic("t", spread({30: 3, 31: 3, 32: 3, 12: 1, 13: 1, 14: 1}, partitions=3))
    store.topic("t").trim({0: day(2), 1: -1})
    assert numbers(store) == [30, 13, 32, 14]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("undo", ["restore", "revert"])
def test_rows_that_an_undo_brought_back_are_removed(store, undo):
    version = create_backdated(store).versions()[0].version
    store.overwrite_topic("t", [{"n": 0}])
    topic = store.restore_topic("t", version=version) if undo == "restore" else store.revert_topic("t")
    topic.trim(day(3))
    assert numbers(store) == FROM_DAY_3


@pytest.mark.slow
@pytest.mark.embedded
def test_consumer_before_the_backdated_rows_refuses_the_whole_trim(store):
    topic = create_backdated(store)
    with store.create_subscriber("t", "billing", start="earliest") as subscriber:
        with pytest.raises(jjq.TopicInUse) as refusal:
            topic.trim(day(3))
        assert refusal.value.details["users"] == ["subscriber 'billing'"]
        assert numbers(store) == ALL_ROWS
        assert len(subscriber.poll(5)) == 5
        subscriber.commit()
        topic.trim(day(3))
        assert numbers(store) == FROM_DAY_3
        assert [record.value["n"] for record in subscriber.poll(5)] == [31, 50]


@pytest.mark.slow
def test_refusal_gives_the_offsets_that_trim_the_other_records(store):
    create_backdated(store)
    topic = store.alter_topic("t", properties={"delta.appendOnly": "true"})
    with pytest.raises(jjq.InvalidArgument) as refusal:
        topic.trim(day(3))
    assert numbers(store) == ALL_ROWS
    topic.trim({int(partition): offset for partition, offset in refusal.value.details["offsets"].items()})
    assert numbers(store) == ALL_ROWS[1:]


@pytest.mark.embedded
def test_topic_that_became_compacted_is_refused_before_any_delete(store):
    create_backdated(store)
    topic = store.alter_topic("t", cleanup_policy="compact")
    with pytest.raises(jjq.InvalidArgument):
        topic.trim(day(3))
    assert numbers(store) == ALL_ROWS


@pytest.mark.slow
@pytest.mark.embedded
def test_record_that_arrives_during_the_trim_stays(store, before_swap):
    topic = create_backdated(store)
    before_swap(lambda: store.topic("t").push({"n": 99}))
    topic.trim(day(3))
    assert numbers(store) == [*FROM_DAY_3, 99]


@pytest.mark.exhaustive
@pytest.mark.embedded
def test_many_partitions_with_many_ranges(store):
    store.create_topic("t", schema={"n": int}, partitions=100, sync="none")
    store.overwrite_topic("t", spread(dict.fromkeys(range(100), 3), partitions=100))
    for first in range(100, 1700, 200):
        days = dict.fromkeys(range(first, first + 100), 1)
        topic = store.overwrite_topic("t", spread(days, partitions=100), f"n >= {first}")
        for partition in range(100):
            topic.push({"n": -1}, partition=partition)
    topic.trim(day(2))
    assert sorted(numbers(store)) == [-1] * 800 + list(range(100))


@pytest.mark.sampled(1)
@pytest.mark.embedded
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_trim_equals_a_filter_after_random_corrections(store, monkeypatch, seed):
    monkeypatch.setattr(backdated, "_MAX_RANGES", 2)
    draw = random.Random(seed)
    unused = iter(range(1000))

    def new_days(count):
        return {next(unused): draw.randrange(1, 9) for _ in range(count)}

    timestamps = draw.choice(["broker", "producer"])
    store.create_topic("t", schema={"n": int}, partitions=2, segment_rows=3, sync="none", timestamps=timestamps)
    days = new_days(12) | {-1: 9, -2: 9}
    store.overwrite_topic("t", spread(days))
    for first_day in (2, 3, 5, 7):
        removed = draw.sample(sorted(days), 1)
        added = new_days(draw.randint(1, 5)) | {next(unused): 9}
        topic = store.overwrite_topic("t", spread(added), f"n IN ({', '.join(map(str, [*removed, *added]))})")
        if draw.random() < 0.3:
            store.maintain()
        topic.trim(day(first_day))
        days = {n: number for n, number in (days | added).items() if n not in removed and number >= first_day}
        assert sorted(numbers(store)) == sorted(days)
