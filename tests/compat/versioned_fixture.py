"""Fills a store with versions, a view, a default, a group of the consumer protocol and a stream that skips corrections.

Only the recorder runs `fill`. As a program, `fill|continue LOCATION DIRECTORY` does the work that needs Spark.
"""

import json
import os
import sys
from pathlib import Path

import jjq
from tests.compat.harness import run_python

MEMBER = {"group_id": "modern", "member_id": "member", "rebalance_timeout_ms": 60_000}


def fill(location: str, directory: Path) -> None:
    """The stream has copied the numbers 1 to 3 of `source`, past the deletion of 1. Then 2 was deleted, and 4 arrived."""
    from tests.compat.keyed_fixture import serving

    run_python("-m", __name__, "fill", location, directory)
    with jjq.open(location, maintenance=False) as store:
        store.delete_rows("source", "number = 2")
        store.topic("source").push_many([{"number": 4}], atomic=True)
        history = [(each.version, each.operation) for each in store.topic("source").versions()]
        (directory / "versions.json").write_text(json.dumps(history))
        store.create_topic("log").push_many([b"first", b"second"])
    with serving(location) as broker:
        wire = broker.wire()
        request = {"member_epoch": 0, "subscribed_topic_names": ["log"], "topic_partitions": []}
        epoch = wire.exchange("ConsumerGroupHeartbeat", **MEMBER, **request).member_epoch
        assert wire.commit("modern", "log", 1, "member", epoch) == 0


def main(step: str, location: str, directory: str) -> None:
    from pyspark.sql import SparkSession

    import pyspark_jjq

    def copy() -> None:
        writer = spark.readStream.option("skipChangeCommits", True).table("jjq.source").writeStream
        checkpoint = f"{directory}/checkpoint"
        writer.trigger(availableNow=True).toTable("jjq.sink", checkpointLocation=checkpoint).awaitTermination()

    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    os.chdir(Path(directory).parent)  # Spark leaves files in its working directory.
    settings = {"spark.ui.enabled": "false", "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1"}
    with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
        pyspark_jjq.register_catalog(spark, "jjq", **{"url" if "://" in location else "path": location})
        if step == "fill":
            spark.sql("CREATE TABLE jjq.source (number BIGINT, label STRING DEFAULT 'plain')")
            spark.sql("CREATE VIEW jjq.topics.large AS SELECT number, label FROM jjq.source WHERE number > 3")
            spark.sql("INSERT INTO jjq.source (number) VALUES (1), (2)")
            copy()
            spark.sql("DELETE FROM jjq.source WHERE number = 1")
        spark.sql(f"INSERT INTO jjq.source (number) VALUES ({3 if step == 'fill' else 5})")
        copy()
        print(json.dumps(sorted(spark.table("jjq.topics.large").collect())))


if __name__ == "__main__":
    main(*sys.argv[1:])
