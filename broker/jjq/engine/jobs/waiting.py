"""Measures how long unread records have waited, in two round trips and with at most one record for each backlog.

A directory's index has the time of each recent append, and a broker's timestamp is that time too. Otherwise only a
segment's last append is known. A record has then waited as long as that, plus the time from its timestamp to the
segment's highest. A constant delay of event times cancels out. A timestamp from before the topic existed is replayed
history, and adds nothing.
"""

import contextlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.errors import DamagedSegment, DataLoss, InvalidArgument, StoreError, TopicDeleted
from jjq.model import Segment, Slice, TopicRow
from jjq.storage.bucket.reader import estimate_timestamp
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.many_topics import fetch_streams, pin_readers
from jjq.storage.reader import LogReader

# Damage or a concurrent deletion must not hide the status of other readers.
UNREADABLE = (DamagedSegment, DataLoss, FileNotFoundError, InvalidArgument, StoreError, TopicDeleted)


class ReaderBacklog(NamedTuple):
    topic: TopicRow
    first_unread_offsets: Mapping[int, int]  # by partition


class _UnreadPosition(NamedTuple):
    topic_id: str
    partition: int
    offset: int


class _UnreadRecord(NamedTuple):
    topic: TopicRow
    reader: LogReader
    slice: Slice
    segment: Segment
    appended_at: int | None  # of this record, if that is known

    def arrival(self, timestamp: int) -> int:
        if self.topic.settings.timestamps != "producer":
            return timestamp
        appended_at = self.segment.appended_at
        if not self.topic.created_at <= timestamp <= appended_at:
            return appended_at
        return max(timestamp, appended_at - (self.segment.max_ts - timestamp))

    def estimated_arrival(self) -> int:
        return self.arrival(estimate_timestamp(self.segment, self.slice.start))

    def read_arrival(self) -> int:
        if self.segment.key:  # monitoring makes no request to a bucket
            return self.estimated_arrival()
        try:
            batch = next(self.reader.read([self.slice], pa.schema([]), ("_timestamp",), 1 << 20))
        except UNREADABLE:
            return self.segment.appended_at
        return self.arrival(batch.column(0).cast(pa.int64())[0].as_py())


def waiting_seconds(context: Context, backlogs: Sequence[ReaderBacklog]) -> list[float]:
    """Returns how long the oldest record of each backlog has waited."""
    records = _locate_records(context, backlogs)
    now = context.now_us()
    arrivals = []
    oldest_positions = {}  # by the index of the backlog
    for index, backlog in enumerate(backlogs):
        first_records = {position: records[position] for position in _unread_positions(backlog) if position in records}
        latest_arrivals = [record.appended_at or record.segment.appended_at for record in first_records.values()]
        arrivals.append(min(latest_arrivals, default=now))
        undated_positions = [position for position, record in first_records.items() if record.appended_at is None]
        if undated_positions:
            oldest_positions[index] = min(undated_positions, key=lambda position: records[position].estimated_arrival())

    records_to_read = {position: records[position] for position in oldest_positions.values()}
    with contextlib.suppress(*UNREADABLE):
        fetch_streams((record.reader, [record.slice]) for record in records_to_read.values())
    read_arrivals = {position: record.read_arrival() for position, record in records_to_read.items()}
    for index, position in oldest_positions.items():
        arrivals[index] = min(arrivals[index], read_arrivals[position])
    return [max(0, now - arrival) / 1_000_000 for arrival in arrivals]


def oldest_partitions(context: Context, backlogs: Sequence[ReaderBacklog]) -> list[int | None]:
    """Returns the partition that seems to have each backlog's oldest record, without reading records."""
    records = _locate_records(context, backlogs)
    arrivals = {position: record.appended_at or record.estimated_arrival() for position, record in records.items()}
    partitions = []
    for backlog in backlogs:
        positions = [position for position in _unread_positions(backlog) if position in arrivals]
        partitions.append(min(positions, key=arrivals.__getitem__).partition if positions else None)
    return partitions


def _unread_positions(backlog: ReaderBacklog) -> list[_UnreadPosition]:
    return [
        _UnreadPosition(backlog.topic.id, partition, offset)
        for partition, offset in backlog.first_unread_offsets.items()
    ]


def _locate_records(context: Context, backlogs: Sequence[ReaderBacklog]) -> dict[_UnreadPosition, _UnreadRecord]:
    """Finds the segment of each first unread record."""
    topics = {position: backlog.topic for backlog in backlogs for position in _unread_positions(backlog)}
    ranges = [
        (context.reader(topic.id, topic.name), OffsetRange(position.partition, position.offset, position.offset + 1))
        for position, topic in topics.items()
    ]
    records = {}
    for position, (unpinned_reader, _), pinned_reader in zip(topics, ranges, pin_readers(ranges), strict=True):
        reader = pinned_reader or unpinned_reader
        with contextlib.suppress(*UNREADABLE):
            record = _record_at(topics[position], reader, position)
            if record is not None:
                records[position] = record
    return records


def _record_at(topic: TopicRow, reader: LogReader, position: _UnreadPosition) -> _UnreadRecord | None:
    slices = reader.plan(position.partition, position.offset, position.offset + 1, skip_lost=True)
    if not slices or slices[0].segment is None:
        return None
    segment = slices[0].segment
    appended_at = None
    if segment.kind == "arrows":
        appended_at = reader.source.stream_appended_at(slices[0], segment)
    if not (appended_at or segment.appended_at):  # an active file has no times in the catalog
        return None
    return _UnreadRecord(topic, reader, slices[0], segment, appended_at)
