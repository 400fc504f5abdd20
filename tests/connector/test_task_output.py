"""Small tasks send their rows to the driver, which stages them together."""

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq.write import task_output, writer
from tests.support.writers import LATE_TASK, micro_batch, run_tasks, sink

SCHEMA = {"id": int, "name": str}


def typed(first, count=40):
    return pa.record_batch({"id": range(first, first + count), "name": ["x"] * count})


def by_partition(topic, column):
    found = {}
    for row in topic.read(metadata=["_partition"]).read_all().to_pylist():
        found.setdefault(row["_partition"], []).append(row[column])
    return found


def test_small_tasks_do_not_open_the_store(store, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(writer, "open_store", None)
        patch.setattr(writer, "store_for_stream", None)
        commit = run_tasks(sink(store), [typed(0), typed(0, 0), typed(40)])
    assert store.topics() == []
    commit()
    assert by_partition(store.topic("t"), "id") == {0: list(range(80))}


@pytest.mark.embedded
@pytest.mark.parametrize("key", ["id", None])
def test_a_directory_gets_one_file_per_partition(store, key):
    topic = store.create_topic("t", schema=SCHEMA, partitions=4)
    micro_batch(sink(store, keyColumn=key), [typed(40 * task) for task in range(20)])
    assert len(list(store.path.rglob("*.arrow"))) == 4
    found = by_partition(topic, "id")
    assert all(ids == sorted(ids) for ids in found.values())
    assert sorted(each for ids in found.values() for each in ids) == list(range(800))


@pytest.mark.slow
def test_rows_and_files_keep_task_order_and_a_replay_adds_nothing(store, monkeypatch):
    monkeypatch.setattr(task_output, "TASK_BYTES", 2000)
    tasks = [typed(0), typed(40, 1000), typed(1040), typed(1080), typed(1120, 1000)]
    for _ in range(2):
        micro_batch(sink(store, keyColumn="id", partitions=3), tasks)
    found = by_partition(store.topic("t"), "id")
    assert all(ids == sorted(ids) for ids in found.values())
    assert sorted(each for ids in found.values() for each in ids) == list(range(2120))


@pytest.mark.slow
def test_rows_go_to_the_same_partitions_from_messages_and_from_files(store):
    rows = pa.record_batch(
        {
            "topic": ["a", "b"] * 6,
            "key": [None, None, "k", "l", None, "m"] * 2,
            "partition": [None] * 6 + [1, None, None, 2, 0, None],
            "value": [str(i) for i in range(12)],
        }
    )
    tasks = [rows, rows.slice(0, 2), rows.slice(2, 2), rows.slice(2, 2), rows]
    found = []
    for batch_id, first in enumerate((0, 12 * LATE_TASK)):
        topics = [store.create_topic("a", partitions=3), store.create_topic("b", partitions=4)]
        micro_batch(sink(store, topic=None), dict(enumerate(tasks, first)), batch_id)
        found.append([by_partition(each, "value") for each in topics])
        for each in topics:
            store.delete_topic(each.name)
    assert found[0] == found[1]
    assert sum(len(values) for topic in found[0] for values in topic.values()) == 30


def test_merge_schema_commits_with_the_rows(store):
    store.create_topic("t", schema={"id": int})
    commit = run_tasks(sink(store, mergeSchema=True), {0: typed(0, 1), 1: typed(1, 1), LATE_TASK: typed(2, 1)})
    assert store.topic("t").schema.names == ["id"]
    commit()
    assert store.topic("t").read().read_all().to_pylist() == typed(0, 3).to_pylist()


@pytest.mark.embedded
def test_a_failed_commit_leaves_no_file(store):
    topic = store.create_topic("t", schema=SCHEMA)
    micro_batch(sink(store, writerId="w"), [typed(0)])
    with pytest.raises(jjq.WriterConflict):
        micro_batch(sink(store, writerId="w"), [typed(40)], query="another")
    assert len(list(store.path.rglob("*.arrow"))) == 1
    assert by_partition(topic, "id") == {0: list(range(40))}


def test_the_driver_receives_a_bounded_amount():
    smallest = len(task_output._serialize_batches([pa.record_batch({"a": [True]})]))
    allowances = [task_output.message_allowance(task) for task in range(200_000)]
    assert sum(each for each in allowances if each >= smallest) < 180 << 20
    assert allowances[-1] < smallest
