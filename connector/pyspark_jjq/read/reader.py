"""The tasks of batch reads and streams. The driver plans slices and tasks read them.

Each process opens the store itself.
"""

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import InputPartition

from jjq import Slice, Store, StoreNotFound, TopicDeleted
from jjq.client.detached import DetachedTopic
from jjq.filters.pruning import Filter
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.scans.correction_images import ImagePart, correction_gone_error, read_images
from jjq.scans.dividing import Divided
from jjq.scans.feed_commits import CommitColumns
from jjq.scans.scan import Part
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.parse import BrokerUrl, SharedUrl, SourceOptions
from pyspark_jjq.read import feed_ranges, layouts, ranges, scans
from pyspark_jjq.read.conversion import Converter
from pyspark_jjq.read.event_time.column import NULL_TIME, TimeRange, columns_to_read, find_column
from pyspark_jjq.read.event_time.redactions import report_erased_times
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.stale_plans import PlannedState
from pyspark_jjq.stores import (
    TopicView,
    not_visible_error,
    open_store,
)


class ReadTask(InputPartition):
    large_table: str | None = None  # set in the first task of a scan; see `repeated_scans`
    planned_state: PlannedState | None = None  # set in the first task without the adapter; see `stale_plans`


class SlicePartition(ReadTask):
    """The input of one task: consecutive slices of one partition, or of several small ones.

    A task with `scan_tasks` reads those, and its slices only stand for their rows. They are either all scans or all
    changes of one swap in one topic. `time_range` filters the rows.
    Spark sends a stream's options only once, so `broker` brings the authorities that the driver trusts now.
    """

    steps: Sequence[SlicePartition] = ()  # if given, the task reads these in order; see `route_tasks`

    def __init__(
        self,
        slices: Sequence[Slice],
        topics: Mapping[str, Any],
        scan_tasks: Sequence[Part | ImagePart] = (),
        time_range: TimeRange | None = None,
        broker: BrokerUrl | None = None,
    ) -> None:
        super().__init__(tuple(slices))
        self.broker = broker
        self.scan_tasks = scan_tasks
        self.time_range = time_range
        self.topics = {chunk.topic_id: topics.get(chunk.topic_id) for chunk in slices}

    @classmethod
    def of_steps(cls, steps: Sequence[SlicePartition]) -> SlicePartition:
        task = cls([*step.value for step in steps], topics={})
        task.steps = steps
        return task


def input_partitions(
    options: SourceOptions, slices: Sequence[Sequence[Slice]], read_share: float = 1.0
) -> list[InputPartition]:
    """Pack slices into tasks by their stored sizes."""
    topics = topic_definitions(options, slices)
    return [SlicePartition(task, topics) for task in layouts.pack(options, slices, read_share)]


def fill_tasks(
    options: SourceOptions,
    layout: layouts.Layout,
    slices: Sequence[Sequence[Slice]],
    table_scans: Sequence[Divided],
    *,
    exact: bool = True,
    time_range: TimeRange | None = None,
) -> list[SlicePartition]:
    """Divide a plan's slices and table scans as the layout says, and return Spark's tasks; see `layouts.fill`."""
    topics = topic_definitions(
        options, [*slices, *(table.pieces for table in table_scans if table.part.log is not None)]
    )
    task_inputs = layouts.fill(layout, slices, table_scans, exact=exact)
    broker = broker_for_tasks(options)
    return [SlicePartition(task_slices, topics, parts, time_range, broker) for task_slices, parts in task_inputs]


def broker_for_tasks(options: SourceOptions) -> BrokerUrl | None:
    """Return the `broker` of a `SlicePartition`, which is needed only if the driver trusts its own authorities."""
    if isinstance(options.path, BrokerUrl) and options.path.access.tls_ca:
        return options.path
    return None


def topic_definitions(options: SourceOptions, slices: Sequence[Sequence[Slice]]) -> dict[str, Any]:
    """Return the definitions of a shared store's topics by ID, so that tasks can read objects without a connection."""
    topics = {}
    if isinstance(options.path, SharedUrl):
        store = open_store(options.path)
        for topic_id in {group[0].topic_id for group in slices if group}:
            with contextlib.suppress(TopicDeleted):  # the tasks report it
                topics[topic_id] = store.topic_by_id(topic_id).row
    return topics


def prune_slices(
    options: SourceOptions, rows: RowFormat, topic: TopicView, slice_groups: Iterable[list[Slice]]
) -> list[list[Slice]]:
    """Drop the parts of each partition's slices that the `where` option rules out."""
    if rows.where is not None:
        with contextlib.suppress(TopicDeleted):  # the tasks report it
            stored_names = rows.prunable_names(open_store(options.path).topic_by_id(topic.id))
            return Filter(rows.where, stored_names).prune_all(slice_groups, topic.reader)
    return list(slice_groups)


