"""A stream whose topic gains a column warns, or stops with failOnNewColumns."""

import pyarrow as pa
import pytest
from pyspark.sql.types import LongType, StructField, StructType

import jjq
from pyspark_jjq import DefaultSource, session_tables
from tests.support.readers import advance, json_round_trip, location_option, rows, source, stream

ONLY_ID = StructType([StructField("id", LongType())])


def merge(store, row, name="t"):
    store.topic(name).push_table(pa.Table.from_pylist([row]), merge_schema=True)


def warned(caplog):
    found = [each.getMessage() for each in caplog.records if each.name == "jjq.spark"]
    caplog.clear()
    return found


def test_warns_once_for_each_dropped_column(store, caplog):
    store.create_topic("t", schema={"id": pa.int32()}, sync="none")
    reader = stream(store)
    at = reader.initialOffset()
    for row, column in (({"id": 1}, None), ({"id": 2, "a": 1}, "a"), ({"id": 3, "a": 2}, None), ({"b": 1}, "b")):
        merge(store, row)
        at, found = advance(reader, at)
        assert found == [{"id": row.get("id")}]
        mentioned = [[name for name in "ab" if repr(name) in text] for text in warned(caplog)]
        assert mentioned == ([[column]] if column else [])


def test_stops_before_the_first_value_and_a_restart_reads_it(store):
    store.create_topic("t", schema={"id": int}, sync="none")
    reader = stream(store, failOnNewColumns=True)
    start = reader.initialOffset()
    store.topic("t").push({"id": 1})
    start, _ = advance(reader, start)
    store.alter_topic("t", add_columns={"age": int}).push({"id": 2, "age": 30})
    end = json_round_trip(reader.latestOffset(start, reader.getDefaultReadLimit()))
    for _ in range(2):
        with pytest.raises(jjq.SchemaMismatch) as raised:
            reader.partitions(start, end)
        assert raised.value.details["columns"] == ["age"]
    restarted = stream(store, failOnNewColumns=True)
    assert rows(restarted, restarted.partitions(start, end)) == [{"id": 2, "age": 30}]


@pytest.mark.embedded
def test_nested_fields_count_only_in_selected_columns(store):
    point = pa.struct([("x", pa.int64())])
    store.create_topic("t", schema={"at": point, "path": pa.list_(point), "other": point})
    reader = stream(store, failOnNewColumns=True, columns="at,path")
    start = reader.initialOffset()
    merge(store, {"at": {"x": 1}, "other": {"y": 1}, "added": 1})
    start, found = advance(reader, start)
    assert found == [{"at": {"x": 1}, "path": None}]
    merge(store, {"at": {"y": 1}, "path": [{"z": 1}]})
    with pytest.raises(jjq.SchemaMismatch) as raised:
        advance(reader, start)
    assert raised.value.details["columns"] == ["at.y", "path.z"]


@pytest.mark.embedded
def test_a_column_added_between_load_and_start_is_reported(store, caplog):
    store.create_topic("t", schema={"id": int})
    loaded = source(store, startingOffsets="earliest")
    schema = loaded.schema()
    merge(store, {"id": 1, "age": 30})
    reader = loaded.streamReader(schema)
    advance(reader, reader.initialOffset())
    assert len(warned(caplog)) == 1


@pytest.mark.embedded
def test_a_given_schema_omits_existing_columns_without_a_warning(store, caplog):
    store.create_topic("t", schema={"id": int, "name": str}).push({"id": 1, "name": "a"})
    reader = source(store, startingOffsets="earliest").streamReader(ONLY_ID)
    at, _ = advance(reader, reader.initialOffset())
    assert warned(caplog) == []
    merge(store, {"age": 30})
    advance(reader, at)
    [text] = warned(caplog)
    assert "'age'" in text
    assert "'name'" not in text
    strict = source(store, startingOffsets="earliest", failOnNewColumns=True).streamReader(ONLY_ID)
    with pytest.raises(jjq.SchemaMismatch):
        advance(strict, strict.initialOffset())


@pytest.mark.embedded
@pytest.mark.parametrize(("options", "warnings"), [({}, 1), ({"columns": "id"}, 0)])
def test_a_table_that_lacks_a_column_warns_unless_it_selects_columns(store, caplog, options, warnings):
    store.create_topic("t", schema={"id": int, "name": str}).push({"id": 1})
    schema = session_tables.with_options(ONLY_ID, location_option(store) | {"topic": "t"} | options)
    reader = DefaultSource({"startingOffsets": "earliest"}).streamReader(schema)
    assert advance(reader, reader.initialOffset())[1] == [{"id": 1}]
    assert len(warned(caplog)) == warnings


@pytest.mark.embedded
def test_a_new_topic_with_another_column_is_reported(store):
    store.create_topic("t1", schema={"id": int})
    reader = stream(store, subscribePattern="t.", failOnNewColumns=True)
    start = reader.initialOffset()
    store.create_topic("t2", schema={"id": int, "age": int}).push({"id": 1, "age": 30})
    with pytest.raises(jjq.SchemaMismatch):
        advance(reader, start)


def test_an_unchanged_topic_is_not_looked_up(store, monkeypatch):
    topic = store.create_topic("t", schema={"id": int}, sync="none")
    reader = stream(store)
    start = reader.initialOffset()
    topic.push({"id": 1})
    monkeypatch.setattr("pyspark_jjq.read.new_columns.open_store", None)
    assert advance(reader, start)[1] == [{"id": 1}]


def test_column_that_was_widened_after_load_needs_another_load(store):
    store.create_topic("t", schema={"id": pa.int32()})
    loaded = source(store)
    schema = loaded.schema()
    store.alter_topic("t", change_columns={"id": pa.int64()}).push({"id": 1 << 40})
    with pytest.raises(jjq.InvalidArgument, match=r"load\(\)"):
        loaded.streamReader(schema)
    reader = stream(store, startingOffsets="earliest")
    _, read_rows = advance(reader, reader.initialOffset())
    assert read_rows == [{"id": 1 << 40}]
