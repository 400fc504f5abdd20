"""A stream without options reads the rows that a table has, and a copy loses no value of a new column."""

from contextlib import nullcontext

import pyarrow as pa
import pytest
from pyspark.errors import StreamingQueryException
from pyspark.sql import functions as f

import jjq
import pyspark_jjq
from pyspark_jjq.versions import SPARK
from tests.spark.programs.real_time_job import SETTINGS, writer_of
from tests.support.cluster import wait_until
from tests.support.spark_format import finish, session_of, stored

POINT = pa.struct({"x": pa.int64(), "y": pa.int64()})
OLD_ROW = {"id": 1, "at": {"x": 1, "y": 1}}
NEW_COLUMN = {"id": 2, "coupon": "TEA"}
NEW_FIELD = {"id": 2, "at": {"x": 2, "z": 2}}


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        opened.create_topic("t", schema={"id": int, "at": POINT}).push(OLD_ROW)
        yield opened


def open_session(spark, store, interface, **settings):
    session = session_of(spark, adapter=interface != "python", **settings)
    if interface == "catalog":
        pyspark_jjq.register_catalog(session, path=store.location)
    return session


def load(session, store, interface="format", **options):
    reader = session.readStream.options(**options)
    return reader.table("jjq.t") if interface == "catalog" else reader.format("jjq").load(store.location, topic="t")


def merge(store, row):
    store.topic("t").push_table(pa.Table.from_pylist([row]), merge_schema=True)


def stopping():
    return pytest.raises(StreamingQueryException, match=r"SchemaMismatch.*mergeSchema.*select")


def rows_of(store, name):
    return store.topic(name).read(metadata=[]).read_all().to_pylist()


def run(writer, checkpoint):
    writer.trigger(availableNow=True).option("checkpointLocation", str(checkpoint)).start().awaitTermination()


@pytest.mark.parametrize("interface", ["format", "catalog", "python"])
@pytest.mark.parametrize("new_row", [NEW_COLUMN, NEW_FIELD], ids=["column", "field"])
@pytest.mark.sampled(2)
def test_copy_stops_at_a_new_column_and_a_restart_with_merge_schema_delivers_it(
    spark, store, tmp_path, interface, new_row
):
    session = open_session(spark, store, interface)

    def start(**options):
        writer = load(session, store, interface).writeStream.options(checkpointLocation=str(tmp_path / "c"), **options)
        if interface == "catalog":
            return writer.toTable("jjq.out")
        return writer.format("jjq").start(store.location, topic="out")

    query = start()
    query.processAllAvailable()
    merge(store, new_row)
    with stopping():
        query.awaitTermination(60)
    assert rows_of(store, "out") == [OLD_ROW]
    query = start(mergeSchema=True)
    query.processAllAvailable()
    query.stop()
    assert rows_of(store, "out") == rows_of(store, "t")


@pytest.mark.parametrize("interface", ["format", "python"])
@pytest.mark.sampled(1)
def test_foreach_batch_gets_no_row_before_the_restart(spark, store, tmp_path, interface):
    session = open_session(spark, store, interface)
    rows = []

    def keep(frame, _):
        rows.extend(row.asDict(recursive=True) for row in frame.collect())

    stale_stream = load(session, store, interface)
    merge(store, NEW_COLUMN)
    with stopping():
        run(stale_stream.writeStream.foreachBatch(keep), tmp_path / "c")
    run(load(session, store, interface).writeStream.foreachBatch(keep), tmp_path / "c")
    assert rows == rows_of(store, "t")


@pytest.mark.parametrize(
    ("new_row", "select_old"),
    [
        (NEW_COLUMN, lambda rows: rows.select("id", "at")),
        (NEW_FIELD, lambda rows: rows.select("id", f.col("at").dropFields("z").alias("at"))),
    ],
    ids=["column", "field"],
)
@pytest.mark.sampled(1)
def test_query_with_state_continues_with_a_select_of_the_old_columns(spark, store, tmp_path, new_row, select_old):
    session = open_session(spark, store, "format")
    stale_stream = load(session, store).dropDuplicates()
    finish(stale_stream, store, tmp_path / "c")
    store.topic("t").push(OLD_ROW)
    merge(store, new_row)
    with stopping():
        finish(stale_stream, store, tmp_path / "c")
    finish(select_old(load(session, store)).dropDuplicates(), store, tmp_path / "c")
    assert stored(store, columns=["id"]) == [(1,), (2,)]


