"""A range of time has its rows, even those that an overwrite had to write after newer records."""

import random
import time

import pytest

import jjq
from jjq.engine.swaps import backdated
from tests.support import readers
from tests.support.continued_topics import before_swap as before_swap
from tests.support.continued_topics import numbers
from tests.support.dated_rows import create_backdated, create_days, dated, day

DAYS = [[10], [21, 22], [30, 31], [40], [50]]


@pytest.fixture(autouse=True)
def closing_stores():
    yield
    readers.close_stores()


def read(topic, *positions, **options):
    return topic.read(*positions, **options).read_all()["n"].to_pylist()


def by_day(topic, **options):
    return [read(topic, day(number), day(number + 1), **options) for number in range(1, 6)]


def read_in_spark(store, start, end, **options):
    times = {"startingTimestamp": start.isoformat(), "endingTimestamp": end.isoformat()}
    reader = readers.batch(store, startingOffsetsByTimestampStrategy="latest", **times, **options)
    return [row["n"] for row in readers.rows(reader, reader.partitions())]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("options", [{}, {"where": "n > 0"}, {"on_data_loss": "skip"}], ids=str)
def test_each_day_has_its_rows(store, options):
    topic = create_backdated(store)
    assert numbers(store) == [10, 30, 40, 21, 22, 31, 50]
    assert by_day(topic, **options) == DAYS
    assert read(topic, day(3), **options) == [30, 40, 31, 50]
    assert read(topic, end=day(3), **options) == [10, 21, 22]
    assert read(topic, day(5), day(3), **options) == []


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.embedded
@pytest.mark.parametrize("options", [{}, {"minPartitions": 3}, {"liveRead": True}, {"where": "n > 0"}], ids=str)
def test_each_day_has_its_rows_in_a_spark_batch(store, options):
    create_backdated(store)
    assert [read_in_spark(store, day(number), day(number + 1), **options) for number in range(1, 6)] == DAYS


def stream_available(store, **options):
    reader = readers.stream(store, **options)
    try:
        reader.prepareForTriggerAvailableNow()
        _, batches = readers.drain(reader, reader.initialOffset())
    finally:
        reader.stop()
    return [row["n"] for batch in batches for row in batch]


@pytest.mark.slow
@pytest.mark.embedded
def test_a_stream_refuses_to_end_before_rows_of_its_period(store):
    create_backdated(store)
    store.overwrite_topic("t", dated({11: 1}), "n = 11")
    start = day(2).isoformat()
    end = day(3).isoformat()
    with pytest.raises(jjq.DataLoss):
        stream_available(store, startingTimestamp=start, endingTimestamp=end)
    assert stream_available(store, startingTimestamp=start, endingTimestamp=end, failOnDataLoss=False) == []
    in_period = f"_timestamp >= '{start}' AND _timestamp < '{end}'"
    assert stream_available(store, startingTimestamp=start, metadata="_timestamp", where=in_period) == [21, 22]


@pytest.mark.embedded
def test_a_stream_of_a_later_period_runs_and_warns_of_older_rows(store, caplog):
    create_days(store, {10: 1, 30: 3, 40: 4})
    store.overwrite_topic("t", dated({21: 2}), "n = 21")
    start = day(3).isoformat()
    assert stream_available(store, startingTimestamp=start, endingTimestamp=day(4).isoformat()) == [30]
    assert stream_available(store, startingTimestamp=start) == [30, 40, 21]
    assert ("t", 1) in [record.args for record in caplog.records]


def test_rows_from_before_the_first_record_have_their_day(store):
    create_days(store, {30: 3})
    topic = store.overwrite_topic("t", dated({21: 2}), "n = 21")
    assert read(topic, day(2), day(3)) == [21]
    assert read_in_spark(store, day(2), day(3)) == [21]
    with pytest.raises(jjq.DataLoss):
        read(topic, day(1), day(2))


@pytest.mark.slow
def test_days_keep_their_rows_in_versions_and_copies(store):
    version = create_backdated(store).versions()[0].version
    store.delete_rows("t", "n IN (21, 40)")
    assert by_day(store.topic("t")) == [[10], [22], [30, 31], [], [50]]
    assert read(store.topic("t"), day(3), version=version) == [30, 40, 31, 50]
    assert by_day(store.revert_topic("t")) == DAYS
    store.overwrite_topic("t", [{"n": 0}])
    assert by_day(store.restore_topic("t", version=version)) == DAYS
    assert by_day(store.rename_topic("t", "u")) == DAYS


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 2])
def test_days_keep_their_rows_if_the_whole_topic_is_written_back(store, partitions):
    table = create_backdated(store).read(metadata=["_timestamp"]).read_all()
    store.alter_topic("t", partitions=partitions)
    topic = store.overwrite_topic("t", table.append_column("_partition", [[n % partitions for n in range(7)]]))
    assert list(map(sorted, by_day(topic))) == DAYS


