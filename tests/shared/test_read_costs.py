"""Round trips of consumers and readers on a shared store, which must not depend on the number of partitions."""

import contextlib
import itertools
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from jjq.model import Slice
from jjq.postgres.source import PostgresSource
from tests.support.costs import WIDTHS, counting
from tests.support.shared import LARGE

pytestmark = pytest.mark.slow
RECORDS = 400


@pytest.fixture(params=WIDTHS)
def topic(request, store):
    return store.create_topic("t", partitions=request.param)


@pytest.fixture
def store(shared, monkeypatch):
    recheck_after(monkeypatch, 3600.0)
    monkeypatch.setattr("jjq.engine.consume.subscriber.RECHECK_S", 3600.0)
    monkeypatch.setattr("jjq.engine.channels.leaser.CHECK_S", 3600.0)
    return shared.open()


def recheck_after(monkeypatch, seconds):
    monkeypatch.setattr(PostgresSource, "read_ahead", PostgresSource.read_ahead._replace(recheck_s=seconds))


def fill(topic, keys=RECORDS, **options):
    """Pushes records to nearly all partitions, and returns their values."""
    values = [b"%03d" % n for n in range(RECORDS)]
    topic.push_many(values, keys=[b"key %d" % (n % keys) for n in range(RECORDS)], **options)
    return values


def values_of(records):
    return sorted(each.value for each in records)


@contextlib.contextmanager
def at_most(round_trips):
    with counting() as costs:
        yield
    assert costs.round_trips <= round_trips


@pytest.mark.sampled(1)
def test_poll_and_commit(store, topic):
    with store.create_subscriber("t") as subscriber:
        subscriber.poll()
        for _ in range(2):
            with at_most(3):
                assert subscriber.poll() == []
            values = fill(topic)
            with at_most(4):
                assert values_of(subscriber.poll()) == values
            with at_most(5):
                subscriber.commit()
        assert subscriber.positions() == {each.partition: each.end for each in topic.offsets()}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("busy", ["one", "all"])
def test_iterating_buffered_records_is_free(store, topic, busy):
    values = fill(topic) if busy == "all" else [b"%03d" % n for n in range(RECORDS)]
    if busy == "one":
        topic.push_many(values, partition=1)
    with store.create_subscriber("t") as subscriber:
        records = iter(subscriber)
        first = next(records)
        with at_most(0):
            assert values_of([first, *itertools.islice(records, RECORDS - 1)]) == values


@pytest.mark.sampled(1)
def test_a_backlog_does_not_starve_an_idle_partition(store, topic, monkeypatch):
    recheck_after(monkeypatch, 1e-9)
    topic.push_many([b"old"] * RECORDS, partition=0)
    with store.create_subscriber("t") as subscriber:
        records = iter(subscriber)
        next(records)
        topic.push(b"new", partition=2)
        assert b"new" in [next(records).value, next(records).value]


@pytest.mark.sampled(1)
def test_a_poll_includes_what_was_pushed_behind_its_read_ahead(store, topic):
    values = fill(topic)
    with store.create_subscriber("t") as subscriber:
        records = subscriber.poll(1)
        values += fill(topic)
        with at_most(6):
            records += subscriber.poll(1000)
        assert values_of(records) == sorted(values)


@pytest.mark.sampled(1)
def test_create_pop_seek_and_lag(store, topic):
    fill(topic)
    between = datetime.fromtimestamp(store.context.now_us() / 1e6, UTC)
    fill(topic)
    with at_most(14):
        subscriber = store.create_subscriber("t")
    with at_most(8):
        assert subscriber.pop() is not None
    with at_most(5 * 10):
        assert all(subscriber.pop() for _ in range(10))
    with at_most(3):
        assert sum(each.records for each in subscriber.lag()) == 2 * RECORDS - 11
    with at_most(18):
        subscriber.seek(between)
    with at_most(3):
        lag = subscriber.lag()
    assert sum(each.records for each in lag) == RECORDS
    assert all(each.seconds > 0 for each in lag if each.records)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ordered", [False, True])
def test_channel(store, topic, ordered):
    with at_most(16):
        channel = store.channel("t", "c", create=True, ordered=ordered)
    with channel:
        channel.receive(10, timeout=0)
        with at_most(3):
            assert channel.receive(10, timeout=0) == []
        values = fill(topic)
        with at_most(12):
            batch = channel.receive(RECORDS, timeout=0)
        assert values_of(each.record for each in batch) == values
        with at_most(6):
            assert channel.oldest_seconds() > 0
        with at_most(5):
            channel._settle(batch, "requeued", delay=0, reason=None)
        with at_most(16):  # due records are read between two transactions
            batch = channel.receive(RECORDS, timeout=0)
        assert values_of(each.record for each in batch) == values
        with at_most(7):
            channel.ack_many(batch)
        assert (channel.counts().acked, channel.counts().requeued) == (RECORDS, RECORDS)


