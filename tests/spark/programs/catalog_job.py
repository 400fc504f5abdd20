"""Run as a program: registers the catalog, and copies the late flights of a store with SQL and with a stream.

Arguments: the store, and the jar of a Spark Connect server to start. Without a jar, the session is spark-submit's.
"""

import sys
import tempfile
from pathlib import Path

from pyspark.sql import SparkSession

from pyspark_jjq import Table, register_catalog


def merge_a_stream(spark: SparkSession) -> None:
    """Use `Table` in the client, and in foreachBatch, which runs in a process of the server."""
    sys.path.append(str(Path(__file__).parents[3]))
    from tests.support.table_calls import use_every_call

    def merge(batch, _):
        table = Table.forName(batch.sparkSession, "jjq.worst").alias("t")
        table.merge(batch.alias("s"), "t.carrier = s.carrier").whenNotMatchedInsertAll().execute()
        builder = outer_table.merge(batch.selectExpr("*", "2 factor").alias("s"), "t.carrier = s.carrier")
        builder.withSchemaEvolution().whenMatchedUpdate(set={"factor": "s.factor"}).execute()

    use_every_call(spark)
    spark.sql("CREATE TABLE jjq.worst (carrier STRING, delay INT) TBLPROPERTIES (key 'carrier')")
    outer_table = Table.forName(spark, "jjq.worst").alias("t")  # its session is not that of the batches
    with tempfile.TemporaryDirectory() as checkpoint:
        writer = spark.readStream.table("jjq.late").writeStream.trigger(availableNow=True)
        writer.foreachBatch(merge).start(checkpointLocation=checkpoint).awaitTermination()
    assert spark.table("jjq.worst").collect() == [("UA", 31, 2)]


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
    if jar:
        merge_a_stream(spark)
    spark.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
