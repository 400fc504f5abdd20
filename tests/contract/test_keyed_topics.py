"""Declared keys, deletes and latest-by-key reads."""

import io
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import jjq
from jjq.access.topic_state import partition_of
from tests.support.old_settings import allowing_keyed_retention


@dataclass
class User:
    id: int
    name: str | None


@pytest.fixture
def users(store):
    return store.create_topic("users", schema=User, key="id", partitions=4, sync="none")


def table(topic, **options):
    rows = topic.read(latest_by_key=True, **options).read_all().to_pylist()
    return sorted(rows, key=lambda row: repr(list(row.values())))


def names(topic, **options):
    return {row["id"]: row["name"] for row in table(topic, **options)}


def write_every_way(store, topic, row):
    """Writes a row once through each kind of writer, and returns their number."""
    rows = pa.Table.from_pylist([row], pa.schema([topic.schema.field(name) for name in row]))
    topic.push(row)
    topic.push_many([row])
    topic.push_table(rows)
    topic.push_table(rows, writer_id="once", batch_id=0)
    topic.push_file(io.BytesIO(b"content"), row)
    with store.producer() as producer:
        producer.push(topic.name, row)
        producer.push(topic.name, row)
    with store.stage() as stage:
        stage.write(topic, rows)
        store.commit(stage.finish())
    return 8


def test_every_writer_derives_the_same_key_and_partition(store):
    window = pa.struct([("start", pa.timestamp("us", "UTC")), ("day", pa.date32())])
    schema = {"text": pa.string(), "raw": pa.binary(), "n": pa.int16(), "price": pa.decimal128(9, 3)}
    schema |= {"ok": pa.bool_(), "at": pa.time64("us"), "window": window}
    topic = store.create_topic("t", schema=schema, key=list(schema), partitions=7, sync="none")
    row = {"text": "é,\\", "raw": b"\xff,", "n": -5, "price": Decimal("10.500"), "ok": True, "at": time(0, 0, 2)}
    row["window"] = {"start": datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC), "day": date(1969, 12, 31)}
    count = write_every_way(store, topic, row)
    key = b"\xc3\xa9\\,\\\\,\xff\\,,-5,10.5,true,2000000,1000000,-1"
    stored = topic.read(columns=[], metadata=["_key", "_partition"]).read_all().to_pylist()
    assert stored == [{"_deleted": False, "_key": key, "_partition": partition_of(key, 7)}] * count
    assert table(topic) == [row]


def test_latest_rows_follow_updates_and_deletes(users):
    users.push_many([User(n, "old") for n in range(6)])
    before = {each.partition: each.end for each in users.offsets()}
    users.push(User(1, "new"))
    users.delete({"id": 2})
    users.delete_many([3, User(4, "old"), 99], atomic=True)
    users.push_table(pa.table({"id": [4, 5, 0], "name": ["back", None, None], "_deleted": [None, False, True]}))
    assert names(users) == {1: "new", 4: "back", 5: None}
    assert names(users, end=before) == dict.fromkeys(range(6), "old")
    with pytest.raises(jjq.DataLoss):
        names(users, end="2000-01-01T00:00:00Z")
    assert table(users, columns=["name"]) == [{"name": "back"}, {"name": "new"}, {"name": None}]
    assert users.read(columns=[], latest_by_key=True).read_all().num_rows == 3
    own = partition_of(b"1", 4)
    assert {"id": 1, "_partition": own} in table(users, columns=["id"], metadata=["_partition"], partitions=[own])
    assert sum(each.end for each in users.offsets()) == 14


def test_end_by_time_gives_the_table_at_that_time(store):
    topic = store.create_topic("t", schema=User, key="id", partitions=2, timestamps="producer", sync="none")
    days = [datetime(2026, 1, day, tzinfo=UTC) for day in (1, 2, 3, 4)]
    topic.push_many([User(1, "a"), User(2, "b"), User(1, "c")], timestamps=[days[0], days[0], days[1]])
    topic.delete(2, timestamp=days[2])
    assert [names(topic, end=day) for day in days] == [{}, {1: "a", 2: "b"}, {1: "c", 2: "b"}, {1: "c"}]


