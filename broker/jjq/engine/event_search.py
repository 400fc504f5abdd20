"""Reads only the records of some event types."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa

from jjq.columns.records import METADATA
from jjq.engine.read import Loss, Part
from jjq.errors import JjqError
from jjq.format.type_index import Matcher
from jjq.model import Slice

_NEAR_ROWS = 4096  # matches this close are read together


def read_matching(part: Part, column: str, matches: Matcher, max_bytes: int) -> tuple[list[pa.RecordBatch], int] | Loss:
    """The matching records with METADATA, and the offset at which the search stopped.

    Sealed batches without a match are skipped, and away from the matches only `column` is read. An error is raised only
    if nothing precedes it.
    """

    def search(planned: list[Slice]) -> tuple[list[pa.RecordBatch], int]:
        reader = part.reader
        start = part.wanted.offset
        slices = reader.of_types(planned, matches)
        end = planned[-1].end if planned else start
        user = part.schema(slices)
        seen = start
        spans: list[tuple[int, int]] = []
        try:
            for batch in reader.read(slices, pa.schema([user.field(column)]), ("_offset",), max_bytes):
                _add_spans(spans, batch.column(1).filter(matches(batch.column(0))).to_pylist())
                seen = batch.column(1)[-1].as_py() + 1
        except JjqError:
            if seen == start:
                raise
            end = seen
        found: list[pa.RecordBatch] = []
        near = [each for whole in slices for each in _intersect(whole, spans)]
        size = 0
        try:
            for batch in reader.read(near, user, METADATA, max_bytes):
                found.append(batch.filter(matches(batch.column(user.get_field_index(column)))))
                seen = batch.column(len(user) + METADATA.index("_offset"))[-1].as_py() + 1
                if (size := size + found[-1].nbytes) > max_bytes:
                    return found, seen
        except JjqError:
            if not found:
                raise
            end = seen
        return found, end

    return part.or_loss(search)


def _add_spans(spans: list[tuple[int, int]], offsets: Sequence[int]) -> None:
    """Add ascending offsets to ranges, merging those that are close."""
    for offset in offsets:
        if spans and offset - spans[-1][1] < _NEAR_ROWS:
            spans[-1] = spans[-1][0], offset + 1
        else:
            spans.append((offset, offset + 1))


def _intersect(each: Slice, spans: Sequence[tuple[int, int]]) -> list[Slice]:
    """Intersect a slice with ranges."""
    return [
        each.part(max(each.start, first), min(each.end, last))
        for first, last in spans
        if first < each.end and last > each.start
    ]
