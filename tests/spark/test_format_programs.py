"""A program has the same results with and without the adapter, whatever happens to its topic between its actions."""

import functools
import operator
import random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark import TaskContext
from pyspark.sql import functions as f

import jjq
import pyspark_jjq
from jjq.engine.maintenance.run import Maintenance
from pyspark_jjq.versions import SPARK
from tests.support.brokers import serving
from tests.support.spark_format import finish, read, session_of, stored, stream

pytestmark = pytest.mark.spark

FILTERS = ["true", "n >= 150", "n < 40 OR n > 170", "id IN (2, 3, 5, 7, 11, 13)"]
BY_TASK = [
    lambda frame: frame.sample(fraction=0.5, seed=1),
    lambda frame: frame.randomSplit([0.7, 0.3], seed=2)[1],
    lambda frame: frame.withColumn("x", f.rand(3)),
    lambda frame: frame.withColumn("x", f.monotonically_increasing_id()),
    lambda frame: frame.withColumn("x", f.spark_partition_id()),
    lambda frame: frame.limit(25),
]
ACTIONS = [
    lambda frame: frame.collect(),
    lambda frame: frame.select("n").collect(),
    lambda frame: frame.where("n > 160").select("x", "id").collect(),
    lambda frame: frame.orderBy(f.desc("n")).take(3),
    lambda frame: frame.agg(f.max("n")).first(),
    lambda frame: frame.count(),
]


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


def push(store, commits, key=None, padding=0):
    schema = {"id": int, "n": int, "x": int, "padding": str}
    topic = store.create_topic("t", schema=schema, partitions=2, key=key, sync="none", exist_ok=True)
    for _ in range(commits):
        start = sum(at.end for at in topic.offsets())
        rows = [{"id": n * 7 % 90, "n": n, "x": -n, "padding": "x" * padding} for n in range(start, start + 10)]
        topic.push_table(
            pa.Table.from_pylist(rows), partition=None if key else start % 3 % 2, writer_id="w", batch_id=start
        )


@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", [None, "id"])
@pytest.mark.parametrize("padding", [0, 30_000], ids=["small", "large"])
def test_generated_programs(spark, store, key, padding):
    def results(frame):
        return (ACTIONS[action](BY_TASK[step](frame.where(condition))) for condition, step, action in program)

    draw = random.Random(f"{key} {padding}")
    actions = draw.sample(range(len(ACTIONS)), len(BY_TASK))
    program = [(draw.choice(FILTERS), step, action) for step, action in enumerate(actions)]
    push(store, 20, key, padding)
    sessions = [session_of(spark, adapter) for adapter in (False, True)]
    # Spark's workers also maintain the store, which must not change between the two first uses.
    with Maintenance(store.context):
        loaded = [read(own, store, latestByKey=bool(key), minPartitions=3).drop("padding") for own in sessions]
        assert loaded[0].count() == loaded[1].count()
        expected = results(loaded[0])
        if SPARK < (4, 1):  # the plain source of Spark 4.0 plans each query anew
            expected = list(expected)
    for query, plain, adapted in zip(program, expected, results(loaded[1]), strict=True):
        assert adapted == plain, query
        push(store, 1, key)
        store.maintain(grace_us=0)


def test_a_table_of_the_catalog_keeps_its_random_values(spark, store):
    push(store, 80)
    pyspark_jjq.register_catalog(own := session_of(spark, True), path=store.location)
    numbered = own.table("jjq.t").withColumn("x", f.rand(1))
    sample = own.table("jjq.t").where("n > 100").sample(fraction=0.5, seed=1)
    rows, sampled = numbered.collect(), [(row.n,) for row in sample.collect()]
    store.maintain(grace_us=0)
    assert numbered.orderBy(f.desc("n")).take(2) == sorted(rows, key=lambda row: -row.n)[:2]
    assert sample.select("n").collect() == sampled


def test_a_filter_with_a_random_condition_selects_the_same_rows_each_time(spark, store):
    push(store, 5)
    frame = read(session_of(spark, True), store).where((f.rand(1) < 0.5) & (f.col("n") > 10))
    assert [(row.n,) for row in frame.collect()] == frame.select("n").collect()


def test_only_an_action_fixes_the_rows(spark, store):
    push(store, 1)
    frame = read(session_of(spark, True), store)
    total, cached = frame.groupBy().count().cache(), frame.where("n > 4").cache()
    frame.join(frame, "n").explain()
    push(store, 1)
    assert cached.count() == 15
    push(store, 1)
    assert (total.first()[0], frame.count()) == (20, 20)
    spark.catalog.clearCache()


def test_long_and_deep_filters(spark, store):
    push(store, 2)
    own, terms = session_of(spark, True), [f.col("n") == 2 * n for n in range(300)]
    deep = functools.reduce(lambda rest, n: (rest & (f.col("x") != n)) | terms[n], range(1, 120), terms[0])
    for condition in (functools.reduce(operator.or_, terms), deep):
        assert sorted(row.n for row in read(own, store).where(condition).collect()) == list(range(0, 20, 2))


def test_a_job_takes_a_url_as_its_path_and_a_progress_report_as_its_start(spark, store, tmp_path):
    push(store, 1)
    own = session_of(spark, True)
    reported = finish(stream(own, store, topic="t"), store, tmp_path / "first").lastProgress["sources"][0]["endOffset"]
    push(store, 1)
    with serving(store.path, "--no-http") as broker:
        rest = own.readStream.format("jjq").load(broker.flight, topic="t", startingOffsets=reported)
        writer = rest.writeStream.format("jjq").trigger(availableNow=True).option("keyColumn", None)
        writer.start(broker.flight, topic="out", checkpointLocation=str(tmp_path / "second")).awaitTermination()
        assert own.read.format("jjq").load(broker.flight, topic="t", endingOffsets=reported).count() == 10
    assert stored(store, columns=["n"]) == [(n,) for n in range(20)]


def test_checkpoints_udfs_and_writes_get_the_tasks_of_the_first_use(spark, store, tmp_path):
    push(store, 6, padding=100_000)
    frame = read(session_of(spark, True), store, metadata="_partition", minPartitions=2).drop("padding")
    last = frame.where("_partition = 1 AND n >= 40").select("n")
    expected = last.select("n", f.spark_partition_id()).collect()
    [task] = {task for _, task in expected}
    assert task > 0
    store.create_topic("out", schema={"n": int}, partitions=task + 1)
    last.write.format("jjq").mode("append").save(store.location, topic="out")
    written = store.topic("out").read(metadata=["_partition"]).read_all().to_pylist()
    last.write.parquet(str(tmp_path / "files"))
    files = sorted((tmp_path / "files").glob("part-*"))
    assert last.collect()  # the RDD and the checkpoint reuse its plan
    found = {
        "files": [(n, int(file.name[5:10])) for file in files for n in pq.read_table(file)["n"].to_pylist()],
        "rdd": last.rdd.mapPartitionsWithIndex(lambda index, rows: ((row.n, index) for row in rows)).collect(),
        "write": [(row["n"], row["_partition"]) for row in written],
        "checkpoint": last.localCheckpoint().select("n", f.spark_partition_id()).collect(),
        "udf": last.select("n", f.udf(lambda _: TaskContext.get().partitionId(), "int")("n")).collect(),
    }
    assert found == dict.fromkeys(found, expected)


def test_a_read_ignores_an_option_of_none(spark, store):
    push(store, 1)
    reader = session_of(spark, True).read.format("jjq").option("where", None)
    assert reader.load(store.location, topic="t").count() == 10
