"""Tails the partitions of a directory through file notifications.

Appends write the active file's index. Every other change closes that file or writes the partition's `lock` file. The
kernel queues a notification before the write returns, so a check reads only the indexes that have one.
"""

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from jjq.base import filesystem
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.directory import layout
from jjq.directory.log.observers import AppendObserver
from jjq.directory.source import DirectorySource, active_segment
from jjq.errors import JjqError
from jjq.format.codec import CLOSE, iter_entries
from jjq.model import PartitionOffsets, Segment
from jjq.storage.tailing.recent import MAX_BYTES, RecentBatch, from_scan
from jjq.storage.tailing.tail_cache import Tail, TailCache
from jjq.storage.tailing.tail_caches import TailCaches
from jjq.storage.topic_cache import TopicCache, TopicMetadata
from jjq.system import notification
from jjq.system.notification import FileWatch

_CATALOG_S = 1.0  # how long a partition's row is reused while its active file stays open


class _WatchedPartition:
    """The watched files of one tail cache. Implements `AppendObserver`."""

    def __init__(
        self,
        tail_caches: TailCaches,
        cache: TailCache,
        metadata: TopicMetadata,
        source: DirectorySource,
        unwatched: set[TailCache],
    ) -> None:
        self._tail_caches = tail_caches
        self.cache = cache
        self.metadata = metadata
        self._unwatched = unwatched
        self.files = source.live
        self.directory = source.directory / str(cache.key[1])
        self.lock = FileWatch(self._on_lock_written)
        self.index = FileWatch(self._on_index_written)
        self.catalog_columns: tuple[object, ...] | None = None  # the catalog's last answer
        self.row: PartitionRow | None = None
        self.name = ""
        self.partitions = 0
        self.row_read_at = self.index_read_at = float("-inf")
        self._own_size = 0  # of the index after this process's last write, or 0

    def _on_lock_written(self) -> None:
        self._unwatched.add(self.cache)
        if not self.cache.listeners:  # it has ended, so no check would remove it
            self._unwatched.discard(self.cache)
        self.cache.notify(is_append=False)

    def _on_index_written(self) -> None:
        if self._own_size:
            with contextlib.suppress(OSError):
                if os.stat(self.index.path).st_size <= self._own_size:
                    return
        self.on_missed_append()

    def on_missed_append(self) -> None:
        self._own_size = 0
        self.cache.notify(is_append=True)

    def expect_append(self, uuid: str, end: int, index_size: int) -> bool:
        tail = self.cache.tail
        is_current = tail is not None and tail.offsets.end == end and tail.tag == (uuid, tail.name)
        self._own_size = index_size if is_current else 0
        return is_current

    def on_append(self, uuid: str, entries: bytes, data: bytes) -> None:
        """Adds the messages that this process has just appended to the tail cache, without reading the file."""
        if (row := self.row) is None or row.active != uuid:
            return self.on_missed_append()
        batches = []
        position = 0
        version = row.active_schema
        for entry in iter_entries(entries):
            message = data[position : position + entry.length]
            position = position + entry.length
            batches.append(RecentBatch(entry.base_offset, entry.rows, message, entry.length, self.metadata, version))
        return self._tail_caches.add(self.cache, (uuid, self.name), batches, time.monotonic())

    def watch_index(self, path: Path | None) -> bool:
        self._own_size = 0
        return self.index.move(path)


