"""The rules of the SQL catalog, through the requests that its Java adapter sends."""

from datetime import UTC, datetime

import pyarrow as pa
import pytest
from pyspark.sql import types as t

import jjq
from jjq.base.clock import to_us
from jjq.filters.predicates import OneOf
from pyspark_jjq import versions
from pyspark_jjq.adapter import filters
from pyspark_jjq.adapter.properties import settings_of
from tests.support import predicates
from tests.support.adapter_requests import ID, NAME, USERS, Adapter, call, literal
from tests.support.cold import maintain
from tests.support.readers import drain
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401


@pytest.fixture
def adapter(store):
    return Adapter(store)


@pytest.fixture
def users(store):
    topic = store.create_topic("users", schema=USERS, key="id")
    topic.push_many([{"id": 1, "name": "Ann"}, {"id": 2, "name": "Bob"}, {"id": 1, "name": "Anna"}])
    topic.delete({"id": 2})
    return topic


def test_a_keyed_topic_is_its_rows_and_its_changes(adapter, users):
    assert adapter.scan(adapter.table("users")) == [(1, "Anna")]
    assert adapter.scan(adapter.table("users"), filters=[call("=", "name", literal("string", b"Ann"))]) == []
    changes = adapter.table("CHANGES/users")
    assert adapter.scan(changes)[-1] == (2, None, True)
    assert adapter.scan(changes, columns=["_offset", "id"]) == [(0, 1), (1, 2), (2, 1), (3, 2)]
    assert len(adapter.scan(changes, columns=[])) == 4
    assert [adapter.ask("load", namespace=each, name="users")["counted"] for each in ([], ["changes"])] == [False, True]


@pytest.mark.usefixtures("eager_snapshots")
def test_a_table_with_a_history_is_whole_and_has_the_size_of_its_rows(adapter, store):
    adapter.create("t", ID, NAME, properties={"key": "id", "history": "1 day"})
    topic = store.topic("t")
    topic.push_many([{"id": n % 10, "name": str(n)} for n in range(1000)])
    maintain(store)
    table, changes = adapter.table("t"), adapter.table("changes/t")
    assert adapter.ask("size", table=table, columns=["id"])["bytes"] == 10 * 16
    pass_history(store)
    topic.push({"id": 0, "name": "new"})
    assert adapter.ask("size", table=table, columns=["id"])["bytes"] == 11 * 16
    assert adapter.scan(table) == [*((n % 10, str(n)) for n in range(991, 1000)), (0, "new")]
    assert len(adapter.scan(changes)) == 11  # the rows of the base, and one change
    one = [call("IS_NOT_NULL", "id"), call("=", "id", ONE)]
    assert adapter.scan(table, filters=one) == [(1, "991")]
    [task] = adapter.call("scan", table=table, moment={}, filters=one)[1].partitions()
    assert [part.rows.keys for part in task.scan_tasks] == [(b"1",)]


def test_names_match_exactly_or_else_in_any_case(adapter, store):
    for name in ("Orders.EU", "log", "LOG", "changes"):
        store.create_topic(name)
    assert [adapter.table(name)["topic"] for name in ("orders.eu", "LOG", "changes")] == ["Orders.EU", "LOG", "changes"]
    assert [adapter.ask("load", name=name) for name in ("other", "not a name")] == [None, None]
    assert adapter.table("orders/eu")["topic"] == "Orders.EU"
    for operation, name in (("load", "Log"), ("drop", "orders.eu")):
        with pytest.raises(jjq.InvalidArgument):
            adapter.ask(operation, name=name)
    assert [adapter.ask("drop", name="Orders.EU")["dropped"] for _ in range(2)] == [True, False]
    assert [adapter.ask("tables", namespace=each) for each in ([], ["changes"], ["x"])] == [
        ["LOG", "changes", "log"],
        [],
        None,
    ]


def test_scans_with_one_moment_ignore_later_records_and_partitions(adapter, store, users):
    log = store.create_topic("log")
    log.push(b"a")
    tables = adapter.table("log"), adapter.table("users")
    counted = adapter.ask("count", table=tables[0], moment={})
    moment = adapter.ask("scan", table=tables[1], moment=counted["moment"])["moment"]
    users.push({"id": 1, "name": "Annie"})
    store.alter_topic("log", partitions=2).push(b"c", partition=1)
    log.push(b"b", partition=0)
    assert adapter.scan(tables[0], columns=["value"], moment=moment) == [(b"a",)]
    assert adapter.scan(tables[1], moment=moment) == [(1, "Anna")]
    assert len(adapter.scan(adapter.table("changes/users"), moment=moment)) == 4
    assert [adapter.ask("count", table=tables[0], moment=each)["count"] for each in (moment, {})] == [1, 3]
    log.empty()
    assert adapter.ask("count", table=tables[0], moment=moment)["count"] == 0


