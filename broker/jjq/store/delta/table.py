"""The Delta table of an export, and its commits.

- Every commit carries the position of its rows.
- A commit is based on the version that gave the previous position, and is never retried on a later one. Of two
  competing runs, one therefore fails before it can repeat a row.
"""

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
from deltalake import CommitProperties, DeltaTable, PostCommitHookProperties, Schema, TableFeatures, write_deltalake
from deltalake.exceptions import TableNotFoundError
from deltalake.transaction import RemoveAction

from jjq.columns.schema import METADATA_TYPES
from jjq.errors import CommitConflict, InvalidArgument
from jjq.loading.delta import GRACE_PROPERTY
from jjq.loading.delta_files import MAPPING_PROPERTY, DataFile, DataFileReader, list_files
from jjq.loading.delta_folder import LOG, read_ahead
from jjq.store.delta.column_changes import column_types, has_renamed_fields, only_adds_fields, with_comments
from jjq.store.delta.direct_commit import LogAction, file_actions, has_foreign_spelling, schema_action, write_commit
from jjq.store.delta.file_writer import STATISTICS_COLUMNS, NewFile
from jjq.store.delta.layout import ExportLayout, PartitionColumn
from jjq.store.delta.location import DeltaLocation
from jjq.store.delta.partition_values import partition_of
from jjq.store.delta.position import ExportPosition, SavedState

_BATCH_BYTES = 8 << 20
_MAX_ENDINGS = 100  # beyond these, only the latest is kept
# The operations of other engines that leave the rows as they are. A changed type is found by comparing the columns.
_KEEP_ROWS = (
    "OPTIMIZE", "VACUUM START", "VACUUM END", "SET TBLPROPERTIES", "UNSET TBLPROPERTIES", "COMPUTE STATS",
    "CHANGE COLUMN", "CHANGE COLUMNS", "UPDATE FIELD METADATA", "UPDATE TABLE METADATA",
)  # fmt: skip


