"""Planning offset ranges into slices, and reading slices as verified batches.

If compaction removes a file between planning and reading, its range is planned again.
"""

import contextlib
import copy
import functools
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

import pyarrow as pa

from jjq.base.background import map_concurrently
from jjq.catalog.commit_times import uncommitted_offsets_at
from jjq.errors import DamagedSegment, DataLoss, InvalidArgument
from jjq.filters.probe import Probe
from jjq.filters.pruning import decide_from_statistics
from jjq.format.layout import FieldNumbers
from jjq.format.projection import fields_to_read, output_schema, project
from jjq.format.sealed import SealedReader, rebatch
from jjq.format.statistics import Bounds, ColumnTest
from jjq.format.stream import StreamReader
from jjq.format.type_index import Matcher
from jjq.model import PartitionOffsets, Segment, SegmentInfo, Slice
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.bucket.reader import SLICES_AHEAD, ColdReader, OpenFile, read_ahead
from jjq.storage.contracts import Coverage, OffsetRange, Storage
from jjq.storage.file_statistics import FileStatistics, for_each_file, narrow_slices
from jjq.storage.loss_errors import missing_records_error, reassigned_offsets_error
from jjq.storage.pinned import PinnedState
from jjq.storage.probing import probe_slices
from jjq.storage.remote_streams import fetch_remote_streams
from jjq.storage.segment_infos import describe_segments
from jjq.storage.upkeep import Batches

LOST = "lost"  # the segment kind for records that repair could not recover


class SegmentCache(Protocol):
    """A cache of open files and verified batches. Callers must not close the files that it returns."""

    def file[File: (SealedReader, StreamReader)](
        self, reader: LogReader, partition: int, segment: Segment, open_file: Callable[[], File]
    ) -> File: ...

    def scan(
        self, log: Hashable, sealed: SealedReader, start: int, end: int, columns: FieldNumbers | None, target_bytes: int
    ) -> Batches:
        """Like `sealed.scan`, for a file of the partition that `log` identifies."""

    def preload(self, log: Hashable, sealed: SealedReader, start: int, end: int) -> None: ...

    def forget(self, reader: LogReader) -> None: ...


