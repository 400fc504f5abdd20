"""The hot store: a per-process cache of the segments that subscribers are reading.

It shares one budget between open files and the `DecodedCache`. Readers still plan from the catalog, so the cache affects
only latency. Each subscriber pins the segments of its read-ahead window, and unpinned segments are evicted first.
When a window runs low, a background thread prefetches the next one.
"""

import contextlib
import os
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pyarrow as pa

from jjq.base.checks import counted, short_repr
from jjq.base.clock import monotonic
from jjq.base.environment import process_settings
from jjq.base.threads import join_thread
from jjq.config import HOT_BYTES
from jjq.errors import InvalidArgument, JjqError
from jjq.format.layout import FieldNumbers
from jjq.format.sealed import BATCH_BYTES, SealedReader
from jjq.format.stream import StreamReader
from jjq.model import Segment
from jjq.storage.bucket.reader import READ_AHEAD_BYTES, ColdReader
from jjq.storage.decoded_cache import CacheUse, DecodedCache, SegmentUsage
from jjq.storage.disk_cache import DISK
from jjq.storage.reader import LogReader
from jjq.storage.upkeep import Batches
from jjq.system import descriptors
from jjq.system.descriptors import READERS

_MAX_FILES = 256  # local ones; a sealed file costs a mapping
_MAX_STREAMS = 64  # of those; a rolled segment also costs descriptors
_MAX_PREFETCHES = 64  # queued prefetches; the oldest are dropped
_IN_USE_S = 30.0  # for this long after its last use, the fetched bytes of an object take precedence over decoded ones
_IDLE_S = 10.0  # the prefetch thread exits after this long without work


@dataclass(slots=True)
class _SegmentEntry:
    """One cached segment. An active segment has no `file`, because its LogReader owns that."""

    reader: LogReader
    partition: int
    segment: Segment
    file: SealedReader | StreamReader | None = None
    used_at: float = field(default_factory=monotonic)
    pinned_by: weakref.WeakSet[SegmentPins] = field(default_factory=weakref.WeakSet)

    def size(self) -> int:
        """Returns the memory used by touched parts of the mapping, or by fetched bytes."""
        return 0 if self.file is None else self.file.mapped_bytes

    def active_bytes(self) -> int | None:
        return self.reader.live.mapped_bytes(self.partition, self.segment.uuid)


class CacheAccess:
    """Reads through the cache for one caller at a time.

    A consumer may stop after any batch of a read. `has_missed` records whether anything had to be loaded.
    """

    def __init__(self, hot: HotStore, *, is_consumer: bool) -> None:
        self._hot_store = hot
        self._is_consumer = is_consumer
        self.has_missed = False

    def file[File: (SealedReader, StreamReader)](
        self, reader: LogReader, partition: int, segment: Segment, open_file: Callable[[], File]
    ) -> File:
        file, was_opened = self._hot_store.file(reader, partition, segment, open_file)
        self.has_missed |= was_opened
        if isinstance(file, ColdReader) and self._is_consumer:
            file.may_prefetch = self._hot_store.may_prefetch
        return file

    def forget(self, reader: LogReader) -> None:
        self._hot_store.forget(reader)

    def scan(
        self, log: Hashable, sealed: SealedReader, start: int, end: int, columns: FieldNumbers | None, target_bytes: int
    ) -> Batches:
        step_bytes = target_bytes if self._is_consumer else None
        return self._hot_store.decoded.scan(sealed, start, end, columns, CacheUse(log, step_bytes, self._record_miss))

    def preload(self, log: Hashable, sealed: SealedReader, start: int, end: int) -> None:
        self._hot_store.decoded.preload(sealed, start, end, CacheUse(log, BATCH_BYTES, self._record_miss))

    def _record_miss(self) -> None:
        self.has_missed = True


