"""Rewrites segments as sealed files, for compaction and repair."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.base.checks import MAX_INT
from jjq.errors import DamagedSegment
from jjq.format.sealed import SealedWriter
from jjq.format.thinning import Thinning
from jjq.model import Segment
from jjq.storage.batch_size import BatchSize
from jjq.storage.contracts import SegmentSink
from jjq.storage.topic_cache import TopicMetadata
from jjq.storage.upkeep import Batches, PartitionSegments, Rewrite
from jjq.system import files

Scan = Callable[[Segment], Batches]


class SegmentWriter:
    """Writes sealed files that replace other segments. They are invisible until a catalog transaction adds them.

    The rewrite starts at `first_segment`. `prefix_max_ts` is the maximum timestamp before it. With
    `one_output`, the file has no size limit. With `thinning`, that holds too, and the file is compressed and marked.
    """

    def __init__(
        self,
        sink: SegmentSink,
        metadata: TopicMetadata,
        partition: PartitionSegments,
        first_segment: Segment,
        prefix_max_ts: int,
        level: int,
        *,
        one_output: bool = False,
        thinning: Thinning | None = None,
    ) -> None:
        config = partition.topic.settings
        self._sink = sink
        self._locate = partition.location
        self._topic_id = partition.topic.id
        self._partition = partition.partition
        self._schema = metadata.physical_schema(first_segment.schema_version)
        self._version = first_segment.schema_version
        self._compression = config.compression if thinning is None else "zstd"
        self._footer_metadata = None if thinning is None else thinning.to_metadata()
        self._max_bytes = MAX_INT if one_output or thinning is not None else config.roll_bytes
        self._batch_size = BatchSize(partition.topic, config)
        self._next_offset = first_segment.base
        self._prefix_max_ts = prefix_max_ts
        self._level = level
        self._writer: SealedWriter | None = None
        self._created_ids: list[str] = []
        self._inputs: list[Segment] = []
        self._pending_bytes = 0  # bytes read but not yet written
        self.segments: list[Segment] = []
        self.counted_bytes = 0  # of the finished outputs

    def write(self, inputs: Iterable[Segment], scan: Scan, *, persist: bool = True) -> list[Segment]:
        """Rewrites inputs in order and returns those that it consumed. With `persist`, the outputs are then durable.

        All sealed inputs are consumed. Stream files are consumed until the output reaches about half the segment
        size. After an error, call `discard`.
        """
        with files.translate_errors("rewrite segments in", self._sink.location(self._topic_id, self._partition)):
            for batch in self._batch_size.cut(self._read(inputs, scan)):
                self._add(batch)
            self._finish_file()
            self.segments = [replace(output, appended_at=self._appended_at(output)) for output in self.segments]
        if persist:
            self.persist([self])
        return self._inputs

    @staticmethod
    def persist(writers: Sequence[SegmentWriter]) -> None:
        """Makes the outputs of several writers of one store durable together."""
        sink = writers[0]._sink
        rewrites = [writer.rewrite for writer in writers]
        with files.translate_errors("rewrite segments in", sink.location(rewrites[0].topic_id, rewrites[0].partition)):
            for writer, segments in zip(writers, sink.persist_rewrites(rewrites), strict=True):
                writer.segments = segments

    @property
    def rewrite(self) -> Rewrite:
        return Rewrite(self._topic_id, self._partition, self._inputs, self.segments)

    def _read(self, inputs: Iterable[Segment], scan: Scan) -> Iterator[pa.RecordBatch]:
        """Yields the inputs' batches, checks that no offset is missing, and adds consumed segments to `_inputs`."""
        for segment in inputs:
            next_offset = segment.base
            for base_offset, batch in scan(segment):
                if base_offset != next_offset:
                    raise _missing_offset_error(self._locate(segment), segment, next_offset)
                next_offset += batch.num_rows
                self._pending_bytes += batch.nbytes
                yield batch
            if next_offset != segment.end:
                raise _missing_offset_error(self._locate(segment), segment, next_offset)
            self._inputs.append(segment)
            # Stop early only after a stream file ("arrows"). Sealed inputs were chosen to fit together, and merging
            # only some of them would leave small files for every later run.
            output_bytes = (self._writer.counted_bytes if self._writer else 0) + self._pending_bytes
            if segment.kind == "arrows" and output_bytes >= self._max_bytes // 2:
                return

    def _add(self, batch: pa.RecordBatch) -> None:
        if self._writer is None:
            self._writer = self._sink.create_rewrite(self._topic_id, self._partition, self._schema, self._compression)
            self._created_ids.append(self._writer.uuid)
        self._writer.write(batch)
        self._pending_bytes -= min(self._pending_bytes, batch.nbytes)
        if self._writer.counted_bytes >= self._max_bytes:
            self._finish_file()

    def _finish_file(self) -> None:
        writer = self._writer
        if writer is None:
            return
        writer.finish(self._footer_metadata)
        self._writer = None  # cleared only on success, so that `discard` can close it
        self._prefix_max_ts = max(self._prefix_max_ts, writer.max_ts)
        self.segments.append(
            Segment(
                writer.uuid,
                "arrow",
                self._next_offset,
                self._next_offset + writer.rows,
                writer.length,
                writer.crc,
                writer.meta_crc,
                self._version,
                writer.min_ts,
                writer.max_ts,
                self._prefix_max_ts,
                0,
                self._level,
            )
        )
        self._next_offset += writer.rows
        self.counted_bytes += writer.counted_bytes

    def _appended_at(self, segment: Segment) -> int:
        return max(source.appended_at for source in self._inputs if source.base < segment.end)

    def discard(self) -> None:
        """Removes the outputs."""
        if self._writer is not None:
            self._writer.abandon()
            self._writer = None
        self.segments = []
        self._sink.discard_rewrite(self._topic_id, self._partition, self._created_ids)


def _missing_offset_error(path: str, segment: Segment, offset: int) -> DamagedSegment:
    return DamagedSegment(
        f"{path}: offset {offset} is missing from the range {segment.base} to {segment.end - 1}; run `jjq repair`",
        path=path,
        position=0,
        lost=(offset, segment.end),
    )
