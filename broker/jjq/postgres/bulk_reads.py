"""Reads from any number of topics and partitions in one statement."""

from __future__ import annotations

from collections.abc import Sequence

from jjq.model import Segment
from jjq.postgres.driver import PostgresDriver, Row
from jjq.postgres.inline import InlineReader
from jjq.postgres.tails import End, Tails, array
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
        found = [row and coverage(each, *row) for (_, each), row in zip(ranges, rows, strict=True)]
        return found, {topic_id: str(row[0].name) for (topic_id, _), row in zip(ranges, rows, strict=True) if row}

    def reader(self, topic_id: str, segment: Segment) -> InlineReader:
        return InlineReader(self._driver, segment.uuid, self._metadata.of(topic_id).physical(segment.schema_version))

    def scan(self, ranges: Sequence[tuple[str, StreamRange]]) -> list[Batches]:
        segments, starts, ends = zip(*(each for _, each in ranges), strict=True)
        found = self._fetch("batches_in_ranges", segments, starts=array(starts), ends=array(ends))

        def decode(wanted: tuple[str, StreamRange], rows: list[Row]) -> Batches:
            yield from self.reader(wanted[0], wanted[1].segment).decode(rows, wanted[1].start)

        return list(map(decode, ranges, found))

    def seek(self, topic_id: str, segments: Sequence[Segment], ts: int) -> dict[str, int]:
        offsets = {each.uuid: each.base for each in segments if each.min_ts >= ts}
        others = [each for each in segments if each.uuid not in offsets]
        for segment, rows in zip(others, self._fetch("batches_reaching", others, ts=ts), strict=True):
            if rows:
                offsets[segment.uuid] = self.reader(topic_id, segment).seek_in(rows, ts)
        return offsets

    def _fetch(self, query: str, segments: Sequence[Segment], **values: object) -> list[list[Row]]:
        found: list[list[Row]] = [[] for _ in segments]
        for row in self._driver.rows(query, segments=[each.uuid for each in segments], **values) if segments else ():
            found[row[0] - 1].append(row[1:])
        return [sorted(rows) for rows in found]


def coverage(wanted: OffsetRange, end: End, closed: list[Segment]) -> Coverage:
    if end.active is not None and max(wanted.start, end.active.base) < min(wanted.end, end.active.end):
        return Coverage(end.offsets, [*closed, end.active])
    return Coverage(end.offsets, closed)
