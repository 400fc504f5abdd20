"""The planner, which turns a scan into one part for each partition.

It decides where a table begins and ends, whether its history reaches that far, and whether the store merges it.
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.access.data_loss import resolve_skipping_loss
from jjq.access.read_point import last_emptied
from jjq.access.topic_state import TopicState, partition_of
from jjq.base.checks import counted
from jjq.columns import compute as pc
from jjq.errors import DamagedSegment, DataLoss
from jjq.filters.predicates import Column, IsNull, OneOf
from jjq.filters.pruning import Filter, intersect
from jjq.model import NOW, PartitionOffsets, Slice, TablePart, TableRead, TableSnapshot
from jjq.scans import backdated, feed_commits, history, latest
from jjq.scans.backdated import OffsetInterval
from jjq.scans.feed_removals import PreviousRead, warn_of_removals
from jjq.scans.scan import Part, Scan
from jjq.scans.source import LogAccess, TableSource
from jjq.start import At, Edge, check_order, parse_for

_KEY_BYTES = 64  # an estimate, for deciding how many partitions' keys to fetch together
# Only the first slices of each partition are searched for deletes, because a base passes the oldest ones first.
_CHECKED_SLICES = 8
_CHECKED_BYTES = 16 << 20  # the most that this search reads in total, where statistics do not rule deletes out
_log = logging.getLogger("jjq.topic")


def plan(scan: Scan, log: LogAccess, *, use_caches: bool = True) -> list[Part]:
    """Returns one part for each of the scan's partitions, in their order. Raises DataLoss and KeyMoved.

    The topic must have been refreshed. A part either lists its log slices or leaves the read to the store. A scan with
    `where` is left to the store, unless it adds a base to the records. So is a read by key that can use snapshots, but
    without `use_caches` only if the table may have a base snapshot.
    """
    topic = scan.topic
    partitions = range(topic.partitions) if scan.partitions is None else topic.check_partitions(scan.partitions)
    check_order(scan.start, scan.end, topic.partitions, partitions)
    ranges, base_snapshots = _resolve_ranges(scan, log, partitions)
    backdated_ranges = _with_backdated_rows(scan, ranges)
    ranges |= backdated_ranges
    if scan.where is not None and not scan.current and not base_snapshots:
        return [Part(topic.id, rows, current=False) for rows in ranges.values()]
    if not scan.current:
        included_bases = base_snapshots if scan.with_base else None
        record_parts = _plan_record_parts(log, list(ranges.values()), included_bases)
        if scan.changes and topic.key:
            return [replace(part, changes=True) for part in record_parts]
        if backdated_ranges:
            return [replace(part, log=intersect(part.log or (), part.rows.spans)) for part in record_parts]
        return record_parts
    latest.warn_of_ordinary_marker(topic)
    snapshots_help = topic.row.has_bases or (use_caches and not scan.deletes)
    in_store = snapshots_help and topic.uses_snapshots(skip=scan.skip)
    if in_store or scan.where is not None:
        parts = {
            partition: Part(topic.id, rows, current=True, deletes=scan.deletes) for partition, rows in ranges.items()
        }
    else:
        logs = log.slices([(rows, rows.start, rows.end) for rows in ranges.values()])
        parts = {
            partition: Part(topic.id, ranges[partition], current=True, deletes=scan.deletes, log=slices)
            for partition, slices in zip(ranges, logs, strict=True)
        }
    check_keys_stay(log, list(parts.values()))
    return [parts[partition] for partition in partitions]


def _resolve_ranges(
    scan: Scan, log: LogAccess, partitions: Sequence[int]
) -> tuple[dict[int, TablePart], dict[int, TableSnapshot]]:
    """Returns the scan's offset range and base snapshot for each partition, and checks that the history covers them."""
    topic = scan.topic
    partition_set = set(partitions)
    # An undeclared key may also be in a partition that was not chosen.
    needed_partitions = range(topic.partitions) if scan.current and not topic.key else partitions
    resolve = functools.partial(resolve_skipping_loss, topic) if scan.skip else topic.resolve
    producer_end_times = latest.end_times(topic, scan.end) if scan.current else {}
    is_earliest = history.is_earliest(topic, scan.start)
    end_positions = parse_for(scan.end, topic.partitions, "end")
    partitions_with_start = [p for p in needed_partitions if not is_earliest(p)]
    partitions_with_end = [
        p
        for p in needed_partitions
        if p not in producer_end_times and end_positions.get(p, Edge.LATEST) is not Edge.LATEST
    ]
    scan_start = scan.start
    scan_end = scan.end
    if scan.changes:
        # With `skip`, damage leaves the times unresolved, and the timestamps of the intact records decide below.
        ignored_errors = [DamagedSegment] * scan.skip
        with contextlib.suppress(*ignored_errors):
            scan_end = feed_commits.resolve_times(topic, scan_end, end=True)
            scan_start = feed_commits.resolve_times(topic, scan_start, end=False)
    resolved_starts = resolve(scan_start, partitions=partitions_with_start) if partitions_with_start else {}
    resolved_ends = resolve(scan_end, end=True, partitions=partitions_with_end) if partitions_with_end else {}
    # Fetch the offsets after resolving the positions, so that records that expire in between are noticed.
    try:
        offsets = topic.offsets()
        lineages = {bounds.partition: bounds.lineage for bounds in offsets}
    except DamagedSegment:  # without `skip`, resolving raises this again if the partition is needed
        earliest_offsets = resolve("earliest", partitions=needed_partitions)
        latest_offsets = resolve("latest", end=True, partitions=needed_partitions)
        offsets = [PartitionOffsets(p, earliest_offsets[p], latest_offsets[p], 0) for p in needed_partitions]
        lineages = {}
    # Refresh last, so that the schema has the columns of every record before the end offsets.
    topic.refresh()
    base_snapshots = (
        topic._base_snapshots() if (scan.current or scan.with_base) and any(bounds.start for bounds in offsets) else {}
    )
    selected_bases = [snapshot for p, snapshot in base_snapshots.items() if p in partition_set]
    if selected_bases and not scan.current and not scan.changes:
        try:
            history.check_bases(topic, selected_bases, scan.start, scan.end)
        except DataLoss as error:
            log.report_loss(error)
            base_snapshots = {}  # they have rows from outside the range
    table_starts = history.table_start_offsets(offsets, base_snapshots.values())
    log_ends = {bounds.partition: bounds.end for bounds in offsets}
    if scan.current:
        history.check_replaced(topic, end_positions.values())
        history.check_bases(topic, selected_bases, scan.start, scan.end)
        try:
            tables = (
                replace(bounds, start=table_starts[bounds.partition])
                for bounds in offsets
                if bounds.partition in partition_set
            )
            history.check_history(topic, tables, scan.start, scan.end, lambda: resolved_starts)
        except DataLoss as error:
            log.report_loss(error)
    if scan.changes:
        if not scan.from_point:
            _warn_of_feed_start(scan, offsets, resolved_starts)
        try:
            history.check_bases(topic, selected_bases, scan.start, scan.end)
            _check_feed(
                scan,
                [
                    replace(bounds, start=table_starts[bounds.partition])
                    for bounds in offsets
                    if bounds.partition in partition_set
                ],
            )
        except DataLoss as error:
            log.report_loss(error)
    ranges = {}
    for partition in needed_partitions:
        end, lineage = scan.ends.get(partition) or (
            resolved_ends.get(partition, log_ends[partition]),
            lineages.get(partition),
        )
        read_start = scan.starts.get(partition, resolved_starts.get(partition, table_starts[partition]))
        end = min(end, resolved_ends.get(partition, end))
        # With `sequence_by`, a record before the start can still beat a later one.
        start = min(read_start, table_starts[partition]) if scan.current and topic.config.sequence_by else read_start
        ranges[partition] = TablePart(
            partition,
            start,
            end,
            lineage,
            ((read_start, end),) if read_start < end else (),
            producer_end_times.get(partition),
        )
    return ranges, base_snapshots


