"""Finds and opens the segment files of a topic.

Readers hold no locks. They read the catalog and then the active file's index, and retry if that file was closed in
between.
"""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from jjq.base import filesystem
from jjq.base.clock import await_instant, host, now_us
from jjq.catalog.base import Catalog
from jjq.catalog.rows import MAX_OFFSET, PartitionRow
from jjq.directory.dropped_segments import find_dropped
from jjq.directory.end_offset_reads import consistent_end_offsets
from jjq.directory.log.live import LiveFiles
from jjq.directory.log.recovery import fields_of, survey
from jjq.errors import DamagedSegment, StoreError
from jjq.format.codec import CLOSE, IndexEntry
from jjq.format.contracts import TopicMetadataSource
from jjq.format.flatbuffers import NotAMessage
from jjq.format.sealed import SealedReader
from jjq.format.stream import StreamReader, last_entry, missing_active_error, stream_paths
from jjq.model import PartitionOffsets, Segment, Slice
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.bucket.reader import open_sealed
from jjq.storage.contracts import (
    Coverage,
    InconclusiveSearch,
    OffsetRange,
    ReadAhead,
    SegmentLocation,
    StreamCache,
    TopicEndOffsets,
)
from jjq.storage.reader import LOST
from jjq.storage.topic_cache import DefinitionParser
from jjq.storage.upkeep import Batches
from jjq.system import files

_PARTITION_COLUMNS = 9


