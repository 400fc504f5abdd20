"""The adapter's reads of format("jjq") give the rows of the plain source, as they were at a DataFrame's first use."""

import json
import random
import time

import pyarrow as pa
import pytest

from jjq import CommitConflict, DataLoss, ReadPoint
from pyspark_jjq.adapter.format_reads import points_of
from pyspark_jjq.adapter.writes import batch_writer
from tests.readers.model import Model, moment
from tests.support.adapter_requests import Frame, at_least, reused, rows_of


@pytest.mark.sampled(3, fast=2)
@pytest.mark.parametrize(
    "options",
    [
        {"topic": "a"},
        {"subscribePattern": "[ab]", "metadata": "_topic"},
        {"subscribe": "b,a", "where": "m < 5"},
        {"assign": '{"a": [1]}', "startingOffsets": '{"a": {"1": 2}}'},
        {"topic": "k"},
        {"topic": "k", "latestByKey": False},
        {"topic": "k", "latestByKey": True},
        {"topic": "k", "readChangeFeed": True},
    ],
)
def test_pruned_queries_equal_the_plain_read_at_the_first_use(store, options):
    draw = random.Random(0)

    def push():
        for name in "abk":
            for partition in (None,) if name == "k" else (0, 1):
                rows = pa.table({column: [draw.randrange(10) for _ in range(8)] for column in "nm"})
                store.topic(name).push_table(rows, partition=partition)

    for name in "abk":
        store.create_topic(name, schema={"n": int, "m": int}, partitions=2, key="m" if name == "k" else None)
    push()
    frame = Frame(store, **options)
    push()
    expected = frame.plain_rows()
    assert frame.ask("size").reply["bytes"] > 0
    push()
    assert frame.rows() == expected
    assert len(frame.rows(columns=[])) == len(expected)
    for least in (3, 8):
        wanted = [{"n": row["n"]} for row in expected if row["n"] >= least]
        assert frame.rows(columns=["n"], filters=at_least(least)) == sorted(wanted, key=repr)


def test_a_live_read_sees_new_records_and_topics(store):
    store.create_topic("t1", schema={"n": int, "m": int}, key="m").push({"n": 1, "m": 1})
    frame = Frame(store, subscribePattern="t.", liveRead=True, latestByKey=False)
    reader = frame.ask("scan", columns=["n"], filters=at_least(1)).attachment
    store.create_topic("t2", schema={"n": int, "m": int}).push_many([{"n": 0}, {"n": 2}])
    assert (rows_of(reader), frame.ask("size").reply["bytes"]) == ([{"n": 1}, {"n": 2}], None)


@pytest.mark.slow
def test_a_relative_time_does_not_move_after_the_first_use(store):
    topic = store.create_topic("t", schema={"n": int, "m": int}, key="m")
    time.sleep(2)  # a time before its creation is refused
    topic.push({"n": 1, "m": 1})
    frame = Frame(store, topic="t", latestByKey=True, endingTimestamp="-2 seconds")
    assert frame.rows() == []
    time.sleep(2)
    assert (frame.rows(), len(frame.plain_rows())) == ([], 1)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("selection", [{"topic": "new"}, {"subscribePattern": "n.*"}, {"assign": '{"new": [0]}'}])
def test_table_at_a_time_is_read_from_the_topic_of_that_time(store, selection):
    store.create_topic("t", schema={"n": int, "m": int}, key="m").push_many([{"n": 1, "m": 1}, {"n": 2, "m": 1}])
    options = selection | {"endingTimestamp": moment().isoformat(), "latestByKey": True}
    store.swap_topic(store.draft_topic("t", schema={"m": int}, key="m")).push({"m": 2})
    store.rename_topic("t", "new")
    frame = Frame(store, **options)
    assert frame.rows() == frame.plain_rows() == [{"n": 2, "m": 1}]
    assert points_of([frame.moment], store.topic("new")) in ([ReadPoint.of(store.topic("new"))], [None])
    assert Frame(store, topic="new", versionAsOf=1, latestByKey=True).rows() == [{"n": 2, "m": 1}]
    with pytest.raises(DataLoss):
        Frame(store, **options, startingTimestamp="-1 hour").plain_rows()
    store.erase_replaced("new")
    with pytest.raises(DataLoss):
        Frame(store, **options).plain_rows()


@pytest.mark.parametrize("lose", [lambda store: store.topic("t").empty(), lambda store: store.delete_topic("t")])
def test_records_that_are_lost_after_the_first_use_are_reported(store, lose):
    store.create_topic("t").push(b"a")
    strict, lenient = Frame(store, topic="t"), Frame(store, topic="t", failOnDataLoss=False)
    assert [frame.ask("count").reply["count"] for frame in (strict, lenient)] == [1, 1]
    lose(store)
    assert (lenient.rows(columns=["value"]), lenient.ask("count").reply["count"]) == ([], 0)
    with pytest.raises(DataLoss):
        strict.rows()