class ExportTable:
    """One version of a copy, which its own commits advance. Discard it after an error, because a commit may have happened.

    If another engine has changed the table since `saved_state`, `foreign_change` says how. `replaced_bytes` counts the
    files that this object has removed.
    """

    foreign_change: str | None = None

    def __init__(self, location: DeltaLocation, delta: DeltaTable) -> None:
        self.location = location
        self.delta = delta
        self.saved_state = SavedState(ExportPosition(""), version=-1)
        self.replaced_bytes = 0
        self._files: list[DataFile] | None = None
        self._read_history()
        if self.foreign_change:  # the history is unreliable if another run commits or cleans the log meanwhile
            loaded_version = delta.version()
            delta.update_incremental()
            if delta.version() != loaded_version:
                raise CommitConflict(f"another writer is committing to {location.name}; run again")
        # Releases up to 0.13.0 could fail to remove a file whose path another engine spelled differently, so the rows
        # must be compared again.
        if not self.saved_state.exact_removals and has_foreign_spelling(self.files()):
            self.saved_state = self.saved_state._replace(position=self.position.as_outdated())
        mapping = self.properties.get(MAPPING_PROPERTY, "none").lower()
        self._is_mapped = mapping != "none"
        if mapping == "id" or has_renamed_fields(self.schema):
            self._require_no_mapping()

    @classmethod
    def open(cls, location: DeltaLocation) -> ExportTable | None:
        """Open a copy, or return None if the location is empty. Raises InvalidArgument if it holds anything else."""
        entries = location.entries()
        if LOG in entries:
            with contextlib.suppress(TableNotFoundError):  # a run was killed before its first commit
                delta = DeltaTable(location.uri, storage_options=location.options)
                if GRACE_PROPERTY not in delta.metadata().configuration:
                    raise _occupied_error(location, "a Delta table that jjq did not export")
                return cls(location, delta)
        if other_names := entries - {LOG}:
            raise _occupied_error(location, f"other files, such as {min(other_names)!r}")
        return None

    @classmethod
    def create(
        cls, location: DeltaLocation, table_id: str, layout: ExportLayout, properties: Mapping[str, str]
    ) -> ExportTable:
        """Create the table with an empty first version.

        If this run is killed, the next run can then recognise the files in the location as an export's.
        """
        delta = DeltaTable.create(
            location.uri,
            layout.schema,
            partition_by=_partition_names(layout),
            configuration=_with_statistics(properties, layout.schema),
            storage_options=location.options,
            raise_if_key_not_exists=False,
            **_commit_options(SavedState(ExportPosition(table_id), version=0)),
        )
        delta.load_as_version(0)  # a competing run may already have saved a later position
        return cls(location, delta)

    @property
    def position(self) -> ExportPosition:
        return self.saved_state.position

    @property
    def properties(self) -> dict[str, str]:
        return self.delta.metadata().configuration

    @property
    def schema(self) -> pa.Schema:
        return pa.schema(self.delta.schema().to_arrow())

    @property
    def partition(self) -> PartitionColumn | None:
        names = self.delta.metadata().partition_columns
        return PartitionColumn.of_field(self.schema.field(names[0])) if names else None

    def files(self) -> list[DataFile]:
        """Return the current files, oldest first."""
        if self._files is None:
            self._files = sorted(list_files(self.delta), key=lambda file: file.modified_ms)
        return self._files

    def size(self) -> int:
        return sum(file.size for file in self.files())

    def rows(self, schema: pa.Schema, files: Sequence[DataFile]) -> Iterator[pa.RecordBatch]:
        return (rows for _, rows in self.rows_by_file(schema, files))

    def rows_by_file(self, schema: pa.Schema, files: Sequence[DataFile]) -> Iterator[tuple[DataFile, pa.RecordBatch]]:
        readers = read_ahead(partial(DataFileReader, self.location, schema=schema), files)
        for file, reader in zip(files, readers, strict=True):
            with contextlib.closing(reader):
                for rows in reader.batches(_BATCH_BYTES):
                    yield file, rows

    def configure(self, properties: Mapping[str, str]) -> None:
        """Commit these properties if they differ."""
        new_properties = _with_statistics(properties, self.schema)
        if not new_properties.items() <= self.properties.items():
            self._commit(self.position, partial(self.delta.alter.set_table_properties, new_properties, False))

    def add_columns(self, schema: pa.Schema) -> bool:
        """Add the missing columns and nested fields. Returns False instead if the files must be written again."""
        old_types = column_types(self.schema)
        new_types = column_types(schema)
        if not all(name in new_types and only_adds_fields(old_types[name], new_types[name]) for name in old_types):
            return False
        new_fields = [
            field for field in Schema.from_arrow(schema).fields if old_types.get(field.name) != new_types[field.name]
        ]
        # A new metadata column needs a rewrite, because the rows that were already copied may have values for it.
        if any(field.name in METADATA_TYPES for field in new_fields):
            return False
        if new_fields:
            self._require_no_mapping()
            self._commit(self.position, partial(self.delta.alter.add_columns, new_fields))
        return True

    def append(self, position: ExportPosition, added_files: Sequence[NewFile]) -> None:
        self._commit_files(position, added_files, [], data_change=True)

    def replace(
        self, position: ExportPosition, added_files: Sequence[NewFile], removed_files: Sequence[DataFile]
    ) -> None:
        self._record_ended_values(added_files, removed_files)
        self._commit_files(position, added_files, removed_files, data_change=True)

    def compact(self, added_files: Sequence[NewFile], removed_files: Sequence[DataFile]) -> None:
        """Replace files with others that have the same rows. Streams ignore such a commit."""
        self._commit_files(self.position, added_files, removed_files, data_change=False)

    def overwrite(self, position: ExportPosition, added_files: Sequence[NewFile], layout: ExportLayout) -> None:
        """Replace all rows, and change the columns to those of `layout`."""
        if layout.partition != self.partition or column_types(layout.schema) != column_types(self.schema):
            self._require_no_mapping()
        columns = self.delta.schema()
        if not self._is_mapped:
            columns = Schema.from_arrow(with_comments(layout.schema, self.schema))
        features = self.delta.protocol().reader_features or ()
        if '"timestamp_ntz"' in columns.to_json() and "timestampNtz" not in features:
            add_feature = partial(self.delta.alter.add_feature, TableFeatures.TimestampWithoutTimezone, True)
            self._commit(self.position.as_outdated(), add_feature)
        self.replaced_bytes += self.size()
        self._record_ended_values(added_files, self.files())
        names = _partition_names(layout)
        # A commit of files cannot change the partition columns, so first overwrite the table with no rows.
        if names != self.delta.metadata().partition_columns:
            if has_foreign_spelling(self.files()):
                self._commit_directly(ExportPosition(position.origin), file_actions([], self.files(), data_change=True))
            no_rows = pa.RecordBatchReader.from_batches(layout.schema, [])
            options: dict[str, Any] = {"mode": "overwrite", "schema_mode": "overwrite", "partition_by": names}
            self._commit(ExportPosition(position.origin), partial(write_deltalake, self.delta, no_rows, **options))
        # `deltalake` would fail to remove a file whose path another engine spelled differently in the log.
        if has_foreign_spelling(self.files()):
            schema_actions = [] if columns == self.delta.schema() else [schema_action(self.delta, columns)]
            self._commit_directly(position, schema_actions + file_actions(added_files, self.files(), data_change=True))
            return
        actions: list[Any] = [file.action(data_change=True) for file in added_files]
        self._commit(position, partial(self.delta.create_write_transaction, actions, "overwrite", columns, names))

    def reload(self) -> None:
        """Read the same version again, after its log files have changed."""
        self.delta = DeltaTable(self.location.uri, self.delta.version(), storage_options=self.location.options)

    def touch(self) -> None:
        """Commit a version without changes."""
        self.append(self.position, [])

    def forget_endings(self, up_to: float) -> None:
        """Record that the log no longer names the partition values that ended up to a time."""
        self.saved_state = self.saved_state._replace(
            ended_at=[moment for moment in self.saved_state.ended_at if moment > up_to]
        )
        self.touch()

    def _read_history(self) -> None:
        """Load `saved_state` from the export's last commit, and set `foreign_change` if rows may have changed since."""
        for version, description in zip(itertools.count(self.delta.version(), -1), self.delta.history(), strict=False):
            if state := SavedState.from_description(description):
                self.saved_state = state
                # `history` omits commits that have no description, and the counted version is then too high.
                if state.version != version:
                    self.foreign_change = self.foreign_change or "a commit has no description"
                return
            operation = description.get("operation")
            if operation not in _KEEP_ROWS:
                self.foreign_change = self.foreign_change or f"version {version} is {operation!r}"
        self.foreign_change = self.foreign_change or "the log has lost the export's last commit"

    def _require_no_mapping(self) -> None:
        if self._is_mapped:
            raise InvalidArgument(
                f"another program has enabled column mapping on the Delta table {self.location.name}, and jjq cannot "
                "write changed columns to such a table; export to an empty location"
            )

    def _record_ended_values(self, added_files: Sequence[NewFile], removed_files: Sequence[DataFile]) -> None:
        """Add the current time to the saved state's `ended_at`, if a partition value loses or may have lost its last
        row.

        The next commit saves that time, so that a vacuum can later erase the value from the log.
        """
        if self.partition is None:
            return
        live_values = {tuple(partition_of(file).items()) for file in set(self.files()) - set(removed_files)}
        live_values.update(tuple(file.partition.items()) for file in added_files)
        if self.foreign_change or any(tuple(partition_of(file).items()) not in live_values for file in removed_files):
            self.saved_state = self.saved_state._replace(
                ended_at=[*self.saved_state.ended_at[:_MAX_ENDINGS], time.time()]
            )

    def _commit_files(
        self,
        position: ExportPosition,
        added_files: Sequence[NewFile],
        removed_files: Sequence[DataFile],
        *,
        data_change: bool,
    ) -> None:
        """Commit added and removed files. Write the commit directly if `deltalake` would misspell a removed path."""
        if has_foreign_spelling(removed_files):
            self._commit_directly(position, file_actions(added_files, removed_files, data_change=data_change))
        else:
            now_ms = int(time.time() * 1000)
            actions: list[Any] = [file.action(data_change=data_change) for file in added_files]
            actions += [
                RemoveAction(file.path, data_change, now_ms, file.size, partition_of(file)) for file in removed_files
            ]
            names = self.delta.metadata().partition_columns
            write = partial(self.delta.create_write_transaction, actions, "append", self.delta.schema(), names)
            self._commit(position, write)
        self.replaced_bytes += sum(file.size for file in removed_files)

    def _commit(self, position: ExportPosition, operation: Callable[..., object]) -> None:
        state = self._next_state(position)
        operation(**_commit_options(state))
        self._advance_to(state)

    def _commit_directly(self, position: ExportPosition, actions: Sequence[LogAction]) -> None:
        state = self._next_state(position)
        write_commit(self.location, self.delta, state, actions)
        self._advance_to(state)

    def _next_state(self, position: ExportPosition) -> SavedState:
        return SavedState(position, self.delta.version() + 1, self.saved_state.ended_at)

    def _advance_to(self, state: SavedState) -> None:
        if self.delta.version() != state.version:  # a commit of files does not advance it
            self.delta.load_as_version(state.version)
        self.saved_state = state
        self._files = None


def _partition_names(layout: ExportLayout) -> list[str]:
    return [layout.partition.name] if layout.partition else []


def _occupied_error(location: DeltaLocation, content: str) -> InvalidArgument:
    return InvalidArgument(f"{location.name} holds {content}; choose an empty location")


def _commit_options(state: SavedState) -> dict[str, Any]:
    return {
        "commit_properties": CommitProperties(state.description(), max_commit_retries=0),
        "post_commithook_properties": PostCommitHookProperties(cleanup_expired_logs=False),
    }


def _with_statistics(properties: Mapping[str, str], schema: pa.Schema) -> dict[str, str]:
    """Add the columns that have statistics. Spark refuses to write to a table that names a missing one."""
    names = [name for name in schema.names if name in STATISTICS_COLUMNS]
    return {**properties, "delta.dataSkippingStatsColumns": ",".join(names)}
