"""Subscribers and channels deliver no rows of a base, so a start that asks for those rows is refused."""

import itertools
import threading
import time

import pytest

import jjq
from tests.support.tables import pass_history


@pytest.fixture
def topic(store):
    """A topic with three rows in its base, and one in its log."""
    topic = store.create_topic("t", schema={"id": int, "n": int}, key="id", partitions=2, history="1 day", sync="none")
    topic.push_many([{"id": key, "n": 0} for key in range(3)])
    pass_history(store)
    topic.push({"id": 3, "n": 0})
    return topic


@pytest.fixture(params=["subscriber", "channel"])
def consume(request, store):
    """A function that opens the consumer `c`, and returns a function that takes its next rows."""

    def open_subscriber(**options):
        subscriber = store.create_subscriber("t", "c", exist_ok=True, **options)
        return lambda: [record.value for record in subscriber.poll()]

    def open_channel(**options):
        channel = store.channel("t", "c", create=True, ordered=True, **options)

        def take():
            deliveries = channel.receive(100)
            channel.ack_many(deliveries)
            return [delivery.record.value for delivery in deliveries]

        return take

    return open_subscriber if request.param == "subscriber" else open_channel


@pytest.mark.core
def test_start_within_the_base_is_refused(store, topic, consume):
    for options in ({}, {"start": "beginning"}, {"start": "-1 hour"}, {"start": {}}, {"start": 0}):
        with pytest.raises(jjq.DataLoss):
            consume(**options)
    assert store.subscribers() == []
    assert store.channels() == []
    take = consume(start=topic.resolve("earliest"))
    assert [row["id"] for row in take()] == [3]


@pytest.mark.slow
def test_consumer_from_before_the_base_goes_on(store, consume):
    topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day", sync="none")
    topic.push({"id": 1})
    pass_history(store)
    consume(start="latest")
    topic.push({"id": 2})
    take = consume(start="earliest")
    assert [row["id"] for row in take()] == [2]


@pytest.mark.embedded
def test_start_is_accepted_unless_the_base_has_rows(store):
    topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day", sync="none")
    topic.push({"id": 1})
    store.create_subscriber("t", "before")
    topic.delete(1)
    pass_history(store)
    topic.push({"id": 2})
    assert store.create_subscriber("t", "after").pop().value["id"] == 2


def test_seek_into_the_base_is_refused(store, topic):
    subscriber = store.create_subscriber("t", start="latest", on_data_loss="skip")
    end_offsets = subscriber.positions()
    partition = next(bounds.partition for bounds in topic.offsets() if bounds.start)
    for start in ("earliest", {partition: "earliest"}):
        with pytest.raises(jjq.DataLoss):
            subscriber.seek(start)
    assert subscriber.positions() == end_offsets
    subscriber.seek({1 - partition: "latest"})
    subscriber.seek(topic.resolve("earliest"))
    assert subscriber.pop().value["id"] == 3


@pytest.mark.slow
def test_advised_recipe_gets_every_row_beside_a_writer(store, topic, consume):
    stop = threading.Event()
    has_written = threading.Semaphore(0)

    def write():
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count(1)):
            topic.push({"id": 2 + number % 7, "n": number, "_deleted": number % 3 == 0})
            topic.push({"id": 100 + number, "n": number})
            has_written.release()
            time.sleep(0.001)

    def await_writes():
        while has_written.acquire(blocking=False):
            pass
        for _ in range(3):
            assert has_written.acquire(timeout=30)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        await_writes()
        take = consume(start="latest")
        await_writes()
        numbers = {row["id"]: row["n"] for row in store.topic("t").table().to_pylist()}
        await_writes()
    finally:
        stop.set()
        writer.join()
    while rows := take():
        for row in rows:
            if row["_deleted"]:
                numbers.pop(row["id"], None)
            else:
                numbers[row["id"]] = row["n"]
    assert numbers == {row["id"]: row["n"] for row in topic.table().to_pylist()}
    assert {0, 1} <= numbers.keys()
