"""Archive a topic's new records as Parquet or Delta, with one directory per date.

    spark-submit --properties-file conf/spark-defaults.conf spark_jobs/archive.py --store data/jjq \\
        --topic departures --time time_hour --output data/archive/departures --checkpoint data/checkpoints/archive

Each run continues where the previous one ended. The date comes from --time, or else from the record timestamp, in
Spark's time zone (UTC with conf/spark-defaults.conf). A topic with a schema is written with its columns plus
_partition, _offset and _timestamp. Other topics are written with key, value, topic, partition, offset, timestamp and
headers. The archive of a keyed topic has every change, including deletes.

Spark and Delta see each record once. Tools that list the Parquet files directly may also see files left by failed
tasks, and should deduplicate on partition and offset.
"""

import argparse
import contextlib
import json
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from time import monotonic
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException, StreamingQueryException
from pyspark.sql import SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T
from pyspark.sql.streaming.readwriter import DataStreamWriter

import jjq
from jjq.base import filesystem
from pyspark_jjq import jobs

REDACTION_CHECK_S = 30
MAPPING_MODE = "delta.columnMapping.mode"
NEED_COLUMN_MAPPING = frozenset(" ,;{}()\n\t=")  # otherwise, Delta refuses these characters in a name


def pipeline(spark: SparkSession, topic: jjq.Topic, options: argparse.Namespace) -> DataStreamWriter:
    reader = spark.readStream.format("jjq").options(**jobs.source_options(options))
    reader = reader.options(latestByKey=False, failOnNewColumns=True, skipChangeCommits=options.ignore_corrections)
    if topic.schema is None:
        records = reader.option("includeHeaders", True).load()
        time = "timestamp"
    else:
        records = reader.option("metadata", "_partition,_offset,_timestamp").load()
        time = options.time or "_timestamp"
    if options.date.lower() in map(str.lower, records.columns):  # withColumn ignores case
        raise jobs.Refused(f"--date: the topic already has a column {options.date!r}; choose another name")
    require_same_date(spark, options)
    check_types(spark, records.schema, options)
    dated_records = records.withColumn(options.date, F.to_date(F.col(quote_name(time))))
    if options.format == "delta":
        enable_delta_features(spark, dated_records.schema, options)
    return (
        dated_records.repartition(
            quote_name(options.date)
        )  # one file per date and micro-batch, instead of one per task
        .writeStream.format(options.format)
        .partitionBy(options.date)
        .option("mergeSchema", True)
        .option("path", options.output)
    )


def quote_name(name: str) -> str:
    return f"`{name.replace('`', '``')}`"


def enable_delta_features(spark: SparkSession, schema: T.StructType, options: argparse.Namespace) -> None:
    """Enable only the table features that the columns need, because each one excludes some older readers."""
    leaves = list(leaf_types(schema))
    table = f"delta.{quote_name(options.output)}"
    for name, kind in leaves:
        if isinstance(kind, T.DayTimeIntervalType):
            raise jobs.Refused(f"--format: Delta has no type for the duration column {name!r}; use --format parquet")
    mapped_columns = [name for name, _ in leaves if not NEED_COLUMN_MAPPING.isdisjoint(name)]
    ntz_columns = [name for name, kind in leaves if isinstance(kind, T.TimestampNTZType)]
    if last_batch(spark, f"{options.output}/_delta_log", ".json") < 0:
        if mapped_columns:  # a stream cannot set the properties of the table that it creates
            empty_frame = spark.range(0).select(
                [F.lit(None).cast(field.dataType).alias(field.name) for field in schema]
            )
            writer = empty_frame.write.format("delta").option(MAPPING_MODE, "name")
            writer.partitionBy(options.date).save(options.output)
    elif mapped_columns or ntz_columns:
        detail = spark.sql(f"DESCRIBE DETAIL {table}").collect()[0]

        def enable(setting: str, column: str) -> None:
            spark.sql(f"ALTER TABLE {table} SET TBLPROPERTIES ({setting})")
            warn(f"set {setting} on {options.output} for column {column!r}; its readers must support that")

        if mapped_columns and detail.properties.get(MAPPING_MODE, "none") == "none":
            enable(f"'{MAPPING_MODE}' = 'name'", mapped_columns[0])
        if ntz_columns and "timestampNtz" not in detail.tableFeatures:
            enable("'delta.feature.timestampNtz' = 'supported'", ntz_columns[0])


