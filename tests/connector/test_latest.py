"""Reads of keyed topics and the option latestByKey, without a JVM."""

import json
import pickle
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql.datasource import LessThan
from pyspark.sql.types import LongType, StringType, StructField, StructType

import jjq
from jjq.access.topic_state import partition_of
from pyspark_jjq.read import planning
from tests.support.cold import maintain
from tests.support.old_settings import allowing_keyed_retention
from tests.support.readers import advance, batch, drain, rows, source, stream
from tests.support.stores import roll

USER = {"id": int, "name": str}
WITHOUT_DELETED = StructType([StructField("id", LongType()), StructField("name", StringType())])
FIRST = datetime(2026, 1, 1, tzinfo=UTC)


def table(store, **options):
    reader = batch(store, latestByKey=True, **options)
    found = rows(pickle.loads(pickle.dumps(reader)), pickle.loads(pickle.dumps(reader.partitions())))
    return sorted(found, key=lambda row: next(iter(row.values())))


def names(store, **options):
    return [(row["id"], row["name"]) for row in table(store, **options)]


def users(store, name="t", **settings):
    return store.create_topic(name, schema=USER, key="id", sync="none", **settings)


def push(topic, name, ids):
    topic.push_many([{"id": n, "name": name} for n in ids])


@pytest.mark.slow
def test_matches_a_dictionary_however_the_tasks_are_split(store):
    topic, model, chance = users(store, partitions=3, segment_rows=40), {}, random.Random(1)
    for step in range(8):
        changes = [(chance.randrange(60), f"{step}-{i}", chance.random() < 0.2) for i in range(50)]
        topic.push_many([{"id": n, "name": name, "_deleted": gone} for n, name, gone in changes])
        model |= {n: None if gone else name for n, name, gone in changes}
    expected = sorted((n, name) for n, name in model.items() if name is not None)
    assert table(store) == [{"id": n, "name": name} for n, name in expected]
    assert names(store, minPartitions=7) == names(store, maxRecordsPerPartition=30) == expected
    assert len(batch(store, latestByKey=True, minPartitions=7).partitions()) >= 7
    assert names(store, where="name < '6' OR id = 3", minPartitions=5) == [
        (n, name) for n, name in expected if name < "6" or n == 3
    ]


@pytest.mark.embedded
def test_a_large_partition_is_one_task_and_small_ones_share_a_task(store, monkeypatch):
    push(users(store, partitions=3), "a", range(300))
    assert len(batch(store, latestByKey=True).partitions()) == 1
    monkeypatch.setattr(planning, "TASK_BYTES_MAX", 100)
    assert len(batch(store, latestByKey=False).partitions()) > 3
    planned = batch(store, latestByKey=True).partitions()
    assert [{piece.partition for piece in task.value} for task in planned] == [{0}, {1}, {2}]


def test_where_applies_to_the_surviving_rows(store):
    topic = users(store)
    for number, (name, ids) in enumerate([("old", [1, 2, 3]), ("new", [1])]):
        topic.push_table(pa.table({"id": ids, "name": [name] * len(ids)}), writer_id="w", batch_id=number)
    topic.delete(2)
    assert table(store, where="name = 'old'", columns="id") == [{"id": 3}]
    assert table(store, where="_offset < 3", columns="name", metadata="_offset") == [{"name": "old", "_offset": 2}]
    assert table(store, columns="_deleted,id") == [{"_deleted": False, "id": 3}, {"_deleted": False, "id": 1}]
    assert table(store, where="_partition = 1") == []


def test_pushed_filters_apply_to_the_surviving_rows(store):
    push(users(store), "a", [1, 2, 1])
    reader = batch(store, latestByKey=True, pushDownPredicate=True, metadata="_offset")
    reader.pushFilters([LessThan(("_offset",), 2)])
    assert rows(reader, reader.partitions()) == [{"id": 2, "name": "a", "_offset": 1}]


def test_ends_by_offset_and_time(store):
    topic = users(store, timestamps="producer")
    for day in range(3):
        topic.push({"id": 1, "name": str(day)}, timestamp=FIRST + timedelta(days=day))
    topic.delete(1, timestamp=FIRST + timedelta(days=3))
    assert names(store) == []
    assert names(store, endingOffsets='{"t": {"0": 1}}') == [(1, "0")]
    assert names(store, endingTimestamp="2026-01-03T00:00:00Z") == [(1, "1")]
    assert names(store, endingTimestamp="2025-01-01T00:00:00Z") == []


def test_a_retried_task_gets_the_same_rows(store):
    topic = users(store, partitions=2, segment_rows=2)
    push(topic, "first", range(6))
    push(topic, "second", range(3))
    reader = batch(store, latestByKey=True)
    planned = reader.partitions()
    before = rows(reader, planned)
    push(topic, "later", range(8))
    topic.delete(4)
    store.alter_topic("t", add_columns={"age": int})
    roll(store, "t", 0)
    maintain(store)
    assert rows(reader, planned) == before
    assert {row["id"]: row["name"] for row in before} == {n: "second" if n < 3 else "first" for n in range(6)}
    topic.empty()
    maintain(store)  # deletes the files, which a planned read may use until then
    with pytest.raises(jjq.DataLoss):
        rows(reader, planned)


