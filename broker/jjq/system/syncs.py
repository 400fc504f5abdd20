"""Syncs many files at once. The kernel merges syncs that run together into a few device flushes (docs/decisions/0077).

Threads only help: the caller makes every sync that none has begun. So a round also completes where no thread can
start or run, as during interpreter exit.
"""

import _thread
import contextlib
import os
import queue
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from jjq.base.forks import register_at_fork
from jjq.base.interrupts import despite_interrupts
from jjq.system import descriptors, files, platform

MAX_THREADS = 128
_IDLE_S = 5.0  # after which a thread ends


class Directory(NamedTuple):
    """A directory whose entries are to be made durable."""

    path: Path


type SyncTarget = int | Path | Directory  # a file is given by its descriptor or its path


class Sync:
    """One sync in a round. It is attempted at most once, and `error` is its failure."""

    def __init__(self, target: SyncTarget) -> None:
        self.target = target
        self.error: BaseException | None = None
        self._lock = threading.Lock()
        self._is_claimed = False

    def run(self, flush: Callable[[SyncTarget], None], error_type: type[BaseException]) -> None:
        """Make the sync, or wait for the thread that has begun it."""
        with self._lock:
            if not self._is_claimed:
                self._is_claimed = True
                try:
                    flush(self.target)
                except error_type as error:
                    self.error = error

    def cancel(self) -> None:
        with self._lock:
            self._is_claimed = True


class _Pool:
    """Threads that start on demand. Its counts are only hints, so it needs no lock that an interrupt could leak."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[tuple[Sync, Callable[[SyncTarget], None]]] = queue.SimpleQueue()
        self._threads: set[object] = set()
        self._idle_threads: set[object] = set()
        self.native_ids: set[int] = set()

    def offer(self, syncs: Sequence[Sync], flush: Callable[[SyncTarget], None]) -> None:
        """Queue syncs for the pool's threads, and start more threads if needed. The caller must run any that remain."""
        max_threads = min(MAX_THREADS, descriptors.share_of_limit(8))  # each may open a file
        with contextlib.suppress(RuntimeError):  # no thread can start
            new_thread_count = min(len(syncs) - len(self._idle_threads), max_threads - len(self._threads))
            for _ in range(new_thread_count):
                token = object()
                _thread.start_new_thread(self._work, (token,))  # `Thread.start` would wait for each one
                self._threads.add(token)
        if max_threads and self._threads:
            for sync in syncs:
                self._queue.put((sync, flush))

    def _work(self, token: object) -> None:
        """Run queued syncs until none has arrived for `_IDLE_S`. `token` identifies this thread in the pool's sets."""
        self.native_ids.add(native_id := threading.get_native_id())
        with contextlib.suppress(queue.Empty):
            while True:
                self._idle_threads.add(token)
                sync, flush = self._queue.get(timeout=_IDLE_S)
                self._idle_threads.discard(token)
                sync.run(flush, BaseException)
                del sync, flush
        self._idle_threads.discard(token)
        self._threads.discard(token)
        self.native_ids.discard(native_id)


_pool = _Pool()


def _after_fork() -> None:
    global _pool
    _pool = _Pool()


register_at_fork(after_in_child=_after_fork)


def thread_ids() -> set[int]:
    """The kernel's IDs of the threads that help with rounds."""
    return _pool.native_ids.copy()


def run_round(syncs: Sequence[Sync]) -> None:
    """Run the syncs concurrently, and record each failure in that sync's `error`.

    No sync is still running when this ends, even after an interrupt, so the caller may close the descriptors.
    """
    if len(syncs) == 1 or not platform.FLUSHES_SEPARATELY:
        _run_overlapped(syncs, _sync_target)
        return
    # On macOS, fsync only hands the data to the drive. Do that for every file, then flush each device once.
    _run_overlapped(syncs, _write_back)
    syncs_by_device: dict[int, list[Sync]] = {}
    for sync in syncs:
        try:
            if sync.error is None:
                name = sync.target.path if isinstance(sync.target, Directory) else sync.target
                syncs_by_device.setdefault(os.stat(name).st_dev, []).append(sync)
        except OSError as error:
            sync.error = error
    for group in syncs_by_device.values():
        try:
            _sync_target(group[0].target)
        except OSError as error:
            for sync in group:
                sync.error = error


def sync_all(targets: Sequence[SyncTarget]) -> None:
    """Make files and directories durable in one round. Raises the first OSError, which must not be retried."""
    run_round(syncs := [Sync(target) for target in dict.fromkeys(targets)])
    for sync in syncs:
        if sync.error is not None:
            raise sync.error


def _run_overlapped(syncs: Sequence[Sync], flush: Callable[[SyncTarget], None]) -> None:
    try:
        if len(syncs) > 1:
            # The pool's threads work from the last sync backwards, while this thread starts with the first.
            _pool.offer(syncs[:0:-1], flush)
        for sync in syncs:
            sync.run(flush, OSError)
    except BaseException:
        despite_interrupts(_cancel_all, syncs)
        raise


def _cancel_all(syncs: Sequence[Sync]) -> None:
    for sync in syncs:
        sync.cancel()


def _sync_target(target: SyncTarget) -> None:
    if isinstance(target, Directory):
        files.sync_dir(target.path)
    else:
        _with_descriptor(target, files.datasync)


def _write_back(target: SyncTarget) -> None:
    _with_descriptor(target.path if isinstance(target, Directory) else target, os.fsync)


def _with_descriptor(file: int | Path, call: Callable[[int], None]) -> None:
    if isinstance(file, int):
        call(file)
        return
    fd = files.open_ro(file)
    try:
        call(fd)
    finally:
        files.close(fd)