def require_same_date(spark: SparkSession, options: argparse.Namespace) -> None:
    """Reject a second name for the partition column, because Spark could no longer read the archive."""
    names = {unquote(name.partition("=")[0]).lower() for name in file_names(spark, options.output) if "=" in name}
    if names and options.date.lower() not in names:
        raise jobs.Refused(
            f"--date: {options.output} is partitioned by {min(names)!r}; to partition by {options.date!r}, use a new "
            "--output and --checkpoint"
        )


def check_types(spark: SparkSession, schema: T.StructType, options: argparse.Namespace) -> None:
    """Report widened columns. Delta casts to the table's types, and Spark cannot merge Parquet files that differ."""
    if options.format == "delta":
        last_written_batch = last_batch(spark, f"{options.output}/_delta_log", ".json")
    else:
        last_written_batch = last_batch(spark, f"{options.output}/_spark_metadata")
    archived_types = {}
    if last_written_batch >= 0:
        with contextlib.suppress(PySparkException, Py4JJavaError):  # no files yet, or their owner removed them
            archived_types = dict(leaf_types(spark.read.format(options.format).load(options.output).schema))
    for name, new_type in leaf_types(schema):
        old_type = archived_types.get(name, new_type)
        change = (
            f"column {name!r} is {new_type.simpleString()} in the topic, "
            f"but {old_type.simpleString()} in {options.output}"
        )
        if options.format == "parquet" and old_type != new_type:
            warn(f"{change}; give Spark the new types with spark.read.schema(...) to read the archive")
        elif loses_digits(new_type, old_type):
            raise jobs.Refused(f"{change}, which would lose digits; use a new --output and --checkpoint")


def loses_digits(source: T.DataType, target: T.DataType) -> bool:
    if isinstance(source, T.DecimalType) and isinstance(target, T.DecimalType | T.IntegralType):
        return source.scale > getattr(target, "scale", 0)
    return (
        source != target and isinstance(source, T.FractionalType) and isinstance(target, T.FloatType | T.IntegralType)
    )


def leaf_types(kind: T.DataType, *path: str) -> Iterator[tuple[str, T.DataType]]:
    """Yield the dotted name and the type of every field that is not a struct, array or map."""
    if isinstance(kind, T.StructType):
        for field in kind:
            yield from leaf_types(field.dataType, *path, field.name)
    elif isinstance(kind, T.ArrayType):
        yield from leaf_types(kind.elementType, *path, "element")
    elif isinstance(kind, T.MapType):
        yield from leaf_types(kind.keyType, *path, "key")
        yield from leaf_types(kind.valueType, *path, "value")
    else:
        yield ".".join(path), kind


def require_time_column(topic: jjq.Topic, column: str) -> None:
    if topic.schema is None:
        raise jobs.Refused(f"--time: topic {topic.name!r} has no schema, so the record timestamp is used; omit --time")
    jobs.require_column("--time", column, topic.schema.names)
    kind = topic.schema.field(column).type
    if not (pa.types.is_timestamp(kind) or pa.types.is_date(kind)):
        raise jobs.Refused(f"--time: column {column!r} is {kind}, but must be a timestamp or a date")


def require_delta(spark: SparkSession) -> None:
    try:
        spark.read.format("delta").load()
    except (PySparkException, Py4JJavaError) as error:
        if "DATA_SOURCE_NOT_FOUND" in str(error):
            raise jobs.Refused(
                "Spark was started without Delta; add these options to spark-submit:\n"
                f"    --packages io.delta:delta-spark_2.13:VERSION    (the version for Spark {spark.version})\n"
                "    --conf spark.sql.extensions=io.delta.sql.DeltaSparkSessionExtension\n"
                "    --conf spark.sql.catalog.spark_catalog=org.apache.spark.sql.delta.catalog.DeltaCatalog"
            ) from None


