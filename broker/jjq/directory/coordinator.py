"""Coordination on one machine, through file locks and file notifications. The kernel frees a dead process's locks.

| File in the store | Purpose |
|---|---|
| `maintenance.lock`, `objects.lock`, `subscribers/<id>.lock` | Plain locks |
| `channels/<id>/<consumer>.lock` | Locked while the consumer lives |
| `pubsub/<id>.lock` and `.json` | Locked while the subscription lives; its names and patterns |
| `topics/<id>/holders/<id>` | Locked while the holder lives; its next offset in each partition |
| `channels/<id>/ring`, `catalog.lock`, a partition's `lock` | Written to wake listeners |
| `channels/<id>/ring` | Also locked by the process that watches the channel |
"""

import contextlib
import json
import struct
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path

from jjq.base import filesystem
from jjq.base.forks import register_at_fork
from jjq.base.patterns import compile_glob
from jjq.storage.coordinator import Duty, Subscription
from jjq.system import descriptors, files
from jjq.system.liveness import LivenessLock, is_locked
from jjq.system.notification import Listener

_INT64 = struct.Struct("<q")
_STALE_S = 60.0  # a younger consumer file may not be locked yet
_IDLE_S = 5.0  # the thread of a watch lock ends after this long without a wait


class FileLock:
    """An open lock file.

    It is released by closing, not unlocking, so a forked child leaves the parent's lock intact.
    """

    def __init__(self, path: Path) -> None:
        self.fd = -1
        with files.translate_errors("lock", path):
            self.fd = files.open_lock(path)
        _locks.add(self)

    def close(self) -> None:
        fd = self.fd
        self.fd = -1
        if fd >= 0:
            with contextlib.suppress(OSError):
                files.close(fd)

    __del__ = close


_locks: weakref.WeakSet[FileLock] = weakref.WeakSet()
register_at_fork(after_in_child=lambda: [lock.close() for lock in list(_locks)])  # type: ignore[func-returns-value]


class FileWatchLock:
    """Implements `WatchLock`. A wait for a file lock cannot be cancelled, so it has a thread of its own."""

    schedules_checks = False

    def __init__(self, path: Path, acquired: Callable[[], None]) -> None:
        self._file = FileLock(path)
        self._on_acquired = acquired
        self._mutex = threading.RLock()
        self._state_changed = threading.Condition(self._mutex)
        self.is_held = self._is_wanted = self._is_queued = self._has_thread = self._is_closed = False
        _watch_locks.add(self)

    def acquire(self) -> bool:
        """Returns whether this process holds the lock. If not, a thread waits for it and then calls `_on_acquired`."""
        with self._mutex:
            self._is_wanted = not self._is_closed
            if self._is_wanted and not (self.is_held or self._is_queued):
                try:
                    self.is_held = files.try_fair_lock(self._file.fd)
                except OSError:
                    # Proceed as the holder. The lock only saves work, so several watchers are harmless.
                    self.is_held = True
                if not self.is_held:
                    self._is_queued = True
                    self._state_changed.notify()
                    if not self._has_thread:
                        threading.Thread(target=self._run, name="jjq-watch-lock", daemon=True).start()
                        self._has_thread = True
            return self.is_held

    def release(self) -> None:
        with self._mutex:
            self._is_wanted = False
            if self.is_held:
                with contextlib.suppress(OSError):
                    files.set_lock(self._file.fd, files.UNLOCK)
                self.is_held = False

    def _run(self) -> None:
        """Waits for the file lock whenever `acquire` has queued for it. The thread ends when idle or closed."""
        while True:
            with contextlib.suppress(OSError):
                files.lock_fairly(self._file.fd)
            with self._mutex:
                self._is_queued = False
                self.is_held = True
                if not (is_wanted := self._is_wanted):
                    self.release()
            if is_wanted:
                self._on_acquired()
            with self._mutex:
                self._state_changed.wait_for(lambda: self._is_queued or self._is_closed, _IDLE_S)
                if not self._is_queued:
                    self._has_thread = False
                    if self._is_closed:
                        self._file.close()
                    return

    def close(self) -> None:
        with self._mutex:
            self.release()
            self._is_closed = True
            self._state_changed.notify()
            if not self._has_thread:
                self._file.close()
        _watch_locks.discard(self)


_watch_locks: weakref.WeakSet[FileWatchLock] = weakref.WeakSet()


def _remove(*paths: Path) -> None:
    for path in paths:
        with contextlib.suppress(OSError):
            files.unlink(path)


def _read_integers(path: Path) -> list[int]:
    content = path.read_bytes()
    return list(struct.unpack_from(f"<{len(content) // _INT64.size}q", content))


