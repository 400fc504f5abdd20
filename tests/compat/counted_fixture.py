"""Fills a store with tables whose versions have the counts of their statements. Only the recorder runs `fill`."""

import json
from pathlib import Path

lazy from pyspark.sql import SparkSession

from tests.compat.spark_process import call_in_new_spark, with_catalog
lazy from pyspark_jjq import Table

TABLES = ("plain", "keyed")


def fill(location: str, directory: Path) -> None:
    """`plain` and `keyed` had the same insert, merge, update, delete, and merge that only inserts.

    A stream then copied `plain` to `streamed`. `history.json` has the three histories as the release showed them.
    """
    histories = call_in_new_spark(f"{__name__}:write_tables", location, f"{directory}/checkpoint")
    (directory / "history.json").write_text(json.dumps(histories), encoding="utf-8")


def write_tables(spark: SparkSession, location: str, checkpoint: str) -> dict[str, list]:
    spark = with_catalog(spark, location)
    spark.sql("CREATE TABLE jjq.plain (id BIGINT, units BIGINT)")
    spark.sql("CREATE TABLE jjq.keyed (id BIGINT PRIMARY KEY, units BIGINT)")
    for name in TABLES:
        spark.sql(f"INSERT INTO jjq.{name} SELECT id, 0 FROM range(6)")
        table = Table.forName(spark, f"jjq.{name}")
        merge = table.alias("t").merge(spark.sql("SELECT id, 1L AS units FROM range(3, 9)").alias("s"), "t.id = s.id")
        merge.whenMatchedDelete("s.id = 3").whenMatchedUpdateAll().whenNotMatchedInsertAll().execute()
        table.update("id > 4", {"units": "2"})
        table.delete("id < 2")
        merge = table.alias("t").merge(spark.sql("SELECT id, 3L AS units FROM range(8, 10)").alias("s"), "t.id = s.id")
        merge.whenNotMatchedInsertAll().execute()
    writer = spark.readStream.table("jjq.plain").writeStream.trigger(availableNow=True)
    writer.toTable("jjq.streamed", checkpointLocation=checkpoint).awaitTermination()
    return _histories(spark)


def merge_again(spark: SparkSession, location: str) -> dict[str, list]:
    """Updates the ID 9, and inserts 10 and 11."""
    spark = with_catalog(spark, location)
    for name in TABLES:
        spark.sql(f"""
            MERGE INTO jjq.{name} t USING (SELECT id, 4L AS units FROM range(9, 12)) s ON t.id = s.id
            WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *
        """)
    return _histories(spark)


def _histories(spark: SparkSession) -> dict[str, list]:
    """Returns the version, operation and metrics of each table's versions, newest first."""
    histories = {}
    for name in (*TABLES, "streamed"):
        history = Table.forName(spark, f"jjq.{name}").history().select("version", "operation", "operationMetrics")
        histories[name] = list(map(list, history.collect()))
    return histories
