"""Appending to one partition.

`group_commit.py` groups the requests of threads, and `peer_sync.py` exchanges requests with other processes. The
lock order is the partition's mutex, its `lock` file, and then the catalog's lock.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from jjq.base.blocking import WouldBlock, before_blocking, without_blocking
from jjq.base.clock import now_us
from jjq.base.names import check_name_is_current
from jjq.catalog.base import Catalog
from jjq.directory.log.active import ActiveFile, EntriesCallback
from jjq.directory.log.peer_sync import END_ROUND, PeerAnswer, PeerRequest, PeerSync
from jjq.directory.log.rolling import Partition
from jjq.directory.log.rounds import Steps, run
from jjq.directory.space import Disk
from jjq.errors import StoreError, TopicDeleted
from jjq.format.codec import ENTRY_SIZE, NO_PRODUCER, EncodedMessage
from jjq.format.contracts import LogSettings, TopicMetadataSource
from jjq.format.requests import Append, MorePartitions, Request, build_value_request, encode_all
from jjq.format.row_template import MAX_ROW_BYTES, SingleRowTemplate
from jjq.storage.group_commit import GroupCommit
from jjq.system import files, platform
from jjq.system.posix import fcntl

_MAX_POLLS = 30  # checks for an answer before queueing for the lock
_MAX_ROUNDS = 3  # after this many rounds without an answer, the lock holders are not writing for others


class EncodedRequests(NamedTuple):
    """The messages of some requests in a schema version, and the requests of each message."""

    version: int
    request_count: int
    groups: list[list[Request]]
    messages: list[EncodedMessage]


def _acknowledge(requests: list[Request], offset: int, timestamp: int) -> None:
    for request in requests:
        request.timestamp = timestamp if request.stamps is None else request.stamps[0]
        request.offset = offset  # set last, because it acknowledges the request
        offset += request.rows


def _raise_first_error(requests: list[Request]) -> None:
    for request in requests:
        if request.error is not None:
            raise request.error


def _writes_for_peers(settings: LogSettings) -> bool:
    """Whether the lock holder also writes the values that other processes are waiting to push."""
    return settings.sync == "always" and settings.template is not None


class PartitionLog(Partition):
    """Appends to one partition, for all threads of this process."""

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
        request_sync: Callable[[PartitionLog, float], None],
        disk: Disk,
    ) -> None:
        super().__init__(
            directory, topic_id, partition, catalog, metadata, boot_id, relative_path, grace_us, check_catalog
        )
        self._request_sync = request_sync  # schedules a sync within the given number of seconds
        self.disk = disk
        self._groups: GroupCommit[Request] = GroupCommit(self._mutex)

    def append(self, request: Request) -> None:
        """Append a request and return once it is as durable as the topic promises.

        Raises StoreError, DamagedSegment, TopicDeleted or MorePartitions. None of the request is visible then, unless
        the error reports an unknown outcome.
        """
        self.disk.admit(self.directory, request.size)
        if type(request) is Append and self._groups.is_idle() and (template := self._template_for(request)):
            with self._mutex:
                if self._run_write(self._write_row, request, template):
                    return
        self._groups.submit(request, self._write)

    def append_all(self, requests: list[Request]) -> None:
        """Append several requests with one write and one sync. Raises the first of their errors."""
        with self._mutex:
            self._write(requests)
        _raise_first_error(requests)

    def append_now(self, requests: list[Request]) -> None:
        """Append requests without waiting for a lock, a sync or the catalog. Call it under `without_blocking`.

        Raises WouldBlock, with nothing written, if it would have to wait.
        """
        if not self._mutex.acquire(blocking=False):
            raise WouldBlock
        try:
            settings = self._settings
            if settings is None or settings.sync == "always" or self._lock_fd < 0 or not self._catalog_checked:
                raise WouldBlock
            self._write(requests, wait=False)
        finally:
            self._mutex.release()
        _raise_first_error(requests)

    def append_unsynced(self, requests: list[Request]) -> bool:
        """Append requests and return True, or write nothing and return False if that needs a sync or the catalog."""
        settings = self._settings
        request = requests[0]
        if settings is None or settings.sync == "always":
            return False
        template = self._template_for(request) if len(requests) == 1 and type(request) is Append else None
        try:
            with self._mutex:
                if template is None or not without_blocking(self._run_write, self._write_row, request, template):
                    without_blocking(self._write, requests)
        except WouldBlock:
            return False
        _raise_first_error(requests)
        return True

    def try_lock_for_sync(self, locks: contextlib.ExitStack) -> bool:
        """Try to lock the partition until `locks` closes, without waiting. Returns whether it is locked.

        It fails unless the partition's files are open, its topic syncs every append, and no other writer has the lock.
        """
        if self._settings is None or self._settings.sync != "always" or not self._mutex.acquire(blocking=False):
            return False
        locks.callback(self._mutex.release)
        if self._lock_fd < 0 or self._suspended is not None:
            return False
        # `_run_write` always ends by unlocking the file, so an empty write serves as the unlock.
        locks.callback(self._run_write, lambda: None)
        try:
            if (is_locked := files.try_fair_lock(self._lock_fd)) and self._peer_sync is not None:
                self._peer_sync.begin_round_locked()
        except OSError:
            # The caller falls back to an ordinary append, which reports the error.
            return False
        return is_locked

    def _template_for(self, request: Append) -> SingleRowTemplate | None:
        """Return the template that encodes a single small row quickly, or None if the request does not qualify."""
        settings = self._settings
        if request.rows != 1 or request.size > MAX_ROW_BYTES or request.batch is not None or request.stamps is not None:
            return None
        if request.sequenced is not None:
            return None
        if settings is None or _writes_for_peers(settings) or (request.headers is None and request.row_format is None):
            return None
        return self._metadata.row_template(request.version)

    def _write_row(self, request: Append, template: SingleRowTemplate) -> bool:
        """Write a one-row request directly, without batching it with other threads' requests.

        Returns False, without writing, if the topic's name, schema, sync mode or partition count no longer allows that.
        """
        self._lock()
        now = now_us()
        active = self._writable_file_locked(now)
        settings = self._settings
        assert settings is not None
        if (
            settings.schema_version != request.version
            or request.topic_name not in (settings.topic_name, None)
            or _writes_for_peers(settings)
            or 0 < request.partition_count < settings.partitions
        ):
            return False
        if sync := settings.sync == "always":
            before_blocking()
        headers = request.headers[0] if request.headers else None
        key = request.keys[0] if request.keys else None
        row = request.values if request.row_format is None else request.values[0]
        push_id = request.producer, request.sequence
        request.offset, request.timestamp = active.append_value_locked(
            template, self._topic_bytes, self.partition, (headers, row), now, sync, key, push_id
        )
        return True

    def append_value(
        self,
        version: int,
        value: bytes,
        partition_count: int = 0,
        key: bytes | None = None,
        push_id: tuple[bytes, int] = NO_PRODUCER,
        topic_name: str | None = None,
    ) -> tuple[int, int]:
        """Append one value, without headers and at broker time, to a topic without a schema.

        Returns its offset and timestamp. Without contention, this needs no request object or group.
        """
        self.disk.admit(self.directory, len(value))
        if self._groups.is_idle():
            with self._mutex:
                return self._run_write(self._write_value, value, partition_count, key, push_id, topic_name)
        request = build_value_request(version, value, partition_count, key, push_id, topic_name)
        self._groups.submit(request, self._write)
        return request.offset, request.timestamp

    def _write(self, requests: list[Request], *, wait: bool = True) -> None:
        """Write a group and set the result of each request. The caller holds the mutex."""
        self._run_write(self._write_group, requests, wait)

    def _run_write[Result](self, write: Callable[..., Result], *args: Any) -> Result:
        """Call a function that takes the file lock, then unlock and schedule a background sync if one is needed."""
        try:
            result = write(*args)
        except OSError as error:
            raise files.to_store_error(error, "append to", self.directory) from error
        finally:
            # Unlock with direct system calls: a Python function could be interrupted on entry.
            try:
                if self._lock_fd >= 0:
                    files.set_lock(self._lock_fd, files.UNLOCK)
            finally:
                if self._peer_sync is not None:
                    try:
                        fcntl.fcntl(self._peer_sync.fd, platform.LOCK_TRY, END_ROUND)
                    finally:
                        self._peer_sync.leave()
        self.schedule_sync()
        return result

    def schedule_sync(self) -> None:
        settings = self._settings
        if settings is not None and settings.sync == "interval":
            self._request_sync(self, settings.sync_interval_ms / 1000)

    def _write_value(
        self, value: bytes, partition_count: int, key: bytes | None, push_id: tuple[bytes, int], topic_name: str | None
    ) -> tuple[int, int]:
        """Write one value, and return its offset and timestamp.

        If the topic syncs every append, processes share a sync: the one that holds the partition lock also writes the
        values of those that are waiting.
        """
        if self._settings is None or self._settings.sync != "always":
            self._lock()
        elif (answer := self._lock_or_ask(value, partition_count, key, push_id, topic_name)) is not None:
            return answer.offset, answer.ts
        now = now_us()
        active = self._writable_file_locked(now)
        settings = self._settings
        assert settings is not None
        if topic_name != settings.topic_name:
            self._check_name(topic_name)
        if 0 < partition_count < settings.partitions:
            raise MorePartitions
        version = settings.schema_version
        sync = settings.sync == "always"
        if sync and (peers := self._peer_requests_locked(settings)):
            request = build_value_request(version, value, partition_count, key, push_id, topic_name)
            groups, messages = encode_all([request, *peers], self._metadata, version)
            return run(self._append_encoded_steps(active, [request], groups, messages, peers, now, sync))[1:]
        assert settings.template is not None
        return active.append_value_locked(
            settings.template, self._topic_bytes, self.partition, value, now, sync, key, push_id
        )

    def encode(self, requests: list[Request]) -> EncodedRequests:
        """Encode requests as messages.

        Encoding needs only the schema, so it happens before locking. Timestamps are assigned under the lock.
        """
        version = (self._settings or self._metadata.settings()).schema_version
        return EncodedRequests(version, len(requests), *encode_all(requests, self._metadata, version))

    def _write_group(self, requests: list[Request], wait: bool) -> None:
        encoding = self.encode(requests)
        if wait:
            self._lock()
        elif not files.lock(self._lock_fd, wait=False):
            raise WouldBlock
        now = now_us()
        run(self.append_steps(requests, encoding, self._writable_file_locked(now), now))

    def has_more_partitions_locked(self, partition_count: int) -> bool:
        assert self._settings is not None
        return 0 < partition_count < self._settings.partitions

    def append_steps(
        self, requests: list[Request], encoding: EncodedRequests, active: ActiveFile, now: int
    ) -> Steps[None]:
        """Append requests to a writable active file, and set the offset or error of each.

        Batches that an idempotent producer has resent are acknowledged without being written again. `encoding` was made
        before locking, and is redone if some requests are left out or the schema has changed.
        """
        settings = self._settings
        assert settings is not None
        sync = settings.sync == "always"
        if sync:
            before_blocking()
        for request in requests:
            request.error = MorePartitions() if 0 < request.partition_count < settings.partitions else None
            if request.topic_name != settings.topic_name:
                try:
                    self._check_name(request.topic_name)
                except TopicDeleted as error:
                    request.error = error
        valid_requests = [request for request in requests if request.error is None]
        screening = None
        if any(request.sequenced for request in valid_requests):
            screening = yield from self._producers.screen_steps(active, valid_requests, now)
            valid_requests = screening.new_requests
        acknowledgement: tuple[list[Request], int, int] = [], active.end, now
        if valid_requests:
            version, count, groups, messages = encoding
            if len(valid_requests) < count or settings.schema_version != version:
                groups, messages = encode_all(valid_requests, self._metadata, settings.schema_version)
            if peers := self._peer_requests_locked(settings):
                groups.append([*peers])
                messages += encode_all(peers, self._metadata, settings.schema_version)[1]
            acknowledgement = yield from self._append_encoded_steps(
                active, valid_requests, groups, messages, peers, now, sync
            )
        if screening is not None:
            self._producers.settle(screening, acknowledgement[0])
        _acknowledge(*acknowledgement)

    def _check_name(self, topic_name: str | None) -> None:
        """Raise TopicDeleted if a writer's name for the topic is out of date. None accepts any name."""
        if topic_name is not None:
            check_name_is_current(self.topic_id, self._metadata.settings().topic_name, topic_name)

    def _may_have_other_name(self, topic_name: str | None) -> bool:
        """Whether only the lock holder could tell that a writer's name is current. A rename closes the active file."""
        active = self._active
        settings = self._settings
        if topic_name is None:
            return False
        return active is None or settings is None or settings.topic_name != topic_name or active.may_be_closed()

    def _lock_or_ask(
        self, value: bytes, partition_count: int, key: bytes | None, push_id: tuple[bytes, int], topic_name: str | None
    ) -> PeerAnswer | None:
        """Take the partition lock, or ask the process that holds it to write the value.

        Returns that process's answer if it wrote the value, or None once this process has the lock. In both cases the
        caller must unlock.
        """
        fd = self._lock_fd
        peer_sync = self._peer_sync
        if not files.try_fair_lock(fd):
            # The `waiting` file has no room for a producer or a name.
            needs_lock = push_id is not NO_PRODUCER or self._may_have_other_name(topic_name)
            if peer_sync is None or needs_lock or not peer_sync.ask(value, partition_count, key):
                files.lock_fairly(fd)
                self._open_peer_sync()
                if self._peer_sync is not None:
                    self._peer_sync.claim_slot_locked()
            elif (answer := self._await_answer(peer_sync)) is not None:
                return answer
        if self._peer_sync is not None:
            self._peer_sync.begin_round_locked()
        return None

    def _await_answer(self, peer_sync: PeerSync) -> PeerAnswer | None:
        """Wait for the process that holds the partition lock to write this process's value, and return its answer.

        If this process gets the lock first, it withdraws the request and returns None. After too many polls, or too
        many writes (rounds) by others without an answer, it queues for the lock.
        """
        fd = self._lock_fd
        seen_rounds = set()
        for _ in range(_MAX_POLLS):
            seen_rounds.add(peer_sync.await_round())
            if (answer := self._confirmed_answer(peer_sync)) is not None:
                return answer
            if len(seen_rounds) > _MAX_ROUNDS:
                files.lock_fairly(fd)
                break
            if files.try_fair_lock(fd):
                break
            os.sched_yield()  # the lock holder has not announced its round yet
        else:
            files.lock_fairly(fd)
        if (answer := self._confirmed_answer(peer_sync)) is None:
            peer_sync.withdraw()
        return answer

    def _confirmed_answer(self, peer_sync: PeerSync) -> PeerAnswer | None:
        """Return another process's answer that it wrote this process's value, if the index confirms the write.

        None means that the value is not written yet. While this process holds the partition lock, that cannot change.
        Raises StoreError if the outcome cannot be read.
        """
        active = self._active
        try:
            answer = peer_sync.answer()
            if answer is None:
                return None
            if active is not None and active.uuid == answer.uuid.hex():
                return answer if active.has_entry(answer.entry, answer.position) else None
            return answer if peer_sync.is_committed(answer) else None
        except OSError as error:
            raise StoreError(
                f"cannot tell whether another process wrote this push to {self.directory}: "
                f"{error.strerror or error}; check whether the record was written before retrying",
                operation="append to",
                path=str(self.directory),
                errno=error.errno,
                outcome="unknown",
            ) from error

    def _peer_requests_locked(self, settings: LogSettings) -> list[PeerRequest]:
        """The requests of other processes that are valid under the current settings."""
        if self._peer_sync is None or not _writes_for_peers(settings):
            return []
        partitions = settings.partitions
        return [
            request for request in self._peer_sync.requests_locked() if not 0 < request.partition_count < partitions
        ]

    def _build_reply(
        self, peers: list[PeerRequest], active: ActiveFile, offset: int, timestamp: int
    ) -> EntriesCallback:
        """Build the callback that tells other processes their offsets, just before the index entries are written.

        The records of `peers` start at `offset` and are in the last message, so the last index entry commits them.
        """

        def reply(position: int, entries: list[bytes]) -> None:
            assert self._peer_sync is not None
            position += (len(entries) - 1) * ENTRY_SIZE
            self._peer_sync.reply_locked(peers, active.uuid, position, offset, timestamp, entries[-1])

        return reply

    def _append_encoded_steps(
        self,
        active: ActiveFile,
        requests: list[Request],
        groups: list[list[Request]],
        messages: list[EncodedMessage],
        peers: list[PeerRequest],
        now: int,
        sync: bool,
    ) -> Steps[tuple[list[Request], int, int]]:
        """Append this process's requests followed by those of other processes, and answer the latter.

        Returns this process's successful requests, their first offset and the timestamp.
        """
        timestamp = max(now, active.last_ts)
        offset = active.end
        messages = [
            message.with_timestamp(timestamp) if group[0].stamps is None else message
            for message, group in zip(messages, groups, strict=True)
        ]
        reply = (
            self._build_reply(peers, active, offset + sum(request.rows for request in requests), timestamp)
            if peers
            else None
        )
        try:
            yield from active.append_steps(self._topic_bytes, self.partition, messages, now, sync, reply)
        except OSError as error:
            requests = self._written_before_error_locked(active, requests, offset, error)
        return requests, offset, timestamp

    def _written_before_error_locked(
        self, active: ActiveFile, requests: list[Request], end: int, error: OSError
    ) -> list[Request]:
        """Return the requests whose index entries were written before an append at `end` failed.

        The other requests get `error` as their result. If no request was written, `error` is raised instead.
        """
        try:
            active.refresh_locked()
        except OSError as read_error:
            raise StoreError(
                f"cannot append to {self.directory}: {error.strerror or error}; its index cannot be read either, "
                f"so check whether the records were written before pushing them again",
                operation="append to",
                path=str(self.directory),
                errno=error.errno,
                outcome="unknown",
            ) from read_error
        if active.end <= end:
            raise error
        for request in requests:
            end += request.rows
            if end > active.end:
                request.error = files.to_store_error(error, "append to", self.directory)
                request.error.__cause__ = error
        return [request for request in requests if request.error is None]

    def after_fork(self) -> None:
        """Drop the parent's groups, whose threads do not exist in the child."""
        super().after_fork()
        self._groups = GroupCommit(self._mutex)
