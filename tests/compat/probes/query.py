"""Spark jobs that copy the topic `source`. Each takes a directory with a store and a checkpoint in it."""

import contextlib
import functools
from pathlib import Path

from pyspark.errors import PySparkException, StreamingQueryException
from pyspark.sql import DataFrame, SparkSession

import pyspark_jjq
from tests.compat.spark_process import with_catalog


def with_sink(rows: DataFrame, store: str, checkpoint: str) -> None:
    writer = rows.writeStream.format("jjq").trigger(availableNow=True)
    writer.start(store, topic="sink", checkpointLocation=checkpoint).awaitTermination()


def with_write_batches(rows: DataFrame, store: str, checkpoint: str, fail_in_batch: int | None = None) -> None:
    """Writes each micro-batch to `sink` in two parts, and between these to `copy`."""
    sink, copy = (pyspark_jjq.write_batches(path=store, topic=name) for name in ("sink", "copy"))

    def write(frame: DataFrame, batch_id: int) -> None:
        sink(frame.where("number % 2 = 0"), batch_id)
        copy(frame, batch_id)
        if batch_id == fail_in_batch:
            raise RuntimeError("interrupted")
        sink(frame.where("number % 2 = 1"), batch_id)

    writer = rows.writeStream.foreachBatch(write).trigger(availableNow=True)
    with contextlib.suppress(*(() if fail_in_batch is None else (StreamingQueryException,))):
        writer.start(checkpointLocation=checkpoint).awaitTermination()


def with_txn_app_id(rows: DataFrame, store: str, checkpoint: str) -> None:
    def write(frame: DataFrame, batch_id: int) -> None:
        frame.write.format("jjq").mode("append").save(store, topic="sink", txnAppId="copy", txnVersion=batch_id)

    writer = rows.writeStream.foreachBatch(write).trigger(availableNow=True)
    writer.start(checkpointLocation=checkpoint).awaitTermination()


def with_tables(rows: DataFrame, store: str, checkpoint: str) -> None:
    spark = with_catalog(rows.sparkSession, store)
    writer = spark.readStream.options(maxOffsetsPerTrigger=4).table("jjq.source").writeStream
    writer.trigger(availableNow=True).toTable("jjq.sink", checkpointLocation=checkpoint).awaitTermination()


def in_order_of_time(rows: DataFrame, store: str, checkpoint: str, fail_in_batch: int | None = None) -> None:
    """Copies each number with the ID of its micro-batch."""
    sink = pyspark_jjq.write_batches(path=store, topic="sink")

    def write(frame: DataFrame, batch_id: int) -> None:
        if batch_id == fail_in_batch:
            raise RuntimeError("interrupted")
        sink(frame.selectExpr("number", f"{batch_id} AS batch"), batch_id)

    reader = rows.sparkSession.readStream.format("jjq").options(topic="source", startingOffsets="earliest")
    writer = reader.load(store, maxOffsetsPerTrigger=4, eventTimeOrder="seen").writeStream.foreachBatch(write)
    with contextlib.suppress(*(() if fail_in_batch is None else (StreamingQueryException,))):
        writer.trigger(availableNow=True).start(checkpointLocation=checkpoint).awaitTermination()


def with_change_feed(rows: DataFrame, store: str, checkpoint: str) -> None:
    reader = rows.sparkSession.readStream.format("jjq").options(topic="source", maxOffsetsPerTrigger=4)
    with_sink(reader.load(store, readChangeFeed=True).selectExpr("number", "_change_type AS change"), store, checkpoint)


def with_commits(rows: DataFrame, store: str, checkpoint: str) -> None:
    reader = rows.sparkSession.readStream.format("jjq").options(topic="source", readChangeFeed=True, startingVersion=2)
    feed = reader.load(store).selectExpr("number", "_change_type AS change", "_commit_version AS version")
    with_sink(feed, store, checkpoint)


def with_resumable_writer(rows: DataFrame, store: str, checkpoint: str) -> None:
    """Gives the multiples of three a null key, so that they become dead letters."""
    reader = rows.sparkSession.readStream.format("jjq").options(topic="source", startingOffsets="earliest")
    numbers = reader.load(store, resumeWriter="copy", subscriber="copy", maxOffsetsPerTrigger=4)
    keyed_rows = numbers.selectExpr("IF(number % 3 = 0, NULL, number) AS id", "number")
    writer = keyed_rows.writeStream.format("jjq").options(topic="sink", key="id", writerId="copy", deadLetter="dead")
    writer.trigger(availableNow=True).start(store, checkpointLocation=checkpoint).awaitTermination()