class DirectoryWatch:
    """Implements `LogWatch`. `observers` is where this process's writers find the tail caches, by active file."""

    is_remote = False

    def __init__(
        self,
        tail_caches: TailCaches,
        catalog: Catalog,
        metadata: TopicCache,
        source: Callable[[str, str], DirectorySource],
        boot_id: str,
        observers: dict[str, AppendObserver],
        *,
        read_only: bool,
    ) -> None:
        self._tail_caches = tail_caches
        self._catalog = catalog
        self._metadata = metadata
        self._open_source = source
        self._boot_id = boot_id
        self._observers = observers
        self._read_only = read_only
        self._partitions: dict[TailCache, _WatchedPartition] = {}
        self._unwatched: set[TailCache] = set()
        self._polled_caches: set[TailCache] = set()  # their files could not be watched
        observers.clear()

    @property
    def poll_s(self) -> float:
        return notification.safety_poll_s()

    def receive(self) -> None:
        notification.dispatch_all()

    def list_unwatched(self) -> list[TailCache]:
        return list(self._unwatched)

    def notifies(self, caches: set[TailCache]) -> bool:
        return not self._read_only and self._polled_caches.isdisjoint(caches)

    def check(self, caches: Sequence[TailCache], *, with_starts: bool) -> list[Tail | None]:
        """Returns the current end of each cache's partition, or None where readers must ask the store themselves.

        Recent catalog rows are reused, unless `with_starts` asks for current start offsets.
        """
        if self._read_only:  # another machine may be writing
            return [None] * len(caches)
        now = time.monotonic()
        partitions = list(map(self._watch_partition, caches))
        try:
            if with_starts or not all(self._has_fresh_row(partition, now) for partition in partitions):
                self._unwatched.difference_update(caches)
                self._refresh_rows(partitions, now)
            return [self._read_tail(partition, now) for partition in partitions]
        except BaseException:
            self._unwatched.update(caches)
            raise
        finally:
            self._release_ended(partitions)

    def _has_fresh_row(self, partition: _WatchedPartition, now: float) -> bool:
        tail = partition.cache.tail
        is_recent = now < partition.row_read_at + _CATALOG_S
        return (
            is_recent
            and tail is not None
            and tail.active_segment is not None
            and partition.cache not in self._unwatched
        )

    def _watch_partition(self, cache: TailCache) -> _WatchedPartition:
        """Returns the watch state of a cache's partition, and starts watching its `lock` file if necessary."""
        if (partition := self._partitions.get(cache)) is None:
            metadata = self._metadata.of(cache.key[0])
            source = self._open_source(cache.key[0], "")
            partition = _WatchedPartition(self._tail_caches, cache, metadata, source, self._unwatched)
            self._partitions[cache] = partition
        # Start watching before the catalog is read, so that no later change is missed.
        if not partition.lock.path:
            lock = partition.directory / "lock"
            with contextlib.suppress(OSError):
                if not filesystem.exists(lock):
                    lock.touch()
            partition.lock.move(lock)
        return partition

    def _refresh_rows(self, partitions: Sequence[_WatchedPartition], now: float) -> None:
        """Reads the partitions' rows, and watches their active files."""
        keys = [partition.cache.key for partition in partitions]
        ids, numbers = (sorted(set(column)) for column in zip(*keys, strict=True))
        bounds = {"low_id": ids[0], "high_id": ids[-1], "low": numbers[0], "high": numbers[-1]}
        catalog_rows = self._catalog.driver.rows("followed_partitions", topic_ids=" ".join(ids), **bounds)
        rows = {row[2:4]: row for row in catalog_rows}
        for partition in partitions:
            cache = partition.cache
            partition.row_read_at = now
            if (columns := rows.get(cache.key)) == partition.catalog_columns and cache not in self._polled_caches:
                continue
            self._stop_observing(partition)
            row = partition.row = PartitionRow(*columns[2:]) if columns else None
            partition.name, partition.partitions = columns[:2] if columns else ("", 0)
            index = partition.directory / f"{row.active}{layout.INDEX}" if row and row.active else None
            if partition.watch_index(index) and partition.lock.path:
                self._polled_caches.discard(cache)
                if row is not None and row.active is not None:
                    self._observers[row.active] = partition
            else:
                self._polled_caches.add(cache)
            partition.index_read_at = float("-inf")
            partition.catalog_columns = columns

    def _read_tail(self, partition: _WatchedPartition, now: float) -> Tail | None:
        """Returns a partition's current end, reading its index only after a notification or the polling interval.

        Returns None if the partition is deleted or cannot be watched, or its active file is closed, unreadable or not
        yet recovered after a reboot.
        """
        cache = partition.cache
        row = partition.row
        if row is None or cache in self._polled_caches or (row.active is not None and row.boot_id != self._boot_id):
            return None
        if (
            cache.tail is not None
            and cache.notice == cache.checked_notice
            and now < partition.index_read_at + self.poll_s
        ):
            return cache.tail
        active = None
        partition.index_read_at = now
        if row.active is not None:
            try:
                with partition.files.reader(row) as reader:
                    entry = reader.last_entry()
                # Cache the codec now, so that handing over an append needs no catalog query.
                partition.metadata.row_codec(row.active_schema)
            except FileNotFoundError, JjqError:
                return None
            if entry.kind == CLOSE:
                return None
            active = active_segment(row, entry.end, entry.end_position)
        offsets = PartitionOffsets(
            row.partition, row.start_offset, active.end if active else row.end_offset, row.lineage
        )
        return Tail(offsets, partition.name, partition.partitions, (row.active, partition.name), active)

    def load(self, requests: Sequence[tuple[TailCache, Segment, int]]) -> list[RecentBatch | None]:
        partitions = [partition for cache, _, _ in requests if (partition := self._partitions.get(cache))]
        try:
            return [self._load(*request) for request in requests]
        finally:
            self._release_ended(partitions)

    def _load(self, cache: TailCache, active: Segment, start: int) -> RecentBatch | None:
        """Reads the active segment's records from `start` on. Returns None if they are unavailable or too large."""
        partition = self._partitions.get(cache)
        version = active.schema_version
        count = active.end - start
        if partition is None:
            return None
        row = partition.row
        if row is None or row.active != active.uuid:
            return None
        with contextlib.suppress(FileNotFoundError, JjqError), partition.files.reader(row) as reader:
            rows = reader.read_single_rows(start)[0][:count]
            if len(rows) < count:
                return from_scan(reader.scan(start, active.end), start, active.end, partition.metadata, version)
            size = sum(len(key or b"") + len(value or b"") for _, key, value in rows)
            if size <= MAX_BYTES:
                timestamps, keys, values = zip(*rows, strict=True)
                headers = [None] * count
                return RecentBatch(start, count, [timestamps, keys, headers, values], size, partition.metadata, version)
        return None

    def forget(self, cache: TailCache) -> None:
        if (partition := self._partitions.get(cache)) is not None:
            self._release_ended([partition])

    def _release_ended(self, partitions: Sequence[_WatchedPartition]) -> None:
        """Releases the files of the tail caches that have no listeners.

        `check` and `load` call this too, because they may have reopened the files of a cache whose last listener left
        meanwhile.
        """
        for partition in partitions:
            if not (cache := partition.cache).listeners:
                self._partitions.pop(cache, None)
                self._stop_observing(partition)
                partition.lock.move(None)
                partition.index.move(None)
                partition.files.release_files(cache.key[1])
                self._unwatched.discard(cache)
                self._polled_caches.discard(cache)

    def _stop_observing(self, partition: _WatchedPartition) -> None:
        if (row := partition.row) and row.active and self._observers.get(row.active) is partition:
            self._observers.pop(row.active, None)
