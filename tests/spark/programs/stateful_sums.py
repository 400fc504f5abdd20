"""Adds up a topic's amounts by key, once for each ID. Arguments: the store, the checkpoint and the columns to select."""

import sys

from pyspark.sql import SparkSession

import pyspark_jjq


def run(spark, path, checkpoint, *columns):
    rows = spark.readStream.format("jjq").load(path, topic="t", startingOffsets="earliest").selectExpr(*columns)
    writer = rows.dropDuplicates(["id"]).groupBy("k").sum("amount").toDF("k", "total").writeStream.format("jjq")
    writer = writer.outputMode("update").trigger(availableNow=True)
    writer.start(path, topic="sums", key="k", checkpointLocation=checkpoint).awaitTermination()


if __name__ == "__main__":
    settings = {"spark.ui.enabled": False, "spark.sql.shuffle.partitions": 1}
    with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as session:
        pyspark_jjq.register(session)
        run(session, *sys.argv[1:])
