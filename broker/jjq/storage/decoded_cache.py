"""The cache of decompressed batches, which all readers of a store share.

- A read that needs only some rows of a batch leaves the batch here, and gets a copy of those rows.
- A batch is *active* until a reader has passed it, and then *spare*. Few spare batches stay, and they are evicted first.
- An active batch that does not fit in memory moves to the disk tier. Without room there, only its next rows stay.
- Consumers charge their read-ahead to the budget, and get less of it as those charges grow. Lookups charge their
  indexes and the recent changes of their copies.

For example, a channel alternates between 100 partitions with batches of 4 MiB. About 30 batches stay in memory and 70
move to disk. Each is decompressed once, and is dropped after the channel has moved on to the next.

Uncompressed batches are not cached. They are cheap to get, and mapped ones need verifying each time, because the kernel
may reread their pages.
"""

import contextlib
import functools
import threading
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Hashable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import pyarrow as pa

from jjq.format.layout import FieldNumbers
from jjq.format.sealed import BATCH_BYTES, SEALED_BATCH_BYTES, SealedReader
from jjq.storage.bucket.reader import ColdReader
from jjq.storage.decoded_rows import RowChunk, SpilledRows

_SMALLEST_STEP_BYTES = 32 << 10
_SMALLEST_CHUNK_BYTES = 128 << 10  # a batch is evicted rather than cut down to less
_SPARE_BYTES = 24 << 20  # enough for the largest batch
_READ_AHEAD_DIVISOR = 48  # one buffer gets this fraction of the budget that is still free for read-ahead
_DOWNLOADS = 4  # consumers fetch and decode this many large batches at once, outside the budget
_IDLE_S = 60.0  # an unused batch leaves the disk within twice this time, since another process may have redacted it


class CacheUse(NamedTuple):
    """How a scan uses the cache.

    `log` identifies its partition. A consumer gives `step_bytes`: it takes about that much at a time, may stop after any
    step, and comes back for the rest. `on_miss` is called for each batch that has to be decompressed.
    """

    log: Hashable
    step_bytes: int | None = None
    on_miss: Callable[[], object] | None = None


class SegmentUsage(NamedTuple):
    batches: int = 0
    bytes: int = 0


class _BatchId(NamedTuple):
    segment_id: str
    number: int
    columns: FieldNumbers | None


class _Boundary(NamedTuple):
    """An offset between two batches, which may be in different files."""

    log: Hashable
    offset: int
    columns: FieldNumbers | None


@dataclass(slots=True, eq=False)
class _BatchEntry:
    id: _BatchId
    start: _Boundary
    end: _Boundary
    chunk: RowChunk | None  # in memory
    used_at: float
    may_spill: bool
    spilled: SpilledRows | None = None
    # The rows of the latest read.
    read_from: int = 0
    read_to: int = 0

    def find(self, row: int) -> RowChunk | None:
        chunk = self.chunk
        if chunk is not None:
            return chunk if chunk.first_row <= row < chunk.end_row else None
        return None if self.spilled is None else self.spilled.read(row)


class _LruList:
    """Entries with their sizes in memory, least recently used first."""

    def __init__(self) -> None:
        self.sizes: OrderedDict[_BatchEntry, int] = OrderedDict()
        self.bytes = 0

    def add(self, entry: _BatchEntry, size: int) -> None:
        self.sizes[entry] = size
        self.bytes += size

    def remove(self, entry: _BatchEntry) -> int:
        size = self.sizes.pop(entry, 0)
        self.bytes -= size
        return size

    def oldest(self) -> _BatchEntry:
        return next(iter(self.sizes))


