"""Estimates the bytes of a scan's rows in Spark, which Spark compares with its broadcast threshold.

The plan gives the rows that statistics cannot rule out. A bounded sample of them gives the length of the values and the
share that passes the filter. The estimate errs on the high side, because a large broadcast exhausts the driver.
"""

from __future__ import annotations

import bisect
import itertools
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq import JjqError, Slice, Topic
from jjq.integration import SEALED_BATCH_BYTES, Divided, LogAccess, Part, overlapped, read_parts
from pyspark_jjq.read.conversion import Converter
from pyspark_jjq.read.rows import Rows

# A window is a range of consecutive rows. These limit the number of windows in a sample, and the size of each.
_WINDOWS = 32
_WINDOW_ROWS = 8192
_WINDOW_BYTES = 256 << 10
_WORD_BYTES = 8  # Spark's rows have one word for the null flags, and one for each value besides its contents


class _Piece(NamedTuple):
    """A range of the plan. `snapshot` is the part that gives its rows, unless they are in the log."""

    records: Slice
    rows: int
    snapshot: Part | None = None

    @property
    def windows(self) -> float:
        """How many windows would cover the piece."""
        return max(self.rows / _WINDOW_ROWS, self.records.bytes / _WINDOW_BYTES)

    def window(self, middle: float) -> Part:
        """The window around a position, which is a fraction of the piece."""
        whole = self.records
        offsets = whole.end - whole.start
        length = math.ceil(offsets / max(1.0, self.windows))
        start = whole.start + max(0, min(offsets - length, int(middle * offsets) - length // 2))
        if self.snapshot is None:
            return Part.of_records([whole.part(start, start + length)])
        return replace(self.snapshot, rows=self.snapshot.rows._replace(spans=((start, start + length),)))


class _Measured(NamedTuple):
    rows: int
    bytes: int
    passing_bytes: int


def estimate(topic: Topic, rows: Rows, planned: Sequence[Sequence[Slice]], divided: Sequence[Divided]) -> int:
    """Return the bytes of a plan's rows. A changed key may count once for each of its records in the log."""
    if rows.change_feed:  # a change has up to two images, and the earlier one has other values than its record
        images = 2 if topic.key else 1
        return images * estimate(topic, replace(rows, change_feed=False, where=None), planned, divided)
    pieces = [_Piece(piece, piece.end - piece.start) for piece in itertools.chain(*planned)]
    pieces += [piece for division in divided for piece in _pieces(division) if piece.rows]
    count = sum(piece.rows for piece in pieces)
    fixed_bytes = count * _WORD_BYTES * (1 + len(rows.schema))
    if not count:
        return 0
    if rows.where is None and all(map(_fits_in_word, rows.arrow_schema.types)):
        return fixed_bytes
    try:
        lookups = [division.part for division in divided if division.part.rows.keys is not None]
        if lookups:
            return _measure(topic, rows, lookups).passing_bytes
        row_bytes = _mean_row_bytes(topic, rows, pieces)
        if row_bytes is not None:
            return math.ceil(count * row_bytes)
    except JjqError:  # the scan reports it, or skips the lost records
        pass
    return fixed_bytes + sum(piece.records.bytes for piece in pieces)


def _pieces(divided: Divided) -> Iterator[_Piece]:
    # A part that ends with its snapshot reads no later changes.
    snapshot = replace(divided.part, rows=divided.part.rows._replace(end=divided.log_start))
    for piece in divided.pieces:
        yield _Piece(piece, divided.rows_in(piece), snapshot if piece.start < divided.log_start else None)


def _mean_row_bytes(topic: Topic, rows: Rows, pieces: Sequence[_Piece]) -> float | None:
    """The mean bytes that a row of the pieces adds to the result, or None if the sample is empty."""
    chosen = list(_choose(pieces))
    found = overlapped(lambda choice: _measure(topic, rows, [choice[1]]), chosen)
    # Windows of long rows have fewer rows, so each is weighted by the rows that it stands for.
    sample = [(piece.rows / piece.windows, seen) for (piece, _), seen in zip(chosen, found, strict=True) if seen.rows]
    if not sample:
        return None
    weights = sum(weight for weight, _ in sample)
    unfiltered = sum(weight * seen.bytes / seen.rows for weight, seen in sample) / weights
    passing = sum(weight * seen.passing_bytes / seen.rows for weight, seen in sample) / weights
    # Matches may lie together between two windows, so assume that one such gap is full of them.
    return min(unfiltered, passing + unfiltered / len(sample))


def _choose(pieces: Sequence[_Piece]) -> Iterator[tuple[_Piece, Part]]:
    """Divide the pieces into equal sections, and yield a window in each."""
    ends = list(itertools.accumulate(piece.windows for piece in pieces))
    count = min(_WINDOWS, math.ceil(ends[-1]))
    # Even spacing could hit the same part of every partition. The seed gives a query the same plan each time.
    draw = random.Random(0)  # noqa: S311
    for section in range(count):
        position = (section + draw.random()) * ends[-1] / count
        index = bisect.bisect_left(ends, position)
        piece = pieces[index]
        yield piece, piece.window(1 - (ends[index] - position) / piece.windows)


def _measure(topic: Topic, rows: Rows, parts: Sequence[Part]) -> _Measured:
    converter = Converter(replace(rows, where=None), topic)
    count = size = passing = 0
    for stored in read_parts(LogAccess(topic, False), parts, converter.user, converter.metadata, SEALED_BATCH_BYTES):
        batch = converter.convert(stored)
        selected = batch.select(rows.schema.names)
        count = count + len(batch)
        size = size + _spark_bytes(selected)
        passing += _spark_bytes(selected if rows.where is None else selected.filter(rows.where.mask(batch)))
    return _Measured(count, size, passing)


def _spark_bytes(batch: pa.RecordBatch) -> int:
    contents: int = sum(column.nbytes for column in batch.columns if not _fits_in_word(column.type))
    return len(batch) * _WORD_BYTES * (1 + len(batch.columns)) + contents


def _fits_in_word(kind: pa.DataType) -> bool:
    return bool(pa.types.is_primitive(kind) or (pa.types.is_decimal(kind) and kind.precision <= 18))