class DirectorySource:
    """Implements `SegmentSource`. `recover` is None for a read-only store."""

    bulk = None
    read_ahead = ReadAhead(max_bytes=8 << 20, recheck_s=0.0, ordered_surplus=1)

    def __init__(
        self,
        directory: Path,
        topic_id: str,
        topic: str,
        catalog: Catalog,
        metadata: TopicMetadataSource,
        boot_id: str,
        recover: Callable[[int], None] | None,
        cold: Callable[[], ObjectStore],
    ) -> None:
        self.directory = directory
        self.topic_id = topic_id
        self.topic = topic
        self._catalog = catalog
        self._metadata = metadata
        self._definitions = DefinitionParser()
        self._cold = cold
        self._boot_id = boot_id
        self._recover = recover
        self.planned_on = f"{host()} {boot_id}"
        self.live = LiveFiles(topic_id, topic, boot_id, self._open_stream)

    def close(self) -> None:
        self.live.close()

    def after_fork(self) -> None:
        self.live.after_fork()

    def _partition_dir(self, partition: int) -> Path:
        return self.directory / str(partition)

    # Offsets

    def offsets(self, partitions: Sequence[int]) -> list[PartitionOffsets]:
        def read_rows() -> list[PartitionRow]:
            rows = self._catalog.partitions(self.topic_id) if len(partitions) > 1 else []
            return [
                rows[partition] if 0 <= partition < len(rows) else self._catalog.partition(self.topic_id, partition)
                for partition in partitions
            ]

        return [offsets for _, offsets in consistent_end_offsets(read_rows, self.last_entry)]

    def state(self, partitions: Sequence[int]) -> TopicEndOffsets:
        """Return the topic's definition and the offsets of `partitions`, which are sorted, as one consistent state."""
        first = partitions[0]
        last = partitions[-1]
        definitions = []  # one for each attempt

        def read_rows() -> list[PartitionRow]:
            rows = self._catalog.driver.rows("partitions_and_topic", topic_id=self.topic_id, first=first, last=last)
            lacks_partitions = len(rows) <= last - first
            if lacks_partitions:
                raise self._catalog.deleted_error(self.topic_id)
            definitions.append(self._definitions.parse(rows[0][_PARTITION_COLUMNS:]))
            return [PartitionRow(*rows[partition - first][:_PARTITION_COLUMNS]) for partition in partitions]

        offsets = {bounds.partition: bounds for _, bounds in consistent_end_offsets(read_rows, self.last_entry)}
        return TopicEndOffsets(definitions[-1], offsets)

    def last_entry(self, row: PartitionRow, until_us: int | None = None) -> IndexEntry | None:
        """Return the last index entry of a row's active file, or the last entry up to `until_us`.

        None means that the row is out of date, so the caller must read it again. That includes a file from before a
        reboot, which this call recovers.
        """
        if row.boot_id != self._boot_id and self._recover is not None:
            self._recover(row.partition)
            return None
        try:
            if until_us is None:
                return self.live.last_entry(row)
            with self.live.reader(row) as reader:
                return reader.last_entry_until(until_us)
        except FileNotFoundError:
            self._check_moved_on(row)
            return None

    def lineage(self, partition: int, offset: int) -> int:
        return self._catalog.partition(self.topic_id, partition).lineage

    def _read_end(self, partition: int) -> tuple[PartitionRow, int, bool]:
        """The catalog's row, the partition's visible end, and whether the active file is closed."""
        while True:
            row = self._catalog.partition(self.topic_id, partition)
            if row.active is None:
                return row, row.end_offset, False
            if (entry := self.last_entry(row)) is None:
                continue
            if entry.kind != CLOSE:
                return row, entry.end, False
            # The file was just closed. Unless the catalog has moved on, its end is the partition's end.
            current_row = self._catalog.partition(self.topic_id, partition)
            if current_row.active == row.active and current_row.end_offset == row.end_offset:
                return row, entry.end, True

    def _check_moved_on(self, row: PartitionRow) -> None:
        """Raise DamagedSegment if the catalog still lists a missing file as active."""
        current_row = self._catalog.partition(self.topic_id, row.partition)
        if (current_row.active, current_row.end_offset) == (row.active, row.end_offset):
            raise self._missing_active_error(row)

    def _missing_active_error(self, row: PartitionRow) -> DamagedSegment:
        self._catalog.check_not_replaced()
        return missing_active_error(self._partition_dir(row.partition) / f"{row.active}.arrows", row.end_offset)

    # Segments

    def cover(self, ranges: Sequence[OffsetRange]) -> list[Coverage]:
        return [self._cover(*offset_range) for offset_range in ranges]

    def _cover(self, partition: int, start: int, end: int) -> Coverage:
        """Return the partition's offsets and the segments for `[start, end)`, including the active file if needed.

        The lookup starts again if the partition rolls meanwhile.
        """
        while True:
            row, segments = self._catalog.segments(self.topic_id, partition, start, end)
            visible_end = row.end_offset
            if end > visible_end and start >= row.start_offset:
                current_row, visible_end, _ = self._read_end(partition)
                if current_row.end_offset != row.end_offset or current_row.active != row.active:
                    continue
                if visible_end > row.end_offset:
                    if (length := self._active_length(row)) is None:
                        continue
                    segments.append(active_segment(row, visible_end, length))
            return Coverage(PartitionOffsets(partition, row.start_offset, visible_end, row.lineage), segments)

    def _active_length(self, row: PartitionRow) -> int | None:
        """The size of the active file, or None if it has just been replaced. Raises DamagedSegment if it is missing."""
        path = self._partition_dir(row.partition) / f"{row.active}.arrows"
        try:
            with files.translate_read_errors(path):
                return path.stat().st_size
        except FileNotFoundError:
            self._check_moved_on(row)
            return None

    def first_segments_since(self, partitions: Sequence[int], ts: int, *, closed: bool) -> list[Segment | None]:
        return [self._first_with(partition, ts, closed) for partition in partitions]

    def _first_with(self, partition: int, ts: int, closed: bool) -> Segment | None:
        """Return the first segment that may have a timestamp of at least `ts`.

        With `closed`, the active file is not considered. Timestamps can go backwards, so files are searched by their
        running maximum.
        """
        row, end, _ = (None, 0, False) if closed else self._read_end(partition)
        segment = self._catalog.first_segment_reaching(self.topic_id, partition, ts)
        if segment is not None and segment.max_ts < ts:
            # Retention removed the file that set the maximum. Find the first remaining file with a match.
            segment = self._catalog.first_segment_with(self.topic_id, partition, ts)
        if segment is not None or row is None or end <= row.end_offset:
            return segment
        return active_segment(row, end, 0)

    def await_writes(self, partitions: Sequence[int], ts: int) -> None:
        """Wait until no running write can still add records at or before `ts`.

        Writers read the clock while they hold the partition's lock, so briefly taking each lock waits for them.
        """
        for partition in partitions if await_instant(ts, now_us()) else ():
            path = self._partition_dir(partition) / "lock"
            with contextlib.suppress(FileNotFoundError), files.translate_read_errors(path):
                fd = files.open_lock(path, read_only=True)
                try:
                    files.lock(fd, shared=True)
                finally:
                    files.set_lock(fd, files.UNLOCK)  # closing is not enough after a fork
                    files.close(fd)

    def active_bytes(self, partitions: Sequence[int]) -> list[int | None]:
        return [self._active_bytes(self._catalog.partition(self.topic_id, partition)) for partition in partitions]

    def _active_bytes(self, row: PartitionRow) -> int | None:
        if row.active is None or (size := self._active_length(row)) is None:
            return None
        if row.boot_id == self._boot_id:
            entry = last_entry(stream_paths(self._partition_dir(row.partition), row.active)[1])
        else:  # the index may lag behind
            with self.live.reader(row) as reader:
                entry = reader.last_entry()
        return size if entry is None else min(size, entry.end_position)

    def list_segments(self, partitions: Sequence[int]) -> list[tuple[list[Segment], str | None]]:
        return [self._list_segments(partition) for partition in partitions]

    def _list_segments(self, partition: int) -> tuple[list[Segment], str | None]:
        """Return a partition's segments, including the active file, and that file's ID if it is still open."""
        row, end, is_closed = self._read_end(partition)
        _, segments = self._catalog.segments(self.topic_id, partition, 0, row.end_offset)
        if row.active is None:
            return segments, None
        with self.live.reader(row) as reader:
            entry = reader.last_entry()
            min_ts = reader.lowest_ts()
        # Start again if the active file has just been replaced.
        if self._active_length(row) is None:
            return self._list_segments(partition)
        active = replace(
            active_segment(row, end, entry.end_position),
            crc=entry.file_crc,
            min_ts=min_ts,
            max_ts=entry.run_max_ts,
            appended_at=entry.appended_at,
        )
        return [*segments, active], None if is_closed else row.active

    def locate(self, partition: int, segment: Segment) -> SegmentLocation:
        path = self._partition_dir(partition) / f"{segment.uuid}.{segment.kind}"
        cold_path = None if segment.key is None else self._cold().location(segment.key)
        is_local = segment.kind != LOST and (cold_path is None or filesystem.exists(path))
        return SegmentLocation(str(path) if is_local else cold_path, is_local, cold_path)

    def missing_error(self, partition: int, segment: Segment, start: int, end: int) -> DamagedSegment:
        path = self._partition_dir(partition) / f"{segment.uuid}.{segment.kind}"
        paths = [path, path.with_suffix(".index")] if segment.kind == "arrows" else [path]
        missing_path = next((file for file in paths if not filesystem.exists(file)), None)
        if missing_path is not None:
            self._catalog.check_not_replaced()
        reason = f"offsets {start} to {end - 1} are not in it" if missing_path is None else "the file is missing"
        location = self._cold().location(segment.key) if missing_path and segment.key else str(missing_path or path)
        return DamagedSegment(
            f"{location}: {reason}; run `jjq repair` to recover the intact records",
            path=location,
            position=0,
            lost=(start, end),
        )

    # Reading

    def find_dropped(self, partition: int, offset: int) -> Segment | None:
        return find_dropped(self._catalog, self._partition_dir(partition), self.topic_id, partition, offset)

    def open_sealed(self, partition: int, segment: Segment) -> SealedReader:
        schema = self._metadata.physical_schema(segment.schema_version)
        return open_sealed(self._partition_dir(partition), segment, schema, self._cold)

    def _open_stream(self, partition: int, uuid: str, version: int, row: PartitionRow | None = None) -> StreamReader:
        schema = self._metadata.physical_schema(version)
        directory = self._partition_dir(partition)
        entries = None
        if row is not None and row.boot_id != self._boot_id:
            # A read-only store cannot be recovered after a reboot, so rebuild the entries in memory.
            entries = survey(directory, row, schema, bytes.fromhex(self.topic_id), partition).entries
        return StreamReader(directory, uuid, schema, self._metadata.template(version), entries)

    def scan_stream(self, log_slice: Slice, segment: Segment, start: int, end: int, cache: StreamCache) -> Batches:
        """Yield the batches of an active or rolled file for `[start, end)`. The known active file is not cached."""
        self._check_same_machine(log_slice)
        row = None
        open_stream = partial(self._open_stream, log_slice.partition, segment.uuid, segment.schema_version)
        # A read-only store cannot recover an active file after a reboot, so its reader needs the catalog row.
        if self._recover is None:
            current_row = self._catalog.partition(self.topic_id, log_slice.partition)
            row = current_row if current_row.active == segment.uuid else None
        if row is None and self.live.mapped_bytes(log_slice.partition, segment.uuid) is None:
            yield from cache(open_stream).scan(start, end)
            return
        with open_stream(row) as stream:
            yield from stream.scan(start, end)

    def _check_same_machine(self, log_slice: Slice) -> None:
        """Refuse to read an unsealed file from another machine, which may not see all of its pages yet."""
        # `planned_on` is "HOST BOOT_ID". The machine counts as another only if both parts differ.
        planner = log_slice.planned_on.split()
        reader = self.planned_on.split()
        if len(planner) == 2 and all(own_id != other_id for own_id, other_id in zip(reader, planner, strict=True)):
            raise StoreError(
                f"offsets {log_slice.start} to {log_slice.end - 1} of partition {log_slice.partition} of topic {self.topic!r} are in a file "
                f"that can be read safely only on {planner[0]}, where the read was planned, and this is {reader[0]}. Run the "
                f"executors there, or seal the file first (`jjq maintain`); serving a store to other machines needs a broker",
                path=str(self._partition_dir(log_slice.partition)),
            )

    def preload_stream(self, partition: int, segment: Segment, cache: StreamCache) -> None:
        if self.live.mapped_bytes(partition, segment.uuid) is None:
            cache(partial(self._open_stream, partition, segment.uuid, segment.schema_version))

    def seek_stream(self, partition: int, segment: Segment, ts: int) -> int | None:
        if (
            not segment.appended_at
            and (row := self._catalog.partition(self.topic_id, partition)).active == segment.uuid
        ):
            with self.live.reader(row) as reader:
                return reader.seek_time(ts)
        with self._open_stream(partition, segment.uuid, segment.schema_version) as stream:
            return stream.seek_time(ts)

    def stream_appended_at(self, log_slice: Slice, segment: Segment) -> int | None:
        with self._open_stream(log_slice.partition, segment.uuid, segment.schema_version) as stream:
            return stream.appended_at(log_slice.start)

    def stream_ranges(self, log_slice: Slice, segment: Segment, since: int, until: int) -> list[tuple[int, int]]:
        if self._recover is None and not segment.appended_at:
            return [(log_slice.start, log_slice.end)]  # a read-only store's index may predate a reboot
        with self._open_stream(log_slice.partition, segment.uuid, segment.schema_version) as stream:
            return stream.ranges_within(log_slice.start, log_slice.end, since, until)

    def find_append(self, partition: int, producer: bytes, sequence: int, since: int) -> tuple[int, int] | None:
        """Search from offset `since` for a producer's append, and return its offset and timestamp, or None.

        Raises InconclusiveSearch if some of those records are gone or no longer carry producer IDs.
        """
        offsets, segments = self._cover(partition, since, MAX_OFFSET)
        if since < offsets.start:
            raise InconclusiveSearch
        for segment in segments:
            if segment.end <= since:
                continue
            if segment.kind != "arrows":
                raise InconclusiveSearch  # compacted, committed from a staged file, or lost
            try:
                with self._open_stream(partition, segment.uuid, segment.schema_version) as stream:
                    entries = stream.batches_from(max(since, segment.base))
                    for entry, field in zip(entries, fields_of(stream, entries), strict=True):
                        if (field.producer, field.sequence) == (producer, sequence):
                            return entry.base_offset, entry.min_ts
            except (FileNotFoundError, NotAMessage) as error:
                raise InconclusiveSearch from error
        return None


def active_segment(row: PartitionRow, end: int, length: int) -> Segment:
    """Describe an active file as a segment.

    The active file has no catalog row, so its checksums and times are left at zero.
    """
    assert row.active is not None
    return Segment(row.active, "arrows", row.end_offset, end, length, 0, 0, row.active_schema, 0, 0, 0, 0)
