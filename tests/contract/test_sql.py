"""`Store.sql`."""

import datetime as dt
import re
import sys
import threading
from decimal import Decimal
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pytest

import jjq
from jjq.directory.topics import DirectoryTopics
from jjq.filters.from_arrow import analyse
from jjq.recovery import repair


@pytest.fixture
def orders(store):
    schema = pa.schema({"id": pa.int64(), "total": pa.int32(), "note": pa.string()})
    topic = store.create_topic("sales.orders", schema=schema, key="id", partitions=2, sync="none")
    topic.push_many([{"id": key, "total": total} for key, total in ((1, 100), (2, 50), (1, 70), (3, 5))])
    topic.delete(2)
    return topic


@pytest.mark.slow
def test_names_mean_current_rows_or_changes(store, orders, caplog):
    for name in ("sales.orders", "Sales.ORDERS", '"sales.orders"', "topics.sales.orders"):
        assert store.sql(f"FROM {name} ORDER BY id").fetchall() == [(1, 70, None), (3, 5, None)]
    assert store.sql("FROM sales.orders WHERE total = ?", [100]).fetchall() == []
    assert store.sql("SELECT count(*), count_if(_deleted) FROM changes.sales.orders").fetchall() == [(5, 1)]
    assert store.sql("SELECT _key FROM sales.orders WHERE id = $id", {"id": 3}).fetchall() == [(b"3",)]
    assert [row[0] for row in store.sql("DESCRIBE sales.orders").fetchall()] == ["id", "total", "note"]
    assert not caplog.records
    with pytest.raises(jjq.TopicNotFound):
        store.sql("FROM orders")


def test_topic_without_a_schema_has_kafkas_columns(store):
    store.create_topic("raw").push(b"v", key="k")
    (row,) = store.sql('SELECT * EXCLUDE "timestamp" FROM raw WHERE "offset" = 0').fetchall()
    assert row == (b"k", b"v", "raw", 0, 0, 1, None)


@pytest.mark.slow
def test_names_that_differ_in_case_are_never_confused(store):
    for name in ("ab", "AB"):
        store.create_topic(name, schema={"name": str}).push({"name": name})
    for query in ("FROM Ab", "FROM ab x, AB y"):
        with pytest.raises(jjq.InvalidArgument):
            store.sql(query)
    assert store.sql('FROM topics."ab" x, AB y').fetchall() == [("ab", "AB")]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("prefix", ["temp", "System", "memory"])
def test_reserved_prefix_is_refused_with_a_name_that_works(store, prefix):
    store.create_topic(f"{prefix}.t", schema={"n": int}).push({"n": 1})
    with pytest.raises(jjq.InvalidArgument) as caught:
        store.sql(f"FROM {prefix}.t")
    assert store.sql(f"FROM {str(caught.value).split()[-1]}").fetchall() == [(1,)]


def test_common_table_expressions_and_files_are_not_topics(store, tmp_path):
    store.create_topic("t", schema={"n": int}).push({"n": 1})
    (tmp_path / "names.csv").write_text("n,name\n3,three\n")
    query = f"""WITH RECURSIVE t AS (SELECT n + 1 AS n FROM t), r AS (FROM t UNION SELECT n + 1 FROM r WHERE n < 3)
        FROM r JOIN '{tmp_path}/names.csv' USING (n)"""
    assert store.sql(query).fetchall() == [(3, "three")]