class SegmentPins(CacheAccess):
    """The segments pinned by one reader of the subscriber `label`. The pins end when it is garbage collected."""

    def __init__(self, hot: HotStore, label: str) -> None:
        super().__init__(hot, is_consumer=True)
        self.label = label
        self.segments: dict[int, set[str]] = {}  # segments by partition
        self.prefetch_offsets: dict[int, int] = {}  # start offset of the latest prefetch request, by partition

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.label!r} in {self.segments}>"

    def pin(self, reader: LogReader, partition: int, segments: Sequence[Segment]) -> None:
        """Replaces the pinned segments of a partition."""
        self._hot_store.pin(self, reader, partition, segments)

    def prefetch(self, reader: LogReader, partition: int, start: int, rows: int) -> None:
        """Prefetches `rows` records from offset `start` in the background."""
        self._hot_store.prefetch(self, reader, partition, start, rows)

    def unpin_all(self) -> None:
        """Unpins everything and evicts the segments that no other reader pins."""
        self._hot_store.unpin_all(self)


class HotStore:
    """The thread-safe cache. With `budget_bytes=0`, it keeps only a few open files."""

    def __init__(self, budget_bytes: int = HOT_BYTES) -> None:
        if type(budget_bytes) is not int or budget_bytes < 0:
            raise InvalidArgument(f"hot_bytes must be a non-negative integer, not {short_repr(budget_bytes)}")
        process_settings()  # an invalid one must fail now, and not in a later read
        self._full_budget_bytes = budget_bytes
        self.decoded = DecodedCache(budget_bytes, self._trim)
        self.plain_access = CacheAccess(self, is_consumer=False)
        self.consumer_access = CacheAccess(self, is_consumer=True)
        self._reset()

    def _reset(self) -> None:
        self._mutex = threading.Lock()
        self._changed = threading.Condition(self._mutex)
        self._entries: OrderedDict[str, _SegmentEntry] = OrderedDict()  # by segment ID, least recently used first
        self._queue: OrderedDict[tuple[str, int, int], tuple[LogReader, int, weakref.ref[SegmentPins]]] = OrderedDict()
        self._thread: threading.Thread | None = None
        self._is_loading = False
        self._closed = False
        self.hits = self.misses = self.prefetches = self.dropped = 0
        self._lookup_hits = 0
        self._lookup_misses = 0

    def __repr__(self) -> str:
        with self._mutex:
            segments = counted(len(self._entries), "segment")
            return f"<HotStore {segments}, {self._bytes_locked()} of {self.budget_bytes} bytes>"

    @property
    def budget_bytes(self) -> int:
        return self.decoded.budget_bytes

    def set_share(self, share: float) -> None:
        """Limits this process to a fraction of the budgets of both tiers. Other processes use the rest."""
        self.decoded.budget_bytes = int(self._full_budget_bytes * share)
        DISK.set_share(share)
        self._trim()

    def pins(self, label: str) -> SegmentPins:
        return SegmentPins(self, label)

    # Lookup and eviction

    def file[File: (SealedReader, StreamReader)](
        self, reader: LogReader, partition: int, segment: Segment, open_file: Callable[[], File]
    ) -> tuple[File, bool]:
        """Returns a segment's open file, and whether this call had to open it."""
        with self._mutex:
            entry = self._entries.get(segment.uuid)
            if entry is not None and entry.file is not None:
                self._entries.move_to_end(segment.uuid)
                entry.used_at = monotonic()
                return cast(File, entry.file), False
        file = open_file()
        with self._mutex:
            if not self._closed:
                self._entry_locked(reader, partition, segment).file = file
        self._trim()
        if isinstance(file, StreamReader):  # a sealed file is only mapped and needs no descriptor
            READERS.add(self, segment.uuid)
        return file, True

    def may_prefetch(self, file: ColdReader, number: int, columns: FieldNumbers | None) -> bool:
        """Whether to fetch a consumer's large batch early. Beyond a share of the budget, it would be evicted unread."""
        if self.decoded.has_batch(file, number, columns):
            return False
        with self._mutex:
            fetched_bytes = sum(
                entry.file.mapped_bytes for entry in self._entries.values() if isinstance(entry.file, ColdReader)
            )
        return fetched_bytes < self.budget_bytes // 4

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
            if (path := self.open_path(uuid)) is not None and not os.path.exists(path):  # best effort
                self.release_files(uuid)
        self._trim()  # also drops idle batches

    def release_files(self, uuid: str) -> bool:
        """Drop a segment's reader. It closes its files as soon as no thread is using it."""
        self.decoded.forget({uuid})
        with self._mutex:
            entry = self._entries.get(uuid)
            if entry is not None and entry.file is not None:
                self.dropped += 1
                entry.file = None
                if not entry.pinned_by:
                    del self._entries[uuid]
        return True

    def _entry_locked(self, reader: LogReader, partition: int, segment: Segment) -> _SegmentEntry:
        entry = self._entries.get(segment.uuid)
        if entry is None:
            entry = self._entries[segment.uuid] = _SegmentEntry(reader, partition, segment)
        entry.segment = segment
        self._entries.move_to_end(segment.uuid)
        return entry

    def _bytes_locked(self) -> int:
        return self.decoded.bytes + sum(entry.size() for entry in self._entries.values())

    def _trim(self) -> None:
        """Evicts batches and files until the cache is within its limits.

        Decoded batches are evicted before the bucket objects that are being read, which cost requests to fetch again.
        """
        if self._closed:
            self.decoded.forget()
            return
        used_since = monotonic() - _IN_USE_S
        with self._mutex:
            fetched_bytes = sum(
                entry.file.mapped_bytes
                for entry in self._entries.values()
                if isinstance(entry.file, ColdReader) and entry.used_at > used_since and not entry.file.is_exhausted
            )
        self.decoded.trim(fetched_bytes)  # without the lock, because it may write to disk
        with self._mutex:
            self._close_files_locked()

    def _close_files_locked(self) -> None:
        """Closes unpinned files, then pinned ones, in LRU order until the limits hold. Active segments stay."""
        files = [entry.file for entry in self._entries.values() if entry.file is not None]
        kinds = list(map(type, files))
        excess_bytes = self.decoded.bytes + sum([file.mapped_bytes for file in files]) - self.budget_bytes
        excess_streams = kinds.count(StreamReader) - _MAX_STREAMS
        objects = kinds.count(ColdReader)
        excess_files = max(len(files) - objects - _MAX_FILES, objects - _max_objects())
        for in_use in (False, True):
            for entry in list(self._entries.values()):
                is_full = excess_bytes > 0 or excess_files > 0
                if not is_full and excess_streams <= 0:
                    return
                is_stream = isinstance(entry.file, StreamReader)
                if entry.file is None or not (is_full or is_stream) or bool(entry.pinned_by) is not in_use:
                    continue
                self.dropped += 1
                excess_bytes -= entry.size()
                excess_files -= 1
                excess_streams -= is_stream
                entry.file = None
                if not in_use:
                    del self._entries[entry.segment.uuid]

    # Pinning

    def pin(self, pins: SegmentPins, reader: LogReader, partition: int, segments: Sequence[Segment]) -> None:
        """Replaces the segments that `pins` holds in a partition, and counts one hit or miss for its recent reads."""
        with self._mutex:
            self.misses += pins.has_missed
            self.hits += not pins.has_missed
            pins.has_missed = False
            # The reader has already fetched these bytes, so a prefetch that is still queued would repeat that.
            if self._queue.pop((reader.topic_id, partition, pins.prefetch_offsets.pop(partition, -1)), None):
                self._changed.notify_all()
            if self._pin_locked(pins, reader, partition, segments):
                self._forget_removed_locked()
        if not reader.is_remote or any(segment.key for segment in segments):  # inline segments are not cached
            self._trim()  # more of each mapping has been touched since it was opened

    def _pin_locked(
        self,
        pins: SegmentPins,
        reader: LogReader,
        partition: int,
        segments: Sequence[Segment],
        *,
        keep_others: bool = False,
    ) -> bool:
        """Pins segments and, unless `keep_others` is set, unpins the others. Returns whether any was unpinned."""
        old_ids = pins.segments.get(partition, set())
        new_ids = {segment.uuid for segment in segments}
        for segment in segments:  # also refreshes a pinned segment whose state has changed
            self._entry_locked(reader, partition, segment).pinned_by.add(pins)
        if keep_others:
            pins.segments[partition] = old_ids | new_ids
            return False
        pins.segments[partition] = new_ids
        for uuid in old_ids - new_ids:
            self._unpin_locked(pins, uuid)
            entry = self._entries.get(uuid)
            # An object's fetched bytes use heap memory, so drop it once the reader has passed it. Prefetched objects
            # are still ahead of the reader, so they stay.
            if (
                entry is not None
                and not entry.pinned_by
                and isinstance(entry.file, ColdReader)
                and all(entry.segment.end <= segment.base for segment in segments)
            ):
                del self._entries[uuid]
                self.dropped += 1
        return bool(old_ids - new_ids)

    def _unpin_locked(self, pins: SegmentPins, uuid: str) -> None:
        entry = self._entries.get(uuid)
        if entry is not None:
            entry.pinned_by.discard(pins)
            if not entry.pinned_by and entry.file is None:
                del self._entries[uuid]

    def unpin_all(self, pins: SegmentPins) -> None:
        with self._mutex:
            released_partitions = {
                (entry.reader, entry.partition) for entry in self._entries.values() if pins in entry.pinned_by
            }
            for uuid in [*uuids for uuids in pins.segments.values()]:
                self._unpin_locked(pins, uuid)
                entry = self._entries.get(uuid)
                if entry is not None and not entry.pinned_by:
                    del self._entries[uuid]
                    self.dropped += 1
            for uuid, entry in list(self._entries.items()):  # segments that were prefetched beyond the pinned ones
                if (
                    isinstance(entry.file, ColdReader)
                    and not entry.pinned_by
                    and (entry.reader, entry.partition) in released_partitions
                ):
                    del self._entries[uuid]
            self.decoded.forget({*uuids for uuids in pins.segments.values()} - self._entries.keys())
            pins.segments.clear()
            pins.prefetch_offsets.clear()

    # Prefetching

    def prefetch(self, pins: SegmentPins, reader: LogReader, partition: int, start: int, rows: int) -> None:
        with self._mutex:
            if self._closed or not self.budget_bytes:
                return
            pins.prefetch_offsets[partition] = start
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
        """Runs queued prefetches in the background thread, until the queue stays empty or the cache closes."""
        with self._mutex:
            if self._thread is not threading.current_thread():
                return  # its start was interrupted; the next request starts another thread
        access = CacheAccess(self, is_consumer=True)
        while True:
            with self._mutex:
                if not self._changed.wait_for(lambda: self._queue or self._closed, _IDLE_S) or self._closed:
                    self._thread = None
                    self._changed.notify_all()
                    return
                (_, partition, start), (reader, rows, pins_reference) = self._queue.popitem(last=False)
                self._is_loading = True
                # Each reader's share of the budget must also hold the batches that it is still reading.
                share = self.budget_bytes // max(1, sum(len(entry.pinned_by) for entry in self._entries.values()))
            segments: list[Segment] = []
            # The reader reports the error when it reaches these records.
            with contextlib.suppress(JjqError, OSError, pa.ArrowException):
                segments = reader.load(partition, start, rows, access, min(READ_AHEAD_BYTES, share // 3))
            pins = pins_reference()
            with self._mutex:
                self.prefetches += access.has_missed
                access.has_missed = False
                if pins is not None and pins.prefetch_offsets.get(partition) == start and not self._closed:
                    self._pin_locked(pins, reader, partition, segments, keep_others=True)
            self._trim()
            with self._mutex:
                self._is_loading = False
                self._changed.notify_all()
            del reader, pins

    def _forget_removed_locked(self) -> None:
        """Drops deleted files, whose disk space is not freed while they are mapped."""
        for uuid, entry in list(self._entries.items()):
            if entry.pinned_by or isinstance(entry.file, ColdReader):
                continue
            if entry.file is None:
                is_removed = entry.active_bytes() is None
            else:
                is_removed = not entry.file.path.exists()  # best effort: a reader opens the file again
            if is_removed:
                del self._entries[uuid]

    def forget(self, reader: LogReader) -> None:
        """Drops the entries of a closed reader."""
        with self._mutex:
            segment_ids = {uuid for uuid, entry in self._entries.items() if entry.reader is reader}
            self.decoded.forget(segment_ids)
            for uuid in segment_ids:
                del self._entries[uuid]

    def await_prefetches(self, timeout: float | None = None) -> bool:
        """Waits for queued prefetches. Returns False after `timeout` seconds."""
        with self._mutex:
            return self._changed.wait_for(lambda: not self._queue and not self._is_loading, timeout)

    # Statistics and lifecycle

    def count_lookup(self, hits: int, misses: int) -> None:
        """Counts the keys that a table's copy answered, and those that were read from the store."""
        with self._mutex:
            self._lookup_hits += hits
            self._lookup_misses += misses

    def stats(self) -> dict[str, Any]:
        """Returns the hit counters and the cached segments with their subscribers. Sizes are in bytes."""
        with self._mutex:
            usage = self.decoded.usage()
            segments = [_describe(entry, usage.get(uuid, SegmentUsage())) for uuid, entry in self._entries.items()]
            closed_file_bytes = sum(totals.bytes for uuid, totals in usage.items() if uuid not in self._entries)
            return {
                "budget_bytes": self.budget_bytes,
                "bytes": self.decoded.charged_bytes + closed_file_bytes + sum(segment["bytes"] for segment in segments),
                "consumer_bytes": self.decoded.consumer_bytes,
                "lookup_bytes": self.decoded.lookup_bytes,
                "disk_bytes": DISK.bytes,
                "hits": self.hits,
                "misses": self.misses,
                "prefetches": self.prefetches,
                "dropped": self.dropped,
                "lookup_hits": self._lookup_hits,
                "lookup_misses": self._lookup_misses,
                "segments": sorted(segments, key=lambda row: (row["topic"], row["partition"], row["start"])),
            }

    def close(self) -> None:
        with self._mutex:
            self._closed = True
            self._entries.clear()
            self.decoded.forget()
            self._queue.clear()
            thread = self._thread
            self._changed.notify_all()
        join_thread(thread)

    def after_fork(self) -> None:
        """Resets the cache in a forked child, where the parent's thread may have left the mutex locked."""
        closed = self._closed
        self.decoded.reset()
        self._reset()
        self._closed = closed


def _max_objects() -> int:
    """How many objects stay open. Each costs requests to reopen, and a descriptor only if the bucket is a directory."""
    return 64 + min(descriptors.share_of_limit(8), 512)


def _describe(entry: _SegmentEntry, decoded: SegmentUsage) -> dict[str, Any]:
    active_bytes = entry.active_bytes()
    kinds = {"arrow": "sealed", "arrows": "rolled"}
    return {
        "topic": entry.reader.topic,
        "partition": entry.partition,
        "id": entry.segment.uuid,
        "state": kinds.get(entry.segment.kind, entry.segment.kind) if active_bytes is None else "active",
        "start": entry.segment.base,
        "end": entry.segment.end if active_bytes is None else None,
        "bytes": entry.size() + decoded.bytes + (active_bytes or 0),
        "cold": isinstance(entry.file, ColdReader),
        "batches": decoded.batches,
        "for": sorted(pins.label for pins in entry.pinned_by),
    }
