"""Deletes the records before given offsets.

A partition always starts at its first segment, which repair, restore, time seeks and earlier releases rely on. A segment
with records on both sides of the offset is therefore replaced by a copy of the later ones.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from jjq.config import GRACE_US, TopicConfig, has_bases
from jjq.errors import InvalidArgument, JjqError, StoreError
from jjq.model import Segment, TopicRow
from jjq.reports import MaintenanceReport
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.coordinator import wait_for
from jjq.storage.reader import LOST
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.upkeep import Batches, MaintenanceRun

WAIT_S = 20.0  # for maintenance; Kafka's clients allow a request 30 s


def trim(context: Context, topic: TopicRow, offsets: Mapping[int, int]) -> dict[int, int]:
    """See `Topic.trim`. The offsets must not be beyond the ends of their partitions."""
    context.check_open(write=True)
    config = TopicConfig.from_dict(topic.config)
    if config.key or config.cleanup_policy == "compact" or has_bases(topic.config):
        reason = "has a key" if config.key else "is or was compacted"
        raise InvalidArgument(
            f"topic {topic.name!r} {reason}, so trimming it would lose the keys that have not changed since; "
            "delete single keys, give the topic a history, or empty it, which deletes every row"
        )
    rows = context.catalog.partitions(topic.id)
    if due := [row for row in rows if offsets.get(row.partition, 0) > row.start_offset]:
        with _maintenance_lock(context, topic):
            if any(offsets[row.partition] > row.end_offset for row in due):
                context.catalog.retry(lambda: _close_active(context, topic))
            while not _cut(context, topic, {row.partition: offsets[row.partition] for row in due}):
                pass
            run = MaintenanceRun(MaintenanceReport(), None, None, context.now_us, None, _unused, _unused)
            context.storage.housekeeping(run).save_topic(topic)
        rows = context.catalog.partitions(topic.id)
    return {row.partition: row.start_offset for row in rows}


def _unused(*_: object) -> None:
    return None


@contextlib.contextmanager
def _maintenance_lock(context: Context, topic: TopicRow) -> Iterator[None]:
    """Maintenance would remove the copies as leftovers before they are in the catalog."""
    with wait_for(context.coordinator.maintenance_lock, WAIT_S) as held:
        if not held:
            raise StoreError(f"topic {topic.name!r} was not trimmed, because maintenance is running; try again later")
        yield


def _close_active(context: Context, topic: TopicRow) -> None:
    with context.storage.topics.lock(topic.id) as lock:
        lock.close_active("altered")


def _cut(context: Context, topic: TopicRow, offsets: Mapping[int, int]) -> bool:
    """Returns False, without changes, if the segments changed meanwhile."""
    source = context.reader(topic.id, topic.name).source
    ends = {row.partition: row.end_offset for row in context.catalog.partitions(topic.id)}
    if any(offset > ends[partition] for partition, offset in offsets.items()):
        raise StoreError(f"topic {topic.name!r} was not trimmed, because a failover has just moved its end back")
    covered = source.cover([OffsetRange(partition, offset, ends[partition]) for partition, offset in offsets.items()])
    starts = dict(offsets)
    copies = list[SegmentWriter]()
    originals = list[Segment]()
    try:
        for bounds, segments in covered:
            partition = bounds.partition
            for segment in (each for each in segments if each.end > offsets[partition]):
                if segment.kind != LOST:
                    if segment.base < starts[partition]:
                        originals.append(segment)
                        _copy(context, topic, partition, segment, starts[partition], copies)
                    break
                starts[partition] = segment.end  # as after a repair, a partition does not start with a lost range
        if copies:
            SegmentWriter.persist(copies)
        rewrites = {each.rewrite.partition: (each.rewrite.inputs[0], each.segments) for each in copies}
        if context.catalog.history.trim(topic.id, starts, rewrites, context.now_us() + GRACE_US):
            return True
    except BaseException as error:
        _discard_unused(context, copies)
        is_missing = isinstance(error.__cause__ or error, FileNotFoundError)
        if is_missing and originals and context.catalog.segment(originals[-1].uuid) is None:
            return False  # a shared store's compaction does not wait for the lock
        raise
    _discard_unused(context, copies)
    return False


def _copy(
    context: Context, topic: TopicRow, partition: int, segment: Segment, start: int, copies: list[SegmentWriter]
) -> None:
    files = context.storage.segments(topic, partition)
    kept = replace(segment, base=start)

    def scan(_: Segment) -> Batches:
        for base, batch in files.scan(segment):
            if base + batch.num_rows > start:
                yield max(base, start), batch.slice(max(start - base, 0))

    # Above level 0, the cold store keeps the original until the copy is archived.
    level = segment.level if segment.key is None else max(segment.level, 1)
    copies.append(SegmentWriter(context.sink, context.metadata(topic.id), files, kept, segment.prefix_max_ts, level))
    copies[-1].write([kept], scan, persist=False)


def _discard_unused(context: Context, copies: Sequence[SegmentWriter]) -> None:
    """A failed transaction may still have committed. If this check also fails, maintenance cleans up."""
    for copy in copies:
        with contextlib.suppress(OSError, JjqError):
            if not any(context.catalog.segment(each.uuid) for each in copy.segments):
                copy.discard()
