"""Reads the rows of a bitmap snapshot from the log's sealed segments."""

import bisect
import itertools
import time
import weakref
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import integer_array
from jjq.engine.snapshots.files import SnapshotFile
from jjq.engine.snapshots.lookup_cost import LookupCost
from jjq.errors import DamagedSegment, DataLoss
from jjq.filters.pruning import intersect
from jjq.format.projection import fields_to_read, output_schema, project
from jjq.format.sealed import COMPRESSED_ROWS, SealedReader
from jjq.format.snapshot_bitmaps import RecordBitmap
from jjq.format.statistics import Bounds, Outline
from jjq.model import BitmapSnapshot, Segment, Slice, TablePart
from jjq.scans.source import LogAccess
from jjq.storage.context import Context

_bitmaps: weakref.WeakKeyDictionary[SealedReader, RecordBitmap] = weakref.WeakKeyDictionary()
_KNOWN_S = 10.0  # then segments are looked up again, so that the files of compacted ones are closed and freed


class _KnownSegments(NamedTuple):
    """The segments that lookups through a bitmap have found, in order. Compaction may have replaced them since."""

    segments: list[Segment]
    expires_at: float  # monotonic


_known_segments: weakref.WeakKeyDictionary[SealedReader, _KnownSegments] = weakref.WeakKeyDictionary()


