"""Turns a keyed topic's change feed into the rows that its copy gains, and the keys whose copied rows it loses.

Each preimage or delete removes one earlier row. That row was either added earlier in the same feed, or is in the copy.
"""

from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.row_bytes import row_bytes
from jjq.errors import DataLoss
from jjq.loading.delta_files import DataFile
from jjq.scans.change_feed import CHANGE_TYPE
from jjq.store.delta.file_writer import chunks
from jjq.store.delta.partition_values import partition_of
from jjq.store.delta.position import ExportPosition
from jjq.store.delta.source import Batches, ExportSource

MAX_REMOVAL_BYTES = 32 << 20
_CHUNK_BYTES = 16 << 20
_REMOVALS = pa.schema({"key": pa.large_binary(), "offset": pa.int64()})


class ChangedKeys:
    """The changes since a position. After `new_rows` has ended, `stale_rows` is the number that the copy must lose."""

    def __init__(
        self, source: ExportSource, saved_position: ExportPosition, removals: pa.Table, partition_values: set[Any]
    ) -> None:
        self._source = source
        self._saved_position = saved_position
        self._partition_values = partition_values
        self.stale_rows = len(removals)
        last_removals = removals.group_by("key", use_threads=False).aggregate([("offset", "max")])
        self._removed_keys = last_removals["key"].combine_chunks()
        self._last_removed_at = last_removals["offset_max"].combine_chunks()

    @classmethod
    def read(cls, source: ExportSource, saved_position: ExportPosition) -> ChangedKeys | None:
        """Collect the keys that were updated or deleted since `saved_position`, from the topic's change feed.

        Returns None if the feed is unavailable, or the keys need more than `MAX_REMOVAL_BYTES`.
        """
        if not source.has_change_feed:
            return None
        partition = source.layout.partition
        key = source.layout.select(source.key)
        columns = source.layout.select([*source.key, partition.name]) if partition else key
        removals = []
        size = 0
        values = set()
        try:
            for changes in source.changes(columns, saved_position):
                removed_rows = changes.filter(_is_removal(changes))
                keys = row_bytes(source.convert(removed_rows, key))
                removals.append(pa.record_batch([keys, removed_rows["_offset"]], schema=_REMOVALS))
                size += removals[-1].nbytes
                if size > MAX_REMOVAL_BYTES:
                    return None
                if partition:
                    values.update(partition.values(removed_rows).unique().cast(pa.string()).to_pylist())
        except DataLoss:  # the history or retention has passed the position
            return None
        return cls(source, saved_position, pa.Table.from_batches(removals, _REMOVALS), values)

    def new_rows(self) -> Batches:
        """Yield the added rows that no later change has removed."""
        schema = self._source.schema
        for chunk in chunks(self._source.changes(schema, self._saved_position), _CHUNK_BYTES):
            for added_rows in chunk.filter(pc.invert(_is_removal(chunk))).combine_chunks().to_batches():
                rows = self._source.convert(added_rows, schema)
                removed_at = self._last_removed_at.take(pc.index_in(self._keys_of(rows), self._removed_keys))
                # An update's new row has the same offset as the removal of its old row, so an equal offset is current.
                is_current = pc.greater_equal(added_rows["_offset"], removed_at).fill_null(True)
                # These removals hit rows that were added in this feed, so the copy has no rows to lose for them.
                self.stale_rows -= is_current.false_count
                yield rows.filter(is_current)

    @property
    def key_count(self) -> int:
        """The number of removed keys, all of which each call of `is_stale` hashes."""
        return len(self._removed_keys)

    def may_be_in(self, file: DataFile) -> bool:
        return self._partition_values.issuperset(partition_of(file).values())

    def is_stale(self, rows: pa.RecordBatch) -> pa.Array:
        return pc.is_in(self._keys_of(rows), self._removed_keys)

    def _keys_of(self, rows: pa.RecordBatch) -> pa.Array:
        return row_bytes(rows.select(self._source.key))


def _is_removal(changes: pa.RecordBatch | pa.Table) -> pa.Array:
    return pc.is_in(changes[CHANGE_TYPE], pa.array(["update_preimage", "delete"]))