@pytest.mark.sampled(1)
def test_an_ordered_channel_costs_at_most_three_times_an_unordered_one(store, topic):
    values, round_trips = fill(topic, keys=100), []
    for ordered in (False, True):
        with store.channel("t", f"c{ordered}", create=True, ordered=ordered) as channel:
            channel.join()
            received = []
            with counting() as costs:
                while batch := channel.receive(100, timeout=0):
                    channel.ack_many(batch)
                    received += [each.record for each in batch]
        assert values_of(received) == values
        round_trips.append(costs.round_trips)
    assert round_trips[1] <= 3 * round_trips[0] <= 3 * 4 * 14


@pytest.mark.sampled(1)
def test_pubsub(store, topic):
    store.create_topic("idle")
    with store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("t", "idle")
        while subscription._pending_messages:
            subscription.get_message()
        values = fill(topic)
        with at_most(8):
            assert sorted(subscription.get_message(timeout=0)["data"] for _ in values) == values


@pytest.mark.sampled(1)
def test_follow(store, topic):
    values = fill(topic)
    with at_most(4):
        assert values_of(next(store.follow(topic, dict.fromkeys(range(topic.partitions), (0, 0))))) == values


@pytest.mark.sampled(1)
def test_read_and_resolve(store, topic):
    values = fill(topic)
    between = datetime.fromtimestamp(store.context.now_us() / 1e6, UTC)
    ends = topic.resolve("latest")
    fill(topic)
    with at_most(5):
        assert topic.resolve(between) == ends
    with at_most(7):
        assert sorted(topic.read(end=between).read_all()["value"].to_pylist()) == values


def test_slices_are_fetched_together_with_or_without_their_segments(store, topic):
    values = fill(topic)
    schema, _, slices = topic.plan_read()
    bare = [Slice(topic.id, topic.name, each.partition, each.start, each.end, each.lineage, 0) for each in slices]
    for each in (slices, bare):
        with at_most(4):
            batches = list(store.read_slices(each, schema=schema))
        assert sorted(value for batch in batches for value in batch["value"].to_pylist()) == values


def test_fetched_slices_survive_compaction_and_report_damage_in_order(shared, store):
    topic = store.create_topic("t", partitions=3)
    for partition in range(3):
        topic.push(b"%d" % partition, partition=partition)
    slices = topic.plan_read()[2]
    topic.push(LARGE, partition=0)  # closes the inline segment
    store.maintain(grace_us=0)
    assert slices[0].segment.uuid not in [each.id for each in topic.segments(0)]
    shared.sql("UPDATE batches SET crc = crc + 1 WHERE segment = %s", slices[2].segment.uuid)
    records = topic.records(slices)
    assert [next(records).value, next(records).value] == [b"0", b"1"]
    with pytest.raises(jjq.DamagedSegment):
        next(records)


@pytest.mark.sampled(1)
def test_reading_objects_does_not_query_their_address_for_each(store, topic):
    with store.stage() as stage:
        for partition in range(min(20, topic.partitions)):
            stage.write(topic, pa.table({"value": [b"x"]}), partition=partition)
        store.commit(stage.finish())
    with at_most(7):
        assert topic.read().read_all().num_rows == min(20, topic.partitions)
    with store.create_subscriber("t") as subscriber, at_most(8):
        assert len(subscriber.poll()) == min(20, topic.partitions)


def test_decompressed_batches_of_passed_segments_stay_within_hot_bytes(shared, store):
    topic, values = store.create_topic("t"), [b"x" * 300_000] * 10
    for _ in range(12):
        topic.push_many(values)
    with jjq.open(shared.url, hot_bytes=4 << 20, maintenance=False) as small:
        channel, before, count = small.channel("t", "c", create=True), pa.total_allocated_bytes(), 0
        while count < 120:
            deliveries = channel.receive(10, 30)
            assert {each.record.value for each in deliveries} == set(values)
            channel.ack_many(deliveries)
            count += len(deliveries)
        assert len(small.stats()["hot"]["segments"]) == 12  # no fetched bytes had to make room
        assert pa.total_allocated_bytes() - before < 16 << 20
