"""Fills a store with tables whose versions have the counts of their statements.

Only the recorder runs `fill`. As a program, `fill|continue LOCATION DIRECTORY` does the work that needs Spark.
"""

import json
import os
import sys
from pathlib import Path

lazy from pyspark.sql import SparkSession

from tests.compat.harness import run_python

TABLES = ("plain", "keyed")


def fill(location: str, directory: Path) -> None:
    """`plain` and `keyed` had the same insert, merge, update, delete, and merge that only inserts.

    A stream then copied `plain` to `streamed`. `history.json` has the three histories as the release showed them.
    """
    output = run_python("-m", __name__, "fill", location, directory)
    (directory / "history.json").write_text(output.splitlines()[-1], encoding="utf-8")


def _write_tables(spark: SparkSession, checkpoint: str) -> None:
    from pyspark_jjq import Table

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


def _merge_again(spark: SparkSession) -> None:
    """Updates the ID 9, and inserts 10 and 11."""
    for name in TABLES:
        spark.sql(f"""
            MERGE INTO jjq.{name} t USING (SELECT id, 4L AS units FROM range(9, 12)) s ON t.id = s.id
            WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *
        """)


def main(step: str, location: str, directory: str) -> None:
    """Prints the version, operation and metrics of each table's versions, newest first."""
    from pyspark.sql import SparkSession

    import pyspark_jjq

    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    os.chdir(Path(directory).parent)  # Spark leaves files in its working directory.
    settings = {
        "spark.ui.enabled": "false",
        "spark.sql.shuffle.partitions": "1",
        "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1",
    }
    with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
        pyspark_jjq.register_catalog(spark, "jjq", **{"url" if "://" in location else "path": location})
        if step == "fill":
            _write_tables(spark, f"{directory}/checkpoint")
        else:
            _merge_again(spark)
        histories = {}
        for name in (*TABLES, "streamed"):
            history = pyspark_jjq.Table.forName(spark, f"jjq.{name}").history()
            histories[name] = history.select("version", "operation", "operationMetrics").collect()
        print(json.dumps(histories))


if __name__ == "__main__":
    main(*sys.argv[1:])
