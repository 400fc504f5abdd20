"""Writes the commits that `deltalake` would get wrong: those that remove a file whose path it spells differently.

A removal counts only if it repeats the text of the file's path in the log. Spark writes `city=Zürich/...` there, but
`deltalake` always encodes that path as `city=Z%C3%BCrich/...`, so the file would stay in the table.
"""

import json
import time
from collections.abc import Iterable, Sequence
from typing import Any
from urllib.parse import quote

from deltalake import DeltaTable, Schema

from jjq.loading.delta_files import DataFile
from jjq.loading.delta_folder import LOG
from jjq.store.delta.file_writer import NewFile
from jjq.store.delta.location import DeltaLocation
from jjq.store.delta.partition_values import partition_of
from jjq.store.delta.position import SavedState

type LogAction = dict[str, dict[str, Any]]
# The table features that need no further fields or actions in a commit that adds and removes whole files.
_SUPPORTED_FEATURES = {
    "appendOnly", "changeDataFeed", "checkConstraints", "columnMapping", "deletionVectors", "domainMetadata",
    "generatedColumns", "invariants", "timestampNtz", "v2Checkpoint", "vacuumProtocolCheck",
}  # fmt: skip
_VECTOR_FIELDS = ("storageType", "pathOrInlineDv", "offset", "sizeInBytes", "cardinality")


def has_foreign_spelling(files: Iterable[DataFile]) -> bool:
    """Return whether the log spells the path of any of these files differently from `deltalake`."""
    return any(file.logged_path != _encode_path(file.path) for file in files)


def file_actions(
    added_files: Sequence[NewFile], removed_files: Sequence[DataFile], *, data_change: bool
) -> list[LogAction]:
    additions = [_add_action(file, data_change) for file in added_files]
    removals = [_remove_action(file, data_change) for file in removed_files]
    return additions + removals


def schema_action(delta: DeltaTable, columns: Schema) -> LogAction:
    """Return the action that changes a table's columns and keeps its other metadata."""
    metadata = delta.metadata()
    return {
        "metaData": {
            "id": metadata.id,
            "name": metadata.name,
            "description": metadata.description,
            "format": {"provider": "parquet", "options": {}},
            "schemaString": columns.to_json(),
            "partitionColumns": metadata.partition_columns,
            "createdTime": metadata.created_time,
            "configuration": metadata.configuration,
        }
    }


def write_commit(location: DeltaLocation, delta: DeltaTable, state: SavedState, actions: Sequence[LogAction]) -> None:
    """Write `actions` to the log as version `state.version`. Raises CommitFailedError if that version exists."""
    unsupported_features = set(delta.protocol().writer_features or ()) - _SUPPORTED_FEATURES
    if unsupported_features:
        raise location.changed_settings_error(f"it has the feature {min(unsupported_features)}")
    is_append_only = delta.metadata().configuration.get("delta.appendOnly", "").lower() == "true"
    if is_append_only and any(action.get("remove", {}).get("dataChange") for action in actions):
        raise location.changed_settings_error("it is append-only")
    description = {"timestamp": _now_ms(), "operation": "WRITE", "operationParameters": {}, **state.description()}
    lines = map(json.dumps, [{"commitInfo": description}, *actions])
    location.create_commit(f"{LOG}/{state.version:020}.json", "\n".join(lines).encode())


def _encode_path(path: str) -> str:
    return quote(path, safe="/=!$&'()+,:;@")


def _add_action(file: NewFile, data_change: bool) -> LogAction:
    return {
        "add": {
            "path": _encode_path(file.path),
            "partitionValues": file.partition,
            "size": file.size,
            "modificationTime": file.written_ms,
            "dataChange": data_change,
            "stats": file.statistics,
        }
    }


def _remove_action(file: DataFile, data_change: bool) -> LogAction:
    removal = {
        "path": file.logged_path,
        "partitionValues": partition_of(file),
        "size": file.size,
        "deletionTimestamp": _now_ms(),
        "dataChange": data_change,
        "extendedFileMetadata": True,
    }
    # The deletion vector is part of the file's identity, so the removal repeats it, with the log's field names.
    if file.has_deleted_rows:
        vector = {name.replace("_", "").lower(): value.as_py() for name, value in file.deletion_vector.items()}
        removal["deletionVector"] = {name: vector[name.lower()] for name in _VECTOR_FIELDS}
    return {"remove": removal}


def _now_ms() -> int:
    return int(time.time() * 1000)
