"""Writes to keyed topics: declared keys, deletes and complete mode."""

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pyspark.sql.types import StringType, StructField, StructType

import jjq
from jjq.plans import deletes
from pyspark_jjq.session_tables import extract_table_options
from tests.support import readers
from tests.support.tiers import by_tier
from tests.support.writers import LATE_TASK, micro_batch, run_tasks, sink

SCHEMA = {"id": int, "name": str}
from_rows_and_files = pytest.mark.parametrize("task", [0, LATE_TASK], ids=["rows", "files"])


def users(*ids, name="x", **columns):
    return pa.record_batch(
        {"id": pa.array(ids, pa.int64()), "name": pa.array([name] * len(ids), pa.string())} | columns
    )


def table(store, topic="t"):
    return {row["id"]: row["name"] for row in store.topic(topic).read(latest_by_key=True).read_all().to_pylist()}


def log(store, topic="t"):
    return store.topic(topic).read().read_all().to_pylist()


@pytest.mark.slow
@pytest.mark.sampled(1)
@from_rows_and_files
def test_the_sink_creates_a_keyed_topic_and_agrees_with_other_writers(store, task):
    micro_batch(sink(store, key="NAME, id", partitions=5), {task: users(*range(20), name="a,b")})
    topic = store.topic("t")
    assert (topic.key, topic.schema.names) == (("name", "id"), ["id", "name", "_deleted"])
    topic.delete_many([("a,b", each) for each in range(1, 20)])
    micro_batch(sink(store), {task: users(30)}, 1)
    assert table(store) == {0: "a,b", 30: "x"}


def test_a_key_gives_a_schema_to_kafka_columns(store):
    micro_batch(sink(store, key="key"), [pa.record_batch({"key": ["k"], "value": ["v"]})])
    assert log(store) == [{"key": "k", "value": "v", "_deleted": False}]


@from_rows_and_files
def test_the_delete_column_marks_deletes_and_is_not_stored(store, task):
    source = sink(store, key="id", deleteColumn="GONE", partitions=3, mergeSchema=True)
    micro_batch(source, {task: users(1, 2, 3, gone=[False, None, False])})
    micro_batch(source, {task: users(1, 2, 2, name="y", gone=[True, True, None])}, 1)
    assert table(store) == {2: "y", 3: "x"}
    assert store.topic("t").schema.names == ["id", "name", "_deleted"]


def test_a_delete_column_that_the_topic_has_is_stored(store):
    store.create_topic("t", schema=SCHEMA | {"gone": bool}, key="id")
    micro_batch(sink(store, deleteColumn="gone"), [users(1, 2, gone=[True, None])])
    assert [(row["gone"], row["_deleted"]) for row in log(store)] == [(True, True), (None, False)]


@pytest.mark.parametrize(("column", "left"), [("gone", {3: "x"}), ("_deleted", {2: "x", 3: "x"})])
def test_the_delete_column_keeps_existing_deletes(store, column, left):
    rows = users(1, 2, 3, _deleted=[True, None, False], **{"gone": [False, True, None]} if column == "gone" else {})
    micro_batch(sink(store, key="id", deleteColumn=column), [rows])
    assert table(store) == left


@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.slow
def test_a_copy_keeps_deletes(store, exists):
    original = store.create_topic("original", schema=SCHEMA, key="id", partitions=2)
    original.push_table(users(1, 2, 3))
    original.delete(2)
    if exists:
        store.create_topic("t", schema=SCHEMA, key="id", partitions=3)
    micro_batch(sink(store, key=None if exists else "id"), original.read().read_all().to_batches())
    assert table(store) == table(store, "original") == {1: "x", 3: "x"}


def test_deleted_is_an_ordinary_column_without_a_key(store):
    micro_batch(sink(store), [users(1, _deleted=["yesterday"])])
    assert log(store) == [{"id": 1, "name": "x", "_deleted": "yesterday"}]


