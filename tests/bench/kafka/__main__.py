"""Runs one Kafka comparison in a process that has the connector and the matching Spark.

`python -m tests.bench.kafka NAME DIRECTORY JARS RESULT [--quick]` writes the pickled rows to RESULT.
"""

from __future__ import annotations

import argparse
import functools
import pickle
import sys
from collections.abc import Callable
from pathlib import Path

from tests.bench.kafka import keyed, latency, many_streams, port, throughput, where, wide
from tests.bench.kafka.broker import Kafka, broker
from tests.bench.run import Run
from tests.bench.shared import DATABASE_LATENCY_S
from tests.bench.spark_session import session
from tests.bench.table import Row

MEASUREMENTS: dict[str, Callable[[Run, Kafka], list[Row]]] = {
    "kafka-source": throughput.source,
    "kafka-schema": throughput.with_schema,
    "kafka-where": where.filtered,
    "kafka-latest": keyed.latest,
    "kafka-shared": throughput.shared,
    "kafka-wide": wide.stream,
    "kafka-ten-streams": many_streams.ten_streams,
    "kafka-sink": throughput.sink,
    "kafka-port-json": port.json_to_aggregate,
    "kafka-latency": functools.partial(latency.end_to_end, 200),
    "kafka-latency-busy": functools.partial(latency.end_to_end, 20_000),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", choices=MEASUREMENTS)
    parser.add_argument("directory", type=Path)
    parser.add_argument("jars", type=Path)
    parser.add_argument("result", type=Path)
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_args()
    run = Run(given.directory, quick=given.quick)
    latency_s = DATABASE_LATENCY_S if given.name == "kafka-wide" else 0.0
    with run.place() as place, broker(place, given.jars, latency_s) as address:
        spark = session()
        print(f"{given.name}: Spark {spark.version}, Kafka at {address}", file=sys.stderr)
        rows = MEASUREMENTS[given.name](run, Kafka(spark, address))
        spark.stop()
    given.result.write_bytes(pickle.dumps(rows))


if __name__ == "__main__":
    main()
