"""Micro-batches and tasks on a directory whose files are compressed and promptly deleted."""

import pickle
from pathlib import Path

import pytest

from pyspark_jjq.read import planning, table_tasks
from tests.support.adapter_requests import Frame
from tests.support.readers import batch, drain, json_round_trip, rows, stream, values
from tests.support.space import commit, maintain_after, push_and_roll, repetitive

pytestmark = pytest.mark.embedded


def test_the_byte_limit_counts_uncompressed_bytes(store):
    store.create_topic("t")
    commit(store, "t", value=repetitive(400))
    reader = stream(store, startingOffsets="earliest", maxBytesPerTrigger=100_000)
    _, batches = drain(reader, json_round_trip(reader.initialOffset()))
    assert sum(map(len, batches)) == 400
    assert 90 < max(map(len, batches)) <= 100


@pytest.mark.slow
@pytest.mark.parametrize("latest", [False, True])
def test_tasks_are_sized_by_uncompressed_bytes(store, monkeypatch, latest):
    monkeypatch.setattr(planning, "TASK_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(planning, "TASK_BYTES_MIN", 1 << 20)
    monkeypatch.setattr(table_tasks, "TASK_BYTES_MIN", 1 << 20)
    store.create_topic("t", schema={"id": int, "data": bytes}, key="id")
    commit(store, "t", id=range(5000), data=repetitive(5000))
    assert store.maintain().snapshots == 1
    reader = Frame(store, topic="t", latestByKey=latest).ask("scan").attachment
    tasks = reader.partitions()
    assert len(tasks) >= 4
    assert [row["id"] for row in rows(reader, tasks)] == list(range(5000))


def test_a_task_that_starts_after_its_files_were_deleted_gets_its_rows(store):
    topic = store.create_topic("t")
    push_and_roll(store, "t", repetitive(50))
    planned_file = Path(topic.segments()[0].path)
    reader = batch(store)
    sent = pickle.dumps((reader, reader.partitions()))
    maintain_after(store, 60)
    assert not planned_file.exists()
    assert values(*pickle.loads(sent)) == repetitive(50)
