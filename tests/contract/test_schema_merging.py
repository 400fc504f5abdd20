"""Schema changes that commit with their data, and old records under the new schema."""

from collections.abc import Callable
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.columns.type_names import parse_data_type
from tests.support.cold import evict_everything

OLD = {"n": "int32", "place": "struct<lat:int16>"}
OLD_ROW = {"n": 1, "place": {"lat": 52}}
OLD_AS_NEW = {"n": 1, "place": {"lat": 52, "lon": None}}
NEW_ROW = {"n": 2**40, "place": {"lat": 48, "lon": 2}}


def rows(topic: jjq.Topic) -> list[dict[str, Any]]:
    table = topic.read().read_all()
    table.validate(full=True)
    return table.to_pylist()


def staged(store: jjq.Store, *each: dict[str, Any]) -> list[jjq.StagedFile]:
    with store.stage() as stage:
        for row in each:
            stage.write("t", pa.Table.from_pylist([row]), merge_schema=True)
        return [jjq.StagedFile.from_json(file.to_json()) for file in stage.finish()]


@pytest.mark.parametrize(
    ("old", "first", "given", "second", "merged"),
    [
        ("int8", -128, "int64", 2**62, "int64"),
        ("int64", 2**62, "int8", 1, "int64"),
        ("int32", 2**31 - 1, "float", 0.5, "double"),
        ("float", 0.5, "double", 0.1, "double"),
        ("int64", 2**63 - 1, "double", 4.0, "int64"),
        ("int64", 2**63 - 1, "decimal(3,2)", Decimal("1.25"), "decimal(21,2)"),
        ("decimal(5,1)", Decimal("9999.9"), "decimal(4,3)", Decimal("0.001"), "decimal(7,3)"),
        ("list<int8>", [1, None], "list<int32>", [70_000], "list<int32>"),
        ("map<int8,float>", [(1, 0.5)], "map<int16,double>", [(300, 0.1)], "map<int16,double>"),
    ],
)
@pytest.mark.slow
def test_types_widen_without_loss(store: jjq.Store, old: str, first: Any, given: str, second: Any, merged: str) -> None:
    topic = store.create_topic("t", schema={"a": old}, sync="none")
    topic.push_many([{"a": first}, {}])
    topic.push_table(pa.table({"A": pa.array([second], parse_data_type(given))}), merge_schema=True)
    assert topic.schema == pa.schema({"a": parse_data_type(merged)})
    assert rows(topic) == [{"a": first}, {"a": None}, {"a": second}]


def test_only_a_successful_commit_changes_the_schema(store: jjq.Store) -> None:
    topic = store.create_topic("t", schema={"n": int}, sync="none")
    topic.push_table(pa.table({"n": [1]}), writer_id="w", batch_id=0)
    assert store.commit(staged(store, {"extra": 1}), "w", 0).duplicate
    files = staged(store, {"extra": 1})
    with pytest.raises(jjq.InvalidArgument):
        store.commit([replace(files[0], schema="AAAA")])
    store.discard(files)
    with pytest.raises(jjq.StagedFileMissing):
        store.commit(files)
    for bad in ({"n": ["x"]}, {"n": [0.5]}, {"_offset": [1]}):
        with pytest.raises(jjq.SchemaMismatch):
            topic.push_table(pa.table({"extra": [1], **bad}), merge_schema=True)
    assert store.topic("t").schema_version == 1
    assert rows(topic) == [{"n": 1}]


def test_concurrent_changes_are_combined_unless_they_conflict(store: jjq.Store) -> None:
    topic = store.create_topic("t", schema={"n": int}, sync="none")
    first, second, conflicting = staged(store, {"a": 1}, {"b": 2}), staged(store, {"c": 3}), staged(store, {"a": "x"})
    store.commit(first)
    store.commit(second)
    with pytest.raises(jjq.SchemaMismatch):
        store.commit(conflicting)
    store.discard(conflicting)
    expected = {"n": [None] * 3, "a": [1, None, None], "b": [None, 2, None], "c": [None, None, 3]}
    topic.refresh()
    assert topic.read().read_all().to_pydict() == expected
    assert store.verify().ok


def test_open_handles_keep_working(store: jjq.Store, reopen: Callable[[], jjq.Store]) -> None:
    writer = store.create_topic("t", schema=OLD, partitions=2, sync="none")
    reader = store.topic("t")
    with (
        store.create_subscriber("t", "s", start="earliest") as subscriber,
        store.producer(linger_ms=60_000) as producer,
    ):
        writer.push(OLD_ROW, partition=1)
        assert [each.value for each in subscriber.poll(timeout=10)] == [OLD_ROW]
        producer.push("t", OLD_ROW, partition=1)
        reopen().topic("t").push_table(pa.Table.from_pylist([NEW_ROW]), partition=0, merge_schema=True)
        assert [each.value for each in subscriber.poll(timeout=10)] == [NEW_ROW]
        writer.push(OLD_ROW, partition=1)
        writer.push(NEW_ROW, partition=1)
        producer.push("t", NEW_ROW, partition=1)
    expected = [NEW_ROW, OLD_AS_NEW, OLD_AS_NEW, NEW_ROW, OLD_AS_NEW, NEW_ROW]
    assert rows(reader) == expected
    store.maintain()
    assert rows(store.create_topic("t", schema=OLD, exist_ok=True)) == expected
    assert store.verify().ok