def test_a_loaded_table_follows_widening_and_its_name(adapter, store):
    topic = store.create_topic("t", schema=pa.schema([("n", pa.int32())]))
    table = adapter.table("t")
    topic.push_table(pa.table({"n": [1], "new": ["a"]}), merge_schema=True)
    assert adapter.scan(table) == [(1,)]
    store.delete_topic("t")
    store.create_topic("t", schema={"a": str, "n": int}, key="n").push_many([{"n": 2}, {"n": 2}])
    assert (adapter.scan(table), adapter.ask("count", table=table, moment={})["count"]) == ([(2,)], 1)
    store.swap_topic(store.draft_topic("t", schema=pa.schema([("n", pa.int8())]))).push({"n": 3})
    assert adapter.scan(table) == [(3,)]
    for schema in ({"m": int}, {"n": str}):
        store.swap_topic(store.draft_topic("t", schema=schema))
        with pytest.raises(jjq.SchemaMismatch):
            adapter.scan(table)


@pytest.mark.parametrize("key", [None, "id"])
def test_as_of_includes_its_time_in_any_order_of_timestamps(adapter, store, key):
    topic = store.create_topic("t", schema=USERS, key=key, timestamps="producer")
    for day in (3, 1, 2):
        topic.push({"id": day}, timestamp=datetime(2024, 1, day, tzinfo=UTC))
    second = to_us(datetime(2024, 1, 2, tzinfo=UTC))
    for time, expected in ((second, [1, 2]), (second - 1, [1]), (-1, [])):
        assert [row[0] for row in adapter.scan(adapter.table("t", timestamp=time), columns=["id"])] == expected
    assert adapter.ask("load", name="t", timestamp=second)["counted"] is False


UNKNOWN = call("=", {}, literal("long", "1"))
ONE, NULL = literal("long", "1"), literal("long", None)


@pytest.mark.slow
@pytest.mark.embedded
def test_filters_are_exact_or_left_out(adapter, store):
    predicates.create_topic(store)
    table, every = adapter.table("t"), [0, 1, 2, 3, 4]
    cases = [
        (call("<=", "id", ONE), [0, 1]),
        (call("<>", "big", literal("long", "0")), [0, 2, 3]),
        (call("NOT", call("<=>", "big", literal("long", "0"))), [0, 2, 3, 4]),
        (call("<=>", "big", NULL), [4]),
        (call("IN", "id", ONE, NULL), [1]),
        (call("NOT", call("IN", "id", ONE, NULL)), []),
        (call("=", "f", literal("float", "0.10000000149011612")), [0]),
        (call(">", "d", literal("double", "Infinity")), [2]),
        (call("<", "price", literal("decimal(5,2)", "0.10")), [0, 1]),
        (call("STARTS_WITH", "the text", literal("string", b"it'")), [1]),
        (call("=", "raw", literal("binary", b"\xff")), [2]),
        (call("=", "ok", literal("boolean", "false")), [1, 3]),
        (call("=", "day", literal("date", "19845")), [1]),
        (call("=", "at", literal("timestamp", str(to_us(predicates.TIMES[2])))), [2]),
        (call("<", "wall", literal("timestamp_ntz", str(to_us(predicates.TIMES[1])))), [0]),
        (call("IS_NULL", "place.lat"), [1, 4]),
        (call("AND", UNKNOWN, call(">", "id", ONE)), [2, 3, 4]),
        (call("NOT", call("OR", UNKNOWN, call(">", "id", ONE))), [0, 1]),
        (call("OR", UNKNOWN, call(">", "id", ONE)), every),
        (call("NOT", call("AND", UNKNOWN, call(">", "id", ONE))), every),
        (call("=", "id", "big"), every),
        (call("=", "tiny", ONE), every),
        (call("=", "the text", literal("string collate UTF8_LCASE", b"IT'S")), every),
        (call("<", "the text", literal("string", b"\xff")), every),
        (call("<", "day", literal("date", "5000000")), every),
        (call("NOT", call("IN", "big")), every),
    ]
    assert [[row[0] for row in adapter.scan(table, filters=[each])] for each, _ in cases] == [ids for _, ids in cases]