def _with_backdated_rows(scan: Scan, ranges: Mapping[int, TablePart]) -> dict[int, TablePart]:
    """Returns the ranges that change because backdated rows are selected by their own timestamps."""
    if scan.changes:  # a feed goes by when changes became visible
        return {}
    end = "latest" if scan.current else scan.end  # a table at a time has its own rules
    offsets = {partition: OffsetInterval(rows.start, rows.end) for partition, rows in ranges.items()}
    limits = {partition: limit for partition, (limit, _) in scan.ends.items()}
    time_ranges = backdated.offset_ranges_by_time(scan.topic, scan.start, end, offsets, limits, skip=scan.skip)
    changed_ranges = {}
    for partition, offset_ranges in time_ranges.items():
        rows = ranges[partition]
        # Released reprs and pickles have plain tuples.
        plain_ranges = tuple((interval.start, interval.end) for interval in offset_ranges)
        changed_ranges[partition] = rows._replace(
            end=max(rows.end, backdated.end_of(offset_ranges)), spans=plain_ranges
        )
    return changed_ranges


def _warn_of_feed_start(scan: Scan, offsets: Sequence[PartitionOffsets], start_offsets: Mapping[int, int]) -> None:
    """Warns of the changes that a feed from a time or from offsets lacks."""
    topic = scan.topic
    history.warn_of_inexact_feed(topic, scan.start)
    positions = parse_for(scan.start, topic.partitions, "start", topic._source.now_us())
    time = min((position.us for position in positions.values() if isinstance(position, At)), default=None)
    resume_offsets = {
        partition: offset for partition, offset in start_offsets.items() if isinstance(positions[partition], At | int)
    }
    warn_of_removals(topic, offsets, resume_offsets, PreviousRead(time=time))


