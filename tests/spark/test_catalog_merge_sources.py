"""Saving a MERGE's source never changes its rows, runs it more often, or makes it read more."""

import random
import uuid
from collections import Counter

import pyarrow as pa
import pytest
from pyspark.errors import PySparkException, PythonException
from pyspark.sql import Observation
from pyspark.sql import functions as f

from tests.support.merges import (
    ADAPTIVE,
    CLAUSES,
    INSERT_ONLY,
    SCHEMA,
    SETTING,
    TRACED_SOURCES,
    Trace,
    outcome,
    random_merge,
    random_rows,
    run_merge,
    with_setting,
)
from tests.support.spark_catalog import ANN, BOB, CY, UPSERT, plan, store, stored

__all__ = ["store"]

either_clause = pytest.mark.parametrize("clauses", [UPSERT, INSERT_ONLY], ids=["upsert", "insert"])


@pytest.fixture
def trace(spark, tmp_path):
    return Trace(spark, tmp_path)


@pytest.fixture
def payments(spark, trace, tmp_path):
    """A view with a partition for each ID. `trace` gets the cents of each row that is read."""
    spark.range(6).selectExpr("id", "id * 10 AS cents").write.partitionBy("id").parquet(str(tmp_path / "payments"))
    payments = spark.read.schema("cents long, id long").parquet(str(tmp_path / "payments"))
    payments.where("traced(cents) >= 0").createOrReplaceTempView("payments")


def distinct_rows(generator, count):
    """Return rows with different IDs, of which one is -1."""
    rows = random_rows(generator, count, SCHEMA.names)
    return rows.set_column(0, "id", pa.array([-1, *generator.sample(range(30), count - 1)], pa.int32()))


@pytest.mark.sampled(len(TRACED_SOURCES), each="shape")
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("shape", TRACED_SOURCES)
def test_generated_merge_gives_sparks_rows_and_runs_its_source_no_more_often(spark, store, trace, shape, seed):
    generator = random.Random(f"{shape} {seed}")
    old_rows = distinct_rows(generator, 20)
    for name in ("fast", "plain"):
        store.create_topic(name, schema=SCHEMA, key="id" if seed % 2 else None).push_table(old_rows)
    store.create_topic("source", schema=SCHEMA).push_table(distinct_rows(generator, 8))
    source = TRACED_SOURCES[shape]
    statements = [f"MERGE INTO {{}} t USING ({source.format('jjq.source')}) s ON t.id = s.id {INSERT_ONLY}"]
    if "error" not in shape:  # with other clauses, Spark's own plan may fail on a value that the rule never needs
        statements.append(random_merge(generator, ["id"], "jjq.source", [source], CLAUSES[:4]))
    with with_setting(spark, ADAPTIVE, seed >= 2):
        for statement in statements:
            _, fast_result = outcome(spark, store, statement, "fast")
            fast_calls = trace.take()
            with with_setting(spark, SETTING, False):
                _, plain_result = outcome(spark, store, statement, "plain")
            assert fast_result == plain_result, statement
            assert Counter() < fast_calls <= trace.take(), statement


@pytest.mark.sampled(3, each="variant")
@either_clause
@pytest.mark.parametrize("variant", ["saved", "observed", "merged_subqueries"])
def test_udf_in_the_sources_filter_gets_no_key_of_the_target(spark, store, trace, clauses, variant):
    source = spark.sql("SELECT id, 'new' AS name FROM range(3, 5) WHERE traced(id) > 0")
    if variant == "observed":
        source = source.observe("audit", f.count("*"))
    if variant == "merged_subqueries":
        source = source.where("id > (SELECT min(id) FROM range(9)) AND id < (SELECT max(id) FROM range(9))")
    source.createOrReplaceTempView("changes")
    spark.sql(f"MERGE INTO jjq.log t USING changes s ON t.id = s.id {clauses}")
    assert trace.take() == {"3": 1, "4": 1}
    assert stored(store, "log") == [ANN, BOB, (3, "new") if clauses == UPSERT else CY, (4, "new")]


@pytest.mark.sampled(2, each="function")
@either_clause
@pytest.mark.parametrize("function", ["traced", "other"])
def test_udf_in_on_still_filters_the_target(spark, store, trace, clauses, function):
    spark.udf.register("other", lambda number: number, "long")
    source = "SELECT id, 'new' AS name FROM range(4) WHERE traced(id) > 1"
    statement = f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id AND {function}(t.id) < 3 {clauses}"
    assert run_merge(spark, statement) == "filter"
    assert stored(store, "log") == [ANN, (2, "new") if clauses == UPSERT else BOB, CY, (3, "new")]


