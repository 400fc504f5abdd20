"""Writes and reads a topic with Spark's Kafka connector, and prints the results for each broker as JSON.

Usage: python spark_connector_job.py DIRECTORY TOPIC ADDRESS...
"""

import json
import sys
import time

from pyspark.sql import SparkSession

COLUMNS = ("partition", "offset", "timestampType", "string(key)", "string(value)", "to_json(headers)")


def session():
    """A session without jjq's packages, which Spark 3.5 cannot import."""
    settings = {
        "spark.master": "local[2]",
        "spark.ui.enabled": False,
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.driver.host": "127.0.0.1",
        "spark.sql.session.timeZone": "UTC",
    }
    return SparkSession.builder.config(map=settings).getOrCreate()


def write(options, topic, first, end):
    frame = session().range(first, end, numPartitions=1)
    frame.selectExpr(
        "int(id % 3) AS partition",
        "string(id) AS key",
        "IF(id % 10 = 0, NULL, repeat('v', int(id % 7))) AS value",
        "array(named_struct('key', 'h', 'value', binary(string(id)))) AS headers",
    ).write.format("kafka").options(**options, topic=topic).save()


def rows(frame):
    return sorted(map(list, frame.selectExpr(*COLUMNS).collect()))


def scenario(topic, address, checkpoint):
    spark, options = session(), {"kafka.bootstrap.servers": address}
    reading = options | {"subscribe": topic, "includeHeaders": True}

    def batch(**more):
        return rows(spark.read.format("kafka").options(**reading, **more).load())

    def stream():
        found = []
        frame = spark.readStream.format("kafka").options(**reading, startingOffsets="earliest", maxOffsetsPerTrigger=60)
        writer = frame.load().writeStream.foreachBatch(lambda each, _: found.append(rows(each)))
        writer.trigger(availableNow=True).start(checkpointLocation=checkpoint).awaitTermination()
        return found

    write(options, topic, 0, 90)
    first = stream()
    boundary = int(time.time() * 1000)
    write(options | {"kafka.compression.type": "zstd"}, topic, 90, 120)
    return {
        "version": spark.version,
        "stream": first,
        "resumed": stream(),
        "all": batch(),
        "from offsets": batch(startingOffsets=json.dumps({topic: {"0": 39, "1": 40, "2": 38}})),
        "from a time": batch(startingTimestamp=boundary),
    }


if __name__ == "__main__":
    directory, topic, *addresses = sys.argv[1:]
    print(json.dumps([scenario(topic, each, f"{directory}/{i}") for i, each in enumerate(addresses)]))
