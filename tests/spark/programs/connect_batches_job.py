"""Runs two queries at once on Spark Connect, with one `write_batches` function, and then repeats their micro-batches.

Arguments: a store with a topic `flights`, and a directory for checkpoints. Prints the query IDs as JSON.
"""

import json
import sys
from pathlib import Path

from pyspark.sql import SparkSession

from pyspark_jjq import write_batches


def main(store: str, checkpoints: str) -> None:
    spark = SparkSession.builder.remote("local[2]").getOrCreate()
    stream = spark.readStream.format("jjq").options(topic="flights", startingOffsets="earliest").load(store)
    writer = stream.writeStream.foreachBatch(write_batches(path=store, topic="copies")).trigger(availableNow=True)
    for _ in range(2):
        queries = [writer.option("checkpointLocation", f"{checkpoints}/{name}").start() for name in "ab"]
        for query in queries:
            query.awaitTermination()
        for commit in Path(checkpoints).glob("*/commits/*"):  # as if the driver had died after the sink's commit
            commit.unlink()
    print(json.dumps([str(query.id) for query in queries]))
    spark.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
