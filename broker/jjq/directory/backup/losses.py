"""Finds records of the previous backup that the store has lost, rather than deleted or expired."""

import shlex
from collections.abc import Iterator
from pathlib import Path

from jjq.base.names import DRAFT_PREFIX, visible_name
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.catalog.snapshot_rows import BASE_REFERENCE_FLAG
from jjq.directory import layout, provenance
from jjq.directory.outdated import last_entry
from jjq.directory.provenance import COPIED, REBUILT, RESUMED, ProvenanceEvent
from jjq.errors import DataLoss, Hint
from jjq.format.codec import NO_TS
from jjq.model import TopicRow
from jjq.storage.reader import LOST

type _OffsetRange = tuple[int, int]


def refuse_losses(path: Path, backup: Catalog, catalog: Catalog, end_offsets: dict[str, int]) -> None:
    """Raises DataLoss if the backup at `path` has records that the store has lost, so it must not be replaced.

    `backup` is that backup's catalog. `catalog` and `end_offsets` describe the new backup.
    """
    if losses := [*_find_losses(backup, catalog, end_offsets), *_find_correction_losses(path, backup, catalog)]:
        topic, partition, start, end = losses[0]
        names = sorted({name for name, *_ in losses})
        raise DataLoss(
            f"the backup {path} was kept, because it has records of {', '.join(map(repr, names))} that the store lost "
            f"through damage or a restore, such as offsets {start} to {end - 1} in partition {partition} of {topic!r}. "
            f"To get them back, run `jjq restore {shlex.quote(str(path))} --store NEW_DIRECTORY` and read them there. "
            "Meanwhile, back up to another directory",
            hint=Hint("accept_loss=True deletes them from this one", cli="--accept-loss deletes them from this one"),
            topic=topic,
            partition=partition,
            asked=start,
            earliest=end,
            lost=end - start,
            topics=names,
        )


def _find_losses(backup: Catalog, catalog: Catalog, end_offsets: dict[str, int]) -> Iterator[tuple[str, int, int, int]]:
    """Yields (topic name, partition, start, end) for each range that the backup has and the store has lost.

    Deliberate deletions and retention do not count. The catalogs' provenance events distinguish those from repairs and
    restores. `end_offsets` has the store's end offsets by partition key.
    """
    backup_events = provenance.events(backup)
    events = provenance.events(catalog)
    backup_end_offsets = provenance.copied_end_offsets(backup)
    gaps: dict[str, list[_OffsetRange]] = {}
    resume_offsets: dict[str, int] = {}  # where the store continued after an accident
    # After a restore, the store reuses offsets for records that differ from the backup's.
    if _was_restored(events - backup_events):
        resume_offsets = provenance.copied_end_offsets(catalog)
        end_offsets = {key: min(end, resume_offsets.get(key, 0)) for key, end in end_offsets.items()}
    for event in events - backup_events:
        if event.kind == provenance.LOST:
            gaps.setdefault(event.subject, []).append((event.start, event.end))
        elif event.kind == RESUMED:
            resume_offsets[event.subject] = min(event.start, resume_offsets.get(event.subject, event.start))
    if any(event.kind == REBUILT for event in events - backup_events):
        for key, offset in _records_without_objects(backup, catalog):
            gaps.setdefault(key, []).append((offset, offset + 1))
    table_ids = {topic.table_id for topic in catalog.topics()}
    ephemeral_names = {name for name, _ in backup.ephemeral_topics()}
    for topic in backup.topics():
        current_topic = catalog.topic_by_id(topic.id)
        is_deleted = current_topic is None and not _is_forgotten(topic, backup_events, events)
        is_disposable = (
            (is_deleted and topic.table_id not in table_ids)
            or topic.name.startswith(DRAFT_PREFIX)
            or topic.name in ephemeral_names
        )
        if is_disposable:
            continue
        for row in backup.partitions(topic.id):
            key = layout.partition_key(topic.id, row.partition)
            end = backup_end_offsets.get(key, 0)
            lost_ranges = gaps.get(key, [])
            # A correction that replaced the topic could not copy the records that were already lost.
            if is_deleted:
                lost_ranges.append((resume_offsets.get(key, end), end))
            elif current_topic is None or current_topic.name.startswith(DRAFT_PREFIX) or key not in end_offsets:
                lost_ranges.append((0, end))
            else:
                lost_ranges += _missing_ranges(backup, catalog, row, end_offsets[key], end)
            if lost_ranges:
                for backup_start, backup_end in _backed_up_ranges(backup, row, end):
                    overlaps = sorted((max(low, backup_start), min(high, backup_end)) for low, high in lost_ranges)
                    name = visible_name(topic.name)
                    yield from ((name, row.partition, low, high) for low, high in overlaps if low < high)


