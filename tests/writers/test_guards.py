"""Every interface gives the same refusals and warnings for a write that would lose data."""

import json
import re

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq.write.partition_columns import PARTITIONED_BY
from tests.support.adapter_requests import Adapter, call, literal
from tests.support.readers import close_stores
from tests.support.writers import micro_batch, save, sink
from tests.writers.writers import real_time_write, run_statement

SCHEMA = pa.schema({"id": pa.int64(), "day": pa.int64()})
LOSSES = ("timestamps", "record keys", "headers", "large objects")
APPEND_ONLY = {"delta.appendOnly": "true"}


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened
        close_stores()
        assert [found for found in opened.stats()["hidden"] if found["kind"] == "draft"] == []


def create(store, properties=(), **settings):
    properties = {PARTITIONED_BY: "day", **dict(properties)}
    return store.create_topic("t", schema=SCHEMA, sync="none", properties=properties, **settings)


def batch(*pairs):
    return pa.record_batch(list(zip(*pairs, strict=True)), SCHEMA)


def stored(store):
    topic = store.topic("t")
    return [(row["id"], row["day"]) for row in topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist()]


# Each of these reads the row (1, 1), calls `meanwhile`, and writes that row in place of day 1.


def python(store, meanwhile=tuple, key=None, is_own=True):
    point = jjq.ReadPoint.of(store.topic("t"))
    meanwhile()
    store.overwrite_topic("t", batch((1, 1)), "day = 1", key=key, read_at=point if is_own else None)


def duckdb(store, meanwhile=tuple, key=None, is_own=True):
    rows = store.sql("SELECT id, day FROM t" if is_own else "SELECT 1 AS id, 1 AS day").filter("day = 1")
    meanwhile()
    store.overwrite_topic("t", rows, "day = 1", key=key)


def spark(store, meanwhile=tuple, key=None, is_own=True, **selection):
    catalog, options = Adapter(store), {"keyColumn": key} if key else {}
    reads = [json.dumps(catalog.table("t")["schema"])] * is_own
    selection = selection or {"where": [call("=", "day", literal("long", "1"))]}
    run_statement(catalog, batch((1, 1)), meanwhile, overwrite=True, own_reads=reads, options=options, **selection)


def spark_dynamic(*arguments, **options):
    spark(*arguments, **options, dynamic=True)


every_overwrite = pytest.mark.parametrize("overwrite", [python, duckdb, spark, spark_dynamic])


@pytest.mark.sampled(fast=9)
@every_overwrite
@pytest.mark.parametrize(
    ("settings", "metadata", "is_own", "warned"),
    [
        ({}, {}, True, ["timestamps"]),
        ({}, {"key": "k", "headers": {"a": "b"}}, True, ["timestamps", "record keys", "headers"]),
        ({}, {"key": "k", "headers": {"a": "b"}}, False, []),
        ({"key": "id"}, {}, True, []),
        ({"key": "id", "timestamps": "producer"}, {"headers": {"a": "b"}}, True, ["timestamps", "headers"]),
    ],
)
def test_a_rewrite_warns_of_the_metadata_that_it_drops(store, caplog, overwrite, settings, metadata, is_own, warned):
    topic = create(store, **settings)
    topic.push({"id": 1, "day": 1}, **metadata)
    topic.push({"id": 2, "day": 2}, key="2", headers={"not": "replaced"})
    overwrite(store, is_own=is_own)
    assert [loss for loss in LOSSES if loss in caplog.text] == warned
    assert (stored(store), len(caplog.records)) == ([(2, 2), (1, 1)], bool(warned))


@pytest.mark.sampled(4, fast=2)
@every_overwrite
@pytest.mark.parametrize("key", ["id", None])
def test_detaching_a_large_object_is_refused_in_a_rewrite_and_otherwise_logged(store, caplog, overwrite, key):
    topic = create(store, key=key)
    topic.push_file(b"photo", {"id": 1, "day": 1})
    with pytest.raises(jjq.InvalidArgument):
        overwrite(store)
    assert (topic.offsets()[0].end, caplog.messages) == (1, [])
    overwrite(store, is_own=False)
    assert [loss for loss in LOSSES if loss in caplog.text] == ["large objects"]