def with_fenced_writer(rows: DataFrame, store: str, checkpoint: str) -> str | None:
    """Returns the error of a query whose writer another query has resumed."""
    try:
        with_resumable_writer(rows, store, str(Path(checkpoint).with_name("fenced_checkpoint")))
    except StreamingQueryException as error:
        return str(error)
    return None


def _with_days(rows: DataFrame) -> DataFrame:
    return rows.selectExpr("number", "number div 2 AS day", "timestamp_seconds(number * 12 * 3600) AS ts")


def with_partition_columns(rows: DataFrame, store: str, checkpoint: str) -> None:
    """Streams into `sink` with the option partitionedBy, and copies that table to `by_time`, which has days(ts)."""
    writer = _with_days(rows).writeStream.format("jjq").options(topic="sink", partitionedBy="day")
    writer.trigger(availableNow=True).start(store, checkpointLocation=checkpoint).awaitTermination()
    spark = with_catalog(rows.sparkSession, store)
    spark.sql("CREATE TABLE IF NOT EXISTS jjq.by_time PARTITIONED BY (days(ts)) AS SELECT * FROM jjq.sink")


def with_backfills(rows: DataFrame, store: str, checkpoint: str) -> None:
    """Replaces the second day of both partitioned tables with the number 3 alone."""
    spark = with_catalog(rows.sparkSession, store)
    for table in ("jjq.sink", "jjq.by_time"):
        _with_days(spark.sql("SELECT 3L AS number")).writeTo(table).overwritePartitions()


def with_partition_by(rows: DataFrame, store: str, checkpoint: str, columns: tuple[str, ...] = ("day",)) -> None:
    """Streams into `sink`. Spark drops the `partitionBy` unless this process has called `register`."""
    writer = _with_days(rows).writeStream.format("jjq").trigger(availableNow=True)
    if columns:
        writer = writer.partitionBy(*columns)
    writer.start(store, topic="sink", checkpointLocation=checkpoint).awaitTermination()


def after_register(rows: DataFrame, store: str, checkpoint: str, columns: tuple[str, ...]) -> None:
    pyspark_jjq.register(rows.sparkSession)
    reader = rows.sparkSession.readStream.format("jjq").options(topic="source", startingOffsets="earliest")
    with_partition_by(reader.load(store, maxOffsetsPerTrigger=4), store, checkpoint, columns)


def with_backfill(rows: DataFrame, store: str, checkpoint: str) -> None:
    """Overwrites `sink` dynamically with the number 3, which belongs to the second day."""
    spark = with_catalog(rows.sparkSession, store)
    _with_days(spark.sql("SELECT 3L AS number")).writeTo("jjq.sink").overwritePartitions()


def with_refused_backfill(rows: DataFrame, store: str, checkpoint: str) -> str | None:
    """Returns the error of a dynamic overwrite."""
    try:
        with_backfill(rows, store, checkpoint)
    except PySparkException as error:
        return str(error)
    return None


def with_further_partition_column(rows: DataFrame, store: str, checkpoint: str) -> None:
    """Streams with `partitionBy("day", "ts")` into a table that declares only `day`."""
    spark = with_catalog(rows.sparkSession, store)
    spark.sql("CREATE TABLE IF NOT EXISTS jjq.sink (number BIGINT, day BIGINT, ts TIMESTAMP) PARTITIONED BY (day)")
    after_register(rows, store, checkpoint, ("day", "ts"))


def with_named_backfill(rows: DataFrame, store: str, checkpoint: str) -> None:
    """Replaces the row of the number 3 with the number 30, by both of the stream's partition columns."""
    spark = with_catalog(rows.sparkSession, store)
    backfill = _with_days(spark.sql("SELECT 3L AS number")).selectExpr("30L AS number", "day", "ts")
    backfill.writeTo("jjq.sink").option("partitionedBy", "day,ts").overwritePartitions()


