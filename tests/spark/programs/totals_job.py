"""Runs the guide's running totals, and can kill itself and its JVM in the second micro-batch of the run.

Arguments: the store, the checkpoint, and `before` or `after` (the commit), `never`, or `connect` for Spark Connect.
"""

import ast
import os
import signal
import sys
from pathlib import Path

from pyspark.sql import SparkSession, functions

import jjq
import pyspark_jjq
from tests.support.examples import python_blocks

GUIDE = Path(__file__).parents[3] / "docs/guides/lookups.md"


def recipe(store, write_totals):
    code = python_blocks(GUIDE)[-1].code.replace("data/lookups", store)
    [definition] = [node for node in ast.parse(code).body if isinstance(node, ast.FunctionDef)]
    names = {"__name__": "__main__", "functions": functions, "pyspark_jjq": pyspark_jjq, "write_totals": write_totals}
    exec(ast.unparse(definition), names)
    return names[definition.name]


def killing(spark, write, moment):
    process_ids = (spark.sparkContext._gateway.proc.pid, os.getpid())
    batch_ids = []

    def kill(_=None):
        for process_id in (*process_ids, os.getpid()):
            os.kill(process_id, signal.SIGKILL)

    def write_and_kill(frame, batch_id):
        batch_ids.append(batch_id)
        is_fatal = len(batch_ids) == 2
        if is_fatal and moment == "before":  # in a task of the write, after its lookup
            frame = frame.withColumn("cents", functions.udf(kill, "long")("cents"))
        write(frame, batch_id)
        if is_fatal and moment == "after":
            kill()

    return write_and_kill


def main(store, checkpoint, moment):
    builder = SparkSession.builder.config(map={"spark.ui.enabled": "false", "spark.sql.shuffle.partitions": "2"})
    write = pyspark_jjq.write_batches(path=store, topic="totals")
    limits = {}
    if moment == "connect":
        spark = builder.remote("local[2]").getOrCreate()
        try:
            pyspark_jjq.lookup(spark.range(1), "missing", "id", path=store)
        except jjq.TopicNotFound as error:
            print(error.code)
    else:
        spark = builder.master("local[2]").getOrCreate()
        pyspark_jjq.register(spark)
        write = killing(spark, write, moment)
        limits = {"maxOffsetsPerTrigger": 10}
    orders = spark.readStream.format("jjq").load(store, topic="orders", startingOffsets="earliest", **limits)
    writer = orders.writeStream.foreachBatch(recipe(store, write)).option("checkpointLocation", checkpoint)
    writer.trigger(availableNow=True).start().awaitTermination()
    spark.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
