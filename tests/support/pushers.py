"""Simulate concurrent writer processes. Each store handle has its own lock descriptors, as a process would."""

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jjq
from jjq.directory.log import peer_sync
from jjq.directory.log.partition import PartitionLog
from jjq.format.codec import BATCH, ENTRY_SIZE, unpack_entries
from jjq.system import files
from tests.support.stores import paths


class Pusher:
    """A separate store handle that pushes one value from a thread."""

    def __init__(self, path: Path, meet: bool) -> None:
        self.store = jjq.open(path, maintenance=False)
        self.topic = self.store.topic("t")
        self.log: PartitionLog = self.store.context.logs[self.topic.id, 0]
        self.offset: int | None = None
        self.error: BaseException | None = None
        self._thread: threading.Thread | None = None
        if meet:
            self.join_shared_sync()

    def join_shared_sync(self) -> None:
        self.topic.push(b"met")  # opens the partition's files
        with self.log.exclusive_lock():
            self.log._open_peer_sync()
            assert self.log._peer_sync is not None
            self.log._peer_sync.claim_slot_locked()

    @property
    def slot(self) -> int:
        assert self.log._peer_sync is not None
        return self.log._peer_sync._slot

    def dies(self) -> None:
        """Release this writer's locks, as the kernel does when a process is killed."""
        waits, self.log._peer_sync = self.log._peer_sync, None
        assert waits is not None
        waits.close()

    def asks(self) -> bool:
        with paths(self.store.path, "waiting")[0].open("rb") as file:
            numbers = file.read(peer_sync.NUMBERS.size).ljust(peer_sync.NUMBERS.size, b"\0")
        return bool(peer_sync.NUMBERS.unpack(numbers)[self.slot])

    def push(self, value: bytes, **options: Any) -> None:
        """Push from a thread, and return once the push is waiting for the lock holder."""

        def run() -> None:
            try:
                self.offset = self.topic.push(value, **options).offset
            except BaseException as error:
                self.error = error

        self._thread = threading.Thread(target=run)
        self._thread.start()
        while not self.asks() and self._thread.is_alive():
            os.sched_yield()

    def join(self) -> int | None:
        assert self._thread is not None
        self._thread.join(30)
        assert not self._thread.is_alive()
        return self.offset


@contextlib.contextmanager
def partition_lock_held(path: Path) -> Iterator[None]:
    """Hold the partition lock without pushing or serving waiting writers."""
    fd = files.open_rw(paths(path, "lock")[0])
    try:
        assert files.lock(fd, wait=False)
        yield
    finally:
        files.close(fd)


def values(path: Path) -> list[bytes]:
    with jjq.open(path, maintenance=False) as store:
        found = store.topic("t").read().read_all()["value"].to_pylist()
    return [value for value in found if value != b"met"]


def groups(path: Path) -> list[int]:
    """Return the row count of each record batch in all files."""
    entries = [entry for each in paths(path, "*.index") for entry in unpack_entries(complete_entries(each))]
    return [entry.rows for entry in entries if entry.kind == BATCH]


def complete_entries(index: Path) -> bytes:
    data = index.read_bytes()
    return data[: len(data) // ENTRY_SIZE * ENTRY_SIZE]
