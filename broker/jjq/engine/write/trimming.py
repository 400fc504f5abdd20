"""Deletes the records before given offsets.

A partition always starts at its first segment, which repair, restore, time seeks and earlier releases rely on. A segment
with records on both sides of the offset is therefore replaced by a copy of the later ones.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from jjq.base.error_causes import is_out_of_space
from jjq.config import GRACE_US
from jjq.errors import JjqError, StoreError
from jjq.model import Segment, TopicRow
from jjq.reports import MaintenanceReport
from jjq.scans.trims import check_may_trim
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.coordinator import wait_for_lock
from jjq.storage.reader import LOST
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.space import Space
from jjq.storage.upkeep import Batches, MaintenanceRun

WAIT_S = 20.0  # for maintenance; Kafka's clients allow a request 30 s


def trim(context: Context, topic: TopicRow, offsets: Mapping[int, int]) -> dict[int, int]:
    """Deletes the records before `offsets`, which must not be beyond the ends. Returns each partition's start."""
    context.check_open(write=True)
    check_may_trim(topic)
    rows = context.catalog.partitions(topic.id)
    due_rows = [row for row in rows if offsets.get(row.partition, 0) > row.start_offset]
    if due_rows:
        with _maintenance_lock(context, topic):
            if any(offsets[row.partition] > row.end_offset for row in due_rows):
                context.catalog.retry(lambda: _close_active(context, topic))
            start_offsets = {row.partition: offsets[row.partition] for row in due_rows}
            space = context.storage.space
            if space is None:
                _trim_at_once(context, topic, start_offsets)
            elif space.is_exhausted() or not _trim_if_room(context, topic, start_offsets):
                _trim_in_steps(context, space, topic, start_offsets)
        rows = context.catalog.partitions(topic.id)
    return {row.partition: row.start_offset for row in rows}


def _trim_at_once(context: Context, topic: TopicRow, offsets: Mapping[int, int]) -> None:
    while not _try_move_start_offsets(context, topic, offsets):
        pass
    context.storage.housekeeping(_new_run(context)).save_topic(topic)


def _trim_if_room(context: Context, topic: TopicRow, offsets: Mapping[int, int]) -> bool:
    """Trims all partitions in one transaction. Returns False if the disk has no room for all their copies."""
    try:
        _trim_at_once(context, topic, offsets)
    except StoreError as error:
        if not is_out_of_space(error):
            raise
        return False
    return True


def _trim_in_steps(context: Context, space: Space, topic: TopicRow, offsets: Mapping[int, int]) -> None:
    """Trims with little disk space. Whole segments are dropped first, which needs no copy.

    Each segment that straddles its offset is then replaced by a copy of its later records, smallest copy first.
    """
    segments_to_cut: dict[int, Segment] = {}
    for partition, offset in offsets.items():
        _, segments = context.catalog.segments(topic.id, partition)
        for segment in segments:
            if segment.base < offset < segment.end and segment.kind != LOST:
                segments_to_cut[partition] = segment

    def estimate_copy_bytes(partition: int) -> int:
        segment = segments_to_cut[partition]
        return segment.length * (segment.end - offsets[partition]) // segment.rows

    boundaries = {partition: segment.base for partition, segment in segments_to_cut.items()}
    _trim_at_once(context, topic, {**offsets, **boundaries})
    space.remove_obsolete()
    for partition in sorted(segments_to_cut, key=estimate_copy_bytes):
        try:
            _trim_at_once(context, topic, {partition: offsets[partition]})
        except StoreError as error:
            if not is_out_of_space(error):
                raise
            segment = segments_to_cut[partition]
            raise StoreError(
                f"the trim of topic {topic.name!r} stopped at offset {segment.base} of partition {partition}, because "
                f"the disk has no room to copy the rest of that segment; trim that partition to offset {segment.end}, "
                "which needs no copy, or free some space, and then repeat this trim",
                **error.details | {"partition": partition, "segment_end": segment.end},
            ) from error
        space.remove_obsolete()


def _new_run(context: Context) -> MaintenanceRun:
    return MaintenanceRun(
        MaintenanceReport(),
        progress=None,
        grace_us=None,
        now=context.now_us,
        stop=None,
        release_files=_do_nothing,
        active_bytes=_do_nothing,
    )


