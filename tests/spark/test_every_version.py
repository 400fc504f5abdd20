"""Types, `where` and streams on a real Spark. tests/compat/test_spark_versions.py repeats these on older versions."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyspark.errors import AnalysisException, StreamingQueryException
from pyspark.ml.functions import array_to_vector
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as f

from pyspark_jjq import register_catalog
from pyspark_jjq.testing import Topics, topics
from pyspark_jjq.versions import SPARK
from tests.support import predicates
from tests.support.table_calls import use_every_call

pytestmark = pytest.mark.spark


@pytest.fixture
def t(spark: SparkSession, tmp_path: Path) -> Iterator[Topics]:
    with topics(spark, tmp_path) as opened:
        yield opened


def write(t: Topics, frame: DataFrame, **options: Any) -> None:
    frame.write.format("jjq").mode("append").save(t.path, topic="t", **options)


def test_a_topic_keeps_what_parquet_keeps(
    spark: SparkSession, t: Topics, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    values = [
        "'Ab' COLLATE UTF8_LCASE",
        "map('k', array(named_struct('s', 'Ab' COLLATE UNICODE_CI)))",
        "parse_json('{\"a\": [1, null]}')",
        "array(parse_json('1'), NULL)",
        "TIMESTAMP_NTZ '2024-03-31 02:30:00'",
        "TIMESTAMP '2024-03-31 02:30:00Z'",
        "INTERVAL '1 02' DAY TO HOUR",
        "vector",
    ]
    if SPARK >= (4, 1):
        spark.conf.set("spark.sql.timeType.enabled", True)
        request.addfinalizer(lambda: spark.conf.unset("spark.sql.timeType.enabled"))
        values += ["TIME '10:11:12.123456'", "CAST('10:11:12.123' AS TIME(3))"]
    if SPARK >= (4, 2):
        values += ["st_geomfromwkb(X'0101000000000000000000F03F0000000000000040')"]
    frame = spark.range(2, numPartitions=1).withColumn("vector", array_to_vector(f.array(f.lit(1.5))))
    frame = frame.selectExpr("id", *(f"IF(id = 0, {each}, NULL) AS _c{n}" for n, each in enumerate(values)))
    frame = frame.withMetadata("id", {"comment": "the row number"})
    frame.write.parquet(str(tmp_path / "parquet"))
    write(t, frame)
    ours, theirs = t.frame("t"), spark.read.parquet(str(tmp_path / "parquet"))
    assert ours.schema == theirs.schema
    assert repr(ours.collect()) == repr(theirs.collect())
    assert ours.selectExpr("_c0 = 'aB'").collect() == [(True,), (None,)]


def test_nested_columns_can_be_null_or_empty_in_every_row(spark: SparkSession, t: Topics) -> None:
    kinds = ["ARRAY<MAP<STRING, INT>>", "ARRAY<ARRAY<ARRAY<STRING>>>", "ARRAY<STRUCT<a: ARRAY<STRING>>>"]
    columns = [f"CAST(if(id = 0, NULL, array()) AS {kind}) c{number}" for number, kind in enumerate(kinds)]
    box = "if(id = 0, NULL, named_struct('n', id, 'm', map('k', CAST(array() AS ARRAY<MAP<INT, INT>>)))) box"
    write(t, spark.range(2).coalesce(1).selectExpr(*columns, box))
    stored_rows = [tuple(row.values()) for row in t.store.topic("t").read().read_all().to_pylist()]
    assert stored_rows == [(None, None, None, None), ([], [], [], {"n": 1, "m": [("k", [])]})]


def test_appends_match_by_name_and_merge(spark: SparkSession, t: Topics) -> None:
    t.push("t", [{"n": 1}], schema="n int, ratio double, note string, place struct<lat: int, lon: int>")
    added = spark.sql("SELECT 5000000000 N, 2 ratio, NULL note, named_struct('lon', 13, 'up', 3, 'lat', 52) place")
    write(t, added, mergeSchema=True)
    assert t.frame("t").collect() == [(1, None, None, None), (5_000_000_000, 2.0, None, (52, 13, 3))]


@pytest.mark.exhaustive
def test_where_agrees_with_spark(t: Topics) -> None:
    predicates.create_topic(t.store)
    numbers = ["-128.5", "0.1", "0.1F", "-0.0D", "'0'", "16777217", "9007199254740993", "double('NaN')"]
    combined = itertools.product(["tiny", "big", "f", "d", "price"], ["=", "<", ">"], numbers)
    texts = [*predicates.SELECTED, *map(" ".join, combined), "`the text` = 'it''s'", "f = '0.1'", "price = '0.101'"]
    results = t.frame("t").selectExpr(*texts).collect()
    expected = {text: [n for n, row in enumerate(results) if row[index]] for index, text in enumerate(texts)}
    assert {text: predicates.selected(t.store, text) for text in texts} == expected


def test_a_filtered_stream_is_exactly_once_and_reports_loss(t: Topics) -> None:
    t.push("t", [{"n": 1}, {"n": 2}], schema="n long")
    source, topic = t.stream("t", where="n != 1"), t.store.topic("t")
    t.run(source, into="copy")
    t.repeat_last_batch("copy")
    checkpoint = str(Path(t.path).with_name("checkpoints") / "copy")
    query = source.writeStream.format("jjq").start(t.path, topic="copy", checkpointLocation=checkpoint)
    try:
        query.processAllAvailable()
        topic.push({"n": 3})
        query.processAllAvailable()
    finally:
        query.stop()
    topic.push({"n": 4})
    t.run(source, into="copy")
    assert t.store.topic("copy").read().read_all()["n"].to_pylist() == [2, 3, 4]
    topic.push({"n": 5})
    topic.empty()
    with pytest.raises(StreamingQueryException, match="DataLoss"):
        t.run(source, into="copy")


@pytest.fixture
def table(spark: SparkSession, t: Topics) -> Iterator[str]:
    t.push("t", [{"n": 1}, {"n": 2}], schema="n int")
    spark.sql(f"CREATE TABLE source USING jjq OPTIONS (path '{t.path}', topic 't', startingOffsets 'earliest')")
    yield "source"
    for name in ("source", "derived"):
        spark.sql(f"DROP TABLE IF EXISTS {name}")


@pytest.mark.parametrize("how", ["saveAsTable", "toTable"])
def test_a_derived_table_never_returns_the_rows_of_its_source(
    spark: SparkSession, t: Topics, table: str, tmp_path: Path, how: str
) -> None:
    options = {"path": t.path, "topic": "copy"}
    if how == "saveAsTable":
        spark.table(table).where("n = 2").write.format("jjq").mode("append").saveAsTable("derived", **options)
    else:
        writer = spark.readStream.table(table).where("n = 2").writeStream.format("jjq").trigger(availableNow=True)
        writer.toTable("derived", checkpointLocation=str(tmp_path / "checkpoint"), **options).awaitTermination()
    assert t.store.topic("copy").read().read_all()["n"].to_pylist() == [2]
    with pytest.raises(AnalysisException, match="InvalidArgument"):
        spark.table("derived").collect()


def test_a_table_follows_a_widened_topic(spark: SparkSession, t: Topics, table: str) -> None:
    t.store.topic("t").push_table(pa.table({"n": [3]}), merge_schema=True)
    assert spark.table(table).collect() == [(1,), (2,), (3,)]
    t.store.topic("t").push({"n": 2**40})
    spark.sql(f"ALTER TABLE {table} ALTER COLUMN `n` TYPE bigint")
    assert spark.table(table).collect() == [(1,), (2,), (3,), (2**40,)]


@pytest.mark.exhaustive
def test_every_call_of_the_table_class(spark: SparkSession, tmp_path: Path) -> None:
    register_catalog(spark, path=tmp_path / "tables")
    use_every_call(spark)


def test_a_python_udf_takes_the_columns_of_a_scan(spark: SparkSession, t: Topics) -> None:
    write(t, spark.range(3, numPartitions=1))
    next_id = f.udf(lambda number: number + 1, "long")
    assert sorted(row[0] for row in t.frame("t").select(next_id("id")).collect()) == [1, 2, 3]
