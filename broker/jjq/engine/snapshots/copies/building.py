"""Builds the copies of a table within the room of the disk cache.

A copy that might not fit is measured before any of it is written. If it is too large, it gets only a share of the keys,
chosen by their hashes. Lookups read the other keys from the store.
"""

import contextlib
import itertools
import logging
import threading
from collections.abc import Callable, Iterator, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.forks import register_at_fork
from jjq.engine.snapshots import lookups
from jjq.engine.snapshots.copies import filling
from jjq.engine.snapshots.copies.copy_set import CopySet
from jjq.engine.snapshots.copies.runs import NoRoom, bytes_on_disk, drop_files
from jjq.engine.snapshots.copies.table_copy import TableCopy
from jjq.storage.context import Context
from jjq.storage.disk_cache import DISK

_SAMPLE_BATCHES = 4
_ESTIMATE_MARGIN = 3  # the sample has the oldest rows, and later ones are often larger
_PARTIAL_FILL = 0.9  # of the room; the rest is for later changes, and for rows of uneven size
_MIN_KEY_SHARE = 0.5  # a smaller share would fill the cache without even halving the cost of lookups
_POLL_S = 0.1
_log = logging.getLogger("jjq.topic")

_build_lock = threading.Lock()  # a process builds one copy at a time, which bounds its memory


class CopyBuilder:
    """Builds the copies of one table, in one thread at a time. `check_running` stops a build by raising."""

    def __init__(self, copies: CopySet, check_running: Callable[[], None]) -> None:
        self._copies = copies
        self._check_running = check_running
        self._trusts_estimates = True
        self._has_warned = False

    def build(self, context: Context, topic: Topic, partitions: Sequence[int], names: frozenset[str]) -> None:
        """Builds a copy of the partitions. Any earlier one answers lookups meanwhile, if there is room for both.

        Raises NoRoom, OutdatedCopy and the errors of a read.
        """
        while not _build_lock.acquire(timeout=_POLL_S):
            self._check_running()
        try:
            self._build_locked(context, topic, partitions, names)
        except NoRoom:
            self._warn_once(topic, f"its copy does not fit in the disk cache. {DISK.room().advice}")
            raise
        except MemoryError:
            self._warn_once(topic, "the process has too little memory to build a copy of the table")
            raise
        finally:
            _build_lock.release()
            pa.default_memory_pool().release_unused()

    def _build_locked(self, context: Context, topic: Topic, partitions: Sequence[int], names: frozenset[str]) -> None:
        """Writes a copy, adds the records that arrived meanwhile, and makes it available."""
        self._check_running()
        topic.refresh()
        copy = self._write_copy(context, topic, partitions, names)
        try:
            targets = filling.current_offsets(context, copy)
            while copy.offsets != targets:
                self._check_running()
                changes = filling.read_changes(context, topic, copy, list(targets.values()))
                copy = self._copies.spill_if_large(copy.with_changes(changes))
        except BaseException:
            drop_files(copy.files)
            raise
        self._copies.add(copy)
        filling.charge_memory(context, copy)
        if copy.key_share == 1:
            lookups.release(context, topic.id, partitions)

    def _write_copy(
        self, context: Context, topic: Topic, partitions: Sequence[int], names: frozenset[str]
    ) -> TableCopy:
        """Writes a copy at once if its first rows suggest ample room, and otherwise after a scan that measures it."""
        if not DISK.room().bytes and self._copies.get(partitions[0]) is None:
            raise NoRoom
        source = filling.CopySource(context, topic, partitions, names, self._check_running)
        later_batches = source.read()
        sample = list(itertools.islice(later_batches, _SAMPLE_BATCHES))
        estimated_bytes = bytes_on_disk(sample) * source.max_rows / max(1, sum(map(len, sample)))
        batches: Iterator[pa.RecordBatch] = itertools.chain(sample, later_batches)
        if self._trusts_estimates and _ESTIMATE_MARGIN * estimated_bytes <= DISK.room().bytes:
            with contextlib.suppress(NoRoom):
                return source.write_copy(batches, 1, self._copies.on_evicted)
            self._trusts_estimates = False
            batches = source.read()
        key_share = self._make_room(topic, partitions[0], names, bytes_on_disk(batches))
        return source.write_copy(source.read(), key_share, self._copies.on_evicted)

    def _make_room(self, topic: Topic, first_partition: int, names: frozenset[str], copy_bytes: int) -> float:
        """Drops the earlier copy if the new one needs its space. Returns the share of keys that fit, or raises NoRoom."""
        room = DISK.room()
        if copy_bytes <= room.bytes:
            return 1
        earlier_copy = self._copies.get(first_partition)
        free_bytes = room.bytes + (0 if earlier_copy is None else earlier_copy.disk_bytes)
        key_share = 1.0
        if copy_bytes > free_bytes:
            sizes = f"a copy needs {copy_bytes:,} bytes, and the disk cache has room for {free_bytes:,}"
            self._warn_once(topic, f"{sizes}. {room.advice}")
            key_share = _PARTIAL_FILL * free_bytes / copy_bytes
            would_trade_keys_for_columns = earlier_copy is not None and not names <= earlier_copy.names
            if key_share < _MIN_KEY_SHARE or would_trade_keys_for_columns:
                raise NoRoom
        if earlier_copy is not None:
            self._copies.drop(earlier_copy)
        return key_share

    def _warn_once(self, topic: Topic, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning("lookups in topic %r are slower than they could be, because %s", topic.name, reason)


def could_be_completed(copy: TableCopy) -> bool:
    """Whether a copy has only a share of the keys, although there is now room for all."""
    if copy.key_share == 1:
        return False
    return copy.disk_bytes / copy.key_share <= _PARTIAL_FILL * (copy.disk_bytes + DISK.room().bytes)


def _after_fork_in_child() -> None:
    global _build_lock
    _build_lock = threading.Lock()


register_at_fork(after_in_child=_after_fork_in_child)