def _check_feed(scan: Scan, tables: Sequence[PartitionOffsets]) -> None:
    """Raises DataLoss if a change feed would be incomplete. `tables` has the table's offsets in each partition.

    A feed is incomplete if the previous values of keys have expired, or if rows were removed without delete records
    after the scan's start or end time, or at its start offsets.
    """
    history.check_feed_start(scan.topic, scan.start, [bounds.partition for bounds in tables])
    topic = scan.topic
    now = scan.topic._source.now_us()
    end_positions = parse_for(scan.end, topic.partitions, "end", now).values()
    history.check_replaced(topic, end_positions)
    history.check_rollbacks(topic, end_positions)
    if not topic.key:
        ends_before_emptying = any(isinstance(end, At) and end.us < last_emptied(topic.row) for end in end_positions)
        if ends_before_emptying and topic.config.cleanup_policy == "compact":
            history.check_history(topic, tables, "earliest", scan.end, dict)
        return
    start_positions = parse_for(scan.start, topic.partitions, "start", now)
    history.check_history(topic, tables, "earliest", scan.end, dict)
    emptied_offsets = {
        bounds.partition: offset for bounds in tables if (offset := history.emptied_at(topic.row, bounds.partition))
    }
    # The caller may have saved these offsets before or after the emptying.
    starts_at_emptying = emptied_offsets and emptied_offsets.items() <= start_positions.items()
    if starts_at_emptying and not scan.from_point:
        raise history.feed_gap_error(topic, "was emptied or replaced at these offsets", min(emptied_offsets))


def _plan_record_parts(
    log: LogAccess, ranges: Sequence[TablePart], base_snapshots: Mapping[int, TableSnapshot] | None
) -> list[Part]:
    base_ends = [None if base_snapshots is None else _base_end(log.topic, rows, base_snapshots) for rows in ranges]
    logs = log.slices(
        [(rows, base_end or rows.start, rows.end) for rows, base_end in zip(ranges, base_ends, strict=True)]
    )
    return [
        Part(log.topic.id, rows, False, log=slices, base_end=base_end)
        for rows, slices, base_end in zip(ranges, logs, base_ends, strict=True)
    ]