def test_udf_of_the_sources_filter_gets_no_key_of_the_target_although_a_clause_calls_it(spark, store, trace):
    source = "SELECT id, 'new' AS name FROM range(3, 5) WHERE traced(id) > 0"
    spark.sql(f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id WHEN MATCHED THEN UPDATE SET id = traced(-t.id)")
    assert trace.take() == {"3": 1, "4": 1, "-3": 1}
    assert stored(store, "log") == [(-3, "Cy"), ANN, BOB]


@either_clause
def test_udf_that_on_applies_to_the_source_gets_no_key_of_the_target(spark, store, trace, clauses):
    source = "SELECT id, 'new' AS name FROM range(2, 4)"
    spark.sql(f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id AND traced(s.id) > 2 {clauses}")
    assert trace.take() == {"2": 1, "3": 1}
    assert stored(store, "log") == [ANN, BOB, (2, "new"), (3, "new") if clauses == UPSERT else CY]


@either_clause
def test_udf_that_on_applies_to_a_constant_of_the_source_still_decides_the_match(spark, store, trace, clauses):
    source = "SELECT id, 'new' AS name, 0 AS flag FROM range(3, 4)"
    spark.sql(f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id AND traced(s.flag) > 0 {clauses}")
    assert stored(store, "log") == [ANN, BOB, CY, (3, "new")]


@pytest.mark.parametrize("limit", ["(SELECT max(id) FROM range(3))", "traced(2)"])
@pytest.mark.parametrize("grouping", ["", "GROUP BY id"])
def test_constant_column_of_the_source_still_filters_the_target(spark, store, trace, limit, grouping):
    source = f"SELECT id, 'new' AS name, {limit} AS last_id FROM range(2, 4) {grouping}"
    spark.sql(f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id AND t.id <= s.last_id {INSERT_ONLY}")
    assert stored(store, "log") == [ANN, BOB, CY, (3, "new")]


@either_clause
@pytest.mark.parametrize("is_adaptive", [False, True])
def test_union_shares_its_step_and_has_one_saved_source_and_one_scan(spark, store, clauses, is_adaptive):
    store.create_topic("ledger", schema={"id": int, "booking": str, "side": str}).push({"id": -1})
    orders = spark.range(10).withColumn("booking", f.udf(lambda _: str(uuid.uuid4()))("id")).repartition(2)
    entries = orders.withColumn("side", f.lit("debit")).union(orders.withColumn("side", f.lit("credit")))
    entries.createOrReplaceTempView("entries")
    with with_setting(spark, ADAPTIVE, is_adaptive):
        result = spark.sql(f"MERGE INTO jjq.ledger t USING entries s ON t.id = s.id AND t.side = s.side {clauses}")
    _, _, initial_plan = plan(result).rpartition("Initial Plan")  # the final one may omit a scan without rows
    assert initial_plan.count("MergeRead: filter") == 1
    assert initial_plan.count("source of MERGE") == 1
    bookings = Counter(booking for _, booking, _ in stored(store, "ledger")[1:])
    assert list(bookings.values()) == [2] * 10


@pytest.mark.parametrize(("cache", "method"), [("none", "full scan"), ("empty", "full scan"), ("filled", "filter")])
def test_observed_source_keeps_its_metrics(spark, store, cache, method):
    observation = Observation()
    changes = spark.table("jjq.log").observe(observation, f.count("*").alias("rows"))
    if cache != "none":
        changes.cache()
    if cache == "filled":
        changes.count()
    changes.createOrReplaceTempView("changes")
    assert run_merge(spark, f"MERGE INTO jjq.users t USING changes s ON t.id = s.id {UPSERT}") == method
    assert observation.get == {"rows": 3}


def test_source_whose_python_udf_fails_does_not_run_again(spark, store, trace):
    spark.udf.register("fail", lambda number: str(number / 0))
    source = "SELECT id, fail(traced(id)) AS name FROM range(1)"
    with pytest.raises(PythonException):
        spark.sql(f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id {UPSERT}")
    assert trace.take() == {"0": 1}


@pytest.mark.sampled(2, each="error")
@either_clause
@pytest.mark.parametrize("error", ["raise_error('bad row')", "1 DIV (id - 4)"], ids=["raised", "division"])
def test_source_with_a_udf_does_not_run_again_after_an_error_in_its_key(spark, store, trace, clauses, error):
    source = f"SELECT IF(id = 4, {error}, id) AS id, string(traced(id)) AS name FROM range(4, 5) WHERE traced(-id) < 0"
    with pytest.raises(PySparkException) as raised:
        spark.sql(f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id {clauses}")
    assert raised.value.getCondition() in ("USER_RAISED_EXCEPTION", "DIVIDE_BY_ZERO")
    assert trace.take()["-4"] == 1
    assert stored(store) == [ANN, BOB, CY]


def test_udf_of_a_stream_runs_once_although_its_merge_skips_an_error(spark, store, trace, tmp_path):
    def merge(rows, _):
        rows.createOrReplaceTempView("changes")
        source = "SELECT id, IF(id < 4, raise_error('known'), name) AS name FROM changes"
        rows.sparkSession.sql(f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id {INSERT_ONLY}")

    stream = spark.readStream.table("jjq.log").selectExpr("traced(id + 1) AS id", "name").writeStream
    query = stream.foreachBatch(merge).trigger(availableNow=True).start(checkpointLocation=str(tmp_path / "checkpoint"))
    query.awaitTermination()
    assert trace.take() == {"2": 1, "3": 1, "4": 1}
    assert stored(store) == [ANN, BOB, CY, (4, "Cy")]


def test_function_of_an_rdd_runs_once_although_its_merge_fails(spark, store, tmp_path):
    def claim(row):
        (tmp_path / f"claimed-{row[0]}").mkdir()  # fails the second time
        return row

    spark.createDataFrame(spark.sparkContext.parallelize([(4,)]).map(claim), "id long").createOrReplaceTempView("ids")
    source = "SELECT id, IF(id = 4, raise_error('bad row'), 'new') AS name FROM ids"
    with pytest.raises(PySparkException) as raised:
        spark.sql(f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id {UPSERT}")
    assert raised.value.getCondition() == "USER_RAISED_EXCEPTION"


@pytest.mark.parametrize("aggregates", [False, True])
def test_shuffled_rdd_that_a_union_uses_twice_runs_once(spark, store, aggregates):
    rows = spark.sparkContext.parallelize([4]).map(lambda number: (number, str(uuid.uuid4())))
    frame = spark.createDataFrame(rows, "id long, name string")
    step = frame.groupBy("id").agg(f.max("name").alias("name")) if aggregates else frame.repartition(2)
    step.union(step.selectExpr("id + 1", "name")).createOrReplaceTempView("changes")
    with with_setting(spark, ADAPTIVE, False):
        spark.sql(f"MERGE INTO jjq.users t USING changes s ON t.id = s.id {INSERT_ONLY}")
    [(_, first_name), (_, second_name)] = stored(store)[3:]
    assert first_name == second_name


def test_large_union_that_is_only_inserted_runs_its_shared_step_once(spark, store, trace):
    step = "SELECT /*+ REPARTITION(2) */ id, string(traced(id)) AS name FROM range(2000000) WHERE id = 4"
    source = f"WITH step AS ({step}) SELECT * FROM step UNION ALL SELECT id + 1, name FROM step"
    with with_setting(spark, ADAPTIVE, False):
        spark.sql(f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id {INSERT_ONLY}")
    assert trace.take() == {"4": 1}
    assert stored(store) == [ANN, BOB, CY, (4, "4"), (5, "4")]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_adaptive", [False, True])
def test_small_table_prunes_the_partitions_of_its_source(spark, store, trace, payments, is_adaptive):
    with with_setting(spark, ADAPTIVE, is_adaptive):
        spark.sql("MERGE INTO jjq.users t USING payments s ON t.id = s.id AND t.name = 'Bob' WHEN MATCHED THEN DELETE")
    assert trace.take() == {"20": 1}
    assert stored(store) == [ANN, CY]


@pytest.mark.parametrize("key", ["p.cents", "u.id"])
def test_insert_keeps_the_pruning_within_its_source(spark, store, trace, payments, key):
    store.create_topic("paid", schema={"id": int, "name": str}).push({"id": -1, "name": ""})
    source = f"SELECT {key} AS id, u.name FROM payments p JOIN jjq.users u ON p.id = u.id WHERE u.name = 'Bob'"
    spark.sql(f"MERGE INTO jjq.paid t USING ({source}) s ON t.id = s.id {INSERT_ONLY}")
    assert trace.take() == {"20": 1}
    assert stored(store, "paid") == [(-1, ""), (20 if key == "p.cents" else 2, "Bob")]


def test_large_source_is_not_saved_for_a_table_that_spark_broadcasts(spark, store):
    result = spark.sql(
        "MERGE INTO jjq.users t USING (FROM range(2, 2000000)) s ON t.id = s.id WHEN MATCHED THEN DELETE"
    )
    assert "source of MERGE" not in plan(result)
    assert stored(store) == [ANN]
