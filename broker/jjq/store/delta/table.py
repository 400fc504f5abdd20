"""The Delta table of an export, and its commits.

- Every commit except a compaction carries the position of its rows.
- Such a commit is based on the version that gave the previous position, and is never retried on a later one. Of two
  competing runs, one therefore fails before it can repeat a row.
- The log has statistics only for metadata columns, because others would keep erased values.
"""

from __future__ import annotations

import itertools
import json
import queue
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
from deltalake import (
    ColumnProperties,
    CommitProperties,
    DeltaTable,
    PostCommitHookProperties,
    Schema,
    TableFeatures,
    WriterProperties,
    write_deltalake,
)
from deltalake.exceptions import TableNotFoundError
from deltalake.transaction import RemoveAction

from jjq.columns.schema import METADATA_TYPES
from jjq.errors import CommitConflict, InvalidArgument
from jjq.loading.delta import GRACE_PROPERTY
from jjq.store.delta.location import Location
from jjq.store.delta.partition_files import merge_files, write_files
from jjq.store.delta.position import Position

PARQUET = WriterProperties(
    compression="ZSTD",
    compression_level=1,
    max_row_group_size=1 << 18,
    column_properties={"_offset": ColumnProperties(dictionary_enabled=False)},
)
KEEP_LOG = PostCommitHookProperties(cleanup_expired_logs=False)
_POSITION = "jjq.position"
_QUEUED_BATCHES = 2
_MAX_ENDINGS = 100  # beyond these, only the latest is kept
_KEEP_ROWS = ("OPTIMIZE", "VACUUM START", "VACUUM END", "SET TBLPROPERTIES", "UNSET TBLPROPERTIES", "COMPUTE STATS")


def settings(grace_hours: int) -> dict[str, str]:
    return {
        GRACE_PROPERTY: str(grace_hours),
        "delta.checkpointInterval": "10",
        "delta.enableExpiredLogCleanup": "false",  # another engine could remove the commit that has the position
        "delta.logRetentionDuration": f"interval {grace_hours} hours",
        "delta.deletedFileRetentionDuration": f"interval {max(1, grace_hours)} hours",
    }


def _committing(position: Position, version: int, ended_at: Collection[float] = ()) -> dict[str, Any]:
    saved = {_POSITION: json.dumps({"version": version, "ended_at": list(ended_at), **position._asdict()})}
    return {"commit_properties": CommitProperties(saved, max_commit_retries=0), "post_commithook_properties": KEEP_LOG}


