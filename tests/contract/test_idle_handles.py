"""Handles that were not used while their topic was corrected several times."""

import pyarrow as pa
import pytest

import jjq
from tests.support.continued_topics import create, numbers, rows


def correct(store, erases):
    store.delete_rows("t", "n = 0")
    store.alter_topic("t", partitions=2)
    store.delete_rows("t", "n = 2")
    if erases:
        store.erase_replaced("t")


@pytest.mark.parametrize("erases", [False, True])
def test_consumers_describe_the_successor(store, erases):
    topic, subscriber = create(store), store.create_subscriber("t", "s", start="latest")
    channel = store.channel("t", "c", create=True, start="latest")
    store.delete_rows("t", "n = 0")
    if erases:
        store.erase_replaced("t")
    topic.push_many(rows(4, 5))
    topic.pause()
    assert (subscriber.describe()["records"], channel.describe()["topic_paused"]) == (2, True)


def test_pushes_find_a_partition_of_the_successor(store):
    one, many, table = create(store), store.topic("t"), store.topic("t")
    correct(store, erases=False)
    one.push({"n": 4}, partition=1)
    many.push_many(rows(5), partition=1)
    table.push_table(pa.table({"n": [6]}), partition=1)
    assert numbers(store) == [1, 3, 4, 5, 6]


@pytest.mark.slow
@pytest.mark.parametrize("erases", [False, True])
def test_a_stage_follows_the_handle_to_the_successor(store, erases):
    topic = create(store)
    correct(store, erases)
    with store.stage() as stage:
        for n, partition in ((4, 0), (6, 1), (5, 0)):
            stage.write(topic, pa.table({"n": [n]}), partition=partition)
        store.commit(stage.finish())
    assert numbers(store) == [1, 3, 4, 5, 6]


@pytest.mark.slow
@pytest.mark.parametrize("erases", [False, True])
def test_a_subscription_does_not_get_the_table_again(store, erases):
    topic = create(store)
    store.delete_rows("t", "n = 1")
    with store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("t")
        topic.push({"n": 4})
        correct(store, erases)
        topic.push({"n": 5}, partition=0)
        messages = subscription.listen()
        assert [next(messages)["data"] for _ in range(2)] == rows(4, 5)


@pytest.mark.slow
@pytest.mark.parametrize("erases", [False, True])
def test_the_handle_that_paused_a_topic_unpauses_its_successor(store, erases):
    topic, channel = create(store), store.channel("t", "c", create=True, start=3)
    topic.pause()
    correct(store, erases)
    topic.unpause()
    assert [delivery.record.value for delivery in channel.receive(9)] == rows(3)
    store.topic("t").pause()
    assert topic.paused


def test_a_moved_handle_refuses_an_offset_that_now_means_another_record(store):
    topic = create(store)
    store.delete_rows("t", "n = 2")
    topic.push({"n": 4})
    saved = 1
    for call in (topic.change_feed, topic.trim, lambda offset: topic.read(end=offset)):
        for position in (saved, {0: saved}):
            with pytest.raises(jjq.TopicDeleted):
                call(position)
    assert topic.read().read_all()["n"].to_pylist() == [0, 1, 3, 4]
    assert topic.read(3).read_all()["n"].to_pylist() == [3, 4]
    assert len(store.topic("t").read(saved).read_all()) == 4
