"""Decides when a table's copies are built, brought up to date and dropped.

- A copy is built once lookups have earned it; see `demand.py`.
- It is built again when its changes have grown large, or when a base has moved, since it may then hold erased rows. The
  old copy answers lookups meanwhile.
- While lookups continue on a table with many writes, new records are added ahead of them.

This work runs in a thread, which ends when there is none. No answer depends on it: each lookup checks the end offsets.
"""

import atexit
import logging
import math
import threading
import time
import weakref
from collections.abc import Sequence

from jjq.api.topic import Topic
from jjq.base.forks import register_at_fork
from jjq.base.threads import join_thread
from jjq.engine.snapshots import caching
from jjq.engine.snapshots.copies import filling
from jjq.engine.snapshots.copies.building import CopyBuilder, could_be_completed
from jjq.engine.snapshots.copies.copy_set import CopySet
from jjq.engine.snapshots.copies.demand import CopyDemand
from jjq.engine.snapshots.copies.runs import NoRoom
from jjq.engine.snapshots.copies.table_copy import TableCopy
from jjq.errors import JjqError
from jjq.model import PartitionOffsets
from jjq.storage.context import Context
from jjq.storage.disk_cache import DISK

GROUP_BYTES = 512 << 20  # partitions are copied in groups of about this size, so that a part of a table can fit
TAILING_RECORDS = 2000  # if a lookup has to add this many records, the thread starts to tail the log
_PARTITION_RECORDS = 250  # each partition with new records counts as this many more, since it has its own files
_TAILING_PARTITIONS = 8  # of a directory store are tailed in one step, during which their lookups wait
_TAIL_ROW_BYTES = 100  # an estimate, for grouping
_MAX_DISK_RUNS = 16
_MAX_TABLES = 1024  # beyond this, the counts of tables without copies are forgotten
_WAIT_S = 30.0
_POLL_S = 0.1
_TAILING_S = 5.0  # tailing ends this long after the last lookup
_QUIET_S = 90.0  # or this long after the last new record, which spans a writer's trigger of one minute
_TAILING_SHARE = 0.25  # of a core
_log = logging.getLogger("jjq.topic")


class _Stopped(Exception):
    """The store is closing, or the process is exiting."""