def test_no_reader_mistakes_a_delete_for_a_row(store, users):
    users.delete(1)
    assert users.read().read_all().to_pylist() == [{"id": 1, "name": None, "_deleted": True}]
    expected = [{"name": None, "_deleted": True}]
    assert users.read(columns=["name"]).read_all().to_pylist() == expected
    with store.channel("users", "c", create=True) as channel:
        assert channel.receive(timeout=10)[0].record.value["_deleted"] is True
    places = {each.partition: (0, each.lineage) for each in users.offsets()}
    assert [each.value for each in next(store.follow(users, places, ["name"]))] == expected


def test_a_copy_keeps_deletes(store, users):
    users.push_many([User(1, "a"), User(2, "b")])
    users.delete(1)
    copy = store.create_topic("copy", schema=users.schema, key="id", partitions=3)
    copy.push_table(users.read())
    assert names(copy) == {2: "b"}


def test_null_keys_and_contradicting_keys_or_partitions_write_nothing(store, users):
    wrong = (partition_of(b"1", 4) + 1) % 4
    rows, nulls = pa.table({"id": [1], "name": ["a"]}), pa.table({"id": [1, None]})
    with store.producer() as producer, store.stage() as stage:
        for write in (
            lambda: users.push({"name": "a"}),
            lambda: users.push_many([{"id": 1}, {"id": None}]),
            lambda: users.push_table(nulls),
            lambda: users.delete({"name": "a"}),
            lambda: users.delete((1, 2)),
            lambda: producer.push("users", {"name": "a"}),
            lambda: stage.write(users, nulls),
            lambda: users.push({"id": 1}, key="2"),
            lambda: users.push_many([{"id": 1}], keys=["2"]),
            lambda: users.push_table(rows, key="name"),
            lambda: producer.push("users", {"id": 1}, key="2"),
            lambda: stage.write(users, rows, keys=pa.array(["2"])),
            lambda: users.push({"id": 1}, partition=wrong),
            lambda: users.push_many([{"id": 1}], partition=wrong),
            lambda: users.push_table(rows, partition=wrong),
            lambda: producer.push("users", {"id": 1}, partition=wrong),
            lambda: stage.write(users, rows, partition=wrong),
        ):
            with pytest.raises(jjq.InvalidArgument):
                write()
        assert stage.finish() == []
    assert sum(each.end for each in users.offsets()) == 0
    users.push({"id": 1}, key=1, partition=partition_of(b"1", 4))
    users.push_table(rows, key="ID")
    assert names(users) == {1: "a"}


@pytest.mark.parametrize(
    ("schema", "key"),
    [
        (None, "id"),
        (User, "nope"),
        (User, []),
        (User, ["id", "id"]),
        (User, 1),
        ({"id": float}, "id"),
        ({"id": list[int]}, "id"),
        ({"id": int, "_deleted": str}, "id"),
        ({"id": int, "_deleted": bool}, "_deleted"),
    ],
)
@pytest.mark.embedded
def test_invalid_keys_create_no_topic(store, schema, key):
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("t", schema=schema, key=key)
    assert store.topics() == []


def test_changes_that_would_move_keys_are_refused(store, users):
    for name, change in (("users", {"partitions": 5}), ("users", {"key": "name"}), ("users", {"key": None})):
        with pytest.raises(jjq.InvalidArgument):
            store.alter_topic(name, **change)
    topic = store.create_topic("t", schema={"n": pa.int32(), "s": pa.struct([("a", pa.int32())])}, key=["n", "s"])
    for row in ({"n": 1.5, "s": {"a": 1}}, {"n": 1, "s": {"a": 1, "b": 2}}):
        with pytest.raises(jjq.SchemaMismatch):
            topic.push_table(pa.Table.from_pylist([row]), merge_schema=True)
    assert store.topic("t").schema_version == 1
    altered = store.alter_topic("users", partitions=4, key="id", add_columns={"age": int}, sync="always")
    assert (altered.key, altered.partitions, altered.config.sync) == (("id",), 4, "always")