@pytest.mark.parametrize("topic", ["t", None])
def test_without_a_schema_a_delete_is_a_null_value(store, topic):
    rows = pa.record_batch({"topic": ["t"] * 3, "key": ["a", "b", "a"], "value": ["1", "2", "3"]})
    source = sink(store, topic=topic, deleteColumn="gone")
    micro_batch(source, [rows.append_column("gone", pa.array([False, None, True]))])
    assert [row["value"] for row in log(store)] == [b"1", b"2", None]
    keyless = pa.record_batch({"topic": ["t"], "key": pa.array([None], pa.string()), "value": ["4"], "gone": [True]})
    with pytest.raises(jjq.InvalidArgument):
        micro_batch(source, [keyless], 1)
    assert len(log(store)) == 3


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("topic", "options", "rows"),
    [
        ("keyed", {"key": "name"}, users(1)),
        ("keyed", {"key": "id,name"}, users(1)),
        ("keyed", {"keyColumn": "name"}, users(1)),
        ("keyed", {}, users(1).select(["name"])),
        ("keyed", {"deleteColumn": "name"}, users(1)),
        ("keyed", {"deleteColumn": "absent"}, users(1)),
        ("keyed", {}, users(1, _deleted=["no"])),
        ("plain", {"key": "id"}, users(1)),
        ("plain", {"deleteColumn": "gone"}, users(1, gone=[True])),
        ("plain", {}, users(1, _deleted=[True])),
        ("raw", {"key": "key"}, pa.record_batch({"key": ["k"], "value": ["v"]})),
        ("raw", {"deleteColumn": "gone"}, pa.record_batch({"value": ["v"], "gone": [True]})),
        (None, {"key": "key"}, pa.record_batch({"topic": ["raw"], "key": ["k"], "value": ["v"]})),
        ("new", {"deleteColumn": "gone"}, users(1, gone=[True])),
        ("new", {"key": "absent"}, users(1)),
        ("new", {"key": "score"}, users(1, score=[0.5])),
        ("new", {"key": "id", "keyColumn": "name"}, users(1)),
        ("new", {"key": "gone", "deleteColumn": "gone"}, users(1, gone=[True])),
    ],
)
def test_a_write_that_contradicts_the_key_fails_before_any_task(store, topic, options, rows):
    store.create_topic("keyed", schema=SCHEMA, key="id")
    store.create_topic("plain", schema=SCHEMA)
    store.create_topic("raw")
    with pytest.raises(jjq.InvalidArgument):
        run_tasks(sink(store, topic=topic, **options), [rows])
    assert len(store.topics()) == 3


@from_rows_and_files
def test_a_null_key_fails_the_whole_batch(store, task):
    with pytest.raises(jjq.SchemaMismatch):
        micro_batch(sink(store, key="id"), {task: users(1), task + 1: users(2, None)})
    assert log(store) == []


def test_a_table_property_called_key_is_not_an_option():
    assert extract_table_options({"provider": "jjq", "option.topic": "t", "key": "value"}) == {"topic": "t"}


def test_complete_mode_appends_each_result(store):
    micro_batch(sink(store), [users(1, 2)], complete=True)
    micro_batch(sink(store), [users(2)], 1, complete=True)
    assert [row["id"] for row in log(store)] == [1, 2, 2]


@from_rows_and_files
@pytest.mark.slow
def test_complete_mode_deletes_each_key_that_left_once(store, task):
    source = sink(store, key="id", partitions=3)
    for batch_id, ids in [(0, (1, 2, 3)), (1, (2, 4)), (1, (9,)), (2, (2, 4))]:
        micro_batch(source, {task: users(*ids)}, batch_id, complete=True)
    assert table(store) == {2: "x", 4: "x"}
    micro_batch(source, {task: users()}, 3, complete=True)
    assert sorted(row["id"] for row in log(store) if row["_deleted"]) == [1, 2, 3, 4]


