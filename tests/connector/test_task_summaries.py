"""What a task sends to the driver does not grow with its rows, and the commit's result is the same."""

import pickle
import random
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.columns.schema import METADATA_TYPES
from jjq.history.versions import WriteDetails
from jjq.plans import summaries, written_keys
from pyspark_jjq.write import bad_rows, task_output
from pyspark_jjq.write.planning import Statement
from pyspark_jjq.write.writer import BatchWriter
from tests.support.writers import run_task, sink

SCHEMA = pa.schema({"id": pa.string(), "total": pa.int64()})
CHANGES = pa.schema(
    [*SCHEMA, ("_deleted", pa.bool_()), ("_headers", METADATA_TYPES["_headers"]), ("jjq.inserted", pa.bool_())]
)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(task_output, "TASK_BYTES", 2000)
    monkeypatch.setattr(written_keys, "ROUND_ROWS", 100)
    monkeypatch.setattr(summaries, "_MERGED_ROWS", 50)


def write(store, tasks, *, overwrite=False, options=(), **statement):
    """Run a task for each list of batches, and commit. Return the size of the largest message."""
    schema = from_arrow_schema(tasks[0][0].schema)
    writer = BatchWriter(sink(store, **dict(options)).options, schema, overwrite, Statement(**statement))
    messages = [run_task(writer, batches, task) for task, batches in enumerate(tasks)]
    writer.commit(messages)
    return max(len(pickle.dumps(message)) for message in messages)


def totals(numbers, total):
    return pa.table({"id": [f"key{number:029}" for number in numbers], "total": [total] * len(numbers)}, SCHEMA)


def merge(store, *tasks):
    """Merge lists of (kind, number) that set the total 1."""
    point = jjq.ReadPoint.of(store.topic("t"))
    batches_by_task = []
    for changes in tasks:
        rows = totals([number for _, number in changes], 1).to_pylist()
        for row, (kind, _) in zip(rows, changes, strict=True):
            row |= {"_deleted": kind == "delete", "_headers": [], "jjq.inserted": kind == "insert" or None}
        batches_by_task.append(pa.Table.from_pylist(rows, CHANGES).to_batches(7))
    statement = {"operation": "merge", "is_merge": True, "has_change_columns": True, "details": WriteDetails("merge")}
    return write(store, batches_by_task, read_at=point, **statement)


def rows_of(store):
    return {int(row["id"][3:]): row["total"] for row in store.topic("t").table().to_pylist()}


@pytest.mark.slow
def test_overwrite_of_a_keyed_table_sends_no_keys(store):
    store.create_topic("t", schema=SCHEMA, key="id", partitions=3).push_table(totals(range(1000), 0))
    tasks = [totals(numbers, 1).to_batches(100) for numbers in (range(500, 2000), range(5), range(5, 50))]
    assert write(store, tasks, overwrite=True) < 4000  # the keys of the first task have 48,000 bytes
    assert rows_of(store) == dict.fromkeys([*range(50), *range(500, 2000)], 1)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("order", ["mixed", "updates first", "inserts first", "few inserts"])
def test_merge_sends_few_keys_and_finds_its_counts_and_collisions(store, order):
    topic = store.create_topic("t", schema=SCHEMA, key="id", partitions=3)
    topic.push_table(totals(range(1000), 0))
    new_numbers = range(1000, 1003 if order == "few inserts" else 1500)
    updates = [("update", number) for number in range(500)]
    inserts = [("insert", number) for number in [*new_numbers, 1000, 900]]  # a key is inserted twice, another replaced
    deletes = [("delete", number) for number in range(800, 1000)]
    changes = inserts + updates if order == "inserts first" else updates + inserts
    if order == "mixed":
        random.Random(0).shuffle(changes)
    for position in (0, len(changes)):
        with pytest.raises(jjq.InvalidArgument, match="0700"):
            merge(store, deletes, [*changes[:position], ("insert", 700), *changes[position:]])
    assert merge(store, deletes, changes) < 6000
    assert rows_of(store) == dict.fromkeys(range(500, 800), 0) | dict.fromkeys([*range(500), *new_numbers, 900], 1)
    _, details = max(topic.version_details().items())
    assert (details.inserted, details.updated, details.deleted) == (len(new_numbers) + 1, 500, 200)


def test_dynamic_overwrite_sends_each_partition_value_once(store):
    start = datetime(2026, 1, 1, tzinfo=UTC)

    def sales(pairs):
        times = [start + timedelta(days=day) for day, _ in pairs]
        return pa.table({"ts": pa.array(times, pa.timestamp("us", "UTC")), "shop": [shop for _, shop in pairs]})

    topic = store.create_topic("t", schema=sales([(0, "a")]).schema)
    topic.push_table(sales([(0, "a"), (0, "b"), (1, "a"), (1, None), (9, "b")]))
    pairs = [(0, "a"), (1, "b"), (1, None)] * 1000
    options = {"partitionedBy": "days(ts),shop", "partitionOverwriteMode": "dynamic"}
    assert write(store, [sales(pairs).to_batches(10)], overwrite=True, options=options, source="elsewhere") < 4000
    stored_rows = store.topic("t").read().read_all()
    assert stored_rows.slice(0, 3) == sales([(0, "b"), (1, "a"), (9, "b")])
    assert len(stored_rows) == 3003


def test_small_tasks_find_their_own_bad_rows(store, monkeypatch):
    monkeypatch.setattr(task_output, "TASK_BYTES", 100_000)
    store.create_topic("t", schema=SCHEMA, key="id")
    rows = pa.table({"id": [None if number % 2 else f"key{number}" for number in range(40)], "total": range(40)})
    writer = BatchWriter(sink(store, deadLetter="bad").options, from_arrow_schema(rows.schema), False)
    messages = [run_task(writer, [batch], task) for task, batch in enumerate(rows.to_batches(20))]
    assert [file.topic for message in messages for file in message.files] == ["bad", "bad"]
    monkeypatch.setattr(bad_rows, "stage_dead_letters", None)
    writer.commit(messages)
    assert rows_of(store) == {number: number for number in range(0, 40, 2)}
    assert len(store.topic("bad").read().read_all()) == 20
