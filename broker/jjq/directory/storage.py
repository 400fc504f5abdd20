"""Opens a directory store and assembles its parts."""

import contextlib
import functools
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Self
lazy import tempfile

from jjq.base.clock import now_us
from jjq.base.imports import hide_lazy_imports
from jjq.catalog.base import Catalog
from jjq.directory import layout, provenance, root, upgrading
from jjq.directory.appender import DirectoryAppender
from jjq.directory.coordinator import LocalCoordinator
from jjq.directory.copier import DirectoryCopier
from jjq.directory.objects import ObjectFiles
from jjq.directory.plain_lengths import PlainLengths
from jjq.directory.reserve import Reserve
from jjq.directory.segments import PartitionFiles
from jjq.directory.sink import DirectorySink
from jjq.directory.source import DirectorySource
from jjq.directory.space import DiskSpace
from jjq.directory.sqlite import SqliteDriver
from jjq.directory.topics import DirectoryTopics
from jjq.directory.usage import DiskUsage
from jjq.directory.watch import DirectoryWatch
from jjq.errors import InvalidArgument, JjqError
from jjq.history.failovers import Failover
from jjq.model import Segment, TopicRow
from jjq.reports import VerifyReport
from jjq.storage.bucket import object_url
from jjq.storage.bucket.cold import ColdStore
from jjq.storage.lifecycle import Lifecycle, keeping_format
from jjq.storage.space import StoreUsage, bucket_usage
from jjq.storage.tailing.tail_caches import TailCaches
from jjq.storage.topic_cache import TopicCache
from jjq.storage.upkeep import Housekeeping, Inspection, MaintenanceRun
from jjq.system import files
from jjq.system.platform import boot_id
lazy from jjq.directory.archive.archiver import Archiver
lazy from jjq.directory.housekeeping import DirectoryHousekeeping
lazy from jjq.directory.inspection import DirectoryInspection

__dir__ = hide_lazy_imports(globals())

_PROBE_BYTES = 4096


