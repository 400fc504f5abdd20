"""Saving a MERGE's source never changes its rows or makes it read more. It runs again only after an error."""

import random
import uuid
from collections import Counter

import pyarrow as pa
import pytest
from pyspark.errors import PySparkException, PythonException
from pyspark.sql import Observation
from pyspark.sql import functions as f

from pyspark_jjq.versions import SPARK
from tests.support.merges import (
    ADAPTIVE,
    CLAUSES,
    INSERT_ONLY,
    SCHEMA,
    SETTING,
    TRACED_SOURCES,
    UDF_CONDITIONS,
    Trace,
    outcome,
    random_merge,
    random_rows,
    run_merge,
    shuffled_bytes,
    with_setting,
)
from tests.support.spark_catalog import ANN, BOB, CY, UPSERT, plan, store, stored
from tests.support.spark_warnings import jjq_warnings

__all__ = ["jjq_warnings", "store"]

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


def measured_outcome(spark, store, trace, statement, name):
    """Return a statement's error and rows, the calls of its UDF, and the bytes that it has shuffled."""
    earlier_bytes = shuffled_bytes(spark)
    _, result = outcome(spark, store, statement, name)
    return result, trace.take(), shuffled_bytes(spark) - earlier_bytes


@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("shape", TRACED_SOURCES)
def test_generated_merge_gives_sparks_rows_at_no_greater_cost(spark, store, trace, shape, seed):
    generator = random.Random(f"{shape} {seed}")
    store.create_topic("old", schema=SCHEMA).push_table(distinct_rows(generator, 20))
    store.create_topic("source", schema=SCHEMA).push_table(distinct_rows(generator, 8))
    region_type = generator.choice(["STRING", "CHAR(5)"]) if SPARK >= (4, 1) else "STRING"  # 4.0 cannot merge CHAR
    key = ", key 'id'" if seed % 2 else ""
    for name in ("fast", "plain"):
        columns = f"id INT, region {region_type}, day DATE, total BIGINT"
        spark.sql(f"CREATE TABLE jjq.{name} ({columns}) TBLPROPERTIES (partitions 2{key})")
        spark.sql(f"INSERT INTO jjq.{name} SELECT * FROM jjq.old")
    source = TRACED_SOURCES[shape]
    statements = [f"MERGE INTO {{}} t USING ({source.format('jjq.source')}) s ON t.id = s.id {INSERT_ONLY}"]
    has_error = "error" in shape
    if not has_error:  # with other clauses, Spark's own plan may fail on a value that the rule never needs
        statements.append(random_merge(generator, ["id"], "jjq.source", [source], CLAUSES[:4]))
        udf_terms = [generator.choice(UDF_CONDITIONS)]
        statements.append(random_merge(generator, ["id"], "jjq.source", [source], CLAUSES[:4], udf_terms))
    with with_setting(spark, ADAPTIVE, seed >= 2):
        for statement in statements:
            fast_result, fast_calls, fast_bytes = measured_outcome(spark, store, trace, statement, "fast")
            with with_setting(spark, SETTING, False):
                plain_result, plain_calls, plain_bytes = measured_outcome(spark, store, trace, statement, "plain")
            assert fast_result == plain_result, statement
            if not has_error:
                assert Counter() < fast_calls <= plain_calls, statement
            assert fast_bytes <= 2 * plain_bytes + 4096, statement  # other joins shuffle a few more of these small rows


@pytest.mark.skipif(SPARK < (4, 1), reason="Spark 4.0 cannot merge into a table with a CHAR column")
def test_udf_of_a_char_column_in_on_decides_the_match(spark, store, trace):
    spark.sql("CREATE TABLE jjq.t (id BIGINT, country CHAR(2))")
    spark.sql("INSERT INTO jjq.t VALUES (0, 'D'), (1, 'US'), (2, 'F'), (3, 'US')")
    condition = "t.id = s.id AND is_short(t.country)"
    statement = f"MERGE INTO jjq.t t USING (FROM range(4)) s ON {condition} WHEN MATCHED THEN DELETE"
    assert run_merge(spark, statement) == "filter"
    assert stored(store, "t") == [(1, "US"), (3, "US")]