class DecodedCache:
    """Caches decompressed batches within a budget. Thread-safe.

    An owner that has other uses for the budget gives `on_growth`, which must call `trim`.
    """

    def __init__(self, budget_bytes: int, on_growth: Callable[[], object] | None = None) -> None:
        self.budget_bytes = budget_bytes
        self._on_growth = on_growth or self.trim
        # By the owner's `id`. They have no lock, because finalizers change them.
        self._consumer_charges: dict[int, int] = {}
        self._lookup_charges: dict[int, int] = {}
        self.reset()

    def reset(self) -> None:
        """Start without batches and with new locks, as a forked child must."""
        self._mutex = threading.Lock()
        self._entries: OrderedDict[_BatchId, _BatchEntry] = OrderedDict()  # least recently used first
        self._by_end: dict[_Boundary, _BatchEntry] = {}
        self._active = _LruList()
        self._spare = _LruList()
        self._decode_locks: weakref.WeakValueDictionary[_BatchId, threading.Lock] = weakref.WeakValueDictionary()
        self._downloads = threading.Semaphore(_DOWNLOADS)
        self._timer: threading.Timer | None = None

    # Sizes

    @property
    def bytes(self) -> int:
        """The memory of the batches and the charges."""
        return self._active.bytes + self._spare.bytes + self.charged_bytes

    @property
    def charged_bytes(self) -> int:
        return self.consumer_bytes + self.lookup_bytes

    @property
    def consumer_bytes(self) -> int:
        return sum(self._consumer_charges.copy().values())

    @property
    def lookup_bytes(self) -> int:
        return sum(self._lookup_charges.copy().values())

    def charge(self, owner: object, size: int) -> None:
        """Count the read-ahead that `owner` holds, until its next charge or its garbage collection."""
        self._set_charge(self._consumer_charges, owner, size)

    def charge_lookups(self, owner: object, size: int) -> None:
        """Like `charge`, for memory that serves lookups by key."""
        self._set_charge(self._lookup_charges, owner, size)

    def _set_charge(self, charges: dict[int, int], owner: object, size: int) -> None:
        previous_size = charges.get(id(owner))
        if previous_size is None:
            weakref.finalize(owner, charges.pop, id(owner), None)
        charges[id(owner)] = size
        if size - (previous_size or 0) >= _SMALLEST_STEP_BYTES:
            self._on_growth()

    def read_ahead_bytes(self) -> int:
        """Return the size for a consumer's next buffer, so that all buffers take about a quarter of the budget."""
        free_bytes = self.budget_bytes // 4 - self.consumer_bytes
        return max(_SMALLEST_STEP_BYTES, min(BATCH_BYTES, free_bytes // _READ_AHEAD_DIVISOR))

    def usage(self) -> dict[str, SegmentUsage]:
        """Return what is cached of each segment, by its ID."""
        usage: dict[str, SegmentUsage] = {}
        with self._mutex:
            for entry in self._entries.values():
                total = usage.get(entry.id.segment_id, SegmentUsage())
                size = self._active.sizes.get(entry) or self._spare.sizes.get(entry, 0)
                usage[entry.id.segment_id] = SegmentUsage(total.batches + 1, total.bytes + size)
        return usage

    # Reading

    def has_batch(self, file: SealedReader, number: int, columns: FieldNumbers | None) -> bool:
        """Whether a batch can be read up to its end without the file."""
        entry = self._entries.get(_BatchId(file.segment.uuid, number, columns))
        if entry is None:
            return False
        if (chunk := entry.chunk) is not None:
            return chunk.end_row == file.field(number).rows
        return entry.spilled is not None and entry.spilled.bytes > 0

    def batch(self, file: SealedReader, number: int, columns: FieldNumbers | None) -> pa.RecordBatch:
        """Return an entire batch of `file` for a random read, and cache it if it had to be decompressed.

        The caller must copy any rows that it keeps, so that they do not hold the batch in memory.
        """
        if not file.is_compressed(number):
            return file.batch(number, columns)
        batch_id = _BatchId(file.segment.uuid, number, columns)
        entry = self._use(batch_id)
        chunk = None if entry is None else entry.chunk
        if chunk is None or len(chunk.rows) < file.field(number).rows:
            chunk = RowChunk.of(0, file.batch(number, columns))
            self._add(file, batch_id, chunk, file.segment.uuid, may_spill=False)
            self._on_growth()
        return chunk.rows

    def preload(self, file: SealedReader, start: int, end: int, cache_use: CacheUse) -> None:
        """Decode the batches with the offsets `[start, end)`, which a consumer is about to read."""
        for number in file.batches_in(start, end):
            batch_id = _BatchId(file.segment.uuid, number, None)
            if batch_id in self._entries or (isinstance(file, ColdReader) and file.is_large(number)):
                continue
            base_offset, end_offset = file.offsets_of(number)
            if file.is_compressed(number):
                file.check_length()
                self._load(file, batch_id, range(max(0, start - base_offset), end - base_offset), cache_use)
            else:
                deque(file.scan(max(start, base_offset), min(end, end_offset)), maxlen=0)  # loads its pages

    def scan(
        self, file: SealedReader, start: int, end: int, columns: FieldNumbers | None, cache_use: CacheUse
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Like `file.scan`."""
        return file.scan(start, end, columns, functools.partial(self._read, file, start, end, columns, cache_use))

    def _read(
        self, file: SealedReader, start: int, end: int, columns: FieldNumbers | None, cache_use: CacheUse, number: int
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield the rows of batch `number` for a scan of the offsets `[start, end)`, as (first offset, rows) pairs.

        An uncached batch bypasses the cache if it is uncompressed, or if a plain read needs all of it. Consumers get
        their rows in steps. Small results are copied, so that they do not hold the entire batch in memory.
        """
        batch_id = _BatchId(file.segment.uuid, number, columns)
        base_offset, end_offset = file.offsets_of(number)
        batch_rows = end_offset - base_offset
        first_row = max(0, start - base_offset)
        end_row = min(batch_rows, end - base_offset)
        is_consumer = cache_use.step_bytes is not None
        if batch_id not in self._entries:
            reads_entire_batch = not is_consumer and end_row - first_row == batch_rows
            if reads_entire_batch or not file.is_compressed(number):
                chunk = RowChunk(0, file.batch(number, columns), 0)
                if isinstance(file, ColdReader) and 2 * (end - start) < batch_rows:
                    yield base_offset + first_row, chunk.copy(first_row, end_row - first_row)
                else:
                    yield base_offset, chunk.rows
                return
        if is_consumer and start >= base_offset:
            self._retire_before(_Boundary(cache_use.log, base_offset, columns), is_near=2 * first_row < batch_rows)
        row = first_row
        while row < end_row:
            entry, chunk = self._find(batch_id, row) or self._load(file, batch_id, range(row, end_row), cache_use)
            is_bulk = not is_consumer and end - start >= chunk.count_rows_in(SEALED_BATCH_BYTES)
            stop_row = min(end_row, chunk.end_row)
            step_rows = batch_rows
            if cache_use.step_bytes is not None:
                step_rows = chunk.count_rows_in(max(_SMALLEST_STEP_BYTES, cache_use.step_bytes))
            elif is_bulk or (entry.read_to == row and stop_row == batch_rows):
                self._retire(entry)
            entry.read_from = first_row
            while row < stop_row:
                count = min(step_rows, stop_row - row)
                entry.read_to = row + count
                may_share = entry.spilled is None and (is_bulk or count == batch_rows)
                rows = chunk.slice(row, count) if may_share else chunk.copy(row, count)
                yield base_offset + row, rows
                row += count

    def _use(self, batch_id: _BatchId) -> _BatchEntry | None:
        with self._mutex:
            entry = self._entries.get(batch_id)
            if entry is not None:
                entry.used_at = time.monotonic()
                self._entries.move_to_end(batch_id)
                if size := self._active.remove(entry) or self._spare.remove(entry):
                    self._active.add(entry, size)
            return entry

    def _find(self, batch_id: _BatchId, row: int) -> tuple[_BatchEntry, RowChunk] | None:
        entry = self._use(batch_id)
        if entry is None or (chunk := entry.find(row)) is None:
            return None
        return entry, chunk

    def _load(
        self, file: SealedReader, batch_id: _BatchId, rows: range, cache_use: CacheUse
    ) -> tuple[_BatchEntry, RowChunk]:
        """Decode and add a batch for a read of `rows`, unless another thread is doing so."""
        _, number, columns = batch_id
        is_consumer = cache_use.step_bytes is not None
        is_download = is_consumer and isinstance(file, ColdReader) and file.is_large(number)
        with self._mutex:
            decode_lock = self._decode_locks.setdefault(batch_id, threading.Lock())
        with decode_lock, self._downloads if is_download else contextlib.nullcontext():
            if hit := self._find(batch_id, rows.start):
                return hit
            chunk = RowChunk.of(0, file.batch(number, columns))
            is_at_edge = rows.start == 0 or rows.stop == len(chunk.rows)
            is_sequential = is_consumer or is_at_edge or batch_id in self._entries
            # After a random read, writing a small batch to disk would cost as much as decoding it again.
            may_spill = is_sequential or chunk.bytes > 2 * BATCH_BYTES
            entry = self._add(file, batch_id, chunk, cache_use.log, may_spill=may_spill)
            entry.read_from = rows.start
            if is_download and isinstance(file, ColdReader):
                file.release(number, columns)
            self._on_growth()
        if cache_use.on_miss is not None:
            cache_use.on_miss()
        return entry, chunk

    def _add(
        self, file: SealedReader, batch_id: _BatchId, chunk: RowChunk, log: Hashable, *, may_spill: bool
    ) -> _BatchEntry:
        start, end = (_Boundary(log, offset, batch_id.columns) for offset in file.offsets_of(batch_id.number))
        entry = _BatchEntry(batch_id, start, end, chunk, time.monotonic(), may_spill)
        with self._mutex:
            if batch_id in self._entries:
                self._drop_locked(self._entries[batch_id])
            self._entries[batch_id] = entry
            self._by_end[end] = entry
            self._active.add(entry, max(1, chunk.bytes))
        return entry

    # Eviction

    def _retire_before(self, boundary: _Boundary, *, is_near: bool) -> None:
        """Mark the batches before `boundary`, which a consumer has passed, as the first to evict.

        This happens at the consumer's next read, because only that shows that it has used their last rows. `is_near`
        means that the consumer is just past the boundary. A repeated fetch or a redelivery may then need the previous
        batch, so that batch is kept if it is on disk.
        """
        while (entry := self._by_end.get(boundary)) is not None and entry not in self._spare.sizes:
            if entry.start.offset + entry.read_to < boundary.offset:  # another reader is still in it
                return
            if entry.spilled is None or not is_near:
                self._retire(entry)
            boundary = entry.start
            is_near = False

    def _retire(self, entry: _BatchEntry) -> None:
        with self._mutex:
            if size := self._active.remove(entry):
                self._spare.add(entry, size)
            elif entry.chunk is None:
                self._drop_locked(entry)
            while self._spare.bytes > _SPARE_BYTES and len(self._spare.sizes) > 1:
                self._drop_locked(self._spare.oldest())

    def trim(self, reserved_bytes: int = 0) -> None:
        """Fit the batches into half of the budget, or into what the charges and `reserved_bytes` leave of it."""
        uncharged_bytes = max(0, self.budget_bytes - self.charged_bytes)
        limit = min(self.budget_bytes // 2, max(uncharged_bytes // 8, uncharged_bytes - reserved_bytes))
        while (entry := self._evict(limit)) is not None:
            self._spill(entry, limit)

    def _evict(self, limit: int) -> _BatchEntry | None:
        """Drop batches until the others fit. Return the first one that should move to disk instead, if any."""
        with self._mutex:
            self._drop_idle_locked()
            while self._active.bytes + self._spare.bytes > limit:
                if self._spare.sizes:
                    self._drop_locked(self._spare.oldest())
                    continue
                entry = self._active.oldest()
                if entry.may_spill:
                    self._active.remove(entry)
                    return entry
                self._drop_locked(entry)
        return None

    def _spill(self, entry: _BatchEntry, limit: int) -> None:
        """Move a batch from memory to disk. If it cannot go there, keep only its next rows in memory.

        Dropping the batch instead would make alternating readers evict each other's batches.
        """
        chunk = entry.chunk
        assert chunk is not None
        is_complete = len(chunk.rows) == entry.end.offset - entry.start.offset
        spilled = SpilledRows(chunk) if is_complete else None
        with self._mutex:
            if self._entries.get(entry.id) is not entry:
                if spilled is not None:
                    spilled.drop()
            elif spilled is not None and spilled.bytes:
                entry.spilled = spilled  # first, because readers take no lock
                entry.chunk = None
                self._start_timer_locked()
            else:
                self._shorten_locked(entry, chunk, limit)

    def _shorten_locked(self, entry: _BatchEntry, chunk: RowChunk, limit: int) -> None:
        """Keep only the next rows of a batch, within an equal share of the limit."""
        share = max(_SMALLEST_CHUNK_BYTES, limit // (len(self._active.sizes) + 2))
        if chunk.bytes <= share and max(self._active.sizes.values(), default=0) > share:
            self._active.add(entry, chunk.bytes)  # keep this batch; a larger one will be shortened instead
            return
        row = entry.read_from
        count = chunk.count_rows_in(share * 3 // 4)
        if chunk.first_row <= row < chunk.end_row and count < len(chunk.rows):
            entry.chunk = RowChunk.of(row, chunk.copy(row, count))
            self._active.add(entry, entry.chunk.bytes)
        else:
            self._drop_locked(entry)

    def _drop_locked(self, entry: _BatchEntry) -> None:
        self._active.remove(entry)
        self._spare.remove(entry)
        if self._entries.get(entry.id) is entry:
            del self._entries[entry.id]
        if self._by_end.get(entry.end) is entry:
            del self._by_end[entry.end]
        if entry.spilled is not None:
            entry.spilled.drop()
        if not self._entries and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _drop_idle_locked(self) -> None:
        idle_before = time.monotonic() - _IDLE_S
        while self._entries and (oldest := next(iter(self._entries.values()))).used_at < idle_before:
            self._drop_locked(oldest)

    def _start_timer_locked(self) -> None:
        if self._timer is None:
            timer = threading.Timer(_IDLE_S, self._expire)
            timer.daemon = True
            with contextlib.suppress(RuntimeError):  # no thread starts at interpreter shutdown
                timer.start()
                self._timer = timer

    def _expire(self) -> None:
        with self._mutex:
            self._timer = None
            self._drop_idle_locked()
            if any(entry.spilled for entry in self._entries.values()):
                self._start_timer_locked()

    def forget(self, segment_ids: Collection[str] | None = None) -> None:
        """Drop the batches of some segments, or of all."""
        with self._mutex:
            for entry in list(self._entries.values()):
                if segment_ids is None or entry.id.segment_id in segment_ids:
                    self._drop_locked(entry)