def test_widening_the_key_column_keeps_keys(store):
    topic = store.create_topic("t", schema={"id": pa.int8(), "name": str}, key="id", partitions=3, sync="none")
    topic.push_many([User(n, "old") for n in (0, 10, 20)])
    topic.push_table(pa.table({"id": [10, 1 << 40], "name": ["wide", "big"]}), merge_schema=True)
    assert names(topic) == {0: "old", 10: "wide", 20: "old", 1 << 40: "big"}
    topic.push_table(pa.table({"id": [Decimal("20.00"), Decimal("0.50")], "name": ["a", "b"]}), merge_schema=True)
    topic.delete(0)
    assert names(topic) == {10: "wide", 20: "a", 1 << 40: "big", Decimal("0.5"): "b"}


def test_exist_ok_compares_the_key(store, users):
    store.alter_topic("users", add_columns={"age": int})
    for schema in (User, {"id": int, "name": str, "age": int}, users.schema, None):
        assert store.create_topic("users", schema=schema, key="id", exist_ok=True).id == users.id
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("users", schema=User, key="name", exist_ok=True)


def test_without_a_schema_a_delete_is_a_null_value(store):
    topic = store.create_topic("t", partitions=3, sync="none")
    topic.push_many([b"1", b"2", b"3", b"", b"5"], keys=["a", "b", "a", "", "c"])
    topic.delete("b")
    topic.delete_many(["c"])
    assert table(topic, metadata=["_key"]) == [{"value": b"", "_key": b""}, {"value": b"3", "_key": b"a"}]
    assert table(topic, columns=[], metadata=["_key"]) == [{"_key": b""}, {"_key": b"a"}]
    with pytest.raises(jjq.InvalidArgument):
        topic.delete(None)


def test_deleted_is_an_ordinary_column_without_a_declared_key(store):
    topic = store.create_topic("t", schema={"n": int, "_deleted": bool})
    topic.push_many([{"n": 1}, {"n": 2, "_deleted": True}, {"n": 3}], keys=["a", "a", "b"])
    assert table(topic) == [{"n": 2, "_deleted": True}, {"n": 3, "_deleted": None}]
    assert topic.read(columns=["n"]).schema.names == ["n"]
    with pytest.raises(jjq.InvalidArgument):
        topic.delete("a")


def test_records_without_a_key_are_reported(store, caplog):
    topic = store.create_topic("t")
    topic.push_many([b"1", b"2"], keys=["a", None])
    with pytest.raises(jjq.InvalidArgument):
        table(topic)
    assert table(topic, metadata=[], on_data_loss="skip") == [{"value": b"1"}]
    assert [each.name for each in caplog.records] == ["jjq.topic"]


def test_a_key_in_two_partitions_is_reported_before_any_row(store):
    topic = store.create_topic("t", sync="none")
    moved = next(key for key in (b"a", b"b", b"c", b"d") if partition_of(key, 2))
    topic.push(b"old", key=moved)
    store.alter_topic("t", partitions=2)
    topic.push(b"elsewhere", key="other", partition=1 - partition_of(b"other", 2))
    assert table(topic, metadata=[]) == [{"value": b"elsewhere"}, {"value": b"old"}]
    before = {each.partition: each.end for each in topic.offsets()}
    topic.push(b"new", key=moved)
    for options in ({}, {"partitions": [0]}, {"partitions": [1]}, {"on_data_loss": "skip"}):
        with pytest.raises(jjq.KeyMoved) as raised:
            topic.read(latest_by_key=True, **options)
        assert raised.value.details["partitions"] == [0, 1]
    assert len(table(topic, end=before)) == 2


def test_expired_records_are_reported(store, caplog):
    with allowing_keyed_retention():
        topic = store.create_topic("t", schema=User, key="id", segment_rows=1, retention_segments=2, sync="none")
    for n in range(4):
        topic.push(User(n, "a"))
    store.maintain()
    start = topic.offsets()[0].start
    with pytest.raises(jjq.DataLoss) as raised:
        topic.read(latest_by_key=True)
    assert raised.value.lost == start > 0
    with pytest.raises(jjq.DataLoss):
        topic.read("-1 day", latest_by_key=True)
    assert names(topic, start="2100-01-01T00:00:00Z") == {}
    assert set(names(topic, start=start)) == set(range(start, 4))
    assert not caplog.records
    assert set(names(topic, on_data_loss="skip")) == set(range(start, 4))
    assert [each.name for each in caplog.records] == ["jjq.topic"]


