"""The function `lookup`."""

from collections.abc import Mapping, Sequence
from typing import Unpack

from pyspark.sql import DataFrame, functions

from jjq import InvalidArgument
from pyspark_jjq.lookups import arguments, key_columns, udfs
from pyspark_jjq.lookups.matcher import IS_FOUND, Matcher, value_name
from pyspark_jjq.lookups.table import TableAddress
from pyspark_jjq.minimum_spark import require_spark_4
from pyspark_jjq.options.keywords import ConnectionKeywords
from pyspark_jjq.registration import is_remote

_LEFT_JOINS = ("left", "leftouter", "left_outer")
_MATCH = "_jjq_match"  # the temporary column with the table's row


def lookup(
    frame: DataFrame,
    topic: str,
    on: str | Sequence[str] | Mapping[str, str],
    *,
    columns: str | Sequence[str] | Mapping[str, str] | None = None,
    how: str = "left",
    **options: Unpack[ConnectionKeywords],
) -> DataFrame:
    """Add the columns of each row's current match in a keyed topic, without a scan, a shuffle or state.

    `frame` is a stream or a batch. `on` names all columns of the topic's key, or maps the frame's columns to them, as in
    `{"customer_id": "id"}`. `columns` lists the columns to add, or maps them to new names. By default, they are all
    but the key. A row without a match gets nulls, or is dropped with `how="inner"`. `options` are the connection
    options of `format("jjq")`: `path`, `url`, or `broker` with its token and TLS files.

    Each task reads the table as it is then, so a retried task can see newer rows. Raises InvalidArgument,
    SchemaMismatch or TopicNotFound before any query starts.

    As with any Python UDF, select `input_file_name()` before the lookup, because afterwards it can name another row's
    file. Call `isEmpty()` on `frame` or on a persisted result, because it otherwise ends a worker and its copy of the table.
    """
    require_spark_4()

    if not isinstance(frame, DataFrame):
        raise InvalidArgument(f"lookup takes a Spark DataFrame and then a topic's name, not {type(frame).__name__}")
    join_type = str(how).lower()
    if join_type not in (*_LEFT_JOINS, "inner"):
        raise InvalidArgument(f"how must be 'left' or 'inner', not {how!r}")
    spark = frame.sparkSession
    address = TableAddress.of(topic, options, is_remote=is_remote(spark))
    table = udfs.describe(spark, address)
    sources = arguments.key_sources(table, on)
    added_columns = arguments.added_columns(table, columns, sources, frame.columns)
    keys = key_columns.select(frame, table, sources)
    matcher = Matcher.of(address, table, list(added_columns.values()))
    match = udfs.call(spark, matcher, keys).cast(matcher.match_type)

    # Spark copies a UDF into each filter on its result, and the copies could see different rows. A generator prevents
    # that. Unlike a nondeterministic UDF, it still lets filters on the frame's own columns reach their source.
    joined_frame = frame.select("*", functions.explode(functions.array(match)).alias(_MATCH))
    if join_type == "inner":
        joined_frame = joined_frame.where(functions.col(_MATCH)[IS_FOUND])
    values = [
        functions.col(_MATCH)[value_name(index)].alias(name, metadata=field.metadata)
        for index, (name, field) in enumerate(zip(added_columns, matcher.spark_columns, strict=True))
    ]
    return joined_frame.select("*", *values).drop(_MATCH)
