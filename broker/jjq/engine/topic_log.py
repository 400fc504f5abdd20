"""The engine's implementation of `TopicLog`, and the topic handles built on it."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from jjq.access.objects import ObjectRecord, ObjectSource, open_source, read_source
from jjq.access.offset_translation import translate
from jjq.access.read_point import table_redacted_at
from jjq.access.stage import CommitRequest, Stage
from jjq.access.topic_log import KeyRead, TopicLog
from jjq.access.topic_state import TopicState
from jjq.api.topic import Topic
from jjq.catalog.changed_blocks import read_blocks, read_ranges
from jjq.catalog.commit_times import seeks_by_commit
from jjq.catalog.versions import find_details
from jjq.engine import erasure, past, topics
from jjq.engine.change_feed.steps import FeedRead
from jjq.engine.feed_commits import FeedCommits
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.copies import key_reads
from jjq.engine.swaps import (
    backdated,
    correction_drafts,
    draft_bitmaps,
    hidden_reports,
    replaced_lookup,
    subscriber_moves,
)
from jjq.engine.write import ephemeral, objects, staging, trimming
from jjq.errors import JjqError
from jjq.format.changed_offsets import ChangedBlock, ChangedRange
from jjq.format.requests import Append, TopicAppend
from jjq.format.statistics import Outline
from jjq.history.continuation import CopiedPartition
from jjq.history.failovers import Failover
from jjq.history.stream_state import StreamState
from jjq.history.swap_record import BackdatedRange
from jjq.history.versions import FeedPage, ReplacedBy, Version, WriteDetails
from jjq.model import (
    BitmapSnapshot,
    Commit,
    PartitionOffsets,
    PastState,
    Position,
    SegmentInfo,
    Slice,
    TableRead,
    TableSnapshot,
    TopicRow,
    is_hidden,
    is_replaced,
    visible_name,
)
from jjq.scans.filtering import read_filtered
from jjq.start import At, Edge, offset_of, parse_for
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange, PartitionAppender
from jjq.storage.reader import LogReader

_log = logging.getLogger("jjq.topic")


def open_topic(context: Context, row: TopicRow) -> Topic:
    return Topic(EngineTopicLog(context, row), row)


def find_topic(context: Context, name: str) -> Topic:
    return open_topic(context, topics.find(context, name))


def all_topics(context: Context, name: str | None = None) -> dict[str, Topic]:
    """The visible topics, or only the named one, by ID and in name order."""
    context.check_open()
    rows = context.catalog.visible_topics() if name is None else [topics.find(context, name)]
    return {row.id: open_topic(context, row) for row in rows if not is_hidden(row.name)}


def log_reader(topic: Topic) -> LogReader:
    """The reader of one of the engine's topics, which offers more than `TopicReader`."""
    return topic.reader  # type: ignore[return-value]


def context_of(topic: Topic) -> Context:
    """The store of one of the engine's topics."""
    assert isinstance(topic._log, EngineTopicLog)
    return topic._log._context


