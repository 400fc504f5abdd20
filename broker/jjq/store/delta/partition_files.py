"""Writes the Parquet files of a partitioned table in bounded memory, for `deltalake` to commit.

`write_deltalake` keeps a buffered file open for every partition value until the end of a write.
"""

from __future__ import annotations

import json
import re
import time
import uuid
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import quote

import pyarrow as pa
from deltalake.transaction import AddAction
from pyarrow import parquet

from jjq.columns import compute as pc
from jjq.store.delta.location import Location

NULL_FOLDER = "__HIVE_DEFAULT_PARTITION__"
CHUNK_BYTES = 64 << 20
_WRITERS = 8
NAME_BYTES = 255  # the limit of most file systems, and of MinIO


def is_long(column: str, value: object) -> bool:
    """Whether the usual folder name for a value may be too long."""
    return isinstance(value, str) and len(quote(f"{column}={value}", safe="").replace("~", "%7E")) > NAME_BYTES


def folder_of(column: str, value: str | None) -> str:
    """Polars takes the value from this name, so it is never cut. In a long value, only ASCII is escaped."""
    # Polars does not decode the column's name, so only the characters that would break a path are escaped.
    name = re.sub(r"[\x00-\x1f/\\%=:#?]", lambda found: quote(found[0], safe=""), column)
    if value and is_long(column, value):
        return f"{name}=" + re.sub(r"[\x00-\x9f]+", lambda found: quote(found[0], safe=""), value)
    return f"{name}={NULL_FOLDER if value is None else quote(value, safe='')}"


def write_files(location: Location, column: str, batches: Iterable[pa.RecordBatch]) -> tuple[list[AddAction], int]:
    """Returns the files and their number of rows. Each chunk of rows gives one file for each of its values."""
    files: list[AddAction] = []
    count = 0
    with ThreadPoolExecutor(_WRITERS) as pool:
        for rows in _chunks(batches):
            numbered = pa.table({"value": rows[column], "row": pc.arange(0, len(rows))})
            groups = numbered.group_by("value", use_threads=False).aggregate([("row", "list")])
            files += pool.map(partial(_write, location, column, rows), groups["row_list"])
            count += len(rows)
    return files, count


def merge_files(location: Location, column: str, value: str, paths: Iterable[str]) -> AddAction:
    """Writes the rows of these files to a new one. Older files may lack some columns."""
    files = [parquet.ParquetFile(pa.BufferReader(location.read(path))) for path in paths]
    schema, content = pa.unify_schemas([file.schema_arrow for file in files]), pa.BufferOutputStream()
    widened = (
        pa.concat_tables([schema.empty_table(), pa.table(batch)], promote_options="default")
        for file in files
        for batch in file.iter_batches()
    )
    with parquet.ParquetWriter(content, schema, compression="zstd", store_schema=False) as writer:
        for rows in _chunks(batch for part in widened for batch in part.to_batches()):
            writer.write_table(rows)
    count = sum(file.metadata.num_rows for file in files)
    return _store(location, column, value, content.getvalue(), count, data_change=False)


def _chunks(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
    held, size = [], 0
    for batch in batches:
        held.append(batch)
        size += batch.nbytes
        if size >= CHUNK_BYTES:
            rows, held, size = pa.Table.from_batches(held).combine_chunks(), [], 0
            yield rows
    if held:
        yield pa.Table.from_batches(held).combine_chunks()


def _write(location: Location, column: str, chunk: pa.Table, numbers: pa.ListScalar) -> AddAction:
    rows, content = chunk.take(numbers.values), pa.BufferOutputStream()
    value = rows[column][0].cast(pa.string()).as_py()
    parquet.write_table(rows.drop_columns([column]), content, compression="zstd", store_schema=False)
    return _store(location, column, value, content.getvalue(), len(rows), data_change=True)


def _store(
    location: Location, column: str, value: str | None, data: pa.Buffer, count: int, *, data_change: bool
) -> AddAction:
    path = f"{folder_of(column, value)}/part-00000-{uuid.uuid4()}-c000.zstd.parquet"
    location.write(path, data)
    return AddAction(
        path, len(data), {column: value}, int(time.time() * 1000), data_change, json.dumps({"numRecords": count})
    )
