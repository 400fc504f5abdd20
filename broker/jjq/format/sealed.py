"""Sealed segments: standard Arrow IPC files with a CRC for each column and nested field of each batch.

The reader verifies all bytes before using them: the head and footer against the catalog's `meta_crc`, and each batch's
metadata and requested columns against the batch's own field.
"""

import base64
import bisect
import os
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from jjq.base.checks import counted
from jjq.columns import compute as pc
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format import flatbuffers, layout, statistics, type_index
from jjq.format.footers import TAIL, build_footer
from jjq.format.layout import FieldNumbers
from jjq.format.mapping import map_file
from jjq.format.stream import add_offset_range, first_row_since, segment_damage_error
from jjq.format.thinning import Thinning
from jjq.model import Segment, StagedFile
from jjq.system import files

MAGIC = b"ARROW1\0\0"
BATCH_SUMMARIES = b"jjq-batches"  # a footer key, so that planning need not fetch the head of every batch
_SUMMARY = struct.Struct("<Iqqq")  # rows, first row, lowest and highest timestamp
BATCH_BYTES = 1 << 20  # the size of batches returned to readers
SEALED_BATCH_BYTES = 4 << 20  # the size of stored batches; larger, to amortise the cost per batch
COMPRESSED_ROWS = 4096  # in a small compressed batch; a random read decompresses all of them

# Takes a batch's number. Gives at least the rows that a scan needs of it, as batches with their first offsets.
type Decode = Callable[[int], Iterable[tuple[int, pa.RecordBatch]]]


def sealed_path(directory: Path, uuid: str) -> Path:
    return directory / f"{uuid}.arrow"


