"""Run by spark-submit on two hosts with speculation. The first task of each query is slow, so Spark starts a second
attempt.

Arguments: the store, a directory for checkpoints and marker files, and SINK=TOPIC=WHO. WHO is the attempt that finishes
while the other waits after yielding all its rows: `first`, `second`, or `both` to finish together.
"""

import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql import SparkSession

from tests.spark.programs.sinks_without import SOURCES

WAIT_TIMEOUT_S = 200.0
PAUSE_S = 0.01
BATCH_ROWS = 500  # the sink gets most of a task's rows before its last batch


def slow_at_first(marks: Path, who: str) -> Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]:
    """Yield every row. Each attempt of the first task then waits for the other, as `who` specifies."""

    def hand_on(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        yield from batches
        context = TaskContext.get()
        assert context is not None
        if context.partitionId() != 0:
            return
        mine = context.attemptNumber()
        (marks / str(mine)).touch()
        waits_for = marks / str(1 - mine)
        if who == ("first", "second")[1 - mine]:
            waits_for = marks / "never"  # Spark kills it when the other attempt finishes
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not waits_for.exists():
            if time.monotonic() > deadline:
                raise RuntimeError(f"{waits_for} did not come")
            time.sleep(PAUSE_S)

    return hand_on


def main(store: str, scratch: str, *targets: str) -> None:
    spark = SparkSession.builder.getOrCreate()
    for each in SOURCES:
        spark.dataSource.register(each)
    reading = spark.readStream.format("jjq").options(topic="in", startingOffsets="earliest", minPartitions=3)
    frame = reading.load(store).select("value")
    for target in targets:
        sink, topic, who = target.split("=")
        marks = Path(scratch) / f"{topic}-marks"
        marks.mkdir()
        rows = frame.mapInArrow(slow_at_first(marks, who), "value binary")
        writing = rows.writeStream.format(sink).options(topic=topic, checkpointLocation=f"{scratch}/{topic}")
        query = writing.trigger(availableNow=True).start(store)
        query.awaitTermination()
        print(topic, *sorted(mark.name for mark in marks.iterdir()))
    spark.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
