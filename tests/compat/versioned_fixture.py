"""Fills a store with versions, a view, a default, a group of the consumer protocol and a stream that skips corrections.

Only the recorder runs `fill`.
"""

import json
from pathlib import Path

lazy from pyspark.sql import SparkSession

import jjq
from tests.compat.spark_process import call_in_new_spark, with_catalog

MEMBER = {"group_id": "modern", "member_id": "member", "rebalance_timeout_ms": 60_000}


def fill(location: str, directory: Path) -> None:
    """The stream has copied the numbers 1 to 3 of `source`, past the deletion of 1. Then 2 was deleted, and 4 arrived."""
    from tests.compat.keyed_fixture import serving

    call_in_new_spark(f"{__name__}:create_tables", location, directory)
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


def create_tables(spark: SparkSession, location: str, directory: Path) -> None:
    spark = with_catalog(spark, location)
    spark.sql("CREATE TABLE jjq.source (number BIGINT, label STRING DEFAULT 'plain')")
    spark.sql("CREATE VIEW jjq.topics.large AS SELECT number, label FROM jjq.source WHERE number > 3")
    spark.sql("INSERT INTO jjq.source (number) VALUES (1), (2)")
    _copy(spark, directory)
    spark.sql("DELETE FROM jjq.source WHERE number = 1")
    spark.sql("INSERT INTO jjq.source (number) VALUES (3)")
    _copy(spark, directory)


def insert_and_copy(spark: SparkSession, location: str, directory: Path) -> list[tuple]:
    """Inserts the number 5 without a label, continues the stream, and returns the rows of the view."""
    spark = with_catalog(spark, location)
    spark.sql("INSERT INTO jjq.source (number) VALUES (5)")
    _copy(spark, directory)
    return sorted(map(tuple, spark.table("jjq.topics.large").collect()))


def _copy(spark: SparkSession, directory: Path) -> None:
    writer = spark.readStream.option("skipChangeCommits", True).table("jjq.source").writeStream
    checkpoint = f"{directory}/checkpoint"
    writer.trigger(availableNow=True).toTable("jjq.sink", checkpointLocation=checkpoint).awaitTermination()