class FileRegistration:
    """Implements `Registration`."""

    def __init__(self, root: Path, check_store: Callable[[], None]) -> None:
        self._root = root
        self._directory = root / "pubsub"
        self._check_store = check_store
        self._lock: LivenessLock | None = None
        self.id: str | None = None

    def announce(self, names: Iterable[str], patterns: Iterable[str]) -> None:
        with files.translate_errors("subscribe in", self._directory):
            if self.id is None:
                self._check_store()
                files.make_dirs(self._directory, within=self._root)
                self._lock = LivenessLock(self._root, self._directory / f"{uuid.uuid4().hex}.lock")
                self.id = self._lock.path.stem
            temporary_path = self._directory / f"{self.id}.new"
            temporary_path.write_text(
                json.dumps({"names": sorted(names), "patterns": sorted(patterns)}), encoding="utf-8"
            )
            files.replace(temporary_path, temporary_path.with_suffix(".json"))

    def withdraw(self) -> None:
        if self._lock is not None:
            _remove(self._lock.path.with_suffix(".json"), self._lock.path)
            self.forget()

    def forget(self) -> None:
        lock = self._lock
        self._lock = None
        self.id = None
        if lock is not None:
            lock.close(remove=False)


class FileHold:
    """Implements `TopicHold`."""

    def __init__(self, root: Path, directory: Path, publish: bool) -> None:
        self._root = root
        self._positions: dict[int, int] = {}
        with files.translate_errors("hold", directory):
            files.make_dirs(directory, within=root)
            self._lock = LivenessLock(root, directory / uuid.uuid4().hex, private=publish)

    def advance(self, positions: Mapping[int, int], *, publish: bool) -> None:
        """Records this holder's next offset in each partition. With `publish`, other processes can see it."""
        with contextlib.suppress(OSError):  # at worst, the topic appears fuller than it is
            lock = self._lock
            if lock.shared and lock.fd >= 0:
                self._positions.update(positions)
                if not publish:
                    return
                # The topic's policy now needs published positions. A lock file that several holders share cannot store
                # them, so switch to a private file.
                self._lock = LivenessLock(self._root, lock.path.with_name(uuid.uuid4().hex), private=True)
                positions = self._positions
                lock.close(remove=True)
            for partition, offset in positions.items():
                files.pwrite(self._lock.fd, _INT64.pack(offset), partition * _INT64.size)

    def close(self, *, remove: bool) -> None:
        self._lock.close(remove=remove)


