"""Run as a program: registers the catalog, and copies the late flights of a store with SQL and with a stream.

Arguments: the store, and the jar of a Spark Connect server to start. Without a jar, the session is spark-submit's.
"""

import sys
import tempfile

from pyspark.sql import SparkSession

from pyspark_jjq import register_catalog


def main(store: str, jar: str | None = None) -> None:
    builder = SparkSession.builder.config("spark.sql.shuffle.partitions", "2")
    spark = (builder.remote("local[2]").config("spark.jars", jar) if jar else builder).getOrCreate()
    if jar:
        spark.addArtifact(__file__, pyfile=True)
    for _ in range(2):
        register_catalog(spark, path=store)
    joined = "jjq.flights a JOIN jjq.flights b USING (carrier)"
    spark.sql(f"CREATE TABLE jjq.late AS SELECT carrier, b.delay FROM {joined} WHERE a.delay > 15")
    spark.sql("CREATE TABLE jjq.numbers TBLPROPERTIES (key 'id') AS SELECT * FROM range(2)")
    spark.sql("DELETE FROM jjq.numbers WHERE id = 0")
    spark.range(1).write.mode("overwrite").saveAsTable("jjq.numbers")
    assert spark.table("jjq.changes.numbers").count() == 5
    with tempfile.TemporaryDirectory() as checkpoint:
        writer = spark.readStream.table("jjq.late").writeStream.trigger(availableNow=True)
        writer.toTable("jjq.copy", checkpointLocation=checkpoint).awaitTermination()
    spark.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
