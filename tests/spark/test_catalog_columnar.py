"""Columnar scans of the catalog equal its row scans. tests/compat/test_spark_versions.py repeats these."""

import contextlib
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException

import jjq
from pyspark_jjq import register_catalog
from tests.support.spark_types import NESTED, VALUES, draw

pytestmark = pytest.mark.spark

SETTING = "spark.jjq.columnarReads"


@pytest.fixture
def store(spark, tmp_path):
    with jjq.open(tmp_path / "store") as opened:
        register_catalog(spark, path=tmp_path / "store")
        yield opened


@contextlib.contextmanager
def setting(spark, name, value):
    spark.conf.set(name, value)
    try:
        yield
    finally:
        spark.conf.unset(name)


def run(spark, query):
    """Returns the rows as text, and whether the scan gave Spark columns."""
    frame = spark.sql(query)
    rows = sorted(map(repr, frame.collect()))
    return rows, "ColumnarToRow" in frame._jdf.queryExecution().executedPlan().toString()


def assert_same_as_rows(spark, query, columnar=True):
    with setting(spark, SETTING, False):
        expected, used = run(spark, query)
    assert expected
    assert not used
    assert run(spark, query) == (expected, columnar)


@pytest.mark.parametrize("codegen", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_every_type_equals_the_row_path(spark, store, codegen):
    rng, kinds = random.Random(1), [*VALUES, *NESTED, *map(pa.list_, VALUES)]
    table = pa.table({f"c{n}": pa.array([draw(kind, rng) for _ in range(100)], kind) for n, kind in enumerate(kinds)})
    store.create_topic("t", schema=table.schema).push_table(table)
    # Each task starts inside the stored batch, at a row that is not a multiple of 8.
    source = "jjq.t WITH ('maxRecordsPerPartition' = 50)"
    with setting(spark, "spark.sql.codegen.wholeStage", codegen):
        assert_same_as_rows(spark, f"SELECT *, _offset, _headers FROM {source}")
        assert_same_as_rows(spark, f"SELECT to_json(struct(*)) FROM {source} WHERE c0")


def test_other_types_use_rows_only_if_they_are_read(spark, store):
    columns = (
        "1 id, 'a' COLLATE UTF8_LCASE name, array(parse_json('[1]')) variants, INTERVAL '1 2:3:4' DAY TO SECOND span"
    )
    spark.sql(f"CREATE TABLE jjq.t AS SELECT {columns}")
    # Spark 4.0.0 collects no rows of any query that returns collated text.
    assert_same_as_rows(spark, "SELECT id, hex(name) COLLATE UTF8_BINARY FROM jjq.t WHERE name = 'A'")
    assert_same_as_rows(spark, "SELECT string(variants) FROM jjq.t", columnar=False)
    assert_same_as_rows(spark, "SELECT span FROM jjq.t", columnar=False)


@pytest.fixture
def large(store):
    """Each task reads many batches, which reuse one buffer."""
    numbers = pa.array(range(600_000))
    table = pa.table({"id": numbers, "text": numbers.cast(pa.string())})
    store.create_topic("large", schema=table.schema).push_table(table)


def test_values_that_spark_keeps_survive_later_batches(spark, large):
    kept = "min(text), first(text), min_by(array(text), id), sort_array(collect_set(if(id % 99991 = 0, text, null)))"
    assert_same_as_rows(spark, f"SELECT {kept} FROM jjq.large")
    assert_same_as_rows(spark, "SELECT text FROM jjq.large ORDER BY text LIMIT 5")


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_memory_of_rows_is_released_after_a_limit_a_failure_and_a_cancellation(spark, large, request):
    """Columns stay on the heap."""
    spark.conf.set(SETTING, False)
    request.addfinalizer(lambda: spark.conf.unset(SETTING))
    allocated = spark._jvm.org.apache.spark.sql.util.ArrowUtils.rootAllocator().getAllocatedMemory
    before = allocated()
    assert run(spark, "SELECT id FROM jjq.large LIMIT 1") == (["Row(id=0)"], False)
    wait_until(lambda: allocated() <= before)
    with pytest.raises(PySparkException, match="DIVIDE_BY_ZERO"):
        run(spark, "SELECT sum(1 / (id - 100000)) FROM jjq.large")
    wait_until(lambda: allocated() <= before)
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(run, spark, "SELECT count(sha1(repeat(text, 3000))) FROM jjq.large")
        wait_until(lambda: allocated() > before + 100_000)
        spark.sparkContext.cancelAllJobs()
        with pytest.raises(Py4JJavaError, match="cancel"):
            slow.result()
    wait_until(lambda: allocated() <= before)


def test_explain_shows_only_the_filters_that_the_scan_uses(spark, store):
    store.create_topic("t", schema={"id": int, "other": int}).push({"id": 9, "other": 1})
    explained = spark.sql("EXPLAIN SELECT * FROM jjq.t WHERE id > 7 AND id > other").first()[0]
    used = explained.partition("PushedFilters: [")[2].partition("]")[0].split(", ")
    assert sorted(used) == ["id > 7", "id IS NOT NULL", "other IS NOT NULL"]


def test_a_stream_continues_from_its_checkpoint_with_either_setting(spark, store, tmp_path):
    topic = store.create_topic("t", schema={"id": int, "name": str})
    for number, columnar in enumerate([False, True]):
        topic.push_many([{"id": number, "name": "a"}, {"id": number}])
        with setting(spark, SETTING, columnar):
            writer = spark.readStream.table("jjq.t").selectExpr("name", "_offset AS at", "id").writeStream
            query = writer.trigger(availableNow=True).toTable("jjq.copy", checkpointLocation=str(tmp_path / "c"))
            query.awaitTermination()
        assert ("ColumnarToRow" in query._jsq.explainInternal(False)) == columnar
    copied = store.topic("copy").read().read_all().to_pydict()
    assert copied == {"name": ["a", None] * 2, "at": [0, 1, 2, 3], "id": [0, 0, 1, 1]}
