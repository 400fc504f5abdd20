"""Checks that the catalog rows of a partition agree with each other."""

from collections.abc import Iterator, Sequence

from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.model import Segment


def partition_problems(
    catalog: Catalog, row: PartitionRow, segments: Sequence[Segment]
) -> Iterator[tuple[str, str, int | None, int | None]]:
    """Yields (problem code, message, start offset, end offset) for each inconsistency."""
    offset = row.start_offset
    running_max_ts = None
    for segment in segments:
        if segment.base >= segment.end or segment.kind not in ("arrow", "arrows", "lost"):
            yield "row", f"segment {segment.uuid} has an invalid kind or range", segment.base, segment.end
        if segment.base > offset:
            yield "gap", f"no segment holds offsets {offset} to {segment.base - 1}", offset, segment.base
        elif segment.base < offset:
            yield "overlap", f"two segments hold offsets {segment.base} to {offset - 1}", segment.base, offset
        # A higher `prefix_max_ts` is valid, because the record that set it may have expired or been lost.
        expected_max_ts = max(segment.max_ts, segment.max_ts if running_max_ts is None else running_max_ts)
        if segment.prefix_max_ts < expected_max_ts:
            yield "row", f"segment {segment.uuid} has an incorrect maximum timestamp", segment.base, segment.end
        offset = segment.end
        running_max_ts = segment.prefix_max_ts
    if offset != row.end_offset:
        low, high = sorted((offset, row.end_offset))
        yield "gap", f"the segments end at offset {offset}, but the partition ends at {row.end_offset}", low, high
    if running_max_ts is not None and row.prefix_max_ts < running_max_ts:
        yield "row", "the partition has an incorrect maximum timestamp", row.start_offset, row.end_offset
    last_recorded_lineage = max(dict(catalog.lineages(row.topic_id, row.partition, -1)), default=0)
    if last_recorded_lineage != row.lineage:
        yield "row", f"lineage {row.lineage} has no start offset", None, None