@pytest.mark.embedded
def test_records_lost_after_planning_are_skipped_with_a_warning(store, caplog):
    topic = users(store, partitions=2)
    push(topic, "a", range(6))
    reader = batch(store, latestByKey=True, failOnDataLoss=False)
    planned = reader.partitions()
    files = [Path(each.path) for each in topic.segments(0)]
    topic.empty()
    for file in files:  # the other partition's files stay for a grace period
        file.unlink()
    assert [row["id"] for row in rows(reader, planned)] == [n for n in range(6) if partition_of(b"%d" % n, 2)]
    assert {each.name for each in caplog.records} == {"jjq.spark"}


def test_expired_records_are_reported(store, caplog):
    with allowing_keyed_retention():
        topic = users(store, segment_rows=1, retention_segments=2)
    for n in range(5):
        topic.push({"id": n, "name": "a"})
        roll(store, "t", 0)
    maintain(store)
    start = topic.offsets()[0].start
    for options in ({}, {"startingTimestamp": "-1 day"}, {"startingOffsets": '{"t": {"0": -2}}'}):
        with pytest.raises(jjq.DataLoss) as raised:
            table(store, **options)
        assert raised.value.lost == start > 0
    remaining = [(n, "a") for n in range(start, 5)]
    assert names(store, startingOffsets=f'{{"t": {{"0": {start}}}}}') == remaining
    assert not caplog.records
    assert names(store, failOnDataLoss=False) == remaining
    assert [each.name for each in caplog.records] == ["jjq.spark"]


def test_an_emptied_topic_has_no_earlier_state(store):
    topic = users(store)
    push(topic, "old", [1, 2])
    topic.empty()
    push(topic, "new", [1])
    assert names(store) == names(store, endingTimestamp="2100-01-01T00:00:00Z") == [(1, "new")]
    for end in (
        {"endingTimestamp": "2020-01-01T00:00:00Z"},
        {"endingOffsetsByTimestamp": '{"t": {"0": 1577836800000}}'},
        {"endingOffsets": '{"t": {"0": 1}}'},
    ):
        with pytest.raises(jjq.DataLoss):
            table(store, **end)


def test_record_keys_and_null_values_without_a_schema(store):
    topic = store.create_topic("t", partitions=3, sync="none")
    topic.push_many([b"1", b"2", b"3", None], keys=["a", "b", "a", "b"])
    assert table(store, columns="key,value") == [{"key": b"a", "value": b"3"}]
    assert table(store, columns="timestampType") == [{"timestampType": 1}]
    topic.push(b"no key")
    with pytest.raises(jjq.InvalidArgument):
        table(store)
    assert table(store, columns="value", failOnDataLoss=False) == [{"value": b"3"}]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [{}, {"failOnDataLoss": False}, {"where": "partition = 0"}, {"assign": '{"t": [0]}'}, {"assign": '{"t": [1]}'}],
    ids=str,
)
@pytest.mark.slow
def test_a_key_in_two_partitions_fails_before_any_task(store, options):
    topic = store.create_topic("t", sync="none", timestamps="producer")
    moved = next(key for key in (b"a", b"b", b"c", b"d") if partition_of(key, 2))
    topic.push(b"old", key=moved, timestamp=FIRST)
    store.alter_topic("t", partitions=2).push(b"new", key=moved, timestamp=FIRST + timedelta(days=2))
    with pytest.raises(jjq.KeyMoved):
        batch(store, latestByKey=True, **options).partitions()
    before = table(store, columns="value", endingTimestamp="2026-01-02T00:00:00Z", **options)
    assert before == ([] if options == {"assign": '{"t": [1]}'} else [{"value": b"old"}])


def test_each_topic_is_its_own_table(store):
    for name in ("a", "b"):
        push(users(store, name), name, [1, 1])
    assert sorted(names(store, subscribe="a,b")) == [(1, "a"), (1, "b")]
    store.create_topic("c", schema={"other": int}, key="other")
    with pytest.raises(jjq.InvalidArgument):
        source(store, subscribe="a,c").schema()


@pytest.mark.embedded
def test_deleted_is_an_ordinary_column_without_a_declared_key(store):
    topic = store.create_topic("t", schema={"n": int, "_deleted": bool})
    topic.push_many([{"n": 1}, {"n": 2, "_deleted": True}], keys=["a", "a"])
    assert table(store) == [{"n": 2, "_deleted": True}]
    assert source(store, columns="n").schema().names == ["n"]


@pytest.mark.embedded
def test_a_stream_needs_the_column_that_marks_deletes(store):
    users(store)
    with pytest.raises(jjq.InvalidArgument) as raised:
        stream(store, latestByKey=True)
    assert raised.value.details["option"] == "latestByKey"


