"""Writes the Parquet files of a copy, for `deltalake` to commit. Every buffer is bounded by bytes.

`write_deltalake` counts rows instead, and keeps a buffered file open for every partition value until the end of a write.
"""

import contextlib
import json
import time
import uuid
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa
from deltalake.transaction import AddAction
from pyarrow import parquet

from jjq.columns import compute as pc
from jjq.store.delta.location import DeltaLocation
from jjq.store.delta.partition_values import as_text, checked_values, folder_of, unusable_column_error

CHUNK_BYTES = 64 << 20  # of the rows that are divided among partition values together
FILE_BYTES = 64 << 20
KEYED_FILE_BYTES = 4 << 20
STATISTICS_COLUMNS = (
    "_partition",
    "_offset",
    "_timestamp",
)  # those of other columns would keep erased values in the log
_KEYED_FILES = 128  # beyond this number, the files of a keyed table grow
_ROW_GROUP_BYTES = 32 << 20
_WRITERS = 8
_MAX_VALUES = 10_000  # of the partition column in one write, which creates a file for each
# Spark 3 refuses dates before 1582 and times before 1900, unless the footer names a Spark with the Gregorian calendar.
_GREGORIAN_CALENDAR = {"org.apache.spark.version": "3.1.0"}


class NewFile(NamedTuple):
    """A file that no commit names yet. `column_statistics` has the min/max statistics for the log."""

    path: str
    size: int
    rows: int
    partition: dict[str, str | None]
    written_ms: int
    column_statistics: dict[str, dict[str, Any]]

    @property
    def statistics(self) -> str:
        return json.dumps({"numRecords": self.rows, **self.column_statistics})

    def action(self, *, data_change: bool) -> AddAction:
        return AddAction(self.path, self.size, self.partition, self.written_ms, data_change, self.statistics)


class DataFileWriter:
    """Writes files for a table that has `table_bytes` so far. `column` is its partition column."""

    def __init__(self, location: DeltaLocation, column: str | None, table_bytes: int, *, is_keyed: bool) -> None:
        self._location = location
        self._partition_column = column
        self._table_bytes = table_bytes
        self._is_keyed = is_keyed
        self._written_bytes = 0

    @property
    def file_bytes(self) -> int:
        """The size at which a file ends. A keyed table has small files, because an update rewrites one."""
        if not self._is_keyed:
            return FILE_BYTES
        share = max(self._table_bytes, self._written_bytes) // _KEYED_FILES
        return min(FILE_BYTES, max(KEYED_FILE_BYTES, share))

    def write(self, batches: Iterable[pa.RecordBatch]) -> list[NewFile]:
        """Write rows to new files, and return the files. Each chunk of rows gives a file for each partition value in
        it.
        """
        if self._partition_column is None:
            return self.write_partition({}, batches)
        files = []
        values = set()
        with ThreadPoolExecutor(_WRITERS) as pool:
            for chunk in chunks(batches, CHUNK_BYTES):
                chunk = chunk.combine_chunks()
                values.update(checked_values(self._partition_column, chunk[self._partition_column]))
                if len(values) > _MAX_VALUES:
                    raise unusable_column_error(self._partition_column, f"more than {_MAX_VALUES:,} values")
                numbered_rows = pa.table({"value": chunk[self._partition_column], "row": pa.arange(0, len(chunk))})
                groups = numbered_rows.group_by("value", use_threads=False).aggregate([("row", "list")])
                write_group = partial(self._write_group, self._partition_column, chunk)
                for group_files in pool.map(write_group, groups["row_list"]):
                    files += group_files
        return files

    def write_partition(self, partition: dict[str, str | None], batches: Iterable[pa.RecordBatch]) -> list[NewFile]:
        """Write rows that all have the same partition value."""
        groups = chunks(batches, min(self.file_bytes, _ROW_GROUP_BYTES))
        row_groups = (group.drop_columns(list(partition)) for group in groups)
        files = []
        while file := self._write_file(partition, row_groups):
            files.append(file)
        return files

    def write_empty(self, partition: dict[str, str | None], schema: pa.Schema) -> NewFile:
        """Write a file without rows."""
        content = pa.BufferOutputStream()
        _parquet_writer(content, pa.schema(field for field in schema if field.name not in partition)).close()
        return self._store_file(partition, content.getvalue(), 0, {})

    def _write_group(self, column: str, chunk: pa.Table, numbers: pa.ListScalar) -> list[NewFile]:
        rows = chunk.take(numbers.values)
        return self.write_partition({column: as_text(rows[column][0])}, rows.to_batches())

    def _write_file(self, partition: dict[str, str | None], groups: Iterator[pa.Table]) -> NewFile | None:
        """Write one file from the next row groups, until it is full. Returns None if `groups` was already exhausted."""
        group = next(groups, None)
        if group is None:
            return None
        content = pa.BufferOutputStream()
        statistics = _MinMaxStatistics()
        rows = 0
        with _parquet_writer(content, group.schema) as writer:
            while group is not None:
                writer.write_table(group)
                statistics.add(group)
                rows += len(group)
                if content.tell() >= self.file_bytes:
                    break
                group = next(groups, None)
        return self._store_file(partition, content.getvalue(), rows, statistics.for_log())

    def _store_file(
        self, partition: dict[str, str | None], data: pa.Buffer, rows: int, statistics: dict[str, dict[str, Any]]
    ) -> NewFile:
        folders = [folder_of(column, value) for column, value in partition.items()]
        path = "/".join([*folders, f"part-00000-{uuid.uuid4()}-c000.zstd.parquet"])
        self._location.write(path, data)
        self._written_bytes += len(data)
        return NewFile(path, len(data), rows, partition, int(time.time() * 1000), statistics)


