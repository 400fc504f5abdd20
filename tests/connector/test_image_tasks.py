"""The Spark tasks that read the changes of one swap."""

import pickle

import pyarrow as pa
import pytest
from pyspark.sql.types import StructType

import jjq
from pyspark_jjq.adapter.stream import MicroBatchReader, prune_columns
from pyspark_jjq.read.image_tasks import image_tasks
from pyspark_jjq.read.ranges import LossPolicy
from tests.support import readers
from tests.support.images import edit, last_swap
from tests.support.kept_segments import add_segment

REMOVALS = {"delete", "update_preimage"}


def numbers(values):
    return pa.table({"n": pa.array(values, pa.int64())})


def feed_reader(store, used=None, **options):
    batch = readers.batch(store, readChangeFeed=True, **options)
    rows = batch.rows if used is None else prune_columns(batch.rows, used)
    return MicroBatchReader(batch.options, rows, LossPolicy(batch.options.fail_on_data_loss))


def plan(store, reader, partitions=None, swap=None):
    tasks = image_tasks(reader.options, swap or last_swap(store), "t", partitions, reader.policy)
    return pickle.loads(pickle.dumps(tasks))


def rows_by_task(reader, tasks):
    return [[tuple(row.values()) for row in readers.rows(reader, [task])] for task in tasks]


def changes(store, used=None, **options):
    reader = feed_reader(store, used, **options)
    return [row for rows in rows_by_task(reader, plan(store, reader)) for row in rows]


@pytest.fixture
def merged(store):
    """A correction of 0 to 39 that deletes the multiples of 5, adds 100 to other even numbers, and inserts 200."""
    store.create_topic("t", schema={"n": int}, partitions=2)
    for first in range(0, 40, 10):
        add_segment(store, numbers(range(first, first + 10)), partition=first // 20)
    edits = {divmod(n, 20): {"n": n + 100} for n in range(0, 40, 2)}
    edit(store, edits | {divmod(n, 20): None for n in range(0, 40, 5)}, numbers([200]))
    updated_values = [n for n in range(0, 40, 2) if n % 5]
    return {
        *((n, "delete") for n in range(0, 40, 5)),
        *((n, "update_preimage") for n in updated_values),
        *((n + 100, "update_postimage") for n in updated_values),
        (200, "insert"),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "task_count"), [({}, 2), ({"minPartitions": 5}, 10), ({"maxRecordsPerPartition": 3}, 14)], ids=str
)
def test_removals_precede_additions_and_a_repeat_has_the_same_tasks(store, merged, options, task_count):
    reader = feed_reader(store, **options)
    task_rows = rows_by_task(reader, plan(store, reader))
    assert len(task_rows) >= task_count
    assert max(map(len, task_rows)) <= options.get("maxRecordsPerPartition", len(merged))
    assert sorted(row for rows in task_rows for row in rows) == sorted(merged)
    sides = [{change_type not in REMOVALS for _, change_type in rows} for rows in task_rows if rows]
    assert sides == [{False}] * sides.count({False}) + [{True}] * sides.count({True})
    store.topic("t").push_table(numbers([300]))
    assert store.maintain().errors == []
    assert rows_by_task(reader, plan(store, reader)) == task_rows


@pytest.mark.slow
def test_large_swap_is_divided_without_options(store):
    store.create_topic("t", schema={"n": int}).push_table(pa.table({"n": pa.arange(0, 600_000)}))
    store.delete_rows("t", "n > 0")
    reader = feed_reader(store)
    tasks = plan(store, reader)
    row_counts = [sum(map(len, reader.read(task))) for task in tasks]
    assert (len(tasks), sum(row_counts)) == (3, 599_999)
    assert len(pickle.dumps(tasks)) < 3000


@pytest.mark.slow
def test_only_assigned_partitions_are_read(store, merged):
    reader = feed_reader(store, metadata="_partition")
    rows = [row for rows in rows_by_task(reader, plan(store, reader, [1])) for row in rows]
    assert {partition for _, _, partition in rows} == {1}
    assert {n for n, _, _ in rows} - {200} == {n for n, _ in merged if n % 100 >= 20}


@pytest.mark.slow
def test_where_tests_each_image_its_type_and_its_version(store, merged):
    version = last_swap(store).after.version
    assert changes(store, where="n IN (2, 3, 104)") == [(2, "update_preimage"), (104, "update_postimage")]
    assert changes(store, where="_change_type = 'delete' AND n < 6") == [(0, "delete"), (5, "delete")]
    assert changes(store, where=f"_commit_version = {version} AND n = 200") == [(200, "insert")]
    assert changes(store, where=f"_commit_version != {version}") == []


@pytest.mark.slow
def test_commit_columns_and_pruned_columns(store, merged):
    version = last_swap(store).after
    rows = changes(store, metadata="_commit_version,_commit_timestamp,_topic")
    time = pa.scalar(version.timestamp, pa.timestamp("us", "UTC")).as_py()
    assert {row[2:] for row in rows} == {(version.version, time, "t")}
    assert len(changes(store, StructType())) == len(merged)
    assert sorted(changes(store, StructType().add("_change_type", "string"))) == sorted((kind,) for _, kind in merged)


def test_old_rows_get_the_columns_of_the_query(store):
    schema = pa.schema([("n", pa.int32())])
    store.create_topic("t", schema=schema).push_table(pa.table({"n": [1]}, schema))
    draft = store.draft_topic("t", schema={"n": int, "note": str})
    draft.push_table(pa.table({"n": [1 << 40], "note": ["new"]}))
    store.swap_topic(draft)
    assert changes(store) == [(1, None, "delete"), (1 << 40, "new", "insert")]
    assert changes(store, where="note IS NULL") == [(1, None, "delete")]


def test_topic_without_a_schema_has_kafkas_columns(store):
    topic = store.create_topic("t")
    topic.push(b"a", key=b"k", headers={"h": b"1"})
    topic.push(b"b")
    store.delete_rows("t", "_offset = 0")
    assert changes(store, columns="key,value,topic,offset", includeHeaders=True) == [
        (b"k", b"a", "t", 0, "delete", [{"key": "h", "value": b"1"}])
    ]


@pytest.mark.slow
def test_erased_replaced_topic_fails_planning_and_tasks_unless_loss_is_accepted(store, merged):
    reader = feed_reader(store)
    swap = last_swap(store)
    tasks = plan(store, reader)
    store.vacuum("t", 0)
    with pytest.raises(jjq.DataLoss, match=r"history.*failOnDataLoss"):
        plan(store, reader, swap=swap)
    for task in tasks:
        with pytest.raises(jjq.DataLoss, match=r"history.*failOnDataLoss"):
            rows_by_task(reader, [task])
    lenient_reader = feed_reader(store, failOnDataLoss=False)
    assert rows_by_task(lenient_reader, tasks) == [[], [(200, "insert")]]
    assert rows_by_task(lenient_reader, plan(store, lenient_reader, swap=swap)) == [[(200, "insert")]]


def test_rows_trimmed_after_planning_fail_a_task_unless_loss_is_accepted(store):
    store.create_topic("t", schema={"n": int}).push_table(numbers([1]))
    store.overwrite_topic("t", numbers([2, 3]))
    reader = feed_reader(store)
    tasks = plan(store, reader)
    store.topic("t").trim(2)
    with pytest.raises(jjq.DataLoss, match="failOnDataLoss"):
        rows_by_task(reader, tasks)
    assert rows_by_task(feed_reader(store, failOnDataLoss=False), tasks) == [[(1, "delete")], [(3, "insert")]]
