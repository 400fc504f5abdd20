"""Overwrites refuse or report what they would lose, and take Delta Lake's options."""

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from tests.support.rewrites import ROW, SCHEMA, rows
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401
from tests.support.writers import LATE_TASK, save, sink


@pytest.mark.usefixtures("eager_snapshots")
@pytest.mark.parametrize("task", [0, LATE_TASK])
def test_an_updated_rows_object_outlives_its_first_record(store, task):
    topic = store.create_topic("t", schema=SCHEMA, key="id", history="1 day")
    topic.push({"id": 0})
    topic.push_file(b"photo", {"id": 1})
    [headers] = topic.table(metadata=["_headers"]).combine_chunks()["_headers"].chunks
    columns = {"id": [0, 1], "n": [2, 2], "_deleted": [False] * 2, "_headers": headers, "jjq.inserted": [False] * 2}
    save(sink(store), pa.record_batch(columns), task=task, has_change_columns=True, read_at=jjq.ReadPoint.of(topic))
    pass_history(store)
    store.maintain(grace_us=0)
    assert topic.offsets()[0].start == 4
    with store.open_object(topic.get_many([1], metadata=["_headers"])["_headers"][0].as_py()[0]["value"]) as file:
        assert file.read() == b"photo"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.slow
def test_an_overwrite_of_rows_with_objects_needs_rows_from_elsewhere(store, key):
    store.create_topic("t", schema=SCHEMA, key=key).push_file(b"photo", {"id": 2, "n": 2})
    for source in ("itself", "unknown"):
        with pytest.raises(jjq.InvalidArgument):
            save(sink(store), ROW, overwrite=True, source=source)
    save(sink(store, replaceWhere="n = 1"), ROW, overwrite=True)
    assert rows(store) == [(1, 1), (2, 2)]
    store.delete_rows("t", "id = 2")  # as the error advises
    save(sink(store), ROW, overwrite=True)
    assert rows(store) == [(1, 1)]


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("key", "record", "source", "words"),
    [
        ("id", {}, "itself", []),
        ("id", {"headers": {"a": "b"}}, "itself", ["headers"]),
        (None, {"key": "k"}, "itself", ["timestamps", "record keys"]),
        (None, {"key": "k"}, "elsewhere", []),
        (None, {}, "unknown", ["record keys", "headers", "pyspark_jjq.register"]),
    ],
)
@pytest.mark.slow
def test_a_rewrite_warns_of_the_metadata_that_it_drops(store, caplog, key, record, source, words):
    store.create_topic("t", schema=SCHEMA, key=key).push({"id": 1}, **record)
    save(sink(store), ROW, overwrite=True, source=source)
    assert [
        each for each in ("timestamps", "record keys", "headers", "pyspark_jjq.register") if each in caplog.text
    ] == words


@pytest.mark.embedded
def test_a_replacement_warns_of_a_lost_key_and_keeps_those_of_a_compacted_topic(store, caplog):
    def replace(**settings):
        save(sink(store), ROW, draft=store.draft_topic("t", schema=SCHEMA, **settings).name, source="itself")

    store.create_topic("t", schema=SCHEMA, cleanup_policy="compact").push({"id": 1}, key="1")
    with pytest.raises(jjq.InvalidArgument):
        replace()
    replace(key="id")
    replace()
    assert caplog.text.count("TBLPROPERTIES (key 'id')") == 1


@pytest.mark.parametrize("key", ["id", None])
def test_replace_where_changes_only_matching_rows(store, key):
    def load(where, ids, values, overwrite=True):
        save(sink(store, key=key, replaceWhere=where), pa.record_batch({"id": ids, "n": values}), overwrite=overwrite)

    load("n < 3", [1, 2], [1, 2])
    store.topic("t").push({"id": 9})
    for values, overwrite in (([2, 1], True), ([2, None], True), ([2, 2], False)):
        with pytest.raises(jjq.InvalidArgument):
            load("N = 2", [3, 4], values, overwrite)
    load("N = 2", [3], [2])
    assert rows(store) == [(1, 1), (3, 2), (9, None)]


def test_replace_where_does_not_take_the_key_of_another_row(store):
    store.create_topic("t", schema=SCHEMA, key="id").push({"id": 1, "n": 0})
    with pytest.raises(jjq.InvalidArgument):
        save(sink(store, replaceWhere="n = 1"), ROW, overwrite=True)
    assert rows(store) == [(1, 0)]
    save(sink(store, replaceWhere="n = 1 OR id = 1"), ROW, overwrite=True)
    assert rows(store) == [(1, 1)]


@pytest.mark.parametrize("key", ["id", None])
def test_overwrite_schema_replaces_only_the_columns(store, key):
    before = store.create_topic("t", schema=SCHEMA, key=key, partitions=2, compression="lz4")
    save(sink(store, overwriteSchema=True), ROW, overwrite=True)
    assert (store.topic("t").id == before.id) == bool(key)
    other = pa.record_batch({"note": ["a"], "id": ["x"]})
    with pytest.raises(jjq.SchemaMismatch):
        save(sink(store, overwriteSchema=True), other)
    save(sink(store, overwriteSchema=True), other, overwrite=True)
    assert (rows(store), store.topic("t").config, store.topic("t").partitions) == ([("a", "x")], before.config, 2)


@pytest.mark.embedded
def test_a_row_with_a_value_in_a_required_column_is_not_taken_for_a_delete(store, caplog):
    schema = pa.schema([("id", pa.int64()), pa.field("name", pa.string(), False), ("note", pa.string())])
    save(sink(store, key="id"), pa.record_batch([[1], ["Ann"], [None]], schema))
    assert (rows(store), caplog.messages) == ([(1, "Ann", None)], [])


@pytest.mark.embedded
def test_a_rewrite_warns_that_earlier_rows_return_without_their_objects(store, caplog):
    topic = store.create_topic("t", schema=SCHEMA, key="id")
    topic.push_file(b"photo", {"id": 1, "n": 1})
    before, original = jjq.ReadPoint.of(topic), topic.table(metadata=["_headers"])
    store.delete_rows("t", "id = 1")
    save(sink(store), ROW, overwrite=True, source="itself")
    assert "restore_topic" in caplog.text
    assert store.restore_topic("t", before).table(metadata=["_headers"]) == original


@pytest.mark.embedded
def test_a_task_without_a_message_fails_the_commit(store):
    store.create_topic("t", schema=SCHEMA).push_table(ROW)
    writer = sink(store).writer(from_arrow_schema(ROW.schema), True)
    with pytest.raises(jjq.JjqError):
        writer.commit([None])
    assert rows(store) == [(1, 1)]
