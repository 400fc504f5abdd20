"""Describes a table's versions with the operation names and metrics of Delta Lake's history."""

from typing import Any

from jjq import Topic, Version
from jjq.history.versions import ADD_KEY, WriteDetails

_APPEND = {"mode": "Append"}
# Delta Lake's name and parameters, by a statement's command or, without one, by the version's operation.
_OPERATIONS: dict[str, tuple[str, dict[str, str]]] = {
    "append": ("WRITE", _APPEND),
    "push": ("WRITE", _APPEND),
    "load": ("WRITE", {}),
    "overwrite": ("WRITE", {"mode": "Overwrite"}),
    "stream": ("STREAMING UPDATE", {}),
    "stream overwrite": ("STREAMING UPDATE", {"outputMode": "Complete"}),
    "create": ("CREATE TABLE", {}),
    "replace": ("REPLACE TABLE", {}),
    "create as select": ("CREATE TABLE AS SELECT", {}),
    "replace as select": ("CREATE OR REPLACE TABLE AS SELECT", {}),
    "empty": ("TRUNCATE", {}),
    "revert": ("RESTORE", {}),
    "alter": ("ALTER TABLE", {}),
    ADD_KEY: ("SET TBLPROPERTIES", {}),
}
_WRITES = ("WRITE", "STREAMING UPDATE", "CREATE TABLE AS SELECT", "CREATE OR REPLACE TABLE AS SELECT")


def list_history(topic: Topic, limit: int | None) -> list[dict[str, Any]]:
    """Return the last `limit` versions, newest first."""
    versions = topic.versions(limit)
    details_by_number = topic.version_details(versions[-1].version) if versions else {}
    return [_describe_version(version, details_by_number.get(version.version)) for version in versions]


def _describe_version(version: Version, details: WriteDetails | None) -> dict[str, Any]:
    command = version.operation if details is None else details.command
    operation, parameters = _OPERATIONS.get(command, (command.upper(), {}))
    metrics = _metrics(operation, version, details or _infer_details(version))
    return {
        "version": version.version,
        "timestamp": version.timestamp,
        "operation": operation,
        "operationParameters": parameters,
        "operationMetrics": {name: str(count) for name, count in metrics.items() if count is not None},
        "userMetadata": None if details is None else details.user_metadata,
    }


def _infer_details(version: Version) -> WriteDetails:
    """Return the counts that follow from a version's added and removed rows. Those of a merge do not."""
    if version.operation == "update" and version.rows_removed is not None:
        return WriteDetails("update", updated=version.rows_added)
    return WriteDetails(version.operation)


def _metrics(operation: str, version: Version, details: WriteDetails) -> dict[str, int | None]:
    """Return Delta Lake's metrics for an operation, with None for a count that is unknown."""
    if operation in _WRITES:
        return {"numOutputRows": version.rows_added}
    if operation == "UPDATE":
        return {"numUpdatedRows": details.updated}
    if operation == "DELETE":
        return {"numDeletedRows": version.rows_removed if details.deleted is None else details.deleted}
    if operation == "MERGE" and details.inserted is not None and details.updated is not None:
        return {
            "numTargetRowsInserted": details.inserted,
            "numTargetRowsUpdated": details.updated,
            "numTargetRowsDeleted": details.deleted,
            "numOutputRows": details.inserted + details.updated,
        }
    return {}
