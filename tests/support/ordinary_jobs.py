"""Ordinary Spark jobs that fill the table `sales` from a shop's orders, each with its way to backfill the first day."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming import DataStreamWriter

import jjq
import pyspark_jjq
from tests.support.spark_catalog import UPSERT

COLUMNS = "id BIGINT, day BIGINT, cents BIGINT"
KEYED = "TBLPROPERTIES (key 'id')"
CORRECTION_SQL = "SELECT 0L AS id, 0L AS day, 999L AS cents"


class Order(NamedTuple):
    id: int
    day: int
    cents: int


CORRECTION = Order(0, 0, 999)


@dataclass
class Shop:
    """The store and the current deployment of a job."""

    spark: SparkSession
    store: jjq.Store
    directory: Path
    checkpoints: Path
    condition: str = "true"  # the part of the job's code that a redeployment changes
    subscribers: set[str] = field(default_factory=set)

    def receive(self, orders: list[Order]) -> None:
        """Deliver orders in each form that a job reads: as rows, as JSON records and as a file."""
        rows = [order._asdict() for order in orders]
        lines = [json.dumps(row) for row in rows]
        for row in rows:
            self.store.topic("orders").push(row, **self._partition_of(row))
        self.store.topic("events").push_many(lines)
        (self.directory / "files").mkdir(exist_ok=True)
        (self.directory / "files" / f"{orders[0].day}.json").write_text("\n".join(lines))

    def _partition_of(self, row: dict) -> dict:
        return {} if self.store.topic("orders").key else {"partition": row["id"] % 2}

    def source(self, topic: str, subscriber: str = "job", **options) -> DataFrame:
        self.subscribers.add(subscriber)
        reader = self.spark.readStream.format("jjq").options(startingOffsets="earliest", subscriber=subscriber)
        return reader.load(self.store.location, topic=topic, **options)

    def orders(self, **options) -> DataFrame:
        return self.source("orders", **options).where(self.condition)

    def orders_table(self, **options) -> DataFrame:
        self.subscribers.add("job")
        return self.spark.readStream.options(subscriber="job", **options).table("jjq.orders").where(self.condition)

    def sink(self, rows: DataFrame, topic: str = "sales", **options) -> DataStreamWriter:
        return rows.writeStream.format("jjq").options(path=self.store.location, topic=topic, **options)

    def run(self, writer: DataStreamWriter, *, table: str | None = None, checkpoint: str = "job") -> None:
        writer = writer.trigger(availableNow=True).option("checkpointLocation", str(self.checkpoints / checkpoint))
        query = writer.start() if table is None else writer.toTable(table)
        query.awaitTermination()

    def run_batches(self, rows: DataFrame, write: Callable[[DataFrame, int], None]) -> None:
        self.run(rows.writeStream.foreachBatch(write))

    def save(self, rows: DataFrame, mode: str = "append", **options) -> None:
        rows.write.format("jjq").mode(mode).save(self.store.location, **options)


# Each backfill replaces day 0 of `sales` with CORRECTION. The session's overwrites are dynamic.


def replace_where(shop):
    shop.spark.sql(f"INSERT INTO jjq.sales REPLACE WHERE day = 0 {CORRECTION_SQL}")


def insert_into(shop):
    shop.spark.sql(CORRECTION_SQL).write.insertInto("jjq.sales", overwrite=True)


def overwrite_partitions(shop):
    shop.spark.sql(CORRECTION_SQL).writeTo("jjq.sales").overwritePartitions()


def save_partition(shop):
    shop.save(shop.spark.sql(CORRECTION_SQL), "overwrite", topic="sales", partitionBy="day")


def delete_and_insert(shop):
    shop.spark.sql("DELETE FROM jjq.sales WHERE day = 0")
    shop.spark.sql(f"INSERT INTO jjq.sales {CORRECTION_SQL}")


def overwrite_in_python(shop):
    shop.store.overwrite_topic("sales", [CORRECTION._asdict()], "day = 0")


def undo_a_mistake_first(shop):
    [version] = shop.store.topic("sales").versions(1)
    shop.store.delete_rows("sales", "day = 1")
    shop.store.restore_topic("sales", version=version.version)
    overwrite_in_python(shop)


def correct_the_source(shop):
    shop.store.overwrite_topic("orders", [CORRECTION._asdict()], "day = 0")


def correct_both_tables(shop):
    correct_the_source(shop)
    overwrite_in_python(shop)


@dataclass(frozen=True)
class Job:
    run: Callable[[Shop], None]
    backfill: Callable[[Shop], None] = replace_where
    expected_rows: Callable[[list[Order]], list[Order]] = list
    table_clause: str | None = None  # creates `sales` before the job starts
    source_key: str | None = None
    needs_checkpoint: bool = True  # otherwise a redeployment starts with a new one
    undoes_backfill: bool = False  # each run writes all of the job's state
    other_counts: Mapping[str, int] = field(default_factory=dict)  # the final rows of its other topics


JOBS: dict[str, Job] = {}


def job(**settings):
    def register(function):
        JOBS[function.__name__] = Job(function, **settings)
        return function

    return register


def daily_totals(orders):
    days = sorted({order.day for order in orders})
    return [Order(day, day, sum(order.cents for order in orders if order.day == day)) for day in days]


def sum_by_day(rows):
    return rows.groupBy("day").sum("cents").selectExpr("day AS id", "day", "`sum(cents)` AS cents")


def merge(actions):
    def write(rows, _batch_id):
        rows.createOrReplaceTempView("batch")
        rows.sparkSession.sql(f"MERGE INTO jjq.sales t USING batch b ON t.id = b.id {actions}")

    return write


@job(backfill=overwrite_partitions)
def format_copy(shop):
    shop.run(shop.sink(shop.orders()).partitionBy("day"))


@job(backfill=insert_into, needs_checkpoint=False)
def resumable_copy(shop):
    shop.run(shop.sink(shop.orders(resumeWriter="job"), writerId="job", deadLetter="dead").partitionBy("day"))


@job(backfill=overwrite_partitions)
def table_copy(shop):
    shop.run(shop.orders_table().writeStream.queryName("copy").partitionBy("day"), table="jjq.sales")


@job(backfill=delete_and_insert, needs_checkpoint=False)
def resumable_table_copy(shop):
    shop.run(shop.orders_table(resumeWriter="job").writeStream.option("writerId", "job"), table="jjq.sales")


@job(backfill=undo_a_mistake_first, needs_checkpoint=False)
def resumable_upsert(shop):
    shop.run(shop.sink(shop.orders(resumeWriter="job"), writerId="job", key="id"))


@job(needs_checkpoint=False)
def upsert_that_starts_over(shop):
    shop.run(shop.sink(shop.orders(), key="id").queryName("upsert"))


@job(backfill=overwrite_in_python)
def two_jobs_into_one_table(shop):
    shop.run(shop.sink(shop.orders().where("id % 2 = 0")))
    odd_orders = shop.orders(subscriber="odd", resumeWriter="odd").where("id % 2 = 1")
    shop.run(shop.sink(odd_orders, writerId="odd"), checkpoint="odd")


@job(needs_checkpoint=False, other_counts={"bronze": 8})
def json_to_bronze_to_silver(shop):
    events = shop.source("events", subscriber="bronze", resumeWriter="bronze")
    rows = events.selectExpr(f"from_json(string(value), '{COLUMNS}') AS order").select("order.*")
    shop.run(shop.sink(rows.where(shop.condition), "bronze", writerId="bronze"), checkpoint="bronze")
    shop.run(shop.sink(shop.source("bronze", resumeWriter="job"), writerId="job"))


@job()
def files_with_a_writer_id(shop):
    rows = shop.spark.readStream.schema(COLUMNS).json(str(shop.directory / "files"))
    shop.run(shop.sink(rows.where(shop.condition), writerId="job"))


@job(expected_rows=daily_totals)
def totals_in_update_mode(shop):
    shop.run(shop.sink(sum_by_day(shop.orders()), key="id", writerId="job").outputMode("update"))


@job(expected_rows=daily_totals, undoes_backfill=True)
def totals_in_complete_mode(shop):
    shop.run(sum_by_day(shop.orders_table()).writeStream.outputMode("complete"), table="jjq.sales")


@job(backfill=delete_and_insert)
def deduplication(shop):
    doubled_orders = shop.orders().selectExpr("*", "explode(array(1, 2))").drop("col")
    shop.run(shop.sink(doubled_orders.dropDuplicates(["id"])))


@job(needs_checkpoint=False)
def join_with_a_table(shop):
    rows = shop.orders(resumeWriter="job").join(shop.spark.table("jjq.calendar"), "day")
    shop.run(shop.sink(rows.select(*Order._fields), writerId="job"))


@job(table_clause=KEYED, needs_checkpoint=False)
def merge_upsert(shop):
    # Without a name, the query of the earlier checkpoint would stay listed for ten minutes.
    shop.run(shop.orders_table().writeStream.foreachBatch(merge(UPSERT)).queryName("merge"))


@job(table_clause="", backfill=overwrite_in_python)
def merge_that_only_inserts(shop):
    shop.run_batches(shop.orders_table(), merge("WHEN NOT MATCHED THEN INSERT *"))


@job(table_clause=KEYED, source_key="id", backfill=correct_the_source)
def merge_of_a_change_feed(shop):
    changes = shop.orders(readChangeFeed=True).where("_change_type != 'update_preimage'")
    shop.run_batches(changes, merge(f"WHEN MATCHED AND b._change_type = 'delete' THEN DELETE {UPSERT}"))


@job(backfill=correct_both_tables)
def copy_that_skips_corrections(shop):
    shop.run(shop.orders_table(skipChangeCommits=True).writeStream, table="jjq.sales")


@job(other_counts={"audit": 8})
def two_writes_in_each_batch(shop):
    def write(rows, batch_id):
        for topic in ("sales", "audit"):
            pyspark_jjq.write_batches(path=shop.store.location, topic=topic)(rows, batch_id)

    shop.run_batches(shop.orders(), write)


@job(backfill=save_partition, other_counts={"day-0": 2, "day-3": 2})
def txn_app_id_and_routing(shop):
    def write(rows, batch_id):
        shop.save(rows, topic="sales", txnAppId="job", txnVersion=batch_id)
        shop.save(rows.selectExpr("concat('day-', day) AS topic", "string(id) AS value"))

    shop.run_batches(shop.orders(), write)


@job(expected_rows=lambda orders: [order for order in orders if order.day == 0])
def other_sink_with_rare_writes(shop):
    def write(rows, _batch_id):
        rows.write.format("noop").mode("append").save()
        rare_rows = rows.where("day = 0")
        if not rare_rows.isEmpty():
            shop.save(rare_rows, topic="sales")

    shop.run_batches(shop.orders_table(), write)


@job(expected_rows=daily_totals, backfill=correct_the_source)
def full_refresh(shop):
    shop.save(sum_by_day(shop.spark.table("jjq.orders").where(shop.condition)), "overwrite", topic="sales")


@job(backfill=insert_into)
def daily_load(shop):
    rows = shop.spark.sql("SELECT * FROM jjq.orders WHERE day = (SELECT max(day) FROM jjq.orders)")
    rows.where(shop.condition).write.mode("overwrite").partitionBy("day").saveAsTable("jjq.sales")
