"""Reads and checks the segments of a shared store for maintenance, verification and repair."""

import functools
from collections.abc import Callable, Iterator

from jjq.catalog.rows import PartitionRow
from jjq.format.sealed import SealedReader
from jjq.format.stream import refuse_shifted
from jjq.model import Segment, TopicRow
from jjq.postgres import inline
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.source import PostgresSource
from jjq.postgres.tails import Tails
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.bucket.reader import ColdReader, check_object
from jjq.storage.topic_cache import TopicMetadata
from jjq.storage.upkeep import ActiveEnd, Batches


class PostgresSegments:
    """Implements `PartitionSegments`."""

    def __init__(
        self,
        driver: PostgresDriver,
        tails: Tails,
        source: PostgresSource,
        cold: Callable[[], ObjectStore],
        metadata: TopicMetadata,
        topic: TopicRow,
        partition: int,
    ) -> None:
        self._driver = driver
        self._tails = tails
        self._source = source
        self._cold = functools.cache(cold)
        self._metadata = metadata
        self.topic = topic
        self.partition = partition

    def location(self, segment: Segment) -> str:
        return self._source.location(segment)

    def active_location(self, row: PartitionRow) -> str:
        return inline.location(self._driver, str(row.active))

    def scan(self, segment: Segment) -> Batches:
        return self.scan_range(segment, segment.base, segment.end)

    def scan_range(self, segment: Segment, start: int, end: int) -> Batches:
        """Yields verified (first offset, batch) pairs for `[start, end)`. Both offsets must be batch boundaries."""
        if segment.key is not None:
            reader = self._source.open_sealed(self.partition, segment)
            yield from refuse_shifted(reader.scan(start, end), self.location(segment))
            return
        for base_offset, batch in self._source.stream(segment).scan(start, end, thorough=True):
            yield base_offset, batch
            start = base_offset + batch.num_rows
        if start < end:
            raise inline.damaged_rows_error(self.location(segment), start, end)

    def opener(self, segment: Segment) -> Callable[[], SealedReader] | None:
        if segment.key is None:
            return None
        return functools.partial(
            ColdReader, self._cold(), segment, self._metadata.physical_schema(segment.schema_version)
        )

    def check_exists(self, segment: Segment) -> None:
        if segment.key is not None:
            self._cold().open(segment.key)

    def check(self, segment: Segment, on_bytes: Callable[[int], None]) -> None:
        if segment.key is not None:
            check_object(self._cold(), segment, on_bytes)
        elif segment.rows:
            for _, batch in self.scan(segment):
                on_bytes(segment.length * batch.num_rows // segment.rows)

    def check_active(self, row: PartitionRow, on_bytes: Callable[[int], None]) -> ActiveEnd:
        tail = self._tails.partition_ends(row.topic_id, [row.partition])[0].active
        if tail is None or tail.uuid != row.active:
            raise FileNotFoundError  # it was rolled, so the caller looks again
        self.check(tail, on_bytes)
        return ActiveEnd(tail.end, tail.length, closed=False, unrecovered=False)

    def active_warnings(self, row: PartitionRow, end: ActiveEnd) -> Iterator[str]:
        return iter(())