@pytest.mark.sampled(10)
@every_overwrite
@pytest.mark.parametrize(
    ("key", "change", "precondition", "rows"),
    [
        (None, lambda topic: topic.push({"id": 2, "day": 1}), "no_new_records", [(1, 1), (2, 1)]),
        (None, lambda topic: topic.trim("latest"), "not_trimmed", []),
        (None, jjq.Topic.empty, "not_emptied", []),
        ("id", lambda topic: topic.push({"id": 1, "day": 2}), "keys_unchanged", [(1, 2)]),
        ("id", lambda topic: topic.push({"id": 2, "day": 1}), None, [(2, 1), (1, 1)]),
    ],
)
def test_a_rewrite_undoes_no_later_change(store, overwrite, key, change, precondition, rows):
    if precondition == "no_new_records" and overwrite is not python:  # only a program's own read point conflicts
        precondition, rows = None, [(2, 1), (1, 1)]
    topic, failed = create(store, key=key), None
    topic.push({"id": 1, "day": 1})
    try:
        overwrite(store, lambda: change(topic))
    except jjq.CommitConflict as error:
        failed = error.details["precondition"]
    assert (failed, stored(store)) == (precondition, rows)


@pytest.mark.parametrize("write", ["overwrite", "restore"])
def test_a_saved_read_point_detects_only_a_later_trim(store, write):
    def write_at(saved_point):
        if write == "overwrite":
            store.overwrite_topic("t", rows, read_at=jjq.ReadPoint.from_json(saved_point))
        else:
            store.restore_topic("t", jjq.ReadPoint.from_json(saved_point))

    topic = create(store)
    topic.push_many([{"id": 1, "day": 1}, {"id": 2, "day": 1}])
    earlier_point = jjq.ReadPoint.of(topic).to_json()
    rows = topic.read().read_all()
    topic.trim({0: 1})
    with pytest.raises((jjq.CommitConflict, jjq.DataLoss)):
        write_at(earlier_point)

    rows = topic.read().read_all()
    write_at(jjq.ReadPoint.of(topic).to_json())
    assert store.topic("t").read().read_all()["id"].to_pylist() == [2]


@pytest.mark.slow
@pytest.mark.sampled(1)
@every_overwrite
def test_a_rewrite_does_not_bring_redacted_values_back(store, overwrite):
    create(store).push({"id": 1, "day": 1})
    with pytest.raises(jjq.CommitConflict):
        overwrite(store, lambda: store.redact("t", "id = 1"))
    assert stored(store) == [(None, None)]


@every_overwrite
def test_a_rewrite_fails_if_its_topic_was_replaced(store, overwrite):
    create(store).push({"id": 1, "day": 1})
    with pytest.raises(jjq.CommitConflict):
        overwrite(store, lambda: store.delete_rows("t", "id = 1"))
    assert stored(store) == []


@pytest.mark.slow
@every_overwrite
def test_a_compacted_topic_keeps_its_record_keys_and_current_values(store, overwrite):
    create(store, cleanup_policy="compact").push_table(batch((1, 0), (1, 1)), key="id")
    with pytest.raises(jjq.InvalidArgument):
        overwrite(store)
    overwrite(store, key="id")  # corrects the current record
    store.topic("t").push({"id": 1, "day": 2}, key="1")
    with pytest.raises(jjq.InvalidArgument) as raised:
        overwrite(store, key="id")  # would put the older record after the current one
    assert stored(store) == [(1, 0), (1, 1), (1, 2)]
    store.overwrite_topic("t", batch((1, 5), (1, 2)), re.search("_key = .*", str(raised.value))[0], key="id")
    assert stored(store) == [(1, 5), (1, 2)]


@pytest.mark.sampled(4)
@every_overwrite
@pytest.mark.parametrize("key", ["id", None])
def test_an_append_only_topic_refuses_an_overwrite(store, overwrite, key):
    create(store, APPEND_ONLY, key=key).push({"id": 2, "day": 1})
    with pytest.raises(jjq.InvalidArgument):
        overwrite(store)
    assert stored(store) == [(2, 1)]


APPENDS = {
    "save": lambda store, rows: save(sink(store), rows),
    "insert": lambda store, rows: run_statement(Adapter(store), rows),
    "micro_batch": lambda store, rows: micro_batch(sink(store), [rows]),
    "real_time": lambda store, rows: real_time_write(Adapter(store), rows, {}),
}


@pytest.mark.parametrize("name", APPENDS)
def test_an_append_only_topic_takes_only_new_keys(store, name):
    create(store, APPEND_ONLY, key="id").push({"id": 1, "day": 1})
    for rows in (batch((3, 3), (1, 2)), batch((1, 1)).append_column("_deleted", pa.array([True]))):
        with pytest.raises(jjq.InvalidArgument):
            APPENDS[name](store, rows)
    APPENDS[name](store, batch((2, 2)))
    assert stored(store) == [(1, 1), (2, 2)]


def test_a_repeated_real_time_task_skips_its_rows_in_an_append_only_topic(store):
    topic = create(store, APPEND_ONLY, key="id")
    for rows in (batch((1, 1)), batch((1, 1)), batch((1, 1), (2, 2))):
        APPENDS["real_time"](store, rows)
    assert topic.read().read_all()["id"].to_pylist() == [1, 2]
