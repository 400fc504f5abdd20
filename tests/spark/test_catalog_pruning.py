"""The catalog reads only the fields and rows that a query needs, and gives the same results as Spark's own table."""

from datetime import date, timedelta

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq import register_catalog
from pyspark_jjq.versions import SPARK
from tests.support.spark_catalog import plan, rows

pytestmark = pytest.mark.spark

COUNT = 200


def event(n):
    place = None if n % 5 == 0 else {"City": f"c{n % 3}", "zip": n}
    context = None if n % 7 == 0 else {"url": str(n), "place": place, "items": [{"a": n, "b": -n}]}
    return {"id": n, "the.day": None if n == 77 else date(2026, 1, 1) + timedelta(n // 10), "context": context}


@pytest.fixture(scope="module", autouse=True)
def tables(spark, tmp_path_factory):
    table, path = pa.Table.from_pylist([event(n) for n in range(COUNT)]), tmp_path_factory.mktemp("pruning")
    with jjq.open(path, maintenance=False) as store:
        topic = store.create_topic("events", schema=table.schema)
        for at in range(0, COUNT, 20):
            topic.push_table(table[at : at + 20], writer_id="w", batch_id=at)
        store.create_topic("keyed", schema=table.schema, key="id").push_table(table)
        days = pa.table({"day": table["the.day"].unique(), "week": [n // 7 for n in range(21)]})
        store.create_topic("days", schema=days.schema).push_table(days)
    register_catalog(spark, "pruning", path=path)
    spark.createDataFrame(table).createOrReplaceTempView("unpruned")


def checked(spark, query):
    """Run a query, and return the first scan in its plan."""
    frame = spark.sql(query.format(t="pruning.events"))
    assert sorted(map(tuple, frame.collect()), key=repr) == rows(spark, query.format(t="unpruned"))
    node = frame._jdf.queryExecution().executedPlan()
    while not (name := node.nodeName()).startswith("BatchScan"):
        if name == "AdaptiveSparkPlan":
            node = node.executedPlan()
        else:
            node = node.plan() if name.endswith("QueryStage") else node.children().head()
    return node


@pytest.mark.parametrize(
    ("query", "fields"),
    [
        ("SELECT context.PLACE.city FROM {t}", "place:struct<City:string>"),
        ("SELECT context.url FROM {t} WHERE context.place.zip > 150", "url:string,place:struct<zip:bigint>"),
        ("SELECT context.items.b FROM {t} WHERE context IS NOT NULL", "items:array<struct<a:bigint,b:bigint>>"),
        ("SELECT context.place.zip FROM {t} WHERE context.place IS NULL", "place:struct<zip:bigint>"),
    ],
)
def test_a_struct_has_only_the_fields_in_use(spark, query, fields):
    assert checked(spark, query).schema().catalogString() == f"struct<context:struct<{fields}>>"


@pytest.mark.skipif(SPARK < (4, 3), reason="earlier versions refuse the option")
def test_the_option_where_can_test_a_field_that_is_not_selected(spark):
    frame = spark.read.option("WHERE", "context.place.zip = 8").table("pruning.events")
    assert frame.select("context.url").collect() == [("8",)]


def test_a_stream_of_one_field_has_its_values(spark, tmp_path):
    writer = spark.readStream.table("pruning.events").where("id = 8").select("context.place.zip").writeStream
    writer.trigger(availableNow=True).start(
        format="memory", queryName="zips", checkpointLocation=str(tmp_path)
    ).awaitTermination()
    assert rows(spark, "SELECT * FROM zips") == [(8,)]


WEEK = "SELECT /*+ BROADCAST(d) */ id FROM {t} JOIN pruning.days d ON `the.day` = day WHERE week = "


@pytest.mark.sampled(6)
@pytest.mark.parametrize(
    ("query", "scanned"),
    [
        ("SELECT min(id), max(`the.day`) FROM {t}", 11),
        ("SELECT max(context.place.zip) FROM {t}", 1),
        ("SELECT min(id), count(*) FROM {t}", COUNT),
        ("SELECT min(id), max(id) FILTER (WHERE id < 50) FROM {t}", COUNT),
        ("SELECT max(id) FROM (SELECT -id AS id FROM {t})", COUNT),
        ("SELECT max(id) FROM {t} GROUP BY `the.day`", COUNT),
        ("SELECT * FROM {t} ORDER BY id DESC LIMIT 3 OFFSET 2", 5),
        ("SELECT id FROM {t} ORDER BY `the.day`, id DESC LIMIT 3", 11),
        ("SELECT id FROM {t} WHERE id % 50 = 0 ORDER BY id DESC LIMIT 2", COUNT),
        ("SELECT id, (SELECT min(id) FROM {t}), (SELECT max(id) FROM {t}), (SELECT sum(id) FROM {t}) FROM {t}", COUNT),
        (f"{WEEK} 0 UNION ALL {WEEK} 1", 70),
    ],
)
def test_extremes_limits_and_joins_scan_only_their_rows(spark, query, scanned):
    assert checked(spark, query).metrics().apply("numOutputRows").value() == scanned


def test_an_update_by_a_nested_field_keeps_the_other_fields_and_reads_once(spark):
    update = spark.sql("UPDATE pruning.keyed SET context.url = 'new' WHERE context.place.zip = 8")
    assert "dynamicpruning" not in plan(update)
    (found,) = spark.sql("SELECT context FROM pruning.keyed WHERE id = 8").first()
    assert found.asDict(recursive=True) == event(8)["context"] | {"url": "new"}