class EngineTopicLog(TopicLog):
    def __init__(self, context: Context, row: TopicRow) -> None:
        self._context = context
        self._id = row.id
        self._name = row.name
        self.shared_calls = context.shared_calls
        self._metadata = context.metadata(row.id)
        self._record_limit = (
            ephemeral.RecordLimit(context, topics.state_of(context, row)) if row.settings.ephemeral else None
        )

    def row(self) -> TopicRow:
        return self._metadata.row()

    def is_stale(self, row: TopicRow) -> bool:
        return self._metadata.is_stale(row)

    @property
    def reader(self) -> LogReader:
        return self._context.reader(self._id, self._name)

    def appender(self, partition: int) -> PartitionAppender:
        return self._context.logs[self._id, partition]

    def append(self, partition: int, request: Append) -> None:
        request.topic_name = self._name
        if self._record_limit is None:
            self.appender(partition).append(request)
        elif self._record_limit.admits(partition, request.rows, request.partition_count):
            self.appender(partition).append(request)
            try:
                self._record_limit.trim_after_append(partition, request.offset + request.rows)
            except JjqError as error:  # the records are written, and a later push trims again
                _log.warning("could not trim topic %r to max_records: %s", self._name, error)

    def append_all(self, requests: Sequence[tuple[int, Append]], partition_count: int) -> None:
        self._name_requests(requests)
        if self._record_limit is None:
            self._context.storage.appender.append(self._id, requests, partition_count)
        else:
            super().append_all(requests, partition_count)

    def append_topics(self, writes: Mapping[TopicLog, TopicAppend]) -> None:
        direct_writes = {
            log: write
            for log, write in writes.items()
            if isinstance(log, EngineTopicLog) and (log._id, log._record_limit) == (write.topic_id, None)
        }
        for log, write in direct_writes.items():
            log._name_requests(write.requests)
        self._context.storage.appender.append_topics(list(direct_writes.values()))
        super().append_topics({log: write for log, write in writes.items() if log not in direct_writes})

    def _name_requests(self, requests: Sequence[tuple[int, Append]]) -> None:
        for _, request in requests:
            request.topic_name = self._name

    def now_us(self) -> int:
        return self._context.now_us()

    def stage(self, default_partition: int) -> Stage:
        return staging.EngineStage(self._context, default_partition, inline_bytes=staging.INLINE_BYTES)

    def commit(self, request: CommitRequest) -> Commit:
        return staging.commit(self._context, request)

    def push_file(self, source: ObjectSource, record: ObjectRecord, push: Callable[..., Position]) -> Position:
        with open_source(source) as stream, objects.upload(self._context) as upload:
            while chunk := read_source(stream):
                upload.add(chunk)
            return objects.push_upload(self._context, self._id, upload, record, push)

    def offsets(self, topic: TopicState) -> list[PartitionOffsets]:
        topic.catch_up()
        return self.reader.source.offsets(range(topic.partitions))

    def offset_for_timestamp(self, topic: TopicState, ts_us: int) -> dict[int, int | None]:
        topic.catch_up()
        return dict(enumerate(self.reader.seek_times(range(topic.partitions), ts_us)))

    def resolve(
        self, topic: TopicState, position: Any, end: bool, partitions: Sequence[int] | None, closed: bool
    ) -> dict[int, int]:
        """Resolves a start position, or with `end` an end position, to an offset in each of the `partitions`.

        With `closed`, only closed segments count.
        """
        if partitions is None:
            topic.catch_up()
        reader = self.reader
        selected_partitions = range(topic.partitions) if partitions is None else partitions
        positions = parse_for(position, topic.partitions, "end" if end else "start", self.now_us())
        partitions_by_time: dict[int, list[int]] = {}
        for partition in selected_partitions:
            requested_position = positions.get(partition)
            if isinstance(requested_position, At):
                partitions_by_time.setdefault(requested_position.us, []).append(partition)
        if end and partitions_by_time and not closed:
            past.check_end(self._context, topic, min(partitions_by_time))
        by_commit = seeks_by_commit(topic.row.settings)
        if by_commit and end and not closed:
            for ts, group in partitions_by_time.items():
                reader.await_time(group, ts)
        offsets = reader.closed_offsets(selected_partitions) if closed else reader.source.offsets(selected_partitions)
        seek_offsets: dict[int, int | None] = {}
        for ts, group in partitions_by_time.items():
            group_offsets = reader.seek_times(group, ts, closed=closed, by_commit=by_commit)
            seek_offsets.update(zip(group, group_offsets, strict=True))

        if end:  # the search may have seen a part of a later commit
            for bounds in offsets:
                if (seek_offsets.get(bounds.partition) or 0) > bounds.end:
                    seek_offsets[bounds.partition] = bounds.end
        default_position = Edge.LATEST if end else Edge.EARLIEST

        def offset_in(bounds: PartitionOffsets) -> int:
            requested_position = positions.get(bounds.partition, default_position)
            if isinstance(requested_position, int) and requested_position < bounds.start and not end:
                requested_position = translate(topic.row, None, bounds.partition, requested_position).offset
            return offset_of(requested_position, bounds, topic.name, lambda _: seek_offsets[bounds.partition], closed)

        return {bounds.partition: offset_in(bounds) for bounds in offsets}

    def past_state(self, topic: TopicState, ts_us: int) -> PastState:
        return past.state_before(self._context, topic, ts_us)

    def versions(self, count: int | None = None, newest: int | None = None) -> list[Version]:
        return past.list_versions(self._context, self.row(), count, newest)

    def find_replaced(self, by: ReplacedBy, value: str | int) -> list[str]:
        return replaced_lookup.find_ids(self._context, self.row(), by, value)

    def version_details(self, oldest: int = 0, statement_id: str | None = None) -> dict[int, WriteDetails]:
        return find_details(self._context.catalog.driver, self.row().table_id, oldest, statement_id)

    def feed_versions(
        self, after: int | Mapping[int, int], count: int, *, record: bool = False, with_times: bool = False
    ) -> FeedPage:
        return FeedCommits(self._context, self.row()).page(after, count, record, with_times)

    def visible_ends(self, ts_us: int) -> tuple[list[int], bool]:
        return FeedCommits(self._context, self.row()).end_offsets_before(ts_us)

    def failovers(self) -> list[Failover]:
        return self._context.storage.failovers()

    def for_topic(self, row: TopicRow) -> TopicLog:
        return EngineTopicLog(self._context, row)

    def current_row(self) -> TopicRow | None:
        return self._context.catalog.topic(visible_name(self._name))

    def wake_readers(self) -> None:
        self._context.wake_listeners()

    def begin_copy(
        self,
        copied_partitions: Sequence[CopiedPartition],
        removed: int | None,
        is_strict: bool,
        block_count: int | None = None,
        blocks: Sequence[ChangedBlock] = (),
    ) -> None:
        correction_drafts.begin_copy(
            self._context, self._id, copied_partitions, removed, is_strict, block_count, blocks
        )

    def add_changed_blocks(self, blocks: Sequence[ChangedBlock]) -> None:
        draft_bitmaps.add_before_copy(self._context, self._id, blocks)

    def changed_ranges(self) -> list[ChangedRange] | None:
        return read_ranges(self._context.catalog.driver, self.row())

    def changed_blocks(self, ranges: Sequence[ChangedRange]) -> list[ChangedBlock]:
        self._context.check_open()
        return read_blocks(self._context.catalog.driver, self._id, visible_name(self._name), ranges)

    def note_backdated(self, offset_ranges: Sequence[BackdatedRange], if_carried: bool) -> None:
        backdated.record_ranges(self._context, self._id, offset_ranges, if_carried)

    def set_following(self, subscriber: str, follows: bool, stream: StreamState | None) -> None:
        self._context.check_open(write=True)
        subscriber_moves.set_switching(self._context.catalog, self._id, subscriber, follows, stream)

    def plan_intact(self, ranges: Mapping[int, tuple[int, int]]) -> dict[int, list[Slice]]:
        return self.reader.plan_intact(OffsetRange(partition, *bounds) for partition, bounds in ranges.items())

    def snapshots(self) -> list[TableSnapshot]:
        return self._context.catalog.snapshots.list_current(self._id)

    def sized_snapshots(self) -> list[tuple[TableSnapshot, int]]:
        sized_snapshots = []
        for snapshot in self.snapshots():
            if isinstance(snapshot, BitmapSnapshot):
                size = snapshot.log_bytes
            else:
                (size,) = self._context.storage.counted_bytes(self._id, snapshot.partition, [snapshot.file])
            sized_snapshots.append((snapshot, size))
        return sized_snapshots

    def read_table(self, topic: Topic, request: TableRead) -> Iterator[pa.RecordBatch]:
        if request.changes:
            return FeedRead(self._context, topic, request).batches()
        if request.where is not None:
            return read_filtered(topic, request, request.where)
        if reading.is_lookup(request):
            return key_reads.read_parts(self._context, topic, request)
        return reading.read(self._context, topic, request)

    def read_keys(self, topic: Topic, request: KeyRead) -> list[pa.RecordBatch] | None:
        return key_reads.read_keys(self._context, topic, request)

    def outlines(self, topic: Topic, snapshots: Sequence[str], columns: Sequence[str]) -> dict[str, Outline]:
        return reading.outlines(self._context, topic, snapshots, columns)

    def segments(self, topic: TopicState, partition: int | None) -> list[SegmentInfo]:
        if not is_replaced(topic.name):  # such a topic can be opened by its ID
            topic.catch_up()
        partitions = range(topic.partitions) if partition is None else [partition]
        return self.reader.segment_infos(partitions)

    def describe(self, topic: TopicState) -> dict[str, Any]:
        counts = self._context.catalog.segment_counts(topic.id)
        partitions = []
        offsets = self.offsets(topic)
        for bounds, active_bytes in zip(offsets, self.reader.source.active_bytes(range(len(offsets))), strict=True):
            segments, size, rolled, lost = counts.get(bounds.partition, (0, 0, 0, 0))
            partitions.append(
                {
                    "partition": bounds.partition,
                    "start": bounds.start,
                    "end": bounds.end,
                    "lineage": bounds.lineage,
                    "records": bounds.end - bounds.start - lost,
                    "lost": lost,
                    "segments": segments + (active_bytes is not None),
                    "bytes": size + (active_bytes or 0),
                    "to_compact": rolled,
                }
            )
        return {
            "name": topic.name,
            "id": topic.id,
            "created_at": topic.created_at,
            **({"redacted_at": redacted_at} if (redacted_at := table_redacted_at(topic.row)) else {}),
            "schema_version": topic.schema_version,
            "schema": None if topic.schema is None else {field.name: str(field.type) for field in topic.schema},
            "config": topic.config.to_dict(),
            **({"has_objects": True} if self._context.catalog.objects.has_any(topic.id) else {}),
            "partitions": partitions,
            "records": sum(partition["records"] for partition in partitions),
            "bytes": sum(partition["bytes"] for partition in partitions),
            **hidden_reports.describe(self._context, topic.name),
            **(
                {"snapshot_bytes": sum(snapshot.length for snapshot in self.snapshots())}
                if topic.row.has_snapshots
                else {}
            ),
        }

    def directory(self, partition: int) -> Path:
        return self._context.storage.partition_dir(self._id, partition)

    def is_paused(self) -> bool:
        return self._context.catalog.topic_is_paused(self._id, self._name)

    def set_paused(self, paused: bool) -> None:
        self._context.check_open(write=True)
        self._context.catalog.pause_topic(self._id, self._name, paused)
        for channel in topics.channel_ids(self._context, self._id):
            self._context.coordinator.notify_channel(channel)
        if (row := self.current_row()) and row.continues(self._id):  # a correction may have copied the earlier state
            self.for_topic(row).set_paused(paused)

    def empty(self, topic: TopicState) -> None:
        self._context.check_open(write=True)
        erasure.empty_table(self._context, topic)

    def is_short_of_space(self) -> bool:
        space = self._context.storage.space
        return space is not None and space.is_short()

    def delete_backdated(self, topic: TopicState, times: Mapping[int, str]) -> None:
        self._context.delete_backdated(topic, times)

    def trim(self, topic: TopicState, offsets: Mapping[int, int]) -> dict[int, int]:
        return trimming.trim(self._context, topic.row, offsets)
