"""Load a directory of CSV, JSON, Parquet or Arrow files into a topic, exactly once.

    spark-submit --properties-file conf/spark-defaults.conf spark_jobs/ingest.py --store data/jjq \\
        --files data/nyc2013/flights --null NA --output departures --key carrier --checkpoint data/checkpoints/ingest

The schema comes from the existing topic, from --schema or from inference, in that order. The checkpoint records which
files were read, so the next run loads only new ones. Move files into the directory when they are complete, because
later changes are not read.
"""

import argparse
import sys
from collections.abc import Sequence

from pyspark.sql import SparkSession
from pyspark.sql.streaming.readwriter import DataStreamWriter
from pyspark.sql.types import StructType

from pyspark_jjq import jobs


def pipeline(spark: SparkSession, files: jobs.FileStream, options: argparse.Namespace) -> DataStreamWriter:
    schema = choose_schema(spark, files, options)
    jobs.require_column("--key", options.key, schema.names)
    rows = files.read(spark, schema)
    writer = rows.writeStream.format("jjq").options(**jobs.store_options(options.store), topic=options.output)
    if not jobs.has_topic(options.store, options.output):
        writer = writer.option("partitions", options.partitions)
    if options.key is not None:
        writer = writer.option("keyColumn", options.key)
    return writer


def choose_schema(spark: SparkSession, files: jobs.FileStream, options: argparse.Namespace) -> StructType:
    """Return the columns to read. A file stream needs them before it reads the first file."""
    declared_schema = StructType.fromDDL(options.schema) if options.schema else StructType()
    if not isinstance(declared_schema, StructType):
        raise jobs.Refused("--schema needs names and types, such as 'carrier STRING, delay INT'")
    if jobs.has_topic(options.store, options.output):
        reader = spark.read.format("jjq").options(**jobs.store_options(options.store), topic=options.output)
        topic_schema = reader.load(latestByKey=False).schema  # with _deleted, so that files can delete keys
        require_subset(declared_schema, topic_schema, options.output)
        return topic_schema
    if options.schema:
        files.require_header(declared_schema.names, "--schema")
        return declared_schema
    return files.infer_schema(spark)


def require_subset(declared_schema: StructType, topic_schema: StructType, topic: str) -> None:
    """Reject a --schema that disagrees with the topic, because the topic's types would be used instead."""
    types = {field.name.lower(): field.dataType for field in topic_schema}
    for field in declared_schema:
        if types.get(field.name.lower()) != field.dataType:
            columns = topic_schema.simpleString().removeprefix("struct<").removesuffix(">")
            raise jobs.Refused(
                f"--schema: {field.name} {field.dataType.simpleString()} is not a column of topic {topic!r}, which has "
                f"{columns}; omit --schema, or choose another topic"
            )


def parser() -> jobs.Parser:
    parser = jobs.Parser("ingest.py", __doc__)
    parser.add_query()
    parser.add_output()
    parser.add_argument("--partitions", type=jobs.positive, default=1, help="for a new topic (default: 1)")
    parser.add_argument("--key", metavar="COLUMN", help="column that supplies the record keys")
    parser.add_argument(
        "--schema",
        metavar="DDL",
        help="columns of a new topic, such as 'carrier STRING, delay INT'; an existing topic must have them",
    )
    jobs.add_file_flags(parser)
    return parser


def main(argv: Sequence[str] | None = None, spark: SparkSession | None = None) -> None:
    options = parser().parse_args(argv)
    files = jobs.FileStream(options)
    if jobs.has_topic(options.store, options.output):
        topic = jobs.find_topic(options.store, options.output, with_schema=True)
        files.require_header(jobs.column_names(topic), f"topic {topic.name!r}")
    with jobs.session("ingest", spark) as spark:
        jobs.run_query(pipeline(spark, files, options), options, "ingest")


if __name__ == "__main__":
    sys.exit(jobs.run("ingest", main))
