"""Appends to the partition logs of a directory store."""

import contextlib
import threading
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from jjq.base import blocking
from jjq.catalog.base import Catalog
from jjq.config import GRACE_US
from jjq.directory import layout
from jjq.directory.log.multi_partition import WideAppends, append_to_unlocked, lock_and_run
from jjq.directory.log.observers import AppendObserver
from jjq.directory.log.partition import PartitionLog
from jjq.directory.log.rounds import Steps
from jjq.directory.outdated import WriteGuard
from jjq.directory.space import Disk, DiskSpace
from jjq.directory.syncer import Syncer
from jjq.errors import JjqError
from jjq.format.requests import Append, Request, TopicAppend
from jjq.model import TopicRow
from jjq.storage.lifecycle import Lifecycle, OnFirstUse
from jjq.storage.topic_cache import TopicCache


class DirectoryAppender:
    """Implements `Appender`. Each partition has its own lock and file, and those of one call share their syncs.

    `append` can run under `without_blocking`. After WouldBlock, the requests without an offset were not attempted.
    """

    def __init__(
        self, root: Path, catalog: Catalog, metadata: TopicCache, boot_id: str, lifecycle: Lifecycle, space: DiskSpace
    ) -> None:
        self._space = space
        self._root = root
        self._catalog = catalog
        self._metadata = metadata
        self._boot_id = boot_id
        self._lifecycle = lifecycle
        self._guard = WriteGuard(root, catalog)
        self._open_logs: dict[tuple[str, int], PartitionLog] = {}
        self.partitions = OnFirstUse(self._find_log)  # the open logs that need no further check before a write
        self.observers: dict[str, AppendObserver] = {}  # by active file
        self._wide_appends: dict[str, WideAppends] = {}  # by topic
        self._logs_to_close: list[PartitionLog] = []
        self._mutex = threading.RLock()
        self._syncer: Syncer | None = None

    def _find_log(self, key: tuple[str, int]) -> PartitionLog:
        with self._mutex:
            self._lifecycle.check_open(write=True)
            log = self._open_logs.get(key)
            if log is None:
                log = self._open_logs.setdefault(key, self._open_log(key))
            if self._lifecycle.pending_upgrade is None:  # otherwise a read needs it, and a push must come here again
                self.partitions[key] = log
            return log

    def _open_log(self, key: tuple[str, int]) -> PartitionLog:
        directory = layout.partition_key(*key)
        log = PartitionLog(
            self._root / directory,
            *key,
            self._catalog,
            self._metadata.of(key[0]),
            self._boot_id,
            lambda name: f"{directory}/{name}",
            GRACE_US,
            lambda: self._guard.check(*key),
            self._schedule_sync,
            self._space.disk_of(self._root / directory),
        )
        log.observers = self.observers
        return log

    def append(self, topic_id: str, requests: Sequence[tuple[int, Append]], partition_count: int) -> None:
        """Appends (partition, request) pairs to a topic, and sets each request's offset or error.

        Partitions are written one at a time. Once one of several partitions needs a sync, it and all remaining
        partitions are written together, so that they share their syncs.
        """
        self._admit(topic_id, requests)
        requests_by_partition: dict[int, list[Request]] = {}
        for partition, request in requests:
            requests_by_partition.setdefault(partition, []).append(request)
        groups = sorted(requests_by_partition.items())
        for number, (partition, group) in enumerate(groups):  # noqa: B007 - the rest is written together
            log = self.partitions[topic_id, partition]
            for queued_request in group:
                queued_request.partition_count = partition_count
            try:
                if not blocking.thread.may_block:
                    log.append_now(group)
                elif len(groups) > 1:
                    if not log.append_unsynced(group):
                        break
                elif len(group) == 1:
                    log.append(group[0])
                else:
                    log.append_all(group)
            except JjqError as error:
                for queued_request in group:
                    queued_request.error = error if queued_request.offset < 0 else None
                raise
            # Once part of a push is written, it no longer checks whether the topic has gained partitions.
            partition_count = 0
        else:
            return
        requests_by_log = {self.partitions[topic_id, partition]: group for partition, group in groups[number:]}
        wide_appends = self._wide_appends.get(topic_id) or self._wide_appends.setdefault(topic_id, WideAppends())
        wide_appends.append(requests_by_log, partition_count)

    def _admit(self, topic_id: str, requests: Sequence[tuple[int, Append]]) -> None:
        """Refuses all of the requests unless their disks have room for them."""
        sizes: dict[Disk, int] = {}
        directories: dict[Disk, Path] = {}
        for partition, request in requests:
            log = self.partitions[topic_id, partition]
            sizes[log.disk] = sizes.get(log.disk, 0) + request.size
            directories[log.disk] = log.directory
        try:
            for disk, size in sizes.items():
                disk.admit(directories[disk], size)
        except JjqError as error:
            for _, request in requests:
                request.error = error
            raise

    def _admit_writes(self, writes: Sequence[TopicAppend]) -> list[TopicAppend]:
        """Returns the writes that have room, and gives the others their errors."""
        admitted_writes = []
        for write in writes:
            with write.recording_error():
                self._admit(write.topic_id, write.requests)
                admitted_writes.append(write)
        return admitted_writes

    def append_topics(self, writes: Sequence[TopicAppend]) -> None:
        finished_writes: set[TopicAppend] = set()
        if len(writes) > 1:
            writes = self._admit_writes(writes)
            finished_writes = append_to_unlocked(writes, self.partitions)
        for write in writes:
            if write not in finished_writes:
                with write.recording_error():
                    self.append(write.topic_id, write.requests, write.partition_count)

    def roll(self, topic: TopicRow, now: int) -> int:
        return self._roll(topic, range(topic.partitions), lambda log: log.roll_if_old_steps(now))

    def roll_early(self, topic: TopicRow, partitions: Sequence[int], now: int) -> int:
        return self._roll(topic, sorted(partitions), lambda log: log.roll_early_steps(now))

    def _roll(self, topic: TopicRow, partitions: Sequence[int], steps: Callable[[PartitionLog], Steps[bool]]) -> int:
        logs = [self.partitions[topic.id, partition] for partition in partitions]
        rolled_by_log, failures = lock_and_run(logs, steps, "roll a segment of")
        for error in failures.values():
            raise error
        return sum(rolled_by_log.values())

    def forget(self, topic_ids: Collection[str]) -> None:
        for topic_id in topic_ids:
            self._wide_appends.pop(topic_id, None)
        for key in self._open_logs.copy():
            if key[0] in topic_ids and (log := self._open_logs.pop(key, None)) is not None:
                self.partitions.pop(key, None)
                log.close()

    def _schedule_sync(self, log: PartitionLog, within_s: float) -> None:
        """Schedules a background sync of a partition within `within_s` seconds."""
        if self._syncer is None:
            with self._mutex:
                if self._syncer is None:
                    try:
                        self._syncer = Syncer()
                    except RuntimeError:  # no thread can start during exit; the kernel still writes the data
                        return
        self._syncer.watch(log, within_s)

    def begin_close(self) -> None:
        """Makes later lookups raise StoreClosed. The store is already marked as closed."""
        with self._mutex:
            self._logs_to_close += self._open_logs.values()
            self._open_logs.clear()
            self.partitions.clear()

    def close(self) -> None:
        self.begin_close()
        with contextlib.ExitStack() as stack:  # runs in reverse order, and continues after a failure
            while self._logs_to_close:
                stack.callback(self._logs_to_close.pop().close)
            if self._syncer is not None:
                stack.callback(self._syncer.stop)

    def after_fork(self) -> None:
        self._mutex = threading.RLock()
        self._wide_appends = {}
        self._syncer = None  # its thread stayed with the parent
        for log in self._open_logs.values():
            log.after_fork()
