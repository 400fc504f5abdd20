"""Copies the new rows of table `t` to `out` in one long real-time batch. The arguments are the store and checkpoint."""

import sys

from pyspark.sql import SparkSession

from pyspark_jjq import register_catalog

SETTINGS = {
    "spark.sql.streaming.stateStore.checkpointFormatVersion": "2",
    "spark.sql.streaming.stateStore.providerClass": (
        "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"
    ),
    "spark.sql.streaming.realTimeMode.allowlistCheck": "false",
    "spark.sql.streaming.realTimeMode.minBatchDuration": "100",
}


def writer_of(rows, checkpoint, duration="1 second"):
    writer = rows.writeStream.options(checkpointLocation=str(checkpoint), asyncProgressTrackingEnabled=False)
    return writer.outputMode("update").trigger(realTime=duration)


if __name__ == "__main__":
    spark = SparkSession.builder.config(map=SETTINGS | {"spark.ui.enabled": "false"}).getOrCreate()
    register_catalog(spark, path=sys.argv[1])
    new = spark.readStream.option("startingOffsets", "latest").table("jjq.t")
    writer_of(new, sys.argv[2], "1 hour").toTable("jjq.out").awaitTermination()
