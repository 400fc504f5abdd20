"""Locking many partitions at once with a bounded number of open files."""

import contextlib

from jjq.directory.log.rolling import Partition
from jjq.system.lockset import LockSet

_MAX_OPEN_PARTITIONS = 4  # partitions that keep their own files open while locked


class PartitionLocks(contextlib.ExitStack):
    """Holds partition locks until the `with` block ends. Acquire them in order of topic ID and partition."""

    def __init__(self) -> None:
        super().__init__()
        self._count = 0
        self._overflow: LockSet | None = None

    def acquire(self, log: Partition) -> None:
        self._count += 1
        if self._count <= _MAX_OPEN_PARTITIONS:
            self.enter_context(log.exclusive_lock())
            return
        if self._overflow is None:
            self._overflow = self.enter_context(contextlib.closing(LockSet()))
        self.enter_context(log.exclusive_lock_in(self._overflow))

    def check(self) -> None:
        """Raise StoreError unless all locks are still held. Call this before committing."""
        if self._overflow is not None:
            self._overflow.check()