@pytest.mark.embedded
@pytest.mark.slow
def test_mentioned_metadata_never_decides_whether_rows_are_equal(store):
    store.create_topic("t", schema={"n": int}).push_many([{"n": 1}, {"n": 1}])
    for query in (
        "SELECT count(*) FROM t a NATURAL JOIN t b WHERE a._offset >= 0",
        "SELECT count(*) FROM (SELECT DISTINCT * FROM t WHERE _offset >= 0)",
        "SELECT DISTINCT t.* FROM t WHERE _offset >= 0",
        "FROM t WHERE _offset = 1 EXCEPT FROM t WHERE _offset = 0",
        "(FROM t WHERE _offset = 1 UNION ALL FROM t WHERE _offset = 0) UNION SELECT 1, 7",
        "SELECT DISTINCT * EXCLUDE _key FROM t WHERE _offset >= 0 AND _key IS NULL",
        "SELECT *, count(*) FROM t WHERE _offset >= 0 GROUP BY ALL",
        "WITH x AS (FROM t WHERE _offset >= 0) SELECT DISTINCT * FROM x",
        "WITH RECURSIVE r AS (FROM t WHERE _offset >= 0 UNION FROM r) SELECT count(*) FROM r",
        "PIVOT (FROM t WHERE _offset >= 0) ON n IN (1) USING count(*)",
    ):
        with pytest.raises(jjq.InvalidArgument):
            store.sql(query)
    for query, rows in {
        "SELECT count(*) FROM t a JOIN t b USING (n) WHERE a._offset >= 0": [(4,)],
        "SELECT count(*) FROM t a NATURAL JOIN t b": [(4,)],
        "SELECT DISTINCT * FROM t": [(1,)],
        "SELECT DISTINCT * EXCLUDE _offset FROM t WHERE _offset >= 0": [(1,)],
        "SELECT DISTINCT n FROM (FROM t WHERE _offset >= 0)": [(1,)],
        "SELECT DISTINCT ON (n) * FROM t ORDER BY _offset DESC": [(1, 1)],
        "FROM t WHERE _offset = 1 UNION ALL FROM t WHERE _offset = 0": [(1, 1), (1, 0)],
        "SELECT DISTINCT * FROM (SELECT n FROM t WHERE _offset >= 0)": [(1,)],
        "WITH x AS (SELECT n FROM t WHERE _offset >= 0) FROM x UNION FROM x NATURAL JOIN x y": [(1,)],
        "SELECT n, max(_offset) FROM t GROUP BY ALL": [(1, 1)],
        "PIVOT t ON n IN (1) USING max(_offset)": [(1,)],
        "PIVOT (SELECT *, 5 AS g FROM t WHERE _offset >= 0) ON n IN (1) USING count(*) GROUP BY g": [(5, 2)],
    }.items():
        assert store.sql(query).fetchall() == rows


def test_all_scans_end_where_the_topic_did_at_the_call(store, orders):
    relation = store.sql("SELECT (SELECT sum(total) FROM sales.orders), (SELECT count(*) FROM changes.sales.orders)")
    store.alter_topic(orders.name, add_columns={"more": int})
    orders.push({"id": 1, "total": 1})
    assert relation.fetchall() == [(75, 5)]
    assert store.sql("SELECT sum(total), count(more) FROM sales.orders").fetchall() == [(6, 0)]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["widen", "empty"])
def test_relation_fails_if_its_rows_can_no_longer_be_read(store, orders, change):
    relation = store.sql("SELECT sum(total) FROM sales.orders")
    if change == "empty":
        orders.push_many([{"id": n} for n in range(9)])
        orders.empty()
    else:
        orders.push_table(pa.table({"id": [1], "total": [1 << 40]}), merge_schema=True)
    with pytest.raises(duckdb.Error, match=orders.name):
        relation.fetchall()


@pytest.mark.slow
def test_scan_reads_only_the_named_topic_columns_and_rows(store, orders, monkeypatch):
    store.create_topic("total")
    reads, read = [], jjq.Topic.read

    def recording(topic, **options):
        rows = read(topic, **options).read_all()
        reads.append((topic.name, set(rows.column_names), len(rows)))
        return rows.to_reader()

    monkeypatch.setattr(jjq.Topic, "read", recording)
    for condition in ("id = 3", "id IN (3, 7, 9)", "id BETWEEN 2 AND 8"):
        assert store.sql(f"SELECT total FROM sales.orders WHERE {condition}").fetchall() == [(5,)]
    assert reads == [(orders.name, {"id", "total"}, 1)] * 3


