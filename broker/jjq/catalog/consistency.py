"""Checks that the catalog rows of a partition agree with each other."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.model import Segment


def partition_problems(
    catalog: Catalog, row: PartitionRow, segments: Sequence[Segment]
) -> Iterator[tuple[str, str, int | None, int | None]]:
    """Yields (problem code, message, start offset, end offset) for each inconsistency."""
    at = row.start_offset
    prefix = None
    for segment in segments:
        if segment.base >= segment.end or segment.kind not in ("arrow", "arrows", "lost"):
            yield "row", f"segment {segment.uuid} has an invalid kind or range", segment.base, segment.end
        if segment.base > at:
            yield "gap", f"no segment holds offsets {at} to {segment.base - 1}", at, segment.base
        elif segment.base < at:
            yield "overlap", f"two segments hold offsets {segment.base} to {at - 1}", segment.base, at
        # A higher value is valid: the record that set it may have expired or been lost.
        if segment.prefix_max_ts < max(segment.max_ts, segment.max_ts if prefix is None else prefix):
            yield "row", f"segment {segment.uuid} has an incorrect maximum timestamp", segment.base, segment.end
        at = segment.end
        prefix = segment.prefix_max_ts
    if at != row.end_offset:
        low, high = sorted((at, row.end_offset))
        yield "gap", f"the segments end at offset {at}, but the partition ends at {row.end_offset}", low, high
    if prefix is not None and row.prefix_max_ts < prefix:
        yield "row", "the partition has an incorrect maximum timestamp", row.start_offset, row.end_offset
    if max(dict(catalog.lineages(row.topic_id, row.partition, -1)), default=0) != row.lineage:
        yield "row", f"lineage {row.lineage} has no start offset", None, None
