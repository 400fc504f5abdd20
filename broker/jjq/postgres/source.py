"""Reads a topic of a shared store: sealed segments from object storage, and the others from PostgreSQL."""

import contextlib
import time
from collections.abc import Sequence

import pyarrow as pa

from jjq.base.backoff import Backoff
from jjq.base.clock import await_instant
from jjq.catalog.rows import MAX_OFFSET
from jjq.errors import DamagedSegment, JjqError, ObjectStoreUnavailable, StoreError
from jjq.format.sealed import SealedReader
from jjq.model import PartitionOffsets, Segment, Slice
from jjq.postgres import inline
from jjq.postgres.appender import receipt_id
from jjq.postgres.bulk_reads import PostgresBulkReads, coverage
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.tails import Tails
from jjq.storage.bucket.cold import ColdStore
from jjq.storage.bucket.reader import ColdReader
from jjq.storage.contracts import Coverage, OffsetRange, ReadAhead, SegmentLocation, StreamCache, TopicEndOffsets
from jjq.storage.reader import LOST
from jjq.storage.topic_cache import DefinitionParser, TopicMetadata
from jjq.storage.upkeep import Batches

_WRITES_S = 30.0  # how long to wait for running writes; the server ends stalled ones after 10 s


class _NoLiveSegments:
    """Implements `LiveSegments`. Only the database knows where an active segment ends."""

    def mapped_bytes(self, partition: int, uuid: str) -> int | None:
        return None

    def segments(self, partition: int) -> list[Segment]:
        return []

    def tail(
        self, partition: int, offset: int, rows: int, user_schema: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> pa.RecordBatch | None:
        return None

    def read_single_rows(
        self, partition: int, offset: int
    ) -> tuple[list[tuple[int, bytes | None, bytes | None]], bool]:
        return [], False


class PostgresSource:
    """Implements `SegmentSource`."""

    live = _NoLiveSegments()
    planned_on = ""  # any machine can read any slice
    # Every read costs round trips, and a stored batch is fetched again for each read that it spans.
    read_ahead = ReadAhead(max_bytes=32 << 20, recheck_s=1.0, ordered_surplus=8)

    def __init__(
        self,
        driver: PostgresDriver,
        tails: Tails,
        topic_id: str,
        metadata: TopicMetadata,
        cold: ColdStore,
        bulk: PostgresBulkReads,
    ) -> None:
        self._driver = driver
        self._tails = tails
        self._topic_id = topic_id
        self._metadata = metadata
        self._definitions = DefinitionParser()
        self._cold = cold
        self.bulk = bulk

    def offsets(self, partitions: Sequence[int]) -> list[PartitionOffsets]:
        return [end.offsets for end in self._tails.partition_ends(self._topic_id, partitions)]

    def state(self, partitions: Sequence[int]) -> TopicEndOffsets:
        return self._tails.state(self._topic_id, partitions, self._definitions)

    def cover(self, ranges: Sequence[OffsetRange]) -> list[Coverage]:
        rows = self._tails.cover(self._topic_id, ranges)
        return [coverage(offset_range, *row) for offset_range, row in zip(ranges, rows, strict=True)]

    def lineage(self, partition: int, offset: int) -> int:
        (offsets,) = self.offsets((partition,))
        if offset > offsets.end:
            # The end may have moved back in a failover. The first write after one starts the new lineages.
            with contextlib.suppress(JjqError), self._driver.scoped(self._topic_id).write():
                pass
            (offsets,) = self.offsets((partition,))
        return offsets.lineage

    def first_segments_since(self, partitions: Sequence[int], ts: int, *, closed: bool) -> list[Segment | None]:
        return [
            segment
            or (end.active if not closed and end.active and end.active.rows and end.active.max_ts >= ts else None)
            for end, segment in self._tails.first_with(self._topic_id, partitions, ts)
        ]

    def await_writes(self, partitions: Sequence[int], ts: int) -> None:
        """Waits until no running write can still add records at or before `ts`. Raises StoreError after a timeout.

        It waits for the writes to all topics, because a write's database lock does not identify its partition.
        """
        [(clock, writers)] = self._driver.rows("clock_and_writers")
        if not await_instant(ts, clock):
            return
        # `ts` was still in the future, so more writes may have begun during the wait.
        if clock <= ts:
            [(_, writers)] = self._driver.rows("clock_and_writers")
        pauses = Backoff(0.001, 0.1)
        deadline = time.monotonic() + _WRITES_S
        while writers:
            if time.monotonic() > deadline:
                raise StoreError(
                    f"a write has been running for {_WRITES_S:.0f} s and may still change the table at this time; try again"
                )
            time.sleep(pauses.next())
            writers = set(writers).intersection(self._driver.rows("clock_and_writers")[0][1])

    def active_bytes(self, partitions: Sequence[int]) -> list[int | None]:
        return [
            None if end.active is None else end.active.length
            for end in self._tails.partition_ends(self._topic_id, partitions)
        ]

    def list_segments(self, partitions: Sequence[int]) -> list[tuple[list[Segment], str | None]]:
        self._cold.objects()  # so that `locate` uses the current address
        coverages = self._tails.cover(
            self._topic_id, [OffsetRange(partition, 0, MAX_OFFSET) for partition in partitions]
        )
        return [
            ([*segments, end.active], end.active.uuid) if end.active and end.active.rows else (segments, None)
            for end, segments in coverages
        ]

    def open_sealed(self, partition: int, segment: Segment) -> SealedReader:
        schema = self._metadata.physical_schema(segment.schema_version)
        objects = self._cold.recent_objects()
        try:
            return ColdReader(objects, segment, schema)
        except FileNotFoundError, ObjectStoreUnavailable:
            if (current_store := self._cold.objects()).url == objects.url:
                raise
        return ColdReader(current_store, segment, schema)  # another process has moved the data

    def stream(self, segment: Segment) -> inline.InlineReader:
        return self.bulk.reader(self._topic_id, segment)

    def scan_stream(self, log_slice: Slice, segment: Segment, start: int, end: int, cache: StreamCache) -> Batches:
        return self.stream(segment).scan(start, end)

    def find_dropped(self, partition: int, offset: int) -> Segment | None:
        """No read needs one, because the inputs of a rewrite stay for the full grace period."""
        return None

    def preload_stream(self, partition: int, segment: Segment, cache: StreamCache) -> None:
        """Rows are fetched when they are read."""

    def seek_stream(self, partition: int, segment: Segment, ts: int) -> int | None:
        return segment.base if segment.min_ts >= ts else self.stream(segment).seek_time(ts)

    def stream_appended_at(self, log_slice: Slice, segment: Segment) -> int | None:
        return None

    def stream_ranges(self, log_slice: Slice, segment: Segment, since: int, until: int) -> list[tuple[int, int]]:
        return [(log_slice.start, log_slice.end)]

    def find_append(self, partition: int, producer: bytes, sequence: int, since: int) -> tuple[int, int] | None:
        return self._driver.row("receipt", id=receipt_id(self._topic_id, partition, producer, sequence))

    def location(self, segment: Segment) -> str:
        if segment.key:
            return self._cold.recent_objects().location(segment.key)
        return inline.location(self._driver, segment.uuid)

    def locate(self, partition: int, segment: Segment) -> SegmentLocation:
        path = None if segment.kind == LOST else self.location(segment)
        return SegmentLocation(path, segment.kind == "arrows", path if segment.key else None)

    def missing_error(self, partition: int, segment: Segment, start: int, end: int) -> DamagedSegment:
        return inline.damaged_rows_error(self.location(segment), start, end)

    def close(self) -> None:
        """No connection is held between calls."""

    def after_fork(self) -> None:
        """There is no state to reset."""
