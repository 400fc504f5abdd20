"""The entry point of `format("jjq")`, which creates readers and writers."""

from collections.abc import Mapping
from dataclasses import replace

from pyspark.sql.datasource import (
    DataSource,
    DataSourceReader,
    DataSourceStreamReader,
    DataSourceStreamWriter,
    DataSourceWriter,
)
from pyspark.sql.types import StructType

from jjq.base.imports import hide_lazy_imports
from pyspark_jjq.errors import is_spark_worker, message_first
lazy from jjq import InvalidArgument, JjqError, Topic
lazy from pyspark_jjq import versions
lazy from pyspark_jjq.options.parse import SourceOptions, parse_source, warn_ignored
lazy from pyspark_jjq.read.admission_stream import StreamReader
lazy from pyspark_jjq.read.batch_reader import BatchReader
lazy from pyspark_jjq.read.keyed_reads import check_stream_choice, open_batch_topics
lazy from pyspark_jjq.read.legacy_stream import LegacyStreamReader
lazy from pyspark_jjq.read.pushdown import FilteringReader
lazy from pyspark_jjq.read.refused_stream import RefusedStream
lazy from pyspark_jjq.read.rows import RowFormat, spark_schema
lazy from pyspark_jjq.session_tables import (
    extract_table_options,
    is_definition,
    options_for_read,
    warn_about_read,
    with_options,
)
lazy from pyspark_jjq.stores import open_topics
lazy from pyspark_jjq.write.writer import BatchWriter, StreamWriter

__dir__ = hide_lazy_imports(globals())


class DefaultSource(DataSource):
    """Reads and writes topics, in batches or as streams.

    Spark creates one instance per query and sends pickled copies to other processes. The imports are lazy because
    Spark imports this module on every data source lookup.
    """

    _warned = False  # whether ignored options were logged; pickled copies inherit this
    _inferred = False  # whether Spark asked for the schema, which it does unless the user or a table supplies one

    @classmethod
    def name(cls) -> str:
        return "jjq"

    @message_first()
    def schema(self) -> StructType:
        table_options = extract_table_options(self.options) if is_definition(self.options) else None
        options = self._parse_options(self.options if table_options is None else table_options)
        options, topics = open_batch_topics(options, schema=None)  # a stream that gets rows here is refused later
        schema = spark_schema(topics, options)
        self._inferred = True
        return schema if table_options is None else with_options(schema, table_options)

    @message_first()
    def reader(self, schema: StructType) -> DataSourceReader:
        options = self._parse_options(options_for_read(self.options, schema))
        warn_about_read(self.options, schema)
        options, topics = open_batch_topics(options, schema)
        rows = RowFormat.of(topics, schema, options)
        if not options.push_down_predicate:  # Spark rejects a reader with pushFilters unless its own setting is on
            return BatchReader(options, rows)
        if not versions.FILTER_PUSHDOWN:
            raise versions.unsupported_option_error("pushDownPredicate", "4.1")
        return FilteringReader(options, rows)

    @message_first()
    def streamReader(self, schema: StructType) -> DataSourceStreamReader:
        try:
            return self._open_stream(schema)
        except JjqError as error:
            if not is_spark_worker():
                raise
            return RefusedStream(error)

    def _open_stream(self, schema: StructType) -> DataSourceStreamReader:
        if not versions.ADMISSION_CONTROL:
            return LegacyStreamReader(*self.stream_arguments(schema))
        return StreamReader(*self.stream_arguments(schema))

    def stream_arguments(self, schema: StructType) -> tuple[SourceOptions, RowFormat, list[Topic]]:
        """Check a stream's options and columns, and return the arguments for its reader. The adapter calls this too."""
        options = self._parse_options(options_for_read(self.options, schema))
        topics = open_topics(options.path, options.selection)
        for topic in topics:
            check_stream_choice(options, topic)
        if options.latest_by_key:
            # Spark does not say that a schema is for a stream when it asks, so `_deleted` cannot be added
            # automatically.
            if any(topic.key for topic in topics) and "_deleted" not in map(str.lower, schema.names):
                raise InvalidArgument(
                    "on a stream, latestByKey gives each key's last change in a micro-batch, which can be a delete; "
                    "set includeDeletes to get the column _deleted. To join a stream with the current table, use "
                    "spark.read",
                    option="latestByKey",
                )
            options = replace(options, include_deletes=True)
        return options, RowFormat.of(topics, schema, options, is_schema_inferred=self._inferred), topics

    @message_first()
    def writer(self, schema: StructType, overwrite: bool) -> DataSourceWriter:
        return BatchWriter(self.options, schema, overwrite)

    @message_first()
    def streamWriter(self, schema: StructType, overwrite: bool) -> DataSourceStreamWriter:
        return StreamWriter(self.options, schema, overwrite)

    def _parse_options(self, raw_options: Mapping[str, str]) -> SourceOptions:
        options = parse_source(raw_options)
        if not self._warned:
            warn_ignored(options.ignored_names)
            self._warned = True
        return options


class AdapterSource(DefaultSource):
    """The same source under a second name, because Spark refuses to register `jjq` once the adapter has that name."""

    @classmethod
    def name(cls) -> str:
        return "jjq_python"
