"""Reads Parquet files, Arrow IPC files and streams, and Delta tables."""

import contextlib
import functools
import itertools
import mmap
import re
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from typing import IO, Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.frames import check_arrays, decoded_size
from jjq.columns.schema import FROM_INDEX, METADATA_TYPES, RAW_SCHEMA
from jjq.loading.delta import DAY_OF, DeltaInput
from jjq.loading.legacy_calendar import LegacyCalendar
from jjq.loading.names import match_names, target_names
from jjq.loading.options import InputError
from jjq.loading.parquet_batches import open_parquet, rows_in_a_batch
from jjq.loading.sources import InputSource

_PANDAS_INDEX = re.compile(r"__index_level_\d+__")
_NOT_PADDING = re.compile(rb"[^\0\s]")
_ARROW_MAGIC = b"ARROW1"
_PARQUET_MAGIC = b"PAR1"


def columnar_tables(source: InputSource, known_names: Collection[str]) -> Generator[pa.Table]:
    """Yield an empty table with the file's columns, and then the rows. An unnamed pandas index of integers is omitted.

    `known_names` are the topic's columns.
    """
    for table in (
        _read_file(source) if source.input_file.delta is None else _read_delta(source, source.input_file.delta)
    ):
        names = target_names(source, table.column_names, known_names)
        loaded_names = {
            index: name for index, name in names.items() if name in known_names or not _PANDAS_INDEX.fullmatch(name)
        }
        for index in sorted(names.keys() - loaded_names.keys()):
            if not pa.types.is_integer(table.field(index).type):  # integers are usually row numbers
                raise InputError(
                    f"{source.name} has an unnamed pandas index of type {table.field(index).type}; load it with "
                    f"--rename {names[index]}=NAME, or omit it with --drop {names[index]}"
                )
        yield table.select(list(loaded_names)).rename_columns(list(loaded_names.values()))
    source.consumed_bytes = source.size or 0


def _read_file(source: InputSource) -> Iterator[pa.Table]:
    with source.open_seekable() as file:
        for table in _read_parquet(source, file) if source.file_format == "parquet" else _read_arrow(source, file):
            source.consumed_bytes = min(file.tell(), source.size or 0)
            yield table


def _read_delta(source: InputSource, delta: DeltaInput) -> Iterator[pa.Table]:
    """Yield a Delta table's rows, without the columns that an export added unless they are renamed."""
    dropped_names = _dropped_columns(source, delta.schema.names)
    flagged_names = {*source.options.rename, *source.options.drop}
    added_names = [name for name in _columns_added_by_export(delta) if name not in flagged_names]
    if added_names:
        source.warn_once(
            f"not loaded: {', '.join(added_names)}; to load such a column, use --rename {added_names[-1]}=NAME"
        )
    rows_read = 0
    for table in delta.tables({*added_names, *dropped_names}, source.options.batch_bytes, source.warn_once):
        rows_read += len(table)
        source.consumed_bytes = delta.size * rows_read // max(rows_read, delta.rows, 1)
        yield table


def _dropped_columns(source: InputSource, names: list[str]) -> set[str]:
    """Return the columns that --drop names, in their own spelling."""
    flag_spellings = match_names(names, {*source.options.rename, *source.options.drop})
    source.unused_names.difference_update(flag_spellings)
    return {name for name, spelling in zip(names, flag_spellings, strict=True) if spelling in source.options.drop}


def _columns_added_by_export(delta: DeltaInput) -> list[str]:
    """Return the columns that jjq's Delta export added to the topic's own.

    For a topic without a schema, the metadata columns are part of each record, so they do not count as added.
    """
    if not delta.is_export:
        return []
    day_columns = [column.name for column in delta.schema if DAY_OF in (column.metadata or {})]
    metadata_columns = [name for name in delta.schema.names if name in METADATA_TYPES]
    topic_columns = [column for column in delta.schema if column.name not in day_columns + metadata_columns]
    if "_headers" in metadata_columns and pa.schema(topic_columns) == RAW_SCHEMA:
        return day_columns
    return day_columns + metadata_columns


def _with_range_index(
    source: InputSource, schema: pa.Schema, count_rows: Callable[[], int], tables: Iterable[pa.Table]
) -> Iterator[pa.Table]:
    """Yield an empty table and then `tables`, adding a column for a named pandas RangeIndex.

    pandas stores such an index only in the schema's metadata.
    """
    tables = itertools.chain([pa.Table.from_batches([], schema)], tables)
    try:
        (index,) = schema.pandas_metadata["index_columns"]
        name, values = index["name"], range(index["start"], index["stop"], index["step"])
    except TypeError, ValueError, LookupError:
        name, values = None, range(0)
    if name is not None and (str(name) in schema.names or len(values) != count_rows()):
        if str(name) not in schema.names:
            source.warn_once(
                f"the pandas index {name!r} is not loaded, because it describes a different number of rows"
            )
        name = None
    for table in tables:
        if name is not None:
            field = pa.field(str(name), pa.int64(), metadata=FROM_INDEX)
            table, values = table.append_column(field, pa.array(values[: len(table)], pa.int64())), values[len(table) :]
        yield table


def _read_parquet(source: InputSource, file: IO[bytes]) -> Iterator[pa.Table]:
    open_file = functools.partial(open_parquet, file)
    reader = open_file("us")
    groups = [reader.metadata.row_group(index) for index in range(reader.num_row_groups)]
    _require_one_parquet_file(source, file, groups, reader.metadata.serialized_size)
    row_count = sum(group.num_rows for group in groups)  # some writers leave the footer's total at zero
    calendar = _checked_calendar(source, reader)
    tables = _read_parquet_rows(source, open_file, calendar) if row_count else ()
    yield from _with_range_index(source, reader.schema_arrow, lambda: row_count, tables)


