"""Measures how long a channel's work has waited. A delayed record waits from when it is due.

The catalog has the due times of the records that a consumer has fetched, unless they were returned or are parked behind
their key. Those of other records are only in their headers, which are read if the oldest record has waited for a minute.
The number of round trips does not depend on the channels.
"""

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.catalog.leases import NEVER, parse_lease
from jjq.columns.deferral import deferred_rows
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.engine.jobs.waiting import UNREADABLE, ReaderBacklog, oldest_partitions, waiting_seconds
from jjq.model import Slice, TopicRow
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.many_topics import fetch_streams, pin_readers
from jjq.storage.reader import LogReader

_SHORT_WAIT_S = 60
_MAX_SCANNED_RECORDS = 1000  # of each channel; later records count as not delayed


@dataclass
class _ChannelWork:
    topic: str
    waiting_s: float = 0.0
    fetch_offsets: dict[int, int] = field(default_factory=dict)
    returned_offsets: dict[int, int] = field(default_factory=dict)  # of the first record that a consumer gave back
    parked_offsets: dict[int, int] = field(default_factory=dict)  # of the first record that waits for its key
    parked_deferred_offsets: dict[int, int] = field(default_factory=dict)  # likewise, among those that were deferred


@dataclass
class _UndatedWork:
    """A channel's unfetched, returned or parked records. The catalog does not say when they became due."""

    channel: _ChannelWork
    backlog: ReaderBacklog
    is_unfetched: bool = False
    is_deferred: bool = False  # its records are known to have a delay, so they never count from their arrival
    waiting_s: float = 0.0


class _HeaderScan(NamedTuple):
    topic: TopicRow
    offsets: OffsetRange


def channel_waiting_seconds(
    context: Context, channels: Sequence[Mapping[str, Any]], broker_timed_topics: Collection[str]
) -> list[float]:
    """Returns the waiting time of each entry in `stats()["channels"]`."""
    all_work = []
    unmeasured_work = {}  # by the names of the topic and the channel
    for channel in channels:
        work = _ChannelWork(channel["topic"])
        all_work.append(work)
        if not channel["depth"]:
            continue
        is_short = channel["seconds"] is not None and channel["seconds"] < _SHORT_WAIT_S
        if is_short and channel["topic"] in broker_timed_topics and not channel["deferred"]:
            work.waiting_s = channel["seconds"]
        else:
            unmeasured_work[channel["topic"], channel["name"]] = work
    if unmeasured_work:
        _load_leases(context, unmeasured_work)
        _load_parked(context, unmeasured_work)
        _measure_undated(context, unmeasured_work.values())
    return [work.waiting_s for work in all_work]


def _load_leases(context: Context, work_by_channel: Mapping[tuple[str, str], _ChannelWork]) -> None:
    """Sets each channel's offsets, and the waiting time of its overdue and revived records."""
    now = context.now_us()
    rows = context.catalog.driver.rows("channel_backlogs", now=now)
    for topic, name, partition, fetch_offset, due_at, revived_at in rows:
        work = work_by_channel.get((topic, name))
        if work is None:
            continue
        work.fetch_offsets[partition] = fetch_offset
        waiting_since = min(due_at or now, int(revived_at or now))
        work.waiting_s = max(work.waiting_s, (now - waiting_since) / 1_000_000)
    for topic, name, *lease_fields in context.catalog.driver.rows("returned_leases"):
        work = work_by_channel.get((topic, name))
        if work is not None:
            lease = parse_lease(tuple(lease_fields))
            offset = min(lease.offsets())
            work.returned_offsets[lease.partition] = min(offset, work.returned_offsets.get(lease.partition, offset))


def _load_parked(context: Context, work_by_channel: Mapping[tuple[str, str], _ChannelWork]) -> None:
    """Sets the offsets of each ordered channel's first parked records, and the waiting time of the revived ones."""
    now = context.now_us()
    rows = context.catalog.driver.rows("parked_offsets", never=NEVER)
    for topic, name, partition, first_offset, deferred_offset, revived_at in rows:
        work = work_by_channel.get((topic, name))
        if work is None:
            continue
        if first_offset is not None:
            work.parked_offsets[partition] = first_offset
        if deferred_offset is not None:
            work.parked_deferred_offsets[partition] = deferred_offset
        if revived_at is not None:
            work.waiting_s = max(work.waiting_s, (now - int(revived_at)) / 1_000_000)