class LogReader:
    """Reads the partitions of one topic. Thread-safe."""

    def __init__(self, storage: Storage, topic_id: str, topic: str, cache: SegmentCache) -> None:
        self.topic_id = topic_id
        self.topic = topic
        self.source = storage.source(topic_id, topic)
        self.live = self.source.live
        self._catalog = storage.catalog
        self._metadata = storage.metadata.of(topic_id)
        self._counted_bytes = storage.counted_bytes
        self._cache = cache  # the default
        self._cold = storage.cold.objects  # called only for segments that have a key
        self._statistics = FileStatistics(
            self._catalog.driver, self._metadata.physical_schema, is_remote=self.is_remote
        )
        self._pinned: PinnedState | None = None
        self.pinned_name: str | None = None  # the topic's name when `pin_readers` took this reader, if it read that
        self._unpinned: LogReader | None = None  # the reader that `_pinned` was taken from

    @property
    def is_remote(self) -> bool:
        """Whether every question about a partition costs a round trip, unless it is put to a `pinned` reader."""
        return self.source.bulk is not None

    @property
    def unpinned(self) -> LogReader:
        """The reader that sees the current state."""
        return self._unpinned or self

    def pinned(self, ranges: Iterable[OffsetRange]) -> LogReader:
        """A reader for one thread that plans within `ranges`, and has their partitions' offsets, without round trips.

        It sees the state at this call. A reader that is not remote returns itself, and so sees any later state.
        """
        if not self.is_remote or not (range_list := list(ranges)):
            return self.unpinned
        return self._pinned_to(range_list, self.source.cover(range_list))

    def _pinned_to(self, ranges: Sequence[OffsetRange], coverages: Sequence[Coverage]) -> LogReader:
        reader = copy.copy(self)
        reader._pinned = PinnedState(self._catalog, self.topic_id, ranges, coverages)
        reader._unpinned, reader._cold = self.unpinned, functools.cache(self.unpinned._cold)
        return reader

    def leading_slices(self, slices: list[Slice], max_bytes: int) -> list[Slice]:
        """Returns the first slices, cut to about `max_bytes`. Local files are read lazily, so their slices all stay."""
        if not self.is_remote and not any(log_slice.cold_url for log_slice in slices):
            return slices
        leading_slices: list[Slice] = []
        for log_slice in slices:
            if log_slice.bytes >= max_bytes:
                rows = max(1, (log_slice.end - log_slice.start) * max_bytes // max(1, log_slice.bytes))
                return [*leading_slices, log_slice.part(log_slice.start, log_slice.start + rows)]
            leading_slices.append(log_slice)
            max_bytes -= log_slice.bytes
        return leading_slices

    def is_worth_loading(self, partition: int, segment: Segment, end: int, compressed: bool) -> bool:
        """Whether reading on from a segment up to `end` would open another, or fetch or decompress a batch."""
        if self.live.mapped_bytes(partition, segment.uuid) is not None:
            return False
        # Remote streams are fetched when the reader is next pinned.
        return segment.key is not None or (not self.is_remote and (segment.end < end or compressed))

    def offsets(self, partition: int) -> PartitionOffsets:
        return (self._pinned and self._pinned.offsets(partition)) or self.source.offsets((partition,))[0]

    def closed_offsets(self, partitions: Sequence[int]) -> list[PartitionOffsets]:
        """The offsets covered by closed segments, for use when an active one is unreadable."""
        rows = {row.partition: row for row in self._catalog.partitions(self.topic_id)}
        return [PartitionOffsets(n, rows[n].start_offset, rows[n].end_offset, rows[n].lineage) for n in partitions]

    def check_lineage(self, partition: int, offset: int, lineage: int) -> int | None:
        """Return the first reused offset if records before `offset` were lost since `lineage`, or else None."""
        if self._pinned and (offsets := self._pinned.offsets(partition)) and offset <= offsets.end:
            if offsets.lineage <= lineage:
                return None
            starts = [start for number, start in self._pinned.lineages.get(partition, ()) if number > lineage]
        elif self.source.lineage(partition, offset) <= lineage:
            return None
        else:
            starts = [start for _, start in self._catalog.lineages(self.topic_id, partition, lineage)]
        lowest_start = min(starts, default=offset)
        return lowest_start if offset > lowest_start else None

    def seek_time(self, partition: int, ts: int, *, closed: bool = False) -> int | None:
        """The first offset with a timestamp of at least `ts` microseconds, or None. `closed` skips the active file.

        In a topic that seeks by commit, a commit from `ts` on counts too, although its rows were stamped earlier.
        """
        return self.seek_times((partition,), ts, closed=closed)[0]

    def seek_times(
        self, partitions: Sequence[int], ts: int, *, closed: bool = False, by_commit: bool = True, as_of: bool = False
    ) -> list[int | None]:
        """Return each partition's first offset at or after the time `ts`, or None. `closed` skips active segments.

        With `by_commit`, commit times count too: in a topic that seeks by commit or, with `as_of`, in any topic.
        """
        offsets = self._seek_stamps(partitions, ts, closed)
        # Query the commits after the timestamp search, so that they include every commit that the search saw.
        if by_commit and (
            commit_starts := uncommitted_offsets_at(self._catalog.driver, self.topic_id, ts, as_of=as_of)
        ):
            for i, bounds in enumerate(self.source.offsets(partitions)):
                commit_start = commit_starts.get(bounds.partition)
                stamp_offset = offsets[i]
                if commit_start is not None and commit_start < (bounds.end if stamp_offset is None else stamp_offset):
                    offsets[i] = max(commit_start, bounds.start)
        return offsets

    def await_time(self, partitions: Sequence[int], ts: int) -> None:
        """Waits until no further record can come before the time `ts`, unless that is more than a moment ahead."""
        seeks = zip(partitions, self._seek_stamps(partitions, ts, False), strict=True)
        if unsettled_partitions := [partition for partition, offset in seeks if offset is None]:
            self.source.await_writes(unsettled_partitions, ts)

    def _seek_stamps(self, partitions: Sequence[int], ts: int, closed: bool) -> list[int | None]:
        candidates = list(zip(partitions, self.source.first_segments_since(partitions, ts, closed=closed), strict=True))
        streams = [segment for _, segment in candidates if segment is not None and segment.kind == "arrows"]
        stream_offsets = {} if self.source.bulk is None else self.source.bulk.seek(self.topic_id, streams, ts)

        def seek(candidate: tuple[int, Segment | None]) -> int | None:
            if candidate[1] is not None and candidate[1].uuid in stream_offsets:
                return stream_offsets[candidate[1].uuid]
            return self._seek_from(*candidate, ts, closed)

        remote_count = sum(segment is not None and segment.key is not None for _, segment in candidates)
        return list(map_concurrently(seek, candidates) if remote_count > 1 else map(seek, candidates))

    def first_records(self, partitions: Sequence[int], ts: int) -> dict[int, tuple[int, int]]:
        """The first offset with a timestamp of at least `ts`, and that timestamp, in each partition that has one."""
        offsets = zip(partitions, self._seek_stamps(partitions, ts, False), strict=True)
        return self.with_timestamps({partition: offset for partition, offset in offsets if offset is not None})

    def with_timestamps(self, offsets: dict[int, int]) -> dict[int, tuple[int, int]]:
        """Pairs one offset of each given partition with its record's timestamp."""
        ranges = [OffsetRange(partition, offset, offset + 1) for partition, offset in offsets.items()]
        reader = self.pinned(ranges)
        slices = [*reader.plan(*bounds) for bounds in ranges]
        batches = reader.read(slices, pa.schema([]), ("_timestamp",), 1)
        times = [*batch.column(0).view(pa.int64()).to_pylist() for batch in batches]
        return {bounds.partition: (bounds.start, time) for bounds, time in zip(ranges, times, strict=True)}

    def _seek_from(self, partition: int, segment: Segment | None, ts: int, closed: bool) -> int | None:
        while segment is not None:
            try:
                if segment.kind == LOST:
                    raise FileNotFoundError
                if segment.kind == "arrow":
                    return self._sealed_reader(partition, segment, self._cache).seek_time(ts)
                return self.source.seek_stream(partition, segment, ts)
            except FileNotFoundError:
                (current_segment,) = self.source.first_segments_since((partition,), ts, closed=closed)
                if current_segment == segment:
                    raise self.source.missing_error(partition, segment, segment.base, segment.end) from None
                segment = current_segment
        return None

    def segment_infos(self, partitions: Sequence[int]) -> list[SegmentInfo]:
        """Every segment of these partitions, oldest first within each."""
        listings = zip(partitions, self.source.list_segments(partitions), strict=True)
        return [*describe_segments(self.topic, self.source, partition, *listing) for partition, listing in listings]

    def plan(
        self, partition: int, start: int, end: int, *, lineage: int | None = None, skip_lost: bool = False
    ) -> list[Slice]:
        """Cover the offsets `[start, end)` with ordered slices, at most one per segment.

        Raises DataLoss if records are gone, unless `skip_lost` is set, and InvalidArgument if `end` is past the end of
        the log.
        """
        if start >= end:
            return []
        offset_range = OffsetRange(partition, start, end)
        coverage = None if self._pinned is None else self._pinned.cover(offset_range)
        if coverage is None or end > coverage.offsets.end:
            (coverage,) = self.source.cover((offset_range,))
            return self.unpinned._to_slices(offset_range, coverage, lineage, skip_lost, self._cold)
        return self._to_slices(offset_range, coverage, lineage, skip_lost, self._cold)

    def _to_slices(
        self,
        offset_range: OffsetRange,
        coverage: Coverage,
        lineage: int | None,
        skip_lost: bool,
        cold: Callable[[], ObjectStore],
    ) -> list[Slice]:
        (partition, start, end) = offset_range
        (offsets, segments) = coverage
        if (
            lineage is not None
            and (offsets.lineage > lineage or end > offsets.end)
            and (reused_from := self.check_lineage(partition, end, lineage)) is not None
        ):
            raise reassigned_offsets_error(self.topic, partition, start, end, reused_from)
        if start < offsets.start:
            if not skip_lost:
                raise self.loss_error(partition, start, offsets.start, end)
            return self.plan(partition, offsets.start, end, skip_lost=True)
        if end > offsets.end:
            raise InvalidArgument(
                f"partition {partition} of topic {self.topic!r} ends at {offsets.end}, so offsets up to {end} cannot be read"
            )
        slices = []
        url = cold().url if any(segment.key for segment in segments) else None
        sizes = self._counted_bytes(self.topic_id, partition, segments)
        for segment, size in zip(segments, sizes, strict=True):
            slice_start = max(start, segment.base)
            slice_end = min(end, segment.end)
            if slice_start >= slice_end:
                continue
            if segment.kind == LOST:
                if not skip_lost:
                    raise self.loss_error(partition, slice_start, self._first_surviving(partition, segment.end), end)
                continue
            slices.append(
                Slice(
                    self.topic_id,
                    self.topic,
                    partition,
                    slice_start,
                    slice_end,
                    offsets.lineage,
                    size * (slice_end - slice_start) // segment.rows,
                    segment,
                    self.source.planned_on,
                    segment.key and url,
                )
            )
        return slices

    def plan_all(self, ranges: Sequence[Sequence[int]]) -> list[list[Slice] | None]:
        """Plan each range of (partition, start, start lineage, end, end lineage).

        A range that is empty or has lost or reused offsets gives None. `plan` and `check_lineage` give the cause.
        """
        reader = self.pinned(OffsetRange(bounds[0], bounds[1], bounds[3]) for bounds in ranges if bounds[1] < bounds[3])

        def plan(partition: int, start: int, start_lineage: int, end: int, lineage: int) -> list[Slice] | None:
            if start >= end or (
                start_lineage < lineage and reader.check_lineage(partition, start, start_lineage) is not None
            ):
                return None
            try:
                return reader.plan(partition, start, end, lineage=lineage)
            except DataLoss:
                return None

        return [plan(*bounds) for bounds in ranges]

    def plan_intact(self, ranges: Iterable[OffsetRange]) -> dict[int, list[Slice]]:
        """Plan a remote store's ranges in one round trip, except those with lost records. Empty for a local store."""
        nonempty_ranges = [bounds for bounds in ranges if bounds.start < bounds.end] if self.is_remote else []
        plans = {}
        reader = self.pinned(nonempty_ranges)
        for bounds in nonempty_ranges:
            with contextlib.suppress(DataLoss):
                plans[bounds.partition] = reader.plan(*bounds)
        return plans

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]:
        """Drop segments and batches with no timestamp in `[since, until)` microseconds. Rows are not filtered."""

        def keeps(segment: Segment) -> bool | None:
            if segment.kind not in ("arrow", "arrows"):
                return True
            if not segment.appended_at:  # the active file has no catalog row, so its timestamp range is unknown
                return None
            if segment.max_ts < since or segment.min_ts >= until:
                return False
            return True if since <= segment.min_ts and segment.max_ts < until else None

        def matching_ranges(log_slice: Slice, segment: Segment) -> list[tuple[int, int]]:
            if segment.kind == "arrow":
                sealed_file = self._open(log_slice.partition, segment)
                return sealed_file.ranges_within(log_slice.start, log_slice.end, since, until)
            return self.source.stream_ranges(log_slice, segment, since, until)

        return narrow_slices(slices, keeps, matching_ranges)

    def where(self, slices: Sequence[Slice], tests: Sequence[ColumnTest]) -> list[Slice]:
        """Drop the sealed batches whose statistics show that no row passes all tests."""
        bounds_by_file = self._statistics.of(slices, {test.column for test in tests}, self._open)
        return narrow_slices(
            slices,
            lambda segment: segment.kind != "arrow" or decide_from_statistics(tests, bounds_by_file[segment.uuid]),
            lambda log_slice, segment: self._open(log_slice.partition, segment).ranges_where(
                log_slice.start, log_slice.end, tests
            ),
        )

    def of_types(self, slices: Sequence[Slice], matches: Matcher) -> list[Slice]:
        """Drop the sealed batches whose index shows no matching event type. Rows are not filtered."""

        def narrow_slice(log_slice: Slice) -> list[Slice]:
            if log_slice.segment is not None and log_slice.segment.kind == "arrow":
                # The read replans after compaction, and reports damage after the intact records.
                with contextlib.suppress(FileNotFoundError, DamagedSegment):
                    sealed = self._sealed_reader(log_slice.partition, log_slice.segment, self._cache)
                    return [
                        log_slice.part(*bounds)
                        for bounds in sealed.ranges_of_types(log_slice.start, log_slice.end, matches)
                    ]
            return [log_slice]

        groups = (
            map_concurrently(narrow_slice, slices)
            if any(log_slice.cold_url for log_slice in slices)
            else map(narrow_slice, slices)
        )
        return [*group for group in groups]

    def _open(self, partition: int, segment: Segment) -> SealedReader:
        return self._sealed_reader(partition, segment, self._cache)

    def bounds(
        self, slices: Sequence[Slice], names: Sequence[str], *, batches: bool
    ) -> Iterator[tuple[int, int, int, tuple[Bounds | None, ...]]]:
        """Yield (partition, start, end, column statistics) per sealed file or batch, for pruning on a client."""
        if not batches:
            files = self._statistics.of(slices, names, self._open)
            for log_slice in slices:
                if log_slice.segment is not None and (file_bounds := files.get(log_slice.segment.uuid)) is not None:
                    yield log_slice.partition, log_slice.start, log_slice.end, tuple(map(file_bounds.get, names))
            return

        def batch_bounds(log_slice: Slice) -> list[tuple[int, int, tuple[Bounds | None, ...]]]:
            if log_slice.segment is not None and log_slice.segment.kind == "arrow":
                with contextlib.suppress(FileNotFoundError):
                    file = self._open(log_slice.partition, log_slice.segment)
                    return list(file.statistics_in(log_slice.start, log_slice.end, names, batches=True))
            return []

        for log_slice, rows in zip(slices, for_each_file(batch_bounds, slices), strict=True):
            yield from ((log_slice.partition, *row) for row in rows)

    def _first_surviving(self, partition: int, offset: int) -> int:
        """The first surviving offset from `offset` on. A lost range may span several catalog rows."""
        _, segments = self._catalog.segments(self.topic_id, partition, offset, 1 << 62)
        for segment in segments:
            if segment.kind != LOST and segment.end > offset:
                break
            offset = max(offset, segment.end)
        return offset

    def loss_error(self, partition: int, asked: int, earliest: int, end: int) -> DataLoss:
        return missing_records_error(self.topic, partition, asked, earliest, end)

    def read(
        self,
        slices: Sequence[Slice],
        user: pa.Schema,
        metadata: Sequence[str],
        target_bytes: int,
        max_rows: int = 1 << 20,
        cache: SegmentCache | None = None,
        table_ends: Mapping[int, int] | None = None,
    ) -> Iterator[pa.RecordBatch]:
        """Read the slices in order, as verified batches of about `target_bytes`.

        The `user` columns come first, then `metadata`. A column that is newer than a file reads as null. For
        `table_ends`, which is by partition, see `Thinning.check_read`.
        """
        output = output_schema(user, metadata)

        def read_projected() -> Iterator[pa.RecordBatch]:
            reader = self.unpinned
            read_cache = cache or self._cache
            plan = self._plan_missing_segments(slices)
            open_file = reader._opener(plan, read_cache)
            files = read_ahead(plan, open_file, lambda file: fields_to_read(file.schema, user, metadata))
            streams = fetch_remote_streams(self.source, self.topic_id, self._pinned, plan)
            for (log_slice, file), stream in zip(files, streams, strict=True):
                table_end = table_ends.get(log_slice.partition, 0) if table_ends else 0
                scan = functools.partial(
                    reader._open_and_scan, log_slice, user, metadata, read_cache, file, target_bytes, table_end
                )
                for base_offset, batch, physical in reader._read_physical(log_slice, scan, stream):
                    yield project(batch, physical, base_offset, log_slice, user, metadata, output)

        return rebatch(read_projected(), target_bytes, max_rows)

    def matching(self, slices: Sequence[Slice], probe: Probe) -> list[Slice]:
        """Drop the sealed batches without a match, where reading the filter's columns first saves work."""
        return probe_slices(slices, probe, self._opener(slices, self._cache))

    def _plan_missing_segments(self, slices: Sequence[Slice]) -> Sequence[Slice]:
        """Find the segments of slices that name none, in one round trip. Errors are left for the read to raise."""
        unplanned_slices = [log_slice for log_slice in slices if log_slice.segment is None]
        if not self.is_remote or len(unplanned_slices) < 2:
            return slices
        reader = self.pinned(OffsetRange(item.partition, item.start, item.end) for item in unplanned_slices)
        plan = []
        for log_slice in slices:
            subslices = [log_slice]
            if log_slice.segment is None:
                with contextlib.suppress(DataLoss, InvalidArgument):
                    subslices = reader.plan(
                        log_slice.partition, log_slice.start, log_slice.end, lineage=log_slice.lineage
                    )
            plan += (
                subslices
                if sum(subslice.end - subslice.start for subslice in subslices) == log_slice.end - log_slice.start
                else [log_slice]
            )
        return plan

    def _opener(self, slices: Sequence[Slice], cache: SegmentCache) -> OpenFile:
        for version in {
            log_slice.segment.schema_version for log_slice in slices if log_slice.segment and log_slice.cold_url
        }:
            self._metadata.physical_schema(version)  # or each thread would query it
        return lambda log_slice, segment: self._sealed_reader(log_slice.partition, segment, cache)

    def _prefetch_cold(self, first_slice: Slice, end: int, budget: int, cache: SegmentCache) -> None:
        """Start to fetch `budget` bytes from the start of a slice, and open at least the next segment."""
        assert first_slice.segment is not None
        rows = min(
            budget * first_slice.segment.rows // first_slice.segment.length, SLICES_AHEAD * first_slice.segment.rows
        )
        end = min(end, max(first_slice.start + rows, first_slice.segment.end + 1))
        for log_slice in self.plan(first_slice.partition, first_slice.start, end, skip_lost=True)[:SLICES_AHEAD]:
            if log_slice.segment is not None and log_slice.cold_url:
                file = self._sealed_reader(log_slice.partition, log_slice.segment, cache)
                if isinstance(file, ColdReader):
                    budget = file.prefetch(log_slice.start, log_slice.end, budget)

    def load(self, partition: int, start: int, rows: int, cache: SegmentCache, cold_bytes: int) -> list[Segment]:
        """Prefetch up to `rows` records, or `cold_bytes` of archived ones, and return the segments to read next."""
        end = self.offsets(partition).end
        slices = self.plan(partition, start, min(end, start + rows), skip_lost=True)
        if slices and slices[0].cold_url:
            self._prefetch_cold(slices[0], end, cold_bytes, cache)
            slices = slices[:1]
        segments = []
        for log_slice in slices:
            assert log_slice.segment is not None
            if log_slice.segment.kind == "arrow":
                sealed = self._sealed_reader(partition, log_slice.segment, cache)
                cache.preload((self.topic_id, partition), sealed, log_slice.start, log_slice.end)
            else:
                stream_cache = functools.partial(cache.file, self, partition, log_slice.segment)
                self.source.preload_stream(partition, log_slice.segment, stream_cache)
            segments.append(log_slice.segment)
        return segments

    def _read_physical(
        self, log_slice: Slice, scan: Callable[[Segment, int, int], Batches], stream: Batches | None
    ) -> Iterator[tuple[int, pa.RecordBatch, pa.Schema]]:
        """Yield (first offset, batch trimmed to the slice, file schema), replanning if a file is gone."""
        offset = log_slice.start
        plan = (
            [log_slice]
            if log_slice.segment is not None
            else self.plan(log_slice.partition, offset, log_slice.end, lineage=log_slice.lineage)
        )
        while offset < log_slice.end:
            if not plan:
                plan = self._replan(log_slice, offset)
            segment = plan[0].segment
            assert segment is not None
            stop = min(plan[0].end, log_slice.end)
            batches = stream or scan(segment, offset, stop)
            stream = None
            try:
                for base_offset, batch in batches:
                    start, end = max(base_offset, offset), min(base_offset + batch.num_rows, stop)
                    if start != offset or start >= end:
                        raise self.source.missing_error(log_slice.partition, segment, offset, stop)
                    if end - start < batch.num_rows:
                        batch = batch.slice(start - base_offset, end - start)
                    yield start, batch, self._metadata.physical_schema(segment.schema_version)
                    offset = end
            except FileNotFoundError:
                missing_segment = plan[0].segment
                plan = self._replan(log_slice, offset)
                if plan and plan[0].segment == missing_segment:
                    raise self.source.missing_error(log_slice.partition, segment, segment.base, segment.end) from None
                continue
            if offset < stop:
                if self.check_lineage(log_slice.partition, stop, log_slice.lineage) is None:
                    raise self.source.missing_error(log_slice.partition, segment, offset, stop)
                plan = []  # the records were discarded after planning; replanning reports that
                continue
            plan = plan[1:]

    def _replan(self, log_slice: Slice, start: int) -> list[Slice]:
        """Plan the next records of a slice whose file is gone.

        If the records were compacted and have since expired, use the compacted file while it awaits deletion.
        """
        try:
            return self.plan(log_slice.partition, start, log_slice.end, lineage=log_slice.lineage)
        except DataLoss:
            offsets = self.offsets(log_slice.partition)
            if start >= offsets.start or offsets.lineage != log_slice.lineage:
                raise
            segment = self.source.find_dropped(log_slice.partition, start)
            if segment is None:
                raise
            return [replace(log_slice.part(start, min(log_slice.end, segment.end, offsets.start)), segment=segment)]

    def _open_and_scan(
        self,
        log_slice: Slice,
        user_schema: pa.Schema,
        metadata: Sequence[str],
        cache: SegmentCache,
        file: Callable[[], SealedReader],
        target_bytes: int,
        table_end: int,
        segment: Segment,
        start: int,
        end: int,
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        if segment.kind == "arrow":
            sealed = (
                file() if segment == log_slice.segment else self._sealed_reader(log_slice.partition, segment, cache)
            )
            columns = fields_to_read(sealed.schema, user_schema, metadata)
            if sealed.thinning is None:
                yield from cache.scan((self.topic_id, log_slice.partition), sealed, start, end, columns, target_bytes)
            else:
                yield from sealed.scan(start, end, columns, table_end=table_end)
        else:
            stream_cache = functools.partial(cache.file, self, log_slice.partition, segment)
            yield from self.source.scan_stream(log_slice, segment, start, end, stream_cache)

    def _sealed_reader(self, partition: int, segment: Segment, cache: SegmentCache) -> SealedReader:
        return cache.file(self.unpinned, partition, segment, lambda: self.source.open_sealed(partition, segment))

    def close(self) -> None:
        self.source.close()
        self._cache.forget(self)

    def after_fork(self) -> None:
        self.source.after_fork()
