"""The names, defaults and meanings of the options of `format("jjq")`."""

from dataclasses import dataclass

from jjq.scans.feed_commits import COMMIT_TYPES

METADATA_COLUMNS = ("_topic", "_partition", "_offset", "_timestamp", "_key", "_headers")


@dataclass(frozen=True, slots=True)
class Option:
    """The name, default and description of a documented option."""

    name: str
    default: str
    meaning: str


URL_OPTION = Option("url", "-", "a shared store, postgresql://host/database; tasks use its bucket directly")

BROKER_OPTIONS = (
    Option("broker", "-", "the broker that serves the store, jjq://host:port or jjq+tls://host:port"),
    Option("token", "JJQ_TOKEN", "the access token, if the broker requires one"),
    Option("tlsCa", "JJQ_TLS_CA", "a PEM file with the certificates to trust instead of the system's"),
    Option("tlsCert", "JJQ_CLIENT_CERT", "a PEM file with the client certificate, if the broker requires one"),
    Option("tlsKey", "JJQ_CLIENT_KEY", "a PEM file with the client certificate's key"),
    Option("retryFor", "30s", "how long to retry while the broker is unreachable"),
    Option("directColdReads", "true", "whether executors try to read archived segments from the bucket"),
)

SOURCE_OPTIONS = (
    Option(
        "path",
        "-",
        "the store's directory or URL, also as .load(path); with broker, where executors can read its files",
    ),
    URL_OPTION,
    *BROKER_OPTIONS,
    Option("subscribe", "-", "the topics to read, separated by commas"),
    Option("topic", "-", "alias of subscribe"),
    Option(
        "subscribePattern",
        "-",
        "a regular expression that must match the full topic name; includes topics created later",
    ),
    Option("assign", "-", "JSON of the topics and partitions to read"),
    Option("startingOffsets", "earliest", "earliest, latest, or JSON; latest for a stream of topics without a schema"),
    Option("startingTimestamp", "-", "epoch milliseconds, ISO-8601 with a zone, or relative such as -10 minutes"),
    Option("startingOffsetsByTimestamp", "-", "JSON of epoch milliseconds by topic and partition"),
    Option(
        "startingOffsetsByTimestampStrategy",
        "error",
        "what to do if no record is at or after the time: error or latest",
    ),
    Option("endingOffsets", "latest", "where a batch or an AvailableNow query ends, exclusive"),
    Option("endingTimestamp", "-", "the read ends before the first record at or after this time"),
    Option("endingBoundInclusive", "-", "change feeds: whether to read a commit at exactly the endingTimestamp"),
    Option("endingOffsetsByTimestamp", "-", "JSON of epoch milliseconds by topic and partition"),
    Option("failOnDataLoss", "true", "true: fail if records are missing; false: warn once and continue"),
    Option(
        "maxOffsetsPerTrigger",
        "-",
        "maximum rows per micro-batch, divided among partitions in proportion to their backlog",
    ),
    Option("maxBytesPerTrigger", "-", "maximum stored bytes per micro-batch; at least one record is always read"),
    Option("eventTimeOrder", "-", "streams: read a backlog that exceeds the limit in the order of this time column"),
    Option(
        "minOffsetsPerTrigger",
        "-",
        "delay a micro-batch until this many rows are available or maxTriggerDelay has passed",
    ),
    Option(
        "maxTriggerDelay", "15m", "the longest delay that minOffsetsPerTrigger may cause after the last micro-batch"
    ),
    Option("minPartitions", "-", "minimum tasks per batch; the default follows the size of the data"),
    Option("maxRecordsPerPartition", "-", "maximum rows per task"),
    Option("where", "-", "a SQL predicate that skips files and filters rows before they reach Spark"),
    Option(
        "latestByKey", "-", "true: each key's latest record; false: every record. A keyed table defaults to its rows"
    ),
    Option("includeDeletes", "false", "with latestByKey: also return a key's latest record if it is a delete"),
    Option("readChangeFeed", "false", "the rows before and after each change, with the column _change_type"),
    Option("startingVersion", "-", "streams and change feeds: the first version to read, or latest"),
    Option("endingVersion", "-", "change feeds: the last version to read; adds the commit columns"),
    Option("versionAsOf", "-", "batch reads: the version of the topic to read"),
    Option("skipChangeCommits", "false", "streams of topics without a key: pass over corrections instead of failing"),
    Option("liveRead", "-", "batch reads: whether every use sees current records; by default, only a stream's join"),
    Option("failOnNewColumns", "-", "streams: whether to stop at a new column; by default, if all are passed on"),
    Option(
        "pushDownPredicate", "false", "batch reads: use filters to skip data; read docs/reference/spark-sql.md first"
    ),
    Option("columns", "all", "the only columns to read, separated by commas"),
    Option(
        "metadata",
        "-",
        f"for topics with a schema, which of {','.join(METADATA_COLUMNS)} to add; for feeds, {','.join(COMMIT_TYPES)}",
    ),
    Option("includeHeaders", "false", "adds the headers column"),
    Option("resumeWriter", "-", "streams: a new checkpoint starts where the last commit of this writerId ended"),
    Option("subscriber", "-", "streams: a subscriber that tracks the query's commits, created if missing"),
    Option("asyncProgressTrackingEnabled", "false", "streams: move the subscriber only when Spark reports a commit"),
)

SINK_OPTIONS = (
    Option("path", "-", "the store's directory or URL; also as .save(path) or .start(path)"),
    URL_OPTION,
    *BROKER_OPTIONS,
    Option("topic", "-", "the topic to write; overrides a topic column"),
    Option("data", "JJQ_DATA", "with url: the object storage URL, needed only to create the store"),
    Option("createTopic", "true", "create a missing topic with the DataFrame's schema"),
    Option("partitions", "1", "the partition count of a new topic; an existing topic must match it"),
    Option("mergeSchema", "false", "add the DataFrame's extra columns and fields to the topic, and widen types"),
    Option("overwriteSchema", "false", "an overwrite replaces the topic's columns with the DataFrame's"),
    Option("replaceWhere", "-", "a SQL predicate: an overwrite replaces only the rows that match it"),
    Option("userMetadata", "-", "any text, which Table.history shows with the write's version"),
    Option("partitionedBy", "-", "the partition columns, separated by commas; like partitionBy, but needs no register"),
    Option("partitionOverwriteMode", "-", "dynamic: an overwrite replaces only the partition values that it writes"),
    Option("key", "-", "the key columns of a new keyed topic, separated by commas; an existing topic must match"),
    Option("sequenceBy", "-", "the column whose highest value wins among the records of a key, in a new keyed topic"),
    Option("deleteColumn", "-", "the boolean column that marks a row as the delete of its key"),
    Option("keyColumn", "-", "for topics with a schema: the column that is the key and chooses the partition"),
    Option("timestampColumn", "-", "the timestamp column that supplies the record time"),
    Option("retention", "-", "how long a new topic keeps records, such as 7 days"),
    Option("retentionBytes", "-", "how much a new topic keeps per partition, such as 10GB"),
    Option("history", "-", "how long a new topic keeps replaced and deleted rows, such as 30 days"),
    Option("compression", "zstd", "the compression of a new topic: none, lz4 or zstd"),
    Option("deadLetter", "-", "the topic for rows that cannot be stored, which otherwise fail the write"),
    Option("writerId", "-", "the name under which batches are deduplicated, across checkpoints"),
    Option("batchId", "-", "batch writes: the number of this batch of writerId"),
    Option("txnAppId", "-", "like writerId, but batch writes are counted separately for each topic"),
    Option("txnVersion", "-", "Delta Lake's name for batchId"),
)
