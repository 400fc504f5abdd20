"""Overwrites of the tables that streams fill. The same checks run in a classic session and on Spark Connect."""

from dataclasses import dataclass
from pathlib import Path

import pytest
from pyspark.sql import SparkSession, functions

import jjq
import pyspark_jjq
from pyspark_jjq.write.partition_columns import PARTITIONED_BY, SESSION_MODE
from tests.support.spark_catalog import ANN, BOB, CY, PEOPLE, stored

NEW_BOB = (4, "Bob")


@dataclass
class Streams:
    """Copies `jjq.log`, which has PEOPLE, into other tables."""

    spark: SparkSession
    store: jjq.Store
    directory: Path

    def writer(self, topic):
        writer = self.spark.readStream.table("jjq.log").writeStream.trigger(availableNow=True)
        return writer.options(topic=topic, checkpointLocation=str(self.directory / topic))

    def new_rows(self):
        return self.spark.sql("SELECT 4L id, 'Bob' name")

    def overwrites(self, topic, **options):
        rows = self.new_rows()
        return [
            lambda: rows.write.options(**options).insertInto(f"jjq.{topic}", overwrite=True),
            lambda: rows.write.saveAsTable(f"jjq.{topic}", mode="overwrite", **options),
            lambda: rows.write.format("jjq").save(self.store.location, topic=topic, mode="overwrite", **options),
            rows.writeTo(f"jjq.{topic}").options(**options).overwritePartitions,
        ]

    def check_each(self, topic, writes, expected_rows):
        for index, write in enumerate(writes):
            write()
            assert stored(self.store, topic) == expected_rows, index
            self.store.overwrite_topic(topic, PEOPLE)


def every_spelling_declares_the_columns(streams):
    path = streams.store.location
    start = type(streams.writer("a")).start
    pyspark_jjq.register_catalog(streams.spark, path=path)
    assert type(streams.writer("a")).start is start
    queries = {
        "a": streams.writer("a").partitionBy("name", "id").format(source="jjq").start(path),
        "b": streams.writer("b").format("jjq").partitionBy("id").partitionBy(["name", "id"]).start(path),
        "c": streams.writer("c").partitionBy("id").start(path, format="jjq", partitionBy=["name", "id"]),
        "d": streams.writer("d").format("parquet").start(path, "jjq", "append", ("name", "id")),
    }
    streams.spark.conf.set("spark.sql.sources.default", "jjq")
    queries["e"] = streams.writer("e").partitionBy("name", "id").start(path)
    streams.spark.conf.unset("spark.sql.sources.default")
    for topic, query in queries.items():
        query.awaitTermination()
        assert dict(streams.store.topic(topic).config.properties) == {PARTITIONED_BY: "name,id"}, topic

    files = streams.directory / "files"
    streams.writer("f").format("jjq").start(str(files), format="json", partitionBy="id").awaitTermination()
    assert sorted(folder.name for folder in files.glob("id=*")) == ["id=1", "id=2", "id=3"]


def backfill_keeps_the_other_partitions(streams):
    streams.writer("parts").format("jjq").start(streams.store.location, partitionBy="name").awaitTermination()
    streams.spark.conf.set(SESSION_MODE, "dynamic")
    writes = [*streams.overwrites("parts"), lambda: streams.spark.sql("INSERT OVERWRITE jjq.parts VALUES (4, 'Bob')")]
    streams.check_each("parts", writes, [ANN, CY, NEW_BOB])


def backfill_is_refused_after_to_table_has_gained_a_column(streams):
    def run_stream(**columns):
        writer = streams.spark.readStream.table("jjq.log").writeStream.trigger(availableNow=True)
        writer.toTable("jjq.gained", checkpointLocation=str(streams.directory / "gained"), **columns).awaitTermination()

    run_stream(partitionBy="name")
    streams.spark.sql("INSERT INTO jjq.log VALUES (5, 'Bob')")
    run_stream(partitionBy=["name", "id"])
    streams.store.overwrite_topic("log", PEOPLE)
    with pytest.raises(Exception, match="'name,id'"):
        streams.new_rows().writeTo("jjq.gained").overwritePartitions()
    streams.spark.sql(f"ALTER TABLE jjq.gained SET TBLPROPERTIES ('{PARTITIONED_BY}' 'name,id')")
    streams.new_rows().writeTo("jjq.gained").overwritePartitions()
    assert stored(streams.store, "gained") == [ANN, BOB, CY, NEW_BOB, (5, "Bob")]


