"""Replaces damaged segments with their intact batches. The store may stay in use, since each step is one swap."""

import contextlib
import itertools
import uuid
from collections.abc import Iterator
from dataclasses import replace

from jjq.errors import DamagedSegment, TopicDeleted
from jjq.format.codec import NO_TS
from jjq.model import Segment, TableSnapshot
from jjq.postgres.segments import PostgresSegments
from jjq.postgres.storage import PostgresStorage
from jjq.reports import LostRange, Progress, ProgressMeter, RepairReport
from jjq.storage.bucket.packs import stored_contents
from jjq.storage.reader import LOST
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.snapshot_writer import replace_base


def repair(url: str, progress: Progress | None) -> RepairReport:
    """Repairs the store at a URL. An outage raises StoreError and is never taken for damage."""
    with contextlib.closing(PostgresStorage(url, None, create=False, read_only=False)) as storage:
        return _repair(storage, progress)


def _repair(storage: PostgresStorage, progress: Progress | None) -> RepairReport:
    catalog = storage.catalog
    topics = storage.catalog.topics()
    report = RepairReport(
        storage.lifecycle.location, None, len(topics), len(catalog.writers()), len(catalog.subscribers())
    )
    meter = ProgressMeter(progress, total=catalog.stored_bytes())
    intact_files = set[tuple[str, int, int]]()  # so that a file that topics share is fetched once
    for topic in topics:
        meter.label = topic.name
        with contextlib.suppress(TopicDeleted):
            storage.driver.call("close_tails", topic_id=topic.id, due=None)
            for partition in range(topic.partitions):
                _repair_partition(storage, storage.segments(topic, partition), report, meter, intact_files)
    return report


def _repair_partition(
    storage: PostgresStorage,
    files: PostgresSegments,
    report: RepairReport,
    meter: ProgressMeter,
    intact_files: set[tuple[str, int, int]],
) -> None:
    """Checks a partition's segments and base snapshot, and replaces the damaged ones with their intact batches."""
    catalog = storage.catalog
    key = (files.topic.id, files.partition)
    prefix_max_ts = NO_TS
    for segment in catalog.segments(*key)[1]:
        if segment.kind != LOST:
            report.segments += 1
            report.bytes += segment.length
            try:
                if stored_contents(segment) in intact_files:
                    meter.advance(segment.length)
                else:
                    files.check(segment, meter.advance)
                    intact_files.add(stored_contents(segment))
            except DamagedSegment, FileNotFoundError:
                _replace_segment(storage, files, segment, prefix_max_ts, report)
        prefix_max_ts = segment.prefix_max_ts
    snapshots = catalog.snapshots.list_current(key[0], [key[1]])
    base_snapshot = next((snapshot for snapshot in snapshots if snapshot.is_base), None)
    if base_snapshot is not None:
        _repair_base_snapshot(storage, files, base_snapshot, report)
    # Leading losses are treated as expired, so that the earliest offset is readable. That is not done if
    # the partition has a base, which must end where the log starts.
    elif leading_gaps := list(itertools.takewhile(lambda segment: segment.kind == LOST, catalog.segments(*key)[1])):
        catalog.advance_start(*key, leading_gaps[-1].end, [], 0)


def _repair_base_snapshot(
    storage: PostgresStorage, files: PostgresSegments, snapshot: TableSnapshot, report: RepairReport
) -> None:
    """Checks a base snapshot. If it is damaged, quarantines it and replaces it with its intact batches."""
    report.bytes += snapshot.length
    try:
        files.check(snapshot.file, lambda _: None)
    except DamagedSegment, FileNotFoundError:
        with contextlib.suppress(FileNotFoundError):
            report.quarantined.append(_quarantine(storage, snapshot.file))
        intact_ranges = [(start, end) for start, end, is_intact in _split_by_damage(files, snapshot.file) if is_intact]
        batches = (batch for offsets in intact_ranges for _, batch in files.scan_range(snapshot.file, *offsets))
        replace_base(storage, files, snapshot, batches, report)


def _replace_segment(
    storage: PostgresStorage, files: PostgresSegments, segment: Segment, prefix_max_ts: int, report: RepairReport
) -> None:
    """Quarantines a damaged segment, and replaces it with copies of its intact ranges and LOST entries for the rest.

    `prefix_max_ts` is the highest timestamp before the segment.
    """
    replacements: list[Segment] = []
    for start, end, is_intact in _split_by_damage(files, segment):
        if is_intact:
            intact_range = replace(segment, base=start, end=end)
            output = SegmentWriter(
                storage.sink, storage.metadata.of(files.topic.id), files, intact_range, prefix_max_ts, segment.level
            )
            output.write([intact_range], lambda extent: files.scan_range(segment, extent.base, extent.end))
            replacements += output.segments
            prefix_max_ts = replacements[-1].prefix_max_ts
        else:
            times = NO_TS, NO_TS, prefix_max_ts, segment.appended_at
            replacements.append(Segment(uuid.uuid4().hex, LOST, start, end, 0, 0, 0, segment.schema_version, *times))
    with contextlib.suppress(FileNotFoundError):
        report.quarantined.append(_quarantine(storage, segment))
    if storage.catalog.history.swap(files.topic.id, files.partition, [segment], replacements, [], 0):
        report.saved += sum(replacement.rows for replacement in replacements if replacement.kind != LOST)
        report.lost += [
            LostRange(files.topic.name, files.partition, gap.base, gap.end, files.location(segment))
            for gap in replacements
            if gap.kind == LOST
        ]


def _split_by_damage(files: PostgresSegments, segment: Segment) -> Iterator[tuple[int, int, bool]]:
    """Reads a segment, and yields (start, end, is_intact) for each of its intact and damaged offset ranges."""
    start = segment.base
    while start < segment.end:
        read_end = start
        resume_offset = segment.end
        try:
            for base_offset, batch in files.scan_range(segment, start, segment.end):
                read_end = base_offset + batch.num_rows
        except DamagedSegment as error:
            resume_offset = max(error.details["lost"][1], read_end + 1)
        except FileNotFoundError:
            pass
        yield from (
            extent for extent in ((start, read_end, True), (read_end, resume_offset, False)) if extent[0] < extent[1]
        )
        start = resume_offset


def _quarantine(storage: PostgresStorage, segment: Segment) -> str:
    """Copies a segment's bytes to a key that collection never deletes, and returns its location."""
    objects = storage.cold.objects()
    key = f"quarantine/{segment.uuid}.{segment.kind}"
    if segment.key is not None:
        with storage.bucket.temporary_copy(segment.key, segment.uuid) as path:
            objects.put_file(key, path)
    else:
        rows = storage.driver.rows("batches_in", segment=segment.uuid, start_offset=0, end_offset=segment.end)
        if not rows:
            raise FileNotFoundError
        objects.put(key, b"".join(row[-1] for row in rows))
    return objects.location(key)
