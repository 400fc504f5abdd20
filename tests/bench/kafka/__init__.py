"""Comparison with a Kafka broker and Spark's Kafka connector on the same rows.

The connector needs a specific Spark version, so both sides run on that version in a separate process (`__main__`)
that also owns the broker. A benchmark is skipped if the artifacts cannot be downloaded. `spark-where`
needs no Kafka: it compares two reads of one topic.
"""

import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tests.bench.kafka.artifacts import Artifacts, Missing, fetch
from tests.bench.kafka.where import filtered
from tests.bench.run import Run
from tests.bench.table import Row

ROOT = Path(__file__).resolve().parents[3]
# Benchmark names, and the row label to show when one is skipped.
MEASURED = {
    "kafka-source": "Spark reads of a topic",
    "kafka-schema": "Spark read of a topic with a schema",
    "kafka-ten-streams": "ten streams in one driver",
    "kafka-sink": "Spark stream write, exactly once",
    "kafka-latency": "latency through a stream at 200 rows/s",
}


def environment(found: Artifacts) -> dict[str, str]:
    """Environment that gives a process and its Spark workers the connector, the matching Spark and this repository."""
    jars = os.pathsep.join(str(jar) for jar in sorted(found.connector.glob("*.jar")))
    paths = [*([str(found.spark)] if found.spark else []), str(ROOT)]
    left_out = ("SPARK_HOME", "PYSPARK_SUBMIT_ARGS", "PYTHONPATH")
    return {
        **{name: value for name, value in os.environ.items() if name not in left_out},
        "PYTHONPATH": os.pathsep.join(paths),
        # Use the JVM's startup class path, because py4j cannot find classes in jars added later.
        "PYSPARK_SUBMIT_ARGS": f"--driver-class-path {jars} pyspark-shell",
    }


def _apart(name: str) -> Callable[[Run], list[Row]]:
    """Wrap the named benchmark to run in a separate process."""

    def benchmark(run: Run) -> list[Row]:
        try:
            found = fetch(run.cache)
        except Missing as why:
            return [Row(MEASURED[name], "Spark's Kafka connector", "/s", skipped=str(why))]
        with run.place() as place:
            result = place / "rows"
            command = [sys.executable, "-m", "tests.bench.kafka", name, str(place), str(found.server), str(result)]
            if run.quick:
                command.append("--quick")
            subprocess.run(command, check=True, cwd=ROOT, env=environment(found))
            rows: list[Row] = pickle.loads(result.read_bytes())
            return rows

    return benchmark


BENCHMARKS = {name: _apart(name) for name in MEASURED} | {"spark-where": filtered}
