"""Statements that change or replace a table. tests/compat/test_spark_versions.py repeats these on older versions."""

import pyarrow as pa
import pytest
from pyspark.sql.functions import col

import jjq
from pyspark_jjq.versions import SPARK
from tests.support.spark_catalog import ANN, BOB, CY, PEOPLE, store, stored

__all__ = ["store"]

pytestmark = pytest.mark.spark


def test_delete_update_and_merge(spark, store):
    spark.sql("WITH c AS (SELECT id FROM jjq.users WHERE name = 'Cy') DELETE FROM jjq.users WHERE id IN (TABLE c)")
    spark.sql("UPDATE jjq.users SET name = upper(name) WHERE id = 1 AND _offset >= 0")
    assert stored(store) == [(1, "ANN"), BOB]
    spark.sql(
        "MERGE INTO jjq.users u USING (VALUES (2, 'Bo'), (4, 'Di') s(id, name)) s ON u.id = s.id "
        "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT * WHEN NOT MATCHED BY SOURCE THEN DELETE"
    )
    assert stored(store) == [(2, "Bo"), (4, "Di")]
    assert len(store.topic("users").read().read_all()) == 8


def test_a_delete_without_a_key_keeps_the_other_records(spark, store):
    store.topic("log").push({"id": 4}, key="k", headers={"trace": "1"})
    metadata = ["_key", "_headers", "_timestamp"]
    before = store.topic("log").read(metadata=metadata).read_all()
    spark.sql("DELETE FROM jjq.log WHERE name NOT LIKE 'B%' AND (id < 2 OR _offset >= 2)")
    assert store.topic("log").read(metadata=metadata).read_all() == before.take([1, 3])


def test_a_delete_without_a_key_keeps_the_topic_unless_a_row_matches(spark, store):
    topic = store.topic("log")
    spark.sql("DELETE FROM jjq.log WHERE id > 0 AND hash(id) = 0")
    spark.sql("DELETE FROM jjq.log WHERE name = NULL")
    assert store.topic("log").id == topic.id
    assert topic.read().read_all() == PEOPLE
    store.create_topic("raw").push_many(["x", "y"], keys=["a", "b"])
    spark.sql("DELETE FROM jjq.raw WHERE key = X'61'")
    assert store.topic("raw").read().read_all()["value"].to_pylist() == [b"y"]
    for name in ("log", "users"):
        spark.sql(f"DELETE FROM jjq.{name}")
        assert stored(store, name) == []


def test_a_merge_may_delete_and_insert_one_key(spark, store):
    spark.sql(
        "MERGE INTO jjq.users u USING (VALUES (1, 'A'), (2, 'Z'), (3, 'B') s(id, name)) s ON u.name = s.name "
        "WHEN NOT MATCHED THEN INSERT * WHEN NOT MATCHED BY SOURCE THEN DELETE"
    )
    assert stored(store) == [(1, "A"), (2, "Z"), (3, "B")]


def test_a_merge_takes_metadata_columns_from_its_source(spark, store):
    merge = "MERGE INTO jjq.users u USING (SELECT id, _offset AS n FROM jjq.users WHERE id = 1) s ON u.id = s.id"
    with pytest.raises(Exception, match="InvalidArgument"):
        spark.sql(f"{merge} WHEN MATCHED AND u._offset = 0 THEN UPDATE SET name = 'first'")
    spark.sql(f"{merge} WHEN MATCHED AND s.n = 0 THEN UPDATE SET name = 'first'")
    assert stored(store) == [(1, "first"), BOB, CY]


def test_an_overwrite_never_reads_its_table_from_the_cache(spark, store):
    spark.sql("CACHE TABLE jjq.log")
    store.topic("log").push({"id": 4, "name": "Di"})
    overwrite = "INSERT OVERWRITE jjq.log SELECT * FROM jjq.log WHERE id > 2"
    with pytest.raises(Exception, match="InvalidArgument"):
        spark.sql(overwrite)
    spark.sql("UNCACHE TABLE jjq.log")
    spark.sql(overwrite)
    assert sorted(spark.table("jjq.log").cache().collect()) == [CY, (4, "Di")]
    store.topic("log").push({"id": 5})
    spark.table("jjq.log").select("id").write.mode("overwrite").saveAsTable("jjq.log")
    assert stored(store, "log") == [(3,), (4,), (5,)]


