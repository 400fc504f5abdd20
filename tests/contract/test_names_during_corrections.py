"""An operation that names its topic takes effect in the successor, if a correction lands after it has found the topic."""

import json

import pytest

from jjq.engine import topics
from tests.support.continued_topics import numbers, rows


def subscribe(store):
    with store.create_subscriber("t", "s", start="earliest") as subscriber:
        assert [record.key for record in subscriber.poll(10, timeout=0)] == [b"1", b"2"]


def subscribe_again(store):
    with store.create_subscriber("t", "old", start="latest", exist_ok=True) as subscriber:
        store.topic("t").push(b"new")
        assert [record.value for record in subscriber.poll(10, timeout=10)] == [b"new"]


def reset_group(store):
    group = store.reset_group("g", "latest", topic="t", create=True)
    assert [at.position for at in group.partitions] == [store.topic("t").offsets()[0].end]


def create_pipe(store):
    store.create_pipe("t", "table")
    store.topic("t").push(json.dumps({"n": 3}))
    store.run_pipes()
    assert numbers(store, "table") == [1, 2, 3]


def alter(store):
    assert store.alter_topic("t", partitions=2).partitions == store.topic("t").partitions == 2


def pause(store):
    store.pause_topic("t", True)
    assert store.topic("t").paused


def empty(store):
    store.empty_topic("t")
    assert store.topic("t").read().read_all().num_rows == 0


def stats(store):
    assert [topic["records"] for topic in store.stats("t")["topics"]] == [2]


def delete(store):
    store.delete_topic("t")
    assert store.topics() == []


@pytest.mark.embedded
@pytest.mark.parametrize("has_consumer", [False, True])
@pytest.mark.parametrize(
    "operation", [subscribe, subscribe_again, reset_group, create_pipe, alter, pause, empty, stats, delete]
)
def test_an_operation_by_name_follows_a_correction(store, monkeypatch, operation, has_consumer):
    store.create_topic("t").push_many(list(map(json.dumps, rows(0, 1, 2))), keys=["0", "1", "2"])
    if has_consumer:
        store.create_subscriber("t", "old", start="latest").close()
    find, removed = topics.find, []

    def find_then_correct(context, name):
        row = find(context, name)
        monkeypatch.setattr(topics, "find", find)
        removed.append(store.delete_rows("t", "_key = X'30'"))
        return row

    monkeypatch.setattr(topics, "find", find_then_correct)
    operation(store)
    assert removed == [1]
