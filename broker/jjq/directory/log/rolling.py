"""A partition's locks and the lifecycle of its active file: opening, rolling and recovery.

Methods ending in `_locked` or `_steps` require both the mutex and the file lock. `rounds.py` runs the latter.
Appending is in `partition.py`.
"""

import contextlib
import errno
import functools
import logging
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from jjq.base import filesystem
from jjq.base.blocking import before_blocking
from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.directory.log import linking
from jjq.directory.log.active import LARGE_BYTES, ActiveFile
from jjq.directory.log.observers import AppendObserver
from jjq.directory.log.peer_sync import END_ROUND, PeerSync
from jjq.directory.log.producers import PartitionProducers
from jjq.directory.log.recovery import copy_intact, lacks_entries, survey, truncated_index_error, unindexed_write
from jjq.directory.log.rounds import CatalogWrite, Steps, run
from jjq.errors import DamagedSegment, JjqError, StoreError
from jjq.format.contracts import LogSettings, TopicMetadataSource
from jjq.format.stream import missing_active_error, missing_directory_error, stream_paths
from jjq.model import Segment
from jjq.system import files, platform
from jjq.system.descriptors import WRITERS
from jjq.system.lockset import LockSet
from jjq.system.posix import fcntl

# How often to stat the active file's path. Synced pushes also make a cheaper check every time.
_PATH_CHECK_US = 100_000
_DISCARDING_REASONS = ("emptied", "deleted")  # close reasons that discard the records
_log = logging.getLogger("jjq.topic")


