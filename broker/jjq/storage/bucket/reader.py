"""Ranged reads of sealed files in object storage.

Opening a file fetches its footer, which says where each batch is and what it holds. Adjacent small batches form one
run, which is fetched with one request, or with a few for some of its columns. A scan keeps several requests in progress,
all within its own range.
"""

import bisect
import itertools
import tempfile
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import pyarrow as pa

from jjq.base.background import BackgroundCall, map_concurrently
from jjq.base.error_causes import USE_TEMPORARY
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format import flatbuffers, layout
from jjq.format.layout import FieldNumbers
from jjq.format.sealed import BATCH_SUMMARIES, MAGIC, SealedReader, unpack_summaries
from jjq.format.shifted_arrays import find_damage
from jjq.format.stream import segment_damage_error
from jjq.model import Segment, Slice
from jjq.storage.bucket.object_store import ObjectFile, ObjectStore
from jjq.storage.bucket.packs import locate_member
from jjq.storage.bucket.range_cache import CACHE
from jjq.storage.bucket.request_pool import WIDTH
from jjq.storage.disk_cache import DISK
from jjq.system import files

READ_AHEAD_BYTES = 24 << 20
_RUN_BYTES = 2 << 20
_TAIL_BYTES = 32 << 10  # enough for most footers
_SMALL_MEMBER_BYTES = 1 << 20  # a pack member is fetched at once, because its readers usually tail the log
_CACHED_BYTES = 40 << 20  # per file
_GAP_BYTES = 128 << 10  # a smaller gap between two ranges costs less to fetch than another request
_RUN_REQUESTS = 8
_REQUEST_BYTES = READ_AHEAD_BYTES // WIDTH  # each request is charged at least this many bytes
SLICES_AHEAD = 8
_FILES_AHEAD = 4  # this many files are opened in advance, whatever their size

type OpenFile = Callable[[Slice, Segment], SealedReader]
type _Run = tuple[int, FieldNumbers | None]  # a run's number, and the columns that are fetched of it


class _RunFetch:
    """The requests for ascending ranges of an object. They start at once."""

    def __init__(self, read: Callable[[int, int], pa.Buffer], ranges: Sequence[layout.ByteRange]) -> None:
        self._starts = [start for start, _ in ranges]
        self.tasks = [BackgroundCall(partial(read, start, end - start)) for start, end in ranges]
        self.bytes = sum(end - start for start, end in ranges)

    def read(self, position: int, length: int) -> pa.Buffer:
        if not length:
            return pa.py_buffer(b"")
        index = bisect.bisect_right(self._starts, position) - 1
        return self.tasks[index].result().slice(position - self._starts[index], length)


