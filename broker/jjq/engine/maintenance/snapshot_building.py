"""Merges the planned parts of a table, and writes each to a snapshot file that the caller then commits."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.schema import RAW_SCHEMA
from jjq.engine.maintenance import moved_keys, tombstones
from jjq.engine.maintenance.snapshot_rules import BitmapCandidate, UnsuitableBitmap
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.files import FullSnapshotFile
from jjq.engine.snapshots.locator import SnapshotLocator, SnapshotPlan
from jjq.format.codec import NO_TS
from jjq.model import BitmapSnapshot, Slice, TableSnapshot
from jjq.scans import history, latest, merging
from jjq.storage import snapshot_writer

type BatchFilter = Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]


def write_full_snapshots(
    locator: SnapshotLocator,
    planned_parts: reading.PlannedParts,
    unless_stopped: BatchFilter,
    *,
    is_base: bool = False,
    deletes_from: Mapping[int, int] | None = None,
) -> Iterator[TableSnapshot]:
    """Yields a snapshot with the rows of each part. See `SnapshotMaintenance.build_bases` for `deletes_from`."""
    topic = locator.topic
    keeps_deletes = moved_keys.may_have_moved_keys(topic)
    winners = reading.winning_records(
        locator,
        planned_parts,
        topic.schema or RAW_SCHEMA,
        snapshot_writer.STORED_METADATA,
        for_snapshot=not (keeps_deletes or deletes_from),
    )
    erase_deletes: Callable[[pa.RecordBatch], pa.RecordBatch] = partial(merging.erase_deletes, topic)
    if is_base and keeps_deletes:
        erase_deletes = moved_keys.base_filter(locator, planned_parts)
    write = partial(snapshot_writer.write, locator.context.storage, topic.config)
    for (plan, tail), (part, batches) in zip(planned_parts, winners, strict=True):
        row = _describe_snapshot(locator, plan, tail, is_base)
        if not is_base:
            yield write(row, unless_stopped(batches))
            continue
        cutoff = part.end if deletes_from is None else deletes_from[part.partition]
        complete_from = part.end if deletes_from is None else _first_offset_with_deletes(locator, plan)
        eraser = tombstones.DeleteEraser(topic, erase_deletes, complete_from)
        yield write(row, unless_stopped(eraser.erase_before(cutoff, batches)), eraser.deletes_from)


def _first_offset_with_deletes(locator: SnapshotLocator, plan: SnapshotPlan) -> int:
    """Returns the offset from which a plan's snapshot and tail have every delete."""
    if plan.snapshot is None or not plan.snapshot.is_base:
        return plan.tail_start
    return FullSnapshotFile(locator.context, locator.topic.name, plan.snapshot).deletes_from


def write_bitmaps(
    locator: SnapshotLocator,
    planned_parts: reading.PlannedParts,
    unless_stopped: BatchFilter,
    *,
    candidates: Mapping[int, BitmapCandidate],
) -> Iterator[TableSnapshot]:
    """Yields a bitmap snapshot of each part whose current records suit one. `candidates` is by partition."""
    topic = locator.topic
    keeps_deletes = moved_keys.may_have_moved_keys(topic) or topic.config.sequence_by is not None
    columns = latest.with_delete_marker(topic, pa.schema([])), ("_key", "_offset")
    winners = reading.winning_records(locator, planned_parts, *columns, for_snapshot=not keeps_deletes)
    for (plan, tail), (part, batches) in zip(planned_parts, winners, strict=True):
        candidate = candidates[part.partition]
        row = _describe_snapshot(locator, plan, tail, is_base=False)
        try:
            row = snapshot_writer.write_bitmap(locator.context.storage, row, candidate.checked(unless_stopped(batches)))
        except UnsuitableBitmap:
            continue
        yield BitmapSnapshot(**asdict(row), log_bytes=candidate.estimate_bytes())


def _describe_snapshot(
    locator: SnapshotLocator, plan: SnapshotPlan, tail: Sequence[Slice], is_base: bool
) -> TableSnapshot:
    """Returns the catalog row of a new snapshot. The writer later fills in the file's ID and sizes.

    `intact_from` is the offset after the last gap in the records that the snapshot covers, or 0 without a gap.
    """
    part = plan.part
    previous_snapshot = plan.snapshot
    next_offset = plan.tail_start
    topic = locator.topic
    now = locator.context.now_us()

    def effective_max_ts(max_ts: int, written_at: int) -> int:
        """Returns `max_ts`, but a base uses `written_at` for a future producer timestamp; see `future_rows`."""
        return written_at if is_base and max_ts > now and topic.config.timestamps == "producer" else max_ts

    start = history.emptied_at(topic.row, part.partition) if previous_snapshot is None else previous_snapshot.start
    intact_from, timestamps = (
        (part.start * (part.start > start), [NO_TS])
        if previous_snapshot is None
        else (previous_snapshot.intact_from, [effective_max_ts(previous_snapshot.max_ts, previous_snapshot.created_at)])
    )
    for tail_slice in tail:
        assert tail_slice.segment is not None
        intact_from = tail_slice.start if tail_slice.start > next_offset else intact_from
        next_offset = tail_slice.end
        if tail_slice.segment.appended_at:
            timestamps.append(effective_max_ts(tail_slice.segment.max_ts, tail_slice.segment.appended_at))
            if topic.config.timestamps == "broker":  # staged rows count from their commit
                timestamps.append(tail_slice.segment.appended_at)
        else:  # an active file has no catalog row
            batches = locator.read([tail_slice], pa.schema([]), ("_timestamp",))
            timestamps += [pc.max(batch.column(0).view(pa.int64())).as_py() for batch in batches]
    intact_from = part.end if next_offset < part.end else intact_from
    assert part.lineage is not None
    coverage = topic.id, part.partition, is_base, min(start, part.start), part.end, part.lineage, intact_from
    return TableSnapshot("", *coverage, 0, 0, 0, 0, topic.schema_version, max(timestamps), now)
