"""latestByKey on snapshots, without a JVM."""

import pickle
import random

import pytest

import jjq
from pyspark_jjq.read import planning, table_tasks
from tests.support.adapter_requests import Frame
from tests.support.cold import maintain
from tests.support.readers import advance, batch, drain, rows, stream
from tests.support.tables import eager_snapshots, pass_history, scanned  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")
METADATA = ["_partition", "_offset", "_key"]


def create(store, **settings):
    return store.create_topic("t", schema={"id": int, "day": str, "n": int}, sync="none", **{"key": "id"} | settings)


def change(topic, count, seed=0):
    chance = random.Random(seed)
    topic.push_many(
        [
            {"id": chance.randrange(60), "day": chance.choice("aé"), "n": chance.randrange(9), "_deleted": not n % 5}
            for n in range(count)
        ]
    )


def plan(store, **options):
    reader = batch(store, latestByKey=True, metadata=",".join(METADATA), **options)
    return pickle.loads(pickle.dumps((reader, reader.partitions())))


def plan_by_size(store, **options):
    """The plan of a query that cannot observe its tasks."""
    reader = Frame(store, topic="t", latestByKey=True, metadata=",".join(METADATA), **options).ask("scan").attachment
    return reader, reader.partitions()


def position(row):
    return row["_partition"], row["_offset"]


def table(store, **options):
    return sorted(rows(*plan(store, **options)), key=position)


def spans(store, **options):
    return [span for task in plan(store, **options)[1] for part in task.scan_tasks for span in part.rows.spans]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"sequence_by": "n"}], ids=str)
def test_splits_and_filters_never_uncover_an_older_row(store, settings):
    change(topic := create(store, partitions=2, **settings), 300)
    maintain(store)
    change(topic, 20, seed=1)
    expected = scanned(topic, METADATA)
    assert table(store) == table(store, minPartitions=7) == expected
    reader, tasks = plan(store, maxRecordsPerPartition=6)
    assert max(len(rows(reader, [task])) for task in tasks) <= 6
    assert table(store, maxRecordsPerPartition=6) == table(store, maxRecordsPerPartition=3) == expected
    assert table(store, where="n < 3", minPartitions=3) == [row for row in expected if row["n"] < 3]
    assert table(store, where="_offset > 140") == [row for row in expected if row["_offset"] > 140]
    late = '{"t": {"0": 100, "1": 100}}'
    assert table(store, startingOffsets=late) == [row for row in expected if row["_offset"] >= 100]
    assert table(store, where="id < 30 AND id IN (1, 2, 3, 4, 5, 6, 40)", startingOffsets=late) == [
        row for row in expected if row["_offset"] >= 100 and 1 <= row["id"] <= 6
    ]


