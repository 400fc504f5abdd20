"""Reads only the records of some event types."""

from collections.abc import Sequence

import pyarrow as pa

from jjq.columns.records import METADATA
from jjq.engine.read import PartitionRead, ReadLoss
from jjq.errors import JjqError
from jjq.format.type_index import Matcher
from jjq.model import Slice

_NEAR_ROWS = 4096  # matches this close are read together


def read_matching(
    partition_read: PartitionRead, column: str, matches: Matcher, max_bytes: int
) -> tuple[list[pa.RecordBatch], int] | ReadLoss:
    """Returns the records whose `column` satisfies `matches`, with METADATA, and the offset where the search ended.

    A first pass reads only `column`, and skips sealed batches without a match. A second pass reads whole rows near the
    matches. If a pass fails after some progress, the search ends there instead of raising the error.
    """

    def search(plan: list[Slice]) -> tuple[list[pa.RecordBatch], int]:
        reader = partition_read.reader
        start = partition_read.request.offset
        slices = reader.of_types(plan, matches)
        end = plan[-1].end if plan else start
        user_schema = partition_read.schema(slices)
        searched_end = start
        match_ranges: list[tuple[int, int]] = []
        try:
            for batch in reader.read(slices, pa.schema([user_schema.field(column)]), ("_offset",), max_bytes):
                _extend_ranges(match_ranges, batch.column(1).filter(matches(batch.column(0))).to_pylist())
                searched_end = batch.column(1)[-1].as_py() + 1
        except JjqError:
            if searched_end == start:
                raise
            end = searched_end
        batches: list[pa.RecordBatch] = []
        nearby_slices = [*_intersect(log_slice, match_ranges) for log_slice in slices]
        size = 0
        try:
            for batch in reader.read(nearby_slices, user_schema, METADATA, max_bytes):
                batches.append(batch.filter(matches(batch.column(user_schema.get_field_index(column)))))
                searched_end = batch.column(len(user_schema) + METADATA.index("_offset"))[-1].as_py() + 1
                if (size := size + batches[-1].nbytes) > max_bytes:
                    return batches, searched_end
        except JjqError:
            if not batches:
                raise
            end = searched_end
        return batches, end

    return partition_read.read_or_loss(search)


def _extend_ranges(ranges: list[tuple[int, int]], offsets: Sequence[int]) -> None:
    """Add ascending offsets to ranges, merging those that are close."""
    for offset in offsets:
        if ranges and offset - ranges[-1][1] < _NEAR_ROWS:
            ranges[-1] = ranges[-1][0], offset + 1
        else:
            ranges.append((offset, offset + 1))


def _intersect(log_slice: Slice, ranges: Sequence[tuple[int, int]]) -> list[Slice]:
    """Intersect a slice with ranges."""
    return [
        log_slice.part(max(log_slice.start, start), min(log_slice.end, end))
        for start, end in ranges
        if start < log_slice.end and end > log_slice.start
    ]
