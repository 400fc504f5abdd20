"""Decides when a partition needs a new cache snapshot, and whether a bitmap can take the place of a full one.

A bitmap is far smaller and quicker to build, but its readers decode the log's batches. It is used only where those are
like the batches of a full snapshot: sealed, small, on local disk, and with mostly current records. It also
leaves no longer a tail than a full snapshot would, so a large table's active segment is sealed early for it.
"""

import bisect
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from jjq.columns.buffers import numbers_of
from jjq.engine.snapshots.files import FullSnapshotFile, UnusableSnapshot
from jjq.errors import DamagedSegment
from jjq.format import key_index
from jjq.format.sealed import COMPRESSED_ROWS
from jjq.model import BitmapSnapshot, Segment, TablePart, TableSnapshot, TopicRow
from jjq.storage.context import Context
from jjq.storage.reader import LOST

# A snapshot is rebuilt when its tail has half as many records as it has rows. Each record is then written three times
# at most, on average. A tail below the minimum is as quick to scan.
TAIL_SHARE = 0.5
MIN_TAIL_ROWS = 4096
MIN_SEALING_ROWS = 4 * COMPRESSED_ROWS  # a shorter tail is not worth a segment of its own
_MIN_CURRENT_SHARE = 0.5  # of the records in the segments that a bitmap's readers open


class UnsuitableBitmap(Exception):
    """A partition's current records need a full snapshot."""


def is_rebuild_due(tail_rows: int, snapshot_rows: int) -> bool:
    return tail_rows >= max(MIN_TAIL_ROWS, snapshot_rows * TAIL_SHARE)


def allows_bitmaps(topic: TopicRow) -> bool:
    """Whether a topic's settings allow bitmaps. Its store must also be a directory."""
    config = topic.settings
    return config.compression is not None and config.local_retention_us is None and config.local_retention_bytes is None


def would_have_suited_bitmap(
    context: Context, topic: TopicRow, snapshot: TableSnapshot, segments: Sequence[Segment]
) -> bool:
    """Whether enough records were current at a partition's last snapshot, counting from its first row's segment.

    This predicts the next one. Only a merge of the keys can tell for sure, and a full snapshot would repeat that merge.
    """
    if isinstance(snapshot, BitmapSnapshot) or not snapshot.rows:
        return True
    try:
        first_offset = FullSnapshotFile(context, topic.name, snapshot).first_offset
    except UnusableSnapshot:  # the build recovers from this
        return True
    start = max((segment.end for segment in segments if segment.end <= first_offset), default=snapshot.start)
    return snapshot.rows >= _MIN_CURRENT_SHARE * (snapshot.end - start)


def intact_segments(context: Context, topic: TopicRow, part: TablePart) -> list[Segment] | None:
    """Returns the closed segments of a part, or None if a base, a gap or the part's length rules out a bitmap."""
    partition_row, segments = context.catalog.segments(topic.id, part.partition, part.start, part.end)
    if partition_row.start_offset != part.start or any(segment.kind == LOST for segment in segments):
        return None
    end = max(part.end, segments[-1].end) if segments else part.end
    return segments if end - part.start < key_index.NUMBER_LIMIT else None


def are_sealed_to(segments: Sequence[Segment], end: int) -> bool:
    return bool(segments) and segments[-1].end >= end and all(segment.kind == "arrow" for segment in segments)


class BitmapCandidate:
    """A part of a table whose records are all in the sealed `segments`. The bitmap ends with the last of those."""

    def __init__(self, context: Context, topic: TopicRow, part: TablePart, segments: Sequence[Segment]) -> None:
        end = segments[-1].end
        self.part = part._replace(end=end, spans=((part.start, end),))
        self._context = context
        self._topic = topic
        self._segments = segments
        self._current_rows: dict[Segment, int] = {}

    def checked(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yields the current records, in offset order, and then raises UnsuitableBitmap unless they suit a bitmap."""
        self._current_rows = {}
        for batch in filter(len, batches):
            self._count(numbers_of(batch.column("_offset")))
            yield batch
        rows = sum(self._current_rows.values())
        is_sparse = rows < _MIN_CURRENT_SHARE * sum(segment.rows for segment in self._current_rows)
        if is_sparse or not all(map(self._suits_lookups, self._current_rows)):
            raise UnsuitableBitmap

    def _count(self, offsets: Sequence[int]) -> None:
        row = 0
        while row < len(offsets):
            index = bisect.bisect_right(self._segments, offsets[row], key=lambda segment: segment.end)
            segment = self._segments[index]
            end_row = bisect.bisect_left(offsets, segment.end)
            self._current_rows[segment] = self._current_rows.get(segment, 0) + end_row - row
            row = end_row

    def _suits_lookups(self, segment: Segment) -> bool:
        """Whether a segment is on local disk and has small batches. Earlier settings may have given it large ones."""
        source = self._context.reader(self._topic.id, self._topic.name).source
        if not source.locate(self.part.partition, segment).local:
            return False
        try:
            return segment.rows <= COMPRESSED_ROWS * len(source.open_sealed(self.part.partition, segment))
        except FileNotFoundError, DamagedSegment:  # the log's readers report it
            return False

    def estimate_bytes(self) -> int:
        """Returns the size of the checked records without compression."""
        segments = list(self._current_rows)
        sizes = self._context.storage.counted_bytes(self._topic.id, self.part.partition, segments)
        return sum(
            size * self._current_rows[segment] // segment.rows for segment, size in zip(segments, sizes, strict=True)
        )
