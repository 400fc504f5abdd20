"""Brings a Delta table up to a topic's read point, by the cheapest write that is known to be right.

Since the saved position            Without a partition column          With one
appends, or new keys                append                              append
updated or deleted keys             rewrite the files that have them    the same
retention or a trim                 rewrite the files that have them    rewrite the values whose row counts differ
corrections and everything else     rewrite all                         rewrite the values whose rows differ

Without a key, the records that were appended meanwhile follow in a commit of their own, which streams do not skip.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.loading.delta_files import DataFile
from jjq.reports import Progress
from jjq.store.delta.appended import appended_ranges, may_have_returned_rows, warn_of_missed_rows
from jjq.store.delta.changed_keys import ChangedKeys
from jjq.store.delta.digests import differing_values
from jjq.store.delta.file_writer import DataFileWriter, NewFile
from jjq.store.delta.position import ExportPosition
from jjq.store.delta.row_matches import Matches, count_matches, find_matches, read_other_rows
from jjq.store.delta.source import Batches, ExportSource
from jjq.store.delta.table import ExportTable


@dataclass
class ExportOutcome:
    """What the commits of one run have done; see `DeltaExport`."""

    action: Literal["none", "append", "rewrite"] = "none"
    records: int = 0

    def count_append(self, files: Sequence[NewFile]) -> None:
        self.records += sum(file.rows for file in files)
        if self.action == "none":
            self.action = "append"

    def count_rewrite(self, files: Sequence[NewFile]) -> None:
        self.records += sum(file.rows for file in files)
        self.action = "rewrite"


class TableUpdate:
    """One update of a copy from its source. Call either `apply_changes` or `overwrite`, once."""

    def __init__(self, table: ExportTable, source: ExportSource, outcome: ExportOutcome, progress: Progress) -> None:
        self._table = table
        self._source = source
        self._outcome = outcome
        self._progress = progress
        self._old_position = table.position
        self._new_position = source.position
        self._partition_column = source.layout.partition.name if source.layout.partition else None
        self.writer = DataFileWriter(table.location, self._partition_column, table.size(), is_keyed=bool(source.key))
        warn_of_missed_rows(table, source)
        self._appended_ranges = appended_ranges(table, source)
        # A rewrite that is followed by an append saves the old offsets. If the run ends between the two commits, the
        # next run then finds the same appended records again.
        self._position_after_rewrite = self._old_position.as_outdated() if self._appended_ranges else self._new_position

    def apply_changes(self) -> None:
        """Bring the copy up to the source's position, with the cheapest write that is known to be right."""
        if not self._try_add_columns():
            self._rewrite_all()
        elif not self._new_position.extends(self._old_position):
            self._reconcile()
        elif self._source.key:
            self._apply_change_feed()
        elif self._source.has_base_snapshots and self._new_position.starts != self._old_position.starts:
            self._reconcile()  # a base snapshot retains some of the records
        elif self._new_position.expired_since(self._old_position):
            self._remove_expired_rows()
        self._append_new_records()

    def overwrite(self) -> None:
        self._rewrite_all()
        self._append_new_records()

    def _try_add_columns(self) -> bool:
        """Add any new columns to the table, and return whether its files still fit them."""
        if not self._old_position.topic_id or self._table.partition != self._source.layout.partition:
            return False
        if "_topic" in self._source.schema.names and self._old_position.name != self._new_position.name:
            return False
        return self._table.add_columns(self._source.schema)

    def _append_new_records(self) -> None:
        if self._appended_ranges:
            total = sum(len(offsets) for ranges in self._appended_ranges.values() for offsets in ranges)
            files = self._write_files(self._source.rows_within(self._source.schema, self._appended_ranges), total)
            self._table.append(self._new_position, files)
            self._outcome.count_append(files)

    def _rewrite_all(self) -> None:
        files = self._write_files(
            self._source.rows(self._source.schema, self._appended_ranges), self._new_position.records
        )
        if files and not self._table.files():
            self._hide_returned_rows(files)
        self._table.overwrite(self._position_after_rewrite, files, self._source.layout)
        self._outcome.count_rewrite(files)

    def _reconcile(self) -> None:
        if self._partition_column is None:
            self._rewrite_all()
        else:
            self._rewrite_differing_values(self._partition_column, self._source.schema, self._position_after_rewrite)

    def _rewrite_differing_values(self, column: str, schema: pa.Schema, position: ExportPosition) -> None:
        """Rewrite the Delta partitions whose rows differ from the topic's in the columns of `schema`.

        `column` is the partition column, and the commit saves `position`.
        """
        old_files = self._table.files()
        copy_rows = self._with_progress(
            self._table.rows(schema, old_files), self._old_position.records, "reading the copy"
        )
        topic_rows = self._with_progress(
            self._source.rows(schema, self._appended_ranges), self._new_position.records, "comparing"
        )
        values = differing_values(column, copy_rows, topic_rows)
        # Also rewrite the partitions that have an empty file, which a killed run has left.
        values.update(file.partition[column].as_py() for file in old_files if file.rows == 0)
        files = self._write_files(
            self._source.rows_with_values(values, self._appended_ranges), self._new_position.records
        )
        stale_files = [file for file in old_files if file.partition[column].as_py() in values]
        if files and not stale_files:
            stale_files = self._hide_returned_rows(files)
        self._table.replace(position, files, stale_files)
        self._outcome.count_rewrite(files)

    def _hide_returned_rows(self, new_files: Sequence[NewFile]) -> list[DataFile]:
        """Commit and return an empty file, if a restore or revert may have brought back rows that streams already got.

        The caller's rewrite removes that file, and streams skip every commit that removes a file.
        """
        if self._table.foreign_change or self._table.partition != self._source.layout.partition:
            return []
        if not may_have_returned_rows(self._old_position, self._source):
            return []
        empty_file = self.writer.write_empty(new_files[0].partition, self._table.schema)
        self._table.append(self._old_position.as_outdated(), [empty_file])
        return [file for file in self._table.files() if file.path == empty_file.path]

    def _remove_expired_rows(self) -> None:
        """Remove from the copy the rows that are now below the start offsets of their partitions."""
        position = self._old_position._replace(starts=self._new_position.starts[: len(self._old_position.starts)])
        if self._partition_column is not None:
            self._rewrite_differing_values(
                self._partition_column, self._source.layout.select([self._partition_column]), position
            )
            return
        start_offsets = pa.array(self._new_position.starts, pa.int64())

        def is_expired(rows: pa.RecordBatch) -> pa.Array:
            return pc.less(rows["_offset"], start_offsets.take(rows["_partition"]))

        moved_start_offsets = self._new_position.expired_since(self._old_position)
        candidates = [file for file in self._table.files() if _may_start_before(file, moved_start_offsets)]
        columns = self._source.layout.select(["_partition", "_offset"])
        matches = find_matches(self._table, candidates, columns, is_expired)
        self._table.replace(position, self._write_other_rows(matches), list(matches))
        self._outcome.action = "rewrite"

    def _apply_change_feed(self) -> None:
        """Apply a keyed topic's changes since the saved position. Without a usable change feed, reconcile all rows."""
        if (
            self._new_position.starts == self._old_position.starts
            and self._new_position.ends == self._old_position.ends
        ):
            return
        changes = ChangedKeys.read(self._source, self._old_position)
        if changes is None:
            self._reconcile()
        elif self._new_position.ends != self._old_position.ends:
            self._merge_changed_keys(changes)

    def _merge_changed_keys(self, changes: ChangedKeys) -> None:
        """Add the new rows of changed keys, and rewrite the files that have their old rows.

        The new rows get files of their own, so that the next change of such a key rewrites little.
        """
        files = self._write_files(changes.new_rows(), sum(self._new_position.ends) - sum(self._old_position.ends))
        if not changes.stale_rows:
            self._table.append(self._new_position, files)
            self._outcome.count_append(files)
            return
        newest_first = [file for file in reversed(self._table.files()) if changes.may_be_in(file)]
        key = self._source.layout.select(self._source.key)
        matches = find_matches(
            self._table, newest_first, key, changes.is_stale, group_rows=changes.key_count, limit=changes.stale_rows
        )
        # The counts differ if an earlier run has skipped lost records. All rows must then be reconciled.
        if count_matches(matches) != changes.stale_rows:
            self._table.location.delete([file.path for file in files])
            self._reconcile()
            return
        files += self._write_other_rows(matches)
        self._table.replace(self._new_position, files, list(matches))
        self._outcome.count_rewrite(files)

    def _write_other_rows(self, matches: Matches) -> list[NewFile]:
        total = sum(mask.false_count for mask in matches.values())
        return self._write_files(read_other_rows(self._table, self._source.schema, matches), total)

    def _write_files(self, batches: Iterable[pa.RecordBatch], total: int) -> list[NewFile]:
        return self.writer.write(self._with_progress(batches, total, "writing"))

    def _with_progress(self, batches: Iterable[pa.RecordBatch], total: int, step: str) -> Batches:
        row_count = 0
        for batch in batches:
            row_count += len(batch)
            self._progress(row_count, max(row_count, total), step)
            yield batch


def _may_start_before(file: DataFile, start_offsets: Mapping[int, int]) -> bool:
    """Return whether a file's statistics allow a record below the start of its partition."""
    minimums = {name: value.as_py() for name, value in file.minimum.items() if name in ("_partition", "_offset")}
    last_partition = file.maximum.get("_partition", pa.NA).as_py()
    if None in (minimums.get("_partition"), minimums.get("_offset"), last_partition):
        return True
    partitions = range(minimums["_partition"], last_partition + 1)
    return any(minimums["_offset"] < start_offsets.get(partition, 0) for partition in partitions)