def rebatch(
    batches: Iterable[pa.RecordBatch], target_bytes: int = BATCH_BYTES, max_rows: int = 1 << 20
) -> Iterator[pa.RecordBatch]:
    """Slice and join batches to about `target_bytes`. Rows that precede an error are yielded before it is raised."""
    pending_batches: list[pa.RecordBatch] = []
    pending_bytes = pending_rows = 0
    try:
        for batch in batches:
            rows = batch.num_rows
            if not rows:
                continue
            size = batch.get_total_buffer_size()
            # The buffer size overestimates a slice. The exact size is slower, so compute it only when it matters.
            if pending_bytes + size > target_bytes:
                size = batch.nbytes
            if pending_batches and (pending_bytes + size > target_bytes or pending_rows + rows > max_rows):
                yield _join_batches(pending_batches)
                pending_batches = []
                pending_bytes = 0
                pending_rows = 0
            if size >= target_bytes or rows >= max_rows:
                slices_for_row_limit = -(-rows // max_rows)
                slice_count = max(1, round(size / target_bytes), slices_for_row_limit)
                step = -(-rows // slice_count)
                for start in range(0, rows, step):
                    yield batch.slice(start, step)
            else:
                pending_batches.append(batch)
                pending_bytes += size
                pending_rows += rows
    except Exception:
        if pending_batches:
            yield _join_batches(pending_batches)
        raise
    if pending_batches:
        yield _join_batches(pending_batches)


def _join_batches(batches: list[pa.RecordBatch]) -> pa.RecordBatch:
    return batches[0] if len(batches) == 1 else pa.concat_batches(batches)


class SealedWriter:
    """Writes a sealed file that is not yet visible. End with `finish` or `abandon`."""

    durable = True  # false for a temporary file

    def __init__(self, directory: Path, uuid: str, schema: pa.Schema, compression: str | None = None) -> None:
        self.path = sealed_path(directory, uuid)
        self.uuid = uuid
        self.schema = schema
        self._options = pa.ipc.IpcWriteOptions(compression=compression)
        self._placeholder = fmt.sealed_placeholder(len(schema))
        self._blocks: list[tuple[int, int, int]] = []
        self._bounds = statistics.BoundsCollector(schema)
        self._types = type_index.TypeCollector(schema)
        self._summaries = bytearray()
        self._layout = layout.layout_of(schema)
        self._entries: list[bytes] = []
        self.rows = 0
        self.min_ts = 1 << 62
        self.max_ts = fmt.NO_TS
        head = MAGIC + fmt.stream_head(schema)
        self._fd = files.create(self.path)
        # `crc` covers the whole file, and `meta_crc` its head and footer.
        self.crc = fmt.crc32c(head)
        self.meta_crc = fmt.crc32c(head)
        self.length = len(head)
        try:
            files.pwrite(self._fd, head, 0)
        except BaseException:
            files.close(self._fd)
            raise

    @property
    def counted_bytes(self) -> int:
        """The size that counts towards the topic's `segment_bytes`."""
        return self.length

    def write(self, batch: pa.RecordBatch) -> None:
        self._write_message(batch, self._encode(batch, self._options))

    def _encode(self, batch: pa.RecordBatch, options: pa.ipc.IpcWriteOptions) -> fmt.EncodedMessage:
        stamps = pc.min_max(batch.column(0).view(pa.int64())).as_py()
        return fmt.encode(batch, stamps["min"], stamps["max"], self._placeholder, options)

    def _write_message(self, batch: pa.RecordBatch, message: fmt.EncodedMessage) -> None:
        """Append an encoded batch to the file, and record its position, checksums and statistics for the footer."""
        fmt.fill_sealed_field(message, self.rows, self._layout.column_buffers)
        head = bytes(message.head)
        body = message.body[-1]
        files.pwrite_all(self._descriptor(), [head, body], self.length)
        # Start writeback now, so that the disk works while the caller produces the next batch.
        if self.durable and len(body) >= BATCH_BYTES:
            files.begin_writing(self._fd, self.length, len(head) + len(body))
        self.crc = fmt.crc32c(body, fmt.crc32c(head, self.crc))
        self._blocks.append((self.length, len(head), len(body)))
        self.length += len(head) + len(body)
        self._summaries += _SUMMARY.pack(batch.num_rows, self.rows, message.min_ts, message.max_ts)
        self.rows += batch.num_rows
        self.min_ts = min(self.min_ts, message.min_ts)
        self.max_ts = max(self.max_ts, message.max_ts)
        self._entries.append(self._layout.entry(head, body))
        self._bounds.add(batch)
        self._types.add(batch)

    def append(self, data: pa.Buffer, *, is_first: bool = True) -> int:
        """Write bytes after the last batch, where Arrow's readers ignore them. Returns their position."""
        for chunk in (flatbuffers.END_OF_STREAM, data) if is_first else (data,):
            files.pwrite_all(self._descriptor(), [chunk], self.length)
            self.crc = fmt.crc32c(chunk, self.crc)
            self.length += len(chunk)
        return self.length - len(data)

    def finish(self, more_metadata: dict[bytes, bytes] | None = None) -> None:
        """Write the footer. The caller syncs the file and its directory, together with its other files."""
        metadata = {**(self._bounds.metadata() or {}), BATCH_SUMMARIES: base64.b64encode(self._summaries)}
        metadata |= self._types.metadata() | (more_metadata or {})
        if self.length > layout.SMALL_FILE_BYTES:
            metadata[layout.KEY] = layout.pack(self._entries)
        footer = flatbuffers.END_OF_STREAM + build_footer(self.schema, self._blocks, metadata)
        footer += struct.pack("<i", len(footer) - len(flatbuffers.END_OF_STREAM)) + TAIL
        self.crc = fmt.crc32c(footer, self.crc)
        self.meta_crc = fmt.crc32c(footer, self.meta_crc)
        try:
            files.pwrite(self._descriptor(), footer, self.length)
            self.length += len(footer)
        finally:
            self._close()

    def suspend(self) -> None:
        """Close the descriptor until the next write."""
        self._close()

    def _descriptor(self) -> int:
        if self._fd < 0:
            self._fd = files.open_rw(self.path)
        return self._fd

    def abandon(self) -> None:
        self._close()
        files.unlink(self.path)

    def _close(self) -> None:
        fd = self._fd
        self._fd = -1  # first, so that a retry after an interrupt cannot close a reused number
        if fd >= 0:
            files.close(fd)

    def to_staged_file(self, topic_id: str, topic: str, partition: int, schema_version: int) -> StagedFile:
        return StagedFile(
            topic_id,
            topic,
            partition,
            self.uuid,
            self.rows,
            self.length,
            self.crc,
            self.meta_crc,
            schema_version,
            self.min_ts,
            self.max_ts,
        )


def unpack_summaries(text: bytes | None) -> list[fmt.SealedField]:
    """Decode the value of the footer key BATCH_SUMMARIES. The fields have no column checksums."""
    return [fmt.SealedField._make((*summary, ())) for summary in _SUMMARY.iter_unpack(base64.b64decode(text or b""))]


class _Head(NamedTuple):
    """The verified metadata of a batch."""

    field: fmt.SealedField
    data: bytes
    is_compressed: bool


class SealedReader:
    """Reads a memory-mapped sealed file. Thread-safe. Raises DamagedSegment rather than return a wrong row."""

    def __init__(self, directory: Path, segment: Segment, schema: pa.Schema) -> None:
        self.path = sealed_path(directory, segment.uuid)
        self.location = os.fspath(self.path)
        self.segment = segment
        with files.translate_read_errors(self.path):
            self._data = map_file(self.path)
        self._check_size(len(self._data))
        self._load_footer(schema)
        self._touched_batches: set[int] = set()
        self.mapped_bytes = 0  # bytes read so far, an upper bound on resident memory

    def _read_range(self, position: int, length: int) -> pa.Buffer:
        return self._data.slice(position, length)

    def _fetch(self, number: int, columns: FieldNumbers | None) -> Callable[[int, int], pa.Buffer]:
        """Return a function that reads a position and a length within the `byte_ranges` of some columns of a batch."""
        if number not in self._touched_batches:
            self._touched_batches.add(number)
            self.mapped_bytes += sum(self._blocks[number][1:])
        return self._read_range

    def _check_size(self, size: int) -> None:
        if size != self.segment.length:
            raise self.damage_error(f"{counted(size, 'byte')}, but the catalog says {self.segment.length:,}")

    def _load_footer(self, schema: pa.Schema | None) -> None:
        """Read and verify the footer, and load the batches' positions. If `schema` is None, use the file's own."""
        length_at = self.segment.length - len(TAIL) - 4
        if length_at < len(MAGIC):
            raise self.damage_error("too short for an Arrow file")
        footer_length = struct.unpack("<i", self._read_range(length_at, 4))[0]
        tail_at = length_at - footer_length - len(flatbuffers.END_OF_STREAM)
        if footer_length <= 0 or tail_at < len(MAGIC):
            raise self.damage_error("the footer's length is damaged")
        tail = bytes(self._read_range(tail_at, self.segment.length - tail_at))
        try:
            head = self._file_head(schema, tail)
            if fmt.crc32c(tail, fmt.crc32c(head)) != self.segment.meta_crc:
                raise self.damage_error("head and footer do not match their checksum")
            self._footer = tail[len(flatbuffers.END_OF_STREAM) :][:footer_length]
            self._blocks = flatbuffers.read_blocks(self._footer)
        except flatbuffers.NotAMessage as error:
            raise self.damage_error(str(error)) from error
        self.schema = pa.ipc.open_file(head + tail).schema if schema is None else schema
        self._heads: list[_Head | None] = [None] * len(self._blocks)

    def _file_head(self, schema: pa.Schema | None, tail: bytes) -> bytes:
        """The bytes before the first batch."""
        return bytes(self._data[: len(MAGIC) + len(fmt.stream_head(schema))])

    def footer_metadata(self) -> dict[bytes, bytes]:
        return flatbuffers.footer_metadata(self._footer)

    @cached_property
    def thinning(self) -> Thinning | None:
        return Thinning.from_footer(self._footer)

    def read_appended(self, position: int, length: int) -> pa.Buffer:
        """Bytes from `SealedWriter.append`, which the caller verifies."""
        self.check_length()
        return self._read_range(position, length)

    def field(self, number: int) -> fmt.SealedField:
        return self._head(number).field

    def _head(self, number: int) -> _Head:
        head = self._try_head(number)
        if isinstance(head, flatbuffers.NotAMessage):
            raise self.damage_error(str(head), number) from head
        return head

    def _try_head(self, number: int) -> _Head | flatbuffers.NotAMessage:
        """Read, verify and cache a batch's metadata. If it is damaged, return the error instead of raising it."""
        head = self._heads[number]
        if head is None:
            self.check_length()
            head_bytes = self._head_bytes(number)
            try:
                field = fmt.read_sealed_field(head_bytes, len(self.schema))
                head = self._heads[number] = _Head(field, head_bytes, flatbuffers.is_compressed(head_bytes))
            except flatbuffers.NotAMessage as error:
                return error
        return head

    def _head_bytes(self, number: int) -> bytes:
        return bytes(self._read_range(*self._blocks[number][:2]))

    def _first_row(self, number: int) -> int:
        """A batch's first row or, if its head is damaged, the end of the previous intact batch."""
        for index in range(number, -1, -1):
            head = self._try_head(index)
            if isinstance(head, _Head):
                return head.field.first_row + (head.field.rows if index < number else 0)
        return 0

    def _end_row(self, number: int) -> int:
        """A batch's end row or, if its head is damaged, the start of the next intact batch."""
        for index in range(number, len(self._blocks)):
            head = self._try_head(index)
            if isinstance(head, _Head):
                return head.field.first_row + (head.field.rows if index == number else 0)
        return self.segment.rows

    def __len__(self) -> int:
        return len(self._blocks)

    def _block_of(self, row: int) -> int:
        """The number of the batch that holds a row, or of a damaged batch that may hold it."""
        if len(self._first_rows) == len(self):  # saves a random read from touching the heads of other batches
            return bisect.bisect_right(self._first_rows, row, lo=1) - 1
        return bisect.bisect_right(range(len(self)), row, lo=1, key=self._first_row) - 1

    @cached_property
    def _first_rows(self) -> list[int]:
        """The first row of each batch according to the footer, or nothing in an older file."""
        return [summary.first_row for summary in unpack_summaries(self.footer_metadata().get(BATCH_SUMMARIES))]

    def batches_in(self, start: int, end: int) -> range:
        """The numbers of the batches that cover the offsets `[start, end)`."""
        if start >= end or not self._blocks:
            return range(0)
        return range(self._block_of(start - self.segment.base), self._block_of(end - 1 - self.segment.base) + 1)

    def offsets_of(self, number: int) -> tuple[int, int]:
        field = self.field(number)
        return self.segment.base + field.first_row, self.segment.base + field.first_row + field.rows

    def scan(
        self,
        start: int,
        end: int,
        columns: FieldNumbers | None = None,
        decode: Decode | None = None,
        *,
        table_end: int = 0,
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield batches that cover the offsets `[start, end)` and may exceed them, with their first offsets.

        Only `columns` are verified and decoded. If `decode` is given, it is called with each batch's number to supply
        the rows, in place of `self.batch`. See `Thinning.check_read` for `table_end`.
        """
        if self.thinning is not None:
            self.thinning.check_read(self.location, self.segment, columns, table_end)
        for number in self.batches_in(start, end):
            self._before_batch(number, end, columns)
            first_offset = self.offsets_of(number)[0]
            decoded_batches = decode(number) if decode else [(first_offset, self.batch(number, columns))]
            for offset, rows in decoded_batches:
                self._after_batch(number, min(end, offset + len(rows)), columns)
                yield offset, rows

    def _before_batch(self, number: int, end: int, columns: FieldNumbers | None) -> None:
        """Called when a scan up to the offset `end` is about to read a batch."""
        self.check_length()

    def _after_batch(self, number: int, offset: int, columns: FieldNumbers | None) -> None:
        """Called when a scan has read a batch up to an offset."""

    def check_length(self) -> None:
        """Raise DamagedSegment if the file was truncated, since touching the lost pages would kill the process."""
        try:
            length = os.stat(self.location).st_size
        except FileNotFoundError:  # the mapping outlives the file's removal
            return
        except OSError as error:
            raise files.to_store_error(error, "read", self.path) from error
        if length < len(self._data):
            self._check_size(length)

    def is_compressed(self, number: int) -> bool:
        return self._head(number).is_compressed

    def byte_ranges(self, number: int, columns: FieldNumbers | None) -> list[layout.ByteRange]:
        """The positions to fetch for some columns of a batch. If the footer has no layout, that is all of the batch."""
        position, head_length, body_length = self._blocks[number]
        if columns is None or not self._entries:
            return [(position, position + head_length + body_length)]
        ranges = self._layout.ranges(self._entries[number], body_length)
        return [(position + head_length + ranges[i][0], position + head_length + ranges[i][1]) for i in columns]

    def matches_footer(self, number: int) -> bool:
        """Whether the footer's layout matches the batch. True if the footer has no layout."""
        position, head_length, body_length = self._blocks[number]
        body = self._read_range(position + head_length, body_length)
        return not self._entries or self._entries[number] == self._layout.entry(self._head(number).data, body)

    def batch(self, number: int, columns: FieldNumbers | None) -> pa.RecordBatch:
        """Verify and decode some columns of a batch, or all if `columns` is None."""
        read = self._fetch(number, columns)
        field, head, is_compressed = self._head(number)
        position, head_length, body_length = self._blocks[number]
        try:
            data = self._read_verified(
                number, columns, lambda start, end: read(position + head_length + start, end - start)
            )
            if columns is not None and (is_compressed or not self._can_select(columns)):
                batch = self._layout.decode(head, columns, data)
            else:
                message = read(position, head_length + body_length)
                if bytes(message[:head_length]) != head:  # damaged since the first read
                    raise flatbuffers.NotAMessage("the batch's metadata does not match its checksum")
                batch = pa.ipc.read_record_batch(message, self.schema)
                if columns is not None:
                    batch = batch.select(sorted({self._layout.column_of[i] for i in columns}))
            # pyarrow before 21 could write invalid offsets, which checksums cannot reveal. See `shifted_arrays`.
            batch.validate()
        except (flatbuffers.NotAMessage, pa.ArrowInvalid, OSError) as error:
            raise self.damage_error(str(error), number) from error
        if batch.num_rows != field.rows:
            raise self.damage_error(
                f"{counted(batch.num_rows, 'row')}, but the batch metadata says {field.rows:,}", number
            )
        return batch

    def _can_select(self, columns: FieldNumbers) -> bool:
        """Whether uncompressed columns can be taken from the mapping without a copy, and without touching other bytes."""
        top_columns = {self._layout.column_of[i] for i in columns}
        return sum(map(top_columns.__contains__, self._layout.column_of)) == len(columns)

    def _read_verified(
        self, number: int, columns: FieldNumbers | None, read: Callable[[int, int], pa.Buffer]
    ) -> list[pa.Buffer]:
        """Verify the checksums of some columns of batch `number`, and return their bytes. Raises NotAMessage.

        `read(start, end)` returns a range of the batch's body. If `columns` is None, all columns are verified and the
        result is empty.
        """
        field, head, _ = self._head(number)
        body_length = self._blocks[number][2]
        field_layout = self._layout
        ranges = field_layout.ranges(head, body_length)
        if columns is not None and field_layout.has_structs and self._entries:
            crcs = field_layout.crcs(self._entries[number])
            checks = [(field_layout.column_of[i], ranges[i], crcs[i]) for i in columns]
        else:
            column_ranges = (
                fmt.column_ranges(head, body_length, self._first_buffers) if field_layout.has_structs else ranges
            )
            top_columns = range(len(column_ranges)) if columns is None else {field_layout.column_of[i] for i in columns}
            checks = [(i, column_ranges[i], field.column_crcs[i]) for i in top_columns]
        for column, byte_range, crc in checks:
            if fmt.crc32c(read(*byte_range)) != crc:
                raise flatbuffers.NotAMessage(f"column {self.schema.field(column).name!r} does not match its checksum")
        return [read(*ranges[i]) for i in columns or ()]

    def seek_time(self, ts: int) -> int | None:
        """The first offset of the file whose timestamp is at least `ts` microseconds, None if there is none."""
        for number in range(len(self._blocks)):
            field = self.field(number)
            if field.max_ts >= ts:
                self.check_length()
                batch = self.batch(number, (0,))
                row = first_row_since(batch, ts)
                if row is not None:
                    return self.segment.base + field.first_row + row
        return None

    def ranges_within(self, start: int, end: int, since: int, until: int) -> list[tuple[int, int]]:
        """The ranges of `[start, end)` whose batches may have a timestamp in `[since, until)` microseconds."""

        def may_match(number: int) -> bool:
            field = self.field(number)
            return field.max_ts >= since and field.min_ts < until

        return self._matching_ranges(start, end, may_match)

    def ranges_where(self, start: int, end: int, tests: Sequence[statistics.ColumnTest]) -> list[tuple[int, int]]:
        """The ranges of `[start, end)` whose batches may have a row that passes all tests."""
        bounds_by_column = {name: self.batch_bounds(name) for name in {test.column for test in tests}}

        def may_match(number: int) -> bool:
            return all(
                (bounds := bounds_by_column[test.column][number]) is None or test.may_match(bounds) for test in tests
            )

        return self._matching_ranges(start, end, may_match)

    def ranges_of_types(self, start: int, end: int, matches: type_index.Matcher) -> list[tuple[int, int]]:
        """The ranges of `[start, end)` whose batches may have a matching event type."""
        batch_matches = type_index.matching_batches(self.footer_metadata(), len(self), matches)
        return self._matching_ranges(start, end, batch_matches.__getitem__) if any(batch_matches) else []

    def _matching_ranges(self, start: int, end: int, may_match: Callable[[int], bool]) -> list[tuple[int, int]]:
        """Return the offset ranges within `[start, end)` of the batches whose number passes `may_match`."""
        base_offset = self.segment.base
        ranges: list[tuple[int, int]] = []
        batch_numbers = (
            range(self._block_of(start - base_offset), len(self._blocks)) if start < end and self._blocks else ()
        )
        for number in batch_numbers:
            field = self.field(number)
            batch_start = base_offset + field.first_row
            if batch_start >= end:
                break
            if may_match(number):
                add_offset_range(ranges, max(start, batch_start), min(end, batch_start + field.rows))
        return ranges

    def column_bounds(self, name: str) -> statistics.Bounds | None:
        """A column's statistics for the entire file, or None if unknown."""
        rows = self.segment.rows
        if (
            field := self._layout.fields_by_name.get(name)
        ) is None:  # the file is older than the column, which reads as null
            return statistics.Bounds(None, None, rows, rows)
        return statistics.bounds_of_all(self._statistics, field, rows)

    def statistics_in(
        self, start: int, end: int, names: Sequence[str], *, batches: bool
    ) -> Iterator[tuple[int, int, tuple[statistics.Bounds | None, ...]]]:
        """Yield (start, end, column statistics) within `[start, end)`, per batch or for the entire file."""
        if not batches:
            yield start, end, tuple(self.column_bounds(name) for name in names)
            return
        bounds_by_batch = zip(*(self.batch_bounds(name) for name in names), strict=True) if names else ()
        for number, bounds in enumerate(bounds_by_batch):
            field = self.field(number)
            batch_start = self.segment.base + field.first_row
            batch_end = self.segment.base + field.first_row + field.rows
            if batch_start < end and batch_end > start:
                yield max(start, batch_start), min(end, batch_end), bounds

    def batch_bounds(self, name: str) -> list[statistics.Bounds | None]:
        """A column's statistics per batch, with None for unknown."""
        rows = [self.field(number).rows for number in range(len(self))]
        if name == "_timestamp":
            heads = map(self.field, range(len(self)))
            return [statistics.of_record_times(field.min_ts, field.max_ts, field.rows) for field in heads]
        # A column that was added after the file was written reads as null.
        if (stored_field := self._layout.fields_by_name.get(name)) is None:
            return [statistics.Bounds(None, None, count, count) for count in rows]
        return statistics.bounds_of(self._statistics, stored_field, rows)

    @cached_property
    def _layout(self) -> layout.FieldLayout:
        return layout.layout_of(self.schema)

    @cached_property
    def _entries(self) -> list[bytes]:
        text = self.footer_metadata().get(layout.KEY)
        return self._layout.unpack(text, (meta for _, meta, _ in self._blocks)) if text else []

    @cached_property
    def _first_buffers(self) -> Sequence[int]:
        return fmt.first_buffers(self.schema)

    @cached_property
    def _statistics(self) -> pa.RecordBatch | None:
        return statistics.read(self.footer_metadata(), len(self))

    def damage_error(self, reason: str, number: int | None = None) -> DamagedSegment:
        """Build the error for damage to batch `number`, or to the whole file if `number` is None."""
        position = 0
        first_row = 0
        end = self.segment.rows
        if number is not None:
            position = self._blocks[number][0]
            first_row = self._first_row(number)
            end = self._end_row(number)
        return segment_damage_error(
            self.location, position, (self.segment.base + first_row, self.segment.base + end), reason
        )


def file_crc(path: Path) -> tuple[int, int]:
    """Return the current length and CRC32C of a file."""
    data = map_file(path)
    return len(data), fmt.crc32c(data)
