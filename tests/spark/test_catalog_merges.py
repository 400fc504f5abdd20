"""A MERGE reads only the target's rows that have its source's keys. test_spark_versions.py repeats this on older Sparks."""

import contextlib
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from pyspark.errors import PySparkException
from pyspark.sql import functions as f

import jjq
from pyspark_jjq import register_catalog
from pyspark_jjq.versions import SPARK
from tests.support.brokers import serving
from tests.support.cluster import wait_until
from tests.support.merges import SCHEMA, SETTING, method_in, outcome, random_merge, random_rows, run_merge, with_setting
from tests.support.spark_catalog import ANN, BOB, CY, UPSERT, plan, store, stored

__all__ = ["store"]

pytestmark = pytest.mark.spark

MERGE = f"MERGE INTO jjq.users t USING changes s ON t.id = s.id {UPSERT}"
KEYS = [["id"], ["id", "region"], None]


def saved_sources(spark):
    saved_rdds = spark.sparkContext._jsc.getPersistentRDDs().values()
    return [rdd for rdd in saved_rdds if rdd.name() == "source of MERGE"]


def compare_random_merges(spark, store, seed, count):
    generator = random.Random(seed)
    key = KEYS[seed % len(KEYS)]
    for name in ("fast", "plain"):
        store.create_topic(name, schema=SCHEMA, key=key, partitions=3)
    methods = set()
    for number in range(count):
        new_rows = random_rows(generator, 5 if number else 40, key or ())
        for name in ("fast", "plain"):
            store.topic(name).push_table(new_rows)
        source_rows = random_rows(generator, 6, generator.choice([(), key or ()]))
        store.create_topic(f"source{number}", schema=SCHEMA, partitions=2).push_table(source_rows)
        statement = random_merge(generator, key, f"jjq.source{number}")
        method, fast_result = outcome(spark, store, statement, "fast")
        with with_setting(spark, SETTING, False):
            plain_method, plain_result = outcome(spark, store, statement, "plain")
        assert fast_result == plain_result, statement
        assert plain_method is None
        methods.add(method)
    assert ("lookup" if key else "filter") in methods


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(9))
def test_generated_merges_equal_those_that_scan(spark, store, seed):
    compare_random_merges(spark, store, seed, 8)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [10, 11])
@pytest.mark.parametrize("backend", ["broker", "shared"])
def test_generated_merges_on_other_stores(spark, tmp_path, request, backend, seed):
    with contextlib.ExitStack() as stack:
        if backend == "shared":
            store = request.getfixturevalue("shared").open()
            register_catalog(spark, url=store.location)
        else:
            broker = stack.enter_context(serving(tmp_path / "store", "--no-http"))
            store = stack.enter_context(jjq.connect(broker.flight))
            register_catalog(spark, broker=broker.flight)
        compare_random_merges(spark, store, seed, 6)


def test_source_runs_once_and_never_for_explain(spark, store, tmp_path):
    calls = tmp_path / "calls"

    def next_id(_):
        with calls.open("a") as file:
            file.write("x")
        return len(calls.read_text())

    spark.range(1).select(f.udf(next_id, "long")("id").alias("id"), f.lit("new").alias("name")).createOrReplaceTempView(
        "changes"
    )
    assert method_in(spark.sql(f"EXPLAIN {MERGE}").first()[0]) == "lookup or filter"
    assert not calls.exists()
    assert run_merge(spark, MERGE) == "filter"
    assert run_merge(spark, MERGE) == "lookup"
    assert stored(store) == [(1, "new"), (2, "new"), CY]
    assert calls.read_text() == "xx"
    wait_until(lambda: not saved_sources(spark))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("clauses", [UPSERT, "WHEN NOT MATCHED THEN INSERT *"], ids=["upsert", "insert"])
@pytest.mark.parametrize(("comparison", "column"), [(">", "max(id)"), ("IN", "id"), ("NOT IN", "id")])
def test_subquery_that_limits_the_source_keys_runs_once(spark, store, tmp_path, comparison, column, clauses):
    calls = tmp_path / "calls"

    def next_id(_):
        with calls.open("a") as file:
            file.write("x")
        return len(calls.read_text())

    spark.range(1).select(f.udf(next_id, "long")("id").alias("id")).createOrReplaceTempView("watermark")
    source = f"SELECT * FROM jjq.users WHERE id {comparison} (SELECT {column} FROM watermark)"
    statement = f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id {clauses}"
    explained_method = method_in(spark.sql(f"EXPLAIN {statement}").first()[0])
    method = run_merge(spark, statement)
    assert stored(store, "log") == [ANN, BOB, CY]
    assert (explained_method, method) == ("filter", "filter")
    assert calls.read_text() == "x"


