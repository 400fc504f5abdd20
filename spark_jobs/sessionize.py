"""Group each key's records into sessions, and write one record per session.

    spark-submit --properties-file conf/spark-defaults.conf spark_jobs/sessionize.py --store data/jjq \\
        --topic departures --time time_hour --key tailnum --gap "12 hours" --watermark "2 days" --sum distance \\
        --output duties --checkpoint data/checkpoints/sessionize

A session ends when its key has no record for --gap. It is written once, when the topic's event time has passed its end
by --watermark, so the last sessions stay open until later records arrive, with any key. Records that arrive later than
the watermark are dropped, as are records without a key or a time.
"""

import argparse
import sys
from collections.abc import Sequence

import pyarrow as pa
from pyspark.sql import SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming.readwriter import DataStreamWriter

from pyspark_jjq import jobs


def pipeline(spark: SparkSession, options: argparse.Namespace) -> DataStreamWriter:
    time = options.time
    key = options.key
    columns = ",".join(dict.fromkeys([time, key, *options.sums]))
    reader = spark.readStream.format("jjq").options(**jobs.source_options(options), columns=columns)
    records = reader.load(latestByKey=False, **jobs.time_order(options, time))
    sessions = (
        records.withWatermark(time, options.watermark)
        # Records without a key must still advance the watermark. Mentioning the time column stops Spark from moving
        # this filter ahead of it.
        .where(F.col(key).isNotNull() | F.col(time).isNull())
        .groupBy(F.session_window(time, options.gap).alias("session"), key)
        .agg(F.count("*").alias("records"), *[F.sum(name).alias(f"sum_{name}") for name in options.sums])
        .select(
            key,
            F.col("session.start").alias("first"),
            F.col("session.end").alias("until"),  # the last record's time plus the gap
            "records",
            *[f"sum_{name}" for name in options.sums],
        )
    )
    writer = sessions.writeStream.format("jjq").outputMode("append")
    return writer.options(**jobs.store_options(options.store), topic=options.output, keyColumn=key)


def check(options: argparse.Namespace) -> None:
    """Reject bad flags before Spark starts."""
    source = jobs.find_topic(options.store, options.topic, with_schema=True)
    jobs.require_changes_flag(source, options.changes)
    schema: pa.Schema = source.schema
    jobs.require_column("--time", options.time, schema.names)
    jobs.require_column("--key", options.key, schema.names)
    for name in options.sums:
        jobs.require_column("--sum", name, schema.names)
    kind = schema.field(options.time).type
    if not pa.types.is_timestamp(kind):
        raise jobs.Refused(f"--time: column {options.time!r} is {kind}, but must be a timestamp")


def parser() -> jobs.Parser:
    parser = jobs.Parser("sessionize.py", __doc__)
    parser.add_query()
    parser.add_source("topic to read; must have a schema")
    parser.add_changes()
    parser.add_output()
    parser.add_argument("--time", required=True, metavar="COLUMN", help="timestamp column with the event time")
    parser.add_argument("--key", required=True, metavar="COLUMN", help="column to group by")
    parser.add_argument("--gap", default="30 minutes", help="inactivity that ends a session (default: %(default)s)")
    parser.add_argument("--watermark", default="1 hour", help="how late a record may arrive (default: %(default)s)")
    parser.add_argument(
        "--sum", action="append", default=[], metavar="COLUMN", dest="sums", help="column to sum; repeatable"
    )
    return parser


def main(argv: Sequence[str] | None = None, spark: SparkSession | None = None) -> None:
    options = parser().parse_args(argv)
    check(options)
    with jobs.session("sessionize", spark) as spark:
        jobs.run_query(pipeline(spark, options), options, "sessionize")


if __name__ == "__main__":
    sys.exit(jobs.run("sessionize", main))