def _do_nothing(*_: object) -> None:
    return None


@contextlib.contextmanager
def _maintenance_lock(context: Context, topic: TopicRow) -> Iterator[None]:
    """Keeps maintenance out, which would remove the copies as leftovers before they are in the catalog."""
    with wait_for_lock(context.coordinator.maintenance_lock, WAIT_S) as is_locked:
        if not is_locked:
            raise StoreError(f"topic {topic.name!r} was not trimmed, because maintenance is running; try again later")
        yield


def _close_active(context: Context, topic: TopicRow) -> None:
    with context.storage.topics.lock(topic.id) as lock:
        lock.close_active("altered")


def _try_move_start_offsets(context: Context, topic: TopicRow, offsets: Mapping[int, int]) -> bool:
    """Moves the partitions' starts to `offsets`. Returns False, without changes, if the segments changed meanwhile."""
    source = context.reader(topic.id, topic.name).source
    end_offsets = {row.partition: row.end_offset for row in context.catalog.partitions(topic.id)}
    if any(offset > end_offsets[partition] for partition, offset in offsets.items()):
        raise StoreError(f"topic {topic.name!r} was not trimmed, because a failover has just moved its end back")
    coverages = source.cover(
        [OffsetRange(partition, offset, end_offsets[partition]) for partition, offset in offsets.items()]
    )
    start_offsets = dict(offsets)
    copies = list[SegmentWriter]()
    cut_segments = list[Segment]()
    try:
        for bounds, segments in coverages:
            partition = bounds.partition
            for segment in segments:
                if segment.end <= offsets[partition]:
                    continue
                if segment.kind == LOST:  # as after a repair, a partition does not start with a lost range
                    start_offsets[partition] = segment.end
                    continue
                if segment.base < start_offsets[partition]:
                    cut_segments.append(segment)
                    _copy_segment_suffix(context, topic, partition, segment, start_offsets[partition], copies)
                break
        if copies:
            SegmentWriter.persist(copies)
        rewrites = {copy.rewrite.partition: (copy.rewrite.inputs[0], copy.segments) for copy in copies}
        if context.catalog.history.trim(topic.id, start_offsets, rewrites, context.now_us() + GRACE_US):
            return True
    except BaseException as error:
        _discard_unused(context, copies)
        is_missing = isinstance(error.__cause__ or error, FileNotFoundError)
        if is_missing and cut_segments and context.catalog.segment(cut_segments[-1].uuid) is None:
            return False  # a shared store's compaction does not wait for the lock
        raise
    _discard_unused(context, copies)
    return False


def _copy_segment_suffix(
    context: Context, topic: TopicRow, partition: int, segment: Segment, start: int, copies: list[SegmentWriter]
) -> None:
    """Copies a segment's records from `start` on, and appends the `SegmentWriter` to `copies`.

    The writer is appended before it writes, so that the caller can discard it after a failure.
    """
    files = context.storage.segments(topic, partition)
    suffix = replace(segment, base=start)

    def scan(_: Segment) -> Batches:
        for first_offset, batch in files.scan(segment):
            if first_offset + batch.num_rows > start:
                skipped_rows = max(start - first_offset, 0)
                yield first_offset + skipped_rows, batch.slice(skipped_rows)

    level = segment.level
    is_in_bucket = segment.key is not None
    if is_in_bucket:
        # A level above 0 marks a rewritten segment, whose original the cold store keeps until the copy is archived.
        level = max(level, 1)
    copy = SegmentWriter(context.sink, context.metadata(topic.id), files, suffix, segment.prefix_max_ts, level)
    copies.append(copy)
    copy.write([suffix], scan, persist=False)


def _discard_unused(context: Context, copies: Sequence[SegmentWriter]) -> None:
    """Discards the copies that are not in the catalog, where even a failed transaction may have put them.

    If this also fails, maintenance cleans up.
    """
    for copy in copies:
        with contextlib.suppress(OSError, JjqError):
            if not any(context.catalog.segment(segment.uuid) for segment in copy.segments):
                copy.discard()
