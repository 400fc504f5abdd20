"""Computes the start positions and lag of cursors."""

import contextlib
import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import quote

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.rows import MAX_OFFSET
from jjq.engine.bases import (
    BaseReplaced,
    base_snapshots_of,
    count_unread_rows,
    find_missing_offset,
    has_current_rows,
    seek_in_bases,
)
from jjq.engine.topic_log import context_of, log_reader
from jjq.errors import DamagedSegment, DataLoss, Hint
from jjq.model import LogPosition, PartitionLag, PartitionOffsets, Slice
from jjq.scans.planning import omitted_base_rows
from jjq.start import At, Edge, offset_of, parse_for
from jjq.storage.bucket.reader import estimate_timestamp
from jjq.storage.contracts import OffsetRange
from jjq.storage.many_topics import fetch_streams, pin_readers
from jjq.storage.reader import LogReader


def resolve_positions(
    topic: Topic, start: Any, on_data_loss: str, *, with_base: bool = False, may_resume_in_base: bool = False
) -> dict[int, LogPosition]:
    """Returns the offset and lineage that `start` stands for in each partition.

    With `with_base`, the rows of a base snapshot count as the beginning of the log, as in `PartitionRequest`. With
    `may_resume_in_base`, they count only for a given offset, and only after the base's missing offset. Raises
    OffsetOutOfRange, or DataLoss if the start has expired.
    """
    bounds = {offsets.partition: offsets for offsets in topic.offsets()}
    offsets = topic.resolve(start, partitions=list(bounds))
    # Fetch the bases after the offsets, so that they contain any records that the log has just dropped.
    base_snapshots = base_snapshots_of(topic) if with_base else {}
    if base_snapshots:
        bounds |= {p: replace(bounds[p], start=snapshot.start) for p, snapshot in base_snapshots.items()}
        requested_starts = parse_for(start, topic.partitions, now=topic._log.now_us())
        start_times = {
            p: requested_start.us for p, requested_start in requested_starts.items() if isinstance(requested_start, At)
        }
        base_hits = seek_in_bases(topic, start_times)
        offsets |= {p: offset for p, (offset, _) in base_hits.items()}
        for p in base_snapshots:
            if not isinstance(requested_start := requested_starts.get(p, Edge.EARLIEST), (At, int)):
                offsets[p] = offset_of(requested_start, bounds[p], topic.name, lambda _: None, False)
    positions: dict[int, LogPosition] = {}
    for partition, offset in offsets.items():
        earliest = bounds[partition].start
        if may_resume_in_base and offset < earliest:
            earliest = min(earliest, _first_complete_offset(topic, partition))
        if offset < earliest and on_data_loss != "skip":
            loss = log_reader(topic).loss_error(partition, offset, earliest, bounds[partition].end)
            first_position = "'earliest'"
            if not with_base and omitted_base_rows(topic, "earliest"):
                first_position = f"offset {earliest} in that partition"
            raise DataLoss(f"{loss.message}; start at {first_position} to read the remaining records", **loss.details)
        positions[partition] = LogPosition(max(offset, earliest), bounds[partition].lineage)
    return positions


def _first_complete_offset(topic: Topic, partition: int) -> int:
    """Returns the offset from which a partition's base has all that a consumer needs, or MAX_OFFSET without a base."""
    while base_snapshot := base_snapshots_of(topic, [partition]).get(partition):
        with contextlib.suppress(BaseReplaced):
            missing_offset = find_missing_offset(topic, base_snapshot, base_snapshot.start)
            return base_snapshot.start if missing_offset is None else missing_offset + 1
    return MAX_OFFSET


def refuse_start_in_base(topic: Topic, start: Any, positions: Mapping[int, LogPosition], command: str) -> None:
    """Raises DataLoss if `start` asks for all rows of a base snapshot, or for those since a time.

    `positions` is the resolved start. `command` is the same call on the command line, up to its position.
    """
    if not any(position.offset for position in positions.values()):  # a log that starts at 0 has no base
        return
    rows = omitted_base_rows(topic, start, positions)
    if not rows or not any(has_current_rows(topic, partition) for partition in positions):
        return
    name = topic.name
    start_offsets = topic.resolve("earliest")
    offsets_option = ",".join(f"{partition}={offset}" for partition, offset in start_offsets.items())
    hint = Hint(
        f"to get every row, start at 'latest' and then load store.topic({name!r}).table(); for only the remaining "
        f"changes, start at store.topic({name!r}).resolve('earliest')",
        cli=f"to get every row, run `{command} latest` and then load `jjq export {name} --latest-by-key`; for only the "
        f"remaining changes, run `{command} {offsets_option}`",
        http=f'to get every row, start at "latest" and then load GET /api/topics/{quote(name)}/table; for only the '
        f"remaining changes, start at {json.dumps(start_offsets)}",
    )
    partition = max(start_offsets, key=start_offsets.__getitem__)
    raise DataLoss(
        f"topic {name!r} has {counted(rows, 'row')} from before its history, which a subscriber or channel that starts "
        "there would not get",
        hint=hint,
        topic=name,
        partition=partition,
        asked=0,
        earliest=start_offsets[partition],
        lost=rows,
    )


