"""Runs replays with and without a reason for a warning. Each writes its name to the driver's log first."""

import sys
from datetime import UTC, datetime

from pyspark.sql import SparkSession

import jjq
from pyspark_jjq import register_catalog

with jjq.open("store") as store:
    times = [datetime(2026, 1, day, tzinfo=UTC) for day in (1, 2, 3)]
    store.create_topic("raw").push_many([str(at) for at in times])
    store.create_topic("typed", schema={"at": datetime}).push_many([{"at": at} for at in times])

settings = {"spark.ui.enabled": False, "spark.ui.showConsoleProgress": False, "spark.log.level": "WARN"}
with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
    for name in ("other", "jjq"):
        register_catalog(spark, name, path="store")

    def raw(limit):
        records = spark.readStream.option("maxOffsetsPerTrigger", limit).table("jjq.raw")
        return records.selectExpr("timestamp(string(value)) AS at")

    def marked(rows):
        return rows.withWatermark("at", "1 hour")

    ordered = spark.readStream.options(maxOffsetsPerTrigger=2, eventTimeOrder="at").table("jjq.typed")
    for name, rows in {
        "no watermark": raw(2).union(ordered),
        "limited": marked(raw(1)),
        "one side marked": marked(raw(3)).union(ordered),
        "both sides marked": marked(raw(3)).union(marked(ordered)),
    }.items():
        print(f"replay: {name}", file=sys.stderr, flush=True)
        rows.writeStream.format("noop").trigger(availableNow=True).start().awaitTermination()
