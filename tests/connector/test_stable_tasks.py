"""A repeated micro-batch, and a second load() of an unchanged topic, have the same rows in the same tasks and order."""

import json
import logging
import os
import random

import pyarrow as pa
import pytest

from jjq import InvalidArgument, Slice
from pyspark_jjq.options.parse import parse_source
from pyspark_jjq.read import batch_reader as reading
from pyspark_jjq.read import layouts, planning
from tests.support.adapter_requests import Frame
from tests.support.cold import evict_everything, maintain
from tests.support.readers import ALL, batch, close_stores, json_round_trip, rows, stream
from tests.support.stores import roll
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")

PARTITIONS = 3
KEYED = {"key": "id"}
READS = {
    "log": ({}, {}),
    "filtered_log": ({}, {"where": "n < 30 OR n > 170"}),
    "two_topics": ({}, {"subscribe": "u,t"}),
    "changes": (KEYED, {}),
    "table": (KEYED, {"latestByKey": True}),
    "filtered_table": (KEYED, {"latestByKey": True, "where": "n > 120"}),
    "lookup": (KEYED, {"latestByKey": True, "where": "id IN (3, 5, 8, 13, 21)"}),
    "sequenced_table": ({"key": "id", "sequence_by": "n"}, {"latestByKey": True}),
    "feed": (KEYED, {"readChangeFeed": True}),
}
SPLITS = {"default": {}, "minimum": {"minPartitions": 5}, "maximum": {"maxRecordsPerPartition": 25}}
# Each has a limit for packing, with which the test's few records count as a small or a large read.
SIZES = {"small": planning.PACKED_BYTES, "medium": 15_000, "large": 2000}


def use_size(monkeypatch, size):
    monkeypatch.setattr(planning, "PACKED_BYTES", SIZES[size])
    monkeypatch.setattr(planning, "TASK_BYTES_MIN", 8 * SIZES[size])
    monkeypatch.setattr(layouts, "TABLE_DIVISOR", 4 if size == "large" else 1000)


def write(store, draw, first=0, *, name="t", distinct=False, **settings):
    """Write 200 rows in commits and pushes of random sizes."""
    schema = {"id": int, "n": int}
    topic = store.create_topic(name, schema=schema, partitions=PARTITIONS, sync="none", exist_ok=True, **settings)
    edges = [first, *sorted(draw.sample(range(first + 1, first + 200), 7)), first + 200]
    for numbers in map(range, edges, edges[1:], strict=False):
        table = pa.table({"id": numbers if distinct else draw.choices(range(60), k=len(numbers)), "n": numbers})
        partition = None if topic.key else draw.randrange(PARTITIONS)
        if draw.random() < 0.3:
            topic.push_table(table, partition=partition)
        else:
            with store.stage() as stage:
                stage.write(topic, table, partition=partition)
                store.commit(stage.finish())


@pytest.fixture
def events(store, monkeypatch, tmp_path):
    """Yields after each thing that may happen between two plans without changing any row."""

    def happen():
        for topic in store.topics():
            for partition in range(PARTITIONS):
                roll(store, topic.name, partition)
        yield "rolled"
        maintain(store)
        yield "compacted"
        if "://" not in store.location:
            store.set_cold_store((tmp_path / "cold").as_uri())
            evict_everything(store)
            assert not any(segment.local for segment in store.topic("t").segments() if segment.rows)
        close_stores()
        monkeypatch.setattr(os, "process_cpu_count", lambda: 64)
        yield "evicted, and restarted on more cores"

    monkeypatch.setattr(os, "process_cpu_count", lambda: 2)
    return happen()


def contents(reader, tasks):
    return [rows(reader, [task]) for task in tasks]


def loaded(store, **options):
    reader = batch(store, **{"latestByKey": False} | options)
    return contents(reader, reader.partitions())


def changes(store, **options):
    return stream(
        store, **options, **({"includeDeletes": True} if "latestByKey" in options else {"latestByKey": False})
    )


