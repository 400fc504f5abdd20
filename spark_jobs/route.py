"""Join a topic's records with a lookup table and route them to several topics.

    spark-submit --properties-file conf/spark-defaults.conf spark_jobs/route.py --store data/jjq \\
        --topic departures --dimension data/nyc2013/airlines.csv --on carrier --key tailnum \\
        --to late="dep_delay > 15" --to cancelled="dep_time IS NULL" --else punctual \\
        --checkpoint data/checkpoints/route

Each record is written as JSON, with the lookup table's columns, to every topic whose condition matches. Unmatched
records go to --else, or are dropped without it. A micro-batch reaches all its topics in one transaction.

The lookup table (the dimension) is a file or a topic, and is read again for each micro-batch. In a topic, the newest
record of each key is used.

A keyed --topic needs --changes. Its deletes have only their key, so route them with a condition such as
"_deleted OR dep_delay > 15".
"""

import argparse
import sys
from collections.abc import Sequence

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming.readwriter import DataStreamWriter

from jjq.base import filesystem
from pyspark_jjq import jobs


def pipeline(spark: SparkSession, options: argparse.Namespace) -> DataStreamWriter:
    rows = spark.readStream.format("jjq").options(**jobs.source_options(options), latestByKey=False).load()
    if options.on is not None:
        table = lookup_from_file(spark, options) if options.dimension else lookup_from_topic(spark, options)
        if shared_names := sorted((set(rows.columns) & set(table.columns)) - {options.on}):
            raise jobs.Refused(
                f"the topic and the dimension both have {', '.join(shared_names)}; rename it in one of them"
            )
        rows = rows.join(F.broadcast(table), options.on, "left")
    jobs.require_column("--key", options.key, rows.columns)

    # A null condition does not match. A record goes to a topic once, even if several conditions select it.
    topics = F.array(*[F.when(F.expr(condition), F.lit(topic)) for topic, condition in options.routes])
    topics = F.array_distinct(F.array_compact(topics))
    if options.otherwise is not None:
        topics = F.when(F.size(topics) == 0, F.array(F.lit(options.otherwise))).otherwise(topics)
    key = F.col(options.key) if options.key else F.lit(None)
    records = rows.select(
        F.explode(topics).alias("topic"),  # the sink writes each row to the topic in this column
        key.cast("string").alias("key"),
        F.to_json(F.struct(*[F.col(f"`{name}`") for name in rows.columns])).alias("value"),
    )
    return records.writeStream.format("jjq").options(**jobs.store_options(options.store))


def lookup_from_file(spark: SparkSession, options: argparse.Namespace) -> DataFrame:
    """Read --dimension. Its keys must be unique, or the join would duplicate records."""
    reader = spark.read.format(options.dimension.suffix.lstrip(".") or "parquet")
    table = reader.options(header=True, inferSchema=True).load(str(options.dimension))
    jobs.require_column("--on (in the dimension)", options.on, table.columns)
    duplicate = table.groupBy(options.on).count().where("count > 1").first()
    if duplicate:
        value, count = duplicate
        raise jobs.Refused(f"--dimension: {options.on} = {value!r} occurs {count} times; its values must be unique")
    return table


def lookup_from_topic(spark: SparkSession, options: argparse.Namespace) -> DataFrame:
    """Read the newest record of --dimension-topic for each value of --on, without deleted rows."""
    order = ["_timestamp", "_partition", "_offset"]
    reader = spark.read.format("jjq").options(**jobs.store_options(options.store), topic=options.dimension_topic)
    is_keyed = bool(jobs.find_topic(options.store, options.dimension_topic).key)
    records = reader.options(metadata=",".join(order), latestByKey=is_keyed, liveRead=True).load()
    jobs.require_column("--on (in the dimension)", options.on, records.columns)
    newest_rows = records.groupBy(options.on).agg(F.max_by(F.struct("*"), F.struct(*order)).alias("row"))
    return newest_rows.select("row.*").drop(*order)


def check(options: argparse.Namespace) -> None:
    """Reject bad flags before Spark starts."""
    has_dimension = options.dimension is not None or options.dimension_topic is not None
    has_join_column = options.on is not None
    if has_dimension != has_join_column:
        raise jobs.Refused("--on must be used together with --dimension or --dimension-topic")
    if options.dimension is not None and not filesystem.exists(options.dimension):
        raise jobs.Refused(f"--dimension: {options.dimension} does not exist")
    source = jobs.find_topic(options.store, options.topic, with_schema=True)
    jobs.require_changes_flag(source, options.changes)
    if options.dimension_topic is not None:
        jobs.find_topic(options.store, options.dimension_topic, with_schema=True)
    jobs.require_column("--on", options.on, jobs.column_names(source))
    for name in [*dict(options.routes), options.otherwise]:
        if name and jobs.has_topic(options.store, name) and jobs.find_topic(options.store, name).schema is not None:
            raise jobs.Refused(f"topic {name!r} has a schema, but this job writes JSON; choose another topic")


def route(text: str) -> tuple[str, str]:
    topic, condition = jobs.pair(text)
    return jobs.topic_name(topic), condition


def parser() -> jobs.Parser:
    parser = jobs.Parser("route.py", __doc__)
    parser.add_query()
    parser.add_source("topic to read; must have a schema")
    parser.add_changes()
    parser.add_argument(
        "--to",
        type=route,
        action="append",
        required=True,
        metavar="TOPIC=CONDITION",
        dest="routes",
        help="a topic, created if missing, and the SQL condition for its records; repeatable",
    )
    parser.add_argument("--else", type=jobs.topic_name, dest="otherwise", metavar="TOPIC", help="for unmatched records")
    tables = parser.add_mutually_exclusive_group()
    tables.add_argument(
        "--dimension", type=jobs.local_path, metavar="FILE", help="lookup table: .csv with a header, .json or .parquet"
    )
    tables.add_argument("--dimension-topic", metavar="TOPIC", help="typed topic to use as the lookup table")
    parser.add_argument("--on", metavar="COLUMN", help="join column of the topic and the lookup table")
    parser.add_argument("--key", metavar="COLUMN", help="column that supplies the output keys, as text")
    return parser


def main(argv: Sequence[str] | None = None, spark: SparkSession | None = None) -> None:
    options = parser().parse_args(argv)
    check(options)
    with jobs.session("route", spark) as spark:
        jobs.run_query(pipeline(spark, options), options, "route")


if __name__ == "__main__":
    sys.exit(jobs.run("route", main))
