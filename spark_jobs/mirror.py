"""Mirror a topic between Kafka and jjq, in either direction.

    spark-submit --packages org.apache.spark:spark-sql-kafka-0-10_2.13:4.2.0 \\
        --properties-file conf/spark-defaults.conf spark_jobs/mirror.py from-kafka --bootstrap-servers localhost:9092 \\
        --topic orders --store data/jjq --output orders --checkpoint data/checkpoints/from-kafka

The Kafka connector's version must match Spark's; the example uses Spark 4.2.

Writes to jjq are exactly once, and include only committed Kafka records. Writes to Kafka are at least once, because
Spark's Kafka sink has no transactions. --position adds a header with the jjq partition and offset, which consumers can
use to drop duplicates.

Keys, values and headers are kept in both directions. Timestamps are kept only in a jjq topic that uses producer time,
as one created by this job does. Mirroring one topic in both directions creates a loop. A keyed topic's deletes
reach Kafka as JSON in which _deleted is true.
"""

import argparse
import contextlib
import sys
from collections.abc import Sequence

from pyspark.errors import AnalysisException, PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming.readwriter import DataStreamWriter

import jjq
from pyspark_jjq import jobs

HEADERS = "array<struct<key:string,value:binary>>"
METADATA = ["_partition", "_offset", "_key", "_headers"]


def from_kafka(spark: SparkSession, options: argparse.Namespace) -> DataStreamWriter:
    reader = (
        spark.readStream.format("kafka")
        .option("kafka.bootstrap.servers", options.bootstrap_servers)
        .option("kafka.isolation.level", "read_committed")
        .options(**dict(options.kafka))
        .options(subscribe=options.topic, startingOffsets=options.starting, includeHeaders=True)
    )
    if options.rows is not None:
        reader = reader.option("maxOffsetsPerTrigger", options.rows)
    # Without the column `partition`, the sink partitions by key.
    partition = ["partition"] if options.keep_partitions else []
    records = reader.load().select("key", "value", "headers", "timestamp", *partition)
    create_output(options)
    return records.writeStream.format("jjq").options(**jobs.store_options(options.store), topic=options.output)


def to_kafka(spark: SparkSession, options: argparse.Namespace) -> DataStreamWriter:
    reader = spark.readStream.format("jjq").options(**jobs.source_options(options), latestByKey=False)
    if jobs.find_topic(options.store, options.topic).schema is None:
        records = reader.option("includeHeaders", True).load()
    else:
        records = reader.option("metadata", ",".join(METADATA)).load()
    return (
        kafka_rows(records, options.keep_partitions, options.position)
        .writeStream.format("kafka")
        .option("kafka.bootstrap.servers", options.bootstrap_servers)
        .options(**dict(options.kafka))
        .options(topic=options.output, includeHeaders=True)
    )


def kafka_rows(records: DataFrame, keep_partitions: bool, position: bool) -> DataFrame:
    """Select the columns of Kafka's sink. Rows of a topic with a schema, read with METADATA, become JSON."""
    if "_offset" in records.columns:
        row = F.struct(*[F.col(f"`{name}`") for name in records.columns if name not in METADATA])
        metadata = [F.col(name).alias(name.removeprefix("_")) for name in METADATA]
        records = records.select(F.to_json(row).alias("value"), *metadata)
    headers = F.col("headers")
    if position:
        text = F.concat_ws(":", "partition", "offset").cast("binary")
        header = F.struct(F.lit("jjq-position").alias("key"), text.alias("value"))
        headers = F.concat(F.coalesce(headers, F.array().cast(HEADERS)), F.array(header))
    partition = ["partition"] if keep_partitions else []
    return records.select("key", "value", headers.cast(HEADERS).alias("headers"), *partition)


def create_output(options: argparse.Namespace) -> jjq.Topic:
    """Return the jjq topic to write. A missing one is created with producer timestamps."""
    with jjq.open(options.store) as store:
        with contextlib.suppress(jjq.TopicExists):
            store.create_topic(options.output, partitions=options.partitions, timestamps="producer")
        topic = store.topic(options.output)
    if topic.schema is not None:
        raise jobs.Refused(f"topic {topic.name!r} has a schema, but Kafka's records are bytes; choose another --output")
    if topic.config.timestamps != "producer":
        print(f"mirror: topic {topic.name!r} uses broker timestamps, so Kafka's are not kept", file=sys.stderr)
    return topic


def require_kafka(spark: SparkSession) -> None:
    try:
        spark.read.format("kafka").load()
    except AnalysisException as error:
        # In Spark 4.2 this error has no condition name.
        if error.getCondition() == "KAFKA_DATA_SOURCE_NOT_ENABLED" or "Failed to find data source: kafka" in str(error):
            raise jobs.Refused(
                "Spark was started without its Kafka connector; add\n"
                f"    --packages org.apache.spark:spark-sql-kafka-0-10_2.13:{spark.version}\n"
                "to spark-submit, before the job's name. If that version has no connector yet, run this job with an\n"
                "earlier Spark: pip install 'pyspark==4.2.*' in a separate environment that also has jjq"
            ) from None
    except PySparkException, OSError:
        pass  # the connector is installed, and rejects the missing options


def parser() -> jobs.Parser:
    parser = jobs.Parser("mirror.py", __doc__)
    directions = parser.add_subparsers(required=True, metavar="from-kafka|to-kafka", dest="direction")

    def add_direction(name: str, description: str) -> jobs.Parser:
        direction = directions.add_parser(name, help=description, description=description)
        direction.add_query()
        direction.add_argument("--bootstrap-servers", required=True, metavar="HOST:PORT,...", help="Kafka's brokers")
        direction.add_argument(
            "--kafka",
            type=jobs.pair,
            action="append",
            default=[],
            metavar="NAME=VALUE",
            help="an option of Spark's Kafka connector, such as kafka.security.protocol=SASL_SSL; repeatable",
        )
        direction.add_argument("--output", required=True, metavar="TOPIC", help="topic to write")
        direction.add_argument("--keep-partitions", action="store_true", help="keep each record's partition number")
        return direction

    inbound = add_direction("from-kafka", "Copy a Kafka topic into jjq, exactly once.")
    inbound.add_argument("--topic", required=True, help="topic to read")
    inbound.add_argument("--rows", type=jobs.positive, metavar="N", help="maximum records per micro-batch")
    inbound.add_argument("--partitions", type=jobs.positive, default=1, help="for a new topic (default: 1)")
    inbound.add_argument(
        "--starting", choices=["earliest", "latest"], default="earliest", help="for the first run (default: earliest)"
    )
    outbound = add_direction("to-kafka", "Copy a jjq topic into Kafka, at least once.")
    outbound.add_source()
    outbound.add_argument("--position", action="store_true", help="add the header jjq-position: PARTITION:OFFSET")
    return parser


def main(argv: Sequence[str] | None = None, spark: SparkSession | None = None) -> None:
    options = parser().parse_args(argv)
    pipeline = from_kafka if options.direction == "from-kafka" else to_kafka
    with jobs.session("mirror", spark) as spark:
        require_kafka(spark)
        jobs.run_query(pipeline(spark, options), options, options.direction)


if __name__ == "__main__":
    sys.exit(jobs.run("mirror", main))
