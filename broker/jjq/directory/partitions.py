"""Exclusive access to several partitions, for commits and topic changes."""

from collections.abc import Mapping, Sequence
from typing import Any, Self

from jjq.catalog.rows import PartitionRow
from jjq.directory.log.locking import PartitionLocks
from jjq.directory.log.multi_partition import run_locked
from jjq.directory.log.partition import PartitionLog
from jjq.errors import DamagedSegment
from jjq.model import Segment
from jjq.system import descriptors

type Logs = Mapping[tuple[str, int], PartitionLog]


class LockedPartitions:
    """Blocks appends to the acquired partitions until the `with` block ends."""

    def __init__(self, logs: Logs) -> None:
        self._logs = logs
        self._locks = PartitionLocks()
        self._locked_logs: dict[tuple[str, int], PartitionLog] = {}

    def __enter__(self) -> Self:
        self._locks.__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        self._locks.__exit__(*error)

    def acquire(self, topic_id: str, partition: int) -> None:
        """Locks a partition. To avoid deadlocks, callers acquire them in ascending order."""
        log = self._locked_logs[topic_id, partition] = self._logs[topic_id, partition]
        self._locks.acquire(log)

    def close_active(
        self, reason: str, *, skip_damaged: bool = False
    ) -> dict[tuple[str, int], tuple[PartitionRow, Segment | None]]:
        """Closes the active segments. Returns each partition's row and the segment, if any, to add to the catalog."""
        closed_by_log: dict[PartitionLog, tuple[PartitionRow, Segment | None]] = {}

        def close(logs: Sequence[PartitionLog]) -> None:
            results, failures = run_locked({log: log.close_active_steps(reason) for log in logs}, "close a segment of")
            closed_by_log.update(results)
            for log, error in failures.items():
                if not (skip_damaged and isinstance(error, DamagedSegment)):
                    raise error
                log.forget_active()

        descriptors.run_in_groups(list(self._locked_logs.values()), close)
        return {key: closed_by_log[log] for key, log in self._locked_logs.items() if log in closed_by_log}

    def check(self) -> None:
        """Raises if a lock was lost. Call it just before changing the catalog."""
        self._locks.check()

    def notify_changed(self) -> None:
        """After a catalog change, drops the writers' cached state and wakes the readers."""
        for log in self._locked_logs.values():
            log.forget_active()
            log.notify_locked()
