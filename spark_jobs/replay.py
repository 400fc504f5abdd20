"""Copy a time range of one topic into another.

    spark-submit --properties-file conf/spark-defaults.conf spark_jobs/replay.py --store data/jjq \\
        --topic departures --since 2013-01-01T00:00:00Z --where "origin = 'JFK'" --output departures-again

The range includes --since and excludes --until, by record timestamp. Each is an ISO 8601 time with a zone, or a
relative time such as "-10 minutes".

A topic without a schema keeps its keys, values, headers and partitions. It also keeps timestamps if the output topic
uses producer time, as one created by this job does. A topic with a schema keeps its columns and takes keys from --key;
the copies have no headers and carry the time of writing.

When a keyed or compacted topic is copied to another one, --where selects a part of the table: a row that is deleted, or
no longer matches, is deleted in the copy. A condition that names _deleted selects records instead.

All rows are written in one commit. With --name, repeating the command adds nothing.
"""

import argparse
import contextlib
import functools
import json
import re
import sys
from collections.abc import Sequence

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

import jjq
from pyspark_jjq import jobs


def pipeline(spark: SparkSession, source: jjq.Topic, options: argparse.Namespace) -> None:
    store = jobs.store_options(options.store)
    read = functools.partial(load, spark, options.store, source, options.since, options.until)
    rows = read()
    if options.where:
        rows = rows.where(options.where)

    target = create_output(options, source)  # only now, after Spark has accepted --where
    selects_rows = options.where and not re.search(r"(?i)\b_deleted\b", options.where)
    if selects_rows and is_table_copy(source, target):
        changes = read(metadata="_partition,_offset") if source.key else read()
        rows = filter_table_changes(changes, load(spark, options.store, target), options.where, source)
    if source.schema is None:
        rows = rows.drop("topic")
        if target.partitions != source.partitions:
            rows = rows.drop("partition")  # the sink then partitions by key
    writer = rows.write.format("jjq").mode("append").options(**store, topic=options.output)
    if options.key is not None:
        writer = writer.option("keyColumn", options.key)
    if options.name is not None:
        writer = writer.options(writerId=options.name, batchId=0)
    writer.save()


def load(
    spark: SparkSession,
    location: str,
    topic: jjq.Topic,
    since: str | None = None,
    until: str | None = None,
    **more: str,
) -> DataFrame:
    """Return the records of a range. If `history` has dropped the first ones, their table takes their place."""

    def read(**options: str | None) -> DataFrame:
        set_options = {"latestByKey": "false"} | {name: value for name, value in options.items() if value is not None}
        reader = spark.read.format("jjq").options(
            **jobs.store_options(location), **more, **set_options, topic=topic.name
        )
        return reader.option("includeHeaders", topic.schema is None).load()

    with jjq.open(location, read_only=True) as store:
        current_topic = store.topic(topic.name)
        start_offsets = {offsets.partition: offsets.start for offsets in current_topic.offsets()}
        has_base = any(snapshot.is_base for snapshot in current_topic.table_snapshots())
    if since is not None or topic.config.history_us is None or not has_base:
        # With this strategy, a range that starts after the last record is empty instead of an error.
        return read(startingTimestamp=since, startingOffsetsByTimestampStrategy="latest", endingTimestamp=until)
    if until is not None:
        read(latestByKey="true", endingTimestamp=until).isEmpty()  # fails if the table at that time is gone
    boundary = json.dumps({topic.name: start_offsets})
    base_rows = read(latestByKey="true", endingOffsets=boundary)
    if topic.key:
        base_rows = base_rows.withColumn("_deleted", F.lit(False))
    return base_rows.unionByName(read(startingOffsets=boundary, endingTimestamp=until))


def is_table_copy(source: jjq.Topic, target: jjq.Topic) -> bool:
    if source.schema is None:
        return source.config.cleanup_policy == "compact"
    return bool(source.key) and source.key == target.key