def _checked_calendar(source: InputSource, reader: Any) -> LegacyCalendar:
    """Return the converter for a Parquet file's dates, which may be in the legacy Julian calendar.

    The affected columns are converted once as a trial, so that any error is raised before a row is loaded.
    """
    calendar = LegacyCalendar(reader, source.name)
    for name in _dropped_columns(source, reader.schema_arrow.names).intersection(calendar.columns):
        calendar.skip_column(name)
    if calendar.columns and reader.num_row_groups:
        batch_rows = rows_in_a_batch(reader, source.options.batch_bytes, calendar.columns)
        for batch in reader.iter_batches(batch_rows, columns=calendar.columns, use_threads=False):
            calendar.convert(batch)
    if calendar.assumption:
        source.warn_once(calendar.assumption)
    return calendar


def _joined_files_error(source: InputSource) -> InputError:
    return InputError(f"{source.name} holds several files joined end to end; load the original files instead")


def _require_one_parquet_file(source: InputSource, file: IO[bytes], groups: list[Any], footer_bytes: int) -> None:
    """Refuse joined files, where the last footer would be applied to the data of the first file."""
    described_bytes = footer_bytes + sum(
        group.column(index).total_compressed_size for group in groups for index in range(group.num_columns)
    )
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        # If files were joined, the first one ends within the length that the last footer does not account for.
        end = content.find(_PARQUET_MAGIC, 1, max(0, len(content) - described_bytes))
        if end >= 0 and content[end : end + 8] == _PARQUET_MAGIC * 2:
            raise _joined_files_error(source)


def _read_parquet_rows(
    source: InputSource, open_file: Callable[[str], Any], calendar: LegacyCalendar
) -> Iterator[pa.Table]:
    """Yield a Parquet file's rows. Raises InputError first if an INT96 timestamp has nanoseconds.

    `open_file(unit)` returns a reader that gives INT96 timestamps in that unit.
    """
    reader = open_file("us")
    batch_rows = rows_in_a_batch(reader, source.options.batch_bytes)
    int96_names = [leaf.path for leaf in reader.schema if leaf.physical_type == "INT96" and leaf.path == leaf.name]
    if int96_names := [name for name in int96_names if name not in source.options.drop]:
        passes = (
            open_file(unit).iter_batches(batch_rows, columns=int96_names, use_threads=False) for unit in ("ns", "us")
        )
        for nanos, micros in zip(*passes, strict=True):
            # Nanoseconds overflow for distant dates, but the product overflows in the same way, so they still match.
            for name in int96_names:
                if not pc.multiply(micros[name].cast(pa.int64()), 1000).equals(nanos[name].cast(pa.int64())):
                    raise InputError(f"{source.name}: column {name!r} has nanoseconds; round it or use --drop")
    for batch in reader.iter_batches(batch_rows, use_threads=False):
        yield pa.Table.from_batches([calendar.convert(batch)])


def _read_arrow(source: InputSource, file: IO[bytes]) -> Iterator[pa.Table]:
    """Yield the tables of an Arrow IPC file, or of one or more IPC streams."""
    magic = file.read(len(_ARROW_MAGIC))
    # With a memory map, a batch larger than memory can be sliced without being read.
    content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) if magic else b""
    buffer = pa.py_buffer(content)
    is_file = magic == _ARROW_MAGIC
    if is_file and _is_joined(content):
        raise _joined_files_error(source)
    open_reader = pa.ipc.open_file if is_file else pa.ipc.open_stream
    start = 0
    # A file that was appended to may contain several streams in a row.
    while True:
        with pa.BufferReader(buffer[start:]) as stream:
            reader = open_reader(stream)
            count_rows = functools.partial(_count_rows, open_reader, buffer[start:])
            yield from _with_range_index(source, reader.schema, count_rows, _read_arrow_rows(source, reader))
            start += stream.tell()
        if is_file or not _NOT_PADDING.search(content, start):
            return


def _is_joined(content: mmap.mmap | bytes) -> bool:
    """Return whether another Arrow file follows the first. Batches are skipped, because values may contain files."""
    with pa.BufferReader(content) as stream:
        end = stream.seek(8)
        with contextlib.suppress(EOFError, OSError, pa.ArrowException):
            while True:
                pa.ipc.read_message(stream)
                end = stream.tell()
    return content.find(_ARROW_MAGIC * 2, end) >= 0


def _count_rows(open_reader: Callable[[pa.Buffer], Any], content: pa.Buffer) -> int:
    return sum(map(len, _iter_batches(open_reader(content))))


def _iter_batches(reader: Any) -> Iterable[pa.RecordBatch]:
    is_file = isinstance(reader, pa.ipc.RecordBatchFileReader)
    return map(reader.get_batch, range(reader.num_record_batches)) if is_file else iter(reader)


def _read_arrow_rows(source: InputSource, reader: Any) -> Iterator[pa.Table]:
    for batch in _iter_batches(reader):
        check_arrays(batch.schema.names, batch.columns)
        table = pa.Table.from_batches([batch])
        batch_rows = max(1, source.options.batch_bytes * len(table) // max(1, decoded_size(table)))
        for start in range(0, len(table), batch_rows):
            yield table.slice(start, batch_rows)
