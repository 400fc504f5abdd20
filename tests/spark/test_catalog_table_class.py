"""`pyspark_jjq.Table` on a real Spark. tests/compat/test_delta_lake.py also compares it with Delta Lake's class."""

import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor
from datetime import date

import pyarrow as pa
import pytest
from pyspark.errors import AnalysisException, ParseException
from pyspark.sql import functions as f
from pyspark.sql.types import ArrayType, IntegerType, StructField, StructType

import jjq
from pyspark_jjq import Table
from pyspark_jjq.auto_merge import AUTO_MERGE
from pyspark_jjq.write.transactions import APP_ID, VERSION
from tests.compat.differing_rows import rows_after_each_call
from tests.support.spark_catalog import ANN, BOB, CY, rows, store, stored
from tests.support.spark_warnings import jjq_warnings
from tests.support.table_calls import history_of, merge_metrics

__all__ = ["jjq_warnings", "store"]
pytestmark = pytest.mark.spark
either_table = pytest.mark.parametrize("name", ["users", "log"])


@pytest.fixture
def configure(spark):
    """A function that changes a setting until the test ends."""
    names = []

    def set_value(name, value):
        names.append(name)
        spark.conf.set(name, value)

    yield set_value
    for name in names:
        spark.conf.unset(name)


def people(spark, text):
    return spark.sql(f"SELECT bigint(id) id, name FROM VALUES {text} AS (id, name)")


def test_structs_are_assigned_by_name_and_a_restore_keeps_later_columns(spark, store):
    updated_row, restored_row = rows_after_each_call(spark, Table, "jjq.pairs", "jjq")
    assert updated_row == {"pair": {"a": 2, "b": 1}}
    assert restored_row == {"pair": {"a": 2, "b": 1}, "later": None}


def test_update_assigns_a_random_value_only_if_its_arguments_are_text(spark, store):
    table = Table.forName(spark, "jjq.users")
    with pytest.raises(AnalysisException):
        table.update(f.col("id") == 1, {"name": "uuid()"})
    table.update("id = 1", {"name": "uuid()"})
    assert len(table.toDF().where("id = 1").first().name) == 36


@pytest.mark.sampled(1)
@either_table
def test_merge_reports_and_stores_its_counts(spark, store, name):
    table = Table.forName(spark, f"jjq.{name}")
    source = people(spark, "(1, 'Anna'), (2, NULL), (4, 'Di'), (5, 'Ed')")
    merge = table.alias("t").merge(source.alias("s"), "t.id = s.id")
    assert merge.whenMatchedDelete("s.name IS NULL").execute().collect() == [(1, 0, 1, 0)]
    upsert = merge.whenMatchedUpdate(set={"t.name": "s.name"}).whenNotMatchedInsertAll("s.id > 2")
    counts = upsert.whenNotMatchedBySourceDelete(f.col("t.id") == 3).execute()
    assert counts.collect()[0].asDict() == {
        "num_affected_rows": 4,
        "num_updated_rows": 1,
        "num_deleted_rows": 1,
        "num_inserted_rows": 2,
    }
    spark.sql(
        f"MERGE INTO jjq.{name} t USING (SELECT 6L id, 'Flo' name) s ON t.id = s.id WHEN NOT MATCHED THEN INSERT *"
    )

    assert stored(store, name) == [(1, "Anna"), (4, "Di"), (5, "Ed"), (6, "Flo")]
    assert history_of(table) == [
        ("MERGE", merge_metrics(1, 0, 0)),
        ("MERGE", merge_metrics(2, 1, 1)),
        ("MERGE", merge_metrics(0, 0, 1)),
        ("WRITE", {"numOutputRows": "3"}),
        ("CREATE TABLE", {}),
    ]
    listed = rows(
        spark, f"SELECT version, operation, rows_added, rows_removed FROM jjq.`{name}$versions` WHERE version > 1"
    )
    keyed_versions = [(2, "merge", 1, None), (3, "merge", 4, None), (4, "merge", 1, None)]
    assert listed == (
        keyed_versions if name == "users" else [(2, "merge", 0, 1), (3, "merge", 3, 2), (4, "load", 1, 0)]
    )