def test_a_large_partition_is_split_and_pruned(store, monkeypatch):
    topic = create(store)
    topic.push_many([{"id": n % 40, "n": n} for n in range(400)])
    maintain(store)
    assert spans(store) == [(0, 400)]
    assert spans(store, where="n BETWEEN 369 AND 372") == [(368, 376)]
    monkeypatch.setattr(planning, "TASK_BYTES_MAX", topic.table_snapshots()[0].length // 4)
    monkeypatch.setattr(table_tasks, "TASK_BYTES_MIN", 1)
    assert len(plan_by_size(store)[1]) >= 4
    assert [row["n"] for row in rows(*plan_by_size(store))] == list(range(360, 400))


@pytest.mark.slow
@pytest.mark.parametrize(("changed", "tasks"), [(80, 3), (400, 1)])
def test_a_longer_tail_is_read_by_fewer_tasks(store, monkeypatch, changed, tasks):
    topic = create(store)
    topic.push_many([{"id": n % 400, "n": 0} for n in range(800)])
    maintain(store)
    topic.push_many([{"id": n, "n": 1} for n in range(changed)])
    monkeypatch.setattr(planning, "TASK_BYTES_MAX", topic.table_snapshots()[0].length // 10)
    monkeypatch.setattr(table_tasks, "TASK_BYTES_MIN", 1)
    assert len(plan_by_size(store)[1]) >= 10
    monkeypatch.setattr(table_tasks, "_LONG_TAIL_ROWS", 50)
    assert len(plan_by_size(store)[1]) == tasks
    assert len(plan_by_size(store, minPartitions=8)[1]) >= 8
    assert rows(*plan_by_size(store)) == table(store) == scanned(topic, METADATA)
    assert table(store, where="n = 0") == [row for row in scanned(topic, METADATA) if row["n"] == 0]


def test_a_task_gets_the_same_rows_after_its_snapshot_is_replaced(store):
    change(topic := create(store), 200)
    maintain(store)
    expected, planned = scanned(topic, METADATA), plan(store, minPartitions=4)
    change(topic, 200, seed=1)
    assert maintain(store).snapshots == 1
    assert rows(*planned) == expected


@pytest.mark.slow
def test_a_filter_on_the_whole_key_is_a_lookup(store):
    change(topic := create(store, key=["day", "id"], partitions=8), 400)
    expected = [row for row in scanned(topic, METADATA) if row["day"] == "é" and row["id"] in (1, 2, 3)]
    assert expected
    for _ in range(2):
        (task,) = plan(store, where="day = 'é' AND id IN (1, 2, 3)")[1]
        assert sorted(key for part in task.scan_tasks for key in part.rows.keys) == [
            b"\xc3\xa9,%d" % n for n in (1, 2, 3)
        ]
        assert table(store, where="day = 'é' AND id IN (1, 2, 3)") == expected
        assert table(store, where="day = 'é' AND id IN (1, 2, 3) AND n < 0") == []
        assert table(store, where="id = 1") == [row for row in scanned(topic, METADATA) if row["id"] == 1]
        maintain(store)


def with_base(store, **settings):
    topic = create(store, history="1 day", **settings)
    change(topic, 100)
    pass_history(store)
    return topic


@pytest.mark.slow
def test_a_stream_from_the_beginning_gets_the_base_first_whatever_its_limit(store):
    topic = with_base(store, partitions=2)
    base = topic.table(metadata=METADATA, columns=topic.schema.names).to_pylist()
    change(topic, 10, seed=1)
    reader = stream(store, latestByKey=False, metadata=",".join(METADATA), maxOffsetsPerTrigger=3)
    batches = drain(reader, reader.initialOffset())[1]
    assert batches[0] == sorted(batches[0], key=position)  # in each partition, the base comes first
    assert [row for row in batches[0] if row in base] == base
    rows = [row for each in batches for row in each]
    assert sorted(rows, key=position) == topic.read(metadata=METADATA).read_all().to_pylist()


@pytest.mark.slow
def test_a_stream_that_would_miss_a_delete_stops(store):
    topic = with_base(store)
    reader = stream(store, startingOffsets="earliest", latestByKey=False)
    end, found = advance(reader, reader.initialOffset())
    pass_history(store)
    assert (len(found), advance(reader, end)) == (len(topic.table()), (end, []))
    topic.delete(found[0]["id"])
    pass_history(store)
    with pytest.raises(jjq.DataLoss):
        advance(reader, end)
    early = stream(store, latestByKey=False, startingTimestamp="-1 hour", startingOffsetsByTimestampStrategy="latest")
    with pytest.raises(jjq.DataLoss):
        advance(early, early.initialOffset())
    with pytest.raises(jjq.DataLoss):
        table(store, endingTimestamp="-1 hour")


@pytest.mark.slow
def test_a_first_micro_batch_survives_a_move_of_the_base_unless_an_option_splits_it(store, monkeypatch):
    def planned(**options):
        reader = stream(store, startingOffsets="earliest", latestByKey=False, **options)
        start = reader.initialOffset()
        return reader, reader.partitions(start, reader.latestOffset(start, reader.getDefaultReadLimit()))

    topic = with_base(store)
    topic.delete_many(topic.table()["id"][::2])
    monkeypatch.setattr(planning, "TASK_BYTES_MAX", 100)
    whole, split = planned(), planned(minPartitions=4)
    assert len(split[1]) >= 4
    assert rows(*whole) == rows(*split)
    pass_history(store)
    assert [row["id"] for row in rows(*whole)] == topic.table()["id"].to_pylist()
    with pytest.raises(jjq.DataLoss):  # another task may have returned the deleted rows
        rows(*split)
    assert rows(*planned(minPartitions=4)) == rows(*whole)


def test_include_deletes_keeps_a_late_change_hidden_by_a_record_before_the_start(store):
    create(store, sequence_by="n").push_many([{"id": 1, "n": 5}, {"id": 1, "n": 3}, {"id": 2, "n": 1}])
    assert [row["id"] for row in table(store, includeDeletes=True, startingOffsets='{"t": {"0": 1}}')] == [2]
