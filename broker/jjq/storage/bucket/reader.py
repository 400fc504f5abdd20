"""Ranged reads of sealed files in object storage.

Opening a file fetches its footer, which says where each batch is and what it holds. Adjacent small batches form one
run, and a run is fetched with one request. A scan keeps several requests in progress, all within its own range.
"""

from __future__ import annotations

import bisect
import tempfile
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

import pyarrow as pa

from jjq.base.background import Task, overlapped
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format import flatbuffers
from jjq.format.sealed import BATCH_SUMMARIES, MAGIC, SealedReader, unpack_summaries
from jjq.format.shifted_arrays import find_damage
from jjq.format.stream import damaged
from jjq.model import Segment, Slice
from jjq.storage.bucket.object_store import ObjectFile, ObjectStore
from jjq.storage.bucket.packs import part_of
from jjq.storage.bucket.range_cache import CACHE
from jjq.system import files

READ_AHEAD_BYTES = 24 << 20
_RUN_BYTES = 2 << 20
_TAIL_BYTES = 32 << 10  # enough for most footers
_SMALL_FILE_BYTES = 256 << 10  # fetched at once
_SMALL_PART_BYTES = 1 << 20  # the same for a part of a pack, whose readers usually follow the end of the log
_CACHED_BYTES = 40 << 20  # per file
SLICES_AHEAD = 8