def test_complete_mode_with_a_struct_key_and_a_new_column(store):
    def result(*starts, **columns):
        return pa.record_batch({"window": [{"start": each, "end": each + 1} for each in starts]} | columns)

    source = sink(store, key="window", mergeSchema=True, partitions=2)
    micro_batch(source, [result(1, 2)], complete=True)
    micro_batch(source, [result(2, total=[7])], 1, complete=True)
    assert store.topic("t").read(latest_by_key=True).read_all().to_pylist() == result(2, total=[7]).to_pylist()


def test_complete_mode_reads_only_since_its_last_result(store, monkeypatch):
    starts, scan = [], deletes.Scan
    monkeypatch.setattr(
        deletes, "Scan", lambda topic, start, *a, **k: starts.append(start) or scan(topic, start, *a, **k)
    )
    for batch_id in range(4):
        micro_batch(sink(store, key="id"), [users(1, 2)], batch_id, complete=True)
    assert starts == [{0: 0}, {0: 0}, {0: 2}, {0: 4}]


KEYS = st.sets(st.integers(0, 7))


@settings(max_examples=by_tier(default=5, full=10))
@given(st.lists(st.tuples(KEYS, KEYS, st.sampled_from(["", "restart", "replay", "empty"])), max_size=5))
@pytest.mark.slow
def test_the_table_equals_the_last_complete_result(tmp_path_factory, steps):
    with jjq.open(tmp_path_factory.mktemp("store")) as store:
        topic = store.create_topic("t", schema=SCHEMA, key="id", partitions=3)
        try:
            for batch_id, (result, pushed, event) in enumerate(steps):
                topic.push_table(users(*pushed, name="pushed"))
                if event == "restart":
                    deletes._superseded_points.clear()
                elif event == "replay" and batch_id:
                    micro_batch(sink(store), [users()], batch_id - 1, complete=True)
                elif event == "empty":
                    topic.empty()
                tasks = {task: users(*sorted(result)[task % 2 :: 2], name=str(batch_id)) for task in (1, LATE_TASK)}
                micro_batch(sink(store), tasks, batch_id, complete=True)
                assert table(store) == dict.fromkeys(result, str(batch_id))
        finally:
            readers.close_stores()


def test_with_a_sequence_column_the_order_of_the_rows_does_not_matter(store):
    source = sink(store, key="id", sequenceBy="VERSION", deleteColumn="gone")
    micro_batch(source, [users(1, 2, name="new", version=[2, 2], gone=[False, True])])
    micro_batch(sink(store), [users(1, 2, 3, name="late", version=[1, 1, 1])], 1)
    assert (store.topic("t").config.sequence_by, table(store)) == ("version", {1: "new", 3: "late"})
    with pytest.raises(jjq.SchemaMismatch):
        micro_batch(sink(store), [users(1)], 2)
    with pytest.raises(jjq.InvalidArgument):
        micro_batch(sink(store), [users(1, version=[3])], 2, complete=True)


@pytest.mark.embedded
@pytest.mark.parametrize(
    "options",
    [{"sequenceBy": "name"}, {"sequenceBy": "absent", "key": "id"}, {"sequenceBy": "name", "topic": "unordered"}],
)
def test_an_unusable_sequence_column_is_refused(store, options):
    store.create_topic("unordered", schema=SCHEMA, key="id")
    with pytest.raises(jjq.InvalidArgument):
        micro_batch(sink(store, **options), [users(1)])
    assert [topic.name for topic in store.topics()] == ["unordered"]


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("kind", "option", "warnings"), [(StringType("UTF8_LCASE"), "keyColumn", 1), (StringType(), "key", 0)]
)
def test_a_record_key_that_spark_does_not_compare_as_bytes_gets_a_warning(store, caplog, kind, option, warnings):
    schema = StructType([StructField("login", kind), StructField("note", StringType("UTF8_LCASE"))])
    for _ in range(2):
        sink(store, **{option: "login"}).writer(schema, False)
    assert [record.args[0] for record in caplog.records if record.name == "jjq.spark"] == ["login"] * warnings
