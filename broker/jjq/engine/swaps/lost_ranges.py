"""Carries the gaps that a repair has left in a topic over to the copy that a revert makes of it.

The copy then reports the same losses, and all its offsets differ from the original's by one number for each partition.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from dataclasses import replace

from jjq.catalog.rows import Statements, add_segments, update_partition
from jjq.model import LogPosition, Segment
from jjq.plans.copies import RecordScan
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.reader import LOST


def split_at_gaps(context: Context, draft_id: str, records: RecordScan) -> Iterator[RecordScan]:
    """Splits a scan at the ranges that a repair has given up, and yields one scan for each stretch between them.

    The caller copies each scan to the draft. Before yielding the next, this function appends the gaps to the draft.
    """
    ranges = [OffsetRange(partition, 0, end) for partition, (end, _) in records.end_positions.items()]
    coverage = context.reader(records.topic.id, records.topic.name).source.cover(ranges)
    gaps = {}
    for offset_range, (_, segments) in zip(ranges, coverage, strict=True):
        lost_segments = [segment for segment in segments if segment.kind == LOST and segment.base < offset_range.end]
        gaps[offset_range.partition] = [
            replace(segment, end=min(segment.end, offset_range.end)) for segment in lost_segments
        ]
    start_offsets: dict[int, int] = {}
    while any(gaps.values()):
        next_gaps = {partition: segments.pop(0) for partition, segments in gaps.items() if segments}
        end_positions = dict(records.end_positions)
        for partition, gap in next_gaps.items():
            _, lineage = end_positions[partition]
            end_positions[partition] = LogPosition(gap.base, lineage)
        yield records._replace(start_offsets=start_offsets, end_positions=end_positions)
        _append_gaps(context, draft_id, next_gaps)
        start_offsets = {partition: end for partition, (end, _) in end_positions.items()}
        start_offsets |= {partition: gap.end for partition, gap in next_gaps.items()}
    yield records._replace(start_offsets=start_offsets)


def _append_gaps(context: Context, draft_id: str, gaps: Mapping[int, Segment]) -> None:
    schema_version = context.topic_row(draft_id).schema_version

    def append(tx: Statements) -> None:
        for partition, gap in gaps.items():
            row = context.catalog.read_partition(tx, draft_id, partition)
            moved_gap = replace(
                gap,
                uuid=uuid.uuid4().hex,
                base=row.end_offset,
                end=row.end_offset + gap.rows,
                schema_version=schema_version,
                prefix_max_ts=row.prefix_max_ts,
            )
            add_segments(tx, draft_id, partition, [moved_gap])
            update_partition(tx, row, end_offset=moved_gap.end)

    def attempt() -> None:
        with context.storage.topics.lock(draft_id) as lock:
            lock.close_active("altered")
            lock.save(context.topic_row(draft_id), also=append)

    context.catalog.retry(attempt)
