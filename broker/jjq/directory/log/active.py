"""One process's view of a partition's active file. Written bytes become visible only with their index entry."""

import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from jjq.base.blocking import before_blocking
from jjq.directory.log import last_write, preallocation
from jjq.directory.log.observers import AppendObserver
from jjq.directory.log.rounds import Steps, run
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format.codec import (
    BATCH,
    CLOSE,
    ENTRY_SIZE,
    NO_TS,
    OPEN,
    SYNC,
    SYNCED,
    ActiveField,
    EncodedMessage,
    IndexEntry,
)
from jjq.format.row_template import SingleRowTemplate
from jjq.format.stream import PREALLOCATED_ZEROS, empty_index_error, stream_paths
from jjq.format.template import RowsTemplate
from jjq.model import Segment
from jjq.storage.tailing.recent import MAX_BYTES
from jjq.system import files, platform
from jjq.system.syncs import Directory

LARGE_BYTES = 1 << 20  # unsynced writes above this size start writeback immediately
_FAILURE_MARKER = b"\0"  # follows the last index entry after a failed sync; no entry starts with this byte
_JOIN_BYTES = 64 << 10  # up to this size, joining buffers is cheaper than a vectored write
_CATCH_UP_BYTES = 64 * ENTRY_SIZE  # more than other processes usually add while one waits for the lock

type EntriesCallback = Callable[[int, list[bytes]], None]  # receives an index position and the entries for it


