"""Comparison of the SQL catalog with Delta Lake, on the same rows and in the same session.

Delta Lake needs a specific Spark version, so both sides run on that version in a separate process (`__main__`). A
benchmark is skipped if the artifacts cannot be downloaded.
"""

import functools
import os
import pickle
import shlex
import subprocess
import sys
from pathlib import Path

from tests.bench.kafka.artifacts import CONNECTOR, IN_SPARK, Missing, jars, spark
from tests.bench.run import Run
from tests.bench.table import Row

ROOT = Path(__file__).resolve().parents[3]
DELTA = ("io.delta", "delta-spark_4.2_2.13", "4.4.1")
SPARK = "4.2.0"
PEER = "Delta Lake"
SETTINGS = {
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    # The defaults of 200 and 50 tasks suit a cluster, and would slow Delta Lake on two cores.
    "spark.sql.shuffle.partitions": "4",
    "spark.databricks.delta.snapshotPartitions": "2",
}
HEAPS = {"delta-update": "1g", "delta-update-no-key": "1g", "delta-tpch-10": "6g"}
# Benchmark names, and the row label to show when one is skipped.
MEASURED = {
    "delta-tpch": "queries derived from TPC-H",
    "delta-tpch-10": "queries derived from TPC-H, at scale 10",
    "delta-tpch-shared": "queries derived from TPC-H, on a shared store",
    "delta-history": "queries of a year's events in a bucket",
    "delta-columnar-stream": "a stream with and without columnar reads",
    "delta-queries": "SQL queries of a topic",
    "delta-keyed": "SQL queries and upserts of a keyed topic",
    "delta-merge": "a stream's MERGE into a large keyed table",
    "merge-large-table": "a stream's MERGE into 20 million keys",
    "merge-large-source": "a MERGE whose source is as large as its table",
    "delta-feed": "an upsert and a read of its change feed",
    "delta-reload": "a reload of one day, until a sum downstream is right",
    "delta-update": "UPDATE of every row, with a 1 GB heap",
    "delta-update-no-key": "UPDATE without a key, with a 1 GB heap",
    "delta-streams": "streams from table to table",
    "delta-pipe": "JSON from a Kafka producer to a table",
}


def delta_environment(
    cache: Path, with_kafka: bool = False, heap: str | None = None, with_s3: bool = False
) -> dict[str, str]:
    # Delta Lake's other dependencies would shadow the newer versions that Spark has.
    own = [jar for jar in sorted(jars(cache, *DELTA, IN_SPARK).iterdir()) if jar.name.startswith(("delta", "unity"))]
    own += sorted(jars(cache, *CONNECTOR, SPARK, IN_SPARK).iterdir()) if with_kafka else []
    if with_s3:
        (hadoop,) = (spark(cache, SPARK) / "pyspark" / "jars").glob("hadoop-client-api-*.jar")
        own += sorted(jars(cache, "org.apache.hadoop", "hadoop-aws", hadoop.stem.rpartition("-")[2]).iterdir())
    arguments = ["--driver-class-path", os.pathsep.join(map(str, own))]
    arguments += ["--driver-memory", heap] if heap else []
    arguments += [word for name, value in SETTINGS.items() for word in ("--conf", f"{name}={value}")]
    return {name: value for name, value in os.environ.items() if name != "SPARK_HOME"} | {
        "PYTHONPATH": os.pathsep.join([str(spark(cache, SPARK)), str(ROOT)]),
        "PYSPARK_SUBMIT_ARGS": shlex.join([*arguments, "pyspark-shell"]),
    }


def delta_classes(cache: Path) -> Path:
    """Return Delta Lake's jar, from which Python can import the package `delta`."""
    _, artifact, version = DELTA
    return jars(cache, *DELTA, IN_SPARK) / f"{artifact}-{version}.jar"


def _apart(name: str, run: Run) -> list[Row]:
    module = "tests.bench.delta.pipes" if name == "delta-pipe" else "tests.bench.delta"
    try:
        environment = delta_environment(
            run.cache, with_kafka=name == "delta-pipe", heap=HEAPS.get(name), with_s3=name == "delta-history"
        )
    except Missing as why:
        return [Row(MEASURED[name], PEER, "s", skipped=str(why))]
    if name == "merge-large-table":
        environment["JJQ_DISK_CACHE_BYTES"] = "8GiB"  # the table's copy exceeds the default
    with run.place() as place:
        job = place / "job"
        job.write_bytes(pickle.dumps((name, Run(place, quick=run.quick, cache=run.cache, scale=run.scale))))
        subprocess.run([sys.executable, "-m", module, job], check=True, cwd=ROOT, env=environment)
        rows: list[Row] = pickle.loads(job.read_bytes())
        return rows


BENCHMARKS = {name: functools.partial(_apart, name) for name in MEASURED}
