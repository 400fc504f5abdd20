"""The byte limit of `Channel.receive`, on first delivery and on redelivery."""

import random
from collections import Counter

import pyarrow as pa
import pytest

import jjq


def offsets(deliveries):
    return [each.record.offset for each in deliveries]


@pytest.fixture(params=[1, 2], ids=["first", "redelivered"])
def attempt(request):
    return request.param


def open_channel(store, attempt):
    """A channel of topic `t` that will deliver every record with this attempt number."""
    with store.channel("t", "c", create=True, max_attempts=2) as channel:
        while attempt == 2 and channel.receive(1000):
            pass
    return store.channel("t", "c")


@pytest.mark.parametrize(("limit", "count"), [(1, 1), (199, 1), (200, 2), ("0.5KB", 5), (900, 8), (None, 8)])
@pytest.mark.sampled(fast=4)
def test_records_that_do_not_fit_stay_available_and_use_no_attempt(store, attempt, limit, count):
    store.create_topic("t", sync="none").push_many([bytes(100)] * 10)
    channel = open_channel(store, attempt)
    first = channel.receive(8, max_bytes=limit)
    assert offsets(first) == list(range(count))
    assert channel.counts().in_flight == count
    rest = store.channel("t", "c").receive(100)
    assert offsets(rest) == list(range(count, 10))
    assert {each.attempts for each in first + rest} == {attempt}
    assert channel.counts().delivered == 10 * attempt


def test_oversized_record_comes_alone(store, attempt):
    store.create_topic("t", sync="none").push_many([b"a", bytes(1000), b"b", b"c", bytes(5000), b""])
    channel = open_channel(store, attempt)
    assert [offsets(channel.receive(10, max_bytes=1000)) for _ in range(5)] == [[0], [1], [2, 3], [4], [5]]


def test_keys_and_headers_count(store, attempt):
    topic = store.create_topic("t", sync="none")
    for _ in range(5):
        topic.push(bytes(10), key=bytes(40), headers={"h": bytes(49)})
    assert offsets(open_channel(store, attempt).receive(5, max_bytes=299)) == [0, 1]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (pa.list_(pa.bool_()), [True] * 1000),
        (pa.struct([("flags", pa.list_(pa.bool_()))]), {"flags": [True] * 1000}),
        (pa.map_(pa.int16(), pa.bool_()), [(number, True) for number in range(500)]),
    ],
)
def test_nested_values_count_as_in_poll(store, kind, value):
    store.create_topic("t", schema=pa.schema([("v", kind)]), sync="none").push_many([{"v": value}] * 5)
    received = open_channel(store, 1).receive(5, max_bytes=20_000)
    assert len(received) == len(store.create_subscriber("t").poll(max_bytes=20_000)) == 2


def test_redelivered_and_new_records_share_the_limit(store):
    store.create_topic("t", sync="none").push_many([bytes(100)] * 10)
    channel = open_channel(store, 1)
    channel.requeue_many(channel.receive(2))
    assert [each.attempts for each in channel.receive(10, max_bytes=350)] == [2, 2, 1]


@pytest.mark.slow
@pytest.mark.always_on("broker")
def test_default_limit(store, backend):
    topic = store.create_topic("t", sync="none")
    for _ in range(17):
        topic.push(bytes(4 << 20))
    assert len(open_channel(store, 2).receive(100)) == (2 if backend == "broker" else 16)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.slow
def test_random_limits_and_requeues_deliver_everything(store, ordered):
    rng = random.Random(7)
    topic = store.create_topic("t", partitions=3, sync="none")
    for _ in range(80):
        topic.push(bytes(rng.randrange(300)), key=b"%d" % rng.randrange(10))
    channel = store.channel("t", "c", create=True, ordered=ordered, max_attempts=None)
    attempts, last_acked = Counter(), {}
    while batch := channel.receive(20, max_bytes=(limit := rng.randrange(1, 1500))):
        assert len(batch) == 1 or sum(len(each.record.value) + 1 for each in batch) <= limit
        rng.shuffle(batch)
        for each in batch:
            record = each.record
            attempts[record] += 1
            assert each.attempts == attempts[record]
            if rng.random() < 0.5:
                each.requeue()
            else:
                assert not ordered or record.offset > last_acked.get(record.key, -1)
                last_acked[record.key] = record.offset
                each.ack()
    assert channel.counts().acked == len(attempts) == 80


def test_invalid_limit_is_refused(store, topic):
    channel = store.channel(topic.name, "c", create=True)
    for limit in 0, -1, True, 1.5, "many":
        with pytest.raises(jjq.InvalidArgument):
            channel.receive(max_bytes=limit)
    assert channel.counts().delivered == 0