class ActiveFile:
    """An active data file and its index. Methods ending in `_locked` or `_steps` require the partition lock."""

    def __init__(self, directory: Path, uuid: str, fd: int, index_fd: int) -> None:
        self.directory = directory
        self.uuid = uuid
        self.path, self.index_path = stream_paths(directory, uuid)
        self._fd = fd
        self._index_fd = index_fd
        self._path_names = os.fspath(self.path), os.fspath(self.index_path)
        self._identities = files.identity(fd), files.identity(index_fd)
        self._links = platform.descriptor_link(fd), platform.descriptor_link(index_fd)
        self._resolved_paths: tuple[str, ...] | None = None  # the last resolved paths that a stat has confirmed
        self._entry_count = 0  # entries read so far
        self._index_size = 0  # bytes at the last refresh
        self.base_offset = 0
        self.head_length = 0
        # The state after the last index entry.
        self.end = 0  # the visible end offset
        self.length = 0  # the visible end in bytes
        self._size = 0  # last known file size; bytes past `length` are preallocated or torn
        self.crc = 0  # of the visible bytes
        self.closed = False
        self.appended_at = 0
        self.run_max_ts = NO_TS
        self.min_ts = 1 << 62
        self.floor_ts = NO_TS  # the partition's highest timestamp before this file
        self.synced_offset = 0  # the end of the durable records
        self.synced_position = 0
        self.opened_at = 0
        self.sync_failed = False  # a sync failed, so the unsynced records must be discarded
        self._is_settled = False  # this process has closed and synced it
        self._observers: Mapping[str, AppendObserver] = {}

    def observed_by(self, observers: Mapping[str, AppendObserver]) -> ActiveFile:
        self._observers = observers
        return self

    @classmethod
    def create(cls, directory: Path, uuid: str, schema: pa.Schema, base: int, floor_ts: int, now: int) -> ActiveFile:
        return run(cls.create_steps(directory, uuid, schema, base, floor_ts, now))

    @classmethod
    def create_steps(
        cls, directory: Path, uuid: str, schema: pa.Schema, base: int, floor_ts: int, now: int
    ) -> Steps[ActiveFile]:
        """Create the data file and index, and sync them and their directory."""
        path, index_path = stream_paths(directory, uuid)
        head = fmt.stream_head(schema)
        entry = IndexEntry(OPEN, SYNCED, 0, 0, base, 0, 0, len(head), NO_TS, floor_ts, NO_TS, now, fmt.crc32c(head))
        packed_entry = fmt.pack_entry(entry)
        fd = files.create(path)
        index_fd = -1
        try:
            index_fd = files.create(index_path)
            files.pwrite(fd, head, 0)
            files.pwrite(index_fd, packed_entry, 0)
            yield [fd, index_fd, Directory(directory)]
        except BaseException:
            for descriptor in (fd, index_fd):
                if descriptor >= 0:
                    files.close(descriptor)
            for created_path in (path, index_path):  # the catalog does not list them yet
                with contextlib.suppress(OSError):
                    files.unlink(created_path)
            raise
        active = cls(directory, uuid, fd, index_fd)
        active._apply_packed_entries(packed_entry)
        active._entry_count = 1
        active._size = active.length
        return active

    @classmethod
    def open(cls, directory: Path, uuid: str) -> ActiveFile:
        path, index_path = stream_paths(directory, uuid)
        fd = files.open_rw(path)
        try:
            index_fd = files.open_rw(index_path)
        except OSError:
            files.close(fd)
            raise
        return cls(directory, uuid, fd, index_fd)

    def reopen(self) -> bool:
        """Reopen the files after `close_descriptors`. Returns False if they were removed or replaced."""
        self.close_descriptors()  # an interrupted attempt may have left them open
        are_same_files = False
        try:
            with contextlib.suppress(FileNotFoundError):
                self._fd = files.open_rw(self.path)
                self._index_fd = files.open_rw(self.index_path)
                self._links = platform.descriptor_link(self._fd), platform.descriptor_link(self._index_fd)
                are_same_files = (files.identity(self._fd), files.identity(self._index_fd)) == self._identities
        finally:
            if not are_same_files:
                self.close_descriptors()
        return are_same_files

    def close_descriptors(self) -> None:
        descriptors = self._fd, self._index_fd
        self._fd = self._index_fd = -1  # first, so that a retry after an interrupt cannot close a reused number
        for fd in descriptors:
            if fd >= 0:
                with contextlib.suppress(OSError):
                    files.close(fd)

    def record_last_write(self) -> None:
        """Leave evidence of the last message's index entry, unless another process has written since. Needs no lock."""
        if self.rows and not self.closed and not self.sync_failed:
            with contextlib.suppress(OSError):
                if self.index_path.stat().st_size <= self._entry_count * ENTRY_SIZE:
                    last_write.save(self.path, self.length, self.appended_at)

    @property
    def rows(self) -> int:
        return self.end - self.base_offset

    @property
    def last_ts(self) -> int:
        """The partition's highest timestamp so far."""
        return max(self.floor_ts, self.run_max_ts)

    @property
    def is_synced(self) -> bool:
        """Whether all visible records are known to be durable."""
        return self.synced_position == self.length

    def refresh_locked(self) -> None:
        """Load the entries that other processes have written."""
        self._size = files.size(self._fd)
        self._index_size = files.size(self._index_fd)
        entry_count = self._index_size // ENTRY_SIZE
        if entry_count > self._entry_count:
            entries = files.pread(
                self._index_fd, (entry_count - self._entry_count) * ENTRY_SIZE, self._entry_count * ENTRY_SIZE
            )
            if not entries or not fmt.entries_valid(entries):  # truncated just now, or damaged
                position = (self._entry_count + len(fmt.valid_prefix(entries))) * ENTRY_SIZE
                raise DamagedSegment(
                    f"{self.index_path}: the index is damaged at byte {position}; run `jjq repair`",
                    path=str(self.index_path),
                    position=position,
                    lost=None,
                )
            self._apply_packed_entries(entries)
            self._entry_count = entry_count
        if not self._entry_count:
            raise empty_index_error(self.index_path)
        if entry_count < self._entry_count:
            raise DamagedSegment(
                f"{self.index_path}: the index was truncated at byte {self._index_size}; run `jjq repair`",
                path=str(self.index_path),
                position=self._index_size,
                lost=None,
            )
        trailing_bytes = self._index_size % ENTRY_SIZE
        if (
            trailing_bytes
            and not self.closed
            and files.pread(self._index_fd, 1, entry_count * ENTRY_SIZE) == _FAILURE_MARKER
        ):
            self.sync_failed = True

    def _apply_packed_entries(self, entries: bytes) -> None:
        """Update the in-memory state from packed index entries that follow those already read."""
        # Other processes are waiting for the lock, so the common case avoids building an `IndexEntry` for each.
        kind, flags, _, _, base_offset, rows, position, length, _, _, run_max, appended_at, crc = fmt.ENTRY.unpack_from(
            entries, len(entries) - ENTRY_SIZE
        )
        end = base_offset + rows if kind == BATCH else base_offset
        end_position = position + length
        kinds = entries[::ENTRY_SIZE]
        if flags & SYNCED and kinds.count(BATCH) == len(kinds):
            self.synced_offset = end
            self.synced_position = end_position
            self.min_ts = min(self.min_ts, *min(fmt.ENTRY_MIN_TS.iter_unpack(entries)))
        else:
            self._apply_entries(fmt.unpack_entries(entries))
        self.end = end
        self.length = end_position
        self.crc = crc
        self.closed = kind == CLOSE
        self.appended_at = appended_at
        self.run_max_ts = run_max

    def _apply_entries(self, entries: Sequence[IndexEntry]) -> None:
        for entry in entries:
            if entry.kind == OPEN:
                self.base_offset = entry.base_offset
                self.head_length = entry.length
                self.floor_ts = entry.max_ts
                self.opened_at = entry.appended_at
            elif entry.kind == BATCH:
                self.min_ts = min(self.min_ts, entry.min_ts)
            if entry.flags & SYNCED:
                self.synced_offset, self.synced_position = entry.end, entry.end_position

    def has_entry(self, entry: bytes, position: int) -> bool:
        """Whether the index has this entry at a byte position. Needs no lock."""
        return files.pread(self._index_fd, len(entry), position) == entry

    def may_be_closed(self) -> bool:
        """Whether any process has closed the file, or its index cannot tell. Needs no lock."""
        entry_count = files.size(self._index_fd) // ENTRY_SIZE
        last_kind = files.peek(self._index_fd, 1, max(entry_count - 1, 0) * ENTRY_SIZE)
        return not last_kind or last_kind[0] == CLOSE

    def catch_up_locked(self) -> bool:
        """Read the index entries that other processes have added, and return whether the file accepts records.

        This handles only the common case. If it returns False, call `refresh_locked` to find the cause.
        """
        known_size = self._entry_count * ENTRY_SIZE
        size = files.size(self._index_fd)
        if size != known_size:
            entries = files.peek(self._index_fd, _CATCH_UP_BYTES, known_size)
            if len(entries) != size - known_size or not fmt.entries_valid(entries):
                return False
            self._apply_packed_entries(entries)
            self._entry_count = size // ENTRY_SIZE
        return size > 0 and not self.closed and not self.sync_failed and self._has_clean_end_locked()

    def _has_clean_end_locked(self) -> bool:
        """Whether only preallocated zeros follow the last message. A torn message starts with other bytes."""
        if self._size <= self.length:
            self._size = files.size(self._fd)
        return (
            self._size == self.length
            or files.pread(self._fd, len(PREALLOCATED_ZEROS), self.length) == PREALLOCATED_ZEROS
        )

    def is_at_path(self, *, force_stat: bool) -> bool:
        """Return whether the open data file and index have not been moved, removed or replaced.

        `force_stat` forces a stat, which also detects a changed symbolic link in the path.
        """
        resolved_paths = self._resolved_paths if force_stat else platform.linked_paths(self._links)
        if force_stat or resolved_paths != self._resolved_paths or resolved_paths is None:
            (name, index_name) = self._path_names
            (identity, index_identity) = self._identities
            if not (files.is_named(identity, name) and files.is_named(index_identity, index_name)):
                return False
            self._resolved_paths = resolved_paths
        return True

    def is_torn_locked(self) -> bool:
        """Whether a writer failed or died between writing data and completing its index entry."""
        return not self._has_clean_end_locked() or self._index_size % ENTRY_SIZE != 0

    def append_locked(
        self, topic: bytes, partition: int, messages: Sequence[EncodedMessage], now: int, sync: bool
    ) -> int:
        return run(self.append_steps(topic, partition, messages, now, sync))

    def append_steps(
        self,
        topic: bytes,
        partition: int,
        messages: Sequence[EncodedMessage],
        now: int,
        sync: bool,
        on_entries: EntriesCallback | None = None,
    ) -> Steps[int]:
        """Append messages and return the first offset. With `sync`, they are durable on return.

        `on_entries` runs just before the index entries are written. A failed write leaves the file torn, and a failed
        sync closes it.
        """
        first_offset = offset = self.end
        start = position = self.length
        appended_at = max(now, self.appended_at)
        heads: list[bytes] = []
        buffers: list[Any] = []
        for message in messages:
            field = ActiveField(topic, partition, offset, message.rows, self.synced_position, appended_at)
            heads.append(fmt.fill_field(message, field))
            buffers += (heads[-1], *message.body)
            offset += message.rows
        length = written_bytes = sum(map(len, buffers))
        if length <= _JOIN_BYTES:
            if sync and start + length > self._size:
                buffers.append(preallocation.zeros_after(start, length))
            written_bytes = files.pwrite(self._fd, b"".join(buffers), start, length)
        else:
            files.pwrite_all(self._fd, buffers, start)
        self._size = max(self._size, start + written_bytes)
        if length > (_JOIN_BYTES if sync else LARGE_BYTES):
            # Overlap disk writes with checksumming, and keep a later sync from having to write the entire file.
            try:
                files.begin_writing(self._fd, start, length)
            except OSError:
                self._fail_locked()
                raise
        crc = self.crc
        run_max = self.run_max_ts
        file_min_ts = self.min_ts
        offset = first_offset
        packed_entries: list[bytes] = []
        for head, message in zip(heads, messages, strict=True):
            rows = message.rows
            min_ts = message.min_ts
            max_ts = message.max_ts
            length = len(head) + sum(map(len, message.body))
            for buffer in (head, *message.body):
                crc = fmt.crc32c(buffer, crc)
            run_max = max(run_max, max_ts)
            file_min_ts = min(file_min_ts, min_ts)
            entry = (
                BATCH,
                SYNCED if sync else 0,
                0,
                message.layout,
                offset,
                rows,
                position,
                length,
                min_ts,
                max_ts,
                run_max,
                appended_at,
                crc,
            )
            packed_entries.append(fmt.pack_entry(entry))
            offset += rows
            position += length
        if sync:
            yield from self._sync_data_steps()
        if on_entries is not None:
            on_entries(self._entry_count * ENTRY_SIZE, packed_entries)
        self._write_entries(b"".join(packed_entries), buffers if position - start <= MAX_BYTES else None)
        self.end = offset
        self.length = position
        self.crc = crc
        self.appended_at = appended_at
        self.run_max_ts = run_max
        self.min_ts = file_min_ts
        if sync:
            self.synced_offset = offset
            self.synced_position = position
        self._entry_count += len(packed_entries)  # last, so that an interrupt causes the entries to be reread
        return first_offset

    def append_value_locked(
        self,
        template: RowsTemplate | SingleRowTemplate,
        topic: bytes,
        partition: int,
        value: Any,
        now: int,
        sync: bool,
        key: bytes | None = None,
        push_id: tuple[bytes, int] = fmt.NO_PRODUCER,
    ) -> tuple[int, int]:
        """Append one value at broker time and return its offset and timestamp. Twice as fast as `append_locked`."""
        offset = self.end
        position = self.length
        ts = max(now, self.run_max_ts, self.floor_ts)
        appended_at = max(now, self.appended_at)
        message = template.message(ts, value, topic, partition, offset, self.synced_position, appended_at, key, push_id)
        length = len(message)
        crc = fmt.crc32c(message, self.crc)
        flags = SYNCED if sync else 0
        if position + length > self._size:
            if sync:
                message += preallocation.zeros_after(position, length)
            self._size = position + files.pwrite(self._fd, message, position, length)
        else:
            files.pwrite(self._fd, message, position)
        entry = BATCH, flags, 0, template.layout, offset, 1, position, length, ts, ts, ts, appended_at, crc
        if sync:
            try:
                files.datasync(self._fd)
            except OSError:
                self._fail_locked()
                raise
        self._write_entries(fmt.pack_entry(entry), (message,) if length <= MAX_BYTES else None)
        self.end = offset + 1
        self.length = position + length
        self.crc = crc
        self.appended_at = appended_at
        self.run_max_ts = ts
        if ts < self.min_ts:
            self.min_ts = ts
        if sync:
            self.synced_offset = offset + 1
            self.synced_position = position + length
        self._entry_count += 1  # last, as above
        return offset, ts

    def _write_entries(self, entries: bytes, messages: Sequence[Any] | None) -> None:
        """Append index entries, and pass their `messages` to live readers. Given None, readers use the file."""
        position = self._entry_count * ENTRY_SIZE
        if (observer := self._observers.get(self.uuid)) is None:
            files.pwrite(self._index_fd, entries, position)
            return
        try:
            is_expected = messages is not None and observer.expect_append(self.uuid, self.end, position + len(entries))
            files.pwrite(self._index_fd, entries, position)
            if not is_expected:
                observer.on_missed_append()
            elif messages:
                observer.on_append(self.uuid, entries, b"".join(messages))
        except BaseException:
            observer.on_missed_append()
            raise

    def sync_locked(self) -> None:
        run(self.sync_steps())

    def sync_steps(self) -> Steps[None]:
        """Sync the visible records and record that in the index."""
        if self.is_synced or self.closed:
            return
        if self.sync_failed:
            yield from self.close_steps("failed")
            return
        yield from self._sync_data_steps()
        # Add an entry: rewriting the last one could tear an entry that readers rely on.
        self._add_entry(
            IndexEntry(
                SYNC,
                SYNCED,
                0,
                0,
                self.end,
                0,
                self.length,
                0,
                NO_TS,
                NO_TS,
                self.run_max_ts,
                self.appended_at,
                self.crc,
            )
        )

    def _sync_data_steps(self) -> Steps[None]:
        try:
            yield [self._fd]
        except OSError:
            self._fail_locked()
            raise

    def _fail_locked(self) -> None:
        """Close the file after a failed sync, because the page cache may show bytes that will never reach the disk."""
        self.sync_failed = True
        with contextlib.suppress(OSError):
            self._write_close_locked("failed", self.synced_offset)

    def _mark_failed_locked(self) -> None:
        """Report a failed sync to other processes when there is no space for a CLOSE entry.

        A marker byte replaces any partial entry.
        """
        files.set_size(self._index_fd, self._entry_count * ENTRY_SIZE)
        files.set_size(self._index_fd, self._entry_count * ENTRY_SIZE + len(_FAILURE_MARKER))

    def close_locked(self, reason: str) -> None:
        run(self.close_steps(reason))

    def close_steps(self, reason: str) -> Steps[None]:
        """Durably close the file at its last entry.

        After a failed sync it closes at the last durable position, because a second sync would not cover the pages that
        the first one dropped.
        """
        if self.closed:
            return
        before_blocking()
        if not self.sync_failed and not self.is_synced:
            yield from self._sync_data_steps()
        self._write_close_locked(reason, self.synced_offset if self.sync_failed else self.end)
        yield from self._sync_index_steps()
        self._is_settled = not self.sync_failed

    def _sync_index_steps(self, *other_fds: int) -> Steps[None]:
        """Sync the index, together with the descriptors in `other_fds`.

        After a failed sync, the kernel treats the unwritten pages as clean. Write the entries again, so that the next
        sync includes them.
        """
        entries = files.pread(self._index_fd, self._entry_count * ENTRY_SIZE, 0)
        try:
            yield [*other_fds, self._index_fd]
        except OSError:
            with contextlib.suppress(OSError):
                files.pwrite(self._index_fd, entries, 0)
            raise

    def _write_close_locked(self, reason: str, end: int) -> None:
        try:
            self._add_entry(self._build_close_entry(reason, end))
        except OSError:
            if self.sync_failed:  # the partial entry may have overwritten an earlier marker
                with contextlib.suppress(OSError):
                    self._mark_failed_locked()
            raise

    def _build_close_entry(self, reason: str, end: int) -> IndexEntry:
        """Build the CLOSE index entry that ends the file at offset `end`."""
        position = self.length
        crc = self.crc
        run_max = self.run_max_ts
        if end < self.end:  # a failed sync discards the unsynced records
            last_entry = self._entry_ending_at(end)
            position = last_entry.end_position
            crc = last_entry.file_crc
            run_max = last_entry.run_max_ts
        code = fmt.CLOSE_REASONS.index(reason)
        return IndexEntry(CLOSE, SYNCED, 0, 0, end, code, position, 0, NO_TS, NO_TS, run_max, self.appended_at, crc)

    def _add_entry(self, entry: IndexEntry) -> None:
        packed_entry = fmt.pack_entry(entry)
        self._write_entries(packed_entry, () if entry.kind == SYNC else None)
        self._apply_packed_entries(packed_entry)
        self._entry_count += 1

    def _entry_ending_at(self, end: int) -> IndexEntry:
        entries = fmt.unpack_entries(files.pread(self._index_fd, self._entry_count * ENTRY_SIZE, 0))
        return next(entry for entry in reversed(entries) if entry.kind != CLOSE and entry.end <= end)

    def settle_steps(self) -> Steps[None]:
        """Sync a closed file before the catalog lists it, in case the process that closed it died first."""
        if not self._is_settled:
            yield from self._sync_index_steps(self._fd)

    def highest_visible_locked(self) -> int:
        """The highest end that readers may have seen. It exceeds `end` if a failed sync discarded records."""
        # Only the final CLOSE entry can lower the end.
        first_index = max(0, self._entry_count - 2)
        entries = files.pread(self._index_fd, (self._entry_count - first_index) * ENTRY_SIZE, first_index * ENTRY_SIZE)
        return max(entry.end for entry in fmt.iter_entries(entries))

    def segment(self, schema_version: int) -> Segment:
        """The catalog row for this file once it is closed."""
        return Segment(
            self.uuid,
            "arrows",
            self.base_offset,
            self.end,
            self.length,
            self.crc,
            0,
            schema_version,
            self.min_ts,
            self.run_max_ts,
            self.last_ts,
            self.appended_at,
        )
