"""Compute departure delays by airport and hour, joined with the weather, exactly once.

    spark-submit --properties-file conf/spark-delays.conf spark_jobs/delays.py --store data/jjq --checkpoint data/delays

The job streams `flights` and `weather`, aggregates flights in one-hour windows, joins each finished window with that
airport's weather and appends it to `delays`. A window is finished when both topics have passed its end by --watermark;
later records for it are dropped. The job processes the available data in order of time and exits. With the same
checkpoint it resumes where it stopped, even after a crash.
"""

import argparse
import json
import time
from collections.abc import Sequence
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming.readwriter import DataStreamWriter

from pyspark_jjq import jobs

FLIGHT_COLUMNS = ["scheduled", "origin", "dep_delay"]
WEATHER_COLUMNS = ["time_hour", "origin", "temp", "wind_speed", "wind_gust", "precip", "visib"]
LATE_MINUTES = 15  # the threshold that airline statistics use


def pipeline(spark: SparkSession, options: argparse.Namespace) -> DataStreamWriter:
    store = jobs.store_options(options.store)

    def read(topic: str, columns: list[str], time_column: str, rows_per_batch: int) -> DataFrame:
        reader = spark.readStream.format("jjq").options(**store, topic=topic, startingOffsets="earliest")
        return reader.load(columns=",".join(columns), maxOffsetsPerTrigger=rows_per_batch, eventTimeOrder=time_column)

    # There are 13 flights for each weather record. Reading at that ratio keeps the join's state small.
    flights = read(options.flights, FLIGHT_COLUMNS, "scheduled", options.rows)
    weather = read(options.weather, WEATHER_COLUMNS, "time_hour", max(1, options.rows // 13))
    delays = with_weather(hourly_delays(flights, options.watermark), weather, options.watermark)
    return delays.writeStream.format("jjq").outputMode("append").options(**store, topic=options.output)


def hourly_delays(flights: DataFrame, watermark: str) -> DataFrame:
    """Aggregate flights by airport and scheduled hour. A flight without `dep_delay` was cancelled.

    Only integers are summed, so the result does not depend on the order of arrival.
    """
    is_late = F.col("dep_delay") > LATE_MINUTES
    return (
        flights.withWatermark("scheduled", watermark)
        .groupBy(F.window("scheduled", "1 hour"), "origin")
        .agg(
            F.count("*").alias("flights"),
            F.count_if(F.col("dep_delay").isNull()).alias("cancelled"),
            F.count_if(is_late).alias("late"),
            F.coalesce(F.sum("dep_delay"), F.lit(0)).alias("delay_minutes"),
            F.max("dep_delay").alias("max_delay"),
        )
    )


def with_weather(delays: DataFrame, weather: DataFrame, watermark: str) -> DataFrame:
    """Add the weather of the same hour, or nulls if there is none, and compute the means."""
    by_window = weather.withWatermark("time_hour", watermark).withColumn("window", F.window("time_hour", "1 hour"))
    departed = F.col("flights") - F.col("cancelled")
    return delays.join(by_window, ["window", "origin"], "left").select(
        F.col("window.start").alias("hour"),
        "origin",
        *["flights", "cancelled", "late", "delay_minutes", "max_delay"],
        F.try_divide("delay_minutes", departed).alias("mean_delay"),
        F.try_divide("late", departed).alias("share_late"),
        *WEATHER_COLUMNS[2:],
    )


def main(argv: Sequence[str] | None = None, spark: SparkSession | None = None) -> None:
    parser = jobs.Parser("delays.py", __doc__)
    parser.add_store()
    parser.add_argument("--checkpoint", required=True, help="checkpoint directory")
    parser.add_argument("--flights", default="flights", help="topic to read (default: %(default)s)")
    parser.add_argument("--weather", default="weather", help="topic to read (default: %(default)s)")
    parser.add_argument("--output", default="delays", help="topic to write, created if missing (default: %(default)s)")
    parser.add_argument("--watermark", default="2 hours", help="how late a record may arrive (default: %(default)s)")
    parser.add_argument("--rows", type=int, default=30_000, help="flights per micro-batch (default: %(default)s)")
    parser.add_argument("--report", type=Path, help="write the run's figures to this file, as JSON")
    options = parser.parse_args(argv)

    with jobs.session("delays", spark) as spark:
        writer = pipeline(spark, options).option("checkpointLocation", options.checkpoint).queryName("delays")
        began_at = time.monotonic()
        batches, rows = jobs.follow(writer.trigger(availableNow=True).start())
        figures = {"batches": batches, "rows": rows, "seconds": round(time.monotonic() - began_at, 3)}
        if options.report:
            options.report.write_text(json.dumps(figures))


if __name__ == "__main__":
    main()
