"""The warning for a stream that scans a large keyed table in every micro-batch.

Planning finds such a table. With the adapter, RepeatedScans.java then counts the micro-batches on the driver. Without
it, Spark plans only once, so the scan's first task counts them.
"""

import contextlib
import hashlib
import logging
import os
from collections import Counter
from collections.abc import Sequence

import pyspark
from pyspark import TaskContext

from jjq import TopicDeleted
from jjq.scans.dividing import Divided
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.stores import pinned_topic

log = logging.getLogger("jjq.spark")

LARGE_ROWS = 250_000  # a smaller scan adds less than a second to a micro-batch


def find_large_table(options: SourceOptions, table_scans: Sequence[Divided]) -> str | None:
    """Return the name of a large keyed topic whose current rows a plan scans, so that `lookup` could replace it."""
    if options.ending is not None or options.selection.version is not None or options.include_deletes:
        return None
    rows_by_topic_id = Counter[str]()
    for table in table_scans:
        if table.part.current and table.part.rows.keys is None:
            rows_by_topic_id[table.part.topic_id] += sum(map(table.rows_in, table.pieces))
    for topic_id, rows in rows_by_topic_id.items():
        if rows >= LARGE_ROWS:
            with contextlib.suppress(TopicDeleted):  # the tasks report it
                topic = pinned_topic(options.path, topic_id)
                if topic.key:
                    return topic.name
    return None


def warn(topic: str) -> None:
    log.warning(
        "a stream scans the large keyed table %r in every micro-batch; if it joins on the table's key, use "
        "pyspark_jjq.lookup(frame, %r, on=..., path=...), which reads only the matching rows",
        topic,
        topic,
    )


def micro_batch_of_task() -> tuple[str, str] | None:
    """Return the IDs of the streaming query and micro-batch that run this task, or None outside a stream."""
    task = TaskContext.get()
    if task is None:
        return None
    query_id = task.getLocalProperty("sql.streaming.queryId")
    batch_id = task.getLocalProperty("streaming.sql.batchId")
    return None if query_id is None or batch_id is None else (query_id, batch_id)


def record_in_task(topic: str) -> None:
    """Warn once in each executor, when a second micro-batch of a query scans the table."""
    micro_batch = micro_batch_of_task()
    if micro_batch is None:
        return
    query_id, batch_id = micro_batch
    # Any of the executor's Python workers may run this task, so the first batch ID is kept in a file. Spark removes the
    # file with the executor's directory.
    digest = hashlib.sha256(f"{query_id} {topic}".encode()).hexdigest()
    marker = os.path.join(pyspark.SparkFiles.getRootDirectory(), f".jjq-scan-{digest}")
    with contextlib.suppress(OSError):  # mkdir raises FileExistsError once the warning has been logged
        with open(marker, "a+", encoding="ascii") as file:
            file.seek(0)
            first_batch_id = file.readline().strip()
            if not first_batch_id:
                file.write(f"{batch_id}\n")
        if first_batch_id not in ("", batch_id):
            os.mkdir(f"{marker}-warned")
            warn(topic)
