"""Turns the rows of a stage into staged files, and checks those that a client describes."""

import functools
import uuid
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager

import pyarrow as pa

from jjq.base.background import map_concurrently
from jjq.base.imports import hide_lazy_imports
from jjq.catalog.rows import staged_segment
from jjq.columns import compute as pc
from jjq.columns.schema import physical_schema_of
from jjq.config import TopicConfig
from jjq.errors import DamagedSegment, StagedFileMissing
from jjq.format import flatbuffers
from jjq.format.codec import NO_TS, crc32c
from jjq.format.projection import fields_to_read
from jjq.format.sealed import SealedWriter
from jjq.model import StagedFile, StagedRows, TopicRow
from jjq.storage.batch_size import BatchSize
from jjq.storage.contracts import FileOwner, SegmentSink
from jjq.storage.topic_cache import TopicMetadata
from jjq.system import files
lazy from jjq.format.check import check_sealed

__dir__ = hide_lazy_imports(globals())

_CONCURRENT_READS = 32
_CONCURRENT_ROWS = 500_000


class PartitionWriter:
    """Writes one partition's staged files.

    Full files are added to `finished_files` immediately, so that the stage can remove them after a later failure.
    """

    def __init__(
        self,
        sink: SegmentSink,
        topic: TopicRow,
        partition: int,
        owner: FileOwner,
        finished_files: list[StagedFile],
        config: TopicConfig | None = None,
    ) -> None:
        self._sink = sink
        self.topic = topic
        self.partition = partition
        self._config = config or topic.settings
        self._owner = owner
        self._finished_files = finished_files
        self.schema_version = topic.schema_version
        self._schema = physical_schema_of(topic.schema)
        self._batch_size = BatchSize(topic, self._config)
        self._buffered_batches: list[pa.RecordBatch] = []
        self._buffered_bytes = 0
        self._writer: SealedWriter | None = None

    def add(self, batch: pa.RecordBatch) -> None:
        """Buffers rows until they fill one batch of the file."""
        size = batch.nbytes
        if self._buffered_bytes + size > self._batch_size.bytes:
            self._flush()
        self._buffered_batches.append(batch)
        self._buffered_bytes += size
        if self._buffered_bytes >= self._batch_size.bytes:
            self._flush()

    def _flush(self) -> None:
        batches = self._buffered_batches
        self._buffered_batches = []
        self._buffered_bytes = 0
        for batch in self._batch_size.cut(batches):
            with self._translate_errors():
                if self._writer is None:
                    self._writer = self._sink.create(
                        self.topic.id, self.partition, self._schema, self._config.compression, self._owner
                    )
                self._writer.write(batch)
                self._writer.suspend()  # a stage may write to thousands of partitions
            if self._writer.counted_bytes >= self._config.roll_bytes:
                self._finish_file()
                self._sink.offload(self._finished_files[-1:], self._owner)

    def _translate_errors(self) -> AbstractContextManager[None]:
        return files.translate_errors("stage records in", self._sink.location(self.topic.id, self.partition))

    def _finish_file(self) -> None:
        writer = self._writer
        assert writer is not None
        with self._translate_errors():
            writer.finish()
        self._finished_files.append(
            writer.to_staged_file(self.topic.id, self.topic.name, self.partition, self.schema_version)
        )
        # Clear the writer last, so that `abandon` can remove its file if an earlier step fails.
        self._writer = None

    def finish(self) -> None:
        self._flush()
        if self._writer is not None:
            self._finish_file()

    def buffered_bytes(self) -> int | None:
        """The size of the buffered rows, or None once a file was started."""
        return self._buffered_bytes if self._writer is None else None

    def finish_in_memory(self) -> None:
        """Stages the buffered rows as a `StagedRows` value instead of a file. No file may have been started."""
        batches = self._buffered_batches
        self._buffered_batches = []
        self._buffered_bytes = 0
        if batches and len(batch := pa.concat_batches(batches)):
            data = batch.serialize().to_pybytes()
            topic = self.topic
            identity = topic.id, topic.name, self.partition, uuid.uuid4().hex
            contents = len(batch), len(data), crc32c(data), 0, self.schema_version
            self._finished_files.append(StagedRows(*identity, *contents, *_time_range(batch), data))

    def abandon(self) -> None:
        writer = self._writer
        # The stage removes the finished files.
        if writer is not None and all(file.uuid != writer.uuid for file in self._finished_files):
            self._sink.abandon(writer)
        self._writer = None
        self._buffered_batches = []