def filter_table_changes(changes: DataFrame, copied_rows: DataFrame, condition: str, source: jjq.Topic) -> DataFrame:
    """Return the changes of each key that has matched, here or in the output. Those that do not match become deletes."""
    key = [quote_name(name) for name in source.key or ["key"]]
    matched_keys = changes.where(condition).select(*key).union(copied_rows.where(condition).select(*key))
    matches = F.coalesce(F.expr(condition), F.lit(False))
    if source.key:
        retained_names = {*source.key, source.config.sequence_by, "_partition", "_offset"}
        values = {
            name: F.when(matches, F.col(quote_name(name))) for name in changes.columns if name not in retained_names
        }
        order = ["_partition", "_offset"]
        new_columns = values | {"_deleted": F.col("_deleted") | ~matches}
    else:
        order = ["partition", "offset"]
        new_columns = {"value": F.when(matches, F.col("value"))}
        changes = changes.where(F.col("key").isNotNull() | matches)
    new_changes = changes.withColumns(new_columns).alias("own")
    keys = matched_keys.alias("other")
    same_key = [F.col(f"own.{name}").eqNullSafe(F.col(f"other.{name}")) for name in key]
    rows = new_changes.join(keys, same_key, "left_semi").repartition(order[0]).sortWithinPartitions(*order)
    return rows.drop("_partition", "_offset")


def quote_name(column: str) -> str:
    return "`" + column.replace("`", "``") + "`"


def create_output(options: argparse.Namespace, source: jjq.Topic) -> jjq.Topic:
    """Return the output topic. A missing one is created like the source."""
    with jjq.open(options.store) as store:
        with contextlib.suppress(jjq.TopicExists):
            if source.schema is None:
                store.create_topic(options.output, partitions=source.partitions, timestamps="producer")
            else:
                key = None if options.key else source.key
                sequence = None if options.key else source.config.sequence_by
                store.create_topic(
                    options.output, partitions=source.partitions, schema=source.schema, key=key, sequence_by=sequence
                )
        target = store.topic(options.output)
    require_same_kind(source, target)
    return target


def require_same_kind(source: jjq.Topic, target: jjq.Topic) -> None:
    for typed_topic, raw_topic in ((source, target), (target, source)):
        if typed_topic.schema is not None and raw_topic.schema is None:
            raise jobs.Refused(
                f"topic {typed_topic.name!r} has a schema and {raw_topic.name!r} has none; choose another --output"
            )


def check(options: argparse.Namespace, source: jjq.Topic) -> None:
    """Reject bad flags before Spark starts."""
    if options.output == options.topic:
        raise jobs.Refused("--output must differ from --topic")
    if options.key is not None and source.schema is None:
        raise jobs.Refused(f"--key: topic {source.name!r} has no schema, so its keys are kept; omit --key")
    jobs.require_column("--key", options.key, jobs.column_names(source))
    if jobs.has_topic(options.store, options.output):
        require_same_kind(source, jobs.find_topic(options.store, options.output))


def records_written(options: argparse.Namespace) -> int:
    """Return how many records the output topic has ever received."""
    with contextlib.suppress(jjq.TopicNotFound), jjq.open(options.store, read_only=True) as store:
        return sum(offsets.end for offsets in store.topic(options.output).offsets())
    return 0


def parser() -> jobs.Parser:
    parser = jobs.Parser("replay.py", __doc__)
    parser.add_store()
    parser.add_argument("--topic", required=True, help="topic to read")
    parser.add_output()
    parser.add_argument("--since", type=jobs.instant, metavar="TIME", help="start time, inclusive (default: earliest)")
    parser.add_argument("--until", type=jobs.instant, metavar="TIME", help="end time, exclusive (default: latest)")
    parser.add_argument("--where", metavar="CONDITION", help="SQL condition that selects records")
    parser.add_argument("--key", metavar="COLUMN", help="key column, for a topic with a schema")
    parser.add_argument("--name", metavar="NAME", help="deduplicate repeated runs under this name")
    return parser


def main(argv: Sequence[str] | None = None, spark: SparkSession | None = None) -> None:
    options = parser().parse_args(argv)
    source = jobs.find_topic(options.store, options.topic)
    check(options, source)
    with jobs.session("replay", spark) as spark:
        rows_before = records_written(options)
        pipeline(spark, source, options)
    added_rows = records_written(options) - rows_before
    noun = "row" if added_rows == 1 else "rows"
    print(f"replay: {added_rows:,} {noun} more in {options.output}")


if __name__ == "__main__":
    sys.exit(jobs.run("replay", main))