def _measure_undated(context: Context, channels: Collection[_ChannelWork]) -> None:
    """Raises each channel's waiting time to that of its unfetched, returned and parked records."""
    tables = TopicListing(context)
    tables.load_offsets({channel.topic for channel in channels if tables.find_by_name(channel.topic)})
    undated_work = []
    for channel in channels:
        row = tables.find_by_name(channel.topic)
        if row is not None:
            fetch_offsets = dict.fromkeys(range(row.partitions), 0) | channel.fetch_offsets
            undated_work.append(_UndatedWork(channel, _backlog_at(tables, row, fetch_offsets), is_unfetched=True))
            undated_work.append(_UndatedWork(channel, _backlog_at(tables, row, channel.returned_offsets)))
            undated_work.append(_UndatedWork(channel, _backlog_at(tables, row, channel.parked_offsets)))
            deferred_backlog = _backlog_at(tables, row, channel.parked_deferred_offsets)
            undated_work.append(_UndatedWork(channel, deferred_backlog, is_deferred=True))

    arrival_ages = waiting_seconds(context, [work.backlog for work in undated_work])
    for work, age_s in zip(undated_work, arrival_ages, strict=True):
        work.waiting_s = age_s
    old_work = [work for work in undated_work if work.waiting_s >= _SHORT_WAIT_S]
    delayed_work = [work for work in old_work if work.is_deferred]
    delayed_work += _select_delayed(context, [work for work in old_work if not work.is_deferred])
    _subtract_delays(context, tables, delayed_work)
    for work in undated_work:
        work.channel.waiting_s = max(work.channel.waiting_s, work.waiting_s)


def _backlog_at(tables: TopicListing, row: TopicRow, positions: Mapping[int, int]) -> ReaderBacklog:
    return ReaderBacklog(row, tables.lag(row, row.id, positions).first_unread_offsets)


def _select_delayed(context: Context, all_work: Sequence[_UndatedWork]) -> list[_UndatedWork]:
    """Returns the work whose oldest record has a delay. Otherwise, no other record can have waited longer."""
    partitions = oldest_partitions(context, [work.backlog for work in all_work])
    scanned_work = []
    scans = []
    for work, partition in zip(all_work, partitions, strict=True):
        if partition is not None:
            offset = work.backlog.first_unread_offsets[partition]
            scanned_work.append(work)
            scans.append(_HeaderScan(work.backlog.topic, OffsetRange(partition, offset, offset + 1)))
    return [work for work, due_times in zip(scanned_work, _scan_due_times(context, scans), strict=True) if due_times]


def _subtract_delays(context: Context, tables: TopicListing, all_work: Sequence[_UndatedWork]) -> None:
    """Lowers each waiting time to the longest among the leading delayed records and the first record after them."""
    scans = [*_plan_scans(tables, work) for work in all_work]
    scan_results = iter(_scan_due_times(context, scans))
    now = context.now_us()
    overdue_times = []
    remaining_backlogs = []
    for work in all_work:
        earliest_due_at = now
        remaining_offsets = {}
        for partition, offset in work.backlog.first_unread_offsets.items():
            due_times = next(scan_results)
            earliest_due_at = min([earliest_due_at, *due_times])
            if work.is_unfetched or not (due_times or work.is_deferred):
                remaining_offsets[partition] = offset + len(due_times)
        overdue_times.append((now - earliest_due_at) / 1_000_000)
        remaining_backlogs.append(_backlog_at(tables, work.backlog.topic, remaining_offsets))
    remaining_times = waiting_seconds(context, remaining_backlogs)
    for work, overdue_s, remaining_s in zip(all_work, overdue_times, remaining_times, strict=True):
        work.waiting_s = min(work.waiting_s, max(overdue_s, remaining_s))


def _plan_scans(tables: TopicListing, work: _UndatedWork) -> list[_HeaderScan]:
    """Returns a scan for each partition. The records after a fetched one may be finished, so they are left out."""
    row, first_offsets = work.backlog
    max_records = max(1, _MAX_SCANNED_RECORDS // len(first_offsets)) if work.is_unfetched else 1
    end_offsets = tables.end_offsets(row)
    scans = []
    for partition, offset in first_offsets.items():
        end = min(offset + max_records, end_offsets[partition])
        scans.append(_HeaderScan(row, OffsetRange(partition, offset, end)))
    return scans


def _scan_due_times(context: Context, scans: Sequence[_HeaderScan]) -> list[list[int]]:
    """Returns the due times in each range, up to its first record that has no delay or cannot be read."""
    ranges = [(context.reader(scan.topic.id, scan.topic.name), scan.offsets) for scan in scans]
    plans = []
    for (unpinned_reader, offsets), pinned_reader in zip(ranges, pin_readers(ranges), strict=True):
        reader = pinned_reader or unpinned_reader
        plans.append((reader, _plan_local_slices(reader, offsets)))
    with contextlib.suppress(*UNREADABLE):
        fetch_streams(plans)
    return [_read_due_times(reader, slices) for reader, slices in plans]


def _plan_local_slices(reader: LogReader, offsets: OffsetRange) -> list[Slice]:
    slices = []
    with contextlib.suppress(*UNREADABLE):
        for log_slice in reader.plan(offsets.partition, offsets.start, offsets.end):
            if log_slice.segment is None or log_slice.segment.key:  # monitoring makes no request to a bucket
                break
            slices.append(log_slice)
    return slices


def _read_due_times(reader: LogReader, slices: Sequence[Slice]) -> list[int]:
    due_times: list[int] = []
    with contextlib.suppress(*UNREADABLE):
        for batch in reader.read(slices, pa.schema([]), ("_headers",), 1 << 20):
            due_times_by_row = deferred_rows(batch.column(0))
            for row in range(batch.num_rows):
                if row not in due_times_by_row:
                    return due_times
                due_times.append(due_times_by_row[row])
    return due_times
