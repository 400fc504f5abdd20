"""A stream's first micro-batch while the base moves and the old files are removed, without a JVM."""

import itertools
import pickle

import pyarrow as pa
import pytest

import jjq
from jjq.scans import planning
from pyspark_jjq.read import scans
from tests.support.readers import stream
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")
SPLITS = [{}, {"minPartitions": 6}, {"maxRecordsPerPartition": 7}]


@pytest.fixture
def topic(store, monkeypatch):
    monkeypatch.setattr(scans, "SEALED_BATCH_BYTES", 1)
    topic = store.create_topic("t", schema={"id": int, "n": int}, key="id", partitions=2, history="1 day", sync="none")
    topic.push_many([{"id": each, "n": 0} for each in range(30)])
    pass_history(store)
    topic.push_many([{"id": each, "n": n} for n in (1, 2) for each in range(0, 40, 3)])
    return topic


def first_batch(store, before_move, **options):
    """The rows of all tasks, if the base moves after some Arrow batches."""
    options |= {"metadata": "_partition,_offset"} if store.topic("t").schema else {}
    reader = stream(store, startingOffsets="earliest", **{"latestByKey": False} | options)
    start = reader.initialOffset()
    tasks = pickle.loads(
        pickle.dumps(reader.partitions(start, reader.latestOffset(start, reader.getDefaultReadLimit())))
    )
    assert len(tasks) >= options.get("minPartitions", 1)
    batches = (each.to_pylist() for task in tasks for each in reader.read(task))
    early = list(itertools.islice(batches, before_move))
    pass_history(store)
    rows = [{name.lstrip("_"): value for name, value in row.items()} for row in itertools.chain(*early, *batches)]
    assert len({(row["partition"], row["offset"]) for row in rows}) == len(rows)
    return sorted(rows, key=lambda row: row["offset"])


def applied(rows):
    return {key: row["n"] for key, row in {row["id"]: row for row in rows}.items() if not row.get("deleted")}


@pytest.mark.sampled(4, fast=1)
@pytest.mark.parametrize("before_move", [0, 1, 5])
@pytest.mark.parametrize("options", SPLITS, ids=str)
def test_tasks_continue_in_the_new_base(store, topic, options, before_move):
    assert applied(first_batch(store, before_move, **options)) == applied(topic.table().to_pylist())


@pytest.mark.slow
def test_statistics_rule_out_deletes_in_sealed_segments(store, topic, monkeypatch):
    monkeypatch.setattr(planning, "_CHECKED_BYTES", 0)
    pass_history(store)
    with store.stage() as stage:
        stage.write(topic, pa.table({"id": range(30), "n": [3] * 30}))
        store.commit(stage.finish())
    assert applied(first_batch(store, 1)) == applied(topic.table().to_pylist())


@pytest.fixture(params=SPLITS[:2], ids=str)
def options(request, backend):
    """In a shared store, a single task would have fetched the deletes before the base moves."""
    return ({"minPartitions": 2} if backend == "shared" else {}) | request.param


@pytest.mark.slow
@pytest.mark.parametrize("check_bytes", [0, 1 << 20])
def test_a_dropped_delete_of_a_returned_row_is_data_loss(store, topic, monkeypatch, options, check_bytes):
    monkeypatch.setattr(planning, "_CHECKED_BYTES", check_bytes)
    topic.delete_many(range(10))
    with pytest.raises(jjq.DataLoss):
        first_batch(store, 1, **options)


@pytest.mark.slow
def test_accepting_the_loss_keeps_every_current_row(store, topic, caplog, options):
    topic.delete_many(range(10))
    found = applied(first_batch(store, 1, failOnDataLoss=False, **options))
    assert found.items() >= applied(topic.table().to_pylist()).items()
    assert "jjq.spark" in [each.name for each in caplog.records]


@pytest.mark.parametrize("value", [b"new", None])
@pytest.mark.slow
def test_a_null_value_is_a_delete_in_a_compacted_topic(store, value):
    topic = store.create_topic("t", cleanup_policy="compact", history="1 day", sync="none")
    topic.push(b"old", key=b"a")
    pass_history(store)
    topic.push(value, key=b"a")
    if value is None:
        with pytest.raises(jjq.DataLoss):
            first_batch(store, 1)
    else:
        assert [row["value"] for row in first_batch(store, 1)] == [b"old", b"new"]
