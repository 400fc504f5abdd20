"""Finds how the streams that fill a table are partitioned.

Spark drops the `partitionBy` of a `format("jjq")` stream without `register`, and of a release before 0.16.0. The
partitioning of such a stream is unknown.
"""

import contextlib
import logging
from typing import NamedTuple

from jjq import InvalidArgument, JjqError, Store, Topic
from jjq.api.writer_positions import TableQuery
from jjq.plans.partition_values import PartitionColumn
from pyspark_jjq.write.partition_columns import declaration_sql, is_partitioned, resolve_columns, set_property

log = logging.getLogger("jjq.spark")

REAL_TIME_TARGET = "jjq.realTimeTarget"  # a property, because real-time streams have no writer


def record_real_time_partitioning(store: Store, topic: Topic, *, is_known: bool) -> None:
    """Record whether the partitioning of a real-time `format("jjq")` stream is known. A failure does not stop it."""
    if _is_real_time_target(topic):
        if is_known:
            with contextlib.suppress(JjqError):  # the table only keeps its protection
                set_property(store, topic.name, REAL_TIME_TARGET, None)
        return
    if is_known or is_partitioned(topic):
        return
    try:
        set_property(store, topic.name, REAL_TIME_TARGET, "true")
    except JjqError as error:
        log.warning(
            "table %r could not be protected from dynamic overwrites that replace all its rows (%s). If this stream "
            "has a partitionBy, declare those columns with %s",
            topic.name,
            error,
            declaration_sql(topic.name),
        )


class StreamPartitioning(NamedTuple):
    """The partition columns of all streams that fill a table."""

    columns: list[PartitionColumn]
    is_unknown: bool  # some stream may have further ones


def find_stream_partitioning(store: Store, topic: Topic) -> StreamPartitioning:
    queries = store.backend.writer_positions().table_queries(topic.id)
    columns = []
    is_unknown = _is_real_time_target(topic)
    for query in queries:
        if any(_is_restart(other_query, query) for other_query in queries):
            continue
        if query.has_unknown_partitioning and not query.partition_columns:
            is_unknown = True
        for term in query.partition_columns:
            with contextlib.suppress(InvalidArgument):  # an overwrite has since dropped the column
                columns += resolve_columns(term, topic.schema)
    return StreamPartitioning(list(dict.fromkeys(columns)), is_unknown)


def _is_real_time_target(topic: Topic) -> bool:
    return REAL_TIME_TARGET in dict(topic.config.properties)


def _is_restart(query: TableQuery, earlier_query: TableQuery) -> bool:
    """Return whether a query has followed an earlier one, with its checkpoint or with the same source topics."""
    if query.query_id == earlier_query.query_id:
        return query.committed_at > earlier_query.committed_at
    return query.started_at > earlier_query.committed_at and _source_names(query) >= _source_names(earlier_query)


def _source_names(query: TableQuery) -> set[str]:
    return {source.name for source in query.sources or ()}