def _find_correction_losses(path: Path, backup: Catalog, catalog: Catalog) -> Iterator[tuple[str, int, int, int]]:
    """Yields (topic name, partition, start, end) for backed-up records that a corrected topic has since lost.

    The backup has those records only in the topic that the correction replaced, so they are matched by timestamp.
    """
    topics = {topic.id: topic for topic in backup.topics() if not topic.name.startswith(DRAFT_PREFIX)}
    for event in sorted(provenance.events(catalog) - provenance.events(backup)):
        if event.kind != provenance.LOST_TIMES:
            continue
        topic_id, table_id, number = event.subject.split()
        for topic in topics.values() if topic_id not in topics else ():
            if topic.table_id == table_id and (partition := int(number)) < topic.partitions:
                for start, end, min_ts, max_ts in _time_ranges(path, backup, topic.id, partition):
                    if start < end and min_ts <= event.end and event.start <= max_ts:
                        yield visible_name(topic.name), partition, start, end


def _time_ranges(path: Path, backup: Catalog, topic_id: str, partition: int) -> Iterator[tuple[int, int, int, int]]:
    """Yields (start offset, end offset, min timestamp, max timestamp) for each file of a partition in the backup.

    The minimum is NO_TS where it is unknown.
    """
    row, segments = backup.segments(topic_id, partition)
    base_snapshots = (
        snapshot for snapshot in backup.snapshots.base_snapshots(topic_id) if snapshot.partition == partition
    )
    yield from ((snapshot.start, snapshot.end, NO_TS, snapshot.max_ts) for snapshot in base_snapshots)
    yield from ((file.base, file.end, file.min_ts, file.max_ts) for file in segments if file.kind != LOST)
    if row.active is not None:
        entry = last_entry(path / layout.partition_key(topic_id, partition) / f"{row.active}{layout.INDEX}")
        yield row.end_offset, entry.end, NO_TS, entry.run_max_ts


def _records_without_objects(backup: Catalog, catalog: Catalog) -> Iterator[tuple[str, int]]:
    """The partition keys and offsets of the store's records whose large objects only the backup has."""
    start_offsets = {(row.topic_id, row.partition): row.start_offset for _, row in catalog.partitions_by_topic()}
    start_offsets |= {
        (snapshot.topic_id, snapshot.partition): snapshot.start for snapshot in catalog.snapshots.base_snapshots()
    }
    for digest, *_ in backup.objects.all():
        if not catalog.objects.has(digest):
            for topic_id, partition, offset in backup.driver.rows("records_of_object", hash=digest):
                # The remainder removes the flag that marks a reference from a base snapshot.
                if offset % BASE_REFERENCE_FLAG >= start_offsets.get((topic_id, partition), 0):
                    yield layout.partition_key(topic_id, partition), offset % BASE_REFERENCE_FLAG


def _is_forgotten(topic: TopicRow, backup_events: set[ProvenanceEvent], events: set[ProvenanceEvent]) -> bool:
    """Whether the store lost a topic with its catalog, or was restored from a copy that is older than the topic."""
    if any(event.kind == REBUILT and topic.id not in event.subject for event in events - backup_events):
        return True
    # The two histories diverge at the first copy that only one of them has.
    created_at = max(topic.created_at, topic.tenure.history_from)  # a corrected topic can have an earlier one's time
    is_later = any(event.kind == COPIED and event.time_us < created_at for event in events ^ backup_events)
    return is_later and _was_restored(events - backup_events)


def _was_restored(new_events: set[ProvenanceEvent]) -> bool:
    return sum(event.kind == COPIED for event in new_events) > 1  # one of them is the backup in progress


def _missing_ranges(backup: Catalog, catalog: Catalog, row: PartitionRow, new_end: int, end: int) -> list[_OffsetRange]:
    """The gaps in the store, and the offsets that it has not reached or has reused."""
    key = row.topic_id, row.partition
    lineages = set(catalog.lineages(*key, -1)) - set(backup.lineages(*key, -1))
    common_end = min([new_end, *(start for _, start in lineages)])
    gaps = [(segment.base, segment.end) for segment in catalog.segments(*key)[1] if segment.kind == LOST]
    return [*gaps, (common_end, end)] if common_end < end else gaps


def _backed_up_ranges(backup: Catalog, row: PartitionRow, end: int) -> Iterator[_OffsetRange]:
    """Yields the offset ranges of a partition that a backup has in segments or a base snapshot, up to `end`."""
    base_starts = (
        snapshot.start
        for snapshot in backup.snapshots.base_snapshots(row.topic_id)
        if snapshot.partition == row.partition
    )
    start = next(base_starts, row.start_offset)
    for segment in backup.segments(row.topic_id, row.partition)[1]:
        if segment.kind == LOST:
            yield start, segment.base
            start = segment.end
    yield start, end
