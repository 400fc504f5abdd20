"""Replaces damaged segments with their intact batches. The store may stay in use, since each step is one swap."""

from __future__ import annotations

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
from jjq.storage.reader import LOST
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.snapshot_writer import replace_base


def repair(url: str, progress: Progress | None) -> RepairReport:
    """An outage raises StoreError and is never taken for damage."""
    with contextlib.closing(PostgresStorage(url, None, create=False, read_only=False)) as storage:
        return _repair(storage, progress)


def _repair(storage: PostgresStorage, progress: Progress | None) -> RepairReport:
    catalog = storage.catalog
    topics = storage.catalog.topics()
    report = RepairReport(
        storage.lifecycle.location, None, len(topics), len(catalog.writers()), len(catalog.subscribers())
    )
    meter = ProgressMeter(progress, total=catalog.stored_bytes())
    for topic in topics:
        meter.label = topic.name
        with contextlib.suppress(TopicDeleted):
            storage.driver.call("close_tails", topic_id=topic.id, due=None)
            for partition in range(topic.partitions):
                _repair_partition(storage, storage.segments(topic, partition), report, meter)
    return report


def _repair_partition(
    storage: PostgresStorage, files: PostgresSegments, report: RepairReport, meter: ProgressMeter
) -> None:
    catalog = storage.catalog
    key = (files.topic.id, files.partition)
    prefix = NO_TS
    for segment in catalog.segments(*key)[1]:
        if segment.kind != LOST:
            report.segments += 1
            report.bytes += segment.length
            try:
                files.check(segment, meter.advance)
            except (DamagedSegment, FileNotFoundError):
                _replace(storage, files, segment, prefix, report)
        prefix = segment.prefix_max_ts
    if (base := next((each for each in catalog.snapshots.current(key[0], [key[1]]) if each.is_base), None)) is not None:
        _repair_base(storage, files, base, report)
    # Leading losses are treated as expired, so that the earliest offset is readable. That is not done if
    # the partition has a base, which must end where the log starts.
    elif leading := list(itertools.takewhile(lambda each: each.kind == LOST, catalog.segments(*key)[1])):
        catalog.advance_start(*key, leading[-1].end, [], 0)


def _repair_base(storage: PostgresStorage, files: PostgresSegments, base: TableSnapshot, report: RepairReport) -> None:
    report.bytes += base.length
    try:
        files.check(base.file, lambda _: None)
    except (DamagedSegment, FileNotFoundError):
        with contextlib.suppress(FileNotFoundError):
            report.quarantined.append(_quarantine(storage, base.file))
        spans = [(start, end) for start, end, intact in _ranges(files, base.file) if intact]
        batches = (batch for span in spans for _, batch in files.scan_range(base.file, *span))
        replace_base(storage, files, base, batches, report)


def _replace(
    storage: PostgresStorage, files: PostgresSegments, segment: Segment, prefix: int, report: RepairReport
) -> None:
    parts: list[Segment] = []
    for start, end, intact in _ranges(files, segment):
        if intact:
            part = replace(segment, base=start, end=end)
            output = SegmentWriter(
                storage.sink, storage.metadata.of(files.topic.id), files, part, prefix, segment.level
            )
            output.write([part], lambda each: files.scan_range(segment, each.base, each.end))
            parts += output.segments
            prefix = parts[-1].prefix_max_ts
        else:
            times = NO_TS, NO_TS, prefix, segment.appended_at
            parts.append(Segment(uuid.uuid4().hex, LOST, start, end, 0, 0, 0, segment.schema_version, *times))
    with contextlib.suppress(FileNotFoundError):
        report.quarantined.append(_quarantine(storage, segment))
    if storage.catalog.history.swap(files.topic.id, files.partition, [segment], parts, [], 0):
        report.saved += sum(each.rows for each in parts if each.kind != LOST)
        report.lost += [
            LostRange(files.topic.name, files.partition, each.base, each.end, files.location(segment))
            for each in parts
            if each.kind == LOST
        ]


def _ranges(files: PostgresSegments, segment: Segment) -> Iterator[tuple[int, int, bool]]:
    """Splits a segment into (start, end, whether the range is intact)."""
    start = segment.base
    while start < segment.end:
        read = start
        resume = segment.end
        try:
            for base, batch in files.scan_range(segment, start, segment.end):
                read = base + batch.num_rows
        except DamagedSegment as error:
            resume = max(error.details["lost"][1], read + 1)
        except FileNotFoundError:
            pass
        yield from (each for each in ((start, read, True), (read, resume, False)) if each[0] < each[1])
        start = resume


def _quarantine(storage: PostgresStorage, segment: Segment) -> str:
    """Copies a segment's bytes to a key that collection never deletes, and returns its location."""
    objects = storage.cold.objects()
    key = f"quarantine/{segment.uuid}.{segment.kind}"
    if segment.key is not None:
        with storage.bucket.downloaded(segment.key, segment.uuid) as path:
            objects.put_file(key, path)
    else:
        rows = storage.driver.rows("batches_in", segment=segment.uuid, start_offset=0, end_offset=segment.end)
        if not rows:
            raise FileNotFoundError
        objects.put(key, b"".join(row[-1] for row in rows))
    return objects.location(key)