class LocalCoordinator:
    """Implements `Coordinator` for a store directory.

    `check_store` raises if the directory has been replaced; it runs first so that no file is created in another store.
    """

    shares_maintenance = False

    def __init__(self, root: Path, check_store: Callable[[], None]) -> None:
        self._root = root
        self._check_store = check_store
        self._joins_until_sweep: dict[int, int] = {}  # by channel ID

    def listener(self, on_arm: Callable[[], bool], channel: int | None, topic_list: bool) -> Listener:
        paths = [self._root / "catalog.lock"] if topic_list else []
        paths += [] if channel is None else [self._channel_dir(channel) / "ring"]
        return Listener(lambda: paths if on_arm() else None)

    def notify_topic(self, topic_id: str) -> None:
        files.wake_watchers(self._root / f"topics/{topic_id}/0/lock")

    def notify_channel(self, channel_id: int) -> None:
        files.wake_watchers(self._channel_dir(channel_id) / "ring")

    def notify_topic_list(self) -> None:
        files.wake_watchers(self._root / "catalog.lock")

    def maintenance_lock(self) -> contextlib.AbstractContextManager[bool]:
        return self._lock_file(self._root / "maintenance.lock", shared=False)

    def claim(self, duty: Duty, names: Collection[str]) -> contextlib.AbstractContextManager[set[str]]:
        return contextlib.nullcontext(set(names))

    def objects_lock(self, *, shared: bool) -> contextlib.AbstractContextManager[bool]:
        return self._lock_file(self._root / "objects.lock", shared=shared)

    @contextlib.contextmanager
    def _lock_file(self, path: Path, *, shared: bool) -> Iterator[bool]:
        self._check_store()
        with contextlib.closing(FileLock(path)) as lock:
            with files.translate_errors("lock", path):
                has_lock = files.lock(lock.fd, shared=shared, wait=shared)
            yield has_lock

    def lock_subscriber(self, subscriber_id: str) -> FileLock | None:
        self._check_store()
        path = self._root / f"subscribers/{subscriber_id}.lock"
        with files.translate_errors("lock", path):
            files.make_dirs(path.parent, within=self._root)
            lock = FileLock(path)
            return lock if files.lock(lock.fd, wait=False) else None

    def forget_subscriber(self, subscriber_id: str) -> None:
        _remove(self._root / f"subscribers/{subscriber_id}.lock")  # safe, because IDs are never reused

    def _channel_dir(self, channel_id: int) -> Path:
        return self._root / f"channels/{channel_id}"

    def join_channel(self, channel_id: int, consumer: str) -> LivenessLock:
        self._check_store()
        directory = self._channel_dir(channel_id)
        with files.translate_errors("join a channel in", directory):
            self._remove_dead_consumers(channel_id)
            files.make_dirs(directory, within=self._root)
            files.close(files.open_lock(directory / "ring"))
            return LivenessLock(self._root, directory / f"{consumer}.lock")

    def _remove_dead_consumers(self, channel_id: int) -> None:
        """Removes the lock files of consumers that died before they were registered in the catalog.

        Every join calls this method. The more files a channel has, the more calls skip the scan.
        """
        joins_left = self._joins_until_sweep[channel_id] = self._joins_until_sweep.get(channel_id, 0) - 1
        if joins_left > 0:
            return
        paths = filesystem.entries(self._channel_dir(channel_id))
        self._joins_until_sweep[channel_id] = len(paths) // 2
        for path in paths:
            with contextlib.suppress(OSError):
                if path.suffix == ".lock" and time.time() - path.stat().st_mtime > _STALE_S and not is_locked(path):
                    files.unlink(path)

    def dead_consumers(self, channel_id: int, consumers: Collection[str]) -> list[str]:
        directory = self._channel_dir(channel_id)
        return [consumer for consumer in consumers if not is_locked(directory / f"{consumer}.lock")]

    def watch_lock(self, channel_id: int, on_acquired: Callable[[], None]) -> FileWatchLock | None:
        if len(_watch_locks) >= descriptors.share_of_limit(32):  # each needs a descriptor
            return None
        return FileWatchLock(self._channel_dir(channel_id) / "ring", on_acquired)

    def forget_consumer(self, channel_id: int, consumer: str) -> None:
        _remove(self._channel_dir(channel_id) / f"{consumer}.lock")

    def forget_channel(self, channel_id: int) -> None:
        self.notify_channel(channel_id)
        self._joins_until_sweep.pop(channel_id, None)
        with contextlib.suppress(OSError):
            _remove(*filesystem.entries(self._channel_dir(channel_id)))
            files.remove_dir(self._channel_dir(channel_id))

    def registration(self) -> FileRegistration:
        return FileRegistration(self._root, self._check_store)

    def subscriptions(self) -> list[Subscription]:
        """Returns the live subscriptions of all processes, and removes the files of dead ones."""
        subscriptions = []
        with files.translate_errors("list", self._root / "pubsub"):
            paths = filesystem.entries(self._root / "pubsub", "*.json")
        for path in paths:
            # Skip a subscription whose files are being changed or removed.
            with contextlib.suppress(OSError, ValueError, RecursionError):
                if is_locked(path.with_suffix(".lock")):
                    body = json.loads(path.read_text(encoding="utf-8"))
                    subscriptions.append(
                        Subscription(
                            set(body["names"]), {pattern: compile_glob(pattern) for pattern in body["patterns"]}
                        )
                    )
                else:
                    _remove(path.with_suffix(".lock"), path)
        return subscriptions

    def hold_topic(self, topic_id: str, *, publish: bool) -> FileHold:
        return FileHold(self._root, self._root / f"topics/{topic_id}/holders", publish)

    def holders(self, topic_id: str) -> list[dict[int, int]]:
        holder_positions = []
        directory = self._root / f"topics/{topic_id}/holders"
        with files.translate_errors("read", directory):
            for path in filesystem.entries(directory):
                with contextlib.suppress(FileNotFoundError):  # the holder has just left
                    if is_locked(path):
                        holder_positions.append(dict(enumerate(_read_integers(path))))
                    else:
                        _remove(path)
        return holder_positions

    def add_dropped(self, topic_id: str, rows: int) -> None:
        with contextlib.suppress(OSError):
            path = self._root / f"topics/{topic_id}/dropped"
            fd = files.open_lock(path)
            try:
                files.lock(fd)
                files.pwrite(fd, _INT64.pack(sum(_read_integers(path)[:1]) + rows), 0)
            finally:
                files.close(fd)

    def count_dropped(self, topic_id: str) -> int:
        with contextlib.suppress(OSError):
            return sum(_read_integers(self._root / f"topics/{topic_id}/dropped")[:1])
        return 0
