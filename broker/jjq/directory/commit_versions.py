"""Records the versions of a directory's commits, which include the active files of the partitions that they skip."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from jjq.catalog import versions
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow, Statements, topic_row
from jjq.directory import layout
from jjq.directory.partitions import Logs
from jjq.errors import DamagedSegment, StoreError
from jjq.format.stream import last_entry
from jjq.model import TopicRow, is_hidden
from jjq.storage.contracts import CommitBatch

_MAX_REMEMBERED = 10_000
_Bases = Mapping[tuple[str, int], int]  # where the locked partitions end before the commit


class CommitVersions:
    def __init__(self, root: Path, catalog: Catalog, logs: Logs, boot_id: str) -> None:
        self._root = root
        self._catalog = catalog
        self._logs = logs
        self._boot_id = boot_id
        self._recovered: set[str] = set()
        self._ends: dict[str, tuple[tuple[int, int], int]] = {}  # by index, its size and time, and the end that it had

    def recover(self, batch: CommitBatch) -> None:
        """Checks the active files from before a reboot, whose indexes may be wrong. Call it without any lock."""
        if len(self._recovered) > _MAX_REMEMBERED:
            self._recovered.clear()
        for topic_id in batch.changes.keys() - self._recovered:
            for row in self._catalog.partitions(topic_id):
                if row.active is not None and row.boot_id != self._boot_id:
                    with contextlib.suppress(DamagedSegment):  # other partitions stay writable
                        self._logs[topic_id, row.partition].recover()
            self._recovered.add(topic_id)

    def record(self, tx: Statements, batch: CommitBatch, altered: Sequence[TopicRow], bases: _Bases, now: int) -> None:
        """Call it in the commit's transaction, before the files are linked and the schemas are saved."""
        schemas = {topic.id: topic.schema_version for topic in altered}
        for topic_id, change in batch.changes.items():
            if (row := tx.row("topic_by_id", id=topic_id)) is None or is_hidden(row[1]):
                continue
            topic = topic_row((*row[:6], None))
            written = batch.written(topic_id)
            before = self._state(tx, topic, bases)
            ends = [end + written.get(partition, 0) for partition, end in enumerate(before.ends)]
            after = before._replace(ends=ends, schema_version=schemas.get(topic_id, topic.schema_version))
            versions.record_commit(tx, topic, before, after, change, batch.writer[0] if batch.writer else None, now)

    def _state(self, tx: Statements, topic: TopicRow, bases: _Bases) -> versions.State:
        rows = tx.rows("partitions", topic_id=topic.id)
        _, _, starts, closed, actives, _, lineages, *_ = zip(*rows, strict=True)
        state = versions.State(topic.id, topic.schema_version, sum(starts), list(closed), list(lineages))
        for row in (PartitionRow(*row) for row, active in zip(rows, actives, strict=True) if active):
            key = topic.id, row.partition
            if (end := bases[key] if key in bases else self._active_end(row)) is None:
                state = state._replace(starts=versions.DAMAGED)
            else:
                state.ends[row.partition] = end
        return state

    def _active_end(self, row: PartitionRow) -> int | None:
        index = f"{self._root}/{layout.partition_key(row.topic_id, row.partition)}/{row.active}{layout.INDEX}"
        if row.boot_id != self._boot_id:
            return None
        with contextlib.suppress(OSError, StoreError):
            status = os.stat(index)
            stamp = status.st_size, status.st_mtime_ns
            if (known := self._ends.get(index)) and known[0] == stamp:
                return known[1]
            if last := last_entry(index) or last_entry(index):  # the first read may overlap the write of an entry
                if len(self._ends) > _MAX_REMEMBERED:
                    self._ends.clear()
                self._ends[index] = stamp, last.end
                return last.end
        return None