@pytest.mark.sampled(2)
@either_table
@pytest.mark.parametrize("has_writer", [False, True])
def test_merge_that_changes_nothing_has_a_version_unless_its_source_is_empty(spark, store, configure, name, has_writer):
    table = Table.forName(spark, f"jjq.{name}")
    numbers = itertools.count()

    def new_history(source, add_clause):
        if has_writer:
            configure(APP_ID, "job")
            configure(VERSION, next(numbers))
        old_count = len(history_of(table))
        merge = table.alias("t").merge(source.alias("s"), "t.id = s.id")
        assert add_clause(merge).execute().collect() == [(0, 0, 0, 0)]
        return history_of(table)[:-old_count]

    ann = people(spark, "(1, 'Ann')")
    clauses = [
        lambda merge: merge.whenMatchedUpdateAll("t.name <> s.name").whenNotMatchedInsertAll(),
        lambda merge: merge.whenMatchedDelete("false"),
        lambda merge: merge.whenNotMatchedInsertAll(),
    ]
    for add_clause in clauses:
        assert new_history(ann, add_clause) == [("MERGE", merge_metrics(0, 0, 0))]
    if not has_writer:
        for no_rows in (ann.limit(0), spark.range(3).selectExpr("id", "'x' name").where("id > 5")):
            assert new_history(no_rows, clauses[0]) == new_history(no_rows, clauses[2]) == []
        old_history = history_of(table)
        spark.sql(
            f"MERGE INTO jjq.{name} t USING (SELECT 1L id) s ON t.id = s.id WHEN MATCHED AND t.id > 1 THEN DELETE"
        )
        assert history_of(table) == old_history
    assert stored(store, name) == [ANN, BOB, CY]
    assert all(version.readable for version in store.topic(name).versions())


@pytest.mark.sampled(1)
@either_table
def test_loop_of_the_guide_applies_each_concurrent_merge_once(spark, store, name):
    def append_mark(mark):
        table = Table.forName(spark, f"jjq.{name}")
        merge = table.alias("t").merge(people(spark, f"(1, '{mark}')").alias("s"), "t.id = s.id")
        while True:
            with contextlib.suppress(jjq.CommitConflict):
                return merge.whenMatchedUpdate(set={"name": "t.name || s.name"}).execute()

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(append_mark, "123456"))
    assert sorted(stored(store, name)[0][1]) == sorted("Ann123456")


@either_table
def test_history_has_the_user_metadata_of_the_option_or_the_session(spark, store, configure, name):
    configure("spark.databricks.delta.commitInfo.userMetadata", "load 7")
    spark.sql(f"DELETE FROM jjq.{name} WHERE id = 1")
    spark.sql(f"UPDATE jjq.{name} SET name = 'Bo' WHERE id = 2")
    spark.sql(f"INSERT INTO jjq.{name} VALUES (4, 'Di')")
    spark.sql("SELECT 5L id, 'Ed' name").writeTo(f"jjq.{name}").option("userMetadata", "load 8").append()
    history = Table.forName(spark, f"jjq.{name}").history(5).collect()
    assert [version.userMetadata for version in history] == ["load 8", "load 7", "load 7", "load 7", None]


@pytest.mark.sampled(1)
@either_table
def test_updates_and_deletes_take_text_and_columns(spark, store, name):
    table = Table.forName(spark, f"jjq.{name}")
    quoted = "O'Neil ${spark.app.name} \\"
    table.update("id = 1 -- the first", {"name": "upper(name) -- louder"})
    table.alias("a b").update(f.col("`a b`.id") >= 2, {"name": f.lit(quoted)})
    assert stored(store, name) == [(1, "ANN"), (2, quoted), (3, quoted)]
    table.delete((f.col("name") == quoted) & (f.col(f"jjq.{name}.id") == 2))
    table.delete(f"id IN (SELECT max(id) FROM jjq.{name})")
    with pytest.raises(ParseException):
        table.update(set={"name": "'x'), id = (9"})
    assert stored(store, name) == [(1, "ANN")]
    table.delete()
    deleted = ("DELETE", {"numDeletedRows": "1"})
    updates = [("UPDATE", {"numUpdatedRows": count}) for count in "21"]
    assert history_of(table, 5) == [deleted, deleted, deleted, *updates]
    assert [version.operation for version in store.topic(name).versions(5)] == ["delete"] * 3 + ["update"] * 2


