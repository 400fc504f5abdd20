"""Records the versions of a directory's commits, which include the active files of the partitions that they skip."""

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
type _BaseOffsets = Mapping[tuple[str, int], int]  # where the locked partitions end before the commit


class CommitVersions:
    def __init__(self, root: Path, catalog: Catalog, logs: Logs, boot_id: str) -> None:
        self._root = root
        self._catalog = catalog
        self._logs = logs
        self._boot_id = boot_id
        self._recovered_topics: set[str] = set()
        # By index path: the file's size and time, and the end offset that it had then.
        self._end_cache: dict[str, tuple[tuple[int, int], int]] = {}

    def recover(self, batch: CommitBatch) -> None:
        """Recovers the active files that a commit's topics have from before a reboot, whose indexes may be wrong.

        The caller must hold no partition lock.
        """
        if len(self._recovered_topics) > _MAX_REMEMBERED:
            self._recovered_topics.clear()
        for topic_id in batch.changes.keys() - self._recovered_topics:
            for row in self._catalog.partitions(topic_id):
                if row.active is not None and row.boot_id != self._boot_id:
                    with contextlib.suppress(DamagedSegment):  # other partitions stay writable
                        self._logs[topic_id, row.partition].recover()
            self._recovered_topics.add(topic_id)

    def record(
        self,
        tx: Statements,
        batch: CommitBatch,
        altered_topics: Sequence[TopicRow],
        base_offsets: _BaseOffsets,
        now: int,
    ) -> None:
        """Records a version for each topic of a commit.

        Call it in the commit's transaction, before the files are linked and the schemas are saved.
        """
        schemas = {topic.id: topic.schema_version for topic in altered_topics}
        for topic_id, change in batch.changes.items():
            if (row := tx.row("topic_by_id", id=topic_id)) is None or is_hidden(row[1]):
                continue
            topic = topic_row((*row[:6], None))
            written_rows = batch.rows_by_partition(topic_id)
            old_state = self._read_state(tx, topic, base_offsets)
            end_offsets = [end + written_rows.get(partition, 0) for partition, end in enumerate(old_state.ends)]
            new_state = old_state._replace(ends=end_offsets, schema_version=schemas.get(topic_id, topic.schema_version))
            versions.record_commit(
                tx, topic, old_state, new_state, change, batch.writer[0] if batch.writer else None, now
            )

    def _read_state(self, tx: Statements, topic: TopicRow, base_offsets: _BaseOffsets) -> versions.VersionState:
        """Returns a topic's state before a commit. The state is marked as DAMAGED if some end offset is unknown.

        `base_offsets` has the ends of the partitions that the commit has locked. Other active files' ends are read from
        their indexes.
        """
        rows = tx.rows("partitions", topic_id=topic.id)
        _, _, start_offsets, closed_end_offsets, active_ids, _, lineages, *_ = zip(*rows, strict=True)
        state = versions.VersionState(
            topic.id, topic.schema_version, sum(start_offsets), list(closed_end_offsets), list(lineages)
        )
        for row in (PartitionRow(*row) for row, active_id in zip(rows, active_ids, strict=True) if active_id):
            key = topic.id, row.partition
            if (end := base_offsets[key] if key in base_offsets else self._active_end(row)) is None:
                state = state._replace(starts=versions.DAMAGED)
            else:
                state.ends[row.partition] = end
        return state

    def _active_end(self, row: PartitionRow) -> int | None:
        """Returns the end offset in an active file's index, or None if the index is unreadable or predates a reboot."""
        index = f"{self._root}/{layout.partition_key(row.topic_id, row.partition)}/{row.active}{layout.INDEX}"
        if row.boot_id != self._boot_id:
            return None
        with contextlib.suppress(OSError, StoreError):
            status = os.stat(index)
            size_and_time = status.st_size, status.st_mtime_ns
            if (cache_entry := self._end_cache.get(index)) and cache_entry[0] == size_and_time:
                return cache_entry[1]
            # Read again after a failure, because the first read may have overlapped the write of an entry.
            if entry := last_entry(index) or last_entry(index):
                if len(self._end_cache) > _MAX_REMEMBERED:
                    self._end_cache.clear()
                self._end_cache[index] = size_and_time, entry.end
                return entry.end
        return None