def test_keys_change_by_overwrite_but_not_by_update(spark, store):
    with pytest.raises(Exception, match="INSERT OVERWRITE"):
        spark.sql("UPDATE jjq.users SET id = id + 1")
    spark.sql("INSERT OVERWRITE jjq.users SELECT id + 1, name FROM jjq.users")
    assert stored(store) == [(2, "Ann"), (3, "Bob"), (4, "Cy")]


def test_changes_follow_a_sequence_and_a_composite_key(spark, store, request):
    if SPARK < (4, 3):  # as the reference advises
        spark.conf.set("spark.sql.readSideCharPadding", False)
        request.addfinalizer(lambda: spark.conf.unset("spark.sql.readSideCharPadding"))
    spark.sql(
        "CREATE TABLE jjq.t (note VARCHAR(3), at INT, `a.b` STRUCT<n: INT>, code CHAR(2)) "
        "TBLPROPERTIES (key 'code,a.b', sequence_by 'at')"
    )
    store.topic("t").push_many([{"note": "old", "at": 5, "a.b": {"n": n}, "code": "x "} for n in (1, 2, 3)])
    spark.sql("DELETE FROM jjq.t WHERE `a.b`.n = 1 AND code = 'x'")
    spark.sql(
        "MERGE INTO jjq.t USING (SELECT * FROM range(5)) ON `a.b`.n = id "
        "WHEN MATCHED AND id = 2 THEN DELETE WHEN MATCHED THEN UPDATE SET note = 'new', at = 6"
    )
    with pytest.raises(Exception, match="StaleChange"):
        spark.sql("UPDATE jjq.t SET at = 4")
    spark.conf.unset("spark.sql.readSideCharPadding")
    spark.sql("ALTER TABLE jjq.t ADD COLUMN extra VARCHAR(2)")
    spark.sql("INSERT INTO jjq.t SELECT 'old', 1, `a.b`, 'x', NULL FROM jjq.t")  # an ordinary late change
    assert stored(store, "t") == [("new", 6, {"n": 3}, "x ", None)]


INSERT_ONLY = "MERGE INTO jjq.{} t USING (SELECT * FROM range(3, 5)) s ON t.id = s.id WHEN NOT MATCHED THEN INSERT (id, name) VALUES (s.id, race(s.id))"


@pytest.mark.parametrize(
    ("statement", "name", "key", "conflicts", "expected"),
    [
        ("UPDATE jjq.{} SET name = race(id) WHERE id = 1", "users", 1, True, [(1, "other"), BOB, CY]),
        (INSERT_ONLY, "users", 4, True, [ANN, BOB, CY, (4, "other")]),
        *(
            pytest.param(*each, marks=pytest.mark.exhaustive)
            for each in [
                ("UPDATE jjq.{} SET name = race(id) WHERE id = 1", "users", 2, False, [(1, "own"), (2, "other"), CY]),
                (INSERT_ONLY, "log", 5, False, [ANN, BOB, CY, (4, "own"), (5, "other")]),
                (
                    "INSERT OVERWRITE jjq.{} SELECT 1, max(race(id)) FROM range(1)",
                    "log",
                    4,
                    True,
                    [ANN, BOB, CY, (4, "other")],
                ),
                (
                    "REPLACE TABLE jjq.{} AS SELECT max(race(id)) a FROM range(1)",
                    "log",
                    4,
                    True,
                    [ANN, BOB, CY, (4, "other")],
                ),
            ]
        ),
    ],
    ids=["update", "insert_only", "other_key", "no_key", "overwrite", "replace"],
)
def test_a_concurrent_write_is_never_undone(spark, store, statement, name, key, conflicts, expected):
    path = store.path

    def race(_):
        with jjq.open(path, maintenance=False) as other:
            other.topic(name).push({"id": key, "name": "other"})
        return "own"

    spark.udf.register("race", race)
    if conflicts:
        with pytest.raises(Exception, match="CommitConflict"):
            spark.sql(statement.format(name))
    else:
        spark.sql(statement.format(name))
    assert stored(store, name) == expected


