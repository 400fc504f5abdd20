"""Finds and opens the segment files of a topic.

Readers hold no locks. They read the catalog and then the active file's index, and retry if that file was closed in
between.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from jjq.base.clock import await_instant, host, now_us
from jjq.catalog.base import Catalog
from jjq.catalog.rows import MAX_OFFSET, PartitionRow
from jjq.directory.dropped_segments import find_dropped
from jjq.directory.ends import consistent_ends
from jjq.directory.log.live import LiveFiles
from jjq.directory.log.recovery import fields_of, survey
from jjq.errors import DamagedSegment, StoreError
from jjq.format.codec import CLOSE, Entry
from jjq.format.contracts import TopicMetadataSource
from jjq.format.flatbuffers import NotAMessage
from jjq.format.sealed import SealedReader
from jjq.format.stream import StreamReader, last_entry, missing_active, stream_paths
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
    TopicEnds,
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
            listed = self._catalog.partitions(self.topic_id) if len(partitions) > 1 else []
            return [
                listed[p] if 0 <= p < len(listed) else self._catalog.partition(self.topic_id, p) for p in partitions
            ]

        return [offsets for _, offsets in consistent_ends(read_rows, self.last_entry)]

    def state(self, partitions: Sequence[int]) -> TopicEnds:
        first = partitions[0]
        last = partitions[-1]
        definitions = []  # one for each attempt

        def read_rows() -> list[PartitionRow]:
            rows = self._catalog.driver.rows("partitions_and_topic", topic_id=self.topic_id, first=first, last=last)
            if len(rows) <= last - first:
                raise self._catalog.deleted(self.topic_id)
            definitions.append(self._definitions.parse(rows[0][_PARTITION_COLUMNS:]))
            return [PartitionRow(*rows[partition - first][:_PARTITION_COLUMNS]) for partition in partitions]

        offsets = {bounds.partition: bounds for _, bounds in consistent_ends(read_rows, self.last_entry)}
        return TopicEnds(definitions[-1], offsets)

    def last_entry(self, row: PartitionRow, until_us: int | None = None) -> Entry | None:
        """Implements `ends.LastEntry`."""
        if row.boot_id != self._boot_id and self._recover is not None:
            self._recover(row.partition)
            return None
        try:
            if until_us is None:
                return self.live.last_entry(row)
            with self.live.reader(row) as reader:
                return reader.last_until(until_us)
        except FileNotFoundError:
            self._check_moved_on(row)
            return None

    def lineage(self, partition: int, offset: int) -> int:
        return self._catalog.partition(self.topic_id, partition).lineage

    def _ends(self, partition: int) -> tuple[PartitionRow, int, bool]:
        """The catalog's row, the partition's visible end, and whether the active file is closed."""
        while True:
            row = self._catalog.partition(self.topic_id, partition)
            if row.active is None:
                return row, row.end_offset, False
            if (last := self.last_entry(row)) is None:
                continue
            if last.kind != CLOSE:
                return row, last.end, False
            # The file was just closed. Unless the catalog has moved on, its end is the partition's end.
            again = self._catalog.partition(self.topic_id, partition)
            if again.active == row.active and again.end_offset == row.end_offset:
                return row, last.end, True

    def _check_moved_on(self, row: PartitionRow) -> None:
        """Raise DamagedSegment if the catalog still lists a missing file as active."""
        again = self._catalog.partition(self.topic_id, row.partition)
        if (again.active, again.end_offset) == (row.active, row.end_offset):
            raise self._missing(row)

    def _missing(self, row: PartitionRow) -> DamagedSegment:
        self._catalog.check_not_replaced()
        return missing_active(self._partition_dir(row.partition) / f"{row.active}.arrows", row.end_offset)

    # Segments

    def cover(self, ranges: Sequence[OffsetRange]) -> list[Coverage]:
        return [self._cover(*each) for each in ranges]

    def _cover(self, partition: int, start: int, end: int) -> Coverage:
        while True:
            row, segments = self._catalog.segments(self.topic_id, partition, start, end)
            visible = row.end_offset
            if end > visible and start >= row.start_offset:
                current, visible, _ = self._ends(partition)
                if current.end_offset != row.end_offset or current.active != row.active:
                    continue
                if visible > row.end_offset:
                    if (length := self._active_length(row)) is None:
                        continue
                    segments.append(active_segment(row, visible, length))
            return Coverage(PartitionOffsets(partition, row.start_offset, visible, row.lineage), segments)

    def _active_length(self, row: PartitionRow) -> int | None:
        """The size of the active file, or None if it has just been replaced. Raises DamagedSegment if it is missing."""
        path = self._partition_dir(row.partition) / f"{row.active}.arrows"
        try:
            with files.reading(path):
                return path.stat().st_size
        except FileNotFoundError:
            self._check_moved_on(row)
            return None

    def first_with(self, partitions: Sequence[int], ts: int, *, closed: bool) -> list[Segment | None]:
        return [self._first_with(partition, ts, closed) for partition in partitions]

    def _first_with(self, partition: int, ts: int, closed: bool) -> Segment | None:
        """Timestamps can go backwards, so files are searched by their running maximum."""
        row, end, _ = (None, 0, False) if closed else self._ends(partition)
        segment = self._catalog.first_segment_reaching(self.topic_id, partition, ts)
        if segment is not None and segment.max_ts < ts:
            # Retention removed the file that set the maximum. Find the first remaining file with a match.
            segment = self._catalog.first_segment_with(self.topic_id, partition, ts)
        if segment is not None or row is None or end <= row.end_offset:
            return segment
        return active_segment(row, end, 0)

    def await_writes(self, partitions: Sequence[int], ts: int) -> None:
        """Writers read the clock while they hold the partition's lock."""
        for partition in partitions if await_instant(ts, now_us()) else ():
            path = self._partition_dir(partition) / "lock"
            with contextlib.suppress(FileNotFoundError), files.reading(path):
                fd = files.open_lock(path, read_only=True)
                try:
                    files.lock(fd, shared=True)
                finally:
                    files.set_lock(fd, files.FREE)  # closing is not enough after a fork
                    files.close(fd)

    def active_bytes(self, partitions: Sequence[int]) -> list[int | None]:
        return [self._active_bytes(self._catalog.partition(self.topic_id, each)) for each in partitions]

    def _active_bytes(self, row: PartitionRow) -> int | None:
        if row.active is None or (size := self._active_length(row)) is None:
            return None
        if row.boot_id == self._boot_id:
            last = last_entry(stream_paths(self._partition_dir(row.partition), row.active)[1])
        else:  # the index may lag behind
            with self.live.reader(row) as reader:
                last = reader.last()
        return size if last is None else min(size, last.end_position)

    def listing(self, partitions: Sequence[int]) -> list[tuple[list[Segment], str | None]]:
        return [self._listing(partition) for partition in partitions]

    def _listing(self, partition: int) -> tuple[list[Segment], str | None]:
        row, end, closed = self._ends(partition)
        _, segments = self._catalog.segments(self.topic_id, partition, 0, row.end_offset)
        if row.active is None:
            return segments, None
        with self.live.reader(row) as reader:
            last = reader.last()
            lowest = reader.lowest_ts()
        if self._active_length(row) is None:
            return self._listing(partition)
        active = replace(
            active_segment(row, end, last.end_position),
            crc=last.file_crc,
            min_ts=lowest,
            max_ts=last.run_max_ts,
            appended_at=last.appended_at,
        )
        return [*segments, active], None if closed else row.active

    def locate(self, partition: int, segment: Segment) -> SegmentLocation:
        path = self._partition_dir(partition) / f"{segment.uuid}.{segment.kind}"
        cold_path = None if segment.key is None else self._cold().location(segment.key)
        local = segment.kind != LOST and (cold_path is None or path.exists())
        return SegmentLocation(str(path) if local else cold_path, local, cold_path)

    def missing(self, partition: int, segment: Segment, start: int, end: int) -> DamagedSegment:
        path = self._partition_dir(partition) / f"{segment.uuid}.{segment.kind}"
        parts = [path, path.with_suffix(".index")] if segment.kind == "arrows" else [path]
        missing = next((part for part in parts if not part.exists()), None)
        if missing is not None:
            self._catalog.check_not_replaced()
        why = f"offsets {start} to {end - 1} are not in it" if missing is None else "the file is missing"
        location = self._cold().location(segment.key) if missing and segment.key else str(missing or path)
        return DamagedSegment(
            f"{location}: {why}; run `jjq repair` to recover the intact records",
            path=location,
            position=0,
            lost=(start, end),
        )

    # Reading

    def find_dropped(self, partition: int, offset: int) -> Segment | None:
        return find_dropped(self._catalog, self._partition_dir(partition), self.topic_id, partition, offset)

    def open_sealed(self, partition: int, segment: Segment) -> SealedReader:
        schema = self._metadata.physical(segment.schema_version)
        return open_sealed(self._partition_dir(partition), segment, schema, self._cold)

    def _open_stream(self, partition: int, uuid: str, version: int, row: PartitionRow | None = None) -> StreamReader:
        schema = self._metadata.physical(version)
        directory = self._partition_dir(partition)
        entries = None
        if row is not None and row.boot_id != self._boot_id:
            # A read-only store cannot be recovered after a reboot, so rebuild the entries in memory.
            entries = survey(directory, row, schema, bytes.fromhex(self.topic_id), partition).entries
        return StreamReader(directory, uuid, schema, self._metadata.template(version), entries)

    def scan_stream(self, part: Slice, segment: Segment, start: int, end: int, cache: StreamCache) -> Batches:
        self._check_here(part)
        row = None
        open_stream = partial(self._open_stream, part.partition, segment.uuid, segment.schema_version)
        if self._recover is None:  # a read-only store: is this the active file of another boot?
            current = self._catalog.partition(self.topic_id, part.partition)
            row = current if current.active == segment.uuid else None
        if row is None and self.live.mapped(part.partition, segment.uuid) is None:
            yield from cache(open_stream).scan(start, end)
            return
        with open_stream(row) as stream:
            yield from stream.scan(start, end)

    def _check_here(self, each: Slice) -> None:
        """Refuse to read an unsealed file from another machine, which may not see all of its pages yet."""
        there = each.planned_on.split()
        here = self.planned_on.split()
        if len(there) == 2 and all(mine != theirs for mine, theirs in zip(here, there, strict=True)):
            raise StoreError(
                f"offsets {each.start} to {each.end - 1} of partition {each.partition} of topic {self.topic!r} are in a file "
                f"that can be read safely only on {there[0]}, where the read was planned, and this is {here[0]}. Run the "
                f"executors there, or seal the file first (`jjq maintain`); serving a store to other machines needs a broker",
                path=str(self._partition_dir(each.partition)),
            )

    def preload_stream(self, partition: int, segment: Segment, cache: StreamCache) -> None:
        if self.live.mapped(partition, segment.uuid) is None:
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

    def stream_appended_at(self, part: Slice, segment: Segment) -> int | None:
        with self._open_stream(part.partition, segment.uuid, segment.schema_version) as stream:
            return stream.appended_at(part.start)

    def stream_spans(self, part: Slice, segment: Segment, since: int, until: int) -> list[tuple[int, int]]:
        if self._recover is None and not segment.appended_at:
            return [(part.start, part.end)]  # a read-only store's index may predate a reboot
        with self._open_stream(part.partition, segment.uuid, segment.schema_version) as stream:
            return stream.spans(part.start, part.end, since, until)

    def find_append(self, partition: int, producer: bytes, sequence: int, since: int) -> tuple[int, int] | None:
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
                            return entry.base, entry.min_ts
            except (FileNotFoundError, NotAMessage) as error:
                raise InconclusiveSearch from error
        return None


def active_segment(row: PartitionRow, end: int, length: int) -> Segment:
    """The active file has no catalog row, so its checksums and times are left at zero."""
    assert row.active is not None
    return Segment(row.active, "arrows", row.end_offset, end, length, 0, 0, row.active_schema, 0, 0, 0, 0)