def test_a_pinned_schema_reads_the_values_that_fit(store: jjq.Store) -> None:
    topic = store.create_topic("t", schema=OLD, sync="none")
    pinned = topic.schema
    topic.push_table(pa.Table.from_pylist([NEW_ROW | {"n": 7}, NEW_ROW]), merge_schema=True)
    (batch,) = store.read_slices(topic.plan(0, 0, 1), schema=pinned)
    assert batch.to_pylist() == [{"n": 7, "place": {"lat": 48}}]
    with pytest.raises(jjq.SchemaMismatch):
        list(store.read_slices(topic.plan(0, 0, 2), schema=pinned))


def test_old_statistics_still_prune(store: jjq.Store) -> None:
    class Above:
        column = "n"

        def may_match(self, bounds: Any) -> bool:
            return bounds.high > 1.5

    topic = store.create_topic("t", schema={"n": "int32"}, sync="none")
    for values in (pa.array([1], pa.int32()), pa.array([2], pa.int32()), [1.25], [1.75]):
        with store.stage() as stage:  # files have statistics, unlike rows in the database
            stage.write(topic, pa.table({"n": values}), merge_schema=True)
            store.commit(stage.finish())
    topic.refresh()
    kept = topic.reader.where(topic.plan(0, 0, 4), [Above()])
    assert [each.value["n"] for each in topic.records(kept)] == [2.0, 1.75]


def test_small_segments_of_each_version_are_compacted(store: jjq.Store) -> None:
    topic = store.create_topic("t", schema=OLD, segment_rows=1, sync="none")
    for _ in range(3):
        topic.push(OLD_ROW)
    topic.push_table(pa.Table.from_pylist([NEW_ROW]), merge_schema=True)
    store.maintain()
    assert {(each.state, each.schema_version) for each in topic.segments()} == {("sealed", 1), ("sealed", 2)}
    assert rows(topic) == [OLD_AS_NEW] * 3 + [NEW_ROW]
    assert store.verify().ok


@pytest.mark.embedded
def test_the_description_of_a_merging_file_is_verified(store: jjq.Store) -> None:
    store.create_topic("t", schema={"n": int}, sync="none")
    (first,), (second,) = staged(store, {"a": 1}), staged(store, {"a": 0.5})
    store.engine.check_staged(first)
    with pytest.raises(jjq.StagedFileMissing):
        store.engine.check_staged(replace(first, schema=second.schema))
    store.discard([first, second])


def test_stale_handles_round_only_columns_that_are_still_float(store: jjq.Store) -> None:
    schema = {"x": "float", "in": "struct<l:list<float>,m:map<string,float>>", "narrow": "float"}
    topic = store.create_topic("t", schema=schema, sync="none")
    single, many, frame, staging, file = (store.topic("t") for _ in range(5))
    row = {"x": 0.1, "in": {"l": [0.1], "m": {"k": 0.1}}, "narrow": 0.1}
    with store.producer() as producer:
        producer.push("t", {}).result(30)
        wide = parse_data_type("struct<l:list<double>,m:map<string,double>,new:bool>")
        topic.push_table(pa.table({"x": [0.1], "in": pa.nulls(1, wide)}), merge_schema=True)
        for each in (row, row | {"x": np.float64(0.1)}, {name.upper(): value for name, value in row.items()}):
            producer.push("t", each)
            single.push(each)
    many.push_many([row])
    frame.push_table(pd.DataFrame([row], dtype=object))
    file.push_file(b"content", row)
    with store.stage() as stage:
        stage.write(staging, pd.DataFrame([row], dtype=object))
        store.commit(stage.finish())
    expected = {"x": 0.1, "in": {"l": [0.1], "m": [("k", 0.1)], "new": None}, "narrow": float(np.float32(0.1))}
    assert rows(topic)[2:] == [expected] * 10


@pytest.mark.slow
def test_dead_letters_follow_the_schema(store: jjq.Store) -> None:
    topic = store.create_topic("t", schema=OLD, sync="none")
    topic.push_many([OLD_ROW] * 2)
    with store.channel("t", "work", create=True, max_attempts=1) as channel:
        channel.receive(1, timeout=30)[0].requeue()
        topic.push_table(pa.Table.from_pylist([NEW_ROW]), merge_schema=True)
        while deliveries := channel.receive(10):
            for each in deliveries:
                each.requeue()
        assert rows(store.topic(channel.dead_letter)) == [OLD_AS_NEW, OLD_AS_NEW, NEW_ROW]
        assert channel.revive() == 3
        assert [each.record.value["n"] for each in channel.receive(10, timeout=30)] == [1, 1, 2**40]


@pytest.mark.slow
@pytest.mark.embedded
def test_evicted_and_restored_segments_are_widened(store: jjq.Store, tmp_path: Path) -> None:
    store.set_cold_store(tmp_path / "bucket")
    topic = store.create_topic("t", schema=OLD, sync="none")
    for row in (pa.Table.from_pylist([OLD_ROW], topic.schema), pa.Table.from_pylist([NEW_ROW])):
        topic.push_table(row, merge_schema=True)
        evict_everything(store)
    assert [(each.local, each.schema_version) for each in topic.segments()] == [(False, 1), (False, 2)]
    assert rows(topic) == [OLD_AS_NEW, NEW_ROW]
    assert store.verify().ok
    recovery.restore(tmp_path / "bucket", tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert rows(restored.topic("t")) == [OLD_AS_NEW, NEW_ROW]