@pytest.mark.slow
@pytest.mark.embedded
def test_retention_keeps_backdated_rows_for_their_own_period(store, monkeypatch):
    def pass_hours(hours):
        monkeypatch.setattr(time, "time_ns", lambda clock=time.time_ns: clock() + hours * 3600 * 10**9)
        store.maintain()
        store.maintain()

    create_days(store, {10: 1, 20: 2, 30: 3})
    store.alter_topic("t", retention="10h")
    pass_hours(6)
    store.overwrite_topic("t", dated({21: 2}), "n IN (20, 21)")
    pass_hours(6)
    assert numbers(store) == [21]
    pass_hours(6)
    assert numbers(store) == []


@pytest.mark.embedded
def test_rows_keep_their_day_if_a_producer_overtakes_the_overwrite(store, before_swap):
    store.create_topic("t", schema={"n": int}, sync="none")
    topic = store.overwrite_topic("t", dated({10: 1, 20: 2}))
    before_swap(lambda: topic.push({"n": 99}))
    corrected = store.overwrite_topic("t", dated({21: 2}), "n IN (20, 21)")
    assert numbers(store) == [10, 99, 21]
    assert read(corrected, day(2), day(3)) == [21]
    assert read(corrected, day(3)) == [99]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"where": "n > 0"}], ids=str)
def test_current_rows_since_a_time_lack_an_older_row(store, options):
    store.create_topic("t", schema={"n": int}, sync="none")
    store.overwrite_topic("t", dated({10: 1, 30: 3}), key="n")
    topic = store.overwrite_topic("t", dated({21: 2}), "n = 21", key="n")
    topic.push({"n": 40}, key="40")
    assert read(topic, day(3), latest_by_key=True, **options) == [30, 40]


@pytest.mark.embedded
def test_an_older_row_does_not_become_current_in_a_compacted_topic(store):
    def row(n, key):
        return {"n": n, "_key": key, "_timestamp": day(n // 10)}

    store.create_topic("t", schema={"n": int}, cleanup_policy="compact", sync="none")
    store.overwrite_topic("t", [row(10, b"a"), row(30, b"b")])
    with pytest.raises(jjq.InvalidArgument):
        store.overwrite_topic("t", [row(21, b"b")], "n = 21")
    topic = store.overwrite_topic("t", [row(21, b"a")], "n = 21")
    assert read(topic, latest_by_key=True) == [30, 21]


@pytest.mark.embedded
def test_rows_in_order_are_not_recorded_as_backdated(store):
    create_days(store, {10: 1})
    topic = store.overwrite_topic("t", dated({20: 2}), "n = 20")
    assert not topic.row.succession.backdated


def test_only_a_draft_takes_backdated_offsets(store):
    topic = store.create_topic("t")
    with pytest.raises(jjq.InvalidArgument):
        topic.note_backdated([])


@pytest.mark.sampled(1)
@pytest.mark.embedded
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_ranges_of_time_equal_a_filter_after_random_corrections(store, monkeypatch, seed):
    monkeypatch.setattr(backdated, "_MAX_RANGES", 2)
    draw = random.Random(seed)
    unused = iter(range(1000))

    def new_days(count):
        return {next(unused): number for number in sorted(draw.choices(range(1, 8), k=count))}

    def spread(days):
        return [row | {"_partition": row["n"] % 2} for row in dated(days)]

    days = {-2: 1, -1: 1} | new_days(12)  # the first two rows always stay
    store.create_topic("t", schema={"n": int}, partitions=2, segment_rows=3, sync="none")
    topic = store.overwrite_topic("t", spread(days))
    for _ in range(6):
        has_consumer = draw.random() < 0.6
        if has_consumer:
            store.create_subscriber("t", "s", start="latest").close()
        removable = [n for n in days if n >= 0]
        removed = draw.sample(removable, min(len(removable), draw.randrange(4)))
        added = new_days(draw.randint(1, 4))
        topic = store.overwrite_topic("t", spread(added), f"n IN ({', '.join(map(str, [*removed, *added]))})")
        days = {n: number for n, number in days.items() if n not in removed} | added
        if has_consumer:
            store.delete_subscriber("s")
        if draw.random() < 0.3:
            store.maintain()
        for first in range(1, 8):
            last = draw.randint(first + 1, 8)
            expected = sorted(n for n, number in days.items() if first <= number < last)
            assert sorted(read(topic, day(first), day(last))) == expected
            assert sorted(read(topic, day(first), day(last), where="n > -9")) == expected
            assert sorted(read_in_spark(store, day(first), day(last))) == expected
