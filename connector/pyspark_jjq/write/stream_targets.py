"""Protects the tables of `format("jjq")` streams, whose `partitionBy` Spark drops, from dynamic overwrites."""

from __future__ import annotations

from jjq import Forbidden, InvalidArgument, Store, Topic
from jjq.integration import RunId
from pyspark_jjq.write.partition_columns import DECLARE


def check_no_format_stream(store: Store, topic: Topic) -> None:
    """Raise InvalidArgument if such a stream fills the topic, because its author may believe that it is partitioned."""
    if any(_is_format_sink(store, writer_id) for writer_id in _query_writers(store, topic)):
        raise InvalidArgument(
            f"this dynamic overwrite would replace all rows of table {topic.name!r}, which has no partition columns: a "
            'format("jjq") stream fills it, and Spark does not pass on the partitionBy of such a stream. Name the '
            'columns with .partitionBy("day") or .option("partitionedBy", "day") in this write, or declare them with '
            f"{DECLARE}. To replace all rows, use a static overwrite",
            option="partitionedBy",
        )


def _query_writers(store: Store, topic: Topic) -> list[str]:
    """Return the writers of the queries that have committed to a topic, as far as the caller may know of them."""
    try:
        writers = store.writers()
    except Forbidden:  # a token for only some topics can still list their jobs
        jobs = store.backend.jobs().all(topic.name)
        return [job["id"] for job in jobs if topic.name in job["targets"]]
    return [
        writer.id
        for writer in writers
        if writer.query is not None and any(target.origin == topic.row.origin for target in writer.query.targets)
    ]


def _is_format_sink(store: Store, writer_id: str) -> bool:
    try:
        record = RunId.parse(store.backend.last_run(writer_id)).query
    except Forbidden:  # the caller may not read the query's sources, so keep the rows in case it is one
        return True
    return record is not None and record.is_sink and not record.is_to_table