def test_subquery_under_or_in_a_merge_and_an_insert(spark, store):
    source = "SELECT id, 'new' AS name FROM range(9) WHERE id = 3 OR id IN (SELECT id FROM range(4, 5))"
    spark.sql(f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id {UPSERT}")
    assert stored(store) == [ANN, BOB, (3, "new"), (4, "new")]
    spark.sql(f"INSERT INTO jjq.log SELECT s.* FROM ({source}) s JOIN range(3, 4) r ON s.id > r.id")
    assert stored(store, "log") == [ANN, BOB, CY, (4, "new")]


def test_spark_refuses_a_subquery_in_the_conditions(spark, store):
    """The rule assumes that a subquery on the target's side comes from the source."""
    for ending in ("AND t.id IN (SELECT 1) WHEN MATCHED THEN DELETE", "WHEN MATCHED AND t.id > (SELECT 1) THEN DELETE"):
        with pytest.raises(PySparkException) as raised:
            spark.sql(f"MERGE INTO jjq.users t USING jjq.log s ON t.id = s.id {ending}")
        assert raised.value.getCondition() == "UNSUPPORTED_MERGE_CONDITION.SUBQUERY"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", [["id", "version"], None])
def test_type_2_dimension_from_a_view_that_reads_it(spark, store, key):
    old_rows = pa.table({"id": [1, 7], "version": [1, 1], "is_current": [True, True]})
    store.create_topic("t", schema=old_rows.schema, key=key).push_table(old_rows)
    changed_rows = spark.table("jjq.log").join(spark.table("jjq.t"), "id")
    closed_rows = changed_rows.selectExpr("id AS merge_id", "id", "version")
    new_rows = changed_rows.selectExpr("NULL", "id", "version + 1")
    closed_rows.union(new_rows).createOrReplaceTempView("changes")
    statement = (
        "MERGE INTO jjq.t t USING changes s ON t.id = s.merge_id AND t.is_current "
        "WHEN MATCHED THEN UPDATE SET is_current = false "
        "WHEN NOT MATCHED THEN INSERT (id, version, is_current) VALUES (s.id, s.version, true)"
    )
    assert run_merge(spark, statement) == "filter"
    assert stored(store, "t") == [(1, 1, False), (1, 2, True), (7, 1, True)]


def test_other_statements_keep_their_plans(spark, store):
    for statement in (
        "INSERT INTO jjq.log SELECT a.* FROM jjq.users a ANTI JOIN jjq.log b ON a.id = b.id",
        "INSERT INTO jjq.log SELECT b.* FROM jjq.log b JOIN jjq.users a ON a.id = b.id",
        "DELETE FROM jjq.users WHERE id IN (SELECT id FROM jjq.log)",
        "SELECT * FROM jjq.users JOIN jjq.log USING (id)",
        "MERGE INTO jjq.users t USING jjq.log s ON t.id = s.id WHEN NOT MATCHED BY SOURCE THEN DELETE",
    ):
        plan_text = spark.sql(f"EXPLAIN {statement}").first()[0]
        assert "BatchScan" in plan_text
        assert method_in(plan_text) is None, statement


def merge_with_pause(spark, tmp_path, during_pause, first_id="1L"):
    """Merge the keys `first_id` and 2 from two tasks. Call a function once the first is saved, while the second waits."""
    resumed = tmp_path / "resumed"

    def pause(number):
        while number and not resumed.exists():
            time.sleep(0.01)
        return "new"

    def first_task_is_saved():
        saved_ids = [rdd.id() for rdd in saved_sources(spark)]
        return any(rdd.id() in saved_ids for rdd in spark.sparkContext._jsc.sc().getRDDStorageInfo())

    wait_until(lambda: not saved_sources(spark))
    columns = [f.expr(f"IF(id = 0, {first_id}, 2L)").alias("id"), f.udf(pause)("id").alias("name")]
    spark.range(0, 2, 1, 2).select(*columns).createOrReplaceTempView("changes")
    with ThreadPoolExecutor() as threads:
        merge = threads.submit(run_merge, spark, MERGE)
        try:
            wait_until(lambda: merge.done() or first_task_is_saved())
            during_pause()
        finally:
            resumed.touch()
        return merge.result()


def test_write_during_the_source_conflicts_only_for_a_merged_key(spark, store, tmp_path):
    users = store.topic("users")
    assert merge_with_pause(spark, tmp_path, lambda: users.push({"id": 3, "name": "other"})) == "filter"
    (tmp_path / "resumed").unlink()
    with pytest.raises(Exception, match="CommitConflict"):
        merge_with_pause(spark, tmp_path, lambda: users.push({"id": 1, "name": "other"}))
    assert stored(store) == [(1, "other"), (2, "new"), (3, "other")]
    wait_until(lambda: not saved_sources(spark))


def test_lost_source_is_computed_again_and_refused_if_its_keys_differ(spark, store, tmp_path):
    def lose_rows():
        [source] = saved_sources(spark)
        source.unpersist(False)  # later tasks compute the rows again

    assert merge_with_pause(spark, tmp_path, lose_rows) == "filter"
    assert stored(store) == [(1, "new"), (2, "new"), CY]
    (tmp_path / "resumed").unlink()
    offsets = store.topic("users").offsets()
    changing_id = "CAST(reflect('java.lang.System', 'nanoTime') AS BIGINT)"
    with pytest.raises(Exception, match="IllegalStateException"):
        merge_with_pause(spark, tmp_path, lose_rows, changing_id)
    assert store.topic("users").offsets() == offsets


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("width", "in_one_task"), [(8, True), (800, False)])
def test_local_rows_are_joined_in_one_task_unless_spark_would_warn_of_its_size(spark, store, width, in_one_task):
    new_rows = [(number, str(number).zfill(width)) for number in range(2000)]
    spark.createDataFrame(new_rows, "id long, name string").createOrReplaceTempView("changes")
    spark.sql(MERGE)
    plan_text = plan(spark.sql(MERGE))
    assert method_in(plan_text) == "lookup"
    assert ("Coalesce 1" in plan_text) == in_one_task
    assert stored(store) == new_rows