class Table:
    """Discard it after an error, because the commit may have happened.

    `position` is that of version `saved_at`. If another engine has changed the table, `foreign_change` says how.
    `ended_at` has the times at which partition values that the log may still name lost their last rows. Each commit
    carries them, because neither a file nor a removal shows that after another engine's checkpoint and vacuum.
    """

    def __init__(self, location: Location, delta: DeltaTable) -> None:
        self.location, self.delta = location, delta
        self.position, self.saved_at = Position(""), -1
        self.ended_at: list[float] = []
        self.foreign_change: str | None = "the log has lost the export's last commit"
        for version, commit in zip(itertools.count(delta.version(), -1), delta.history(), strict=False):
            if _POSITION in commit:
                saved = json.loads(commit[_POSITION])
                self.position = Position(**{name: saved[name] for name in Position._fields if name in saved})
                self.saved_at, self.ended_at = saved["version"], saved.get("ended_at", [])
                # The history omits commits without a description.
                self.foreign_change = None if self.saved_at == version else "a commit has no description"
                break
            if commit.get("operation") not in _KEEP_ROWS:
                self.foreign_change = f"version {version} is {commit.get('operation')!r}"
                break
        if self.foreign_change:  # the history is unreliable if another run commits or cleans the log meanwhile
            loaded = delta.version()
            delta.update_incremental()
            if delta.version() != loaded:
                raise CommitConflict(f"another writer is committing to {location.name}; run again")
            if self.partition_by:
                self._note_ending()

    @classmethod
    def open(cls, location: Location) -> Table | None:
        """None if the location is empty. Raises InvalidArgument if it holds anything but an export."""
        entries = location.entries()
        try:
            delta = DeltaTable(location.uri, storage_options=location.options) if "_delta_log" in entries else None
        except TableNotFoundError:  # a run was killed before its first commit
            delta, entries = None, entries - {"_delta_log"}
        if delta is not None and GRACE_PROPERTY in delta.metadata().configuration:
            return cls(location, delta)
        if entries:
            found = (
                f"other files, such as {min(entries)!r}" if delta is None else "a Delta table that jjq did not export"
            )
            raise InvalidArgument(f"{location.name} holds {found}; choose an empty location")
        return None

    @classmethod
    def create(
        cls, location: Location, origin: str, schema: pa.Schema, partition_by: str | None, grace_hours: int
    ) -> Table:
        """The first version is empty, so that the next run recognises the files of a killed one."""
        delta = DeltaTable.create(
            location.uri,
            schema,
            partition_by=partition_by,
            configuration=_with_statistics(settings(grace_hours), schema.names),
            storage_options=location.options,
            raise_if_key_not_exists=False,
            **_committing(Position(origin), 0),
        )
        delta.load_as_version(0)  # a competing run may already have saved a later position
        return cls(location, delta)

    @property
    def partition_by(self) -> str | None:
        return next(iter(self.delta.metadata().partition_columns), None)

    @property
    def grace_hours(self) -> int:
        return int(self.delta.metadata().configuration[GRACE_PROPERTY])

    def configure(self, wanted: Mapping[str, str], *, always: bool = False) -> None:
        """Commits these properties if they differ, or `always`."""
        wanted = _with_statistics(wanted, [field.name for field in self.delta.schema().fields])
        if always or not wanted.items() <= self.delta.metadata().configuration.items():
            self._commit(self.position, self.delta.alter.set_table_properties, wanted, raise_if_not_exists=False)

    def add_columns(self, schema: pa.Schema) -> bool:
        """Adds the missing columns. Returns False instead if a column has gone or has another type."""
        old = {field.name: field for field in self.delta.schema().fields}
        new = {field.name: field for field in Schema.from_arrow(schema).fields}
        if any(name not in new or new[name].type != field.type for name, field in old.items()):
            return False
        if added := [field for name, field in new.items() if name not in old]:
            if any(field.name in METADATA_TYPES for field in added):  # earlier rows may have this metadata
                return False
            self._commit(self.position, self.delta.alter.add_columns, added)
        return True

    def rows(self, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
        return (batch.cast(schema) for batch in pa.RecordBatchReader.from_stream(self.delta.scan(schema.names)))

    def write(self, position: Position, schema: pa.Schema, batches: Iterable[pa.RecordBatch], **how: Any) -> int:
        """Commits the rows, even if there are none, and returns their number. `how` is for `write_deltalake`.

        The caller's thread reads the rows while another writes them, so that signals and read errors reach the caller.
        """
        if self.partition_by:  # this write replaces its partition column
            self._note_ending()
        queued: queue.SimpleQueue[Any] = queue.SimpleQueue()
        room, count = threading.Semaphore(_QUEUED_BATCHES), 0

        def dequeued() -> Iterator[pa.RecordBatch]:
            while (item := queued.get()) is not None:
                if isinstance(item, Exception):
                    raise item
                room.release()
                yield item

        arguments = position, write_deltalake, self.delta, pa.RecordBatchReader.from_batches(schema, dequeued())
        with ThreadPoolExecutor(1) as pool:
            try:
                writing = pool.submit(self._commit, *arguments, writer_properties=PARQUET, **how)
                writing.add_done_callback(lambda _: room.release())
                for batch in batches:
                    room.acquire()
                    if writing.done():  # it has failed
                        break
                    queued.put(batch)
                    count += len(batch)
                queued.put(None)
                writing.result()
            finally:
                queued.put(InterruptedError())  # fails the write, unless it has all rows
        return count

    def write_partitions(
        self,
        position: Position,
        schema: pa.Schema,
        batches: Iterable[pa.RecordBatch],
        column: str,
        replaced: Collection[Any] | None,
    ) -> int:
        """Like `write`. The rows replace those with the partition values `replaced`, or all rows and columns if that is None."""
        added, count = write_files(self.location, column, batches)
        delta, columns, removed = self.delta, self.delta.schema(), []
        old = self.files() if replaced is None or replaced else []
        old = [file for file in old if replaced is None or file[2] in replaced]
        if {_text(value) for _, _, value in old} - {file.partition_values[column] for file in added}:
            self._note_ending()
        if replaced is None:
            columns, features = Schema.from_arrow(schema), delta.protocol().reader_features or ()
            if column != self.partition_by:  # a commit of files cannot change that
                self.write(
                    Position(position.origin),
                    schema,
                    (),
                    mode="overwrite",
                    schema_mode="overwrite",
                    partition_by=column,
                )
            elif '"timestamp_ntz"' in columns.to_json() and "timestampNtz" not in features:
                self._commit(self.position, delta.alter.add_feature, TableFeatures.TimestampWithoutTimezone, True)
        elif replaced:
            removed = _removals(column, old, data_change=True)
        mode = "overwrite" if replaced is None else "append"
        self._commit(position, delta.create_write_transaction, [*added, *removed], mode, columns, column)
        return count

    def merge(self, column: str, files: list[tuple[str, int, Any]]) -> None:
        """Replaces files of one partition value with a single file."""
        added = merge_files(self.location, column, files[0][2], [path for path, _, _ in files])
        actions = [added, *_removals(column, files, data_change=False)]
        self._commit(self.position, self.delta.create_write_transaction, actions, "append", self.delta.schema(), column)

    def files(self) -> list[tuple[str, int, Any]]:
        """The path, size and partition value of each current file."""
        if not (found := self.delta.get_add_actions(flatten=True)).num_rows:
            return []
        files, column = pa.table(found), self.partition_by
        values = files[f"partition.{column}"].to_pylist() if column else [None] * len(files)
        return list(zip(map(unquote, files["path"].to_pylist()), files["size_bytes"].to_pylist(), values, strict=True))

    def _note_ending(self) -> None:
        self.ended_at = [*self.ended_at[:_MAX_ENDINGS], time.time()]

    def _commit(self, position: Position, operation: Any, *arguments: Any, **options: Any) -> None:
        version = self.delta.version() + 1
        operation(*arguments, **options, **_committing(position, version, self.ended_at))
        if self.delta.version() != version:  # a commit of files does not advance it
            self.delta.load_as_version(version)
        self.position, self.saved_at = position, version


def _text(value: object) -> str | None:
    return None if value is None else str(value)


def _removals(column: str, files: Iterable[tuple[str, int, Any]], *, data_change: bool) -> list[RemoveAction]:
    now_ms = int(time.time() * 1000)
    return [
        RemoveAction(
            path=path,
            data_change=data_change,
            deletion_timestamp=now_ms,
            size=size,
            partition_values={column: _text(value)},
        )
        for path, size, value in files
    ]


def _with_statistics(wanted: Mapping[str, str], names: Iterable[str]) -> dict[str, str]:
    """Spark refuses to write to a table whose statistics name a missing column."""
    present = [name for name in names if name in ("_partition", "_offset", "_timestamp")]
    return {**wanted, "delta.dataSkippingStatsColumns": ",".join(present)}
