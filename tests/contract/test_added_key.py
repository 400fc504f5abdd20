"""`alter_topic(key=...)` gives a key to a topic that has none, or changes nothing."""

import contextlib
import re
import threading
from datetime import date

import pyarrow as pa
import pytest

import jjq
from jjq.plans import added_key, segment_reuse
from jjq.plans.copies import RecordScan

STOCK = pa.table({"id": [1, 2, 71], "units": [5, 6, 7]})


def state(store):
    topic = store.topic("t")
    return topic.id, topic.config, topic.read().read_all().to_pylist(), len(topic.versions())


@pytest.mark.slow
def test_key_keeps_rows_settings_and_metadata(store):
    settings = {"compression": "lz4", "comment": "parts", "properties": {"user.team": "depot"}}
    topic = store.create_topic("t", schema=STOCK.schema, partitions=3, **settings)
    for number in range(40):
        topic.push({"id": number, "units": -number}, partition=number % 3, headers=[("n", b"%d" % number)])
    topic.push_file(b"manual", {"id": 99, "units": 0})
    metadata = ["_timestamp", "_headers"]
    old_rows = topic.read(metadata=metadata).read_all().sort_by("id")

    keyed = store.alter_topic("t", key="ID", history="7 days", properties={"user.site": "north"})

    assert (keyed.key, keyed.partitions) == (("id",), 3)
    assert keyed.config == topic.config.changed(
        {"key": "id", "history": "7 days", "properties": {"user.site": "north"}}
    )
    assert (
        keyed.read(metadata=metadata, latest_by_key=True).read_all().sort_by("id").to_pylist() == old_rows.to_pylist()
    )
    assert [keyed.get(number) for number in range(40)] == [{"id": n, "units": -n} for n in range(40)]
    with store.create_subscriber("t") as subscriber:
        (record,) = [record for record in subscriber.poll(100) if record.value["id"] == 99]
    with store.open_object(record) as file:
        assert file.read() == b"manual"
    keyed.push({"id": 7, "units": 70})
    assert (keyed.get(7), len(keyed.table())) == ({"id": 7, "units": 70}, 41)
    assert store.verify().ok


def test_statement_can_be_repeated_and_reverted(store):
    store.create_topic("t", schema=STOCK.schema).push_table(STOCK)
    keyed = store.alter_topic("t", key="id")
    assert store.alter_topic("t", key="ID").id == keyed.id
    with pytest.raises(jjq.InvalidArgument):
        store.alter_topic("t", key="units")
    reverted = store.revert_topic("t")
    assert not reverted.key
    assert reverted.read().read_all() == STOCK