@pytest.mark.exhaustive
def test_a_task_changes_more_rows_than_its_buffer_holds(spark, store):
    store.topic("users").push_table(pa.table({"id": range(1000)}))
    spark.sql("UPDATE jjq.users SET name = lpad(string(id), 100000, '0')")
    assert [(key, len(name), int(name[-4:])) for key, name in stored(store)] == [(n, 100_000, n) for n in range(1000)]


def test_a_keyed_table_is_overwritten_truncated_and_restored(spark, store):
    topic = store.topic("users")
    then = max(topic.read(metadata=["_timestamp"]).read_all()["_timestamp"].to_pylist())
    spark.sql("SELECT 4L id, 'Di' name").writeTo("jjq.users").overwrite(col("id") > 1)
    assert stored(store) == [ANN, (4, "Di")]
    spark.sql("SELECT 'Eve' name, 5L id").write.mode("overwrite").saveAsTable("jjq.users")
    assert stored(store) == [(5, "Eve")]
    spark.sql("TRUNCATE TABLE jjq.users")
    assert stored(store) == []
    spark.sql(f"INSERT OVERWRITE jjq.users SELECT * FROM jjq.users TIMESTAMP AS OF '{then.isoformat()}'")
    assert (stored(store), store.topic("users").id) == ([ANN, BOB, CY], topic.id)


def test_a_table_is_replaced_from_itself_and_views_follow(spark, store):
    frame = spark.table("jjq.log")
    frame.createOrReplaceTempView("earlier")
    spark.sql("INSERT OVERWRITE jjq.log SELECT * FROM jjq.log WHERE (id < 3) IS NOT TRUE UNION ALL SELECT 4, 'Di'")
    assert (stored(store, "log"), store.topic("log").config.compression) == ([CY, (4, "Di")], "lz4")
    assert spark.table("earlier").count() == 2
    with pytest.raises(Exception, match="INSERT_COLUMN_ARITY_MISMATCH"):
        spark.sql("INSERT OVERWRITE jjq.log VALUES (1, 'a', 2)")
    spark.sql("CREATE OR REPLACE TABLE jjq.log USING jjq AS SELECT name AS who, id FROM jjq.log WHERE id = 3")
    assert (frame.select("id").collect(), store.topic("log").config.compression) == ([(3,)], "zstd")
    spark.sql("TRUNCATE TABLE jjq.log")
    assert stored(store, "log") == []
    store.revert_topic("log")
    assert stored(store, "log") == [("Cy", 3)]


def test_an_overwrite_with_other_columns_keeps_the_key_but_a_replacement_does_not(spark, store):
    spark.table("jjq.users").drop("name").write.mode("overwrite").saveAsTable("jjq.users")
    assert (stored(store), store.topic("users").key, store.topic("users").partitions) == (
        [(1,), (2,), (3,)],
        ("id",),
        2,
    )
    with pytest.raises(Exception, match="DataLoss"):  # an empty result would erase the table
        spark.sql("INSERT OVERWRITE jjq.users SELECT * FROM jjq.users TIMESTAMP AS OF '2020-01-01'")
    spark.sql("REPLACE TABLE jjq.users (a INT)")
    assert (stored(store), store.topic("users").key) == ([], None)


