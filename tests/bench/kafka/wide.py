"""A stream that copies keyed, typed rows from 24 partitions to 24, with Kafka and the database each 1 ms away."""

from __future__ import annotations

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as f

from tests.bench.kafka.broker import CONSUMER, PRODUCER, Kafka
from tests.bench.kafka.throughput import CONNECTOR, SCHEMA, flights, stream_rate
from tests.bench.run import Run
from tests.bench.shared import needs_servers
from tests.bench.spark_wide import PARTITIONS, distant_place
from tests.bench.table import Row, at_least


def _encoded(rows: DataFrame) -> DataFrame:
    return rows.select(rows["tail"].alias("key"), f.to_json(f.struct(*SCHEMA.names)).alias("value"))


@needs_servers
def stream(run: Run, kafka: Kafka) -> list[Row]:
    part, parts = run.amount(100_000, 500), 20
    with distant_place(run) as here:
        topic = here.store.create_topic("flights", schema=SCHEMA, partitions=PARTITIONS)
        topic.push_table(pa.concat_tables([flights(part, 7)] * parts), key="tail", writer_id="fill", batch_id=0)
        rows = here.read("flights")
        kafka.fill(_encoded(rows), "flights", PARTITIONS)
        kafka.create(["copy"], PARTITIONS)
        sink = {"topic": "copy", "partitions": PARTITIONS, "keyColumn": "tail", **here.options}

        def through_kafka(reading: dict[str, int], writing: dict[str, int]) -> float:
            parsed = kafka.read_stream("flights", **reading)
            parsed = parsed.select(f.from_json(parsed["value"].cast("string"), rows.schema).alias("r")).select("r.*")
            copy = _encoded(parsed)
            return stream_rate(here.run_stream(copy, "kafka", **kafka.options(topic="copy"), **writing))

        def through_jjq() -> float:
            return stream_rate(here.run_stream(here.read_stream("flights"), "jjq", **sink))

        # Kafka's rounds take over a minute, after which Spark stops its idle Python workers. A running stream keeps them.
        sides = {
            "after a pause": through_jjq,
            "ours": through_jjq,
            "kafka": lambda: through_kafka({}, {}),
            "tuned": lambda: through_kafka(CONSUMER, PRODUCER),
        }
        figures = run.interleave(sides, 3)
        assert here.read("copy").count() == kafka.read("copy").count() >= part * parts
    what, peer = "distant store, keyed and typed stream, 24 partitions to 24", f"{CONNECTOR}, from_json and to_json"
    return [
        Row(what, peer, "/s", figures["ours"], figures["kafka"]),
        Row(what, f"{peer}, tuned", "/s", figures["ours"], figures["tuned"], at_least(2)),
        Row(f"{what}, after a pause", f"{peer}, tuned", "/s", figures["after a pause"], figures["tuned"]),
    ]
