"""Fills a store with a topic that was corrected twice while it had consumers and a stream with skipChangeCommits.

Only the recorder runs `fill`. As a program, `fill|continue LOCATION DIRECTORY` does the work that needs Spark.
"""

import os
import sys
from pathlib import Path

import jjq
from tests.compat.harness import run_python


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
    run_python("-m", __name__, "fill", location, directory)
    correct(location, deleted=1, pushed=7)


def correct(location: str, deleted: int, pushed: int) -> None:
    with jjq.open(location, maintenance=False) as store:
        source = store.topic("source")
        assert store.delete_rows("source", f"number = {deleted}") == 1
        source.push({"number": pushed})  # on the earlier handle, which works only if the topic was continued


def main(step: str, location: str, directory: str) -> None:
    from pyspark.sql import SparkSession

    import pyspark_jjq

    def copy() -> None:
        reader = spark.readStream.format("jjq").options(startingOffsets="earliest", skipChangeCommits=True, **store)
        writer = reader.load(topic="source").select("number").writeStream.format("jjq").trigger(availableNow=True)
        writer.start(topic="sink", checkpointLocation=f"{directory}/checkpoint", **store).awaitTermination()

    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    os.chdir(Path(directory).parent)  # Spark leaves files in its working directory.
    settings = {"spark.ui.enabled": "false", "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1"}
    store = {"url" if "://" in location else "path": location}
    with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
        pyspark_jjq.register(spark)
        if step == "fill":
            copy()
            correct(location, deleted=0, pushed=6)
        copy()


if __name__ == "__main__":
    main(*sys.argv[1:])
