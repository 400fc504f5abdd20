"""Brings a Delta table up to a topic's read point, by the cheapest write that is known to be right.

Since the saved position            Without a partition column          With one
appends, or new keys                append                              append
updated or deleted keys             rewrite the files that have them    the same
retention or a trim                 rewrite the files that have them    rewrite the values whose row counts differ
corrections and everything else     rewrite all                         rewrite the values whose rows differ

Without a key, the records that were appended meanwhile follow in a commit of their own, which streams do not skip.
"""

from __future__ import annotations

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
from jjq.store.delta.file_writer import FileWriter, NewFile
from jjq.store.delta.position import Position
from jjq.store.delta.row_matches import Matches, count_matches, find_matches, read_other_rows
from jjq.store.delta.source import Batches, Source
from jjq.store.delta.table import Table


@dataclass
class Outcome:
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


class Update:
    """Call either `apply_changes` or `overwrite`, once."""

    def __init__(self, table: Table, source: Source, outcome: Outcome, progress: Progress) -> None:
        self._table = table
        self._source = source
        self._outcome = outcome
        self._progress = progress
        self._saved = table.position
        self._now = source.position
        self._column = source.layout.partition.name if source.layout.partition else None
        self.writer = FileWriter(table.location, self._column, table.size(), is_keyed=bool(source.key))
        warn_of_missed_rows(table, source)
        self._appended = appended_ranges(table, source)
        # If the run ends before the append, the next one must find the same records again.
        self._after_rewrite = self._saved.outdated() if self._appended else self._now

    def apply_changes(self) -> None:
        if not self._keeps_files():
            self._rewrite_all()
        elif not self._now.extends(self._saved):
            self._reconcile()
        elif self._source.key:
            self._apply_feed()
        elif self._source.has_base and self._now.starts != self._saved.starts:  # a base keeps some of the records
            self._reconcile()
        elif self._now.expired_since(self._saved):
            self._expire()
        self._append()

    def overwrite(self) -> None:
        self._rewrite_all()
        self._append()

    def _keeps_files(self) -> bool:
        """Add any new columns to the table, and return whether its files still fit them."""
        if not self._saved.topic_id or self._table.partition != self._source.layout.partition:
            return False
        if "_topic" in self._source.schema.names and self._saved.name != self._now.name:
            return False
        return self._table.add_columns(self._source.schema)

    def _append(self) -> None:
        if self._appended:
            total = sum(len(span) for spans in self._appended.values() for span in spans)
            files = self._write(self._source.rows_within(self._source.schema, self._appended), total)
            self._table.append(self._now, files)
            self._outcome.count_append(files)

    def _rewrite_all(self) -> None:
        files = self._write(self._source.rows(self._source.schema, self._appended), self._now.records)
        if files and not self._table.files():
            self._hide_returned_rows(files)
        self._table.overwrite(self._after_rewrite, files, self._source.layout)
        self._outcome.count_rewrite(files)

    def _reconcile(self) -> None:
        if self._column is None:
            self._rewrite_all()
        else:
            self._rewrite_differing_values(self._column, self._source.schema, self._after_rewrite)

    def _rewrite_differing_values(self, column: str, compared: pa.Schema, position: Position) -> None:
        old_files = self._table.files()
        copied = self._reported(self._table.rows(compared, old_files), self._saved.records, "reading the copy")
        current = self._reported(self._source.rows(compared, self._appended), self._now.records, "comparing")
        values = differing_values(column, copied, current)
        values.update(file.partition[column].as_py() for file in old_files if file.rows == 0)  # of a killed run
        files = self._write(self._source.rows_with(values, self._appended), self._now.records)
        removed = [file for file in old_files if file.partition[column].as_py() in values]
        if files and not removed:
            removed = self._hide_returned_rows(files)
        self._table.replace(position, files, removed)
        self._outcome.count_rewrite(files)

    def _hide_returned_rows(self, added: Sequence[NewFile]) -> list[DataFile]:
        """Commit and return an empty file, if rows may have returned. Streams skip the rewrite that removes it."""
        if self._table.foreign_change or self._table.partition != self._source.layout.partition:
            return []
        if not may_have_returned_rows(self._saved, self._source):
            return []
        empty = self.writer.write_empty(added[0].partition, self._table.schema)
        self._table.append(self._saved.outdated(), [empty])
        return [file for file in self._table.files() if file.path == empty.path]

    def _expire(self) -> None:
        position = self._saved._replace(starts=self._now.starts[: len(self._saved.starts)])
        if self._column is not None:
            self._rewrite_differing_values(self._column, self._source.layout.select([self._column]), position)
            return
        starts = pa.array(self._now.starts, pa.int64())

        def is_expired(rows: pa.RecordBatch) -> pa.Array:
            return pc.less(rows["_offset"], starts.take(rows["_partition"]))

        moved_starts = self._now.expired_since(self._saved)
        candidates = [file for file in self._table.files() if _may_start_before(file, moved_starts)]
        columns = self._source.layout.select(["_partition", "_offset"])
        matches = find_matches(self._table, candidates, columns, is_expired)
        self._table.replace(position, self._write_other_rows(matches), list(matches))
        self._outcome.action = "rewrite"

    def _apply_feed(self) -> None:
        if self._now.starts == self._saved.starts and self._now.ends == self._saved.ends:
            return
        changes = ChangedKeys.read(self._source, self._saved)
        if changes is None:
            self._reconcile()
        elif self._now.ends != self._saved.ends:
            self._merge(changes)

    def _merge(self, changes: ChangedKeys) -> None:
        """Apply changed keys. Their rows get new files, so that the next change of such a key rewrites little."""
        files = self._write(changes.new_rows(), sum(self._now.ends) - sum(self._saved.ends))
        if not changes.stale_rows:
            self._table.append(self._now, files)
            self._outcome.count_append(files)
            return
        newest_first = [file for file in reversed(self._table.files()) if changes.may_be_in(file)]
        key = self._source.layout.select(self._source.key)
        matches = find_matches(
            self._table, newest_first, key, changes.is_stale, group_rows=changes.key_count, limit=changes.stale_rows
        )
        if count_matches(matches) != changes.stale_rows:  # an earlier run has skipped lost records
            self._table.location.delete([file.path for file in files])
            self._reconcile()
            return
        files += self._write_other_rows(matches)
        self._table.replace(self._now, files, list(matches))
        self._outcome.count_rewrite(files)

    def _write_other_rows(self, matches: Matches) -> list[NewFile]:
        total = sum(mask.false_count for mask in matches.values())
        return self._write(read_other_rows(self._table, self._source.schema, matches), total)

    def _write(self, batches: Iterable[pa.RecordBatch], total: int) -> list[NewFile]:
        return self.writer.write(self._reported(batches, total, "writing"))

    def _reported(self, batches: Iterable[pa.RecordBatch], total: int, step: str) -> Batches:
        done = 0
        for batch in batches:
            done += len(batch)
            self._progress(done, max(done, total), step)
            yield batch


def _may_start_before(file: DataFile, starts: Mapping[int, int]) -> bool:
    """Return whether a file's statistics allow a record below the start of its partition."""
    lowest = {name: value.as_py() for name, value in file.minimum.items() if name in ("_partition", "_offset")}
    last_partition = file.maximum.get("_partition", pa.NA).as_py()
    if None in (lowest.get("_partition"), lowest.get("_offset"), last_partition):
        return True
    partitions = range(lowest["_partition"], last_partition + 1)
    return any(lowest["_offset"] < starts.get(partition, 0) for partition in partitions)