def test_tables_are_altered_renamed_and_dropped(spark, store):
    spark.sql("CREATE SCHEMA jjq.sales")
    spark.sql("CREATE TABLE jjq.sales.a (n INT, s STRUCT<x: INT>) COMMENT 'first' TBLPROPERTIES (team 'eu')")
    store.topic("sales.a").push({"n": 1, "s": {"x": 2}})
    for change in (
        "ADD COLUMNS (note VARCHAR(1), s.y INT)",
        "ALTER COLUMN note TYPE STRING",
        "ALTER COLUMN n TYPE BIGINT",
        "ALTER COLUMN n COMMENT 'count'",
        "SET TBLPROPERTIES (partitions 2)",
        "RENAME TO jjq.sales.b",
    ):
        spark.sql(f"ALTER TABLE jjq.sales.a {change}")
    described = {row[0]: row[1:] for row in spark.sql("DESCRIBE EXTENDED jjq.sales.b").collect()}
    assert (described["n"], described["Comment"][0]) == (("bigint", "count"), "first")
    assert described["Table Properties"][0] == "[compression=zstd,partitions=2,team=eu]"
    assert stored(store, "sales.b") == [(1, {"x": 2, "y": None}, None)]
    assert spark.table("jjq.sales.b").schema["note"].metadata == {}
    spark.sql("DROP TABLE jjq.sales.b PURGE")
    spark.sql("DROP SCHEMA jjq.sales")
    assert spark.sql("SHOW SCHEMAS IN jjq").collect() == [("changes",), ("topics",)]


def test_merge_schema_never_cuts_a_number(spark, store):
    spark.sql("CREATE TABLE jjq.prices (id INT, price INT) TBLPROPERTIES (key 'id')")
    writer = spark.sql("SELECT 9.99D price, 1 id").write.option("mergeSchema", True).mode("append")
    if SPARK < (4, 3):
        with pytest.raises(Exception, match="InvalidArgument"):
            writer.saveAsTable("jjq.prices")
        spark.sql("ALTER TABLE jjq.prices ALTER COLUMN price TYPE DOUBLE")
    writer.saveAsTable("jjq.prices")
    spark.sql("INSERT INTO jjq.prices WITH (mergeSchema true) VALUES (2, 5)")
    assert stored(store, "prices") == [(1, 9.99), (2, 5)]
    if SPARK >= (4, 3):
        spark.sql("SELECT 'a' note, 3 id").writeTo("jjq.prices").option("mergeSchema", True).append()
        spark.sql(
            "MERGE WITH SCHEMA EVOLUTION INTO jjq.prices p USING (SELECT 2 id, 6 price, 'b' note, 7 stock) s "
            "ON p.id = s.id WHEN MATCHED THEN UPDATE SET *"
        )
        assert stored(store, "prices") == [(1, 9.99, None, None), (2, 6, "b", 7), (3, None, "a", None)]


def test_a_repeated_transaction_is_skipped_even_if_it_created_the_table(spark, store):
    for version in (0, 0, 1):
        writer = spark.range(version, version + 1).write.options(txnAppId="load", txnVersion=version)
        writer.mode("append").saveAsTable("jjq.t")
    assert stored(store, "t") == [(0,), (1,)]


def test_a_cached_table_follows_writes_under_any_name(spark, store):
    spark.sql("CACHE TABLE jjq.users")
    spark.sql("INSERT INTO jjq.changes.users VALUES (1, NULL, true)")
    assert sorted(spark.table("jjq.users").collect()) == [BOB, CY]
    assert spark.catalog.isCached("jjq.users")
    store.topic("users").push({"id": 4, "name": "Di"})
    spark.sql("MERGE INTO jjq.users u USING (SELECT 4 id, 'x' name) s ON u.id = s.id WHEN NOT MATCHED THEN INSERT *")
    spark.sql("REPLACE TABLE jjq.topics.users AS SELECT name FROM jjq.changes.users WHERE id = 4")
    assert spark.table("jjq.users").collect() == [("Di",)]


def test_streams_merge_and_replace_but_never_pile_up_results(spark, store, tmp_path):
    def merge(batch, _):
        batch.createOrReplaceTempView("batch")
        batch.sparkSession.sql("MERGE INTO jjq.users u USING batch b ON u.id = b.id + 1 WHEN MATCHED THEN DELETE")

    log = spark.readStream.table("jjq.log")
    writer = log.writeStream.foreachBatch(merge).trigger(availableNow=True)
    writer.start(checkpointLocation=str(tmp_path / "a")).awaitTermination()
    assert stored(store) == [ANN]
    writer = log.selectExpr("count(*) id", "max(name) name").writeStream.outputMode("complete")
    writer.trigger(availableNow=True).toTable("jjq.users", checkpointLocation=str(tmp_path / "b")).awaitTermination()
    assert stored(store) == [CY]
