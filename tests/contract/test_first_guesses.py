"""Calls that users guess from other libraries: counts, first rows, membership, and times as objects."""

import asyncio
import random
from datetime import UTC, datetime, timedelta

import pytest

import jjq
from jjq.base.clock import to_us
from jjq.columns.deferral import deferred_until

BRIEF = timedelta(milliseconds=1)
SELECTIONS = [
    {},
    {"start": 3, "end": 9},
    {"start": -4, "columns": ["n"], "metadata": ["_offset"]},
    {"start": "latest"},
    {"start": "-1 hour", "partitions": [2, 0]},
    {"where": "n > ?", "params": [60], "columns": ["id"]},
    {"on_data_loss": "skip"},
]


def assert_agrees_with_read(topic, **options):
    options = {"latest_by_key": False, **options}
    rows = topic.read(**options).read_all()
    assert topic.count(**options) == len(rows), options
    assert topic.to_polars(**options).to_dicts() == rows.to_pylist(), options
    for n in (0, 1, 45, 1000):
        assert topic.head(n, **options) == rows[:n], options


@pytest.mark.core
@pytest.mark.parametrize("key", [None, "id"])
def test_count_head_and_polars_agree_with_read(store, key):
    numbers = random.Random(1)
    topic = store.create_topic("t", schema={"id": int, "n": int}, key=key, partitions=3, segment_rows=20)
    assert_agrees_with_read(topic)
    assert topic
    for _ in range(6):
        topic.push_many([{"id": numbers.randrange(40), "n": numbers.randrange(100)} for _ in range(20)])
    for options in SELECTIONS:
        assert_agrees_with_read(topic, **options)
    version = topic.versions(1)[0].version
    assert store.delete_rows("t", "n < 20") > 0
    assert len(topic.head()) == 5
    assert_agrees_with_read(topic)
    assert_agrees_with_read(topic, version=version)
    if key:
        assert_agrees_with_read(topic, latest_by_key=True)
        assert_agrees_with_read(topic, latest_by_key=True, where="n > 50")


def test_count_reads_nothing_and_head_only_its_rows(store, monkeypatch):
    topic = store.create_topic("t", segment_rows=10)
    for _ in range(3):
        topic.push_many([b"x"] * 10)
    requested_offsets = []
    read = type(topic.reader).read

    def recording_read(reader, slices, *arguments, **options):
        for log_slice in slices:
            requested_offsets.extend(range(log_slice.start, log_slice.end))
        return read(reader, slices, *arguments, **options)

    monkeypatch.setattr(type(topic.reader), "read", recording_read)
    assert topic.count() == 30
    assert requested_offsets == []
    assert len(topic.head(12)) == 12
    assert requested_offsets == list(range(12))


def test_count_checks_columns_and_metadata_like_read(store, reopen):
    topic = store.create_topic("t", schema={"id": int})
    topic.push({"id": 1})
    for options in ({"columns": ["n"]}, {"columns": ["n"], "where": "id = 1"}, {"metadata": ["offset"]}):
        with pytest.raises(jjq.InvalidArgument):
            topic.count(**options)
    reopen().alter_topic("t", add_columns={"n": int})
    assert topic.count(columns=["n"]) == 1


def test_count_reports_removed_records(store):
    topic = store.create_topic("t")
    topic.push_many([b"x"] * 10)
    topic.trim(4)
    assert topic.count() == 6
    assert topic.count(0, on_data_loss="skip") == 6
    with pytest.raises(jjq.DataLoss):
        topic.count(0)


@pytest.mark.embedded
def test_wrong_options_are_refused(store):
    topic = store.create_topic("t")
    for read in (topic.read, topic.count, topic.head, topic.to_polars, topic.to_pandas, topic.table):
        with pytest.raises(TypeError, match=r"where\?"):
            read(filter="n = 1")
    with pytest.raises(jjq.InvalidArgument):
        topic.head(-1)


def test_membership_follows_the_changes_of_others(connect):
    with connect() as store, connect() as other_store:
        assert "t" not in store
        topic = other_store.create_topic("t")
        assert "t" in store
        assert topic in store
        other_store.rename_topic("t", "u")
        assert "t" not in store
        assert "u" in store
        other_store.delete_topic("u")
        assert "u" not in store
        assert "not a name" not in store
        assert None not in store


def test_timeouts_can_be_timedeltas(store):
    topic = store.create_topic("t")
    with store.create_subscriber("t") as subscriber, store.channel("t", "c", create=True) as channel:
        assert subscriber.pop(BRIEF) is None
        assert subscriber.peek(BRIEF) is None
        assert subscriber.poll(timeout=BRIEF) == []
        assert asyncio.run(channel.areceive(timeout=BRIEF)) == []
        assert not store.await_records([(topic.id, 0, 0)], BRIEF)
        with pytest.raises(jjq.InvalidArgument):
            subscriber.poll(timeout=-BRIEF)
        topic.push(b"x", delay=0.05)
        assert len(channel.receive(timeout=timedelta(days=1))) == 1
    with store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("news")
        assert subscription.get_message(BRIEF) is None
    with store.producer(delivery_timeout_s=timedelta(minutes=1)) as producer:
        future = producer.push("t", b"y")
        producer.flush(timedelta.max)
        assert future.result(BRIEF).offset == 1


def test_delay_can_end_at_a_datetime(store):
    topic = store.create_topic("t")
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    long_ago = datetime(1960, 1, 1, tzinfo=UTC)
    topic.push(b"later", delay=tomorrow)
    topic.push_many([b"later"], delay=tomorrow)
    asyncio.run(topic.apush(b"later", delay=tomorrow))
    with store.producer() as producer:
        producer.push("t", b"later", delay=tomorrow)
    with store.create_subscriber("t") as subscriber:
        assert {deferred_until(record.headers) for record in subscriber.poll()} == {to_us(tomorrow)}
    topic.push(b"now", delay=long_ago)
    with store.channel("t", "c", create=True) as channel:
        (delivery,) = channel.receive(10, timeout=30)
        delivery.requeue(long_ago)
        (delivery,) = channel.receive(10, timeout=30)
        assert delivery.record.value == b"now"
        delivery.requeue(tomorrow)
        assert channel.receive() == []
    for wrong_time in (tomorrow.replace(tzinfo=None), datetime(9999, 1, 1, tzinfo=UTC)):
        with pytest.raises(jjq.InvalidArgument):
            topic.push(b"never", delay=wrong_time)


def test_memory_is_refused_and_a_directory_of_that_name_opens_by_its_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(jjq.InvalidArgument) as raised:
        jjq.open(":memory:")
    assert not (tmp_path / ":memory:").exists()
    with jjq.open(str(raised.value).split("'")[-2], maintenance=False) as store:
        assert store.path == tmp_path / ":memory:"