def test_an_emptied_topic_is_an_empty_table_with_no_earlier_state(store, users):
    users.push_many([User(n, "old") for n in range(8)])
    users.empty()
    assert names(users) == {}
    store.alter_topic("users", sync="always")
    users.push(User(1, "new"))
    assert names(users) == {1: "new"}
    with pytest.raises(jjq.DataLoss):
        names(users, end="2020-01-01T00:00:00Z")


def test_dead_letters_keep_deletes_and_never_go_to_a_keyed_topic(store, users):
    users.delete(1)
    store.create_topic("keyed", schema=User, key="id")
    with pytest.raises(jjq.SchemaMismatch):
        store.channel("users", "c", create=True, dead_letter="keyed")
    with store.channel("users", "c", create=True, max_attempts=1, dead_letter="later") as channel:
        later = store.create_topic("later", schema=User, key="id", partitions=4)
        channel.receive(timeout=10)[0].requeue()
        assert channel.receive(timeout=0) == []
    assert store.topic("users.c.dead").read().read_all().to_pylist() == [{"id": 1, "name": None, "_deleted": True}]
    assert later.read().read_all().num_rows == 0


def year(number):
    return datetime(number, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("partitions", [1, 3])
def test_the_table_at_a_producer_time_includes_records_that_arrived_late(store, partitions):
    topic = store.create_topic("t", schema=User, key="id", partitions=partitions, timestamps="producer", sync="none")
    changes = [(n, when) for n in range(8) for when in (2020, 2021, 2022)]  # sorted by key, as in an export
    topic.push_many([User(n, str(when)) for n, when in changes], timestamps=[year(when) for _, when in changes])
    topic.push(User(8, "2020"), timestamp=year(2020))
    topic.delete(8, timestamp=year(2021))
    assert names(topic, end=year(2020)) == {}
    assert names(topic, end=year(2021)) == dict.fromkeys(range(9), "2020")
    assert names(topic, end=year(2022)) == dict.fromkeys(range(8), "2021")
    assert topic.read(end=year(2021), columns=[], latest_by_key=True).read_all().num_rows == 9
    times = table(topic, end=year(2022), columns=[], metadata=["_timestamp"])
    assert times == [{"_timestamp": year(2021)}] * 8
    first = {n for n in range(8) if partition_of(b"%d" % n, partitions) == 0}
    assert names(topic, end={0: year(2022)}) == {n: "2021" if n in first else "2022" for n in range(8)}


def test_an_undeclared_key_that_moved_in_a_late_record_is_noticed(store):
    topic = store.create_topic("t", partitions=2, timestamps="producer", sync="none")
    for key, partition, when in [("a", 0, 2020), ("b", 1, 2024), ("a", 1, 2022)]:
        topic.push(str(when), key=key, partition=partition, timestamp=year(when))
    assert table(topic, end=year(2021), metadata=[]) == [{"value": b"2020"}]
    with pytest.raises(jjq.KeyMoved):
        table(topic, end=year(2023))


@pytest.mark.parametrize("form", [pa.table, pd.DataFrame, pl.DataFrame, lambda rows: pa.table(rows).to_reader()])
@pytest.mark.slow
def test_delete_many_takes_the_rows_of_a_table(users, form):
    users.push_many([User(n, "a") for n in range(4)])
    assert len(users.delete_many(form({"id": [0, 2], "_deleted": [False, False]}))) == 2
    assert names(users) == {1: "a", 3: "a"}


def test_delete_takes_the_value_of_a_struct_key(store):
    topic = store.create_topic("t", schema={"at": {"x": int, "y": int}}, key="at", sync="none")
    topic.push_many([{"at": {"x": n, "y": 0}} for n in range(3)])
    topic.delete_many([{"x": 0, "y": 0}, {"AT": {"x": 1, "y": 0}}])
    assert table(topic) == [{"at": {"x": 2, "y": 0}}]


def test_reading_a_copy_without_a_declared_key_warns_that_it_has_deleted_rows(store, users, caplog):
    users.delete(1)
    assert table(users) == []
    assert not caplog.records
    copy = store.create_topic("copy", schema=users.schema, sync="none")
    copy.push_table(users, key="id")
    assert table(copy) == [{"id": 1, "name": None, "_deleted": True}]
    assert [(each.name, each.levelname) for each in caplog.records] == [("jjq.topic", "WARNING")]
