"""Reads and checks the segment files of a partition for maintenance, verification and repair."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from pathlib import Path

from jjq.base import filesystem
from jjq.catalog.rows import PartitionRow
from jjq.directory import layout
from jjq.directory.log.check import check_active, check_segment
from jjq.directory.log.recovery import unindexed_write
from jjq.format.sealed import SealedReader, file_crc
from jjq.format.stream import StreamReader, is_torn, last_entry, refuse_shifted, segment_damage_error
from jjq.model import Segment, TopicRow
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.bucket.reader import check_object, open_sealed
from jjq.storage.contracts import SegmentSink
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.topic_cache import TopicMetadata
from jjq.storage.upkeep import ActiveEnd, Batches
from jjq.system import files


class PartitionFiles:
    """Implements `PartitionSegments`, with further operations for repair."""

    def __init__(
        self,
        directory: Path,
        topic: TopicRow,
        partition: int,
        metadata: TopicMetadata,
        boot_id: str,
        cold: Callable[[], ObjectStore],
        sink: SegmentSink,
    ) -> None:
        self.directory = directory
        self.topic = topic
        self.partition = partition
        self.metadata = metadata
        self._boot_id = boot_id
        self._cold = functools.cache(cold)
        self._sink = sink

    def writer(self, first_segment: Segment, prefix_max_ts: int, level: int) -> SegmentWriter:
        return SegmentWriter(self._sink, self.metadata, self, first_segment, prefix_max_ts, level)

    def location(self, segment: Segment) -> str:
        """Names a segment's file for messages."""
        if self.is_evicted(segment):
            return self._cold().location(str(segment.key))
        return str(self.path(segment))

    def path(self, segment: Segment) -> Path:
        return self.directory / layout.data_name(segment)

    def is_evicted(self, segment: Segment) -> bool:
        return segment.key is not None and not filesystem.exists(self.path(segment))

    def active_location(self, row: PartitionRow) -> str:
        return str(self.directory / f"{row.active}{layout.STREAM}")

    def scan(self, segment: Segment) -> Batches:
        schema = self.metadata.physical_schema(segment.schema_version)
        if segment.kind == "arrow":
            sealed_reader = open_sealed(self.directory, segment, schema, self._cold)
            yield from refuse_shifted(sealed_reader.scan(segment.base, segment.end), self.location(segment))
        else:
            template = self.metadata.template(segment.schema_version)
            with StreamReader(self.directory, segment.uuid, schema, template, thorough=True) as reader:
                yield from refuse_shifted(reader.scan(segment.base, segment.end), reader.path)

    def opener(self, segment: Segment) -> Callable[[], SealedReader] | None:
        if segment.key is None:
            return None
        objects = self._cold()
        schema = self.metadata.physical_schema(segment.schema_version)
        return functools.partial(open_sealed, self.directory, segment, schema, lambda: objects)

    def check_exists(self, segment: Segment) -> None:
        if segment.key is None:
            self.path(segment).stat()
        else:
            self._cold().open(segment.key)

    def check(self, segment: Segment, on_bytes: Callable[[int], None]) -> None:
        """Reads every copy of a closed segment in full and compares it with its catalog row."""
        if segment.key is None:
            self.check_local(segment, on_bytes)
            return
        with contextlib.suppress(FileNotFoundError):  # evicted
            self.check_local(segment, lambda _: None)
        self.check_archived(segment, on_bytes)

    def check_local(self, segment: Segment, on_bytes: Callable[[int], None]) -> None:
        if segment.schema_version > 0:
            check_segment(self.directory, self.topic.id, self.partition, segment, self.metadata, on_bytes)
        elif file_crc(self.path(segment)) != (segment.length, segment.crc):  # a snapshot
            raise segment_damage_error(
                self.path(segment), 0, (0, 0), "the file does not match the checksum in the catalog"
            )

    def check_archived(self, segment: Segment, on_bytes: Callable[[int], None]) -> None:
        check_object(self._cold(), segment, on_bytes)

    def download(self, segment: Segment) -> None:
        """Copies an evicted segment's object, if it exists, back to the partition without checking it."""
        with contextlib.suppress(FileNotFoundError):
            files.write_small(self.path(segment), self._cold().get(str(segment.key)))

    def check_active(self, row: PartitionRow, on_bytes: Callable[[int], None]) -> ActiveEnd:
        return check_active(self.directory, self.topic.id, row, self.metadata, self._boot_id, on_bytes)

    def active_warnings(self, row: PartitionRow, end: ActiveEnd) -> Iterator[str]:
        """Describes the irregularities of an active file that passed its check."""
        path = Path(self.active_location(row))
        with contextlib.suppress(FileNotFoundError):
            if end.unrecovered:
                yield f"{path} was not closed before the last shutdown; it recovers at first use"
            elif not end.closed and is_torn(path, end.position):
                unindexed_warning = unindexed_write(path, end.position)
                entry = last_entry(path.with_suffix(layout.INDEX))
                has_grown = entry is None or entry.end_position > end.position
                if unindexed_warning is not None and not has_grown:
                    yield unindexed_warning
                else:
                    yield f"{path} has trailing bytes from a write that is in progress or was interrupted"
