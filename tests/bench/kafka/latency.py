"""Latency from a producer, through a streaming filter and its sink, to a consumer."""

from __future__ import annotations

import time
from typing import Any

from pyspark.sql import functions as f
from pyspark.sql.streaming import DataStreamWriter, StreamingQuery

import jjq
from pyspark_jjq import register_catalog
from tests.bench.kafka.broker import CONSUMER, Kafka
from tests.bench.kafka.latency_clients import SENDS_PER_S, consuming, producing
from tests.bench.run import Run, percentile
from tests.bench.shared import needs_servers, shared_store
from tests.bench.spark_session import session, with_adapter
from tests.bench.table import Row, at_most
from tests.support.brokers import serving

BATCH_S = 10  # also the measured time, which so includes one pause between real-time batches
WARM_UP_S = 8
MICRO, REAL = "micro-batches", "real-time"


class _Streams:
    def __init__(self, run: Run, rate: int) -> None:
        self._run, self._rate = run, rate

    def through_catalog(self, store: jjq.Store, mode: str) -> list[float]:
        for name in (mode, f"{mode}-out"):
            store.create_topic(name, schema={"id": int, "sent": float})
        register_catalog(session(), **{"url" if "://" in store.location else "path": store.location})
        writer = session().readStream.table(f"jjq.`{mode}`").where("id >= 0").writeStream
        writer.option("asyncProgressTrackingEnabled", False)
        with self._run.place() as checkpoint:
            query = _triggered(writer, mode, checkpoint).toTable(f"jjq.`{mode}-out`")
            return self._measure(query, "jjq", store.location, mode)

    def through_format(self, store: jjq.Store, mode: str) -> list[float]:
        topic = f"format-{mode}"
        for name in (topic, f"{topic}-out"):
            store.create_topic(name, schema={"id": int, "sent": float})
        with with_adapter(), self._run.place() as checkpoint:
            rows = session().readStream.format("jjq").load(store.location, topic=topic, startingOffsets="earliest")
            writer = rows.where("id >= 0").writeStream.format("jjq").option("asyncProgressTrackingEnabled", False)
            query = _triggered(writer, mode, checkpoint).start(store.location, topic=f"{topic}-out")
            return self._measure(query, "jjq", store.location, topic)

    def through_kafka(self, kafka: Kafka, mode: str) -> list[float]:
        kafka.create([mode, f"{mode}-out"], 1)
        records = kafka.read_stream(mode, **CONSUMER, **{"kafka.fetch.max.wait.ms": 10})
        rows = records.select(f.from_json(f.col("value").cast("string"), "id long, sent double").alias("row"))
        writer = rows.where("row.id >= 0").select(f.to_json("row").alias("value")).writeStream.format("kafka")
        writer.options(**kafka.options(topic=f"{mode}-out"), **{"kafka.linger.ms": 0})
        with self._run.place() as checkpoint:
            return self._measure(_triggered(writer, mode, checkpoint).start(), "kafka", kafka.address, mode)

    def _measure(self, query: StreamingQuery, kind: str, address: str, topic: str) -> list[float]:
        """The latency of every row that was sent in the measured time."""
        try:
            with consuming(kind, address, f"{topic}-out") as receive, producing(kind, address, topic, self._rate):
                while not receive():
                    query.awaitTermination(0.01)
                first = time.monotonic() + self._run.amount(WARM_UP_S, 0)
                last, taken = first + self._run.amount(BATCH_S, 1), []
                while True:
                    times, now = receive(), time.monotonic()
                    taken += [now - sent for sent in times if first <= sent < last]
                    if not times:
                        query.awaitTermination(0.001)
                    elif times[-1] >= last:
                        return taken
        finally:
            query.stop()


def _triggered(writer: DataStreamWriter, mode: str, checkpoint: Any) -> DataStreamWriter:
    writer.options(checkpointLocation=str(checkpoint))
    return writer.outputMode("update").trigger(realTime=f"{BATCH_S} seconds") if mode == REAL else writer


@needs_servers
def end_to_end(rate: int, run: Run, kafka: Kafka) -> list[Row]:
    session().conf.set("spark.sql.streaming.realTimeMode.allowlistCheck", "false")
    streams = _Streams(run, rate)
    theirs = {MICRO: streams.through_kafka(kafka, MICRO)}
    with run.place() as directory:
        with jjq.open(directory / "store", maintenance=False) as store:
            ours = {(mode, "catalog"): streams.through_catalog(store, mode) for mode in (MICRO, REAL)}
            formats = {mode: streams.through_format(store, mode) for mode in (MICRO, REAL)}
        with shared_store(maintenance=False) as (store, _):
            ours[REAL, "shared store"] = streams.through_catalog(store, REAL)
        with serving(directory / "served", "--kafka-port", "0") as served:
            port = Kafka(session(), served.ready["kafka"].partition("://")[2])
            ours[REAL, "Kafka port"] = streams.through_kafka(port, REAL)
            theirs[REAL] = streams.through_kafka(kafka, REAL)  # last, when the JVMs are warmest
    targets = {(REAL, "catalog", 50): at_most(4), (REAL, "Kafka port", 50): at_most(7)} if rate == SENDS_PER_S else {}
    return [
        Row(
            f"{rate:,} rows/s, {mode}, {path}, p{percent}",
            "Kafka, tuned",
            "s",
            [percentile(taken, percent)],
            [percentile(theirs[mode], percent)],
            targets.get((mode, path, percent)),
        )
        for (mode, path), taken in ours.items()
        for percent in (50, 99)
    ] + [
        Row(
            f'{rate:,} rows/s, {mode}, format("jjq"), p50',
            "catalog",
            "s",
            [percentile(taken, 50)],
            [percentile(ours[mode, "catalog"], 50)],
            at_most(1.15),
        )
        for mode, taken in formats.items()
    ]