def test_an_equality_stands_without_the_null_check_that_spark_adds():
    translated = filters.translate([call("IS_NOT_NULL", "id"), call("=", "id", ONE)], {"id": ID})
    assert (type(translated), translated.constants) == (OneOf, (1,))


@pytest.mark.embedded
def test_filters_skip_files(adapter, store):
    predicates.create_topic(store)
    _, reader = adapter.call("scan", table=adapter.table("t"), moment={}, filters=[call("=", "id", ONE)])
    assert [(each.start, each.end) for task in reader.partitions() for each in task.value] == [(1, 2)]


@pytest.mark.embedded
@pytest.mark.parametrize("option", ["Path", "token", "subscribe", "columns", "latestByKey", "includeDeletes", "typo"])
def test_a_query_cannot_change_what_the_table_decides(adapter, users, option):
    with pytest.raises(jjq.InvalidArgument):
        adapter.scan(adapter.table("users"), options={option: "true"})


def test_options_that_change_the_rows_need_spark_4_3(adapter, users, monkeypatch):
    table, options = adapter.table("changes/users"), {"startingOffsets": '{"users":{"0":3}}'}
    monkeypatch.setattr(versions, "SPARK", (4, 3))
    assert adapter.scan(table, options=options) == [(2, None, True)]
    monkeypatch.setattr(versions, "SPARK", (4, 2))
    assert len(adapter.scan(table, options={"minPartitions": "2", "timestampAsOf": "2030-01-01"})) == 4
    with pytest.raises(jjq.InvalidArgument):
        adapter.scan(table, options=options)


def test_a_stream_starts_at_the_beginning_and_reads_only_changes(adapter, users):
    _, reader = adapter.call("stream", table=adapter.table("changes/users"), columns=["_offset"])
    _, [batch] = drain(reader, reader.initialOffset())
    assert [tuple(row.values()) for row in batch[::3]] == [(0, 1, "Ann", False), (3, 2, None, True)]
    with pytest.raises(jjq.InvalidArgument):
        adapter.ask("stream", table=adapter.table("users"))


def test_a_write_never_creates_its_topic_again(adapter, store, users):
    table = adapter.table("users")
    assert adapter.writer(t.StructType([ID, NAME]), table=table).target.key == ("id",)
    store.delete_topic("users")
    with pytest.raises(jjq.TopicNotFound):
        adapter.writer(t.StructType([ID, NAME]), table=table)


def test_properties_are_topic_settings_and_show_as_given(adapter, store):
    given = {"partitions": "3", "retention": "7 days", "retention_waits": "a,b", "sync": "none", "compression": "lz4"}
    created = adapter.create("t", ID, properties=given | {"owner": "me", "option.retentionBytes": "1KB"})
    config = store.topic("t").config
    assert (config.retention_us, config.retention_waits, config.retention_bytes) == (7 * 86400e6, ("a", "b"), 1024)
    shown = {each["name"]: each["value"] for each in created["properties"]}
    assert shown == given | {"provider": "jjq", "retention_bytes": "1024"}
    adapter.create("copy", ID, properties=shown)
    assert store.topic("copy").config == config
    assert adapter.create("t", NAME) is None
    store.alter_topic("t", kafka_settings={"segment.ms": "1"})
    assert adapter.ask("load", name="t")["properties"] == created["properties"]


def test_the_options_of_the_first_write_shape_the_topic(adapter, store):
    gone, time = t.StructField("gone", t.BooleanType()), t.StructField("_timestamp", t.TimestampType())
    options = {"key": "id", "sequenceBy": "name", "deleteColumn": "GONE", "timestampColumn": "_timestamp"}
    adapter.create("t", ID, NAME, gone, time, options=options)
    topic = store.topic("t")
    assert topic.schema.names == ["id", "name", "_deleted"]
    assert (topic.key, topic.config.sequence_by, topic.config.timestamps) == (("id",), "name", "producer")