def _base_end(topic: TableSource, rows: TablePart, base_snapshots: Mapping[int, TableSnapshot]) -> int | None:
    """The offset at which a range passes from the base to the log, or 0 if the table has no base yet.

    Returns None if the range does not cover the whole base, or the topic cannot have one.
    """
    if (snapshot := base_snapshots.get(rows.partition)) is None:
        return 0 if rows.start == 0 and topic.row.has_bases else None
    return snapshot.end if rows.start == snapshot.start and snapshot.end <= rows.end else None


def omitted_base_rows(topic: TableSource, start: Any, partitions: Iterable[int] | None = None) -> int:
    """Counts the rows of base snapshots that a read of the log from `start` leaves out.

    A partition counts only if the read starts at "earliest" or at a time that its base snapshot covers.
    """
    partitions = None if partitions is None else set(partitions)
    start_positions = [start]
    if isinstance(start, Mapping):
        start_positions = [start.get(p) for p in partitions or range(topic.partitions)]
    starts_in_log = all(isinstance(position, int) or str(position) == "latest" for position in start_positions)
    if starts_in_log:
        return 0
    # The handle's settings are not consulted, because they may be from before the topic got a history.
    if not (bases := {snapshot.partition: snapshot for snapshot in topic._log.snapshots() if snapshot.is_base}):
        return 0
    topic.catch_up()
    positions = parse_for(start, topic.partitions, "start", topic._source.now_us())
    rows = 0
    for partition in bases.keys() if partitions is None else bases.keys() & partitions:
        position = positions.get(partition, Edge.EARLIEST)
        if position is Edge.EARLIEST or (isinstance(position, At) and position.us <= bases[partition].max_ts):
            rows += bases[partition].rows
    return rows


def refuse_omitted_base(topic: TableSource, start: Any, partitions: Iterable[int] | None) -> None:
    """Raises DataLoss if a read of a version's records would leave out the rows of a base snapshot."""
    if rows := omitted_base_rows(topic, start, partitions):
        raise DataLoss(
            f"this version of topic {topic.name!r} includes {counted(rows, 'row')} from before its history, so read it "
            "by key (latest_by_key=True, or latestByKey in Spark)",
            topic=topic.name,
            partition=0,
            asked=0,
            earliest=0,
            lost=rows,
        )


def stream_starts(log: LogAccess, start: Any, partitions: Iterable[int]) -> dict[int, int]:
    """Returns the base snapshot's start offset for each partition that has one and is streamed from "earliest"."""
    bases_by_partition = log.topic._base_snapshots()
    is_earliest = history.is_earliest(log.topic, start)
    base_snapshots = [bases_by_partition[p] for p in partitions if p in bases_by_partition]
    try:
        history.check_bases(log.topic, base_snapshots, start, "latest")
    except DataLoss as error:
        log.report_loss(error)
    return {snapshot.partition: snapshot.start for snapshot in base_snapshots if is_earliest(snapshot.partition)}


def plan_first_batch(log: LogAccess, ranges: Sequence[TablePart], *, current: bool) -> list[Part]:
    """Plans the ranges of a stream's micro-batch that cover a base snapshot, or may cover one when they are read.

    Other ranges are left out. A stream that has already read rows cannot use a base snapshot, which lacks the deletes
    of those rows; planning that stream's log reports the loss.
    """
    topic = log.topic
    base_snapshots = log.topic._base_snapshots()
    ranges = [rows for rows in ranges if _base_end(topic, rows, base_snapshots) is not None]
    if not current:
        return _with_first_deletes(log, _plan_record_parts(log, ranges, base_snapshots))
    return [Part(topic.id, rows, True, deletes=rows.partition not in base_snapshots) for rows in ranges]