class ColdReader(SealedReader):
    """Reads the object `segment.key`, with all the checks of a local file. Needs no catalog. Thread-safe.

    Without `schema`, it is read from the object. Any method may raise ObjectStoreUnavailable or FileNotFoundError.
    """

    def __init__(
        self, objects: ObjectStore, segment: Segment, schema: pa.Schema | None = None, file: ObjectFile | None = None
    ) -> None:
        assert segment.key is not None
        self.location = objects.location(segment.key)
        self.segment = segment
        self._file = file or objects.open(segment.key)
        self._mutex = threading.Lock()
        self._fetches: OrderedDict[_Run, _RunFetch] = OrderedDict()  # least recently used first
        self._finished_run: _Run | None = None
        # The run, end and columns of the last read-ahead.
        self._last_read_ahead: tuple[int, int, FieldNumbers | None] | None = None
        self._latest_batch: tuple[int, FieldNumbers | None, pa.RecordBatch] | None = None  # an uncompressed batch
        self.is_exhausted = False  # whether the latest scan has reached the end of the file
        # A cache can limit the read-ahead of large batches. It gets this file, a batch's number and the columns.
        self.may_prefetch: Callable[[ColdReader, int, FieldNumbers | None], bool] | None = None
        self._check_size(self._file.size)
        is_small = segment.length <= (_SMALL_MEMBER_BYTES if locate_member(segment.key) else layout.SMALL_FILE_BYTES)
        self._tail_position = 0 if is_small else segment.length - _TAIL_BYTES
        self._tail = DISK.read(self._file, self._tail_position, segment.length - self._tail_position)
        self._load_footer(schema)
        self.mapped_bytes = len(self._tail)
        self._run_edges = _run_edges(self._blocks)
        self._summaries = unpack_summaries(self.footer_metadata().get(BATCH_SUMMARIES))
        if len(self._summaries) != len(self):  # older files describe a batch only in its head
            self._summaries = []
            deque(map_concurrently(self._try_head, range(len(self))), maxlen=0)

    def _file_head(self, schema: pa.Schema | None, tail: bytes) -> bytes:
        if schema is not None:
            expected_head = MAGIC + fmt.stream_head(schema)
            if fmt.crc32c(tail, fmt.crc32c(expected_head)) == self.segment.meta_crc:
                return expected_head  # saves a request
        start = bytes(self._read_range(0, min(_TAIL_BYTES, self.segment.length)))
        length = min(len(MAGIC) + 8 + flatbuffers.metadata_length(start[len(MAGIC) :]), self.segment.length)
        return start[:length] if length <= len(start) else bytes(self._read_range(0, length))

    def check_length(self) -> None:
        """Does nothing: no file is mapped, so truncation cannot crash the process."""

    def _can_select(self, columns: FieldNumbers) -> bool:
        return not self._entries and super()._can_select(columns)

    def _head_bytes(self, number: int) -> bytes:
        position, length, _ = self._blocks[number]
        if self._entries:
            return self._entries[number][:length]
        return bytes((self._fetch(number, None) if self._summaries else self._read_range)(position, length))

    def field(self, number: int) -> fmt.SealedField:
        return self._summaries[number] if self._summaries else super().field(number)

    def _first_row(self, number: int) -> int:
        return self._summaries[number].first_row if self._summaries else super()._first_row(number)

    def _end_row(self, number: int) -> int:
        return self._first_row(number) + self._summaries[number].rows if self._summaries else super()._end_row(number)

    def _read_range(self, position: int, length: int) -> pa.Buffer:
        if position >= (tail_position := self._tail_position):
            return self._tail.slice(position - tail_position, length)
        return DISK.read(self._file, position, length)

    def _run_of(self, number: int, columns: FieldNumbers | None) -> _Run:
        run = bisect.bisect_right(self._run_edges, number) - 1
        return run, None if columns is None or not self._entries or (run, None) in self._fetches else columns

    def _start_fetch(self, run: _Run) -> _RunFetch | None:
        """Starts to fetch a run of adjacent batches, or returns the run's existing fetch unless that has failed.

        Returns None if the run was already downloaded with the file's footer.
        """
        numbers = range(*self._run_edges[run[0] : run[0] + 2])
        if self._blocks[numbers[0]][0] >= self._tail_position:
            return None
        with self._mutex:
            fetch = self._fetches.get(run)
            if fetch is None or any(task.error for task in fetch.tasks):
                self._drop_locked(run)
                column_ranges = (*self.byte_ranges(number, run[1]) for number in numbers)
                ranges = layout.join_ranges(column_ranges, _GAP_BYTES, _RUN_REQUESTS)
                fetch = self._fetches[run] = _RunFetch(partial(CACHE.read, self.segment.uuid, self._file), ranges)
                self.mapped_bytes += fetch.bytes
            self._fetches.move_to_end(run)
            while self.mapped_bytes > _CACHED_BYTES and len(self._fetches) > 2:
                self._drop_locked(next(iter(self._fetches)))
        return fetch

    def _fetch(self, number: int, columns: FieldNumbers | None) -> Callable[[int, int], pa.Buffer]:
        if (fetch := self._start_fetch(self._run_of(number, columns))) is None:
            return self._read_range
        for task in fetch.tasks:
            task.result()  # now, so that a failed request is not taken for damage
        return fetch.read

    def _drop_locked(self, run: _Run | None) -> None:
        if run is not None and (fetch := self._fetches.pop(run, None)) is not None:
            self.mapped_bytes -= fetch.bytes

    def prefetch(
        self, start: int, end: int, budget: int = READ_AHEAD_BYTES, columns: FieldNumbers | None = None
    ) -> int:
        """Starts to fetch the offsets `[start, end)`, up to about `budget` bytes. Returns the unused budget."""
        numbers = self.batches_in(start, end)
        while numbers and budget > 0:
            run = self._run_of(numbers[0], columns)
            if self._is_withheld(run, numbers[0], columns):
                budget -= self._blocks[numbers[0]][2]
            elif (fetch := self._start_fetch(run)) is not None:
                budget -= fetch.bytes if run[1] is None else max(fetch.bytes, len(fetch.tasks) * _REQUEST_BYTES)
            numbers = range(self._run_edges[run[0] + 1], numbers.stop)
        return budget

    def is_large(self, number: int) -> bool:
        """Whether a batch is compressed, and takes most of a run even so."""
        return bool(self._entries) and 2 * self._blocks[number][2] > _RUN_BYTES and self.is_compressed(number)

    def _is_withheld(self, run: _Run, number: int, columns: FieldNumbers | None) -> bool:
        if self.may_prefetch is None or run in self._fetches or not self.is_large(number):
            return False
        return not self.may_prefetch(self, number, columns)

    def release(self, number: int, columns: FieldNumbers | None) -> None:
        """Frees the fetched bytes of a batch that the caller keeps in decoded form, unless later batches need them."""
        run = self._run_of(number, columns)
        if self._entries and number + 1 == self._run_edges[run[0] + 1]:
            with self._mutex:
                self._drop_locked(run)

    def _before_batch(self, number: int, end: int, columns: FieldNumbers | None) -> None:
        run = self._run_of(number, columns)
        if self._last_read_ahead != (run[0], end, columns):
            self._last_read_ahead = run[0], end, columns
            if self._finished_run != run and self.is_large(number):
                with self._mutex:
                    self._drop_locked(self._finished_run)
            self.prefetch(self.segment.base + self._first_row(number), end, columns=columns)

    def _after_batch(self, number: int, offset: int, columns: FieldNumbers | None) -> None:
        """Frees the previous run of fetched batches once a scan, now at `offset`, has finished the current run.

        The current run stays in memory, for redeliveries and for readers that are close behind.
        """
        self.is_exhausted = offset == self.segment.end
        run = self._run_of(number, columns)
        run_has_more_rows = number + 1 < self._run_edges[run[0] + 1] or offset < self.segment.base + self._end_row(
            number
        )
        if run_has_more_rows:
            return
        with self._mutex:
            if self._finished_run is not None and self._finished_run[0] < run[0]:
                self._drop_locked(self._finished_run)
            self._finished_run = run
            # If the broker's range cache is on, a finished file must not hold memory beyond that cache's budget.
            if CACHE.budget and number + 1 == len(self):
                self._drop_locked(run)
                self._latest_batch = None

    def batch(self, number: int, columns: FieldNumbers | None) -> pa.RecordBatch:
        # Unlike mapped pages, fetched bytes cannot change, so small reads of one batch share a verification.
        cached_batch = self._latest_batch
        if cached_batch is not None and cached_batch[:2] == (number, columns):
            return cached_batch[2]
        batch = super().batch(number, columns)
        self._latest_batch = None if self.is_compressed(number) else (number, columns, batch)
        return batch

    def damage_error(self, reason: str, number: int | None = None) -> DamagedSegment:
        """Drops the cached bytes and returns the error. A retry fetches them again, in case of damage in transit."""
        CACHE.forget(self._file)
        DISK.drop(self._file.key)
        with self._mutex:
            for run in list(self._fetches):
                self._drop_locked(run)
            self._tail_position = self.segment.length
        return super().damage_error(reason, number)


