"""Estimates the bytes of a scan's rows in Spark, which Spark compares with its broadcast threshold.

The plan gives the rows that statistics cannot rule out. A bounded sample of them gives the length of the values and the
share that passes the filter. The estimate errs on the high side, because a large broadcast exhausts the driver.
"""

import bisect
import itertools
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq import JjqError, Slice, Topic
from jjq.base.background import map_concurrently
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.scans.dividing import Divided
from jjq.scans.reading import read_parts
from jjq.scans.scan import Part
from jjq.scans.source import LogAccess
from pyspark_jjq.read.conversion import Converter
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.stores import pinned_topic

# A window is a range of consecutive rows. These limit the number of windows in a sample, and the size of each.
_WINDOWS = 32
_WINDOW_ROWS = 8192
_WINDOW_BYTES = 256 << 10
_WORD_BYTES = 8  # Spark's rows have one word for the null flags, and one for each value besides its contents


class _Extent(NamedTuple):
    """A range of the plan. `snapshot` is the scan task that gives its rows, unless they are in the log."""

    records: Slice
    rows: int
    snapshot: Part | None = None

    @property
    def window_count(self) -> float:
        """How many windows would cover the extent."""
        return max(self.rows / _WINDOW_ROWS, self.records.bytes / _WINDOW_BYTES)

    def window(self, middle: float) -> Part:
        """Return a sample window around `middle`, which is a position in the extent from 0 to 1."""
        records = self.records
        offset_count = records.end - records.start
        length = math.ceil(offset_count / max(1.0, self.window_count))
        centred_start = int(middle * offset_count) - length // 2
        start = records.start + max(0, min(offset_count - length, centred_start))
        if self.snapshot is None:
            return Part.of_records([records.part(start, start + length)])
        return replace(self.snapshot, rows=self.snapshot.rows._replace(spans=((start, start + length),)))


class _SampleSize(NamedTuple):
    rows: int
    bytes: int
    passing_bytes: int


def estimate_bytes(
    topic: Topic, rows: RowFormat, slice_groups: Sequence[Sequence[Slice]], table_scans: Sequence[Divided]
) -> int:
    """Estimate the bytes that a plan's rows take in Spark, from a sample if their sizes vary or there is a filter.

    A changed key may count once for each of its records in the log.
    """
    # A change gives up to two rows. The record lacks the earlier row's values, so the filter is ignored.
    if rows.change_feed:
        images = 2 if topic.key else 1
        return images * estimate_bytes(topic, replace(rows, change_feed=False, where=None), slice_groups, table_scans)
    extents = [_Extent(log_slice, log_slice.end - log_slice.start) for log_slice in itertools.chain(*slice_groups)]
    extents += [extent for scan in table_scans for extent in _scan_extents(scan) if extent.rows]
    count = sum(extent.rows for extent in extents)
    fixed_bytes = count * _WORD_BYTES * (1 + len(rows.schema))
    if not count:
        return 0
    if rows.where is None and all(map(_fits_in_word, rows.arrow_schema.types)):
        return fixed_bytes
    try:
        lookups = [scan.part for scan in table_scans if scan.part.rows.keys is not None]
        if lookups:
            return _measure_rows(topic, rows, lookups).passing_bytes
        row_bytes = _mean_row_bytes(topic, rows, extents)
        if row_bytes is not None:
            return math.ceil(count * row_bytes)
    except JjqError:  # the scan reports the error, or skips the lost records
        pass
    return fixed_bytes + sum(extent.records.bytes for extent in extents)


def estimate_route_bytes(path: str, rows: RowFormat, route_slices: Sequence[Slice]) -> int:
    """Estimate the bytes of a feed's changes on a route. The unchanged rows between a correction's rows count too."""
    size = 0
    for topic_id in {route_slice.topic_id for route_slice in route_slices}:
        topic = pinned_topic(path, topic_id)
        # The slices of a swap name no files, so plan their offsets.
        offset_ranges = [
            (route_slice.partition, route_slice.start, route_slice.lineage, route_slice.end, route_slice.lineage)
            for route_slice in route_slices
            if route_slice.topic_id == topic_id
        ]
        slice_groups = [slices for slices in topic.reader.plan_all(offset_ranges) if slices]
        size += estimate_bytes(topic, rows, slice_groups, table_scans=())
    return size


def _scan_extents(scan: Divided) -> Iterator[_Extent]:
    # A scan task that ends with its snapshot reads no later changes.
    snapshot = replace(scan.part, rows=scan.part.rows._replace(end=scan.log_start))
    for block in scan.pieces:
        yield _Extent(block, scan.rows_in(block), snapshot if block.start < scan.log_start else None)


def _mean_row_bytes(topic: Topic, rows: RowFormat, extents: Sequence[_Extent]) -> float | None:
    """The mean bytes that a row of the extents adds to the result, or None if the sample is empty."""
    windows = list(_choose_windows(extents))
    sizes = map_concurrently(lambda choice: _measure_rows(topic, rows, [choice[1]]), windows)
    # Windows of long rows have fewer rows, so each is weighted by the rows that it stands for.
    sample = [
        (extent.rows / extent.window_count, size) for (extent, _), size in zip(windows, sizes, strict=True) if size.rows
    ]
    if not sample:
        return None
    weights = sum(weight for weight, _ in sample)
    unfiltered_bytes = sum(weight * size.bytes / size.rows for weight, size in sample) / weights
    passing_bytes = sum(weight * size.passing_bytes / size.rows for weight, size in sample) / weights
    # Matches may lie together between two windows, so assume that one such gap is full of them.
    return min(unfiltered_bytes, passing_bytes + unfiltered_bytes / len(sample))


def _choose_windows(extents: Sequence[_Extent]) -> Iterator[tuple[_Extent, Part]]:
    """Divide the extents into equal sections, and yield a random sample window in each, with its extent."""
    window_totals = list(itertools.accumulate(extent.window_count for extent in extents))
    count = min(_WINDOWS, math.ceil(window_totals[-1]))
    # Even spacing could hit the same part of every partition. The seed gives a query the same plan each time.
    generator = random.Random(0)  # noqa: S311
    for section in range(count):
        position = (section + generator.random()) * window_totals[-1] / count
        index = bisect.bisect_left(window_totals, position)
        extent = extents[index]
        fraction_of_extent = 1 - (window_totals[index] - position) / extent.window_count
        yield extent, extent.window(fraction_of_extent)


def _measure_rows(topic: Topic, rows: RowFormat, ranges: Sequence[Part]) -> _SampleSize:
    """Read the ranges, and return their row count and their bytes in Spark before and after the filter."""
    converter = Converter(replace(rows, where=None), topic)
    count = size = passing_bytes = 0
    for records in read_parts(
        LogAccess(topic, False), ranges, converter.user_schema, converter.metadata, SEALED_BATCH_BYTES
    ):
        batch = converter.convert(records)
        sent_rows = batch.select(rows.schema.names)
        count = count + len(batch)
        size = size + spark_bytes(sent_rows)
        passing_bytes += spark_bytes(sent_rows if rows.where is None else sent_rows.filter(rows.where.mask(batch)))
    return _SampleSize(count, size, passing_bytes)


def spark_bytes(batch: pa.RecordBatch) -> int:
    contents: int = sum(column.nbytes for column in batch.columns if not _fits_in_word(column.type))
    return len(batch) * _WORD_BYTES * (1 + len(batch.columns)) + contents


def _fits_in_word(kind: pa.DataType) -> bool:
    return bool(pa.types.is_primitive(kind) or (pa.types.is_decimal(kind) and kind.precision <= 18))