VALUES = {
    "integer": [-(2**63), 0, 2**53 + 1],
    "double": [-0.0, 0.1, float("nan"), float("inf")],
    "float": pa.array([0.1, 0.0, float("nan")], pa.float32()),
    "text": ["", "it's \\ %_\n", "é\0"],
    "bytes": [b"", b"\xff"],
    "bool": [True, False],
    "decimal": [Decimal("-0.000000000000000001"), Decimal("12345678901234567890.5")],
    "date": [dt.date.min, dt.date(2024, 2, 29)],
    "time": [dt.datetime(2024, 1, 1, 0, 0, 0, n, dt.UTC) for n in (0, 1)],
    "local": [dt.datetime.fromisoformat(f"2024-01-01 00:00:00.00000{n}") for n in (0, 1)],
}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", VALUES)
def test_filters_agree_with_a_duckdb_table(store, kind):
    values = pa.array(VALUES[kind])
    column = pa.concat_arrays([values, pa.nulls(1, values.type)])
    rows = pa.table({"n": range(len(column)), "a b": column, "s": pa.StructArray.from_arrays([column], ["x"])})
    store.create_topic("t", schema=rows.schema, sync="none").push_table(rows)
    tests = ['"a b" IS NULL', "s.x IS NOT NULL"]
    with duckdb.connect() as peer:
        peer.execute("CREATE TABLE t AS FROM rows")
        texts = peer.sql('SELECT hex("a b"::text), typeof("a b") FROM t WHERE "a b" IS NOT NULL').fetchall()
        constants = [f"decode(unhex('{text}'))::{name}" for text, name in texts]
        for value in constants:
            tests += [f'"a b" {sign} {value}' for sign in ("=", "!=", "<", ">=")]
            tests += [f"s.x <= {value} OR s.x IS NULL", f'"a b" IN ({value}, {constants[0]})']
        query = " UNION ALL ".join(f"SELECT {at}, n FROM t WHERE {test}" for at, test in enumerate(tests))
        assert sorted(store.sql(query).fetchall()) == sorted(peer.sql(query).fetchall())


@pytest.mark.slow
@pytest.mark.embedded
def test_writes_are_refused_with_a_call_that_exists(store, orders):
    for statement, call in {
        "INSERT INTO {} VALUES (1)": "push_table",
        "UPDATE {} SET total = 0": "overwrite_topic",
        "DELETE FROM {}": "delete_rows",
        "TRUNCATE {}": "delete_rows",
        "WITH d AS (DELETE FROM {} RETURNING id) FROM d": "delete_rows",
        "MERGE INTO {} USING u ON true WHEN MATCHED THEN DELETE": "push_table",
        "CREATE TABLE u AS FROM {}": "create_topic",
        "ALTER TABLE {} ADD x int": "alter_topic",
        "DROP TABLE {}": "delete_topic",
        "SHOW TABLES": "topics",
    }.items():
        with pytest.raises(jjq.InvalidArgument) as caught:
            store.sql(statement.format(orders.name))
        owner = re.search(rf"(store|topic)\.{call}", str(caught.value))[1]
        assert hasattr(store if owner == "store" else orders, call)
    assert len(orders.table()) == 2


