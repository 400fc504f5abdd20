"""The entry point of `format("jjq")`, which creates readers and writers."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pyspark.sql.datasource import DataSource

from pyspark_jjq.adapter import REQUEST_OPTION
from pyspark_jjq.errors import message_first

if TYPE_CHECKING:
    from collections.abc import Mapping

    from pyspark.sql.datasource import (
        DataSourceReader,
        DataSourceStreamReader,
        DataSourceStreamWriter,
        DataSourceWriter,
    )
    from pyspark.sql.types import StructType

    from pyspark_jjq.options.parse import SourceOptions


class DefaultSource(DataSource):
    """Reads and writes topics, in batches or as streams.

    Spark creates one instance per query and sends pickled copies to other processes. Imports are inside the methods
    because Spark imports this module on every data source lookup.
    """

    _warned = False  # whether ignored options were logged; pickled copies inherit this
    _inferred = False  # whether Spark asked for the schema, which it does unless the user or a table supplies one
    _has_adapter = False  # whether the adapter asked for the stream
    _scan: DataSourceReader | None = None  # the read that the adapter asked for
    _message_columns: dict[str, Any] | None = None  # the schema inside the messages of a columnar stream

    @classmethod
    def name(cls) -> str:
        return "jjq"

    @message_first()
    def schema(self) -> StructType:
        from pyspark_jjq.read.rows import spark_schema
        from pyspark_jjq.session_tables import defined, is_definition, with_options
        from pyspark_jjq.stores import open_topics

        if REQUEST_OPTION in self.options:
            return self._answer_catalog()
        table = defined(self.options) if is_definition(self.options) else None
        options = self._parsed(self.options if table is None else table)
        schema = spark_schema(open_topics(options.path, options.selection), options)
        self._inferred = True
        return schema if table is None else with_options(schema, table)

    @message_first()
    def reader(self, schema: StructType) -> DataSourceReader:
        from pyspark_jjq import versions
        from pyspark_jjq.read.reader import BatchReader
        from pyspark_jjq.read.rows import Rows
        from pyspark_jjq.session_tables import to_read, warn_about_read
        from pyspark_jjq.stores import open_topics

        if self._scan is not None:
            return self._scan
        options = self._parsed(to_read(self.options, schema))
        warn_about_read(self.options, schema)
        rows = Rows.of(open_topics(options.path, options.selection), schema, options)
        if not options.push_down_predicate:  # Spark rejects a reader with pushFilters unless its own setting is on
            return BatchReader(options, rows)
        if not versions.FILTER_PUSHDOWN:
            raise versions.unsupported("pushDownPredicate", "4.1")
        from pyspark_jjq.read.pushdown import FilteringReader

        return FilteringReader(options, rows)

    @message_first()
    def streamReader(self, schema: StructType) -> DataSourceStreamReader:
        from jjq import InvalidArgument
        from pyspark_jjq import versions
        from pyspark_jjq.read.legacy_stream import LegacyStreamReader
        from pyspark_jjq.read.rows import Rows
        from pyspark_jjq.session_tables import to_read
        from pyspark_jjq.stores import open_topics

        if self._message_columns is not None:
            schema = schema.fromJson(self._message_columns)
        options = self._parsed(to_read(self.options, schema))
        topics = open_topics(options.path, options.selection)
        if options.latest_by_key:
            # Spark asks for the schema without saying that it is for a stream, so it cannot gain `_deleted` by itself.
            if any(topic.key for topic in topics) and "_deleted" not in map(str.lower, schema.names):
                raise InvalidArgument(
                    "on a stream, latestByKey gives each key's last change in a micro-batch, which can be a delete; "
                    "set includeDeletes to get the column _deleted. To join a stream with the current table, use "
                    "spark.read with latestByKey and liveRead",
                    option="latestByKey",
                )
            options = replace(options, include_deletes=True)
        rows = Rows.of(topics, schema, options, inferred=self._inferred)
        rows = replace(rows, as_messages=self._message_columns is not None)
        if not versions.ADMISSION_CONTROL:
            return LegacyStreamReader(options, rows, topics, has_adapter=self._has_adapter)
        from pyspark_jjq.read.admission_stream import StreamReader

        return StreamReader(options, rows, topics)

    @message_first()
    def writer(self, schema: StructType, overwrite: bool) -> DataSourceWriter:
        from pyspark_jjq.write.writer import BatchWriter

        if REQUEST_OPTION in self.options:
            from pyspark_jjq.adapter.writes import batch_writer

            return batch_writer(self._request(), schema)
        return BatchWriter(self.options, schema, overwrite)

    @message_first()
    def streamWriter(self, schema: StructType, overwrite: bool) -> DataSourceStreamWriter:
        from pyspark_jjq.write.writer import StreamWriter

        if REQUEST_OPTION in self.options:
            from pyspark_jjq.adapter.writes import stream_writer

            return stream_writer(self._request(), schema, overwrite)
        return StreamWriter(self.options, schema, overwrite)

    def _request(self) -> str:
        from pyspark_jjq.adapter.feed_tables import with_feed_option

        request = json.loads(self.options[REQUEST_OPTION])
        if "options" in request:  # some versions of Spark pass on `.option(name, None)`
            request["options"] = {name: value for name, value in request["options"].items() if value is not None}
        return with_feed_option(json.dumps(request))

    def _answer_catalog(self) -> StructType:
        """Answer a request of the adapter. For a read, this source then stands for that read."""
        from pyspark_jjq.adapter.requests import answer

        given = answer(self._request())
        self._scan, self.options, self._inferred = given.reader, dict(given.options or {}), given.inferred
        if given.options is not None:
            self._has_adapter, self._message_columns = True, given.reply.get("columns")
            self._warned = given.inferred and "name" in given.reply  # `schema` has warned at load()
        return given.as_schema()

    def _parsed(self, given: Mapping[str, str]) -> SourceOptions:
        from pyspark_jjq.options.parse import parse_source, warn_ignored

        options = parse_source(given)
        if not self._warned:
            warn_ignored(options.ignored)
            self._warned = True
        return options


class AdapterSource(DefaultSource):
    """The same source for the adapter to call, if Spark refuses to register `jjq` because the adapter has that name."""

    @classmethod
    def name(cls) -> str:
        return "jjq_python"