def open_sealed(directory: Path, segment: Segment, schema: pa.Schema, cold: Callable[[], ObjectStore]) -> SealedReader:
    """Opens the local file if there is one, or else the object. Eviction therefore needs no coordination with readers."""
    try:
        return SealedReader(directory, segment, schema)
    except FileNotFoundError:
        if segment.key is None:
            raise
    return ColdReader(cold(), segment, schema)


def _run_edges(blocks: Sequence[tuple[int, int, int]]) -> list[int]:
    """The number of each run's first batch, followed by the number of batches."""
    edges: list[int] = []
    for number, block in enumerate(blocks):
        if not edges or sum(block) - blocks[edges[-1]][0] > _RUN_BYTES:
            edges.append(number)
    return [*edges, len(blocks)]


def read_ahead(
    slices: Sequence[Slice], open_file: OpenFile, columns_in: Callable[[SealedReader], FieldNumbers | None]
) -> Iterator[tuple[Slice, Callable[[], SealedReader]]]:
    """Yields each slice with a function that returns its open file.

    Meanwhile, the next few archived files are opened in the background, and the columns that `columns_in` chooses are
    prefetched.
    """
    groups = [list(group) for _, group in itertools.groupby(slices, lambda log_slice: log_slice.segment)]
    sizes = [sum(log_slice.bytes for log_slice in group) for group in groups]

    def open_slice(log_slice: Slice) -> SealedReader:
        if log_slice.segment is None:
            raise FileNotFoundError("the plan names no file")
        return open_file(log_slice, log_slice.segment)

    def prefetch(get_file: Callable[[], SealedReader], next_slices: Sequence[Slice], budget: int) -> SealedReader:
        if isinstance(file := get_file(), ColdReader) and (columns := columns_in(file)) != ():
            for log_slice in next_slices:
                budget = file.prefetch(log_slice.start, log_slice.end, budget, columns)
        return file

    open_tasks: dict[int, BackgroundCall[SealedReader]] = {}
    fetch_tasks: dict[int, BackgroundCall[SealedReader]] = {}
    for index, group in enumerate(groups):
        for number in range(index, min(index + 1 + SLICES_AHEAD, len(groups))):
            if len(slices) > 1 and groups[number][0].cold_url and number not in fetch_tasks:
                is_near = sum(sizes[index + 1 : number]) < READ_AHEAD_BYTES
                if number not in open_tasks and (is_near or number < index + _FILES_AHEAD):
                    open_tasks[number] = BackgroundCall(partial(open_slice, groups[number][0]))
                if is_near:
                    call = partial(
                        prefetch, open_tasks.pop(number).result, groups[number][:WIDTH], READ_AHEAD_BYTES // 2
                    )
                    fetch_tasks[number] = BackgroundCall(call)
        task = fetch_tasks.pop(index, None)
        for position, log_slice in enumerate(group):
            if task is None:
                yield log_slice, partial(open_slice, log_slice)
            else:
                yield log_slice, partial(prefetch, task.result, group[position : position + WIDTH], READ_AHEAD_BYTES)


