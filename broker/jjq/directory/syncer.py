"""The background thread that syncs topics with `sync='interval'`."""

import logging
import math
import threading
import time
from collections.abc import Mapping

from jjq.base.threads import join_thread
from jjq.directory.log.multi_partition import lock_and_run
from jjq.directory.log.partition import PartitionLog
from jjq.errors import StoreClosed, TopicDeleted

log = logging.getLogger("jjq.maintenance")
_RETRY_S = 1.0  # delay after a failed sync


class Syncer:
    """Syncs a topic's partitions together, one interval after the first unsynced append to any of them."""

    def __init__(self) -> None:
        self._deadlines: dict[PartitionLog, float] = {}  # deadlines on the monotonic clock
        self._mutex = threading.Lock()  # acquired directly, because an interrupt in Condition.__enter__ can leak it
        self._wake = threading.Condition(self._mutex)
        self._stopping = False
        self._next_at = math.inf  # when the thread's wait ends
        self._thread = threading.Thread(target=self._run, name="jjq-sync", daemon=True)
        self._thread.start()

    def watch(self, log: PartitionLog, interval_s: float) -> None:
        if log not in self._deadlines:
            with self._mutex:
                if self._deadlines.setdefault(log, time.monotonic() + interval_s) < self._next_at:
                    self._wake.notify()

    def _run(self) -> None:
        """Waits for the next deadline, and then syncs all pending partitions of each topic that is due."""
        while True:
            with self._mutex:
                while not self._stopping:
                    self._next_at = min(self._deadlines.values(), default=math.inf)
                    wait_s = self._next_at - time.monotonic() if self._deadlines else None
                    if wait_s is not None and wait_s <= 0:
                        break
                    self._wake.wait(wait_s)
                stopping, now = self._stopping, time.monotonic()
                logs_by_topic = {
                    partition_log.topic_id: list[PartitionLog]()
                    for partition_log, deadline in self._deadlines.items()
                    if stopping or deadline <= now
                }
                due_logs = [
                    partition_log for partition_log in self._deadlines if partition_log.topic_id in logs_by_topic
                ]
                for partition_log in due_logs:
                    logs_by_topic[partition_log.topic_id].append(partition_log)
                    del self._deadlines[partition_log]
            for logs in logs_by_topic.values():
                self._sync(sorted(logs, key=lambda partition_log: partition_log.partition))
            if stopping:
                return

    def _sync(self, logs: list[PartitionLog]) -> None:
        failures: Mapping[PartitionLog, Exception]
        try:
            for partition_log in logs:
                partition_log.write_back()
            _, failures = lock_and_run(logs, PartitionLog.sync_steps, "sync")
        except Exception as error:  # noqa: BLE001 - the other topics still need syncing
            failures = dict.fromkeys(logs, error)
        for partition_log, failure in failures.items():
            if not isinstance(failure, (StoreClosed, TopicDeleted)):
                # The pushes were already acknowledged. A failed sync closes the file at its last durable position.
                # If that also failed, the retry closes it; a repeated fsync is never trusted.
                log.warning("records pushed since the last sync may be lost: %s", failure)
                self.watch(partition_log, _RETRY_S)

    def stop(self) -> None:
        with self._mutex:
            self._stopping = True
            self._wake.notify()
        join_thread(self._thread)
