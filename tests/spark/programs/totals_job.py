"""The guide's running totals. As a program, it kills itself and its JVM in the second micro-batch of the run.

Arguments: the store, the checkpoint, and `before` or `after` (the commit).
"""

import ast
import os
import signal
import sys
from collections import Counter
from pathlib import Path

from pyspark.sql import SparkSession, functions

import jjq
import pyspark_jjq
from tests.support.adapter import SHARED_SETTINGS
from tests.support.examples import python_blocks

GUIDE = Path(__file__).parents[3] / "docs/guides/lookups.md"
ORDERS = [{"customer": n % 7 or None, "cents": 2**n if n % 9 else None} for n in range(40)]


def create_topics(store):
    """Return the empty table of totals."""
    store.create_topic("orders", schema={"customer": int, "cents": int}).push_many(ORDERS)
    return store.create_topic("totals", schema={"customer": int, "cents": int}, key="customer", partitions=2)


def sums(rows):
    cents = Counter()
    for row in rows:
        if row["customer"] is not None:
            cents[row["customer"]] += row["cents"] or 0
    return cents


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


def catch_up(spark, store, checkpoint, moment=None):
    """With a `moment`, which may be `never`, each micro-batch has ten orders. A restart must make the same calls."""
    write = pyspark_jjq.write_batches(path=store, topic="totals")
    limits = {}
    if moment:
        write = killing(spark, write, moment)
        limits = {"maxOffsetsPerTrigger": 10}
    orders = spark.readStream.format("jjq").load(store, topic="orders", startingOffsets="earliest", **limits)
    writer = orders.writeStream.foreachBatch(recipe(store, write)).option("checkpointLocation", str(checkpoint))
    writer.trigger(availableNow=True).start().awaitTermination()


def code_of_missing_table(spark, store):
    try:
        pyspark_jjq.lookup(spark.range(1), "missing", "id", path=store)
    except jjq.TopicNotFound as error:
        return error.code


def main(store, checkpoint, moment):
    settings = SHARED_SETTINGS | {"spark.ui.enabled": "false"}
    spark = SparkSession.builder.config(map=settings).getOrCreate()
    pyspark_jjq.register(spark)
    catch_up(spark, store, checkpoint, moment)


if __name__ == "__main__":
    main(*sys.argv[1:])