def from_earliest(rows: DataFrame, store: str, checkpoint: str, *, fails: bool = False) -> None:
    """Runs the query `copy`. With `fails`, its tasks raise an error."""
    pyspark_jjq.register(rows.sparkSession)
    reader = rows.sparkSession.readStream.format("jjq").options(topic="source", startingOffsets="earliest")
    number = "IF(number < 0, number, raise_error('interrupted')) AS number" if fails else "number"
    writer = reader.load(store).selectExpr(number).writeStream.format("jjq").queryName("copy")
    with contextlib.suppress(*((StreamingQueryException,) if fails else ())):
        writer.trigger(availableNow=True).start(store, topic="sink", checkpointLocation=checkpoint).awaitTermination()


def from_default_start(rows: DataFrame, store: str, checkpoint: str, *, fails: bool = False) -> None:
    """Runs the query `copy` without starting options. With `fails`, its function raises an error."""
    pyspark_jjq.register(rows.sparkSession)
    sink = pyspark_jjq.write_batches(path=store, topic="sink")

    def write(frame: DataFrame, batch_id: int) -> None:
        if fails:
            raise RuntimeError("interrupted")
        sink(frame, batch_id)

    numbers = rows.sparkSession.readStream.format("jjq").load(store, topic="source").select("number")
    writer = numbers.writeStream.foreachBatch(write).queryName("copy").trigger(availableNow=True)
    with contextlib.suppress(*((StreamingQueryException,) if fails else ())):
        writer.start(checkpointLocation=checkpoint).awaitTermination()


def from_version(rows: DataFrame, store: str, checkpoint: str) -> None:
    reader = rows.sparkSession.readStream.format("jjq").options(topic="source", startingVersion=2)
    with_sink(reader.load(store, skipChangeCommits=True), store, checkpoint)


def across_corrections(rows: DataFrame, store: str, checkpoint: str, fail_at: str = "false") -> None:
    """Copies a feed from its first version. It fails in the micro-batch that has a change with the condition."""
    sink = pyspark_jjq.write_batches(path=store, topic="sink")

    def write(frame: DataFrame, batch_id: int) -> None:
        if not frame.where(fail_at).isEmpty():
            raise RuntimeError("interrupted")
        sink(frame, batch_id)

    reader = rows.sparkSession.readStream.format("jjq").options(topic="source", readChangeFeed=True, startingVersion=1)
    feed = reader.load(store, maxOffsetsPerTrigger=4).selectExpr("number", "_change_type AS change")
    writer = feed.writeStream.foreachBatch(write).trigger(availableNow=True)
    with contextlib.suppress(*(() if fail_at == "false" else (StreamingQueryException,))):
        writer.start(checkpointLocation=checkpoint).awaitTermination()


JOBS = {
    "from_version": from_version,
    "across_corrections": across_corrections,
    "before_correction": functools.partial(across_corrections, fail_at="number = 4"),
    "in_correction": functools.partial(across_corrections, fail_at="change = 'delete'"),
    "further_column": with_further_partition_column,
    "named_backfill": with_named_backfill,
    "earliest": from_earliest,
    "failing_earliest": functools.partial(from_earliest, fails=True),
    "default_start": from_default_start,
    "failing_default_start": functools.partial(from_default_start, fails=True),
    "by_day": functools.partial(after_register, columns=("day",)),
    "unpartitioned": functools.partial(after_register, columns=()),
    "unregistered": with_partition_by,
    "backfill": with_backfill,
    "refused_backfill": with_refused_backfill,
    "partitioned": with_partition_columns,
    "backfills": with_backfills,
    "resumable": with_resumable_writer,
    "fenced": with_fenced_writer,
    "commits": with_commits,
    "feed": with_change_feed,
    "replay": in_order_of_time,
    "interrupted_replay": functools.partial(in_order_of_time, fail_in_batch=2),
    "catalog": with_tables,
    "sink": with_sink,
    "txn": with_txn_app_id,
    "write_batches": with_write_batches,
    "interrupted": functools.partial(with_write_batches, fail_in_batch=1),
}


def run(spark: SparkSession, job: str, directory: Path) -> str | None:
    store = str(directory / "store")
    reader = spark.readStream.format("jjq").options(subscribe="source", subscriber="query")
    rows = reader.options(startingOffsets="earliest", maxOffsetsPerTrigger=4).load(store)
    return JOBS[job](rows, store, str(directory / "checkpoint"))