class ColdReader(SealedReader):
    """Reads the object `segment.key`, with all the checks of a local file. Needs no catalog. Thread-safe.

    Without `schema`, it is read from the object. Any method may raise ObjectStoreUnavailable or FileNotFoundError.
    """

    def __init__(
        self, objects: ObjectStore, segment: Segment, schema: pa.Schema | None = None, file: ObjectFile | None = None
    ) -> None:
        assert segment.key is not None
        self.location, self.segment = objects.location(segment.key), segment
        self._file = file or objects.open(segment.key)
        self._mutex = threading.Lock()
        self._fetches: OrderedDict[int, Task[pa.Buffer]] = OrderedDict()  # by run, least recently used first
        self._finished: int | None = None
        self._latest: tuple[int, Sequence[int] | None, pa.RecordBatch] | None = None
        self._check_size(self._file.size)
        is_small = segment.length <= (_SMALL_PART_BYTES if part_of(segment.key) else _SMALL_FILE_BYTES)
        self._tail_at = 0 if is_small else segment.length - _TAIL_BYTES
        self._tail = self._file.read(self._tail_at, segment.length - self._tail_at)
        self._load_footer(schema)
        self.mapped = len(self._tail)
        self._edges = _run_edges(self._blocks)
        self._summaries = unpack_summaries(self.footer_metadata().get(BATCH_SUMMARIES))
        if len(self._summaries) != len(self):  # older files describe a batch only in its head
            deque(overlapped(self._try_head, range(len(self))), maxlen=0)
            self._summaries = []

    def _file_head(self, schema: pa.Schema | None, tail: bytes) -> bytes:
        if schema is not None:
            expected = MAGIC + fmt.stream_head(schema)
            if fmt.crc32c(tail, fmt.crc32c(expected)) == self.segment.meta_crc:
                return expected  # saves a request
        start = bytes(self._range(0, min(_TAIL_BYTES, self.segment.length)))
        length = min(len(MAGIC) + 8 + flatbuffers.metadata_length(start[len(MAGIC) :]), self.segment.length)
        return start[:length] if length <= len(start) else bytes(self._range(0, length))

    def _check_length(self) -> None:
        """Nothing is mapped, so truncation cannot crash the process."""

    def is_compressed(self, number: int) -> bool:
        self._touch(number)
        return super().is_compressed(number)

    def field(self, number: int) -> fmt.SealedField:
        return self._summaries[number] if self._summaries else super().field(number)

    def _first_row(self, number: int) -> int:
        return self._summaries[number].first_row if self._summaries else super()._first_row(number)

    def _end_row(self, number: int) -> int:
        return self._first_row(number) + self._summaries[number].rows if self._summaries else super()._end_row(number)

    def _range(self, position: int, length: int) -> pa.Buffer:
        if position >= (tail_at := self._tail_at):
            return self._tail.slice(position - tail_at, length)
        if self._fetches and (fetch := self._fetches.get(run := self._run_at(position))):
            return fetch.result().slice(position - self._edges[run], length)
        return self._file.read(position, length)

    def _run_at(self, position: int) -> int:
        return bisect.bisect_right(self._edges, position) - 1

    def _touch(self, number: int) -> None:
        """Starts to fetch a batch's run, unless it is cached or on its way."""
        run = self._run_at(self._blocks[number][0])
        start, end = self._edges[run : run + 2]
        if start >= self._tail_at:
            return
        with self._mutex:
            if run not in self._fetches or self._fetches[run].error is not None:
                self._drop_locked(run)
                self._fetches[run] = Task(partial(CACHE.read, self.segment.uuid, self._file, start, end - start))
                self.mapped += end - start
            self._fetches.move_to_end(run)
            while self.mapped > _CACHED_BYTES and len(self._fetches) > 2:
                self._drop_locked(next(iter(self._fetches)))

    def _drop_locked(self, run: int | None) -> None:
        if run is not None and self._fetches.pop(run, None) is not None:
            self.mapped -= self._edges[run + 1] - self._edges[run]

    def prefetch(self, start: int, end: int, budget: int = READ_AHEAD_BYTES) -> int:
        """Starts to fetch the offsets `[start, end)`, up to about `budget` bytes. Returns the unused budget."""
        base = self.segment.base
        for number in range(self._block_of(start - base), len(self)):
            if budget <= 0 or base + self._first_row(number) >= end:
                break
            self._touch(number)
            budget -= sum(self._blocks[number][1:])
        return budget

    def scan(
        self,
        start: int,
        end: int,
        columns: Sequence[int] | None = None,
        batch: Callable[[int, Sequence[int] | None], pa.RecordBatch] | None = None,
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        current: int | None = None

        def read(number: int, columns: Sequence[int] | None) -> pa.RecordBatch:
            nonlocal current
            run = self._run_at(self._blocks[number][0])
            if run != current:
                current = run
                self.prefetch(self.segment.base + self._first_row(number), end)
            found = (batch or self.batch)(number, columns)
            if sum(self._blocks[number]) == self._edges[run + 1] and self.segment.base + self._end_row(number) <= end:
                self._finish(run)
            return found

        return super().scan(start, end, columns, read)

    def _finish(self, run: int) -> None:
        """Frees runs as scans pass their ends. The latest stays, for redeliveries and readers that are close behind."""
        with self._mutex:
            if self._finished is not None and self._finished < run:
                self._drop_locked(self._finished)
            self._finished = run
            if CACHE.budget and run == len(self._edges) - 2:  # open files must not add to a broker's own cache
                self._drop_locked(run)
                self._latest = None

    def batch(self, number: int, columns: Sequence[int] | None) -> pa.RecordBatch:
        # Unlike mapped pages, fetched bytes cannot change, so small reads of one batch share a verification.
        latest = self._latest
        if latest is not None and latest[:2] == (number, columns):
            return latest[2]
        try:
            latest = self._latest = number, columns, super().batch(number, columns)
        except DamagedSegment:
            CACHE.forget(self._file)
            with self._mutex:  # the damage may have happened in transit, so a retry must fetch the bytes again
                self._drop_locked(self._run_at(self._blocks[number][0]))
                self._tail_at = self.segment.length
            raise
        return latest[2]


def open_sealed(directory: Path, segment: Segment, schema: pa.Schema, cold: Callable[[], ObjectStore]) -> SealedReader:
    """Opens the local file if there is one, or else the object. Eviction therefore needs no coordination with readers."""
    try:
        return SealedReader(directory, segment, schema)
    except FileNotFoundError:
        if segment.key is None:
            raise
    return ColdReader(cold(), segment, schema)


def _run_edges(blocks: Sequence[tuple[int, int, int]]) -> list[int]:
    """The position at which each run starts, followed by the end of the last."""
    edges: list[int] = []
    end = 0
    for position, head, body in blocks:
        end = position + head + body
        if not edges or end - edges[-1] > _RUN_BYTES:
            edges.append(position)
    return [*edges, end]


def read_ahead(
    slices: Iterable[Slice], open_file: Callable[[Slice, Segment], SealedReader]
) -> Iterator[tuple[Slice, Task[SealedReader] | None]]:
    """Yields each slice with the task that opens its archived file, while the next few are being fetched."""

    def start(each: Slice) -> SealedReader:
        assert each.segment is not None
        file = open_file(each, each.segment)
        if isinstance(file, ColdReader):
            file.prefetch(each.start, each.end, READ_AHEAD_BYTES // 2)
        return file

    queue: deque[tuple[Slice, Task[SealedReader] | None]] = deque()
    segment, task = None, None
    for each in slices:
        if each.segment != segment:
            segment, task = each.segment, Task(partial(start, each)) if each.cold_url else None
        queue.append((each, task))
        while len(queue) > SLICES_AHEAD or sum(later.bytes for later, _ in list(queue)[1:]) >= READ_AHEAD_BYTES:
            yield queue.popleft()
    while queue:
        yield queue.popleft()


def check_object(objects: ObjectStore, segment: Segment, on_bytes: Callable[[int], object] = int) -> None:
    """Compares every byte of a segment's object with the catalog. Raises DamagedSegment or FileNotFoundError."""
    key = str(segment.key)
    file, crc = objects.open(key), 0
    why: str | None = "the object does not match the checksum in the catalog"
    # Only intact bytes are safe to decode, so they are kept until the checksum is known.
    with files.reading(Path(tempfile.gettempdir())), tempfile.SpooledTemporaryFile(8 << 20) as copy:
        for chunk in file.chunks():
            crc = fmt.crc32c(chunk, crc)
            on_bytes(len(chunk))
            copy.write(chunk)
        if (file.size, crc) == (segment.length, segment.crc):
            reader = pa.ipc.open_file(pa.PythonFile(copy, "r"), options=pa.ipc.IpcReadOptions(use_threads=False))
            batches = map(reader.get_batch, range(reader.num_record_batches))
            why = next(filter(None, map(find_damage, batches)), None)
    if why:
        raise damaged(objects.location(key), 0, (segment.base, segment.end), why)


def estimate_timestamp(segment: Segment, offset: int) -> int:
    """Assumes evenly spaced records, so that monitoring needs no request to object storage."""
    return segment.min_ts + (segment.max_ts - segment.min_ts) * (offset - segment.base) // max(1, segment.rows - 1)


def estimate_offset(segment: Segment, ts: int) -> int:
    """The inverse of `estimate_timestamp`."""
    rows = segment.rows * max(0, ts - segment.min_ts) // max(1, segment.max_ts - segment.min_ts)
    return min(segment.end, segment.base + rows)
