"""Kafka consumer groups without members: lag, resets, deletion, and retention that waits for them."""

import pytest

import jjq


@pytest.fixture
def orders(store):
    topic = store.create_topic("orders", partitions=2)
    topic.push_many([b"a"] * 5, partition=0)
    topic.push_many([b"b"] * 3, partition=1)
    return topic


def lag(group):
    return [(each.topic, each.partition, each.position, each.records) for each in group.partitions]


def test_lag_includes_partitions_without_a_commit(store, orders):
    name = 'billing / "é"'
    group = store.reset_group(name, {0: 4}, topic="orders", create=True)
    assert lag(group) == [("orders", 0, 4, 1), ("orders", 1, None, 3)]
    assert (group.state, group.members, group.records) == ("empty", [], 4)
    assert store.groups() == store.groups("orders") == [store.group(name)] == [group]
    assert [(each["records"], each["positions"]) for each in store.stats()["groups"]] == [(4, {"0": 4})]
    orders.empty()
    assert (store.group(name).records, store.group(name).lost) == (0, 1)


def test_reset_and_delete_apply_to_one_topic_or_all(store, orders):
    store.create_topic("refunds").push(b"c")
    store.reset_group("g", "latest", topic="orders", create=True)
    assert store.reset_group("g", "earliest", topic="refunds").records == 1
    assert lag(store.reset_group("g", -2)) == [("orders", 0, 3, 2), ("orders", 1, 1, 2), ("refunds", 0, 0, 1)]
    assert [each.topics for each in store.groups("refunds")] == [["refunds"]]
    store.delete_group("g", topic="refunds")
    assert (store.group("g").topics, store.groups("refunds")) == (["orders"], [])
    store.delete_group("g")
    assert store.groups() == []


def test_invalid_changes_leave_the_group_as_it_was(store, orders):
    store.create_topic("refunds")
    store.create_topic("unread")
    store.reset_group("g", 1, topic="orders", create=True)
    before = store.reset_group("g", 0, topic="refunds")
    for error, change in [
        (jjq.OffsetOutOfRange, lambda: store.reset_group("g", 2)),
        (jjq.InvalidArgument, lambda: store.reset_group("g", {0: 0})),
        (jjq.InvalidArgument, lambda: store.reset_group("new", 0, create=True)),
        (jjq.InvalidArgument, lambda: store.delete_group("g", topic="unread")),
        (jjq.TopicNotFound, lambda: store.reset_group("g", 0, topic="missing")),
        (jjq.GroupNotFound, lambda: store.reset_group("typo", 0, topic="orders")),
        (jjq.GroupNotFound, lambda: store.delete_group("typo")),
        (jjq.InvalidName, lambda: store.group("a\0")),
    ]:
        with pytest.raises(error):
            change()
    assert store.groups() == [before]


@pytest.mark.parametrize(("waits", "starts"), [(["g"], [2, 0]), (True, [4, 4])], ids=["named", "all"])
def test_retention_waits_only_for_a_group_that_it_names(store, waits, starts):
    topic = store.create_topic("t", partitions=2, segment_rows=1, retention_waits=waits)
    for number in range(10):
        topic.push(b"a", partition=number % 2)
    store.reset_group("g", {0: 2}, topic="t", create=True)
    store.alter_topic("t", retention_segments=1)
    store.maintain()
    assert [each.start for each in topic.offsets()] == starts