def check_object(objects: ObjectStore, segment: Segment, on_bytes: Callable[[int], object] = int) -> None:
    """Compares every byte of a segment's object with the catalog. Raises DamagedSegment or FileNotFoundError."""
    key = str(segment.key)
    file = objects.open(key)
    crc = 0
    reason: str | None = "the object does not match the checksum in the catalog"
    # Only intact bytes are safe to decode, so they are kept until the checksum is known.
    with files.translate_read_errors("TMPDIR"), tempfile.SpooledTemporaryFile(8 << 20) as copy:
        for chunk in file.chunks():
            crc = fmt.crc32c(chunk, crc)
            on_bytes(len(chunk))
            with files.translate_errors(USE_TEMPORARY, "TMPDIR"):
                copy.write(chunk)
                copy.flush()
        if (file.size, crc) == (segment.length, segment.crc):
            reader = pa.ipc.open_file(pa.PythonFile(copy, "r"), options=pa.ipc.IpcReadOptions(use_threads=False))
            batches = map(reader.get_batch, range(reader.num_record_batches))
            reason = next(filter(None, map(find_damage, batches)), None)
    if reason:
        raise segment_damage_error(objects.location(key), 0, (segment.base, segment.end), reason)


def estimate_timestamp(segment: Segment, offset: int) -> int:
    """Estimates a record's time by assuming even spacing, so that monitoring needs no request to object storage."""
    return segment.min_ts + (segment.max_ts - segment.min_ts) * (offset - segment.base) // max(1, segment.rows - 1)


def estimate_offset(segment: Segment, ts: int) -> int:
    """The inverse of `estimate_timestamp`."""
    rows = segment.rows * max(0, ts - segment.min_ts) // max(1, segment.max_ts - segment.min_ts)
    return min(segment.end, segment.base + rows)
