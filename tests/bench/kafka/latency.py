"""Latency from a producer, through a streaming filter and its sink, to a consumer."""

import statistics
import time
import uuid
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
FIRST_WARM_UP_S = 15  # while the JVMs compile a connector's code for a mode
WARM_UP_S = 3  # of each later query
RUNS = 3  # of real-time mode, through the catalog and through Kafka in turn
MICRO, REAL = "micro-batches", "real-time"


class _Streams:
    def __init__(self, run: Run, rate: int) -> None:
        self._run, self._rate = run, rate
        self._warm: set[tuple[str, str]] = set()

    def through_catalog(self, store: jjq.Store, mode: str) -> list[float]:
        topic = uuid.uuid4().hex
        for name in (topic, f"{topic}-out"):
            store.create_topic(name, schema={"id": int, "sent": float})
        register_catalog(session(), **{"url" if "://" in store.location else "path": store.location})
        writer = session().readStream.table(f"jjq.`{topic}`").where("id >= 0").writeStream
        writer.option("asyncProgressTrackingEnabled", False)
        with self._run.place() as checkpoint:
            query = _triggered(writer, mode, checkpoint).toTable(f"jjq.`{topic}-out`")
            return self._measure(query, "jjq", store.location, topic, mode)

    def through_format(self, store: jjq.Store, mode: str) -> list[float]:
        topic = uuid.uuid4().hex
        for name in (topic, f"{topic}-out"):
            store.create_topic(name, schema={"id": int, "sent": float})
        with with_adapter(), self._run.place() as checkpoint:
            rows = session().readStream.format("jjq").load(store.location, topic=topic, startingOffsets="earliest")
            writer = rows.where("id >= 0").writeStream.format("jjq").option("asyncProgressTrackingEnabled", False)
            query = _triggered(writer, mode, checkpoint).start(store.location, topic=f"{topic}-out")
            return self._measure(query, "jjq", store.location, topic, mode)

    def through_kafka(self, kafka: Kafka, mode: str) -> list[float]:
        topic = uuid.uuid4().hex
        kafka.create([topic, f"{topic}-out"], 1)
        records = kafka.read_stream(topic, **CONSUMER, **{"kafka.fetch.max.wait.ms": 10})
        rows = records.select(f.from_json(f.col("value").cast("string"), "id long, sent double").alias("row"))
        writer = rows.where("row.id >= 0").select(f.to_json("row").alias("value")).writeStream.format("kafka")
        writer.options(**kafka.options(topic=f"{topic}-out"), **{"kafka.linger.ms": 0})
        with self._run.place() as checkpoint:
            return self._measure(_triggered(writer, mode, checkpoint).start(), "kafka", kafka.address, topic, mode)

    def _measure(self, query: StreamingQuery, kind: str, address: str, topic: str, mode: str) -> list[float]:
        """The latency of every row that was sent in the measured time."""
        warm_up_s = WARM_UP_S if (kind, mode) in self._warm else FIRST_WARM_UP_S
        self._warm.add((kind, mode))
        try:
            with consuming(kind, address, f"{topic}-out") as receive, producing(kind, address, topic, self._rate):
                while not receive():
                    query.awaitTermination(0.01)
                first = time.monotonic() + self._run.amount(warm_up_s, 0)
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


def _paired(ours: list[list[float]], theirs: list[list[float]], percent: int) -> tuple[list[float], list[float]]:
    """The percentile of each run. A single run is compared with the baseline's median run."""
    own, other = ([percentile(taken, percent) for taken in runs] for runs in (ours, theirs))
    return own, other if len(own) == len(other) else [statistics.median(other)]


@needs_servers
def end_to_end(rate: int, run: Run, kafka: Kafka) -> list[Row]:
    session().conf.set("spark.sql.streaming.realTimeMode.allowlistCheck", "false")
    streams = _Streams(run, rate)
    theirs = {MICRO: [streams.through_kafka(kafka, MICRO)], REAL: []}
    with run.place() as directory:
        with jjq.open(directory / "store", maintenance=False) as store:
            ours = {(MICRO, "catalog"): [streams.through_catalog(store, MICRO)], (REAL, "catalog"): []}
            for _ in range(run.amount(RUNS, 1)):
                ours[REAL, "catalog"].append(streams.through_catalog(store, REAL))
                theirs[REAL].append(streams.through_kafka(kafka, REAL))
            formats = {mode: [streams.through_format(store, mode)] for mode in (MICRO, REAL)}
        with shared_store(maintenance=False) as (store, _):
            ours[REAL, "shared store"] = [streams.through_catalog(store, REAL)]
        with serving(directory / "served", "--kafka-port", "0") as served:
            port = Kafka(session(), served.ready["kafka"].partition("://")[2])
            ours[REAL, "Kafka port"] = [streams.through_kafka(port, REAL)]
    targets = {(REAL, "catalog", 50): at_most(4), (REAL, "Kafka port", 50): at_most(7)} if rate == SENDS_PER_S else {}
    return [
        Row(
            f"{rate:,} rows/s, {mode}, {path}, p{percent}",
            "Kafka, tuned",
            "s",
            *_paired(taken, theirs[mode], percent),
            targets.get((mode, path, percent)),
        )
        for (mode, path), taken in ours.items()
        for percent in (50, 99)
    ] + [
        Row(
            f'{rate:,} rows/s, {mode}, format("jjq"), p50',
            "catalog",
            "s",
            *_paired(taken, ours[mode, "catalog"], 50),
            at_most(1.15),
        )
        for mode, taken in formats.items()
    ]