@pytest.mark.parametrize("value", ["2 DIV (id - 3)", "IF(id = 3, raise_error('known'), 2)"])
def test_error_in_a_value_that_spark_skips_does_not_fail_the_statement(spark, store, value):
    source = f"SELECT id, CAST({value} AS STRING) AS name FROM range(3, 5)"
    statement = f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id WHEN NOT MATCHED THEN INSERT *"
    assert run_merge(spark, statement) == "full scan"
    assert stored(store) == [ANN, BOB, CY, (4, "2")]


def test_failed_source_is_released(spark, store):
    spark.sql("SELECT id, CAST(1 / id AS STRING) AS name FROM range(4)").createOrReplaceTempView("changes")
    with pytest.raises(PySparkException) as raised:
        spark.sql(MERGE)
    assert raised.value.getCondition() == "DIVIDE_BY_ZERO"
    wait_until(lambda: not saved_sources(spark))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("count", "method"), [(90_000, "filter"), (110_000, "full scan")])
def test_keys_of_a_skewed_source_are_collected_up_to_a_limit(spark, store, count, method):
    source = spark.sql(f"SELECT id, 'new' AS name FROM range(0, {8 * count}, 1, 8) WHERE id < {count}")
    source.createOrReplaceTempView("changes")
    assert run_merge(spark, MERGE) == method
    assert stored(store) == [(number, "new") for number in range(count)]


def test_merge_into_in_foreach_batch_reads_each_row_once(spark, store, tmp_path):
    def merge(rows, _):
        changes = rows.dropDuplicates(["id"]).withColumn("name", f.upper("name")).alias("s")
        changes.mergeInto("jjq.users", f.expr("users.id = s.id")).whenMatched().updateAll().merge()

    stream = spark.readStream.options(startingOffsets="earliest", maxOffsetsPerTrigger=1).table("jjq.log")
    query = (
        stream.writeStream.foreachBatch(merge).trigger(availableNow=True).start(checkpointLocation=str(tmp_path / "c"))
    )
    query.awaitTermination()
    assert stored(store) == [(1, "ANN"), (2, "BOB"), (3, "CY")]
    assert sum(progress["numInputRows"] for progress in query.recentProgress) == 3


@pytest.mark.sampled(1)
@pytest.mark.parametrize("setting", ["spark.sql.adaptive.enabled", "spark.jjq.columnarReads"])
def test_source_that_reads_the_target_under_other_settings(spark, store, setting):
    source = (
        "SELECT id, concat(max(u.name), '!') AS name FROM jjq.users u JOIN jjq.log USING (id) WHERE id < 3 GROUP BY id"
    )
    spark.sql(source).createOrReplaceTempView("changes")
    with with_setting(spark, setting, False):
        assert [run_merge(spark, MERGE) for _ in range(2)] == ["filter", "lookup"]
    assert stored(store) == [(1, "Ann!!"), (2, "Bob!!"), CY]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("column_type", "stored_value", "source_value"),
    [
        ("CHAR(3)", "'a'", "'a  '"),
        ("STRING COLLATE UTF8_LCASE", "'a'", "'A' COLLATE UTF8_LCASE"),
        ("DOUBLE", "0D", "-0D"),
        ("STRING", "'01'", "1"),
    ],
)
def test_values_that_are_equal_with_other_bytes_match(spark, store, column_type, stored_value, source_value):
    spark.sql(f"CREATE TABLE jjq.t (code {column_type})")
    spark.sql(f"INSERT INTO jjq.t VALUES ({stored_value})")
    source = f"SELECT IF(id = 0, {source_value}, NULL) AS code FROM range(1)"
    statement = f"MERGE INTO jjq.t t USING ({source}) s ON t.code = s.code WHEN MATCHED THEN DELETE"
    with with_setting(spark, "spark.sql.readSideCharPadding", SPARK >= (4, 1)):  # Spark 4.0 cannot merge with it
        assert run_merge(spark, statement) == "full scan"
    assert stored(store, "t") == []
