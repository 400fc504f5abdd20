"""Lookups, `table()` and `sequence_by`."""

from datetime import UTC, datetime
from decimal import Decimal

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import jjq

SCHEMA = {"id": int, "name": str, "version": int}


@pytest.fixture
def users(store):
    topic = store.create_topic("users", schema={"id": int, "name": str}, key="id", partitions=4, sync="none")
    topic.push_many([{"id": n, "name": f"old {n}"} for n in range(10)])
    topic.push_many([{"id": 1, "name": "Ann"}, {"id": 2, "_deleted": True}])
    return topic


@pytest.fixture
def ordered(store):
    return store.create_topic("t", schema=SCHEMA, key="id", sequence_by="VERSION", partitions=2, sync="none")


def test_get_sees_every_write(store, users):
    assert (users.get(1), users.get(2), users.get(99)) == ({"id": 1, "name": "Ann"}, None, None)
    assert users.get({"ID": 3, "ignored": 0}, columns=["name"]) == {"name": "old 3"}
    store.topic("users").push({"id": 2, "name": "Bob"})
    store.topic("users").delete(1)
    assert (users.get(1), users.get(2)) == (None, {"id": 2, "name": "Bob"})


def test_get_many_keeps_the_order_of_the_keys(users):
    keys = [7, 2, 1, 99, 7, 0]
    for given in (keys, iter(keys), pa.array(keys), pd.DataFrame({"id": keys}), pl.DataFrame({"id": keys})):
        assert users.get_many(given).to_pydict() == {"id": [7, 1, 0], "name": ["old 7", "Ann", "old 0"]}
    assert users.get_many([1], columns=[], metadata=["_key"]).to_pylist() == [{"_key": b"1"}]
    assert users.get_many([]).equals(users.table().slice(0, 0))


def test_get_follows_schema_changes_by_other_handles(store):
    topic = store.create_topic("t", schema={"id": pa.int8(), "day": str}, key=["day", "id"], partitions=3)
    assert topic.get(("a,", 1)) is None
    store.topic("t").push_table(pa.table({"id": [1 << 40], "day": ["a,"], "more": [1.5]}), merge_schema=True)
    assert topic.get(("a,", 1 << 40)) == {"id": 1 << 40, "day": "a,", "more": 1.5}


def test_get_without_a_declared_key(store):
    topic = store.create_topic("t", partitions=2)
    topic.push_many([b"1", b"2", b"3", None], keys=["a", 7, "a", 7], partition=1)
    assert (topic.get("a"), topic.get(7)) == (b"3", None)
    assert topic.get_many([7, b"a"]).select(["value", "_offset"]).to_pylist() == [{"value": b"3", "_offset": 2}]


def test_invalid_keys_are_refused(users):
    for key in ("one", None, (1, 2), {"name": "Ann"}, 1.5):
        with pytest.raises(jjq.InvalidArgument):
            users.get(key)
    for keys in (1, "12", {"id": 1}):
        with pytest.raises(jjq.InvalidArgument):
            users.get_many(keys)


@pytest.mark.slow
def test_table_is_reusable(users):
    current = users.table()
    users.delete(1)
    with duckdb.connect() as database:
        assert database.sql("SELECT count(*) FROM current a JOIN current b USING (id)").fetchall() == [(9,)]
    assert (len(pl.DataFrame(current)), len(current.to_pandas()), len(users.table())) == (9, 9, 8)
    assert users.table(0, columns=["name"]).to_pydict() == {"name": []}


def test_highest_sequence_wins_and_the_later_record_on_a_tie(ordered):
    changes = [(1, "new", 5), (1, "late", 4), (2, "first", 1), (2, "second", 1), (3, "a", 1), (4, "kept", 9)]
    ordered.push_many([dict(zip(SCHEMA, each, strict=True)) for each in changes])
    ordered.delete_many([{"id": 3, "version": 3}, {"id": 4, "version": 8}])
    ordered.push({"id": 3, "name": "late", "version": 2})
    assert ordered.config.sequence_by == "version"
    assert sorted(ordered.table(columns=["name"])["name"].to_pylist()) == ["kept", "new", "second"]
    assert ordered.get_many([1, 2, 3, 4])["name"].to_pylist() == ["new", "second", "kept"]
    ordered.push({"id": 3, "name": "again", "version": 3})
    assert ordered.get(3)["name"] == "again"


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("kind", "low", "high"),
    [
        (pa.float64(), -0.5, 0.25),
        (pa.string(), "z", "é"),
        (pa.binary(), b"\x01", b"\xff"),
        (pa.decimal128(9, 2), Decimal("9.50"), Decimal("10.00")),
        (pa.timestamp("us", "UTC"), datetime(1969, 1, 1, tzinfo=UTC), datetime(2020, 1, 1, tzinfo=UTC)),
    ],
)
def test_types_of_sequences(store, kind, low, high):
    topic = store.create_topic("t", schema={"id": str, "at": kind}, key="id", sequence_by="at")
    topic.push({"id": "a", "at": high})
    assert topic.get("a")["at"] == high
    topic.push({"id": "a", "at": low})
    assert topic.table()["at"].to_pylist() == [topic.get("a")["at"]] == [high]


@pytest.mark.parametrize("missing", [None, float("nan")])
def test_every_writer_needs_a_sequence(store, missing):
    topic = store.create_topic("t", schema={"id": int, "at": float}, key="id", sequence_by="at")
    row = {"id": 1, "at": missing}
    rows = pa.Table.from_pylist([{"id": 2, "at": 1.0}, row])
    with store.producer() as producer, store.stage() as stage:
        for write in (
            lambda: topic.push(row),
            lambda: topic.push_many(rows.to_pylist()),
            lambda: topic.push_table(rows),
            lambda: topic.delete(1),
            lambda: producer.push("t", row),
            lambda: stage.write(topic, rows),
        ):
            with pytest.raises(jjq.SchemaMismatch):
                write()
    assert topic.offsets()[0].end == 0


def test_sequence_by_is_checked_and_fixed(store, ordered):
    for column in ("nothing", "id", "_deleted", "", ["version"]):
        with pytest.raises(jjq.InvalidArgument):
            store.create_topic("other", schema=SCHEMA, key="id", sequence_by=column)
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("other", schema=SCHEMA, sequence_by="version")
    for column in (None, "name"):
        with pytest.raises(jjq.InvalidArgument):
            store.alter_topic("t", sequence_by=column)
    assert store.create_topic("t", schema=SCHEMA, key="id", sequence_by="version", exist_ok=True).id == ordered.id
    ordered.refresh()
    assert store.alter_topic("t", compression="lz4").config.sync == ordered.config.sync == "none"