@pytest.mark.parametrize(
    ("columns", "key", "named"),
    [
        ({"id": [1, 71, 2, 71]}, "id", "id = 71"),
        ({"a": ["x,", "x", "x,"], "day": [date(2027, 1, 2)] * 3}, ["a", "day"], "a = 'x,' and day = 2027-01-02"),
        ({"id": [1, None]}, "id", "'id'"),
        ({"a": [1, 2], "place": [{"x": 1}, {"x": None}]}, ["a", "place"], "'place'"),
        ({"id": [1, 2], "_deleted": [False, True]}, "id", "_deleted"),
        ({"id": [1.5]}, "id", "'id'"),
        ({"id": [1]}, "number", "number"),
    ],
)
def test_unsuitable_key_is_named_and_changes_nothing(store, columns, key, named):
    rows = pa.table(columns)
    topic = store.create_topic("t", schema=rows.schema, partitions=2)
    for index, row in enumerate(rows.to_pylist()):
        topic.push(row, partition=index // 2 % 2)
    before = state(store)
    with pytest.raises((jjq.InvalidArgument, jjq.SchemaMismatch), match=named):
        store.alter_topic("t", key=key, comment="keyed")
    assert state(store) == before
    assert not store.erase_replaced("t")  # no draft remains


@pytest.mark.slow
@pytest.mark.parametrize("repeat_offset", [None, 1, 99])
def test_repeat_at_the_start_of_another_partition_is_refused_early(store, monkeypatch, repeat_offset):
    def read_small_batches(records, names, read=RecordScan.read):
        for batch in read(records, names):
            for start in range(0, len(batch), 5):
                read_columns.append(batch.schema.names)
                yield batch.slice(start, 5)

    read_columns = []
    topic = store.create_topic("t", schema=STOCK.schema, partitions=3)
    for partition in range(3):
        ids = list(range(partition * 100, partition * 100 + 100))
        if partition == 2 and repeat_offset is not None:
            ids[repeat_offset] = 7
        topic.push_table(pa.table({"id": ids, "units": ids}), partition=partition)
    monkeypatch.setattr(added_key, "_FIRST_ROWS", 30)
    monkeypatch.setattr(added_key, "_LARGE_TOPIC_ROWS", 300)
    monkeypatch.setattr(RecordScan, "read", read_small_batches)
    if repeat_offset is None:
        assert len(store.alter_topic("t", key="id").table()) == 300
        return
    with pytest.raises(jjq.InvalidArgument, match="id = 7"):
        store.alter_topic("t", key="id")
    assert len(read_columns) == (6 if repeat_offset == 1 else 66)
    assert not any("units" in names for names in read_columns)


def test_empty_topic_takes_a_key_with_a_sequence_and_more_partitions(store):
    store.create_topic("t", schema=STOCK.schema)
    topic = store.alter_topic("t", key="id", sequence_by="units", partitions=4)
    topic.push_many([{"id": 1, "units": 9}, {"id": 1, "units": 3}])
    assert (topic.partitions, topic.get(1)) == (4, {"id": 1, "units": 9})


def test_key_is_refused_together_with_columns_or_without_a_schema(store):
    store.create_topic("t", schema=STOCK.schema)
    with pytest.raises(jjq.InvalidArgument):
        store.alter_topic("t", key="id", add_columns={"note": str})
    store.create_topic("raw")
    with pytest.raises(jjq.SchemaMismatch):
        store.alter_topic("raw", key="value")
    assert store.topic("t").schema == STOCK.schema


@pytest.mark.parametrize("consumer", ["subscriber", "channel"])
def test_consumer_blocks_the_key_and_keeps_its_position(store, consumer):
    store.create_topic("t", schema=STOCK.schema).push_table(STOCK)
    with store.create_subscriber("t") if consumer == "subscriber" else store.channel("t", "c", create=True) as reader:
        with pytest.raises(jjq.TopicInUse):
            store.alter_topic("t", key="id")
        assert len(reader.poll(10) if consumer == "subscriber" else reader.receive(10)) == 3


def test_write_during_the_copy_is_a_conflict_and_stays(store, monkeypatch):
    topic = store.create_topic("t", schema=STOCK.schema)
    topic.push_table(STOCK)
    stage_records = segment_reuse.stage_records

    def push_and_stage(*arguments):
        topic.push({"id": 71, "units": 8})
        stage_records(*arguments)

    monkeypatch.setattr(segment_reuse, "stage_records", push_and_stage)
    with pytest.raises(jjq.CommitConflict):
        store.alter_topic("t", key="id")
    assert store.topic("t").read().read_all()["units"].to_pylist() == [5, 6, 7, 8]


def test_every_acknowledged_push_survives_a_concurrent_key(store):
    store.create_topic("t", schema=STOCK.schema, partitions=2)
    acknowledged = []

    def push_rows():
        for number in range(60):
            try:
                store.topic("t").push({"id": number, "units": 1})
                acknowledged.append(number)
            except jjq.TopicDeleted:
                pass

    pusher = threading.Thread(target=push_rows)
    pusher.start()
    while not store.topic("t").key:
        with contextlib.suppress(jjq.CommitConflict):
            store.alter_topic("t", key="id")
    pusher.join()
    assert sorted(store.topic("t").table()["id"].to_pylist()) == acknowledged


def test_other_record_keys_are_warned_of(store, caplog):
    store.create_topic("same", schema=STOCK.schema).push_table(STOCK, key="id")
    store.alter_topic("same", key="id")
    assert not caplog.records
    store.create_topic("other", schema=STOCK.schema).push_table(STOCK, key="units")
    store.alter_topic("other", key="id")
    assert len(caplog.records) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "limit"), [("retention", "7 days"), ("retention_bytes", "1GB"), ("retention_segments", 3)]
)
def test_retention_refuses_a_key_until_the_call_removes_it(store, name, limit):
    store.create_topic("t", schema=STOCK.schema, **{name: limit}).push_table(STOCK)
    before = state(store)
    for repeated in ({}, {name: limit}):
        with pytest.raises(jjq.InvalidArgument):
            store.alter_topic("t", key="id", **repeated)
    assert state(store) == before
    assert store.alter_topic("t", key="id", **{name: None}).get(71) == {"id": 71, "units": 7}