class CopyKeeper:
    """Keeps the copies of one table. Thread-safe. Only its thread holds a reference to the store."""

    def __init__(self, topic_id: str) -> None:
        self.copies = CopySet()
        self.demand = CopyDemand()
        self.used_at = time.monotonic()
        self.is_closed = False
        self._topic_id = topic_id
        self._earned_names: frozenset[str] = frozenset()  # the columns that the thread is to copy, if any
        self._builder = CopyBuilder(self.copies, self._check_running)
        self._group_width = 1
        self._base_moved_at = -math.inf
        self._changed_at = -math.inf
        self._mutex = threading.Lock()
        self._thread: threading.Thread | None = None
        self._has_request = False
        self._work_done = threading.Event()  # clear while the thread has requested work to do
        self._work_done.set()

    # For lookups

    def build_if_earned(self, context: Context, topic: Topic) -> None:
        """Starts to build copies if earlier lookups justify that. A lookup calls this before it counts its own misses."""
        if self._earned_names or not DISK.limit_bytes or not self.demand.has_earned_copy():
            return
        self._measure_table(context, topic)
        if self.demand.has_earned_copy():
            self._earned_names = self.demand.frequent_columns()
            self.request_work(context, topic)

    def _measure_table(self, context: Context, topic: Topic) -> None:
        """Estimates the table's rows and, until there are copies, how many partitions fit in `GROUP_BYTES`."""
        offsets = context.reader(topic.id, topic.name).source.offsets(range(topic.partitions))
        newest_snapshots = {snapshot.partition: (snapshot, size) for snapshot, size in topic.sized_snapshots()}
        row_count = 0
        table_bytes = 1
        for bounds in offsets:
            tail_start = bounds.start
            if bounds.partition in newest_snapshots:
                snapshot, size = newest_snapshots[bounds.partition]
                row_count += snapshot.rows
                table_bytes += size
                tail_start = min(snapshot.end, bounds.end)
            row_count += bounds.end - tail_start
            table_bytes += (bounds.end - tail_start) * _TAIL_ROW_BYTES
        self.demand.table_rows = row_count
        if not self.copies.all() and self._thread is None:
            self._group_width = max(1, GROUP_BYTES * topic.partitions // table_bytes)

    def wait_if_cheaper(self, key_count: int) -> bool:
        """Waits for the thread's work if a lookup would otherwise decode much of the table. Returns whether it is done."""
        return self.demand.is_costly(key_count) and self._thread is not None and self._work_done.wait(_WAIT_S)

    def catch_up(
        self, context: Context, topic: Topic, copy: TableCopy, targets: Sequence[PartitionOffsets], *, may_tail: bool
    ) -> TableCopy | None:
        """Returns `copy` extended to the offsets in `targets`, or None if it is unusable or too far behind.

        With `may_tail`, many new records make the background thread start to add records ahead of the lookups. The
        caller must be `updating` the partitions.
        """
        if not targets:
            return copy
        new_records = sum(bounds.end - copy.offsets[bounds.partition].end for bounds in targets)
        try:
            extended_copy = self._extend(context, topic, copy, targets)
        except filling.OutdatedCopy, NoRoom, JjqError:  # the lookup reports any error when it reads the store
            self.copies.drop(copy)
            return None
        is_complete = all(extended_copy.offsets[bounds.partition] == bounds for bounds in targets)
        if extended_copy.may_have_erased_rows(extended_copy.offsets) and not copy.may_have_erased_rows(copy.offsets):
            self._base_moved_at = time.monotonic()
        was_costly = new_records + _PARTITION_RECORDS * len(targets) >= TAILING_RECORDS
        should_tail = may_tail and (was_costly or not is_complete)
        if should_tail:
            self._changed_at = time.monotonic()
        needs_thread = should_tail and (self._thread is None or not is_complete)
        if needs_thread or _needs_rebuild(extended_copy):
            self.request_work(context, topic)
        return extended_copy if is_complete else None

    def _extend(
        self, context: Context, topic: Topic, copy: TableCopy, targets: Sequence[PartitionOffsets]
    ) -> TableCopy:
        extended_copy = self.copies.extend(copy, filling.read_changes(context, topic, copy, targets))
        filling.charge_memory(context, extended_copy)
        return extended_copy

    def request_work(self, context: Context, topic: Topic) -> None:
        """Asks the background thread to build or update copies, and starts the thread if needed."""
        caching.watch(context, f"table-copy/{self._topic_id}/{id(self)}", self)
        with self._mutex:
            if self.is_closed:
                return
            if self._thread is None:
                arguments = (context, topic._fixed_handle())
                thread = threading.Thread(target=self._work, args=arguments, name="jjq-maintenance-copy", daemon=True)
                try:
                    thread.start()
                except RuntimeError:  # the interpreter is shutting down
                    return
                self._thread = thread
                atexit.register(self.drop)  # Arrow aborts the process if a thread still uses it during the exit
            self._has_request = True
            self._work_done.clear()

    # For the cache's watcher

    def check(self, context: Context) -> bool:
        """Drops the copies that may hold erased rows. Returns False if the table is no longer in use."""
        self.copies.drop_orphaned_files()
        now = time.monotonic()
        is_replacing = self._thread is not None and now - self._base_moved_at < caching.CHECK_S
        for copy in self.copies.all():
            state = context.reader(self._topic_id, copy.definition.name).source.state(list(copy.offsets))
            if not copy.matches(state.definition) or (copy.may_have_erased_rows(state.offsets) and not is_replacing):
                self.copies.drop(copy)
        return now - self.used_at < caching.IDLE_S

    def drop(self) -> None:
        """Stops the thread and drops all copies. A later lookup gets a new keeper."""
        with self._mutex:
            self.is_closed = True
            thread = self._thread
        join_thread(thread)
        for copy in self.copies.all():
            self.copies.drop(copy)
        self.copies.drop_orphaned_files()

    # The thread

    def _work(self, context: Context, topic: Topic) -> None:
        """Runs passes until no work remains. Pauses keep the tailing of the log within `_TAILING_SHARE` of a core."""
        try:
            while self._begin_pass():
                began_s = time.thread_time()
                has_built = self._run_pass(context, topic)
                with self._mutex:
                    if not self._has_request:
                        self._work_done.set()
                cpu_s = 0 if has_built else time.thread_time() - began_s
                self._pause(max(_POLL_S, cpu_s / _TAILING_SHARE - cpu_s))
        finally:
            with self._mutex:
                self._end_thread_locked()

    def _begin_pass(self) -> bool:
        with self._mutex:
            has_work = not self.is_closed and (self._has_request or self._is_tailing())
            self._has_request = False
            if not has_work:
                self._end_thread_locked()
            return has_work

    def _end_thread_locked(self) -> None:
        if self._thread is threading.current_thread():
            self._thread = None
            self._work_done.set()
            atexit.unregister(self.drop)

    def _is_tailing(self) -> bool:
        now = time.monotonic()
        return now - self.used_at < _TAILING_S and now - self._changed_at < _QUIET_S

    def _pause(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and self._is_tailing() and not (self._has_request or self.is_closed):
            time.sleep(_POLL_S)

    def _check_running(self) -> None:
        if self.is_closed:
            raise _Stopped

    def _run_pass(self, context: Context, topic: Topic) -> bool:
        """Builds or updates the copy of each group of partitions. Returns whether it tried to build one."""
        earned_names = self._earned_names
        has_built = False
        has_failed = False
        self.copies.drop_orphaned_files()
        for first_partition in range(0, topic.partitions, self._group_width):
            partitions = range(first_partition, min(first_partition + self._group_width, topic.partitions))
            names = self._columns_to_build(first_partition, frozenset() if has_failed else earned_names)
            try:
                if names:
                    has_built = True
                    self._builder.build(context, topic, partitions, names)
                elif self._is_tailing():
                    self._tail_log(context, topic, first_partition)
            except (filling.OutdatedCopy, NoRoom, JjqError, MemoryError, _Stopped) as error:
                _log.debug("lookups in topic %r continue without a copy: %r", topic.name, error)
                has_failed = True
                copy = self.copies.get(first_partition)
                if copy is not None and (not names or _needs_rebuild(copy)):
                    self.copies.drop(copy)
        if earned_names:
            self.demand.restart(has_failed=has_failed)
            self._earned_names = frozenset()
        return has_built

    def _columns_to_build(self, first_partition: int, earned_names: frozenset[str]) -> frozenset[str]:
        """Returns the columns of a group's next copy, or none if it needs no new one."""
        copy = self.copies.get(first_partition)
        if copy is None:
            return earned_names
        lacks_columns = not earned_names <= copy.names
        if lacks_columns or _needs_rebuild(copy) or (earned_names and could_be_completed(copy)):
            return earned_names | copy.names
        return frozenset()

    def _tail_log(self, context: Context, topic: Topic, first_partition: int) -> None:
        """Adds the new records to a group's copy, if it has one."""
        copy = self.copies.get(first_partition)
        if copy is None:
            return
        targets = list(filling.current_offsets(context, copy).values())
        # A shared store reads all partitions in the same round trips.
        step_width = len(targets) if context.reader(topic.id, topic.name).is_remote else _TAILING_PARTITIONS
        while step_targets := _unreached(copy, targets)[:step_width]:
            self._check_running()
            self._changed_at = time.monotonic()
            with self.copies.updating(bounds.partition for bounds in step_targets):
                copy = self.copies.get(first_partition)
                if copy is None:
                    return
                copy = self._extend(context, topic, copy, _unreached(copy, step_targets))
            if _needs_rebuild(copy):
                self._has_request = True
                return


def _unreached(copy: TableCopy, targets: Sequence[PartitionOffsets]) -> list[PartitionOffsets]:
    return [bounds for bounds in targets if bounds.end > copy.offsets[bounds.partition].end]


def _needs_rebuild(copy: TableCopy) -> bool:
    return len(copy.disk_runs) > _MAX_DISK_RUNS or copy.may_have_erased_rows(copy.offsets)


_keepers: weakref.WeakKeyDictionary[Context, dict[str, CopyKeeper]] = weakref.WeakKeyDictionary()  # then by topic ID


def keeper_of(context: Context, topic_id: str) -> CopyKeeper:
    """Returns a table's keeper, and records its use."""
    keepers = _keepers.setdefault(context, {})
    keeper = keepers.get(topic_id)
    if keeper is None or keeper.is_closed:
        if len(keepers) >= _MAX_TABLES:
            for other_id, other_keeper in keepers.copy().items():
                if not other_keeper.copies.all():
                    keepers.pop(other_id, None)
        keeper = CopyKeeper(topic_id)
        keepers[topic_id] = keeper
    keeper.used_at = time.monotonic()
    return keeper


def _after_fork_in_child() -> None:
    for keepers in _keepers.values():
        for keeper in keepers.values():
            atexit.unregister(keeper.drop)
    _keepers.clear()


register_at_fork(after_in_child=_after_fork_in_child)