@pytest.mark.parametrize("options", [{}, {"minPartitions": 5}, {"where": "_deleted OR name != 'a'"}])
@pytest.mark.slow
def test_a_stream_gives_the_last_change_of_each_key_in_a_micro_batch(store, options):
    topic = users(store, partitions=2)
    reader = stream(store, latestByKey=True, includeDeletes=True, startingOffsets="earliest", **options)
    push(topic, "a", [1, 2, 3])
    push(topic, "b", [1, 2, 3])
    topic.delete(2)
    end, first = advance(reader, reader.initialOffset())
    topic.delete_many([1, 3])
    push(topic, "c", [3])
    found = [sorted(tuple(row.values()) for row in each) for each in (first, advance(reader, end)[1])]
    assert found == [[(1, "b", False), (2, None, True), (3, "b", False)], [(1, None, True), (3, "c", False)]]
    assert [row["_deleted"] for row in table(store, includeDeletes=True)] == [True, True, False]


def test_a_stream_of_undeclared_keys_keeps_tombstones_and_stops_at_a_moved_key(store):
    topic = store.create_topic("t", partitions=2)
    for value in (b"a", None):
        topic.push(value, key="k", partition=0)
    reader = stream(store, latestByKey=True, startingOffsets="earliest")
    end, found = advance(reader, reader.initialOffset())
    assert [(row["key"], row["value"]) for row in found] == [(b"k", None)]
    for partition in (0, 1):
        topic.push(b"b", key="k", partition=partition)
    with pytest.raises(jjq.KeyMoved):
        advance(reader, end)


def test_reads_of_the_log_always_show_deletes(store):
    topic = users(store)
    push(topic, "a", [1])
    topic.delete(1)
    expected = [{"name": "a", "_deleted": False}, {"name": None, "_deleted": True}]
    reader = batch(store, columns="name", latestByKey=False)
    assert rows(reader, reader.partitions()) == expected
    reader = stream(store, columns="name", startingOffsets="earliest", latestByKey=False)
    assert drain(reader, reader.initialOffset())[1] == [expected]
    assert source(store, metadata="_offset").schema().names == ["id", "name", "_deleted", "_offset"]


@pytest.mark.embedded
def test_a_schema_may_omit_deleted_only_if_the_read_handles_deletes(store):
    topic = users(store)
    push(topic, "a", [1, 2])
    topic.delete(1)
    log = source(store, latestByKey=False)
    for create in (log.reader, log.streamReader):
        with pytest.raises(jjq.InvalidArgument):
            create(WITHOUT_DELETED)
    for options, ids in (({"where": "NOT _deleted"}, [1, 2]), ({"latestByKey": True}, [2])):
        reader = source(store, **options).reader(WITHOUT_DELETED)
        assert [row["id"] for row in rows(reader, reader.partitions())] == ids


@pytest.mark.embedded
def test_a_stream_without_deleted_stops_at_a_new_keyed_topic(store):
    store.create_topic("t1", schema=USER)
    reader = stream(store, subscribePattern="t.")
    start = reader.initialOffset()
    users(store, "t2").delete(1)
    with pytest.raises(jjq.InvalidArgument):
        advance(reader, start)


@pytest.mark.parametrize("options", [{}, {"minPartitions": 5}, {"liveRead": True}, {"where": "name >= '0'"}])
@pytest.mark.slow
def test_an_ending_producer_time_includes_records_that_arrived_late(store, options):
    topic = users(store, timestamps="producer", partitions=2)
    changes = [(n, day) for n in range(6) for day in range(3)]
    times = [FIRST + timedelta(days=day) for _, day in changes]
    topic.push_many([{"id": n, "name": str(day)} for n, day in changes], timestamps=times)
    expected = [(n, "1") for n in range(6)]
    assert names(store, endingTimestamp=times[2].isoformat(), **options) == expected
    by_partition = json.dumps({"t": dict.fromkeys("01", int(times[2].timestamp()) * 1000)})
    assert names(store, endingOffsetsByTimestamp=by_partition, **options) == expected


def test_a_copy_without_a_declared_key_is_read_with_a_warning(store, caplog):
    store.create_topic("t", schema={"id": int, "_deleted": bool}).push({"id": 1, "_deleted": True}, key=1)
    assert table(store) == [{"id": 1, "_deleted": True}]
    assert [each.levelname for each in caplog.records] == ["WARNING"]


@pytest.mark.slow
def test_an_ending_broker_time_is_awaited_and_selects_whole_commits(store):
    topic = users(store, partitions=2)
    push(topic, "old", [1, 2])
    with store.stage() as stage:
        stage.write(topic, pa.table({"id": [1, 2], "name": ["new", "new"]}))
        files, moment = stage.finish(), (datetime.now(UTC) + timedelta(seconds=0.2)).isoformat()
        assert names(store, endingTimestamp=moment) == [(1, "old"), (2, "old")]
        store.commit(files)
    assert names(store, endingTimestamp=moment) == [(1, "old"), (2, "old")]
    reader = stream(store, latestByKey=False, startingTimestamp=moment, startingOffsetsByTimestampStrategy="latest")
    assert [row["name"] for row in advance(reader, reader.initialOffset())[1]] == ["new", "new"]