@pytest.mark.slow
@pytest.mark.embedded
def test_invalid_queries_and_a_missing_extra_are_reported(store, orders, monkeypatch):
    for query in (None, "", "SELEC", "SELECT 1; SELECT 2", "SELECT x FROM sales.orders", "PIVOT sales.orders ON id"):
        with pytest.raises(jjq.InvalidArgument):
            store.sql(query)
    assert store.sql("PIVOT sales.orders ON id IN (1, 3) USING sum(total)").fetchall() == [(None, 70, 5)]
    monkeypatch.setitem(sys.modules, "duckdb", None)
    with pytest.raises(jjq.InvalidArgument, match="pip install 'duckdb"):
        store.sql("SELECT 1")


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "id"])
def test_gap_of_a_repair_can_be_skipped(tmp_path, key):
    with jjq.open(tmp_path / "damaged") as store:
        topic = store.create_topic("t", schema={"id": int}, key=key)
        for number in range(3):
            topic.push_table(pa.table({"id": [number]}), writer_id="w", batch_id=number)
        lost = Path(topic.segments()[1].path)
    lost.unlink()
    repair(tmp_path / "damaged")
    with jjq.open(tmp_path / "damaged") as store:
        with pytest.raises(duckdb.Error, match="on_data_loss"):
            store.sql("FROM t").fetchall()
        with pytest.raises(duckdb.Error, match="on_data_loss"):
            store.sql("SELECT count(*) FROM t").fetchall()
        assert store.sql("FROM t ORDER BY id", on_data_loss="skip").fetchall() == [(0,), (2,)]
        assert store.sql("FROM t WHERE id > 0", on_data_loss="skip").fetchall() == [(2,)]


def test_or_is_pushed_down_only_if_both_sides_can_be():
    schema = pa.schema({"a": pa.int64(), "b": pa.int64()})
    simple, other = pc.field("a") == 1, pc.field("a") > pc.field("b")
    assert [analyse(either, schema)[1] for either in (simple | other, other | simple)] == [None, None]
    assert analyse(simple & other, schema)[1] == analyse(simple, schema)[1] is not None


@pytest.mark.slow
def test_commit_to_two_topics_is_seen_completely_or_not_at_all(store, monkeypatch):
    topics = [store.create_topic(name, schema={"n": int}, partitions=2, sync="none") for name in ("debits", "credits")]
    for partition in (0, 1):
        topics[0].push({"n": 0}, partition=partition)  # the next commit closes these active files
    committing = threading.Lock()

    def after_a_commit(method):
        def call(*arguments):
            if committing.acquire(blocking=False):
                with store.stage() as stage:
                    for topic in topics:
                        stage.write(topic, pa.table({"n": range(8)}), key="n")
                    store.commit(stage.finish())
                committing.release()
            return method(*arguments)

        return call

    for owner, name in ((DirectoryTopics, "_last_entry"), (jjq.Topic, "refresh")):
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, after_a_commit(getattr(owner, name)))
            relation = store.sql("SELECT (SELECT count(n) - 2 FROM debits), (SELECT count(n) FROM credits)")
        ((debited, credited),) = relation.fetchall()
        assert (debited, debited % 8) == (credited, 0)
    assert debited


@pytest.mark.slow
def test_count_reads_no_records(store, orders, monkeypatch):
    topic = store.create_topic("log", sync="none")
    topic.push_many([b"a", b"b", b"c"])
    topic.trim(1)
    assert store.sql("SELECT count(*) FROM sales.orders").fetchall() == [(2,)]
    monkeypatch.setattr(jjq.Topic, "read", lambda *_, **__: pytest.fail("records were read"))
    for table, count in {"log": 2, "changes.sales.orders": 5, "log WHERE partition = 1": 0}.items():
        assert store.sql(f"SELECT count(*) FROM {table}").fetchall() == [(count,)]


def test_joins_are_planned_with_the_sizes_of_the_topics(store, orders):
    store.create_topic("log", schema={"id": int}, sync="none").push_table(pa.table({"id": range(789)}))
    plan = store.sql("SELECT total FROM sales.orders JOIN log USING (id)").explain()
    assert {"789", "5"} <= set(re.findall(r"~(\d+) rows", plan))


@pytest.mark.slow
def test_a_relation_keeps_its_rows_after_a_correction_that_keeps_the_offsets(store):
    store.create_topic("days", schema={"day": int, "run": int}).push_many([{"day": day, "run": 1} for day in (1, 2)])
    store.create_subscriber("days", "keeps-offsets", start="latest").close()
    relation = store.sql("SELECT day, run FROM days ORDER BY day")
    store.overwrite_topic("days", [{"day": 1, "run": 2}], "day = 1")
    assert relation.fetchall() == [(1, 1), (2, 1)]