def require_matching_checkpoint(spark: SparkSession, options: argparse.Namespace) -> None:
    """Reject an archive that is ahead of the checkpoint, because the sink would skip the batch numbers that it has."""
    output = options.output
    checkpoint = options.checkpoint
    try:
        planned_batch = last_batch(spark, f"{checkpoint}/offsets")
        if options.format == "delta":
            written_batch = last_delta_batch(spark, options, is_new=planned_batch < 0)
        else:
            written_batch = last_batch(spark, f"{output}/_spark_metadata")
    except Py4JJavaError as error:  # for example, Spark has no file system for the URI
        raise jobs.Refused(f"--output, --checkpoint: {error.java_exception.getMessage()}") from None
    if written_batch > planned_batch:
        raise jobs.Refused(
            f"--output: {output} was written up to micro-batch {written_batch} by a query with a checkpoint other than "
            f"{checkpoint}; use that query's checkpoint, or another --output"
        )
    if written_batch < 0 and last_batch(spark, f"{checkpoint}/commits") >= 0:
        problem = f"{output} lacks the records that were already archived with {checkpoint}"
        if options.format == "parquet":  # Spark cannot read a file sink's log without its first batches
            raise jobs.Refused(f"--output: {problem}; use the previous --output, or a new --checkpoint")
        if last_batch(spark, f"{output}/_delta_log", ".json") < 0:
            warn(f"{problem}; for a complete archive, use a new --output and --checkpoint")


def last_delta_batch(spark: SparkSession, options: argparse.Namespace, is_new: bool) -> int:
    """Return the last batch that the checkpoint's query wrote to the table, or -1. Reject a second copy of the topic."""
    output = options.output
    checkpoint = options.checkpoint
    if last_batch(spark, f"{output}/_delta_log", ".json") < 0:
        return -1
    history = spark.sql(f"DESCRIBE HISTORY delta.{quote_name(output)}")
    rows = history.select("version", "operationParameters").collect()
    commits = {version: parameters or {} for version, parameters in rows}
    query_id = json.loads(read_text(spark, f"{checkpoint}/metadata") or "{}").get("id", "")
    own_batches = [int(commit["epochId"]) for commit in commits.values() if commit.get("queryId") == query_id]
    is_foreign = not own_batches and (is_new or 0 in commits)  # Delta drops old history, so its absence proves nothing
    if is_foreign and not options.append:
        require_other_source(spark, options)
    return max(own_batches, default=-1)


def require_other_source(spark: SparkSession, options: argparse.Namespace) -> None:
    """Compare the Delta table with the topic by partition and timestamp, because a correction changes offsets."""
    archive = spark.read.format("delta").load(options.output)
    reader = spark.read.format("jjq").options(**jobs.store_options(options.store), topic=options.topic)
    reader = reader.option("latestByKey", False)
    names = ["partition", "timestamp"]
    if jobs.find_topic(options.store, options.topic).schema is not None:
        names = ["_partition", "_timestamp"]
        reader = reader.option("metadata", ",".join(names))
    is_comparable = set(names) <= set(archive.columns)
    if is_comparable and not reader.load().select(names).join(archive, names, "semi").isEmpty():
        raise jobs.Refused(
            f"--output: {options.output} has records with the partitions and timestamps of those in {options.topic!r}, "
            f"so {options.checkpoint} could archive them twice; use the table's own checkpoint or another --output, or "
            "pass --append if they are from another source"
        )
    if not archive.isEmpty():  # an overwrite may have given the same rows new timestamps
        warn(
            f"{options.output} has rows that were not written with {options.checkpoint}; if they are from "
            f"{options.topic!r} before an overwrite, it will have both versions"
        )


def last_batch(spark: SparkSession, directory: str, suffix: str = ".compact") -> int:
    """Return the highest number in a log whose files are named like `7` or `9.compact`, or -1."""
    stems = [name.removesuffix(suffix) for name in file_names(spark, directory)]
    return max((int(stem) for stem in stems if stem.isdigit()), default=-1)


def file_names(spark: SparkSession, directory: str) -> list[str]:
    files, path = hadoop_path(spark, directory)
    if not hadoop_exists(files, path):
        return []
    return [status.getPath().getName() for status in files.listStatus(path)]


def hadoop_path(spark: SparkSession, location: str) -> tuple[Any, Any]:
    """Return the file system and the path."""
    path = spark._jvm.org.apache.hadoop.fs.Path(location)  # type: ignore[union-attr]
    return path.getFileSystem(spark._jsc.hadoopConfiguration()), path


def hadoop_exists(files: Any, path: Any) -> bool:
    """Return whether a path exists. Hadoop's local file system would call a path that it may not reach missing."""
    if files.getUri().getScheme() == "file":
        return filesystem.exists(path.toUri().getPath())
    return bool(files.exists(path))


def read_text(spark: SparkSession, location: str) -> str:
    """Return a small file's text, which is empty if the file is missing."""
    files, path = hadoop_path(spark, location)
    if not hadoop_exists(files, path):
        return ""
    with contextlib.closing(files.open(path)) as stream:
        return bytes(stream.readAllBytes()).decode()


