"""The session, topics and query helpers that the Spark benchmarks share."""

import contextlib
import functools
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming import StreamingQuery

import jjq
from pyspark_jjq import register
from tests.bench.run import Run, rate
from tests.bench.spark_limits import MemorySource
from tests.support.adapter import ADAPTER_SETTING
from tests.support.services import use_dummy_credentials

# As in conf/spark-defaults.conf: without it half of a micro-batch's time is Spark forking chmod for its checkpoint.
CHECKPOINT_FILES = "org.apache.spark.sql.execution.streaming.checkpointing.FileSystemBasedCheckpointFileManager"


@functools.cache
def session() -> SparkSession:
    """Spark on two cores, with a synthetic source registered as `memory_limit`."""
    use_dummy_credentials()  # workers inherit the environment when Spark starts
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    os.environ.setdefault("SPARK_LOCAL_IP", "127.0.0.1")
    spark = (
        SparkSession.builder.master("local[2]")
        .config("spark.ui.enabled", "false")
        .config("spark.ui.showConsoleProgress", "false")
        .config("spark.driver.memory", "3g")
        .config("spark.driver.bindAddress", "127.0.0.1")
        .config("spark.sql.session.timeZone", "UTC")
        .config("spark.sql.streaming.checkpointFileManagerClass", CHECKPOINT_FILES)
        .config(ADAPTER_SETTING, "false")  # the upper bounds are plain Python sources too
        .getOrCreate()
    )
    spark.sparkContext.setLogLevel("ERROR")
    spark.dataSource.register(MemorySource)
    return spark


@contextlib.contextmanager
def with_adapter() -> Iterator[None]:
    """Run format("jjq") through the adapter."""
    session().conf.set(ADAPTER_SETTING, "true")
    try:
        register(session())
        yield
    finally:
        session().conf.set(ADAPTER_SETTING, "false")


def memory_stream(rows: int, **options: Any) -> DataFrame:
    return session().readStream.format("memory_limit").options(rows=rows, **options).load()


class Place:
    """A store and a directory for checkpoints."""

    def __init__(self, directory: Path, store: jjq.Store) -> None:
        self.directory, self.store = directory, store
        self.options = {"url" if "://" in store.location else "path": store.location}

    def read(self, topic: str, **options: Any) -> DataFrame:
        return session().read.format("jjq").options(topic=topic, **options).load(**self.options)

    def read_stream(self, topic: str, **options: Any) -> DataFrame:
        chosen = {"topic": topic, "startingOffsets": "earliest"} | options
        return session().readStream.format("jjq").options(**chosen).load(**self.options)

    def run_stream(self, frame: DataFrame, sink: str = "noop", **options: Any) -> StreamingQuery:
        """Run a stream over all available data with a new checkpoint."""
        checkpoint = tempfile.mkdtemp(prefix="checkpoint-", dir=self.directory)
        writing = frame.writeStream.format(sink).options(checkpointLocation=checkpoint, **options)
        query = writing.trigger(availableNow=True).start()
        query.awaitTermination()
        shutil.rmtree(checkpoint)
        return query


@contextlib.contextmanager
def place(run: Run) -> Iterator[Place]:
    with run.place() as directory, jjq.open(directory / "store") as store:
        yield Place(directory, store)


def read_rate(rows: int, frame: DataFrame) -> float:
    """Rows per second into Spark's no-op sink."""
    return rate(rows, lambda: frame.write.format("noop").mode("overwrite").save())


def cpu_by_process() -> dict[int, float]:
    """Of this process and its descendants, including their finished children."""
    stats = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            stats[int(path.parent.name)] = path.read_text(encoding="utf-8").rpartition(")")[2].split()
    tree = {os.getpid()}
    while more := {pid for pid, fields in stats.items() if int(fields[1]) in tree} - tree:
        tree |= more
    return {pid: sum(map(int, stats[pid][11:15])) / os.sysconf("SC_CLK_TCK") for pid in tree}
