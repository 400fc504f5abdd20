"""Uses the format, the catalog and real-time mode on the store in the argument, and prints the results as JSON."""

import json
import sys

from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession

import pyspark_jjq
from pyspark_jjq.versions import SPARK


def real_time_error(spark):
    """Each attempt at the bad row outlasts the batch, so that Spark's retry succeeds without reading."""
    spark.conf.set("spark.sql.streaming.realTimeMode.allowlistCheck", False)
    slow = spark.readStream.table("jjq.t").where("text = '1' OR reflect('java.lang.Thread', 'sleep', 5000L) <> text")
    writer = slow.selectExpr("bigint(text) AS n").writeStream.outputMode("update").trigger(realTime="5 seconds")
    query = writer.toTable("jjq.numbers", checkpointLocation="checkpoint", asyncProgressTrackingEnabled=False)
    try:
        while len(query.recentProgress) < 12:
            query.awaitTermination(1)
    except StreamingQueryException as error:
        return str(error)
    return ""


if __name__ == "__main__":
    with SparkSession.builder.getOrCreate() as first:
        second, store = first.newSession(), sys.argv[1]
        pyspark_jjq.register(first)
        first.read.format("jjq").load(store, topic="t").write.format("jjq").mode("append").save(store, topic="copy")
        pyspark_jjq.register_catalog(second, path=store)
        rows = second.table("jjq.copy").collect()
        print(json.dumps([rows, real_time_error(second) if SPARK >= (4, 2) else None]))
