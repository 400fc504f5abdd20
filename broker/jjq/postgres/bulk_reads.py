"""Reads from any number of topics and partitions in one statement."""

from collections.abc import Sequence

from jjq.model import Segment
from jjq.postgres.driver import PostgresDriver, Row
from jjq.postgres.inline import InlineReader
from jjq.postgres.tails import PartitionEnd, Tails, array_literal
from jjq.storage.contracts import Coverage, OffsetRange, StreamRange
from jjq.storage.topic_cache import TopicCache
from jjq.storage.upkeep import Batches


class PostgresBulkReads:
    """Implements `BulkReads`."""

    def __init__(self, driver: PostgresDriver, tails: Tails, metadata: TopicCache) -> None:
        self._driver = driver
        self._tails = tails
        self._metadata = metadata

    def cover(self, ranges: Sequence[tuple[str, OffsetRange]]) -> tuple[list[Coverage | None], dict[str, str]]:
        rows = self._tails.cover_all(ranges)
        coverages = [row and coverage(offset_range, *row) for (_, offset_range), row in zip(ranges, rows, strict=True)]
        return coverages, {topic_id: str(row[0].name) for (topic_id, _), row in zip(ranges, rows, strict=True) if row}

    def reader(self, topic_id: str, segment: Segment) -> InlineReader:
        return InlineReader(
            self._driver, segment.uuid, self._metadata.of(topic_id).physical_schema(segment.schema_version)
        )

    def scan(self, ranges: Sequence[tuple[str, StreamRange]]) -> list[Batches]:
        segments, start_offsets, end_offsets = zip(*(stream_range for _, stream_range in ranges), strict=True)
        rows_by_range = self._fetch(
            "batches_in_ranges", segments, starts=array_literal(start_offsets), ends=array_literal(end_offsets)
        )

        def decode(topic_range: tuple[str, StreamRange], rows: list[Row]) -> Batches:
            yield from self.reader(topic_range[0], topic_range[1].segment).decode(rows, topic_range[1].start)

        return list(map(decode, ranges, rows_by_range, strict=False))

    def seek(self, topic_id: str, segments: Sequence[Segment], ts: int) -> dict[str, int]:
        offsets = {segment.uuid: segment.base for segment in segments if segment.min_ts >= ts}
        searched_segments = [segment for segment in segments if segment.uuid not in offsets]
        rows_by_segment = self._fetch("batches_reaching", searched_segments, ts=ts)
        for segment, rows in zip(searched_segments, rows_by_segment, strict=True):
            if rows:
                offsets[segment.uuid] = self.reader(topic_id, segment).seek_in(rows, ts)
        return offsets

    def _fetch(self, query: str, segments: Sequence[Segment], **values: object) -> list[list[Row]]:
        rows_by_segment: list[list[Row]] = [[] for _ in segments]
        segment_ids = [segment.uuid for segment in segments]
        for row in self._driver.rows(query, segments=segment_ids, **values) if segments else ():
            rows_by_segment[row[0] - 1].append(row[1:])
        return [sorted(rows) for rows in rows_by_segment]


def coverage(offset_range: OffsetRange, end: PartitionEnd, closed_segments: list[Segment]) -> Coverage:
    if end.active is not None and max(offset_range.start, end.active.base) < min(offset_range.end, end.active.end):
        return Coverage(end.offsets, [*closed_segments, end.active])
    return Coverage(end.offsets, closed_segments)
