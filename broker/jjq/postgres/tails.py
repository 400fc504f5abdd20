"""Finds the segments of a set of partitions in one statement. A *tail* is the row of an active segment."""

from collections.abc import Sequence
from typing import NamedTuple

from jjq.catalog.base import Catalog
from jjq.format.codec import NO_TS
from jjq.model import PartitionOffsets, Segment
from jjq.postgres.driver import PostgresDriver, Row
from jjq.storage.contracts import OffsetRange, TopicEndOffsets
from jjq.storage.tailing.tail_cache import PartitionKey, Tail
from jjq.storage.topic_cache import DefinitionParser, TopicCache

_END_COLUMNS = 13


class PartitionEnd(NamedTuple):
    """A partition's offsets, running maximum timestamp and active segment, which may be empty, from one snapshot."""

    offsets: PartitionOffsets
    prefix_max_ts: int
    active: Segment | None
    name: str | None = None  # the topic's, from `cover`


class Tails:
    """Reads the ends and segments of partitions. The methods for one topic raise TopicDeleted."""

    def __init__(self, driver: PostgresDriver, catalog: Catalog, metadata: TopicCache) -> None:
        self._driver = driver
        self._catalog = catalog
        self._metadata = metadata
        self._lineage = 0

    def record_lineage(self, lineage: int) -> None:
        """Drops cached schemas after a failover, which may reuse their version numbers."""
        if lineage > self._lineage:
            self._metadata.forget()
            self._lineage = lineage

    def partition_ends(self, topic_id: str, partitions: Sequence[int]) -> list[PartitionEnd]:
        return [self._parse_end(row) for row in self._fetch_by_partition("ends", topic_id, partitions)]

    def state(self, topic_id: str, partitions: Sequence[int], definitions: DefinitionParser) -> TopicEndOffsets:
        """See `SegmentSource.state`."""
        rows = self._fetch_by_partition("ends_and_topic", topic_id, partitions, first=partitions[0])
        offsets = {end.offsets.partition: end.offsets for end in map(self._parse_end, rows)}
        return TopicEndOffsets(definitions.parse(rows[0][_END_COLUMNS:]), offsets)

    def first_with(
        self, topic_id: str, partitions: Sequence[int], ts: int
    ) -> list[tuple[PartitionEnd, Segment | None]]:
        """Each partition's end, and its first closed segment with a timestamp of at least `ts`."""
        rows = self._fetch_by_partition("first_segments_with", topic_id, partitions, ts=ts)
        return [(self._parse_end(row), Segment(*row[_END_COLUMNS:]) if row[_END_COLUMNS] else None) for row in rows]

    def cover(self, topic_id: str, ranges: Sequence[OffsetRange]) -> list[tuple[PartitionEnd, list[Segment]]]:
        """For each range, its partition's end and the closed segments that overlap it."""
        coverages = self.cover_all([(topic_id, offset_range) for offset_range in ranges])
        if None in coverages:
            raise self._catalog.deleted_error(topic_id)
        return list(filter(None, coverages))

    def cover_all(self, ranges: Sequence[tuple[str, OffsetRange]]) -> list[tuple[PartitionEnd, list[Segment]] | None]:
        """Returns the partition's end and the overlapping closed segments for each (topic ID, offset range).

        The result is None for a range of a deleted topic.
        """
        if not ranges:
            return []
        topic_ids, partitions, start_offsets, end_offsets = map(
            array_literal, zip(*((topic_id, *offset_range) for topic_id, offset_range in ranges), strict=True)
        )
        coverages: dict[int, tuple[PartitionEnd, list[Segment]]] = {}
        for row in self._driver.rows(
            "covering_segments", topic_ids=topic_ids, partitions=partitions, starts=start_offsets, ends=end_offsets
        ):
            # `number` is the position of the row's range in `ranges`, counted from 1.
            number, name, *segment = row[_END_COLUMNS:]
            if number not in coverages:
                coverages[number] = self._parse_end(row)._replace(name=name), []
            if segment[0] is not None:
                coverages[number][1].append(Segment(*segment))
        return [coverages.get(number) for number in range(1, len(ranges) + 1)]

    def read_tails(self, keys: Sequence[PartitionKey]) -> list[Tail | None]:
        """See `LogWatch.check`. The tag is the topic's name with the tag of its `TopicDefinition`."""
        (topic_ids, partitions) = map(array_literal, zip(*keys, strict=True))
        tails = {}
        for row in self._driver.rows("followed_partitions", topic_ids=topic_ids, partitions=partitions):
            end = self._parse_end(row)
            (topic_id, name, count, tag) = row[_END_COLUMNS:]
            tails[topic_id, row[0]] = Tail(end.offsets, name, count, (name, tag), end.active)
        return list(map(tails.get, keys))

    def _fetch_by_partition(self, query: str, topic_id: str, partitions: Sequence[int], **values: int) -> list[Row]:
        """Runs a query and returns one row for each of `partitions`, in that order. Raises TopicDeleted."""
        rows = (
            self._driver.rows(query, topic_id=topic_id, partitions=array_literal(partitions), **values)
            if partitions
            else []
        )
        rows_by_partition = {row[0]: row for row in rows}
        if len(rows_by_partition) < len(set(partitions)):
            raise self._catalog.deleted_error(topic_id)
        return [rows_by_partition[partition] for partition in partitions]

    def _parse_end(self, row: Row) -> PartitionEnd:
        partition, start, base_offset, lineage, prefix_max_ts, uuid, version, end, length, *times = row[:_END_COLUMNS]
        self.record_lineage(lineage)
        if end is None:
            return PartitionEnd(PartitionOffsets(partition, start, base_offset, lineage), prefix_max_ts, None)
        min_ts, max_ts, prefix_max_ts, appended_at = (NO_TS if time is None else time for time in times)
        active = Segment(
            uuid, "arrows", base_offset, end, length, 0, 0, version, min_ts, max_ts, prefix_max_ts, appended_at
        )
        return PartitionEnd(PartitionOffsets(partition, start, end, lineage), prefix_max_ts, active)


def array_literal(values: Sequence[int | str]) -> str:
    """An array literal of numbers or hexadecimal IDs, which is cheaper to bind than a list."""
    return f"{{{','.join(map(str, values))}}}"