@pytest.mark.sampled(3)
@either_table
@pytest.mark.parametrize("condition", ["", " ", "-- id = 1", "/* id = 1 */", ";"])
def test_condition_without_an_expression_changes_nothing(spark, store, name, condition):
    table = Table.forName(spark, f"jjq.{name}")
    with pytest.raises(ParseException):
        table.delete(condition)
    with pytest.raises(ParseException):
        table.update(condition, {"name": "'x'"})
    assert stored(store, name) == [ANN, BOB, CY]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("condition", "remaining_ids"),
    [("flag", [2, 3]), ("(flag)", [2, 3]), ("NOT flag", [1, 3]), ("id = 2 OR flag IS NULL", [1]), ("NULL", [1, 2, 3])],
)
def test_delete_takes_any_form_of_condition(spark, store, condition, remaining_ids):
    spark.sql("CREATE TABLE jjq.t AS SELECT * FROM VALUES (1, true), (2, false), (3, NULL) AS (id, flag)")
    table = Table.forName(spark, "jjq.t")
    table.delete(condition)
    assert sorted(row.id for row in table.toDF().collect()) == remaining_ids


def test_columns_of_the_table_frame_mean_the_target(spark, store):
    table = Table.forName(spark, "jjq.users")
    target = table.toDF()
    source = spark.table("jjq.users").where("id > 1").withColumn("id", f.col("id") - 1)
    names = {"name": f.concat(target.name, source.name)}
    table.merge(source, target.id == source.id).whenMatchedUpdate(set=names).execute()
    assert stored(store) == [(1, "AnnBob"), (2, "BobCy"), CY]
    derived = target.where("id = 1")
    with pytest.raises(jjq.InvalidArgument):  # Spark would compare the source with itself, and match every row
        table.merge(derived, target.id == derived.id).whenMatchedDelete().execute()
    other_read = spark.table("jjq.users")
    merge = table.alias("t").merge(other_read.where("id = 1"), f.col("t.id") == other_read.id + 2)
    merge.whenMatchedUpdate(set={"name": other_read.name}).execute()
    assert stored(store) == [(1, "AnnBob"), (2, "BobCy"), (3, "AnnBob")]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_ansi", [True, False])
def test_assigned_text_is_cast_and_invalid_text_is_refused(spark, store, configure, is_ansi):
    configure("spark.sql.ansi.enabled", is_ansi)
    spark.sql("CREATE TABLE jjq.t (id INT, day DATE, box STRUCT<size: INT, note: STRING>)")
    table = Table.forName(spark, "jjq.t")
    source = spark.sql("SELECT '1' id, '2027-01-02' day, named_struct('note', 'a', 'size', 2) box")
    table.merge(source.alias("s"), "t.id = s.id").whenNotMatchedInsertAll().execute()
    table.update(set={"day": "'9999-12-31'", "box.size": "'7'"})
    with pytest.raises(Exception, match="soon"):
        table.update(set={"day": "'soon'"})
    assert table.toDF().collect() == [(1, date(9999, 12, 31), (7, "a"))]


def test_nested_text_is_cast_and_evolution_fills_missing_fields(spark, store):
    spark.sql("CREATE TABLE jjq.t (id INT, box STRUCT<day: DATE, b: INT>, `a-b` ARRAY<MAP<INT, INT>>)")
    table = Table.forName(spark, "jjq.t").alias("t")

    def upsert(rows):
        source = spark.sql(f"VALUES {rows} AS (id, box, `a-b`)").alias("s")
        return table.merge(source, "t.id = s.id").whenMatchedUpdateAll().whenNotMatchedInsertAll()

    upsert("(1, named_struct('b', 2, 'day', '2027-01-02'), array(map('5', '3'))), (2, NULL, NULL)").execute()
    assert table.toDF().orderBy("id").collect() == [(1, (date(2027, 1, 2), 2), [{5: 3}]), (2, None, None)]
    other_fields = "(1, named_struct('c', 7), NULL), (2, NULL, NULL), (3, named_struct('c', 8), NULL)"
    upsert(other_fields).withSchemaEvolution().execute()
    table.update("id = 2", {"a-b": "array(map('5', '4'))"})
    expected = [(1, (date(2027, 1, 2), 2, 7), None), (2, None, [{5: 4}]), (3, (None, None, 8), None)]
    assert table.toDF().orderBy("id").collect() == expected