def test_restore_of_a_version_without_the_key_warns(store, caplog):
    topic = store.create_topic("t", schema=STOCK.schema)
    topic.push_table(STOCK)
    version = topic.versions(1)[0].version
    store.alter_topic("t", key="id")
    assert not store.restore_topic("t", version=version).key
    assert [record.levelname for record in caplog.records] == ["WARNING"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("properties", "key", "warning_count"),
    [
        ({"delta.enableChangeDataFeed": "TRUE"}, None, 0),
        ({"delta.deletedFileRetentionDuration": "interval 30 days"}, None, 0),
        ({"delta.deletedFileRetentionDuration": "a month"}, None, 1),
        ({"delta.logRetentionDuration": "interval 30 days"}, None, 1),
        ({"delta.enableChangeDataFeed": "false"}, None, 0),
        ({"delta.enableChangeDataFeed": "true"}, "id", 0),
    ],
)
def test_delta_properties_without_effect_are_warned_of_once(store, caplog, properties, key, warning_count):
    store.create_topic("t", schema=STOCK.schema, key=key, properties=properties).push_table(STOCK)
    assert [store.delete_rows("t", f"id = {number}") for number in (1, 2)] == [1, 1]
    assert len(caplog.records) == warning_count
    assert store.alter_topic("t", key="id").table().to_pylist() == [{"id": 71, "units": 7}]
    assert len(caplog.records) == warning_count


def test_backend_alone_adds_no_key(store):
    store.create_topic("t", schema={"id": int}).push({"id": 1})
    with pytest.raises(jjq.InvalidArgument):
        store.backend.alter_topic("t", None, None, {"key": "id"}, None)
    assert not store.topic("t").key


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["job", "job:table:t"])
@pytest.mark.parametrize("correction_count", [0, 2])
def test_repeated_batch_is_skipped_after_the_key_and_after_its_revert(store, writer, correction_count):
    store.create_topic("t", schema=STOCK.schema)

    def write_batch():
        store.topic("t").push_table(STOCK, writer_id=writer, batch_id=7)
        return store.topic("t").count()

    write_batch()
    for number in range(correction_count):
        store.delete_rows("t", f"id = {number + 1}")
    store.alter_topic("t", key="id")
    assert write_batch() == 3 - correction_count
    if not correction_count:  # a revert begins a new series of corrections
        store.revert_topic("t")
        assert write_batch() == 3


def test_batch_that_an_overwrite_has_removed_is_still_refused_after_the_key(store):
    store.create_topic("t", schema=STOCK.schema).push_table(STOCK, writer_id="job", batch_id=7)
    store.overwrite_topic("t", STOCK[:1])
    with pytest.raises(jjq.WriterConflict):
        store.alter_topic("t", key="id").push_table(STOCK, writer_id="job", batch_id=7)


def test_paused_topic_stays_paused_after_an_overwrite_and_a_key(store):
    store.create_topic("t", schema=STOCK.schema).pause()
    store.overwrite_topic("t", STOCK)
    assert store.topic("t").paused
    assert store.alter_topic("t", key="id").paused
    store.pause_topic("t", False)
    assert not store.revert_topic("t").paused


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("call", ["get", "delete"])
def test_call_that_needs_a_key_advises_adding_one(store, call):
    topic = store.create_topic("t", schema=STOCK.schema)
    topic.push_table(STOCK)
    with pytest.raises(jjq.InvalidArgument) as refusal:
        getattr(topic, call)(1)
    advised_call = re.search(r"store\.alter_topic\(.*?\)", refusal.value.message)[0]
    keyed_topic = eval(advised_call.replace("COLUMN", "id"), {"store": store})
    assert getattr(keyed_topic, call)(1) is not None
    with pytest.raises(jjq.TopicDeleted):
        getattr(topic, call)(1)
