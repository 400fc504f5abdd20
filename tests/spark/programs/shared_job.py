"""Copies a topic of a shared store with many tasks, repeating the last micro-batch, and prints what it saw as JSON."""

import json
import os
import sys
import tempfile
from pathlib import Path

import pyarrow as pa
from pyspark.sql import SparkSession


def directories(batches):
    for _ in batches:
        yield pa.RecordBatch.from_pydict({"work": [os.getcwd()], "temporary": [tempfile.gettempdir()]})


def main(url: str) -> None:
    spark = SparkSession.builder.getOrCreate()
    options = {"url": url, "topic": "in", "startingOffsets": "earliest", "maxRecordsPerPartition": 10}
    frame = spark.read.format("jjq").load(**options | {"maxRecordsPerPartition": 100})
    seen = frame.select("value").mapInArrow(directories, "work string, temporary string").collect()
    stream = spark.readStream.format("jjq").load(**options).select("value")
    writer = stream.writeStream.format("jjq").options(url=url, topic="out", checkpointLocation="checkpoint")
    for _ in range(2):
        query = writer.trigger(availableNow=True).start()
        query.awaitTermination()
        query.explain(extended=True)
        for commit in Path("checkpoint/commits").iterdir():  # as if the driver had died after the sink's commit
            commit.unlink()
    print(json.dumps({"executors": sorted(set(seen)), "driver": [os.getcwd(), tempfile.gettempdir()]}))
    spark.stop()


if __name__ == "__main__":
    main(sys.argv[1])