def test_null_struct_keeps_the_deeper_fields_that_the_source_lacks(spark, store):
    spark.sql("CREATE TABLE jjq.t AS SELECT 1 id, named_struct('x', 1, 'inner', named_struct('a', 1, 'b', 2)) box")
    table = Table.forName(spark, "jjq.t").alias("t")
    source = spark.sql("SELECT 1 id, CAST(NULL AS STRUCT<x: INT, inner: STRUCT<a: INT>>) box")
    table.merge(source.alias("s"), "t.id = s.id").withSchemaEvolution().whenMatchedUpdateAll().execute()
    assert table.toDF().collect() == [(1, (None, (None, 2)))]


def test_refused_evolution_adds_no_column(spark, store):
    table = Table.forName(spark, "jjq.users").alias("t")
    merge = table.merge(spark.sql("SELECT 1L id, 7 n, NULL untyped").alias("s"), "t.id = s.id").withSchemaEvolution()
    with pytest.raises(AnalysisException, match="AMBIGUOUS_REFERENCE"):
        merge.whenMatchedUpdate(set={"n": "n"}).execute()
    with pytest.raises(jjq.InvalidArgument):
        merge.whenMatchedUpdateAll().execute()
    assert table.toDF().columns == ["id", "name"]


def test_limits_of_spark_get_advice_that_works(spark, store):
    table = Table.forName(spark, "jjq.users").alias("t")

    def upsert(source, name):
        merge = table.merge(source.alias("s"), "t.id = s.id").whenMatchedDelete()
        merge.whenNotMatchedInsert(values={"id": "s.id", "name": name}).execute()

    with pytest.raises(AnalysisException, match="withColumn") as refusal:
        upsert(spark.range(9, 10), "uuid()")
    assert "$merge$" not in str(refusal.value)
    upsert(spark.range(9, 10).withColumn("new_id", f.expr("uuid()")), "s.new_id")
    assert len(store.topic("users").get(9)["name"]) == 36
    condition = "id IN (SELECT max(id) FROM jjq.log)"
    with pytest.raises(AnalysisException, match="SQL text"):
        table.update(condition, {"name": f.lit("x")})
    table.update(condition, {"name": "'x'"})
    assert store.topic("users").get(3)["name"] == "x"


def test_auto_merge_adds_only_the_assigned_columns(spark, store, configure):
    table = Table.forName(spark, "jjq.users").alias("t")
    source = spark.sql("SELECT 1L id, 'Anna' name, named_struct('a b', 1) box, 'U' op")
    table.merge(source.alias("s"), "t.id = s.id").whenMatchedUpdateAll().execute()
    assert table.toDF().columns == ["id", "name"]
    configure(AUTO_MERGE, True)
    table.merge(source.alias("s"), "t.id = s.id").whenMatchedUpdate(set={"box": "s.box"}).execute()
    assert table.toDF().columns == ["id", "name", "box"]
    wider = spark.sql("SELECT id, named_struct('a b', 2, 'c', array(id)) box FROM VALUES 2L, 4L AS (id)")
    table.merge(wider.alias("s"), "t.id = s.id").whenMatchedUpdateAll().whenNotMatchedInsertAll().execute()
    expected = [(1, "Anna", (1, None)), (*BOB, (2, [2])), (*CY, None), (4, None, (2, [4]))]
    assert table.toDF().orderBy("id").collect() == expected


