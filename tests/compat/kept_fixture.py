"""Fills a store with kept segments, released and rejected jobs, and an update-mode stream of the format's adapter.

Only the recorder runs `fill`.
"""

from pathlib import Path

import pyarrow as pa
lazy from pyspark.sql import SparkSession

import jjq
from tests.compat.spark_process import call_in_new_spark
lazy import pyspark_jjq

ROWS = 300  # of a day, which fill more than half a segment, so that maintenance merges none


def day(number: int) -> pa.Table:
    return pa.table({"day": [number] * ROWS, "n": range(ROWS)})


def fill(location: str, directory: Path) -> None:
    """Day 1 of four was deleted. Of three jobs, one was acknowledged, one rejected and one released."""
    with jjq.open(location, maintenance=False) as store:
        days = store.create_topic("days", schema=day(0).schema, segment_bytes=16384, compression=None)
        for number in range(4):
            with store.stage() as stage:
                stage.write("days", day(number))
                store.commit(stage.finish())
        store.maintain()
        before = {segment.checksum for segment in days.segments() if segment.rows}
        store.delete_rows("days", "day = 1")
        assert len(before & {segment.checksum for segment in store.topic("days").segments()}) == 3

        store.create_topic("jobs").push_many([b"acknowledged", b"rejected", b"released"])
        channel = store.channel("jobs", "work", create=True, max_attempts=1, dead_letter="failed")
        acknowledged, rejected, released = channel.receive(3)
        acknowledged.ack()
        rejected.reject(reason="no such customer")
        released.release()

        words = pa.table({"word": ["a", "b", "a"]})
        store.create_topic("words", schema=words.schema).push_table(words)
    call_in_new_spark(f"{__name__}:count_words", location, directory)


def count_words(spark: SparkSession, location: str, directory: Path) -> None:
    store = {"url" if "://" in location else "path": location}
    pyspark_jjq.register(spark)
    words = spark.readStream.format("jjq").options(topic="words", startingOffsets="earliest", **store).load()
    writer = words.groupBy("word").count().writeStream.outputMode("update").format("jjq")
    writer.options(topic="counts", key="word", checkpointLocation=f"{directory}/checkpoint", **store)
    writer.trigger(availableNow=True).start().awaitTermination()
