"""The hot store: a per-process cache of the segments that subscribers are reading.

It holds open, verified files and decompressed batches. Readers still plan from the catalog, so the cache affects
only latency. Each subscriber pins the segments of its read-ahead window, and unpinned segments are evicted first.
When a window runs low, a background thread prefetches the next one.
"""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pyarrow as pa

from jjq.base.checks import counted, short_repr
from jjq.base.environment import process_settings
from jjq.config import HOT_BYTES
from jjq.errors import InvalidArgument, JjqError
from jjq.format.layout import Columns
from jjq.format.sealed import SealedReader
from jjq.format.stream import StreamReader
from jjq.model import Segment
from jjq.storage.bucket.reader import READ_AHEAD_BYTES, ColdReader
from jjq.storage.large_batches import LargeBatches
from jjq.storage.reader import File, LogReader
from jjq.system import descriptors
from jjq.system.descriptors import READERS

_MAX_FILES = 64  # each open file costs descriptors or a mapping
_MAX_PREFETCHES = 64  # queued prefetches; the oldest are dropped
_CONSUMER_PARTS = 4  # consumers other than subscribers keep one such part of a large batch, and decode it for each
_IDLE_S = 10.0  # the prefetch thread exits after this long without work


@dataclass(slots=True)
class _Entry:
    """One cached segment. An active segment has no `file`, because its LogReader owns that."""

    reader: LogReader
    partition: int
    segment: Segment
    file: SealedReader | StreamReader | None = None
    # (bytes, batch) by batch number, least recently used first
    batches: OrderedDict[int, tuple[int, pa.RecordBatch]] = field(default_factory=OrderedDict)
    batch_bytes: int = 0
    readers: weakref.WeakSet[SegmentPins] = field(default_factory=weakref.WeakSet)

    def size(self) -> int:
        """Returns the memory used by touched parts of the mapping and by decompressed batches."""
        return self.batch_bytes + (0 if self.file is None else self.file.mapped)

    def add(self, number: int, batch: pa.RecordBatch) -> None:
        if number not in self.batches:
            size = batch.nbytes
            self.batches[number] = size, batch
            self.batch_bytes += size

    def shrink(self, wanted: int) -> int:
        """Evicts least recently used batches until `wanted` bytes are freed. Returns the bytes freed."""
        before = self.batch_bytes
        while self.batches and before - self.batch_bytes < wanted:
            self.batch_bytes -= self.batches.popitem(last=False)[1][0]
        return before - self.batch_bytes

    def evict(self) -> None:
        self.file = None
        self.batch_bytes = 0
        self.batches.clear()

    def active_bytes(self) -> int | None:
        return self.reader.live.mapped(self.partition, self.segment.uuid)


class Access:
    """Reads through the cache for one caller at a time.

    With `keeps`, decompressed batches are added to the cache. `missed` records whether anything had to be loaded.
    Only consumers set `parts`, which is passed on to `LargeBatches.rows`.
    """

    def __init__(self, hot: HotStore, *, keeps: bool, parts: int = 0) -> None:
        self._hot = hot
        self._keeps = keeps
        self._parts = parts
        self.missed = False

    def file(self, reader: LogReader, partition: int, segment: Segment, open_file: Callable[[], File]) -> File:
        found, opened = self._hot.file(reader, partition, segment, open_file)
        self.missed |= opened
        if isinstance(found, ColdReader) and (self._parts or self._keeps):
            found.may_prefetch = self._hot.may_prefetch
        return found

    def forget(self, reader: LogReader) -> None:
        self._hot.forget(reader)

    def rows(
        self, log: Hashable, sealed: SealedReader, number: int, columns: Columns | None, start: int
    ) -> Iterable[tuple[int, pa.RecordBatch]]:
        if sealed.is_large(number):
            return self._hot.large.rows(sealed, number, columns, start, log if self._parts else None, self._parts or 1)
        is_unpinned_consumer = self._parts and not self._keeps
        if is_unpinned_consumer and not isinstance(sealed, ColdReader) and sealed.is_compressed(number):
            return self._hot.large.rows(sealed, number, columns, start, log)  # its next fetch continues in this batch
        return [(sealed.offsets_of(number)[0], self._batch(sealed, number, columns))]

    def _batch(self, sealed: SealedReader, number: int, columns: Columns | None) -> pa.RecordBatch:
        """Returns a batch of a sealed file, with at least these columns."""
        found = self._hot.batch(sealed, number)
        if found is not None:
            return found
        batch = sealed.batch(number, columns)
        # Mapped batches are not cached. They are cheap to get, and need verifying each time because the kernel may
        # reread their pages.
        if self._keeps and columns is None and sealed.is_compressed(number):
            self.missed = True
            self._hot.keep(sealed, number, batch)
        return batch


