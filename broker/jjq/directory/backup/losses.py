"""Finds records of the previous backup that the store has lost, rather than deleted or expired."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

from jjq.base.names import DRAFT, visible_name
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.catalog.snapshot_rows import KEPT
from jjq.directory import layout, provenance
from jjq.directory.outdated import last_entry
from jjq.directory.provenance import COPIED, REBUILT, RESUMED, Event
from jjq.errors import DataLoss, Hint
from jjq.format.codec import NO_TS
from jjq.model import TopicRow
from jjq.storage.reader import LOST

_Range = tuple[int, int]


def refuse_losses(path: Path, previous: Catalog, catalog: Catalog, ends: dict[str, int]) -> None:
    """Raises DataLoss if the new `catalog`, whose partitions have these `ends`, must not replace the backup at `path`."""
    if found := [*_losses(previous, catalog, ends), *_lost_from_corrections(path, previous, catalog)]:
        topic, partition, start, end = found[0]
        names = sorted({name for name, *_ in found})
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


def _losses(previous: Catalog, catalog: Catalog, ends: dict[str, int]) -> Iterator[tuple[str, int, int, int]]:
    known = provenance.events(previous)
    events = provenance.events(catalog)
    copied = provenance.copied_ends(previous)
    gaps: dict[str, list[_Range]] = {}
    resumed: dict[str, int] = {}  # where the store continued after an accident
    if _was_restored(events - known):  # the store's later records are not those of the backup
        resumed = provenance.copied_ends(catalog)
        ends = {key: min(end, resumed.get(key, 0)) for key, end in ends.items()}
    for event in events - known:
        if event.kind == provenance.LOST:
            gaps.setdefault(event.subject, []).append((event.start, event.end))
        elif event.kind == RESUMED:
            resumed[event.subject] = min(event.start, resumed.get(event.subject, event.start))
    if any(event.kind == REBUILT for event in events - known):
        for key, offset in _without_objects(previous, catalog):
            gaps.setdefault(key, []).append((offset, offset + 1))
    origins = {topic.origin for topic in catalog.topics()}
    ephemeral = {name for name, _ in previous.ephemeral_topics()}
    for topic in previous.topics():
        current = catalog.topic_by_id(topic.id)
        is_deleted = current is None and not _is_forgotten(topic, known, events)
        if (is_deleted and topic.origin not in origins) or topic.name.startswith(DRAFT) or topic.name in ephemeral:
            continue
        for row in previous.partitions(topic.id):
            key = layout.partition_key(topic.id, row.partition)
            end = copied.get(key, 0)
            lost = gaps.get(key, [])
            if is_deleted:  # a correction has replaced it, and could not copy what was already lost
                lost.append((resumed.get(key, end), end))
            elif current is None or current.name.startswith(DRAFT) or key not in ends:
                lost.append((0, end))
            else:
                lost += _missing(previous, catalog, row, ends[key], end)
            if lost:
                for held_start, held_end in _held(previous, row, end):
                    overlaps = sorted((max(first, held_start), min(last, held_end)) for first, last in lost)
                    name = visible_name(topic.name)
                    yield from ((name, row.partition, first, last) for first, last in overlaps if first < last)


def _lost_from_corrections(path: Path, previous: Catalog, catalog: Catalog) -> Iterator[tuple[str, int, int, int]]:
    """Finds the losses of a topic that is newer than the backup in the topics that it replaced, by their timestamps."""
    topics = {topic.id: topic for topic in previous.topics() if not topic.name.startswith(DRAFT)}
    for event in sorted(provenance.events(catalog) - provenance.events(previous)):
        if event.kind != provenance.LOST_TIMES:
            continue
        topic_id, origin, number = event.subject.split()
        for topic in topics.values() if topic_id not in topics else ():
            if topic.origin == origin and (partition := int(number)) < topic.partitions:
                for start, end, first, last in _time_ranges(path, previous, topic.id, partition):
                    if start < end and first <= event.end and event.start <= last:
                        yield visible_name(topic.name), partition, start, end


def _time_ranges(path: Path, previous: Catalog, topic_id: str, partition: int) -> Iterator[tuple[int, int, int, int]]:
    """The offsets of each file of a partition in the backup, and bounds for its timestamps."""
    row, segments = previous.segments(topic_id, partition)
    bases = (base for base in previous.snapshots.bases(topic_id) if base.partition == partition)
    yield from ((base.start, base.end, NO_TS, base.max_ts) for base in bases)
    yield from ((file.base, file.end, file.min_ts, file.max_ts) for file in segments if file.kind != LOST)
    if row.active is not None:
        last = last_entry(path / layout.partition_key(topic_id, partition) / f"{row.active}{layout.INDEX}")
        yield row.end_offset, last.end, NO_TS, last.run_max_ts


def _without_objects(previous: Catalog, catalog: Catalog) -> Iterator[tuple[str, int]]:
    """The partition keys and offsets of the store's records whose large objects only the backup has."""
    starts = {(row.topic_id, row.partition): row.start_offset for _, row in catalog.partitions_by_topic()}
    starts |= {(base.topic_id, base.partition): base.start for base in catalog.snapshots.bases()}
    for digest, *_ in previous.objects.all():
        if not catalog.objects.has(digest):
            for topic_id, partition, offset in previous.driver.rows("records_of_object", hash=digest):
                if offset % KEPT >= starts.get((topic_id, partition), 0):
                    yield layout.partition_key(topic_id, partition), offset % KEPT


def _is_forgotten(topic: TopicRow, known: set[Event], events: set[Event]) -> bool:
    """Whether the store lost a topic with its catalog, or was restored from a copy that is older than the topic."""
    if any(event.kind == REBUILT and topic.id not in event.subject for event in events - known):
        return True
    # The two histories diverge at the first copy that only one of them has.
    created_at = max(topic.created_at, topic.swap.history_from)  # a corrected topic can have an earlier one's time
    is_later = any(event.kind == COPIED and event.at < created_at for event in events ^ known)
    return is_later and _was_restored(events - known)


def _was_restored(new_events: set[Event]) -> bool:
    return sum(event.kind == COPIED for event in new_events) > 1  # one of them is the backup in progress


def _missing(previous: Catalog, catalog: Catalog, row: PartitionRow, new_end: int, end: int) -> list[_Range]:
    """The gaps in the store, and the offsets that it has not reached or has reused."""
    key = row.topic_id, row.partition
    lineages = set(catalog.lineages(*key, -1)) - set(previous.lineages(*key, -1))
    common_end = min([new_end, *(start for _, start in lineages)])
    gaps = [(segment.base, segment.end) for segment in catalog.segments(*key)[1] if segment.kind == LOST]
    return [*gaps, (common_end, end)] if common_end < end else gaps


def _held(previous: Catalog, row: PartitionRow, end: int) -> Iterator[_Range]:
    """The offsets that a backup has, as records or in a base."""
    bases = (base.start for base in previous.snapshots.bases(row.topic_id) if base.partition == row.partition)
    start = next(bases, row.start_offset)
    for segment in previous.segments(row.topic_id, row.partition)[1]:
        if segment.kind == LOST:
            yield start, segment.base
            start = segment.end
    yield start, end