class Partition:
    """One process's handle on a partition. A mutex excludes other threads, and a file lock other processes."""

    def __init__(
        self,
        directory: Path,
        topic_id: str,
        partition: int,
        catalog: Catalog,
        metadata: TopicMetadataSource,
        boot_id: str,
        relative_path: Callable[[str], str],
        grace_us: int,
        check_catalog: Callable[[], None],
    ) -> None:
        self.directory = directory
        self.topic_id = topic_id
        self.partition = partition
        self._topic_bytes = bytes.fromhex(topic_id)
        self._catalog = catalog
        self._metadata = metadata
        self._boot_id = boot_id
        self._relative_path = relative_path  # maps a file name to its path relative to the store
        self._grace_us = grace_us
        self._check_catalog = check_catalog  # raises if the catalog is older than the files
        self._catalog_checked = False
        self._mutex = threading.Lock()
        self._lock_fd = -1
        self._peer_sync: PeerSync | None = None  # opened on first contention with another process
        self._active: ActiveFile | None = None
        self._path_checked_at = 0  # when the active file's path was last checked
        # Unsynced appends skip the path and roll checks until this time and file length.
        self._unchecked_until = self._unchecked_length = 0
        self._settings: LogSettings | None = None
        # Kept while the files are closed, so that reopening them does not read the whole index again.
        self._suspended: tuple[ActiveFile, LogSettings] | None = None
        self._was_suspended = False
        self._cursors_checked = False
        self.observers: Mapping[str, AppendObserver] = {}  # by active file
        self._producers = PartitionProducers(catalog, topic_id, partition)

    def _read_row(self) -> PartitionRow:
        return self._catalog.partition(self.topic_id, self.partition)

    def _lock(self) -> None:
        """Take the file lock. The caller must unlock even if this is interrupted."""
        if self._lock_fd < 0:
            self._open_lock()
        if self._suspended is not None:
            self._resume()
        settings = self._settings
        if settings is not None and settings.sync != "always":
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX)
            return
        # Each holder syncs, so losing the lock to a later writer is expensive: use the fair lock.
        if not files.try_fair_lock(self._lock_fd):
            files.lock_fairly(self._lock_fd)
            if settings is not None:
                self._open_peer_sync()
        if self._peer_sync is not None:
            self._peer_sync.begin_round_locked()

    def _open_peer_sync(self) -> None:
        """Start sharing syncs with other processes."""
        if self._peer_sync is None and platform.BYTE_LOCKS:
            with contextlib.suppress(OSError):  # without it, each process takes the lock itself
                self._peer_sync = PeerSync(self.directory)

    def _open_lock(self) -> None:
        WRITERS.add(self)
        with self._opening_lock() as path:
            self._lock_fd = files.open_lock(path)

    @contextlib.contextmanager
    def _opening_lock(self) -> Iterator[Path]:
        """Yield the path of the lock file and translate errors from opening it."""
        if self._was_suspended:
            self._catalog.check_not_replaced()  # the store may have been replaced while the files were closed
        with files.translate_errors("lock", self.directory):
            try:
                yield self.directory / "lock"
            except FileNotFoundError as error:
                self._catalog.check_not_replaced()
                self._read_row()  # raises TopicDeleted if deletion is the cause
                raise missing_directory_error(self.directory) from error

    @contextlib.contextmanager
    def exclusive_lock(self) -> Iterator[None]:
        """Lock the partition against other threads and processes."""
        with self._mutex, files.translate_errors("lock", self.directory):
            # Keep the mutex and the file lock in one generator. After an interrupt, the generator may be finalised at
            # any later time, and the mutex keeps it from unlocking the file under another thread.
            try:
                self._lock()
                yield
            finally:
                if self._lock_fd >= 0:
                    try:
                        files.set_lock(self._lock_fd, files.UNLOCK)
                    finally:
                        if self._peer_sync is not None:
                            fcntl.fcntl(self._peer_sync.fd, platform.LOCK_TRY, END_ROUND)

    def run_with_locks(
        self,
        later_partitions: Sequence[Partition],
        failures: dict[Partition, JjqError],
        action: Callable[[dict[Partition, JjqError]], None],
    ) -> None:
        """Lock this partition and then `later_partitions`, and call `action(failures)`.

        A partition that cannot be locked is added to `failures`. The method recurses so that each lock has its own
        `finally` block, and no interrupt can leak it.
        """
        with self._mutex:
            try:
                try:
                    with files.translate_errors("lock", self.directory):
                        self._lock()
                except JjqError as error:
                    failures[self] = error
                if later_partitions:
                    later_partitions[0].run_with_locks(later_partitions[1:], failures, action)
                else:
                    action(failures)
            finally:
                if self._lock_fd >= 0:
                    try:
                        files.set_lock(self._lock_fd, files.UNLOCK)
                    finally:
                        if self._peer_sync is not None:
                            fcntl.fcntl(self._peer_sync.fd, platform.LOCK_TRY, END_ROUND)

    @contextlib.contextmanager
    def exclusive_lock_in(self, locks: LockSet) -> Iterator[None]:
        """Lock the partition against other threads and processes, with the file lock held by `locks`.

        The partition's own files are closed, so that many partitions can be locked with few descriptors.
        """
        with self._mutex:
            self._suspend()
            with self._opening_lock() as path:
                locks.acquire(path)
            try:
                yield
            finally:
                self._suspend()

    def open_path(self, _key: object) -> Path | None:
        return None if (active := self._active) is None else active.path

    def release_files(self, _key: object) -> bool:
        """Close all files until the next use. Returns False if a thread is using them."""
        acquired: list[bool] = []
        try:
            # One call acquires the lock and records that, so an interrupt cannot come in between.
            acquired.extend(map(self._mutex.acquire, (False,)))
            if acquired[0]:
                self._suspend()
        finally:
            if acquired == [True]:
                self._mutex.release()
        return acquired[0]

    def _suspend(self) -> None:
        """Close all files but remember the state of the active one. The caller holds the mutex."""
        active = self._active
        settings = self._settings
        self._active = None
        self._settings = None
        self._unchecked_until = 0
        self._was_suspended = True
        if active is not None:
            active.close_descriptors()
            if settings is not None:
                self._suspended = active, settings
        self._close_lock()

    def _resume(self) -> None:
        """Reopen the suspended file. If it is gone or was replaced, the caller loads it from the catalog."""
        suspended = self._suspended
        if suspended is not None and self._active is None and suspended[0].reopen():
            self._active, self._settings = suspended
        self._suspended = None

    def _close_lock(self) -> None:
        WRITERS.remove(self)
        peer_sync = self._peer_sync
        self._peer_sync = None
        if peer_sync is not None:
            with contextlib.suppress(OSError):
                peer_sync.close()
        fd = self._lock_fd
        self._lock_fd = -1
        if fd >= 0:
            files.close(fd)

    def _writable_file_locked(self, now: int) -> ActiveFile:
        """Return an active file that accepts records. Unsynced appends skip the path and roll checks until due."""
        active = self._active
        if (
            active is not None
            and self._path_checked_at <= now < self._unchecked_until
            and active.catch_up_locked()
            and active.length < self._unchecked_length
        ):
            return active
        return run(self.writable_file_steps(now))

    def writable_file_steps(self, now: int) -> Steps[ActiveFile]:
        """Return an active file that accepts records, first completing any unfinished roll or recovery."""
        self._check_catalog_once()
        while True:
            active = self._active
            if active is None:
                active = yield from self._load_active_steps(now)
            if not active.catch_up_locked():
                try:
                    active.refresh_locked()
                except DamagedSegment:
                    self._read_row()  # raises TopicDeleted if deletion is the cause
                    raise
                if active.closed:
                    yield from self._finish_roll_steps(active, now)
                    continue
                if active.sync_failed or active.is_torn_locked():
                    yield from self._close_steps(active, "torn")
                    continue
            settings = self._settings
            assert settings is not None
            # Do not acknowledge writes to a removed file. Unsynced pushes check only periodically, to stay cheap.
            is_check_due = abs(now - self._path_checked_at) > _PATH_CHECK_US
            if is_check_due or settings.sync == "always":
                if not active.is_at_path(force_stat=is_check_due):
                    self._check_lock_at_path()
                    self.forget_active()  # reopening by path reports what is missing
                    continue
                if is_check_due:
                    self._path_checked_at = now
            if not self._cursors_checked and self._has_cursor_beyond_locked(active):
                yield from active.close_steps("rolled")  # the next file begins a new lineage
                continue
            max_length = active.head_length + settings.segment_bytes
            max_age_us = settings.segment_age_us
            if (
                active.length < max_length
                and (settings.segment_rows is None or active.rows < settings.segment_rows)
                and (max_age_us is None or now - active.opened_at < max_age_us)
            ) or not active.rows:
                if settings.sync != "always" and settings.segment_rows is None:
                    deadline = self._path_checked_at + _PATH_CHECK_US
                    self._unchecked_until = (
                        deadline if max_age_us is None else min(deadline, active.opened_at + max_age_us)
                    )
                    self._unchecked_length = max_length
                return active
            if is_check_due:
                yield from active.close_steps("rolled")
                yield from self._finish_roll_steps(active, now)
            self._path_checked_at = 0  # force a path check before rolling

    def _check_catalog_once(self) -> None:
        if not self._catalog_checked:
            self._check_catalog()
            self._catalog_checked = True

    def _has_cursor_beyond_locked(self, active: ActiveFile) -> bool:
        """Whether a cursor is past the end, as after restoring files that are older than the catalog.

        This must be detected before the first write: once the log grows past such a cursor, it looks valid.
        """
        if not self._cursors_checked:
            self._cursors_checked = not self._catalog.has_cursor_beyond(self.topic_id, self.partition, active.end)
        return not self._cursors_checked

    def _end_moved_back_locked(self, closed_file: ActiveFile) -> bool:
        """Whether readers may have seen offsets past the end of a closed file."""
        return closed_file.highest_visible_locked() > closed_file.end or self._has_cursor_beyond_locked(closed_file)

    def _check_lock_at_path(self) -> None:
        """Raise StoreError if the directory was replaced, since other processes would lock a different file."""
        path = self.directory / "lock"
        if self._lock_fd >= 0 and filesystem.exists(path) and not files.is_named(files.identity(self._lock_fd), path):
            raise StoreError(
                f"{self.directory} was replaced while it was open, so nothing can be appended; open the store again",
                operation="append to",
                path=str(self.directory),
                errno=errno.ENOTDIR,
            )

    def _load_active_steps(self, now: int) -> Steps[ActiveFile]:
        """Open the active file that the catalog lists, after any recovery from a reboot, or create one."""
        self._check_lock_at_path()
        row = self._read_row()
        settings = self._metadata.settings(appending=True)
        if row.boot_id != self._boot_id:
            row = self.recover_locked(row, settings)
        if row.active is None:
            active = yield from self._start_file_steps(row, None, settings, now)
            self.notify_locked()
        else:
            active = self._open_active(row)
        self._active, self._settings = active, settings  # one statement, so an interrupt sets both or neither
        return active

    def _open_active(self, row: PartitionRow) -> ActiveFile:
        assert row.active is not None
        try:
            return ActiveFile.open(self.directory, row.active).observed_by(self.observers)
        except FileNotFoundError as error:
            self._catalog.check_not_replaced()
            raise missing_active_error(stream_paths(self.directory, row.active)[0], row.end_offset) from error

    def _start_file_steps(
        self, row: PartitionRow, closed_file: ActiveFile | None, settings: LogSettings, now: int
    ) -> Steps[ActiveFile]:
        """Create the next active file, and record that file and `closed_file` in one catalog transaction."""
        base_offset, floor_ts = (
            (row.end_offset, row.prefix_max_ts) if closed_file is None else (closed_file.end, closed_file.last_ts)
        )
        schema = self._metadata.physical_schema(settings.schema_version)
        active = yield from ActiveFile.create_steps(
            self.directory, uuid.uuid4().hex, schema, base_offset, floor_ts, now
        )
        garbage: list[str] = []
        if closed_file is not None and not closed_file.rows:
            garbage = [self._relative_path(path.name) for path in stream_paths(self.directory, closed_file.uuid)]
        try:
            lineage_start = (
                closed_file.end if closed_file is not None and self._end_moved_back_locked(closed_file) else None
            )
            record_roll = functools.partial(
                linking.roll_in,
                catalog=self._catalog,
                before=row,
                closed=closed_file.segment(row.active_schema) if closed_file is not None and closed_file.rows else None,
                active=active.uuid,
                active_schema=settings.schema_version,
                boot_id=self._boot_id,
                lineage_start=lineage_start,
                garbage=garbage,
                due_at=now_us() + self._grace_us,
            )
            yield CatalogWrite(self._catalog, record_roll)
        except BaseException:
            # The transaction may have committed, so keep the file. Maintenance removes it if it is unlisted.
            active.close_descriptors()
            self.forget_active()
            raise
        return active.observed_by(self.observers)

    def _finish_roll_steps(self, closed_file: ActiveFile, now: int) -> Steps[None]:
        """Record a closed file in the catalog and start a new one, unless another process already has."""
        row = self._read_row()
        if row.active != closed_file.uuid:
            self.forget_active()
            return
        yield from closed_file.settle_steps()
        yield from self._producers.save_steps(closed_file)
        self._settings = settings = self._metadata.settings()
        active = yield from self._start_file_steps(row, closed_file, settings, now)
        self.forget_active()
        self._active, self._settings = active, settings  # one statement, so an interrupt sets both or neither
        self.notify_locked()

    def close_active_steps(self, reason: str) -> Steps[tuple[PartitionRow, Segment | None]]:
        """Close the active file. The caller records it in its own catalog transaction.

        Returns the partition's row and the closed segment, which is None if it has no records.
        """
        if reason != "deleted":
            self._check_catalog_once()
        row = self._read_row()
        if row.boot_id != self._boot_id:
            row = self.recover_locked(row, self._metadata.settings())
        if row.active is None:
            self.forget_active()
            return row, None
        active = self._listed_file_locked(row)
        if not active.closed:
            yield from self._close_steps(active, reason)
        yield from active.settle_steps()
        if self._end_moved_back_locked(active):
            # Discarded records require a new lineage, which an ordinary roll starts.
            yield from self._finish_roll_steps(active, now_us())
            return (yield from self.close_active_steps(reason))
        yield from self._producers.save_steps(active)
        segment = active.segment(row.active_schema) if active.rows else None
        # Release the descriptors now, because the caller may go on to close thousands of partitions.
        self.forget_active()
        return row, segment

    def _close_steps(self, active: ActiveFile, reason: str) -> Steps[None]:
        """Close a possibly torn or failed file. Raises DamagedSegment if a truncated index would lose records."""
        if active.sync_failed:
            reason = "failed"
        elif reason not in _DISCARDING_REASONS and active.is_torn_locked():
            # A non-blocking attempt stops here, so that its retry does not log the warning a second time.
            before_blocking()
            if lacks_entries(active.path, active.length):
                raise truncated_index_error(active.index_path, active.end)
            discarded_write = unindexed_write(active.path, active.length)
            if discarded_write is not None:
                _log.warning(
                    "discarding a write, whose offsets will be used again: %s",
                    discarded_write,
                    extra={"torn_file": str(active.path)},
                )
        yield from active.close_steps(reason)

    def _listed_file_locked(self, row: PartitionRow) -> ActiveFile:
        """Open and refresh the active file listed in a catalog row."""
        self._resume()
        active = self._active
        if active is None or active.uuid != row.active or not active.is_at_path(force_stat=True):
            self._check_lock_at_path()
            self.forget_active()
            settings = self._metadata.settings()
            active = self._open_active(row)
            self._active, self._settings = active, settings  # one statement, so an interrupt sets both or neither
        active.refresh_locked()
        return active

    def write_back(self) -> None:
        """Do most of a large sync without blocking appends."""
        active = self._active
        if active is not None and active.length - active.synced_position >= LARGE_BYTES:
            files.wait_written(active.path)

    def sync(self) -> None:
        with self.exclusive_lock(), files.translate_errors("sync", self.directory):
            run(self.sync_steps())

    def sync_steps(self) -> Steps[None]:
        """Make the appends of all processes durable."""
        row = self._read_row()
        if row.active is not None and row.boot_id == self._boot_id:
            yield from self._listed_file_locked(row).sync_steps()

    def roll_if_old_steps(self, now: int) -> Steps[bool]:
        """Roll an idle active file that has reached its maximum age. Returns whether it did."""
        old_file_id = self._read_row().active
        return old_file_id is not None and (yield from self.writable_file_steps(now)).uuid != old_file_id

    def roll_early_steps(self, now: int) -> Steps[bool]:
        """Roll the active file if it has a record. Returns whether it did."""
        old_file_id = self._read_row().active
        if old_file_id is None:
            return False
        active = yield from self.writable_file_steps(now)
        if active.rows:
            yield from active.close_steps("rolled")
            active = yield from self.writable_file_steps(now)
        return active.uuid != old_file_id

    def notify_locked(self) -> None:
        """Notify readers of a change other than an append."""
        if self._lock_fd >= 0:
            with contextlib.suppress(OSError):  # readers also poll
                files.pwrite(self._lock_fd, b"\0", 0)
        else:
            files.wake_watchers(self.directory / "lock")

    def forget_active(self) -> None:
        # Forget the file before closing it, so that an interrupt leaves no closed file in use.
        active = self._active
        self._active = None
        self._settings = None
        self._suspended = None
        self._unchecked_until = 0
        if active is not None:
            active.close_descriptors()

    def recover(self) -> None:
        """Recover the active file on its first use after a reboot."""
        with self.exclusive_lock():
            row = self._read_row()
            if row.boot_id != self._boot_id:
                self.recover_locked(row, self._metadata.settings())

    def recover_locked(self, row: PartitionRow, settings: LogSettings) -> PartitionRow:
        """Reconcile the index with the data after a reboot, and return the updated catalog row.

        Raises DamagedSegment if durable records are missing. Starts a new lineage if the end may have moved back.
        """
        self.forget_active()
        if row.active is None:
            return linking.roll(
                self._catalog, row, closed=None, active=None, active_schema=row.active_schema, boot_id=self._boot_id
            )
        schema = self._metadata.physical_schema(row.active_schema)
        file_survey = survey(self.directory, row, schema, self._topic_bytes, self.partition)
        lineage_start = (
            file_survey.end if settings.sync != "always" or file_survey.index_end > file_survey.end else None
        )
        active_id = row.active
        garbage = []
        if file_survey.is_clean and not file_survey.is_closed:
            self._mark_synced_locked(row)
        if not file_survey.is_clean:
            copy = copy_intact(self.directory, row, schema, self._topic_bytes, self.partition, file_survey)
            active_id = copy.uuid
            copy.close_descriptors()
            garbage = [self._relative_path(path.name) for path in stream_paths(self.directory, row.active)]
        return linking.roll(
            self._catalog,
            row,
            closed=None,
            active=active_id,
            active_schema=row.active_schema,
            boot_id=self._boot_id,
            lineage_start=lineage_start,
            garbage=garbage,
            due_at=now_us() + self._grace_us,
        )

    def _mark_synced_locked(self, row: PartitionRow) -> None:
        """Mark the recovered records as durable in the index, because the new lineage depends on them."""
        active = self._open_active(row)
        try:
            active.refresh_locked()
            active.sync_locked()
        finally:
            active.close_descriptors()

    def close(self) -> None:
        with self._mutex:
            active = self._active
            if self._suspended is not None:
                active, _ = self._suspended
            self.forget_active()
            self._close_lock()
            if active is not None:
                active.record_last_write()

    def after_fork(self) -> None:
        """Close inherited descriptors without unlocking them, which would release the parent's locks."""
        self._mutex = threading.Lock()
        self._producers = PartitionProducers(self._catalog, self.topic_id, self.partition)
        self.forget_active()
        with contextlib.suppress(OSError):
            self._close_lock()
