"""Fills a store with a topic that was corrected twice while it had consumers and a stream with skipChangeCommits.

Only the recorder runs `fill`.
"""

from pathlib import Path

lazy from pyspark.sql import SparkSession

import jjq
from tests.compat.spark_process import spark_process
lazy import pyspark_jjq


def fill(location: str, directory: Path) -> None:
    """`source` had the numbers 0 to 7. The stream has passed the deletion of 0, and stopped before that of 1 and the 7.

    The subscriber is at 3 and the group at 4. The channel has acknowledged 0, 1 and 4, and made 2 a dead letter.
    """
    with jjq.open(location, maintenance=False) as store:
        source = store.create_topic("source", schema={"number": int})
        source.push_many([{"number": number} for number in range(6)])
        with store.create_subscriber("source", "reader", start=0) as subscriber:
            subscriber.poll(3)
            subscriber.commit()
        with store.channel("source", "work", create=True, start=0, max_attempts=1) as channel:
            jobs = channel.receive(5)
            channel.ack_many([jobs[0], jobs[1], jobs[4]])
            jobs[2].reject()
            jobs[3].release()
        store.reset_group("group", 4, topic="source", create=True)
    with spark_process() as spark:
        spark.call(f"{__name__}:copy", location, directory)
        correct(location, deleted=0, pushed=6)
        spark.call(f"{__name__}:copy", location, directory)
    correct(location, deleted=1, pushed=7)


def correct(location: str, deleted: int, pushed: int) -> None:
    with jjq.open(location, maintenance=False) as store:
        source = store.topic("source")
        assert store.delete_rows("source", f"number = {deleted}") == 1
        source.push({"number": pushed})  # on the earlier handle, which works only if the topic was continued


def copy(spark: SparkSession, location: str, directory: Path) -> None:
    store = {"url" if "://" in location else "path": location}
    pyspark_jjq.register(spark)
    reader = spark.readStream.format("jjq").options(startingOffsets="earliest", skipChangeCommits=True, **store)
    writer = reader.load(topic="source").select("number").writeStream.format("jjq").trigger(availableNow=True)
    writer.start(topic="sink", checkpointLocation=f"{directory}/checkpoint", **store).awaitTermination()