def decode_rows(rows: StagedRows, metadata: TopicMetadata) -> pa.RecordBatch:
    """Decodes staged rows. Raises StagedFileMissing unless they are intact and match their description."""
    schema = metadata.physical_schema(rows.schema_version)
    try:
        if crc32c(rows.data) == rows.crc and not flatbuffers.is_compressed(rows.data):
            batch = pa.ipc.read_record_batch(pa.py_buffer(rows.data), schema)
            batch.validate(full=True)
            description = rows.rows, (rows.min_ts, rows.max_ts), 0
            if (len(batch), _time_range(batch), batch.column(0).null_count) == description:
                return batch
    except (pa.ArrowException, flatbuffers.NotAMessage, OSError, EOFError) as error:
        raise _mismatch_error(rows) from error
    raise _mismatch_error(rows)


def read_staged(sink: SegmentSink, metadata: TopicMetadata, names: list[str], file: StagedFile) -> pa.Table:
    """Some columns of a staged file. Raises StagedFileMissing."""
    if isinstance(file, StagedRows):
        return pa.Table.from_batches([decode_rows(file, metadata).select(names)])
    schema = metadata.staged_schema(file)
    try:
        batches = sink.open_staged(file, schema).scan(0, file.rows, fields_to_read(schema, pa.schema([]), names))
        return pa.Table.from_batches([batch.select(names) for _, batch in batches])
    except FileNotFoundError as error:
        raise StagedFileMissing(f"the staged file {file.uuid} is gone; write the batch again") from error
    except DamagedSegment as error:
        raise _mismatch_error(file) from error


def read_each_staged(
    sink: SegmentSink, metadata: TopicMetadata, names: list[str], staged: Sequence[StagedFile]
) -> Iterator[pa.Table]:
    """Yields some columns of each staged file of a topic. The reads of small files overlap."""
    for file in staged:
        metadata.staged_schema(file)  # or each thread would query the schema
    max_rows = max((file.rows for file in staged), default=0)
    concurrency = min(_CONCURRENT_READS, 2 + _CONCURRENT_ROWS // max(1, max_rows))
    return map_concurrently(functools.partial(read_staged, sink, metadata, names), staged, concurrency)


def check_description(sink: SegmentSink, file: StagedFile, metadata: TopicMetadata) -> None:
    """Raises StagedFileMissing unless a staged file matches the client's description, which determines offsets."""
    if isinstance(file, StagedRows):
        decode_rows(file, metadata)
        return
    try:
        with sink.local_copy(file) as path:
            schema = metadata.staged_schema(file)
            check_sealed(path.parent, staged_segment(file, 0, NO_TS, 0), schema)
            with path.open("rb") as source:  # the checksums do not tell types of equal width apart
                if pa.ipc.open_file(source).schema != schema:
                    raise pa.ArrowInvalid("the file has a different schema")
    except FileNotFoundError:
        pass  # already committed, or gone; the commit finds out which
    except (DamagedSegment, pa.ArrowException) as error:
        raise _mismatch_error(file) from error


def _mismatch_error(file: StagedFile) -> StagedFileMissing:
    return StagedFileMissing(f"the staged file {file.uuid} does not match its description; write the batch again")


def _time_range(batch: pa.RecordBatch) -> tuple[int, int]:
    extremes = pc.min_max(batch.column(0).cast(pa.int64()))
    return extremes["min"].as_py(), extremes["max"].as_py()
