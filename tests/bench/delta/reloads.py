"""Reloads one day of a table without a key, and runs a stream on its change feed until a sum downstream is right.

Delta Lake's table is partitioned by day and has one file for each, so a reload rewrites no other rows.
"""

from abc import ABC, abstractmethod
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame
from pyspark.sql import functions as f
from pyspark.sql.streaming import DataStreamWriter, StreamingQuery

from tests.bench.delta import PEER
from tests.bench.run import Run, seconds
from tests.bench.spark_session import Place, session
from tests.bench.table import Row, at_most

DAYS = 100
SHOPS = 50
PARTITIONS = 2
ROUNDS = 5


def day_of_sales(day: int, count: int, load: int) -> pa.Table:
    """Each load of a day has the same IDs, and other values."""
    generator = np.random.default_rng([day, load])
    return pa.table(
        {
            "id": pa.arange(day * count, (day + 1) * count),
            "day": np.full(count, day),
            "shop": generator.integers(0, SHOPS, count),
            "customer": pa.array(generator.integers(0, 10**6, count)).cast(pa.string()),
            "cents": generator.integers(1, 50_000, count),
        }
    )


def cents_by_shop(sales: pa.Table) -> np.ndarray:
    return np.bincount(sales["shop"], sales["cents"], SHOPS).astype(np.int64)


class Timing(NamedTuple):
    reload_s: float
    stream_s: float


class Side(ABC):
    """A table of sales, and a stream that keeps each shop's revenue in a second table."""

    sales: str
    revenue: str

    def __init__(self, here: Place) -> None:
        self._here = here
        self._checkpoint = here.directory / f"checkpoint-{type(self).__name__}"
        self.reload_count = 0

    @abstractmethod
    def read_feed(self) -> DataFrame: ...

    @abstractmethod
    def start(self, writer: DataStreamWriter) -> StreamingQuery: ...

    @abstractmethod
    def reload(self, day: int, rows: DataFrame) -> None: ...

    def run_stream(self) -> None:
        sign = f.when(f.col("_change_type").isin("update_preimage", "delete"), -1).otherwise(1)
        sums = self.read_feed().groupBy("shop").agg(f.sum(sign * f.col("cents")).alias("cents"))
        writer = sums.writeStream.option("checkpointLocation", str(self._checkpoint))
        self.start(writer.trigger(availableNow=True)).awaitTermination()

    def check_sums(self, expected_cents: np.ndarray) -> None:
        rows = session().sql(f"SELECT shop, cents FROM {self.revenue}").collect()
        assert sorted(map(tuple, rows)) == list(enumerate(expected_cents.tolist())), self.revenue


class JjqSide(Side):
    sales = "jjq.sales"
    revenue = "jjq.revenue"

    def read_feed(self) -> DataFrame:
        return session().readStream.table("jjq.`sales$feed`")

    def start(self, writer: DataStreamWriter) -> StreamingQuery:
        return writer.outputMode("update").toTable(self.revenue)

    def reload(self, day: int, rows: DataFrame) -> None:
        rows.writeTo(self.sales).overwrite(f.col("day") == day)


class DeltaSide(Side):
    """Writes all sums in each micro-batch, which for so few is faster than a MERGE."""

    def __init__(self, here: Place) -> None:
        super().__init__(here)
        self._sales_path = str(here.directory / "delta-sales")
        self._revenue_path = str(here.directory / "delta-revenue")
        self.revenue = f"delta.`{self._revenue_path}`"

    def load(self, rows: DataFrame) -> None:
        writer = rows.repartition("day").write.format("delta").partitionBy("day")
        writer.option("delta.enableChangeDataFeed", "true").save(self._sales_path)

    def read_feed(self) -> DataFrame:
        return session().readStream.format("delta").option("readChangeFeed", True).load(self._sales_path)

    def start(self, writer: DataStreamWriter) -> StreamingQuery:
        return writer.outputMode("complete").format("delta").start(self._revenue_path)

    def reload(self, day: int, rows: DataFrame) -> None:
        rows.write.format("delta").mode("overwrite").option("replaceWhere", f"day = {day}").save(self._sales_path)


def compare(run: Run, here: Place) -> list[Row]:
    """Each round reloads another day from a Parquet file. The first run of each stream is not timed."""
    day_count = run.amount(DAYS, 10)
    rows_per_day = run.scaled(1_000_000, 1000)
    session().conf.set("spark.sql.shuffle.partitions", 2)  # one for each core, and so two state stores
    schema = day_of_sales(0, 1, 0).schema
    topic = here.store.create_topic("sales", schema=schema, partitions=PARTITIONS, history="7 days")
    here.store.create_topic("revenue", schema={"shop": int, "cents": int}, key="shop")
    first_cents = []
    for day in range(day_count):
        sales = day_of_sales(day, rows_per_day, load=0)
        topic.push_table(sales, writer_id="daily", batch_id=day)
        first_cents.append(cents_by_shop(sales))
    here.store.maintain()
    ours = JjqSide(here)
    theirs = DeltaSide(here)
    theirs.load(session().table(ours.sales))
    for side in (ours, theirs):
        side.run_stream()
        side.check_sums(sum(first_cents))

    reloads: list[tuple[int, Path, np.ndarray]] = []
    expected_cents = sum(first_cents)
    for number in range(run.amount(ROUNDS + 1, 1)):
        day = (day_count - 2 - 13 * number) % day_count
        sales = day_of_sales(day, rows_per_day, load=1)
        path = here.directory / f"day-{day}.parquet"
        pq.write_table(sales, path)
        expected_cents = expected_cents - first_cents[day] + cents_by_shop(sales)
        reloads.append((day, path, expected_cents))

    def measure(side: Side) -> Timing:
        day, path, cents = reloads[side.reload_count]
        side.reload_count += 1
        rows = session().read.parquet(str(path))
        timing = Timing(seconds(lambda: side.reload(day, rows)), seconds(side.run_stream))
        side.check_sums(cents)
        return timing

    timings = run.interleave({"jjq": lambda: measure(ours), PEER: lambda: measure(theirs)}, ROUNDS).values()
    what = f"reload of one of {day_count} days of {rows_per_day:,} rows, until a sum downstream is right"
    return [
        Row(what, PEER, "s", *([sum(timing) for timing in side] for side in timings), at_most(0.5)),
        Row("the reload alone", PEER, "s", *([timing.reload_s for timing in side] for side in timings)),
        Row("the stream alone", PEER, "s", *([timing.stream_s for timing in side] for side in timings)),
    ]
