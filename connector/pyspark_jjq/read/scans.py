"""Expresses the options of a read in the terms of the library's scans."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Protocol

import pyarrow as pa

from jjq import DataLoss, Slice, Store, Topic, TopicDeleted
from jjq.base.offset_ranges import ranges_after
from jjq.client.detached import DetachedTopic
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.history.stretches import StreamPosition, TopicPositions
from jjq.model import TablePart
from jjq.scans.change_feed import read_feed
from jjq.scans.feed_commits import resolve_times
from jjq.scans.history import check_feed_start, warn_of_inexact_feed
from jjq.scans.planning import stream_starts
from jjq.scans.reading import PlannedLog, read_parts, read_planned_parts
from jjq.scans.scan import Part
from jjq.scans.source import LogAccess
from pyspark_jjq.options.boundaries import (
    EARLIEST,
    LATEST,
    Boundary,
    Edge,
    Instant,
    OffsetsByTopic,
    TimesByTopic,
    Version,
)
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import feed_ranges, ranges
from pyspark_jjq.stores import TopicView, open_store, open_topics


def await_ending(options: SourceOptions) -> None:
    """Wait for the writes in flight that a read up to its ending time must include.

    Resolving that time does the waiting. Call this before reading the partitions' end offsets.
    """
    ending = options.ending
    if not isinstance(ending, Instant | TimesByTopic):
        return
    # failOnDataLoss needs the time to be resolved too, because that refuses a time before a replacement.
    if not (options.latest_by_key or options.change_feed or options.fail_on_data_loss):
        return
    for topic in open_topics(options.path, options.selection):
        if isinstance(ending, Instant):
            us = ending.at_us(open_store(options.path).backend.now_us())
        else:
            us = max(ending.topics.get(topic.name, {}).values(), default=0)
        if 0 < us < feed_ranges.LAST_US:
            time = feed_ranges.time_of(us)
            pinned_handle = topic.pinned()
            end = resolve_times(topic, time, end=True) if options.change_feed else time
            pinned_handle.resolve(end, end=True)


def to_read_position(options: SourceOptions, boundary: Boundary, view: TopicView) -> object:
    """Express a boundary that `ranges.resolve` has accepted as a `start` or `end` of `Topic.read`."""
    if isinstance(boundary, Version):
        return feed_ranges.at_version(options, boundary, view)
    if isinstance(boundary, Instant):
        return feed_ranges.time_of(boundary.at_us(open_store(options.path).backend.now_us()))
    if isinstance(boundary, TimesByTopic):
        return {p: feed_ranges.time_of(us) for p, us in boundary.topics[view.name].items()}
    topic_offsets = boundary.topics[view.name] if isinstance(boundary, OffsetsByTopic) else boundary
    if isinstance(topic_offsets, Edge):
        return topic_offsets.word
    words = {ranges.EARLIEST_OFFSET: EARLIEST.word, ranges.LATEST_OFFSET: LATEST.word}
    return {p: words.get(offset, offset) for p, offset in topic_offsets.items()}


def include_base_snapshots(
    options: SourceOptions, view: TopicView, start: TopicPositions, boundary: Boundary, policy: ranges.LossPolicy
) -> TopicPositions:
    """Return a stream's start, moved back to include base snapshots where `boundary` asks for the earliest record.

    For a change feed that starts at a time, this also checks that the changes since that time still exist.
    """
    if options.change_feed and isinstance(boundary, Instant | TimesByTopic):
        with contextlib.suppress(TopicDeleted):
            log = SparkLog.of(options, view, policy)
            warn_of_inexact_feed(log.topic, to_read_position(options, boundary, view))
            try:
                check_feed_start(log.topic, to_read_position(options, boundary, view), view.offsets)
            except DataLoss as error:
                log.report_loss(error)
    table_offsets: dict[int, int] = {}
    if boundary != LATEST and any(bounds.start for bounds in view.offsets.values()):
        with contextlib.suppress(TopicDeleted):  # reported when its records are planned
            table_offsets = stream_starts(
                SparkLog.of(options, view, policy), to_read_position(options, boundary, view), view.offsets
            )
    partitions = {p: replace(first, offset=table_offsets.get(p, first.offset)) for p, first in start.partitions.items()}
    return replace(start, partitions=partitions)


class TaskLog(PlannedLog, Protocol):
    """What a task needs to read one topic. `SparkLog` has the store open, and `DetachedLog` does not."""

    @property
    def topic(self) -> Topic | DetachedTopic: ...

    def read_tasks(
        self, scan_tasks: Sequence[Part], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        """Return the rows of scan tasks, in their order."""

    def may_have_replanned(self) -> bool:
        """Return whether a read may have used other files than the planned ones."""


class DetachedLog:
    """Applies failOnDataLoss to direct reads of objects. It cannot read a scan task that has `needs_store` set."""

    def __init__(self, topic: DetachedTopic, policy: ranges.LossPolicy, connect: Callable[[], SparkLog]) -> None:
        self.topic = topic
        self.skip = not policy.fail
        self._policy = policy
        self._connect = connect

    def strict(self) -> DetachedLog:
        return DetachedLog(self.topic, ranges.LossPolicy(fail=True), self._connect)

    def with_store(self) -> SparkLog:
        return self._connect()

    def read(
        self, slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        return _read_slices(self.topic, self._policy, slices, user_schema, metadata)

    def read_tasks(
        self, scan_tasks: Sequence[Part], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        return read_planned_parts(self, scan_tasks, user_schema, metadata, SEALED_BATCH_BYTES)

    def may_have_replanned(self) -> bool:
        return self.topic.has_fallen_back


class SparkLog(LogAccess):
    """Applies failOnDataLoss, and reads files or objects directly where it can."""

    topic: Topic

    def __init__(self, store: Store, topic: Topic, policy: ranges.LossPolicy) -> None:
        super().__init__(topic, not policy.fail)
        self._store = store
        self._policy = policy

    @classmethod
    def of(cls, options: SourceOptions, view: TopicView, policy: ranges.LossPolicy) -> SparkLog:
        store = open_store(options.path)
        return cls(store, store.topic_by_id(view.id).pinned(), policy)

    def may_have_replanned(self) -> bool:
        return True

    def strict(self) -> SparkLog:
        return SparkLog(self._store, self.topic, ranges.LossPolicy(fail=True))

    def report_loss(self, error: DataLoss) -> None:
        if not self.skip:
            raise error
        self._policy.report_loss(error.message_for("spark"), topic=self.topic.name, partition=error.partition)

    def slices(self, wanted: Sequence[tuple[TablePart, int, int]], /) -> list[list[Slice]]:
        """Return the slices for each (table range, start, end) in `wanted`, and apply failOnDataLoss."""
        offset_ranges = {
            table_range.partition: (
                StreamPosition(start, table_range.lineage or 0),
                StreamPosition(end, table_range.lineage or 0),
            )
            for table_range, start, end in wanted
            if start < end
        }
        view = TopicView(self.topic.id, self.topic.name, {}, self.topic.reader)
        slices_by_partition = ranges.plan_all(view, offset_ranges, self._policy) if offset_ranges else {}
        return [slices_by_partition.get(table_range.partition, []) for table_range, _, _ in wanted]

    def read(
        self, slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        return _read_slices(self._store, self._policy, slices, user_schema, metadata)

    def read_tasks(
        self, scan_tasks: Sequence[Part], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        read = read_feed if scan_tasks[0].changes else read_parts
        return read(self, scan_tasks, user_schema, metadata, SEALED_BATCH_BYTES)


def _read_slices(
    store: Store | DetachedTopic,
    policy: ranges.LossPolicy,
    slices: Sequence[Slice],
    user_schema: pa.Schema,
    metadata: Sequence[str],
) -> Iterator[pa.RecordBatch]:
    """Yield the slices' records. If failOnDataLoss allows, skip lost records and continue after them."""
    remaining_slices = list(slices)
    while remaining_slices:
        rows_read = 0
        try:
            for batch in store.read_slices(
                remaining_slices, schema=user_schema, metadata=metadata, target_bytes=SEALED_BATCH_BYTES
            ):
                rows_read += batch.num_rows
                yield batch
            return
        except DataLoss as loss:
            topic = slices[0].topic
            policy.report_loss(
                str(loss), topic=topic, partition=loss.partition, asked=loss.asked, earliest=loss.earliest
            )
            unread_slices = ranges_after(remaining_slices, rows_read)
            remaining_slices = [*_skip_loss(log_slice, loss) for log_slice in unread_slices]
            if remaining_slices == unread_slices:
                raise  # nothing was skipped, so retrying would loop forever


def _skip_loss(log_slice: Slice, loss: DataLoss) -> list[Slice]:
    """Return the part of a slice that survives a loss."""
    if log_slice.partition != loss.partition or log_slice.start >= loss.earliest:
        return [log_slice]
    if log_slice.end <= loss.earliest:
        return []
    _, tail = log_slice.split(loss.earliest)
    return [tail]
