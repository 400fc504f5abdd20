"""The DataFrames that `Table` returns. They have Delta Lake's columns, with null for what jjq does not know."""

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

_TEXT = pa.string()
_LONG = pa.int64()
_TIME = pa.timestamp("us", "UTC")
_TEXTS = pa.list_(_TEXT)
_TEXT_MAP = pa.map_(_TEXT, _TEXT)
_JOB_FIELDS = ("jobId", "jobName", "jobRunId", "runId", "jobOwnerId", "triggerType")

HISTORY = pa.schema(
    {
        "version": _LONG,
        "timestamp": _TIME,
        "userId": _TEXT,
        "userName": _TEXT,
        "operation": _TEXT,
        "operationParameters": _TEXT_MAP,
        "job": pa.struct(dict.fromkeys(_JOB_FIELDS, _TEXT)),
        "notebook": pa.struct({"notebookId": _TEXT}),
        "clusterId": _TEXT,
        "readVersion": _LONG,
        "isolationLevel": _TEXT,
        "isBlindAppend": pa.bool_(),
        "operationMetrics": _TEXT_MAP,
        "userMetadata": _TEXT,
        "engineInfo": _TEXT,
    }
)
DETAIL = pa.schema(
    {
        "format": _TEXT,
        "id": _TEXT,
        "name": _TEXT,
        "description": _TEXT,
        "location": _TEXT,
        "createdAt": _TIME,
        "lastModified": _TIME,
        "partitionColumns": _TEXTS,
        "clusteringColumns": _TEXTS,
        "numFiles": _LONG,
        "sizeInBytes": _LONG,
        "properties": _TEXT_MAP,
        "minReaderVersion": pa.int32(),
        "minWriterVersion": pa.int32(),
        "tableFeatures": _TEXTS,
    }
)
MERGE = pa.schema(
    dict.fromkeys(("num_affected_rows", "num_updated_rows", "num_deleted_rows", "num_inserted_rows"), _LONG)
)
RESTORE = pa.schema(
    dict.fromkeys(
        (
            "table_size_after_restore",
            "num_of_files_after_restore",
            "num_removed_files",
            "num_restored_files",
            "removed_files_size",
            "restored_files_size",
        ),
        _LONG,
    )
)
OPTIMIZE = pa.schema({"path": _TEXT, "metrics": pa.struct({"numFilesAdded": _LONG, "numFilesRemoved": _LONG})})
VACUUM = pa.schema(
    dict.fromkeys(("topic", "kind", "location", "command", "delete_command"), _TEXT)
)  # jjq's own columns


def to_frame(spark: SparkSession, schema: pa.Schema, rows: Sequence[Mapping[str, Any]]) -> DataFrame:
    """Return rows as a DataFrame that needs no Python worker. Times are given in microseconds."""
    return spark.createDataFrame(pa.Table.from_pylist(rows, schema))