class BitmapSnapshotFile(SnapshotFile):
    """Its methods also raise the errors of `log`, such as DataLoss after a base has replaced the records.

    `planned_slices` cover some consecutive offsets. Those stay readable for as long as their files exist.
    """

    def __init__(
        self, context: Context, log: LogAccess, snapshot: BitmapSnapshot, planned_slices: Sequence[Slice] = ()
    ) -> None:
        super().__init__(context, log.topic.name, snapshot)
        self._log = log
        self._planned_slices = planned_slices
        self._bitmap = _bitmaps.get(self._file) or _bitmaps.setdefault(
            self._file, RecordBitmap(self._file, snapshot.start)
        )

    def _plan(self, start: int, end: int) -> list[Slice]:
        planned_slices = self._planned_slices
        if planned_slices and planned_slices[0].start <= start and end <= planned_slices[-1].end:
            return intersect(planned_slices, [(start, end)])
        snapshot = self.snapshot
        part = TablePart(snapshot.partition, snapshot.start, snapshot.end, snapshot.lineage, ())
        (slices,) = self._log.slices([(part, start, end)])
        return slices

    def _count(self, start: int, end: int) -> int:
        with self._translate_errors():
            return self._bitmap.count(self._file, start, end)

    def _marked_slices(self, start: int, end: int) -> list[Slice]:
        """Returns the slices of `[start, end)` that have a marked record."""
        with self._translate_errors():
            ranges = self._bitmap.marked_ranges(self._file, start, min(end, self.snapshot.end))
        if not ranges:
            return []
        slices = intersect(self._plan(ranges[0][0], ranges[-1][1]), ranges)
        return [log_slice for log_slice in slices if self._count(log_slice.start, log_slice.end)]

    def _marked_rows(self, records: pa.RecordBatch) -> pa.RecordBatch:
        offsets = records.column("_offset")
        with self._translate_errors():
            bits = self._bitmap.bits(self._file, offsets[0].as_py(), offsets[-1].as_py() + 1)
        if len(bits) > len(records):  # the read has skipped damaged records
            bits = bits.take(pc.subtract(offsets, offsets[0]))
        return records.filter(bits) if bits.false_count else records

    def prefetch(
        self, offset_ranges: Sequence[tuple[int, int]], budget: int, user_schema: pa.Schema, metadata: Sequence[str]
    ) -> None:
        """Does nothing, because the snapshot and its segments are on local disk."""

    def rows(
        self, offset_ranges: Sequence[tuple[int, int]], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        for start, end in offset_ranges:
            for log_slice in self._marked_slices(start, end):
                yield from filter(len, map(self._marked_rows, self._log.read([log_slice], user_schema, metadata)))

    def rows_with(
        self, keys: Collection[bytes], user_schema: pa.Schema, metadata: Sequence[str], cost: LookupCost
    ) -> Iterator[pa.RecordBatch]:
        with self._translate_errors():
            offsets = self._bitmap.candidate_offsets(self._file, keys)
        next_offset = 0
        try:
            for rows in self._take_from_segments(offsets, keys, user_schema, metadata, cost):
                next_offset = rows.column("_offset")[-1].as_py() + 1
                yield rows
        except FileNotFoundError, DamagedSegment, DataLoss:  # a read of the log replans, reports or skips these
            _known_segments.pop(self._file, None)
        else:
            return
        unread_ranges = [(offset, offset + 1) for offset in offsets if offset >= next_offset]
        slices = intersect(self._plan(unread_ranges[0][0], unread_ranges[-1][1]), unread_ranges)
        wanted_keys = pa.array(list(keys), pa.binary())
        for rows in self._log.read(slices, user_schema, metadata):
            yield rows.filter(pc.is_in(rows.column("_key"), wanted_keys))

    def _take_from_segments(
        self,
        offsets: Sequence[int],
        keys: Collection[bytes],
        user_schema: pa.Schema,
        metadata: Sequence[str],
        cost: LookupCost,
    ) -> Iterator[pa.RecordBatch]:
        """Yields the records at `offsets` that have one of the keys, straight from their batches."""
        output = output_schema(user_schema, metadata)
        index = 0
        while index < len(offsets):
            file = self._open(self._find_segment(offsets[index], offsets[-1] + 1))
            file.check_length()
            columns = fields_to_read(file.schema, user_schema, metadata)
            while index < len(offsets) and offsets[index] < file.segment.end:
                (number,) = file.batches_in(offsets[index], offsets[index] + 1)
                start, end = file.offsets_of(number)
                end_index = bisect.bisect_left(offsets, end, index + 1)
                positions = [offset - start for offset in offsets[index:end_index]]
                index = end_index
                batch, matches = self._match_keys(file, number, positions, keys, columns, cost)
                if matches:
                    rows = batch.take(integer_array(matches, pa.int32()))
                    rows = rows.append_column("_offset", integer_array([start + row for row in matches], pa.int64()))
                    yield project(rows, file.schema, 0, self._slice, user_schema, metadata, output)

    def _find_segment(self, offset: int, end: int) -> Segment:
        """Returns the segment of an offset. If that needs the catalog, it also finds the segments up to `end`."""
        now = time.monotonic()
        known = _known_segments.get(self._file)
        if known is None or now >= known.expires_at:
            known = _KnownSegments([], now + _KNOWN_S)
        segments = known.segments
        index = bisect.bisect_right(segments, offset, key=lambda segment: segment.base) - 1
        if index >= 0 and offset < segments[index].end:
            return segments[index]
        slices = self._reader.plan(self.snapshot.partition, offset, end, lineage=self.snapshot.lineage)
        new_segments = [log_slice.segment for log_slice in slices if log_slice.segment]
        all_segments = sorted({*segments, *new_segments}, key=lambda segment: segment.base)
        _known_segments[self._file] = known._replace(segments=all_segments)
        return new_segments[0]

    def ranges_since(self, ts: int) -> list[tuple[int, int]]:
        return [(self.snapshot.start, self.snapshot.end)] if self.snapshot.max_ts >= ts else []

    def outline(self, names: Sequence[str]) -> Outline:
        """The statistics are those of the log's batches, so they also cover replaced records."""
        return [
            (start, rows, list(bounds))
            for log_slice in self._marked_slices(self.snapshot.start, self.snapshot.end)
            for start, end, bounds in self._batches_of(log_slice, names)
            if (rows := self._count(start, end))
        ]

    def _batches_of(self, log_slice: Slice, names: Sequence[str]) -> list[tuple[int, int, tuple[Bounds | None, ...]]]:
        """Divides a slice into its batches with their statistics or, if there are none, into ranges of that size."""
        if names and (batches := list(self._reader.bounds([log_slice], names, batches=True))):
            return [(start, end, bounds) for _, start, end, bounds in batches]
        edges = [*range(log_slice.start, log_slice.end, COMPRESSED_ROWS), log_slice.end]
        return [(start, end, (None,) * len(names)) for start, end in itertools.pairwise(edges)]

    def check(self) -> None:
        with self._translate_errors():
            self._bitmap.check(self._file)