def next_batch(reader, start, limit=ALL):
    end = json_round_trip(reader.latestOffset(start, limit))
    return end, contents(reader, reader.partitions(start, end))


def repeated(store, start, end, **options):
    """The micro-batch as a restarted query plans it."""
    reader = changes(store, **options)
    return contents(reader, reader.partitions(start, end))


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("split", SPLITS)
@pytest.mark.parametrize("read", READS)
def test_maintenance_changes_neither_a_load_nor_a_micro_batch(store, events, monkeypatch, read, split, size):
    use_size(monkeypatch, size)
    settings, options = READS[read][0], READS[read][1] | SPLITS[split]
    draw = random.Random(f"{read} {split} {size}")
    write(store, draw, **settings)
    if "subscribe" in options:
        write(store, draw, name="u")
    reader = changes(store, startingOffsets="earliest", **options)
    offsets, expected = [json_round_trip(reader.initialOffset())], []
    for first in (200, None):
        end, tasks = next_batch(reader, offsets[-1])
        offsets.append(end)
        expected.append(tasks)
        if first:
            write(store, draw, first, **settings)
    first_load = loaded(store, **options)
    assert any(first_load)
    assert any(expected[0])
    for event in events:
        assert loaded(store, **options) == first_load, event
        for start, end, tasks in zip(offsets, offsets[1:], expected, strict=False):
            assert repeated(store, start, end, **options) == tasks, event


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("options", [{}, {"latestByKey": True}, {"readChangeFeed": True}], ids=str)
def test_a_new_base_moves_no_row(store, monkeypatch, options, size):
    """The keys are distinct, so the base has every record that it replaces."""
    use_size(monkeypatch, size)
    draw = random.Random(0)
    write(store, draw, distinct=True, key="id", history="1 day")
    pass_history(store)
    write(store, draw, 200, distinct=True, key="id", history="1 day")
    reader = changes(store, startingOffsets="earliest", **options)
    start = json_round_trip(reader.initialOffset())
    end, expected = next_batch(reader, start)
    first_load = loaded(store, **options)
    assert sum(map(len, expected)) == 400
    pass_history(store)
    assert all(at.start == at.end for at in store.topic("t").offsets())
    assert repeated(store, start, end, **options) == expected
    assert loaded(store, **options) == first_load


@pytest.mark.slow
@pytest.mark.parametrize("size", ["small", pytest.param("large", marks=pytest.mark.slow)])
def test_ranges_of_event_time_repeat(store, events, monkeypatch, size):
    use_size(monkeypatch, size)
    write(store, random.Random(0))
    options = {"eventTimeOrder": "_timestamp", "maxOffsetsPerTrigger": 90, "minPartitions": 2}
    reader = changes(store, startingOffsets="earliest", **options)
    start, batches = json_round_trip(reader.initialOffset()), []
    while (found := next_batch(reader, start, reader.getDefaultReadLimit()))[0] != start:
        batches.append((start, *found))
        start = found[0]
    assert len(batches) > 1
    assert sorted(row["n"] for *_, tasks in batches for task in tasks for row in task) == list(range(200))
    for event in events:
        for start, end, tasks in batches:
            assert repeated(store, start, end, **options) == tasks, event


@pytest.mark.parametrize("read", ["filtered_log", pytest.param("table", marks=pytest.mark.slow)])
def test_two_loads_through_the_adapter_agree(store, monkeypatch, read):
    def tasks(**request):
        reader = Frame(store, topic="t", **options).ask("scan", cores=1, **request).attachment
        return contents(reader, reader.partitions())

    use_size(monkeypatch, "large")
    settings, options = READS[read]
    write(store, random.Random(0), **settings)
    expected = tasks(exactTasks=True)
    maintain(store)
    assert tasks(exactTasks=True) == expected
    assert [row for task in tasks() for row in task] == [row for task in expected for row in task]