def through_cte(rows):
    rows.createOrReplaceTempView("arrivals")
    return rows.sparkSession.sql("WITH all_rows AS (SELECT * FROM arrivals) SELECT * FROM all_rows")


def joined(rows):
    return rows.join(rows.sparkSession.range(3), "id")


# Each query, and whether it stops at a new column and at a new field.
QUERIES = {
    "filter on the other column": (lambda rows: rows.where("at.x > 0").select("id"), False, False),
    "changed copy": (lambda rows: rows.where("id > 0").withColumn("id", f.col("id") + 1), True, True),
    "masked copy": (lambda rows: rows.withColumn("id", f.lit(0)), True, True),
    "only the struct": (lambda rows: rows.select("at"), False, True),
    "one field": (lambda rows: rows.select("id", "at.x"), False, False),
    "flattened": (lambda rows: rows.select("id", "at.*"), True, True),
    "as JSON": (lambda rows: rows.select(f.to_json(f.struct("*")).alias("value")), True, True),
    "aggregation": (lambda rows: rows.groupBy("id").agg(f.sum("at.x"), f.sum("at.y")), False, False),
    "latest row": (lambda rows: rows.groupBy("id").agg(f.max_by(f.struct("*"), "at.x")), True, True),
    "join": (joined, True, True),
    "join key left out": (lambda rows: joined(rows).select("at.x", "at.y"), False, True),
    "union": (lambda rows: rows.select("id", f.lit(None).alias("at")).union(rows), True, True),
    "explode": (lambda rows: rows.select(f.explode(f.array("id"))), False, False),
    "common table expression": (through_cte, True, True),
}


@pytest.mark.parametrize("name", QUERIES)
@pytest.mark.parametrize("new_row", [NEW_COLUMN, NEW_FIELD], ids=["column", "field"])
@pytest.mark.sampled(4)
def test_only_a_query_that_passes_on_all_columns_stops(spark, store, tmp_path, name, new_row):
    build, stops_at_column, stops_at_field = QUERIES[name]
    session = open_session(spark, store, "format", **{"spark.jjq.pruneStreams": "false"})
    writer = build(load(session, store)).writeStream.format("noop").outputMode("update")
    merge(store, new_row)
    must_stop = stops_at_column if new_row is NEW_COLUMN else stops_at_field
    with stopping() if must_stop else nullcontext():
        run(writer, tmp_path / "c")


@pytest.mark.parametrize(
    ("interface", "options", "columns"),
    [
        ("catalog", {}, ["id"]),
        ("catalog", {"failOnNewColumns": False}, ["*"]),
        ("python", {"failOnNewColumns": False}, ["*"]),
        ("python", {"columns": "id"}, ["*"]),
    ],
)
@pytest.mark.sampled(1)
def test_query_that_declines_new_columns_goes_on(spark, store, tmp_path, interface, options, columns):
    stale_stream = load(open_session(spark, store, interface), store, interface, **options).select(columns)
    merge(store, NEW_COLUMN)
    finish(stale_stream, store, tmp_path / "c")
    assert stored(store, columns=["id"]) == [(1,), (2,)]


@pytest.mark.skipif(SPARK < (4, 2), reason="real-time mode needs Spark 4.2")
def test_real_time_copy_stops_at_a_new_column_and_repeats_no_row(spark, store, tmp_path):
    session = open_session(spark, store, "format", **SETTINGS)

    def start(rows, topic):
        writer = writer_of(rows, tmp_path / topic).format("jjq").option("mergeSchema", True)
        return writer.start(store.location, topic=topic)

    def await_rows(query, topic, count):
        wait_until(lambda: query.awaitTermination(0.1) or store.topic(topic).count() >= count, 120)

    store.create_topic("out", schema=store.topic("t").schema)
    store.create_topic("ids", schema={"id": int})
    try:
        copy = start(load(session, store), "out")
        selection = start(load(session, store).select("id"), "ids")
        await_rows(copy, "out", 1)
        merge(store, NEW_COLUMN)
        with stopping():
            copy.awaitTermination(60)
        await_rows(selection, "ids", 2)
        await_rows(start(load(session, store), "out"), "out", 2)
    finally:
        for query in session.streams.active:
            query.stop()
    assert rows_of(store, "out") == rows_of(store, "t")
