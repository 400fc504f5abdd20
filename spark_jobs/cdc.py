"""Turn a topic of Debezium's JSON change events into a keyed topic, exactly once.

    spark-submit --properties-file conf/spark-defaults.conf spark_jobs/cdc.py --store data/jjq \\
        --topic shop.public.orders --output orders --checkpoint data/checkpoints/cdc --follow

Snapshots, inserts and updates become rows. Deletes, tombstones and truncates become deletes. Read the output with
latest_by_key to get the current table. The key and the column types come from the events; events without a schema need
--columns. An event that cannot be applied exactly stops the job, and its micro-batch is not written. Skipped
values, and other possible differences from the table, are logged and recorded in the topic cdc-notes.OUTPUT.
"""

import argparse
import sys
from collections.abc import Sequence

from pyspark.sql import SparkSession
from pyspark.sql.streaming.readwriter import DataStreamWriter

import jjq
from pyspark_jjq import jobs
from pyspark_jjq.debezium import Replica


def pipeline(spark: SparkSession, replica: Replica, options: argparse.Namespace) -> DataStreamWriter:
    # A change can depend on the rows before it, so the driver applies each micro-batch in order. It must fit in memory.
    reader = spark.readStream.format("jjq").options(**jobs.source_options(options), maxBytesPerTrigger=64 << 20)
    events = reader.load().select("partition", "offset", "key", "value")
    return events.writeStream.foreachBatch(replica.apply_frame)


def parser() -> jobs.Parser:
    parser = jobs.Parser("cdc.py", __doc__)
    parser.add_query()
    parser.add_source("topic with the events of one table")
    parser.set_defaults(rows=50_000)
    parser.add_output()
    parser.add_argument("--partitions", type=jobs.positive, default=1, help="for a new topic (default: 1)")
    parser.add_argument(
        "--columns",
        metavar="LIST",
        help="how columns are encoded, such as 'id int32, price Decimal(10,2), seen MicroTimestamp'",
    )
    parser.add_argument(
        "--placeholder",
        default=Replica.PLACEHOLDER,
        metavar="TEXT",
        help="Debezium's unavailable.value.placeholder (default: %(default)s)",
    )
    parser.add_argument(
        "--allow-new-columns",
        action="store_true",
        help="continue if a column was renamed, replaced, rounded or added with a default; earlier rows need a snapshot",
    )
    parser.add_argument(
        "--skip-invalid",
        action="store_true",
        help="store null for values that do not fit or are unknown, and leave out unusable records; each is recorded",
    )
    return parser


def main(argv: Sequence[str] | None = None, spark: SparkSession | None = None) -> None:
    options = parser().parse_args(argv)
    jobs.find_topic(options.store, options.topic)  # reports a missing store, which `jjq.open` would create
    with jjq.open(options.store) as store:
        replica = Replica(
            store,
            options.topic,
            options.output,
            partitions=options.partitions,
            columns=options.columns,
            placeholder=options.placeholder,
            allow_new_columns=options.allow_new_columns,
            skip_lost=options.skip_lost,
            skip_invalid=options.skip_invalid,
        )
        with jobs.session("cdc", spark) as spark:
            jobs.run_query(pipeline(spark, replica, options), options, "cdc")


if __name__ == "__main__":
    sys.exit(jobs.run("cdc", main))