def test_a_copy_of_changes_takes_the_key_of_its_source(adapter, store):
    source = store.create_topic("t", schema=USERS, key="id", sequence_by="name", partitions=3)
    columns = t.StructType.fromJson(adapter.table("changes/t")["schema"])
    adapter.create("changes/copy", *columns)
    adapter.create("archive", *columns)
    copy = store.topic("copy")
    assert (copy.config, copy.partitions, store.topic("archive").key) == (source.config, 3, None)
    assert copy.schema.equals(source.schema, check_metadata=True)
    with pytest.raises(jjq.InvalidArgument):
        adapter.create("changes/other", NAME, columns["_deleted"])


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("field", "arguments"),
    [
        *((ID, {"properties": {name: "delta"}}) for name in ("provider", "location", "partitions", "kye")),
        *((ID, {"properties": {name: "x"}}) for name in ("retention.hours", "primary_key", "token", "option.team")),
        (ID, {"properties": {"ephemeral": "true"}}),
        (ID, {"properties": {"retention": "7"}}),
        (t.StructField("id", t.LongType(), False), {}),
        (t.StructField("a", t.ArrayType(t.StructType([t.StructField("id", t.LongType(), False)]))), {}),
        (t.StructField("_offset", t.LongType()), {}),
    ],
)
def test_what_a_topic_cannot_keep_is_refused(adapter, store, field, arguments):
    with pytest.raises(jjq.InvalidArgument):
        adapter.create("t", field, **arguments)
    assert store.topics() == []


def test_a_table_with_a_query_is_invisible_until_its_commit(adapter, store):
    definition = {"schema": t.StructType([ID]).json(), "properties": {}}
    draft = adapter.ask("prepare", name="t", **definition)["write"]["draft"]
    assert (adapter.ask("load", name="t"), adapter.ask("tables")) == (None, [])
    adapter.ask("discard", draft=draft)
    with pytest.raises(jjq.TopicNotFound):
        store.topic(draft)


def alter(adapter, name, *fields, **properties):
    schema = t.StructType(list(fields)).json()
    altered = adapter.ask("alter", table=adapter.table(name), schema=schema, properties=properties)
    return {each["name"]: each["value"] for each in altered["properties"]}


def test_properties_and_comments_are_set_and_unset(adapter, store):
    own = {"team": "a", "quality": "gold", "user.ttl": "3", "pipelines.reset.allowed": "true", "comment": "none"}
    adapter.create("t", ID, properties=own)
    fixed = {"provider": "jjq", "partitions": "2"}
    given = {"retention": "7 days", "compression": "lz4", "sync": "none"}
    assert alter(adapter, "t", ID, **given, **fixed) == own | given | fixed
    assert alter(adapter, "t", ID, **dict.fromkeys(own | given)) == fixed | {"compression": "zstd"}


def test_columns_are_removed_or_narrowed_only_without_records(adapter, store, users):
    adapter.create("empty", ID, NAME, properties={"key": "id"})
    for fields in ([NAME, ID], [t.StructField("id", t.IntegerType()), NAME], [ID]):
        with pytest.raises(jjq.SchemaMismatch):
            alter(adapter, "users", *fields)
        assert alter(adapter, "empty", *fields)["key"] == "id"
        assert adapter.table("empty")["schema"] == t.StructType(fields).jsonValue()
    alter(adapter, "users", ID, NAME, t.StructField("age", t.LongType()))
    assert adapter.scan(adapter.table("users")) == [(1, "Anna", None)]


def test_columns_can_be_removed_after_all_rows_were_replaced_by_none(adapter, store):
    adapter.create("t", ID, NAME)
    store.topic("t").push({"id": 1, "name": "Ann"})
    store.delete_rows("t", "true")
    alter(adapter, "t", ID)
    assert adapter.table("t")["schema"] == t.StructType([ID]).jsonValue()


def test_a_change_of_comments_takes_effect_or_fails(adapter, store):
    noted = t.StructField("id", t.LongType(), metadata={"comment": "a"})
    folded, nested = t.StructField("c", t.StringType("UTF8_LCASE")), t.StructField("s", t.StructType([ID]))
    adapter.create("t", noted, folded, nested, properties={"key": "id"})
    store.topic("t").push({"id": 1})
    alter(adapter, "t", ID, folded, nested)
    with pytest.raises(jjq.SchemaMismatch):
        alter(adapter, "t", ID, folded, t.StructField("s", t.StructType([noted])))
    table = adapter.table("t")
    assert table["schema"] == t.StructType([ID, folded, nested]).jsonValue()
    assert adapter.ask("begin", table=table, moment={}, overwrite=True, where=[call("=", "id", ONE)])["read_at"]