def test_the_change_feed_of_a_topic_without_a_schema_has_a_size(store):
    store.create_topic("t").push_many([b"x" * 1000, b"y" * 1000])
    frame = Frame(store, topic="t", readChangeFeed=True)
    assert 2000 < frame.ask("size").reply["bytes"] < 3000
    assert frame.rows() == frame.plain_rows()


@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize(
    ("kind", "option", "before", "after"),
    [
        ("keyed", "latestByKey", "write", "empty write"),
        ("keyed", "latestByKey", "write move_base", "empty"),
        ("compacted", "latestByKey", "write", "empty"),
        ("keyed", "readChangeFeed", "write move_base", "empty"),
        ("keyed", "readChangeFeed", "write move_base write", "move_base"),
        ("plain", "readChangeFeed", "write", "expire write"),
    ],
)
def test_a_table_or_feed_reports_rows_that_are_lost_after_the_first_use(store, kind, option, before, after):
    model = Model(store, kind, 0)
    model.run(before)
    strict, lenient = (Frame(store, topic="t", failOnDataLoss=fail, **{option: True}) for fail in (True, False))
    first = strict.rows()
    assert lenient.rows() == first
    model.run(after)
    with pytest.raises(DataLoss):
        strict.rows()
    assert len(lenient.rows()) < len(first)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("before", "after"), [("write", "move_base"), ("write empty write", "write"), ("", "write empty")]
)
def test_a_table_reports_no_loss_while_it_has_the_rows_of_the_first_use(store, before, after):
    model = Model(store, "keyed", 0)
    model.run(before)
    frame = Frame(store, topic="t", latestByKey=True)
    first = frame.rows()
    model.run(after)
    assert frame.rows() == first


def test_the_conflict_of_an_overwrite_advises_a_new_load(store):
    def overwrite(frame):
        frame.rows()
        request = {
            "options": frame.options,
            "format": {},
            "overwrite": True,
            "session_mode": "STATIC",
            "reads": [frame.moment],
        }
        batch_writer(json.dumps(request), frame.schema).commit([])

    store.create_topic("t", schema={"n": int}).push({"n": 1})
    first = Frame(store, topic="t")
    first.rows()
    store.overwrite_topic("t", pa.table({"n": [2]}))
    with pytest.raises(CommitConflict) as caught:
        overwrite(first)
    assert "load()" in caught.value.message_for("spark")
    overwrite(Frame(store, topic="t"))
    assert Frame(store, topic="t").rows() == []


@pytest.mark.slow
@pytest.mark.parametrize("adapter", [False, True])
@pytest.mark.parametrize("kind", ["keyed", "compacted"])
def test_a_planned_feed_reports_changes_that_a_base_has_replaced(store, caplog, kind, adapter):
    model = Model(store, kind, 0)
    model.run("write move_base write")
    strict, lenient = (reused(store, adapter, readChangeFeed=True, failOnDataLoss=fail) for fail in (True, False))
    first = strict()
    assert lenient() == first
    model.run("move_base")
    with pytest.raises(DataLoss):
        strict()
    caplog.clear()
    assert len(lenient()) == len(model.table()) < len(first)
    assert "failOnDataLoss" in caplog.text
    assert reused(store, adapter, readChangeFeed=True)() == lenient()


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"latestByKey": False}, {}, {"readChangeFeed": True}])
def test_the_topic_column_keeps_the_name_of_the_first_use(store, options):
    Model(store, "keyed", 0).run("write move_base write")
    options = options | {"metadata": "_topic", "where": "_topic = 't'"}
    frame, plain = Frame(store, topic="t", **options), reused(store, False, **options)
    first = frame.rows()
    assert {row["_topic"] for row in first} == {"t"}
    store.rename_topic("t", "other")
    assert frame.rows() == plain() == first


def test_a_feed_keeps_its_rows_after_the_topic_is_replaced(store):
    model = Model(store, "keyed", 0)
    model.run("write")
    frame = Frame(store, topic="t", readChangeFeed=True)
    first = frame.rows()
    model.run("replace")
    assert frame.rows() == first


def test_a_table_ignores_keys_in_partitions_that_are_added_after_the_first_use(store):
    model = Model(store, "compacted", 0)
    model.run("write")
    frame = Frame(store, topic="t", latestByKey=True)
    first = frame.rows()
    store.alter_topic("t", partitions=4)
    store.topic("t").push_many([b"new"] * len(first), keys=[row["key"] for row in first])
    assert frame.rows() == first