@either_clause
def test_union_of_structs_with_different_field_names(spark, store, trace, clauses):
    spark.sql("CREATE TABLE jjq.t (id BIGINT, pair STRUCT<a: BIGINT>)")
    spark.sql("INSERT INTO jjq.t VALUES (-1, NULL)")
    source = (
        "SELECT traced(id) AS id, named_struct('a', id * 10) AS pair FROM range(2) "
        "UNION ALL SELECT id, named_struct('b', id * 20) FROM range(2, 3)"
    )
    spark.sql(f"MERGE INTO jjq.t t USING ({source}) s ON t.id = s.id {clauses}")
    assert stored(store, "t") == [(-1, None), (0, {"a": 0}), (1, {"a": 10}), (2, {"a": 40})]


def test_wide_inputs_of_a_column_are_not_shuffled(spark, store, trace, tmp_path):
    body = "concat_ws('', transform(sequence(1, 80), n -> sha2(concat(id, '-', n), 512))) AS body"
    spark.range(200).selectExpr("id", body).write.parquet(str(tmp_path / "documents"))
    source = f"SELECT traced(id) AS id, string(length(body)) AS name FROM parquet.`{tmp_path}/documents`"
    earlier_bytes = shuffled_bytes(spark)
    with with_setting(spark, "spark.sql.autoBroadcastJoinThreshold", -1):
        spark.sql(f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id {UPSERT}")
    assert 0 < shuffled_bytes(spark) - earlier_bytes < 50_000  # the documents have 2 MB
    assert stored(store) == [(number, "10240") for number in range(200)]


@pytest.mark.sampled(2)
@either_clause
@pytest.mark.parametrize(
    "condition", ["traced(a.id) > 0", "a.id > (SELECT min(id) FROM range(9))"], ids=["udf", "subquery"]
)
def test_filter_of_the_source_still_reaches_the_other_side_of_its_join(spark, store, trace, clauses, condition):
    tables = "range(9) a JOIN (SELECT id, md5(string(id)) AS name FROM range(5000)) b ON a.id = b.id"
    source = f"SELECT a.id, left(b.name, 1) AS name FROM {tables} WHERE a.id = 4 AND {condition}"
    earlier_bytes = shuffled_bytes(spark)
    with with_setting(spark, "spark.sql.autoBroadcastJoinThreshold", -1):
        spark.sql(f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id {clauses}")
    assert shuffled_bytes(spark) - earlier_bytes < 20_000  # all names have 160 KB
    assert stored(store) == [ANN, BOB, CY, (4, "a")]


@pytest.mark.sampled(2)
@either_clause
@pytest.mark.parametrize("bound", ["9", "(SELECT max(id) FROM range(9))"], ids=["one subquery", "merged subqueries"])
def test_source_keeps_its_filters_beside_a_nested_field_in_on(spark, store, clauses, bound):
    spark.sql("CREATE TABLE jjq.t (id BIGINT, meta STRUCT<version: BIGINT, name: STRING>)")
    spark.sql("INSERT INTO jjq.t VALUES (3, (0, 'old')), (4, (9, 'old'))")
    tables = "range(9) a JOIN (SELECT id, md5(string(id)) AS name FROM range(5000)) b ON a.id = b.id"
    condition = f"a.id BETWEEN 3 AND 4 AND a.id > (SELECT min(id) FROM range(9)) AND a.id < {bound}"
    source = f"SELECT a.id, struct(a.id AS version, left(b.name, 1) AS name) AS meta FROM {tables} WHERE {condition}"
    statement = f"MERGE INTO jjq.t t USING ({source}) s ON t.id = s.id AND t.meta.version < s.meta.version {clauses}"
    earlier_bytes = shuffled_bytes(spark)
    with with_setting(spark, "spark.sql.autoBroadcastJoinThreshold", -1):
        assert run_merge(spark, statement) == "filter"
    assert shuffled_bytes(spark) - earlier_bytes < 20_000
    rows = spark.sql("SELECT id, meta.name FROM jjq.t").collect()
    assert sorted(rows) == [(3, "e" if clauses == UPSERT else "old"), (4, "a"), (4, "old")]


def test_edits_of_a_table_without_a_key_stay_in_order_if_the_statement_is_optimised_again(spark, store, trace):
    table = store.create_topic("t", schema={"id": int, "name": str}, partitions=2)
    for partition in range(2):
        table.push_many([{"id": number, "name": "old"} for number in range(partition, 100, 2)], partition=partition)
    source = "SELECT * FROM (SELECT /*+ REPARTITION(4) */ id, 'new' AS name FROM range(50, 100)) WHERE traced(id) > 0"
    result = spark.sql(
        f"MERGE INTO jjq.t t USING ({source}) s ON t.id = s.id WHEN MATCHED THEN UPDATE SET name = s.name"
    )
    assert "Sort [_partition" in plan(result)
    assert stored(store, "t") == [(number, "old" if number < 50 else "new") for number in range(100)]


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


@pytest.mark.sampled(1)
@either_clause
def test_udf_that_on_applies_to_the_source_gets_no_key_of_the_target(spark, store, trace, clauses):
    source = "SELECT id, 'new' AS name FROM range(2, 4)"
    spark.sql(f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id AND traced(s.id) > 2 {clauses}")
    assert trace.take() == {"2": 1, "3": 1}
    assert stored(store, "log") == [ANN, BOB, (2, "new"), (3, "new") if clauses == UPSERT else CY]


@pytest.mark.sampled(1)
@either_clause
def test_udf_that_on_applies_to_a_constant_of_the_source_still_decides_the_match(spark, store, trace, clauses):
    source = "SELECT id, 'new' AS name, 0 AS flag FROM range(3, 4)"
    spark.sql(f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id AND traced(s.flag) > 0 {clauses}")
    assert stored(store, "log") == [ANN, BOB, CY, (3, "new")]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("limit", ["(SELECT max(id) FROM range(3))", "traced(2)"])
@pytest.mark.parametrize("grouping", ["", "GROUP BY id"])
def test_constant_column_of_the_source_still_filters_the_target(spark, store, trace, limit, grouping):
    source = f"SELECT id, 'new' AS name, {limit} AS last_id FROM range(2, 4) {grouping}"
    spark.sql(f"MERGE INTO jjq.log t USING ({source}) s ON t.id = s.id AND t.id <= s.last_id {INSERT_ONLY}")
    assert stored(store, "log") == [ANN, BOB, CY, (3, "new")]


@pytest.mark.sampled(1)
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


def test_udf_gets_no_null_key_that_an_inferred_filter_drops(spark, store):
    spark.udf.register("is_positive", lambda number: number > 0, "boolean")  # it fails for a null
    store.create_topic("ids", schema={"id": int}).push_many([{"id": None}, {"id": 1}])
    source = "SELECT id FROM jjq.ids WHERE is_positive(id)"
    statement = f"MERGE INTO jjq.users t USING ({source}) s ON t.id = s.id WHEN MATCHED THEN DELETE"
    assert run_merge(spark, statement) == "filter"
    assert stored(store) == [BOB, CY]


def insert_with_skipped_error(spark, name="'new'", source="range(3, 5)"):
    """Insert the ID 4. The table has the ID 3, so Spark's own plan never needs that row's failing value."""
    rows = f"SELECT id, IF(id < 4, raise_error('known'), {name}) AS name FROM {source}"
    return run_merge(spark, f"MERGE INTO jjq.users t USING ({rows}) s ON t.id = s.id {INSERT_ONLY}")


def test_source_with_a_udf_runs_again_after_an_error_with_a_warning(spark, store, trace, jjq_warnings):
    assert insert_with_skipped_error(spark, "string(traced(id + int(rand())))") == "full scan"
    assert stored(store) == [ANN, BOB, CY, (4, "4")]
    assert len(jjq_warnings()) == 1


def test_source_without_users_functions_runs_again_quietly(spark, store, jjq_warnings):
    assert insert_with_skipped_error(spark, source="(SELECT id FROM range(3, 5) WHERE uuid() <> '')") == "full scan"
    assert stored(store) == [ANN, BOB, CY, (4, "new")]
    assert not jjq_warnings()


def test_source_with_an_rdd_runs_again_after_an_error_with_a_warning(spark, store, jjq_warnings):
    spark.createDataFrame(spark.sparkContext.parallelize([(3,), (4,)]), "id long").createOrReplaceTempView("ids")
    assert insert_with_skipped_error(spark, source="ids") == "full scan"
    assert stored(store) == [ANN, BOB, CY, (4, "new")]
    assert len(jjq_warnings()) == 1


def test_source_with_a_nondeterministic_udf_fails_after_an_error(spark, store, tmp_path):
    def claim(number):
        (tmp_path / f"claimed-{number}").mkdir()  # fails the second time
        return "new"

    spark.udf.register("claim", f.udf(claim).asNondeterministic())
    with pytest.raises(PySparkException) as raised:
        insert_with_skipped_error(spark, "claim(id)")
    assert raised.value.getCondition() == "USER_RAISED_EXCEPTION"
    assert stored(store) == [ANN, BOB, CY]


@pytest.mark.parametrize("is_deterministic", [True, False])
def test_udf_of_a_stream_decides_whether_its_merge_runs_again(spark, store, tmp_path, jjq_warnings, is_deterministic):
    def merge(rows, _):
        rows.createOrReplaceTempView("changes")
        insert_with_skipped_error(rows.sparkSession, "name", "changes")

    next_id = f.udf(lambda number: number + 1, "long")
    if not is_deterministic:
        next_id = next_id.asNondeterministic()
    stream = spark.readStream.table("jjq.log").select(next_id("id").alias("id"), "name").writeStream
    query = stream.foreachBatch(merge).trigger(availableNow=True).start(checkpointLocation=str(tmp_path / "checkpoint"))
    if is_deterministic:
        query.awaitTermination()
        assert stored(store) == [ANN, BOB, CY, (4, "Cy")]
        assert len(jjq_warnings()) == 1
    else:
        with pytest.raises(PySparkException, match="USER_RAISED_EXCEPTION"):
            query.awaitTermination()
        assert stored(store) == [ANN, BOB, CY]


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


@pytest.mark.sampled(2)
@pytest.mark.parametrize("key", ["p.cents", "u.id"])
@pytest.mark.parametrize("condition", ["true", "u.id < (SELECT max(id) FROM jjq.log)"], ids=["plain", "subquery"])
def test_insert_keeps_the_pruning_within_its_source(spark, store, trace, payments, key, condition):
    store.create_topic("paid", schema={"id": int, "name": str}).push({"id": -1, "name": ""})
    source = f"SELECT {key} AS id, u.name FROM payments p JOIN jjq.users u ON p.id = u.id WHERE u.name = 'Bob'"
    spark.sql(f"MERGE INTO jjq.paid t USING ({source} AND {condition}) s ON t.id = s.id {INSERT_ONLY}")
    assert trace.take() == {"20": 1}
    assert stored(store, "paid") == [(-1, ""), (20 if key == "p.cents" else 2, "Bob")]


def test_large_source_is_not_saved_for_a_table_that_spark_broadcasts(spark, store):
    result = spark.sql(
        "MERGE INTO jjq.users t USING (FROM range(2, 2000000)) s ON t.id = s.id WHEN MATCHED THEN DELETE"
    )
    assert "source of MERGE" not in plan(result)
    assert stored(store) == [ANN]