def ignored_static_option_warns_and_its_advice_replaces_all_rows(streams):
    streams.writer("days").format("jjq").start(streams.store.location, partitionBy="name").awaitTermination()
    streams.spark.conf.set(SESSION_MODE, "dynamic")
    insert_into, save_as_table, save, _ = streams.overwrites("days", partitionOverwriteMode="static")
    streams.check_each("days", [insert_into], [ANN, CY, NEW_BOB])
    advised_writes = [
        lambda: streams.new_rows().writeTo("jjq.days").overwrite(functions.lit(True)),
        lambda: streams.spark.sql("INSERT INTO jjq.days REPLACE WHERE true VALUES (4, 'Bob')"),
    ]
    streams.check_each("days", [*advised_writes, save, save_as_table], [NEW_BOB])


def table_without_partitions_takes_every_overwrite(streams):
    streams.writer("plain").format("jjq").start(streams.store.location).awaitTermination()
    streams.spark.conf.set(SESSION_MODE, "dynamic")
    streams.spark.sql("INSERT OVERWRITE jjq.plain SELECT * FROM jjq.plain WHERE id = 1")
    assert stored(streams.store, "plain") == [ANN]
    streams.check_each("plain", streams.overwrites("plain", partitionOverwriteMode="dynamic"), [NEW_BOB])

    streams.spark.conf.set(SESSION_MODE, "static")
    writer = streams.spark.readStream.table("jjq.log").writeStream.trigger(availableNow=True)
    writer = writer.option("retention", "1 hour")
    writer.toTable("jjq.named", checkpointLocation=str(streams.directory / "named")).awaitTermination()
    assert streams.store.topic("named").config.retention_us == 3_600_000_000
    streams.check_each("named", [streams.new_rows().writeTo("jjq.named").overwritePartitions], [NEW_BOB])


def unknown_partitioning_refuses_dynamic_overwrites(streams):
    spark = streams.spark
    rows = streams.new_rows()
    writer = streams.writer("t").format("jjq").partitionBy("name")
    type(writer).start.__wrapped__(writer, streams.store.location).awaitTermination()  # as without `register`
    refused_writes = {
        "static": [rows.writeTo("jjq.t").overwritePartitions],
        "dynamic": [
            *streams.overwrites("t"),
            *streams.overwrites("t", partitionOverwriteMode="dynamic"),
            lambda: spark.sql("INSERT OVERWRITE jjq.t VALUES (4, 'Bob')"),
        ],
    }
    for mode, writes in refused_writes.items():
        spark.conf.set(SESSION_MODE, mode)
        for write in writes:
            with pytest.raises(Exception, match=PARTITIONED_BY):
                write()
    assert stored(streams.store, "t") == [ANN, BOB, CY]

    streams.check_each("t", streams.overwrites("t", partitionedBy="name"), [ANN, CY, NEW_BOB])
    full_overwrites = [
        lambda: rows.write.mode("overwrite").option("partitionOverwriteMode", "static").insertInto("jjq.t"),
        lambda: rows.writeTo("jjq.t").overwrite(functions.lit(True)),
        lambda: spark.sql("INSERT INTO jjq.t REPLACE WHERE true VALUES (4, 'Bob')"),
        rows.writeTo("jjq.t").createOrReplace,
    ]
    streams.check_each("t", full_overwrites, [NEW_BOB])
    spark.conf.set(SESSION_MODE, "static")
    streams.check_each("t", refused_writes["static"], [NEW_BOB])


# Each check, and how many warnings it causes.
CHECKS = {
    every_spelling_declares_the_columns: 0,
    backfill_keeps_the_other_partitions: 0,
    backfill_is_refused_after_to_table_has_gained_a_column: 1,  # for the ignored partitionBy
    ignored_static_option_warns_and_its_advice_replaces_all_rows: 1,
    table_without_partitions_takes_every_overwrite: 7,  # lost timestamps, streamed rows, and each explicit request
    unknown_partitioning_refuses_dynamic_overwrites: 1,  # for the last write
}