def lags_of(topic: Topic, positions: Mapping[int, LogPosition]) -> list[PartitionLag]:
    """The lag from each position to the end of its partition, in the order of partitions."""
    sorted_positions = sorted(positions.items())
    reader = log_reader(topic)
    pinned_readers = pin_readers(
        [(reader, OffsetRange(partition, position.offset, MAX_OFFSET)) for partition, position in sorted_positions]
    )
    reader = next(filter(None, pinned_readers), reader)
    if topic._switches == "to consume" and reader.pinned_name != topic.name:
        # If this switches the handle to the topic's successor, the subscriber repeats the call.
        topic.catch_up()
    backlogs = [_plan_backlog(reader, partition, position) for partition, position in sorted_positions]
    fetch_streams((reader, _plan_oldest_record(backlog.slices)) for backlog in backlogs)
    lags = [
        _measure_lag(topic, reader, position.offset, backlog)
        for (_, position), backlog in zip(sorted_positions, backlogs, strict=True)
    ]
    return add_base_rows(topic, lags)


def add_base_rows(topic: Topic, lags: list[PartitionLag]) -> list[PartitionLag]:
    """Corrects the lags that begin in a base, whose unread rows are not lost. Their size and age are estimates."""
    if all(lag.position >= lag.start for lag in lags):
        return lags
    base_snapshots = base_snapshots_of(topic)
    lags_in_bases = [
        (lag, base_snapshot)
        for lag in lags
        if (base_snapshot := base_snapshots.get(lag.partition)) and base_snapshot.start <= lag.position < lag.start
    ]
    positions = [(topic.name, base_snapshot, lag.position) for lag, base_snapshot in lags_in_bases]
    lags_by_partition = {lag.partition: lag for lag in lags}
    for (lag, base_snapshot), rows in zip(lags_in_bases, count_unread_rows(context_of(topic), positions), strict=True):
        lost = max(0, lag.lost - (lag.start - lag.position))
        with contextlib.suppress(BaseReplaced, DamagedSegment):  # the consumer's read reports any damage
            lost += find_missing_offset(topic, base_snapshot, lag.position) is not None
        age_s = max(0, topic._log.now_us() - base_snapshot.max_ts) / 1_000_000
        lags_by_partition[lag.partition] = replace(
            lag,
            records=lag.records + rows,
            bytes=lag.bytes + base_snapshot.length * rows // max(1, base_snapshot.rows),
            seconds=age_s if rows else lag.seconds,
            lost=lost,
        )
    return list(lags_by_partition.values())


class _Backlog(NamedTuple):
    bounds: PartitionOffsets
    slices: list[Slice]
    lost: int


def _plan_backlog(reader: LogReader, partition: int, cursor: LogPosition) -> _Backlog:
    """Returns a partition's offsets, the slices after `cursor`, and the number of records that the cursor has lost."""
    bounds = reader.offsets(partition)
    position = cursor.offset
    reused_offset = reader.check_lineage(partition, position, cursor.lineage)
    resume_offset = position if reused_offset is None else reused_offset
    first_offset = min(max(resume_offset, bounds.start), bounds.end)
    slices = reader.plan(partition, first_offset, bounds.end, skip_lost=True)
    lost_before = max(0, bounds.start - position) if reused_offset is None else position - reused_offset
    planned_count = sum(log_slice.end - log_slice.start for log_slice in slices)
    # The loss includes records that retention removed between reading the offsets and planning.
    return _Backlog(bounds, slices, lost_before + bounds.end - first_offset - planned_count)


def _plan_oldest_record(slices: list[Slice]) -> list[Slice]:
    return [log_slice.part(log_slice.start, log_slice.start + 1) for log_slice in slices[:1]]


def _measure_lag(topic: Topic, reader: LogReader, position: int, backlog: _Backlog) -> PartitionLag:
    """Returns a partition's lag. The age of its oldest unread record is estimated if that is in object storage."""
    bounds, slices, lost = backlog
    seconds: float | None = 0.0
    if slices and (segment := slices[0].segment) and segment.key:
        seconds = max(0, topic._log.now_us() - estimate_timestamp(segment, slices[0].start)) / 1_000_000
    elif slices:
        try:
            batch = next(reader.read(_plan_oldest_record(slices), pa.schema([]), ("_timestamp",), 1 << 20))
            seconds = max(0, topic._log.now_us() - batch.column(0).cast(pa.int64())[0].as_py()) / 1_000_000
        except DamagedSegment:
            seconds = None
    return PartitionLag(
        partition=bounds.partition,
        position=position,
        start=bounds.start,
        end=bounds.end,
        records=sum(log_slice.end - log_slice.start for log_slice in slices),
        bytes=sum(log_slice.bytes for log_slice in slices),
        seconds=seconds,
        lost=lost,
    )