def read_slices(
    options: SourceOptions, rows: RowFormat, policy: ranges.LossPolicy, task: InputPartition
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of one task. The loss policy also covers records that retention removes during the read."""
    if not isinstance(task, SlicePartition):
        task = SlicePartition(task.value, topics={})
    if task.steps:
        for step in task.steps:
            yield from read_slices(options, rows, policy, step)
        return
    if task.broker is not None:
        options = replace(options, path=task.broker)
    image_parts = [part for part in task.scan_tasks if isinstance(part, ImagePart)]
    with message_first():
        if image_parts:
            yield from _read_images(options, rows, policy, task.value[0].topic, image_parts)
            return
        for topic, slices in itertools.groupby(task.value, key=lambda chunk: chunk.topic):
            try:
                yield from _read_topic(options, rows, policy, list(slices), task)
            except TopicDeleted:
                message = f"topic {topic!r} was deleted during the read, and its remaining records are lost"
                if options.change_feed:
                    message += "; if it was replaced, give the table a longer history"
                policy.report_loss(message, topic=topic)


def _read_images(
    options: SourceOptions, rows: RowFormat, policy: ranges.LossPolicy, name: str, parts: Sequence[ImagePart]
) -> Iterator[pa.RecordBatch]:
    """Yield a task's changes of one swap, converted for Spark. `name` is the topic's name in the plan."""
    store = open_in_task(options)
    try:
        topic = store.topic_by_id(parts[0].topic_id).pinned()
    except TopicDeleted:
        policy.report_loss(correction_gone_error(name, parts[0].commit.version).message, topic=name)
        return
    log = scans.SparkLog(store, topic, policy)
    converter = Converter(rows, topic, name, reads_images=True)
    metadata = [*converter.metadata, *rows.commit_columns]
    batches = read_images(log, parts, converter.user_schema, metadata, SEALED_BATCH_BYTES, rows.filter(topic))
    yield from filter(len, map(converter.convert, batches))


def _read_topic(
    options: SourceOptions, rows: RowFormat, policy: ranges.LossPolicy, slices: list[Slice], task: SlicePartition
) -> Iterator[pa.RecordBatch]:
    """Yield a task's rows of one topic, converted for Spark."""
    log: scans.TaskLog
    commit_columns = None
    scan_tasks = [part for part in task.scan_tasks if isinstance(part, Part) and part.topic_id == slices[0].topic_id]
    needs_store = bool(rows.commit_columns) or any(scan_task.needs_store for scan_task in scan_tasks)
    definition = task.topics.get(slices[0].topic_id)

    def connect() -> scans.SparkLog:
        store = open_in_task(options)
        topic = store.topic_by_id(slices[0].topic_id).pinned()  # its definition may be newer than the query
        return scans.SparkLog(store, topic, policy)

    # A task that has the topic's definition reads objects directly, and connects to the store only as a fallback.
    if definition is not None and not needs_store:
        detached_topic = DetachedTopic(definition, lambda *a, **k: open_store(options.path).read_slices(*a, **k))
        log = scans.DetachedLog(detached_topic, policy, connect)
    else:
        log = store_log = connect()
        if rows.commit_columns:
            commit_columns = CommitColumns(store_log, feed_ranges.offset_ranges_of(slices))
    converter = Converter(rows, log.topic, slices[0].topic)
    columns = converter.user_schema
    reads_plain_log = task.time_range is None and not any(
        scan_task.current or scan_task.needs_store for scan_task in scan_tasks
    )
    probe = converter.probe() if reads_plain_log else None
    if probe is not None:
        batches = probe.read(slices, log.topic.reader.matching, log.read)
    elif scan_tasks:
        batches = log.read_tasks(scan_tasks, columns, converter.metadata)
    elif task.time_range is not None:
        batches = _read_times(options, policy, log, slices, converter, task.time_range)
    else:
        batches = log.read(slices, columns, converter.metadata)
    if commit_columns is not None:
        batches = map(commit_columns.add_to, batches)
    for batch in batches:
        spark_batch = converter.convert(batch)
        if spark_batch.num_rows:
            yield spark_batch


def _read_times(
    options: SourceOptions,
    policy: ranges.LossPolicy,
    log: scans.TaskLog,
    slices: list[Slice],
    converter: Converter,
    times: TimeRange,
) -> Iterator[pa.RecordBatch]:
    """Yield the records whose event time is in a range, and report any whose time a redaction has erased."""
    column = find_column(log.topic, times.column)
    columns, metadata = columns_to_read(column)
    schema = log.topic.select(list(dict.fromkeys([*converter.columns, *columns])))
    metadata = list(dict.fromkeys([*converter.metadata, *metadata]))
    skips_nulls = False
    for batch in log.read(slices, schema, metadata):
        if times.first_time != NULL_TIME and column.values(batch).null_count > 0:
            skips_nulls = True
        yield times.filter(column, batch)
    if skips_nulls and log.may_have_replanned():  # a redaction may have replaced the planned files
        read_ranges = [(chunk.partition, chunk.start, chunk.end) for chunk in slices]
        report_erased_times(open_in_task(options).topic_by_id(slices[0].topic_id), times, read_ranges, policy)


def open_in_task(options: SourceOptions) -> Store:
    try:
        return open_store(options.path)
    except StoreNotFound:
        raise not_visible_error(options.path) from None