def warn(message: str) -> None:
    print(f"archive: warning: {message}", file=sys.stderr, flush=True)


class RedactionWatch:
    """Warns of each redaction after the archive's start. Empty files in the checkpoint name those already seen."""

    def __init__(self, spark: SparkSession, options: argparse.Namespace) -> None:
        self._spark = spark
        self._options = options
        self._due_at = 0.0
        self._directory = f"{options.checkpoint}/jjq-redactions"
        self._last_seen_at = last_batch(spark, self._directory)
        is_new = last_batch(spark, f"{options.checkpoint}/offsets") < 0
        self._redacted_before_start = self._redacted_at() if is_new else 0

    def _redacted_at(self) -> int:
        with jjq.open(self._options.store, read_only=True) as store:
            return int(store.topic(self._options.topic).describe().get("redacted_at", 0))

    def poll(self) -> None:
        if monotonic() < self._due_at:
            return
        self._due_at = monotonic() + REDACTION_CHECK_S
        at_us = 0
        with contextlib.suppress(jjq.JjqError):  # the query handles an outage or a deleted topic
            at_us = self._redacted_at()
        if at_us > max(self._last_seen_at, 0):
            if at_us > self._redacted_before_start:
                warn(
                    f"topic {self._options.topic!r} was redacted at {datetime.fromtimestamp(at_us / 1e6, UTC):%FT%TZ}, and "
                    f"{self._options.output} may still have the erased values; erase them there too"
                )
            files, path = hadoop_path(self._spark, f"{self._directory}/{at_us}")
            files.create(path).close()
            self._last_seen_at = at_us


def run(spark: SparkSession, topic: jjq.Topic, options: argparse.Namespace) -> None:
    """Run the query, and restart it when the topic gains columns, because a running query's columns are fixed."""
    redactions = RedactionWatch(spark, options)
    while True:
        try:
            return jobs.run_query(pipeline(spark, topic, options), options, "archive", redactions.poll)
        except StreamingQueryException as error:
            if "with the option skipChangeCommits" in str(error) and not topic.key:
                warn("to pass over corrections, add --ignore-corrections, which sets skipChangeCommits")
            if "CAST_OVERFLOW_IN_TABLE_INSERT" in str(error):
                warn(
                    "to let Delta widen the archive's column, run this in Spark SQL and start the job again: ALTER TABLE "
                    f"delta.`{options.output}` SET TBLPROPERTIES ('delta.enableTypeWidening' = 'true')"
                )
            schema = topic.schema
            with contextlib.suppress(jjq.JjqError):
                topic = jobs.find_topic(options.store, options.topic)
            if topic.schema == schema:
                raise


def parser() -> jobs.Parser:
    parser = jobs.Parser("archive.py", __doc__)
    parser.add_query()
    parser.add_source()
    parser.add_argument("--output", type=jobs.path_or_uri, required=True, metavar="DIR", help="directory or URI")
    parser.add_argument("--format", choices=["parquet", "delta"], default="parquet", help="default: %(default)s")
    parser.add_argument("--time", metavar="COLUMN", help="column with the date (default: the record timestamp)")
    parser.add_argument("--date", default="date", metavar="NAME", help="name of the partition column (default: date)")
    text = "continue after a correction, whose changes the archive then lacks; otherwise the job stops"
    parser.add_argument("--ignore-corrections", action="store_true", help=text)
    text = "add to a Delta table even if it seems to have records of this topic from another checkpoint"
    parser.add_argument("--append", action="store_true", help=text)
    return parser


def main(argv: Sequence[str] | None = None, spark: SparkSession | None = None) -> None:
    options = parser().parse_args(argv)
    topic = jobs.find_topic(options.store, options.topic)
    if options.time is not None:
        require_time_column(topic, options.time)
    if options.append and options.format != "delta":
        raise jobs.Refused("--append: only one query can write to a Parquet archive; use --format delta")
    if topic.key and options.ignore_corrections:
        raise jobs.Refused("--ignore-corrections applies only to topics without a key; omit it")
    if topic.key:
        warn(
            f"topic {topic.name!r} is keyed, so the archive includes old versions and deletes; for its current rows, "
            f"run `jjq export {topic.name} rows.parquet --latest-by-key`"
        )
    with jobs.session("archive", spark) as spark:
        if options.format == "delta":
            require_delta(spark)
        require_matching_checkpoint(spark, options)
        run(spark, topic, options)


if __name__ == "__main__":
    sys.exit(jobs.run("archive", main))