def large_records(store, monkeypatch):
    """One partition has records of 2 KB, and the other as many of one byte."""
    monkeypatch.setattr(planning, "PACKED_BYTES", 20_000)
    monkeypatch.setattr(planning, "TASK_BYTES_MAX", 100_000)
    monkeypatch.setattr(planning, "FEW_TASKS", 2)
    topic = store.create_topic("t", partitions=2, compression=None, exist_ok=True)
    for partition, size in enumerate((2000, 1)):
        topic.push_many([bytes(size)] * 60, partition=partition)


@pytest.mark.embedded
def test_a_large_micro_batch_is_divided_by_size_and_planned_once(store, monkeypatch):
    large_records(store, monkeypatch)
    reader = changes(store, startingOffsets="earliest")
    start, plans, plan = json_round_trip(reader.initialOffset()), [], reader._tasks._plan
    monkeypatch.setattr(reader._tasks, "_plan", lambda *offsets: plans.append(offsets) or plan(*offsets))
    for count in (1, 2):
        end, tasks = next_batch(reader, start)
        assert len(plans) == count
        assert max(sum(len(row["value"]) for row in task) for task in tasks) <= 70_000
        assert repeated(store, start, end, minPartitions=9) == tasks
        start = end
        large_records(store, monkeypatch)


@pytest.mark.embedded
def test_a_query_that_cannot_observe_its_tasks_is_divided_by_size(store, monkeypatch):
    large_records(store, monkeypatch)
    frame = Frame(store, topic="t")
    assert len(frame.ask("scan", exactTasks=True).attachment.partitions()) == 1
    assert len(frame.ask("scan", cores=8).attachment.partitions()) == 3


@pytest.mark.embedded
def test_an_oversized_task_is_reported_with_a_working_remedy(store, monkeypatch, caplog):
    large_records(store, monkeypatch)
    monkeypatch.setattr(reading, "_OVERSIZED_TASK_BYTES", 100_000)
    monkeypatch.setattr(reading, "TASK_BYTES_MAX", 20_000)
    with caplog.at_level(logging.WARNING, "jjq.spark"):
        batch(store).partitions()
        tasks = batch(store, minPartitions=caplog.records[0].args[-1]).partitions()
    assert len(caplog.records) == 1
    assert max(sum(piece.bytes for piece in task.value) for task in tasks) < 50_000


@pytest.mark.embedded
def test_a_small_micro_batch_records_no_tasks_and_invalid_ones_are_refused(store):
    store.create_topic("t").push(b"a")
    reader = changes(store, startingOffsets="earliest")
    start = reader.initialOffset()
    end, _ = next_batch(reader, start)
    assert "tasks" not in end
    for invalid in ("null", "[]", "[[[[0]]]]", '[[[["t", 0, "x"]]]]', '[[[["other", 0, 0]]]]'):
        with pytest.raises(InvalidArgument):
            reader.partitions(start, end | {"tasks": json.loads(invalid)})


@pytest.mark.parametrize(
    ("sizes", "options", "count"),
    [
        ([10] * 100, {}, 1),
        ([100_000], {}, 2),
        ([499_000, 501_000], {}, 4),
        ([100_000] * 100, {}, 100),
        ([100_000_000], {}, 96),
        ([100_000_000], {"latestByKey": "true"}, 10),
        ([1000] * 8, {"minPartitions": "8"}, 8),
    ],
)
def test_offsets_alone_give_even_tasks(sizes, options, count):
    ranges = [Slice("id", "t", partition, 0, rows, 0, 0) for partition, rows in enumerate(sizes)]
    given = parse_source({"path": "store", "topic": "t"} | {name.lower(): text for name, text in options.items()})
    tasks = layouts.fill(layouts.of_ranges(given, ranges, ()), [[whole] for whole in ranges], ())
    records = [sum(piece.end - piece.start for piece in pieces) for pieces, _ in tasks]
    assert (len(records), sum(records)) == (count, sum(sizes))
    assert max(records) <= 1.1 * min(records)
