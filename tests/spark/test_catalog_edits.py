"""UPDATE, MERGE and DELETE without a key. tests/compat/test_spark_versions.py repeats these on older versions."""

import time
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from pyspark_jjq.versions import SPARK
from tests.support.spark_catalog import ANN, BOB, CY, UPSERT, refused, store, stored  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.spark

METADATA = ["_partition", "_key", "_headers", "_timestamp"]


def records(store, name="t"):
    return store.topic(name).read(metadata=METADATA).read_all().to_pylist()


def merge(rows):
    return f"MERGE INTO jjq.log t USING (VALUES {rows} s(id, name)) s ON t.id = s.id {UPSERT}"


def test_records_keep_their_order_and_metadata(spark, store):
    spark.sql("CREATE TABLE jjq.t (id INT, at STRUCT<x: INT, y: INT>, tags ARRAY<STRING>) TBLPROPERTIES (partitions 3)")
    topic = store.topic("t")
    for n in range(6):
        topic.push({"id": n, "at": {"x": n}, "tags": ["a"]}, key=f"k{n}", headers={"n": str(n)}, partition=n // 3)
    expected = records(store)
    spark.sql("UPDATE jjq.t SET at.y = id * 10 WHERE _offset = 1")
    spark.sql("DELETE FROM jjq.t WHERE id IN (SELECT id FROM jjq.users WHERE id > 1) AND _partition >= 0")
    expected[1]["at"]["y"], expected[4]["at"]["y"] = 10, 40
    assert records(store) == [expected[n] for n in (0, 1, 4, 5)]


def test_a_merge_changes_each_duplicate_and_refuses_two_matches(spark, store):
    store.topic("log").push({"id": 2, "name": "Bob"})
    refused(spark, merge("(2, 'a'), (2, 'b')"), "MERGE_CARDINALITY_VIOLATION")
    assert (stored(store, "log"), "drafts" in store.topic("log").describe()) == ([ANN, BOB, BOB, CY], False)
    spark.sql(merge("(2, 'Bo'), (4, 'Di'), (4, 'Di')") + " WHEN NOT MATCHED BY SOURCE AND t.id = 1 THEN DELETE")
    assert [row["name"] for row in records(store, "log")] == ["Bo", "Cy", "Bo", "Di", "Di"]
    spark.sql("MERGE INTO jjq.log t USING jjq.log s ON t.id = s.id AND s.id != 3 WHEN MATCHED THEN DELETE")
    assert stored(store, "log") == [CY]


def test_an_update_keeps_the_other_values_of_every_type(spark, store):
    values = (
        "parse_json('[1, null]'), map('k', array(named_struct('s', 'Ab' COLLATE UTF8_LCASE))), INTERVAL '1 02' DAY TO HOUR, "
        "TIMESTAMP_NTZ '2024-03-31 02:30:00', 1.50, double('NaN'), X'00ff', array(1, NULL)"
    )
    columns = "v(id, a, b, c, d, e, f, g, h)"
    spark.sql(f"CREATE TABLE jjq.t AS SELECT * FROM (SELECT id, {values} FROM range(0, 2, 1, 1)) {columns}")
    first, second = records(store)
    spark.sql("UPDATE jjq.t SET id = 7 WHERE id = 1")
    assert repr(records(store)) == repr([first, second | {"id": 7}])


@pytest.mark.exhaustive
def test_a_merge_that_matches_nothing_appends_beside_a_consumer(spark, store):
    store.create_subscriber("log", "s")
    spark.sql(merge("(4, 'Di')"))
    assert store.topic("log").versions(1)[0].operation == "load"
    refused(spark, "DELETE FROM jjq.log WHERE id = 4", "TopicInUse")
    assert stored(store, "log") == [ANN, BOB, CY, (4, "Di")]


def test_a_topic_without_a_schema_takes_new_values_but_no_new_keys(spark, store):
    store.create_topic("t").push_many(["a", "b", "c"], keys=["1", "2", "3"])
    first, second, _ = records(store)
    refused(spark, "UPDATE jjq.t SET key = value")
    spark.sql(
        "MERGE INTO jjq.t USING (VALUES 1, 2, 3 s(id)) ON offset = id WHEN MATCHED AND id = 2 THEN DELETE "
        "WHEN MATCHED THEN UPDATE SET value = X'42' WHEN NOT MATCHED THEN INSERT (value) VALUES (X'64')"
    )
    *kept, added = records(store)
    assert (kept, added["value"]) == ([first, second | {"value": b"B"}], b"d")


@pytest.mark.exhaustive
def test_a_shuffled_merge_of_many_chunks_keeps_the_order(spark, store):
    topic, ids = store.create_topic("t", schema={"id": int, "text": str}, partitions=2), pa.arange(0, 40_000)
    for partition in range(2):
        topic.push_table(pa.table({"id": ids[partition * 20_000 :][:20_000]}), partition=partition)
    source = "SELECT id, rpad(string(id), 2000, ' ') AS text FROM range(40000)"
    spark.sql(f"MERGE INTO jjq.t USING ({source}) s ON t.id = s.id {UPSERT} WHEN NOT MATCHED BY SOURCE THEN DELETE")
    found = store.topic("t").read().read_all()
    assert found["id"] == pc.utf8_rtrim_whitespace(found["text"]).cast(pa.int64()) == pa.chunked_array([ids])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("properties", ["", "TBLPROPERTIES (key 'id,c')"], ids=["plain", "keyed"])
def test_a_merge_fits_defaults_to_the_length_of_their_columns(spark, store, request, properties):
    if SPARK < (4, 3):  # as the reference advises
        spark.conf.set("spark.sql.readSideCharPadding", False)
        request.addfinalizer(lambda: spark.conf.unset("spark.sql.readSideCharPadding"))
    columns = "id INT, c CHAR(3) DEFAULT 'é', v VARCHAR(2) DEFAULT 'b   ', n CHAR(1)"
    columns += "" if SPARK == (4, 1) else " DEFAULT NULL"  # that version refuses it before it calls any catalog
    insert = "MERGE INTO jjq.t USING (SELECT {} i) ON id = i {} WHEN NOT MATCHED THEN INSERT (id) VALUES (i)"
    spark.sql(f"CREATE TABLE jjq.t ({columns}) {properties}")
    spark.sql(insert.format(1, ""))
    spark.sql(insert.format(2, "WHEN MATCHED THEN DELETE"))
    spark.sql("INSERT INTO jjq.t VALUES (3, DEFAULT, DEFAULT, DEFAULT)")
    refused(spark, "ALTER TABLE jjq.t ALTER COLUMN V SET DEFAULT 'long'", "EXCEED_LIMIT_LENGTH")
    assert stored(store, "t") == [(n, "é  ", "b ", None) for n in (1, 2, 3)]
    assert "DEFAULT 'é'" in spark.sql("SHOW CREATE TABLE jjq.t").first()[0]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("table", ["log", "users"])
def test_a_merge_takes_a_source_with_random_values(spark, store, table):
    source = "(SELECT CAST(id AS INT) AS id, uuid() AS name FROM range(3, 5))"
    spark.sql(f"MERGE INTO jjq.{table} t USING {source} s ON t.id = s.id {UPSERT}")
    names = {row.id: row.name for row in spark.table(f"jjq.{table}").collect()}
    assert ([len(names[n]) for n in (1, 2, 3, 4)], names[3] != names[4]) == ([3, 3, 36, 36], True)
    assert spark.conf.get("spark.sql.optimizer.runtime.rowLevelOperationGroupFilter.enabled") == "true"


def test_text_is_assigned_to_a_date_only_with_a_cast(spark, store):
    spark.sql("CREATE TABLE jjq.t AS SELECT DATE '2026-01-01' AS day")
    refused(spark, "UPDATE jjq.t SET day = '9999-12-31'", "CANNOT_SAFELY_CAST")
    spark.sql("UPDATE jjq.t SET day = DATE '9999-12-31'")
    assert str(records(store)[0]["day"]) == "9999-12-31"


@pytest.mark.parametrize(("other", "conflicts"), [("MERGE", True), ("INSERT", False)])
def test_a_merge_that_only_inserts_conflicts_with_another_but_not_with_an_append(
    spark, store, tmp_path, other, conflicts
):
    started, finished = tmp_path / "started", tmp_path / "finished"
    insert = "MERGE INTO jjq.log t USING (SELECT {} AS id, 'Di' AS name FROM range(4, 5, 1, 1)) s ON t.id = s.id"
    insert += " WHEN NOT MATCHED THEN INSERT *"

    def slowly(value):
        started.touch()
        deadline = time.monotonic() + 200
        while not finished.exists() and time.monotonic() < deadline:
            time.sleep(0.05)
        return value

    spark.udf.register("slowly", slowly, "int")
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(spark.sql, insert.format("slowly(id)"))
        try:
            while not (started.exists() or first.done()):
                time.sleep(0.05)
            spark.sql(insert.format("id") if other == "MERGE" else "INSERT INTO jjq.log VALUES (5, 'Ed')")
        finally:
            finished.touch()
    assert "CommitConflict" in str(first.exception()) if conflicts else first.exception() is None
    latest = store.topic("log").versions(1)
    store.alter_topic("log", properties={"delta.appendOnly": "true"})
    spark.sql(insert.format("id"))  # inserts nothing
    assert store.topic("log").versions(1) == latest
    assert stored(store, "log") == [ANN, BOB, CY, (4, "Di"), *([] if conflicts else [(5, "Ed")])]


def test_an_insert_from_the_table_itself_is_a_plain_append(spark, store):
    spark.sql("INSERT INTO jjq.log SELECT * FROM jjq.log WHERE id = 1")
    spark.table("jjq.log").limit(1).writeTo("jjq.log").append()
    assert [version.operation for version in store.topic("log").versions(2)] == ["append", "append"]


def test_a_moved_source_record_is_not_changed_by_its_offset_alone(spark, store):
    store.create_topic("raw").push_many([f'{{"n": {n}}}' for n in range(6)], keys=list("abcdef"))
    store.create_pipe("raw", "t", name="p")
    store.run_pipes()
    store.delete_rows("raw", "_key = 'd'")  # a, b and c move up
    on_offset = "MERGE INTO jjq.raw r USING (VALUES ({}, 'b') s(o, k)) s ON r.offset = s.o WHEN MATCHED {} THEN DELETE"
    for statement in (
        on_offset.format(1, ""),
        "UPDATE jjq.raw SET value = X'00' WHERE partition = 0 AND offset = 3",
        "DELETE FROM jjq.raw r WHERE EXISTS (SELECT 1 FROM jjq.log WHERE id = r.offset)",
    ):
        refused(spark, statement, "InvalidArgument(?s:.*)_source_offset")
    assert "drafts" not in store.topic("raw").describe()
    spark.sql(on_offset.format(4, ""))
    spark.sql(on_offset.format(3, "AND string(r.key) = s.k"))
    spark.sql("DELETE FROM jjq.raw WHERE offset IN (SELECT offset FROM jjq.raw WHERE string(key) = 'c')")
    assert [row["_key"] for row in records(store, "raw")] == [b"a", b"f"]
