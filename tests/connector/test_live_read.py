"""The option liveRead, under which the tasks that Spark keeps for a DataFrame read current records on every run."""

import pickle

import pytest

import jjq
from tests.support.readers import batch, rows


def planned_once(store, **options):
    """Return the task count, and a function that runs the same tasks again."""
    reader = batch(store, liveRead=True, **options)
    saved = pickle.dumps(reader), pickle.dumps(tasks := reader.partitions())
    return len(tasks), lambda: sorted(tuple(row.values()) for row in rows(*map(pickle.loads, saved)))


@pytest.mark.parametrize(("options", "tasks"), [({}, 1), ({"minPartitions": 3}, 3)])
@pytest.mark.slow
def test_each_run_sees_the_current_table(store, options, tasks):
    topic = store.create_topic("t", schema={"id": int, "name": str}, key="id", partitions=4, sync="none")
    count, read = planned_once(store, latestByKey=True, where="name != 'hidden'", **options)
    assert (count, read()) == (tasks, [])
    topic.push_many([{"id": n, "name": "a"} for n in range(9)])
    assert read() == [(n, "a") for n in range(9)]
    topic.push_many([{"id": 0, "name": "b"}, {"id": 1, "name": "hidden"}])
    topic.delete_many(range(3, 9))
    assert read() == [(0, "b"), (2, "a")]


@pytest.mark.embedded
def test_the_task_count_follows_the_size_of_the_table(store):
    topic = store.create_topic("t", partitions=3, sync="none")
    for partition in range(3):
        topic.push(bytes(5 << 20), partition=partition)
    count, read = planned_once(store, columns="partition")
    assert (count, read()) == (3, [(0,), (1,), (2,)])


def test_new_partitions_and_topics_are_read_once(store):
    store.create_topic("t1", sync="none").push(b"a")
    _, read = planned_once(store, subscribePattern="t.", columns="value", minPartitions=2)
    grown = store.alter_topic("t1", partitions=3)
    grown.push(b"b", partition=1)
    grown.push(b"c", partition=2)
    store.create_topic("t2", sync="none").push(b"d")
    assert read() == [(b"a",), (b"b",), (b"c",), (b"d",)]


def test_a_key_that_moves_later_is_an_error(store):
    store.create_topic("t", sync="none").push(b"old", key="k")
    _, read = planned_once(store, latestByKey=True, columns="value")
    assert read() == [(b"old",)]
    store.alter_topic("t", partitions=2).push(b"new", key="k", partition=1)
    with pytest.raises(jjq.KeyMoved):
        read()


def test_a_deleted_topic_is_an_error_and_its_replacement_is_checked(store):
    store.create_topic("t", schema={"id": int})
    _, read = planned_once(store)
    store.delete_topic("t")
    with pytest.raises(jjq.TopicNotFound):
        read()
    store.create_topic("t", schema={"id": int}).push({"id": 1})
    assert read() == [(1,)]
    store.delete_topic("t")
    store.create_topic("t", schema={"id": int}, key="id").delete(1)
    with pytest.raises(jjq.InvalidArgument):
        read()