class DirectoryStorage:
    """Implements `Storage`.

    `lock_fd` is a descriptor on which the caller holds `store.lock` exclusively; the storage takes ownership of it.
    """

    cluster = None
    retry_policy = None

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        create: bool = True,
        read_only: bool | None = None,
        lock_fd: int | None = None,
    ) -> None:
        self.path = root.directory_of(path)
        self.identity = str(self.path)
        self._reserve = Reserve(self.path)
        self._open(create, read_only, lock_fd)
        self.space = DiskSpace(self.path, self._reserve)
        self._plain_lengths = PlainLengths(self.path, self.catalog.driver)
        self._disk_usage = DiskUsage(self.path, self.catalog)
        self.metadata = TopicCache(self.catalog)
        self.cold = ColdStore(self.catalog, self.id, functools.partial(root.home, self.path))
        self.appender = DirectoryAppender(
            self.path, self.catalog, self.metadata, self.boot_id, self.lifecycle, self.space
        )
        self.logs = self.appender.partitions
        self.topics = DirectoryTopics(self.path, self.catalog, self.metadata, self.logs, self.boot_id, self.source)
        self.sink = DirectorySink(self.path, self.catalog, self.metadata, self.logs, self.boot_id, self.space)
        self.copier = DirectoryCopier(self.path, self.catalog, self.sink)
        self.objects = ObjectFiles(self.path, self.space)
        self.coordinator = LocalCoordinator(self.path, self.catalog.check_not_replaced)
        self.tail_caches = TailCaches(self._watch)

    def _open(self, create: bool, read_only: bool | None, lock_fd: int | None) -> None:
        """Takes the store lock, opens the catalog, and upgrades the catalog if the store is writable.

        `lock_fd` is a descriptor on which the caller already holds the store lock exclusively, if it does.
        """
        self._lock_fd = -1 if lock_fd is None else lock_fd
        self._lock_path = self.path / layout.STORE_LOCK
        driver: SqliteDriver | None = None
        try:
            with files.translate_errors("open", self.path):
                read_only = root.prepare(self.path, create, read_only)
                self.lifecycle = Lifecycle(str(self.path), read_only)
                if lock_fd is None:
                    self._lock_path, self._lock_fd = upgrading.take_user_lock(self.path, read_only)
            self.boot_id = boot_id()
            driver = SqliteDriver(self.path / layout.CATALOG, self.path / layout.CATALOG_LOCK, read_only=read_only)
            if not read_only:
                self._reserve.make_room()  # the first connection creates files
                driver.make_room = self._reserve.make_room
            self.catalog = Catalog(driver)
            identity = root.read_identity(self.path)
            self.id = str(identity["id"])
            with files.translate_errors("open", self.path):
                root.refuse_lost_catalog(self.path)
            if not read_only:
                root.upgrade(self.path, driver, self._lock_fd, is_exclusive=lock_fd is not None)
            if identity["format"] != root.FORMAT:
                self.lifecycle.pending_upgrade = upgrading.DirectoryUpgrade(
                    self.path, self._prepare_upgrade, is_exclusive=lock_fd is not None
                )
                driver.before_write = self.lifecycle.raise_format
        except BaseException:
            if driver is not None:
                driver.close()
            if self._lock_fd >= 0:
                files.close(self._lock_fd)
            raise

    def _prepare_upgrade(self) -> None:
        self.catalog.check_not_replaced()
        self._reserve.make_room()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def begin_close(self) -> None:
        self.appender.begin_close()

    def close(self) -> None:
        self.lifecycle.closed = True
        with contextlib.ExitStack() as stack:  # runs in reverse order, and continues after a failure
            if self._lock_fd >= 0:
                stack.callback(files.close, self._lock_fd)
                self._lock_fd = -1
            stack.callback(self.catalog.close)
            stack.callback(self.appender.close)
            stack.callback(self.space.close)

    def after_fork(self) -> None:
        self.space.after_fork()
        self.appender.after_fork()
        if not self.lifecycle.closed:
            with contextlib.suppress(OSError):
                files.close(self._lock_fd)
            self._lock_fd = -1
            # If the store was removed or replaced, its next use reports that. Other stores must still be reset.
            with contextlib.suppress(OSError, JjqError):
                if not self.lifecycle.read_only:
                    self.catalog.check_not_replaced()  # before creating the lock file
                self._lock_fd = upgrading.lock_shared(self._lock_path, self.lifecycle.read_only)

    def now_us(self) -> int:
        return now_us()

    def partition_dir(self, topic_id: str, partition: int) -> Path:
        return self.path / layout.TOPICS / topic_id / str(partition)

    def source(self, topic_id: str, name: str) -> DirectorySource:
        recover = None if self.lifecycle.read_only else functools.partial(self._recover, topic_id)
        directory = self.path / layout.topic_key(topic_id)
        metadata = self.metadata.of(topic_id)
        return DirectorySource(
            directory, topic_id, name, self.catalog, metadata, self.boot_id, recover, self.cold.objects
        )

    def _recover(self, topic_id: str, partition: int) -> None:
        """Recovers a partition's active file for a reader."""
        with keeping_format():
            self.logs[topic_id, partition].recover()

    def _watch(self, tail_caches: TailCaches) -> DirectoryWatch:
        components = self.catalog, self.metadata, self.source, self.boot_id, self.appender.observers
        return DirectoryWatch(tail_caches, *components, read_only=self.lifecycle.read_only)

    def segments(self, topic: TopicRow, partition: int) -> PartitionFiles:
        directory = self.partition_dir(topic.id, partition)
        metadata = self.metadata.of(topic.id)
        return PartitionFiles(directory, topic, partition, metadata, self.boot_id, self.cold.objects, self.sink)

    def housekeeping(self, run: MaintenanceRun) -> Housekeeping:
        self._reserve.make_room()
        archiver = Archiver(self.path, self.catalog, self.cold, self.objects, run)
        return DirectoryHousekeeping(self.path, self.catalog, self.logs, run, archiver)

    def inspection(self, report: VerifyReport) -> Inspection:
        return DirectoryInspection(self.path, self.catalog, report)

    def figures(self, topic_id: str | None) -> None:
        """Only its files know where a topic ends."""

    def set_maintainer(self, maintain: Callable[[], list[str]], is_scheduled: Callable[[], bool]) -> None:
        """Rolled files can wait for maintenance indefinitely."""

    def failovers(self) -> list[Failover]:
        return []  # a restore records its period in each topic

    def is_unwritten_copy(self) -> bool:
        return provenance.is_unwritten_copy(self.path, self.catalog)

    def set_cold_store(self, url: object, *, adopt: bool) -> None:
        local_path = object_url.local_path(object_url.check_url(url))
        if local_path is not None and local_path.resolve().is_relative_to(self.path.resolve()):
            raise InvalidArgument(f"the cold store {local_path} is inside the store; use a directory on another disk")
        with root.settings_lock(self.path):
            self.cold.configure(url, adopt=adopt)
            root.record_cold_store(self.path, self.catalog)

    def counted_bytes(self, topic_id: str, partition: int, segments: Sequence[Segment]) -> list[int]:
        return self._plain_lengths.of(topic_id, partition, segments)

    def usage(self) -> StoreUsage:
        bucket = None if self.cold.settings() is None else bucket_usage(self.catalog.driver)
        return StoreUsage(self._disk_usage.measure(), bucket)

    def free_bytes(self) -> int:
        with files.translate_errors("inspect", self.path):
            usage = os.statvfs(self.path)
        return usage.f_bavail * usage.f_frsize

    def temporary_file(self) -> IO[bytes]:
        return tempfile.TemporaryFile(dir=self.path)

    def probe(self) -> None:
        self.lifecycle.check_open()
        self.catalog.check_not_replaced()
        self.catalog.topic_names()
        if not self.lifecycle.read_only:
            self.space.disk_of(self.path).admit(self.path, _PROBE_BYTES)
            with self.temporary_file() as file:
                files.pwrite(file.fileno(), bytes(_PROBE_BYTES), 0)
                files.datasync(file.fileno())