class SegmentPins(Access):
    """The segments pinned by one reader of the subscriber `label`. The pins end when it is garbage collected."""

    def __init__(self, hot: HotStore, label: str) -> None:
        super().__init__(hot, keeps=True, parts=1)
        self.label = label
        self.segments: dict[int, set[str]] = {}  # segments by partition
        self.requested: dict[int, int] = {}  # start offset of the latest prefetch request, by partition

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.label!r} in {self.segments}>"

    def enter(self, reader: LogReader, partition: int, segments: Sequence[Segment]) -> None:
        """Replaces the pinned segments of a partition."""
        self._hot.enter(self, reader, partition, segments)

    def ask(self, reader: LogReader, partition: int, start: int, rows: int) -> None:
        """Prefetches `rows` records from offset `start` in the background."""
        self._hot.ask(self, reader, partition, start, rows)

    def leave(self) -> None:
        """Unpins everything and evicts the segments that no other reader pins."""
        self._hot.leave(self)


class HotStore:
    """The thread-safe cache. With `budget_bytes=0`, it keeps only a few open files."""

    def __init__(self, budget_bytes: int = HOT_BYTES) -> None:
        if type(budget_bytes) is not int or budget_bytes < 0:
            raise InvalidArgument(f"hot_bytes must be a non-negative integer, not {short_repr(budget_bytes)}")
        process_settings()  # an invalid one must fail now, and not in a later read
        self.budget_bytes = budget_bytes
        self.plain = Access(self, keeps=False)
        self.consumer = Access(self, keeps=False, parts=_CONSUMER_PARTS)
        self._reset()

    def _reset(self) -> None:
        self.large = LargeBatches(self.budget_bytes // 2)
        self._mutex = threading.Lock()
        self._changed = threading.Condition(self._mutex)
        self._entries: OrderedDict[str, _Entry] = OrderedDict()  # by segment ID, least recently used first
        self._queue: OrderedDict[tuple[str, int, int], tuple[LogReader, int, weakref.ref[SegmentPins]]] = OrderedDict()
        self._thread: threading.Thread | None = None
        self._loading = False
        self._closed = False
        self.hits = self.misses = self.prefetches = self.dropped = 0

    def __repr__(self) -> str:
        with self._mutex:
            segments = counted(len(self._entries), "segment")
            return f"<HotStore {segments}, {self._bytes_locked()} of {self.budget_bytes} bytes>"

    def pins(self, label: str) -> SegmentPins:
        return SegmentPins(self, label)

    # Lookup and eviction

    def file(
        self, reader: LogReader, partition: int, segment: Segment, open_file: Callable[[], File]
    ) -> tuple[File, bool]:
        """Returns a segment's open file, and whether this call had to open it."""
        with self._mutex:
            entry = self._entries.get(segment.uuid)
            if entry is not None and entry.file is not None:
                self._entries.move_to_end(segment.uuid)
                return cast(File, entry.file), False
        file = open_file()
        with self._mutex:
            if not self._closed:
                self._entry_locked(reader, partition, segment).file = file
                self._trim_locked()
        if isinstance(file, StreamReader):  # a sealed file is only mapped and needs no descriptor
            READERS.add(self, segment.uuid)
        return file, True

    def may_prefetch(self, file: ColdReader, number: int, columns: Columns | None) -> bool:
        """Whether to fetch a consumer's large batch early. Beyond a share of the budget, it would be evicted unread."""
        if self.large.has(file, number, columns):
            return False
        with self._mutex:
            fetched = sum(entry.file.mapped for entry in self._entries.values() if isinstance(entry.file, ColdReader))
        return fetched < self.budget_bytes // 4

    def open_path(self, uuid: str) -> Path | None:
        entry = self._entries.get(uuid)
        if entry is None:
            return None
        file = entry.file
        if file is None or isinstance(file, ColdReader):
            return None
        return file.path

    def release_removed(self) -> None:
        """Drops the files that have been removed, pinned or not, because a mapping keeps their disk space in use."""
        with self._mutex:
            uuids = list(self._entries)
        for uuid in uuids:
            if (path := self.open_path(uuid)) is not None and not os.path.exists(path):
                self.release_files(uuid)

    def release_files(self, uuid: str) -> bool:
        """Drop a segment's reader. It closes its files as soon as no thread is using it."""
        with self._mutex:
            entry = self._entries.get(uuid)
            if entry is not None and entry.file is not None:
                self.dropped += 1
                entry.evict()
                if not entry.readers:
                    del self._entries[uuid]
        return True

    def batch(self, sealed: SealedReader, number: int) -> pa.RecordBatch | None:
        with self._mutex:
            entry = self._entries.get(sealed.segment.uuid)
            if entry is None or number not in entry.batches:
                return None
            self._entries.move_to_end(sealed.segment.uuid)
            entry.batches.move_to_end(number)
            return entry.batches[number][1]

    def keep(self, sealed: SealedReader, number: int, batch: pa.RecordBatch) -> None:
        with self._mutex:
            entry = self._entries.get(sealed.segment.uuid)
            if entry is not None:
                entry.add(number, batch)
                self._trim_locked()

    def _entry_locked(self, reader: LogReader, partition: int, segment: Segment) -> _Entry:
        entry = self._entries.get(segment.uuid)
        if entry is None:
            entry = self._entries[segment.uuid] = _Entry(reader, partition, segment)
        entry.segment = segment
        self._entries.move_to_end(segment.uuid)
        return entry

    def _bytes_locked(self) -> int:
        return self.large.bytes + sum(entry.size() for entry in self._entries.values())

    def _trim_locked(self) -> None:
        """Evicts unpinned segments, then pinned ones, in LRU order until the limits hold. Active segments stay."""
        over = self._bytes_locked() - self.budget_bytes
        files = sum(entry.file is not None for entry in self._entries.values()) - _MAX_FILES
        cold = [entry.file for entry in self._entries.values() if isinstance(entry.file, ColdReader)]
        files -= min(len(cold), _extra_objects())
        spare = -over  # each object's latest batch gets only unused budget, because it is restored without a request
        for file in reversed(cold):
            if (spare := spare - file.decompressed_bytes()) < 0:
                file.drop_decompressed()
        for in_use in (False, True):
            for uuid, entry in list(self._entries.items()):
                if over <= 0 and files <= 0:
                    return
                if bool(entry.readers) is not in_use or (entry.file is None and not entry.batches):
                    continue
                if in_use and files <= 0:
                    over -= entry.shrink(over)
                    if over <= 0:
                        return
                self.dropped += 1
                over -= entry.size()
                files -= entry.file is not None
                entry.evict()
                if not in_use:
                    del self._entries[uuid]

    # Pinning

    def enter(self, pins: SegmentPins, reader: LogReader, partition: int, segments: Sequence[Segment]) -> None:
        """Replaces pins. The reads since the previous call count as one hit or one miss."""
        with self._mutex:
            self.misses += pins.missed
            self.hits += not pins.missed
            pins.missed = False
            # A queued prefetch that the reader has overtaken would fetch the bytes again.
            if self._queue.pop((reader.topic_id, partition, pins.requested.pop(partition, -1)), None):
                self._changed.notify_all()
            if self._pin_locked(pins, reader, partition, segments):
                self._forget_removed_locked()
            if not reader.is_remote or any(each.key for each in segments):  # inline segments are not cached
                self._trim_locked()  # more of each mapping has been touched since it was opened

    def _pin_locked(
        self, pins: SegmentPins, reader: LogReader, partition: int, segments: Sequence[Segment], *, also: bool = False
    ) -> bool:
        """Pins segments and, unless `also` is set, unpins the others. Returns whether any was unpinned."""
        before = pins.segments.get(partition, set())
        after = {segment.uuid for segment in segments}
        for segment in segments:  # also refreshes a pinned segment whose state has changed
            self._entry_locked(reader, partition, segment).readers.add(pins)
        if also:
            pins.segments[partition] = before | after
            return False
        pins.segments[partition] = after
        for uuid in before - after:
            self._unpin_locked(pins, uuid)
            entry = self._entries.get(uuid)
            # Fetched bytes are heap memory, so they are freed once passed. Prefetched segments lie ahead, and stay.
            if (
                entry is not None
                and not entry.readers
                and isinstance(entry.file, ColdReader)
                and all(entry.segment.end <= each.base for each in segments)
            ):
                del self._entries[uuid]
                self.dropped += 1
        return bool(before - after)

    def _unpin_locked(self, pins: SegmentPins, uuid: str) -> None:
        entry = self._entries.get(uuid)
        if entry is not None:
            entry.readers.discard(pins)
            if not entry.readers and entry.file is None:
                del self._entries[uuid]

    def leave(self, pins: SegmentPins) -> None:
        with self._mutex:
            left = {(entry.reader, entry.partition) for entry in self._entries.values() if pins in entry.readers}
            for uuid in [uuid for each in pins.segments.values() for uuid in each]:
                self._unpin_locked(pins, uuid)
                entry = self._entries.get(uuid)
                if entry is not None and not entry.readers:
                    del self._entries[uuid]
                    self.dropped += 1
            for uuid, entry in list(self._entries.items()):  # segments that were prefetched beyond the pinned ones
                if isinstance(entry.file, ColdReader) and not entry.readers and (entry.reader, entry.partition) in left:
                    del self._entries[uuid]
            self.large.forget({uuid for each in pins.segments.values() for uuid in each} - self._entries.keys())
            pins.segments.clear()
            pins.requested.clear()

    # Prefetching

    def ask(self, pins: SegmentPins, reader: LogReader, partition: int, start: int, rows: int) -> None:
        with self._mutex:
            if self._closed or not self.budget_bytes:
                return
            pins.requested[partition] = start
            self._queue[reader.topic_id, partition, start] = reader, rows, weakref.ref(pins)
            if len(self._queue) > _MAX_PREFETCHES:
                self._queue.popitem(last=False)
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="jjq-hot", daemon=True)
                try:
                    thread.start()
                except RuntimeError:  # interpreter shutdown: the reader loads the records itself
                    self._queue.clear()
                    return
                self._thread = thread  # set last, because an interrupt may prevent the start
            self._changed.notify_all()

    def _run(self) -> None:
        with self._mutex:
            if self._thread is not threading.current_thread():
                return  # its start was interrupted; the next request starts another thread
        access = Access(self, keeps=True)
        while True:
            with self._mutex:
                if not self._changed.wait_for(lambda: self._queue or self._closed, _IDLE_S) or self._closed:
                    self._thread = None
                    self._changed.notify_all()
                    return
                (_, partition, start), (reader, rows, asking) = self._queue.popitem(last=False)
                self._loading = True
                # Each reader's share of the budget must also hold the batches that it is still reading.
                share = self.budget_bytes // max(1, sum(len(entry.readers) for entry in self._entries.values()))
            segments: list[Segment] = []
            # The reader reports the error when it reaches these records.
            with contextlib.suppress(JjqError, OSError, pa.ArrowException):
                segments = reader.load(partition, start, rows, access, min(READ_AHEAD_BYTES, share // 3))
            pins = asking()
            with self._mutex:
                self.prefetches += access.missed
                access.missed = False
                if pins is not None and pins.requested.get(partition) == start and not self._closed:
                    self._pin_locked(pins, reader, partition, segments, also=True)
                self._trim_locked()
                self._loading = False
                self._changed.notify_all()
            del reader, pins

    def _forget_removed_locked(self) -> None:
        """Drops deleted files, whose disk space is not freed while they are mapped."""
        for uuid, entry in list(self._entries.items()):
            if entry.readers or isinstance(entry.file, ColdReader):
                continue
            if entry.active_bytes() is None if entry.file is None else not entry.file.path.exists():
                del self._entries[uuid]

    def forget(self, reader: LogReader) -> None:
        """Drops the entries of a closed reader."""
        with self._mutex:
            own = {uuid for uuid, entry in self._entries.items() if entry.reader is reader}
            self.large.forget(own)
            for uuid in own:
                del self._entries[uuid]

    def settle(self, timeout: float | None = None) -> bool:
        """Waits for queued prefetches. Returns False after `timeout` seconds."""
        with self._mutex:
            return self._changed.wait_for(lambda: not self._queue and not self._loading, timeout)

    # Statistics and lifecycle

    def stats(self) -> dict[str, Any]:
        """Returns the hit counters and the cached segments with their subscribers. Sizes are in bytes."""
        with self._mutex:
            segments = [_describe(entry) for entry in self._entries.values()]
            return {
                "budget_bytes": self.budget_bytes,
                "bytes": self.large.bytes + sum(each["bytes"] for each in segments),
                "hits": self.hits,
                "misses": self.misses,
                "prefetches": self.prefetches,
                "dropped": self.dropped,
                "segments": sorted(segments, key=lambda each: (each["topic"], each["partition"], each["start"])),
            }

    def close(self) -> None:
        with self._mutex:
            self._closed = True
            self._entries.clear()
            self.large.forget()
            self._queue.clear()
            thread = self._thread
            self._changed.notify_all()
        if thread is not None and thread is not threading.current_thread():
            thread.join()

    def after_fork(self) -> None:
        """Resets the cache in a forked child, where the parent's thread may have left the mutex locked."""
        closed = self._closed
        self._reset()
        self._closed = closed


def _extra_objects() -> int:
    """How many objects stay open beyond `_MAX_FILES`. Each costs requests to reopen, and a descriptor only if local."""
    return min(descriptors.share(8), 8 * _MAX_FILES)


def _describe(entry: _Entry) -> dict[str, Any]:
    active = entry.active_bytes()
    kinds = {"arrow": "sealed", "arrows": "rolled"}
    return {
        "topic": entry.reader.topic,
        "partition": entry.partition,
        "id": entry.segment.uuid,
        "state": kinds.get(entry.segment.kind, entry.segment.kind) if active is None else "active",
        "start": entry.segment.base,
        "end": entry.segment.end if active is None else None,
        "bytes": entry.size() + (active or 0),
        "cold": isinstance(entry.file, ColdReader),
        "batches": len(entry.batches),
        "for": sorted(each.label for each in entry.readers),
    }