def _parquet_writer(content: pa.NativeFile, schema: pa.Schema) -> Any:
    """Start a file. A column of mostly distinct values gives up its dictionary early, which saves time and space."""
    writer = parquet.ParquetWriter(
        content, schema, compression="zstd", store_schema=False, dictionary_pagesize_limit=128 << 10
    )
    writer.add_key_value_metadata(_GREGORIAN_CALENDAR)
    return writer


class _MinMaxStatistics:
    """Collects the lowest and highest values of a file's metadata columns."""

    def __init__(self) -> None:
        self._extremes: dict[str, list[pa.Scalar]] = {}

    def add(self, rows: pa.Table) -> None:
        for name in STATISTICS_COLUMNS:
            if name in rows.column_names:
                self._extremes.setdefault(name, []).extend(pc.min_max(rows[name]).values())

    def for_log(self) -> dict[str, dict[str, Any]]:
        """Return the statistics in the Delta log's format. A time outside the years 1 to 9999 gives no min/max."""
        minimums = {}
        maximums = {}
        for name, extremes in self._extremes.items():
            with contextlib.suppress(OverflowError, ValueError):
                values = [value.as_py() for value in extremes]
                low = min(values)
                high = max(values)
                if name == "_timestamp":
                    low = _format_timestamp(low)
                    # The log stores milliseconds, so round the maximum up.
                    high = _format_timestamp(high + timedelta(microseconds=999))
                minimums[name] = low
                maximums[name] = high
        return {"minValues": minimums, "maxValues": maximums, "nullCount": dict.fromkeys(self._extremes, 0)}


def _format_timestamp(moment: Any) -> str:
    return f"{moment.replace(tzinfo=None).isoformat(timespec='milliseconds')}Z"


def chunks(batches: Iterable[pa.RecordBatch], chunk_bytes: int) -> Iterator[pa.Table]:
    """Join and split batches into tables of about `chunk_bytes`. None of them is empty."""
    pending_batches: list[pa.RecordBatch] = []
    free_bytes = chunk_bytes
    for batch in filter(len, batches):
        row_bytes = max(1, batch.nbytes // len(batch))
        while len(batch):
            head = batch[: free_bytes // row_bytes + 1]
            batch = batch[len(head) :]
            pending_batches.append(head)
            free_bytes -= len(head) * row_bytes
            if free_bytes <= 0:
                yield _drain_to_table(pending_batches)
                free_bytes = chunk_bytes
    if pending_batches:
        yield _drain_to_table(pending_batches)


def _drain_to_table(batches: list[pa.RecordBatch]) -> pa.Table:
    """Move the batches into a table and empty the list, so that the caller has the only reference to their rows."""
    rows = pa.Table.from_batches(batches)
    batches.clear()
    return rows