def test_merge_in_foreach_batch_looks_keys_up_and_has_the_settings_of_its_table(spark, store, configure, tmp_path):
    table = Table.forName(spark, "jjq.users").alias("t")

    def merge(batch, batch_id):
        configure(APP_ID, "doubling")
        configure(VERSION, batch_id)
        builder = table.merge(batch.alias("s"), "t.id = s.id")
        counts.extend(builder.whenMatchedUpdate(set={"name": "concat(t.name, s.name)"}).execute().collect())

    counts = []
    stream = spark.readStream.table("jjq.log").writeStream.foreachBatch(merge).trigger(availableNow=True)
    stream.start(checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
    for name in ("0", ".0.crc"):  # the batch is then repeated, as after a crash
        (tmp_path / "checkpoint" / "commits" / name).unlink(missing_ok=True)
    stream.start(checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
    assert stored(store) == [(1, "AnnAnn"), (2, "BobBob"), (3, "CyCy")]
    assert counts == [(3, 3, 0, 0), (0, 0, 0, 0)]
    executions = spark._jsparkSession.sharedState().statusStore().executionsList()
    plans = [executions.apply(executions.size() - back).physicalPlanDescription() for back in range(1, 9)]
    assert any("MergeRead: lookup" in plan or "MergeRead: filter" in plan for plan in plans)


def test_history_names_each_kind_of_write_and_restores_undo_them(spark, store, tmp_path):
    people(spark, "(1, 'Ann')").write.saveAsTable("jjq.t")
    table = Table.forName(spark, "jjq.t")
    stream = spark.readStream.table("jjq.log").writeStream.trigger(availableNow=True)
    stream.toTable("jjq.t", checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
    spark.sql("INSERT OVERWRITE jjq.t VALUES (2, 'Bob')")
    spark.sql("TRUNCATE TABLE jjq.t")
    cached = table.toDF().cache()
    assert cached.count() == 0
    table.restoreToVersion(1)
    assert cached.count() == 4
    overwritten_at = table.history().where("version = 2").selectExpr("string(timestamp)").first()[0]
    assert table.restoreToTimestamp(overwritten_at).first().num_of_files_after_restore == 1
    assert stored(store, "t") == [BOB]
    assert history_of(table) == [
        ("RESTORE", {}),
        ("RESTORE", {}),
        ("TRUNCATE", {}),
        ("WRITE", {"numOutputRows": "1"}),
        ("STREAMING UPDATE", {"numOutputRows": "3"}),
        ("CREATE TABLE AS SELECT", {"numOutputRows": "1"}),
    ]
    assert table.history(0).count() == 0


def test_merge_without_stored_counts_has_no_metrics(spark, store):
    users = store.topic("users")
    with store.stage() as stage:
        stage.write(users, users.table())
        store.commit(stage.finish(), read_at=[jjq.ReadPoint.of(users)], change=("merge", None))
    assert history_of(Table.forName(spark, "jjq.users"), 1) == [("MERGE", {})]


def test_builder_keeps_names_and_text(spark, store):
    text = "it's \\ ${spark.app.name}\n`x`"
    box = StructType([StructField("a`b c", ArrayType(IntegerType()))])
    builder = Table.create(spark).tableName("jjq.shop.`daily-orders`").comment(text).property("user.note", text)
    builder.addColumn("id", "BIGINT", nullable=False, comment=text).addColumns([StructField("the box", box)])
    table = builder.addColumn("day", "DATE").partitionedBy(["day"]).property("key", "id").execute()
    detail = table.detail().first()
    assert (detail.description, detail.properties["user.note"], detail.partitionColumns) == (text, text, ["day"])
    assert (detail.name, detail.numFiles, detail.sizeInBytes) == ("jjq.shop.daily-orders", 0, 0)
    assert table.toDF().schema["id"].metadata["comment"] == text
    assert table.toDF().schema["the box"].dataType == box
    assert store.topic("shop.daily-orders").key == ("id",)
    with pytest.raises(AnalysisException, match="ALREADY_EXISTS"):
        builder.execute()
    assert Table.createIfNotExists(spark).tableName("jjq.users").execute().toDF().count() == 3
    with pytest.raises(AnalysisException, match="NOT_FOUND"):
        Table.replace(spark).tableName("jjq.missing").addColumn("n", "INT").execute()
    assert Table.createOrReplace().tableName("jjq.log").addColumn("n", IntegerType()).execute().toDF().columns == ["n"]


def test_names_resolve_as_in_spark(spark, store):
    spark.sql("CREATE TABLE jjq.shop.orders (id INT)")
    spark.sql("USE jjq.shop")
    try:
        table = Table.forName(spark, "orders")
        assert [Table.isDeltaTable(spark, name) for name in ("shop.orders", "topics.USERS", "users")] == [
            True,
            True,
            False,
        ]
    finally:
        spark.sql("USE spark_catalog.default")
    table.merge(spark.range(1).alias("s"), "shop.orders.id = s.id").whenNotMatchedInsertAll().execute()
    assert stored(store, "shop.orders") == [(0,)]
    assert not Table.isDeltaTable(spark, "orders")
    for name in ("orders", "jjq.missing", "jjq.changes.users", "jjq.`users$feed`"):
        with pytest.raises(AnalysisException):
            Table.forName(spark, name)


def test_optimize_merges_files_and_other_maintenance_warns_once(spark, store, jjq_warnings):
    topic = store.create_topic("t", schema={"n": int}, compression=None)
    for number in range(43):
        topic.push_table(pa.table({"n": [number]}), writer_id="job", batch_id=number)
    table = Table.forName(spark, "jjq.t")
    metrics = table.optimize().where("n > 1").executeCompaction().first().metrics
    assert table.detail().first().numFiles == 43 + metrics.numFilesAdded - metrics.numFilesRemoved == 1
    assert table.vacuum().collect() == []
    assert jjq_warnings() == []
    for _ in range(2):
        table.optimize().executeZOrderBy("n")
        table.vacuum(168)
    assert len(jjq_warnings()) == 1
    assert stored(store, "t") == [(number,) for number in range(43)]


def test_vacuum_waits_for_a_running_feed_and_names_its_target(spark, store, tmp_path):
    store.create_topic("silver", schema=store.topic("log").schema, key="id")
    changes = spark.readStream.table("jjq.`log$feed`").selectExpr("id", "name", "_change_type = 'delete' AS _deleted")
    query = changes.writeStream.toTable("jjq.changes.silver", checkpointLocation=str(tmp_path / "checkpoint"))
    try:
        query.processAllAvailable()
        store.delete_rows("log", "id = 1")
        copies = Table.forName(spark, "jjq.log").vacuum(0).collect()
        assert sorted(store.topic("silver").table()["id"].to_pylist()) == [2, 3]
        assert [(copy.topic, copy.command) for copy in copies] == [("silver", "jjq topic vacuum silver --hours 0")]
        store.topic("log").push({"id": 4, "name": "new"})
        query.processAllAvailable()
    finally:
        query.stop()
    assert sorted(store.topic("silver").table()["id"].to_pylist()) == [2, 3, 4]


@pytest.mark.parametrize("name", ["users", "log"])
def test_vacuum_applies_its_period(spark, store, name):
    table = Table.forName(spark, f"jjq.{name}")
    version = store.topic(name).versions()[0].version
    table.delete("id = 1")
    table.vacuum(168)
    assert 1 in store.topic(name).read(version=version).read_all()["id"].to_pylist()
    table.vacuum(0)
    with pytest.raises(jjq.DataLoss):
        store.topic(name).read(version=version).read_all()
    assert sorted(row.id for row in table.toDF().collect()) == [2, 3]


def test_unsupported_calls_and_bad_arguments_change_nothing(spark, store):
    table = Table.forName(spark, "jjq.users")
    merge = table.merge(spark.range(1), "true")
    for call in (
        lambda: Table.forPath(spark, "/data/users"),
        lambda: Table.isDeltaTable(spark, "/data/users"),
        lambda: Table.forName(spark, "delta.`/data/users`"),
        lambda: Table.forName(spark, "users; DROP TABLE log"),
        lambda: Table.convertToDelta(spark, "parquet.users"),
        lambda: table.clone("copy"),
        lambda: table.generate("symlink_format_manifest"),
        lambda: table.upgradeTableProtocol(1, 3),
        lambda: Table.create(spark).location("/data"),
        lambda: Table.create(spark).clusterBy("id"),
        lambda: Table.create(spark).addColumn("day", "DATE", generatedAlwaysAs="date(time)"),
        lambda: Table.create(spark).addColumn("id", "INT").execute(),
        lambda: table.delete(False),
        lambda: table.update({"name": "'x'"}),
        lambda: table.update(set={"name": 1}),
        lambda: table.update(set={"`name": "1"}),
        lambda: table.update(set={"name": "'a'", "`name`": "'b'"}),
        lambda: table.merge([(1, "Ann")], "true"),
        lambda: table.merge(spark.range(1), None),
        merge.execute,
        merge.whenMatchedUpdate,
        merge.whenMatchedDelete().whenMatchedUpdateAll,
        lambda: table.history(-1),
        lambda: table.restoreToVersion("1"),
        lambda: table.restoreToTimestamp("noon"),
        lambda: table.vacuum("7"),
    ):
        with pytest.raises(jjq.InvalidArgument):
            call()
    assert stored(store) == [ANN, BOB, CY]
