"""Lookups from a decoded copy see every write and every change of the topic, on each backend."""

from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from jjq.scans.lookups import aligned_rows
from jjq.server.flight import table_tickets
from tests.support.copies import earn_copy, only_copies


@pytest.fixture
def table(store):
    topic = store.create_topic("t", schema={"id": pa.int32(), "n": pa.int32()}, key="id", partitions=3, sync="none")
    topic.push_many([{"id": number, "n": number} for number in range(100)])
    earn_copy(topic)
    return topic


def test_a_copy_sees_the_pushes_deletes_and_commits_of_another_store(table, reopen):
    writer = reopen(maintenance=False).topic("t")
    with only_copies():
        writer.push({"id": 1, "n": -1})
        assert table.get(1) == {"id": 1, "n": -1}
        writer.delete(1)
        assert table.get(1) is None
        writer.push_table(pa.table({"id": [2, 500], "n": [-2, 5]}), writer_id="w", batch_id=0)
        assert table.get_many([500, 1, 2, 3, 2])["n"].to_pylist() == [5, -2, 3]
        assert table.get(3, columns=[]) == {}


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("columns", [None, ["id", "n", "note"]])
def test_a_lookup_sees_new_and_wider_columns(table, reopen, columns):
    other = reopen(maintenance=False)
    other.alter_topic("t", change_columns={"id": int, "n": int}, add_columns={"note": str})
    other.topic("t").push({"id": 1 << 40, "n": 1 << 41, "note": "new"})
    assert table.get(1, columns=columns) == {"id": 1, "n": 1, "note": None}
    earn_copy(table)
    with only_copies():
        assert table.get(1 << 40) == {"id": 1 << 40, "n": 1 << 41, "note": "new"}


def test_columns_from_an_iterator_survive_a_refresh(table, reopen):
    reopen(maintenance=False).alter_topic("t", add_columns={"note": str})
    assert table.get(1, columns=iter(["n"])) == {"n": 1}
    with pytest.raises(jjq.InvalidArgument):
        table.get_many([1], columns=iter(["missing"]))


def test_a_lookup_sees_that_the_topic_was_emptied(table, reopen):
    writer = reopen(maintenance=False).topic("t")
    writer.empty()
    writer.push({"id": 7, "n": 0})
    assert table.get_many(range(100)).to_pylist() == [{"id": 7, "n": 0}]


def test_a_lookup_fails_after_a_rename_or_a_deletion(store, table, reopen):
    other = reopen(maintenance=False)
    other.rename_topic("t", "u")
    with pytest.raises(jjq.TopicDeleted):
        table.get(1)
    renamed = store.topic("u")
    assert renamed.get(1) == {"id": 1, "n": 1}
    other.delete_topic("u")
    with pytest.raises(jjq.TopicDeleted):
        renamed.get(1)


def test_a_result_too_large_for_one_reply_is_complete(table, monkeypatch):
    monkeypatch.setattr(table_tickets, "MAX_REPLY_BYTES", 1)
    assert table.get_many(range(200))["n"].to_pylist() == list(range(100))


@pytest.mark.always_on("broker")
def test_keys_too_many_for_one_request_are_all_found(table, monkeypatch):
    monkeypatch.setattr("jjq.client.key_reads.KEYS_BYTES", 300)
    assert table.get_many(range(200))["n"].to_pylist() == list(range(100))


@pytest.mark.embedded
@pytest.mark.parametrize("wrong", [None, 1 << 40, 1 << 70, "x", 1.5])
def test_a_wrong_key_among_many_is_refused(table, wrong):
    with pytest.raises(jjq.SchemaMismatch):
        table.get_many([*range(50), wrong])


@pytest.mark.parametrize(
    ("present", "absent"),
    [
        ("a,\\é", ""),
        (b"", b"\xff"),
        (True, False),
        (Decimal("1.50"), Decimal("10.00")),
        (date(2020, 1, 1), date(1960, 1, 1)),
        (datetime(2020, 1, 1, tzinfo=UTC), datetime(2021, 1, 1, tzinfo=UTC)),
        ({"x": 1, "y": "a"}, {"x": 1, "y": None}),
    ],
    ids=["string", "binary", "boolean", "decimal", "date", "timestamp", "struct"],
)
@pytest.mark.parametrize("key", [["a"], ["b", "a"]], ids=["single", "composite"])
def test_aligned_rows_repeat_matches_and_give_nulls_for_other_keys(store, present, absent, key):
    keys = pa.table({"a": [present, None, absent, present], "b": [1] * 4})
    topic = store.create_topic("t", schema=keys.schema.append(pa.field("n", pa.int64())), key=key, sync="none")
    topic.push({"a": present, "b": 1, "n": 7})
    aligned = aligned_rows(topic, keys, ["n"])
    assert aligned.rows["n"].to_pylist() == [7, None, None, 7]
    assert aligned.is_found.to_pylist() == [True, False, False, True]
    assert topic.get_many(keys.take([0] * 20))["n"].to_pylist() == [7]