def test_a_namespace_is_a_prefix(adapter, store):
    assert [adapter.ask("create_namespace", namespace=["sales"], properties={}) for _ in range(2)] == [True, False]
    assert adapter.ask("tables", namespace=["sales"]) == []
    for name in ("sales/orders", "topics/sales/eu/orders", "salesmen", "topics/changes/log"):
        adapter.create(name, ID)
    assert adapter.ask("namespaces") == ["changes", "sales", "topics"]
    assert adapter.ask("namespaces", namespace=["sales"]) == ["eu"]
    assert adapter.ask("tables", namespace=["SALES"]) == ["eu.orders", "orders"]
    for namespace, cascade in ((["sales"], False), (["SALES"], True), (["topics"], True), (["changes", "sales"], True)):
        with pytest.raises(jjq.InvalidArgument):
            adapter.ask("drop_namespace", namespace=namespace, cascade=cascade)
    adapter.ask("drop_namespace", namespace=["sales"], cascade=True)
    assert (adapter.ask("tables"), adapter.ask("tables", namespace=["sales"])) == (["changes.log", "salesmen"], None)


def test_a_write_is_conditional_on_the_moment_of_its_scans(adapter, users):
    table, before = adapter.table("users"), jjq.ReadPoint.of(users)
    moment = adapter.ask("scan", table=table, moment={})["moment"]
    users.push({"id": 1})
    assert jjq.ReadPoint.from_json(adapter.ask("begin", table=table, moment=moment)["read_at"]) == before


@pytest.mark.parametrize(("key", "write"), [("id", "changes_rows"), ("id", "overwrite"), (None, "overwrite")])
def test_a_rewrite_does_not_erase_a_column_that_was_added_during_planning(adapter, store, key, write):
    store.create_topic("t", schema=USERS, key=key)
    loaded = adapter.table("t")
    store.alter_topic("t", add_columns={"age": int}).push({"id": 1, "age": 30})
    with pytest.raises(jjq.CommitConflict):
        adapter.ask("begin", table=loaded, moment={}, **{write: True})
    point = adapter.ask("begin", table=adapter.table("t"), moment={}, **{write: True})["read_at"]
    assert jjq.ReadPoint.from_json(point).ends == {0: 1}


def test_an_overwrite_refuses_a_condition_that_is_not_exact(adapter, users):
    exact = call("=", "id", ONE)
    for where in ([exact, UNKNOWN], [call("NOT", call("OR", exact, UNKNOWN))], [{}]):
        with pytest.raises(jjq.InvalidArgument):
            adapter.ask("begin", table=adapter.table("users"), moment={}, overwrite=True, where=where)


@pytest.mark.embedded
def test_the_first_table_creates_the_store(adapter, tmp_path):
    adapter.store = {"path": str(tmp_path / "new")}
    assert adapter.ask("load", name="t") is None
    with pytest.raises(jjq.StoreNotFound):
        adapter.ask("tables")
    adapter.create("t", ID)
    assert adapter.ask("tables") == ["t"]


def test_a_char_key_must_be_padded(adapter, store):
    adapter.create("t", t.StructField("code", t.CharType(3)), ID, properties={"key": "code"})
    topic = store.topic("t")
    for push in (topic.push, lambda row: topic.push_table(pa.Table.from_pylist([row]))):
        with pytest.raises(jjq.SchemaMismatch):
            push({"code": "é1", "id": 1})
        push({"code": "é1".ljust(3), "id": 2})
    topic.delete({"code": "é1"})
    assert (topic.get("é1"), adapter.scan(adapter.table("t"))) == (None, [("é1 ", 2)])


def test_history_without_a_key_is_shown_copied_and_unset(adapter, store):
    created = adapter.create("t", ID, properties={"history": "30d", "retention": "7 days"})
    shown = {each["name"]: each["value"] for each in created["properties"]}
    assert [(name, text) for name, text in shown.items() if "history" in name] == [("history", "30 days")]
    adapter.create("copy", ID, properties=shown)
    config = store.topic("copy").config
    assert (config, config.replaced_history_us) == (store.topic("t").config, 30 * 86_400_000_000)
    assert store.alter_topic("t", **settings_of({"history": None})).config.replaced_history_us is None
