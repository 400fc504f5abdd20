"""Requests, caching and failures when consumers read evicted history."""

import threading

import pyarrow as pa
import pytest

import jjq
from tests.support.cold import add_segments, damage, history, key_of, maintain, numbered, values
from tests.support.crashes import elsewhere

pytestmark = pytest.mark.slow


def cached(store):
    """The first offsets of the cold segments in the hot store, after prefetching has finished."""
    assert store.context.hot.await_prefetches(60)
    return [each["start"] for each in store.stats()["hot"]["segments"] if each["cold"]]


def test_every_consumer_crosses_from_cold_to_local(store, topic):
    assert values(topic) == numbered(0, 35)
    popping, polling = (store.create_subscriber("t", start="earliest") for _ in range(2))
    assert [popping.pop().value for _ in range(35)] == numbered(0, 35)
    for take in (polling.poll, store.channel("t", "workers", create=True, start="earliest").receive):
        taken = [each for batch in iter(lambda take=take: take(7, timeout=0), []) for each in batch]
        assert [getattr(each, "record", each).value for each in taken] == numbered(0, 35)


def test_opening_planning_and_monitoring_make_no_requests(store, topic, bucket_proxy):
    store.create_subscriber("t", "late", start="earliest")
    bucket_proxy.requests = 0
    with jjq.open(store.path, read_only=True) as other:
        assert len(other.topic("t").plan(0, 0, 35)) == 4
        stats = other.stats()
        assert (stats["subscribers"][0]["records"], stats["topics"][0]["records"]) == (35, 35)
        assert stats["subscribers"][0]["seconds"] > 0
        second = other.topic("t").segments()[1]
        assert bucket_proxy.requests == 0
        assert other.topic("t").offset_for_timestamp(second.min_timestamp) == {0: 10}
        assert (cached(other), bucket_proxy.requests) == ([10], 2)


def test_hot_store_follows_the_subscribers(store, topic):
    first, second = (store.create_subscriber("t", start="earliest") for _ in range(2))
    assert first.peek().offset == 0
    assert cached(store) == [0]
    first.pop()
    assert cached(store) == [0, 10, 20]
    second.peek()
    assert [first.pop().offset for _ in range(10)][-1] == 10
    assert 0 in cached(store)
    second.sleep()
    assert 0 not in cached(store)
    assert [first.pop().offset for _ in range(10)][-1] == 20
    assert cached(store) == [20]
    first.sleep()
    assert cached(store) == []
    second.wakeup()
    assert cached(store)[:2] == [0, 10]
    second.sleep()
    assert cached(store) == []


def test_warming_skips_sleeping_subscribers(store, topic):
    def warmed():
        with jjq.open(store.path) as restarted:
            restarted.engine.warm()
            return cached(restarted)

    subscriber = store.create_subscriber("t", start={0: 22})
    assert warmed() == [20]
    for wake in (subscriber.wakeup, subscriber.pop):
        subscriber.sleep()
        assert warmed() == []
        wake()
        assert warmed() == [20]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("budget", [0, 10_000])
def test_cache_keeps_to_its_budget(store, budget):
    history(store, segments=12)
    maintain(store)
    with jjq.open(store.path, hot_bytes=budget) as small:
        subscriber = small.create_subscriber("t", start="earliest")
        for expected in numbered(0, 120):
            assert subscriber.pop().value == expected
            hot = small.context.hot.stats()
            assert hot["bytes"] <= (budget or hot["consumer_bytes"])


def test_outage_skips_nothing_and_ends(store, topic, bucket_proxy):
    subscriber = store.create_subscriber("t", start="earliest", on_data_loss="skip")
    channel = store.channel("t", "workers", create=True, start="earliest")
    with bucket_proxy.outage():
        for read in (lambda: values(topic, on_data_loss="skip"), subscriber.pop, lambda: channel.receive(timeout=0)):
            with pytest.raises(jjq.ObjectStoreUnavailable) as raised:
                read()
            assert raised.value.retryable
        add_segments(store, topic, 1)
        assert store.maintain().evicted == 0
        assert store.stats()["cold"]["warning"]
        assert values(topic, start=30) == numbered(30, 45)
        assert [each.code for each in store.verify().problems] == ["unavailable"]
    assert (subscriber.pop().offset, subscriber.skipped) == (0, 0)
    assert channel.receive(timeout=0)[0].record.offset == 0
    assert maintain(store).evicted >= 1
    assert store.stats()["cold"]["warning"] is None


def test_outage_costs_a_redelivery_no_attempt(store, topic, bucket_proxy):
    with store.channel("t", "workers", create=True, start="earliest", max_attempts=2) as channel:
        channel.receive(1, timeout=0)[0].requeue(delay=0)
    with jjq.open(store.path) as other, other.channel("t", "workers") as channel:
        for _ in range(3):
            with bucket_proxy.outage(), pytest.raises(jjq.ObjectStoreUnavailable):
                channel.receive(1, timeout=0)
        (delivery,) = channel.receive(1, timeout=0)
        assert (delivery.record.offset, delivery.attempts) == (0, 2)


def test_repeated_batch_is_recognised_without_the_bucket(store, bucket_proxy):
    topic, table = store.create_topic("t", local_retention_bytes=0), pa.table({"value": [b"a"]})
    first = topic.push_table(table, writer_id="loader", batch_id=1)
    maintain(store)
    with bucket_proxy.outage():
        again = topic.push_table(table, writer_id="loader", batch_id=1)
    assert (again.duplicate, list(again)) == (True, list(first))


@pytest.mark.parametrize("fault", [damage, lambda bucket, key: bucket.delete(key)], ids=["damaged", "missing"])
def test_bad_object_stops_the_reader_before_its_rows(store, topic, bucket, fault):
    segment = topic.segments()[1]
    fault(bucket, key_of(bucket, segment))
    subscriber = store.create_subscriber("t", start="earliest")
    assert [subscriber.pop().value for _ in range(10)] == numbered(0, 10)
    for read in (subscriber.pop, lambda: values(topic)):
        with pytest.raises(jjq.DamagedSegment) as raised:
            read()
        assert (raised.value.path, raised.value.details["lost"]) == (segment.cold_path, (10, 20))


def test_reads_during_eviction_merging_and_deletion(store):
    topic = history(store, segments=1, segment_bytes=1 << 20)

    def churn():
        for _ in range(17):
            add_segments(store, topic, 1)
            maintain(store)

    writer = threading.Thread(target=churn)
    writer.start()
    with jjq.open(store.path, hot_bytes=0) as other:
        while writer.is_alive():
            found = values(other.topic("t"))
            assert found == numbered(0, len(found))
    assert values(topic) == numbered(0, 180)


def test_forked_child_and_its_parent_both_read(store, topic):
    def check():
        assert values(topic) == numbered(0, 35)

    elsewhere(check)
    check()
