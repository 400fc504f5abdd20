"""Holds the current copies of one table, each for a group of its partitions, and owns their files."""

import contextlib
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from jjq.engine.snapshots.copies.runs import drop_files, run_on_disk
from jjq.engine.snapshots.copies.table_copy import PartitionChanges, TableCopy, last_of_each_key

MEMORY_BYTES = 8 << 20  # of a copy's recent changes; beyond that, they move to the disk cache


class CopySet:
    """The copies of one table. Thread-safe. A lookup takes no lock unless it has to change a copy."""

    def __init__(self) -> None:
        self._copies: dict[int, TableCopy] = {}  # by first partition
        self._orphaned_files: list[str] = []
        self._mutex = threading.Lock()
        self._update_locks: dict[int, threading.Lock] = {}  # by partition; taken before the mutex

    def all(self) -> list[TableCopy]:
        return list(self._copies.values())

    def get(self, first_partition: int) -> TableCopy | None:
        return self._copies.get(first_partition)

    def add(self, copy: TableCopy) -> None:
        """Replaces any earlier copy of the same partitions."""
        with self._mutex:
            earlier_copy = self._copies.get(copy.first_partition)
            self._copies[copy.first_partition] = copy
        if earlier_copy is not None:
            drop_files(earlier_copy.files)

    def drop(self, copy: TableCopy) -> None:
        """Drops a copy, also if it has been extended since."""
        with self._mutex:
            current_copy = self._current_version(copy)
            if current_copy is not None:
                self._copies.pop(copy.first_partition, None)
        drop_files((current_copy or copy).files)

    @contextlib.contextmanager
    def updating(self, partitions: Iterable[int]) -> Iterator[None]:
        """Keeps other threads from extending these partitions, so that each new record is read once."""
        with contextlib.ExitStack() as locks:
            for partition in sorted(partitions):
                locks.enter_context(self._update_locks.setdefault(partition, threading.Lock()))
            yield

    def extend(self, copy: TableCopy, changes: Sequence[PartitionChanges]) -> TableCopy:
        """Adds changes to a copy that the caller took while `updating` their partitions. Raises NoRoom."""
        with self._mutex:
            current_copy = self._current_version(copy)
            if current_copy is not None:
                extended_copy = self.spill_if_large(current_copy.with_changes(changes))
                self._copies[copy.first_partition] = extended_copy
                return extended_copy
        return copy.with_changes(changes)  # it has been dropped or rebuilt, but still answers the caller

    def spill_if_large(self, copy: TableCopy) -> TableCopy:
        """Moves a copy's runs from memory to disk if they are large. Raises NoRoom."""
        if copy.memory_bytes <= MEMORY_BYTES:
            return copy
        records = last_of_each_key([*run.chunks for run in copy.memory_runs])
        disk_run = run_on_disk([records], self.on_evicted)
        return replace(copy, disk_runs=(*copy.disk_runs, disk_run), memory_runs=())

    def _current_version(self, copy: TableCopy) -> TableCopy | None:
        current = self._copies.get(copy.first_partition)
        return current if current is not None and current.disk_runs[0] is copy.disk_runs[0] else None

    def on_evicted(self, file: str) -> None:
        """Releases the copy that has a file. This runs under the cache's lock, so its other files are dropped later."""
        for copy in self.all():
            if file in copy.files:
                released_copy = self._copies.pop(copy.first_partition, copy)
                self._orphaned_files += released_copy.files

    def drop_orphaned_files(self) -> None:
        with self._mutex:
            while self._orphaned_files:
                drop_files([self._orphaned_files.pop()])