def _with_first_deletes(log: LogAccess, parts: list[Part]) -> list[Part]:
    """Returns the parts with `deletes_from` set to an offset below which their logs have no deletes.

    A task can safely switch to a newer base snapshot that ends at or before that offset. Only the oldest slices are
    searched, within a budget of bytes.
    """
    topic = log.topic
    marker = latest.with_delete_marker(log.topic, pa.schema([]))
    if not marker.names:
        return [replace(part, deletes_from=part.rows.end) for part in parts]
    name = marker.names[0]
    first_deletes = {}
    slices_to_check = []
    budget_bytes = _CHECKED_BYTES
    column = Column((name,), marker.types[0])
    is_delete = Filter(OneOf(column, (True,)) if topic.key else IsNull(column), {name: name})
    try:
        for oldest_slices in (part.log[:_CHECKED_SLICES] for part in parts if part.log):
            first_deletes[oldest_slices[0].partition] = oldest_slices[-1].end
            for log_slice in is_delete.prune(oldest_slices, topic.reader):
                if log_slice.bytes > budget_bytes:
                    first_deletes[log_slice.partition] = log_slice.start
                    break
                slices_to_check.append(log_slice)
                budget_bytes -= log_slice.bytes
        for batch in log.strict().read(slices_to_check, marker, ("_partition", "_offset")):
            deletes = batch.filter(is_delete.predicate.mask(batch))
            for p in deletes["_partition"].unique().to_pylist():
                first_row = pc.index(deletes["_partition"], p).as_py()
                first_delete_offset = deletes["_offset"][first_row].as_py()
                first_deletes[p] = min(first_deletes[p], first_delete_offset)
    except DamagedSegment, DataLoss:  # the tasks report or skip the loss when they read
        return parts
    return [replace(part, deletes_from=first_deletes.get(part.rows.partition, 0)) for part in parts]


def retry_for_new_bases[Result](topic: TableSource, call: Callable[[], Result]) -> Result:
    """Runs `call`, and repeats it after DataLoss if a new base snapshot may have replaced the missing records."""
    previous_bases: dict[int, TableSnapshot] = {}
    while True:
        try:
            return call()
        except DataLoss:
            if (bases := topic._base_snapshots()) == previous_bases:
                raise
            previous_bases = bases


def check_keys_stay(log: LogAccess, parts: Sequence[Part]) -> None:
    """Raises KeyMoved if an undeclared key has records in two of the parts."""
    if any(part.log is None for part in parts):
        check_parts(log.topic, [part.rows for part in parts], log.topic.read_table, log.skip)
    else:
        read = latest.read_before(latest.times_of(part.rows for part in parts), log.read)
        latest.check_placement(log.topic, [*(part.log or ()) for part in parts], read)


def lookup_parts(topic: TopicState, keys: Iterable[bytes]) -> list[TablePart]:
    """The parts of a keyed topic's current table that have these record keys."""
    keys_by_partition: dict[int, list[bytes]] = {}
    for key in keys:
        keys_by_partition.setdefault(partition_of(key, topic.partitions), []).append(key)
    return [
        TablePart(partition, history.emptied_at(topic.row, partition), NOW, None, (), None, tuple(partition_keys))
        for partition, partition_keys in sorted(keys_by_partition.items())
    ]


def check_parts(
    topic: TopicState, parts: Sequence[TablePart], read: Callable[[TableRead], Iterator[pa.RecordBatch]], skip: bool
) -> None:
    """Raises KeyMoved if an undeclared key has records in two partitions. `parts` must cover all partitions."""
    if topic.key:
        return
    parts_by_partition: Mapping[int, TablePart] = {part.partition: part for part in parts}

    def read_keys(slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]) -> Iterator[pa.RecordBatch]:
        parts_to_read = [parts_by_partition[log_slice.partition] for log_slice in slices]
        return read(TableRead(parts_to_read, user_schema, tuple(metadata), skip, unfiltered=True))

    ranges = [(part.partition, part.start, part.end) for part in parts if part.start < part.end]
    slices = [Slice(topic.id, topic.name, p, start, end, 0, (end - start) * _KEY_BYTES) for p, start, end in ranges]
    latest.check_placement(topic, slices, read_keys)
