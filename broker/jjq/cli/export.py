"""`jjq export`: writes a range of a topic as Parquet, JSON Lines or CSV, or its table as a Delta table."""

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any

import click
import pyarrow as pa
lazy from pyarrow import csv, parquet

import jjq
from jjq.access.data_loss import ON_DATA_LOSS
from jjq.base import filesystem
from jjq.base.imports import hide_lazy_imports
from jjq.cli import arguments, output
from jjq.cli.delta_export import export_delta
from jjq.cli.exits import interrupt_on_sigterm
from jjq.cli.file_options import notifier, warnings_to
from jjq.cli.invocation import Invocation
from jjq.cli.json_lines import json_lines, python_values
from jjq.cli.parsing import Command, option
from jjq.cli.progress import ReportProgress, progress_bar
from jjq.cli.usage import UsageError
from jjq.columns import compute as pc
from jjq.columns.schema import METADATA_TYPES
from jjq.loading.csv_syntax import FORMULA_START
from jjq.loading.sources import FORMAT_BY_SUFFIX, InputFile
from jjq.scans.default_rows import names_log_column
from jjq.scans.scan import Scan

__dir__ = hide_lazy_imports(globals())

FORMATS = ("parquet", "json", "csv")
_VERSION_OPTIONS = ("starting_version", "ending_version")
_FILE_OPTIONS = ("start", "end", "columns", "where", "latest_by_key", "changes", "change_feed", "partition", "raw")
_CODECS = {".gz": "gzip", ".gzip": "gzip", ".zst": "zstd", ".zstd": "zstd", ".bz2": "bz2"}
_ROW_GROUP_BYTES = 32 << 20
_TEXT_ROWS = 10_000  # converted to text at a time


def _parse_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",")]


def _parse_metadata(text: str) -> list[str]:
    return {"all": list(METADATA_TYPES), "none": []}.get(
        text, [f"_{name.removeprefix('_')}" for name in _parse_names(text)]
    )


@click.command(
    cls=Command,
    examples=[
        "jjq export flights flights.parquet",
        "jjq export flights recent.csv.gz --start '-1 hour' --columns carrier,delay",
        "jjq export flights late.parquet --where 'delay BETWEEN 15 AND 60'",
        "jjq export flights --metadata offset,timestamp | jq .",
        "jjq export users users.csv --latest-by-key --end 2026-01-01T00:00:00Z",
        "jjq export users changes.parquet --changes",
        "jjq export orders --change-feed --starting-version 7 --metadata commit_version",
        "jjq export orders s3://lake/orders --format delta --follow",
    ],
)
@click.argument("topic")
@click.argument("file", required=False, type=click.Path(readable=False))  # as text, because a Path would mangle a URL
@option(
    "--format file_format",
    "Output format.  [default: by file extension, or json for standard output]",
    (*FORMATS, "delta"),
)
@arguments.start_option
@option("--end END", "Where to stop (exclusive), in the same forms.", arguments.position, default="latest")
@option("--columns NAMES", "Comma-separated columns to write.", _parse_names)
@option(
    "--metadata NAMES",
    "Columns to add: all, none, or some of topic, partition, offset, timestamp, key and headers. "
    "A change feed also has commit_version and commit_timestamp.  "
    "[default: none, or partition, offset, timestamp and key for a topic without a schema; a Delta table keeps its own]",
    _parse_metadata,
)
@option("--where SQL", "Write only the rows that match this predicate.")
@option("--latest-by-key", "Write the table as of --end: the latest record of each key, without deleted keys.")
@option("--changes", "Write a keyed topic's records, including replaced rows and deletes.")
@option("--change-feed", "Write the rows that were inserted, updated and deleted, with the column _change_type.")
@option("--starting-version N", "Change feed: the first version, in place of --start.", arguments.non_negative)
@option("--ending-version N", "Change feed: the last version, in place of --end.", arguments.non_negative)
@arguments.partition_filter
@option("--on-data-loss", "What to do at expired or damaged records.", tuple(ON_DATA_LOSS), default="error")
@option("--raw", "Write CSV text unchanged, even if a spreadsheet would run it as a formula.")
@option("--overwrite", "Replace FILE if it exists, or all rows of an exported Delta table.")
@option("--follow", "Delta: keep the table up to date until interrupted.")
@option(
    "--interval SECONDS",
    "Delta: the time between the updates of --follow.  [default: 5, or more to save space]",
    arguments.seconds,
)
@option("--partition-by COLUMN", "Delta: partition the table by this date, integer or text column, or by day(COLUMN).")
@option("--grace-hours N", "Delta: keep replaced files this long.  [default: as before, or 1]", arguments.non_negative)
@option(
    "--vacuum-hours N", "Delta: in this run only, delete the files replaced over N hours ago.", arguments.non_negative
)
def export(
    cli: Invocation,
    topic: str,
    file: str | None,
    file_format: str | None,
    changes: bool,
    change_feed: bool,
    starting_version: int | None,
    ending_version: int | None,
    partition: int | None,
    raw: bool,
    overwrite: bool,
    follow: bool,
    interval: float | None,
    partition_by: str | None,
    grace_hours: int | None,
    vacuum_hours: int | None,
    **selection: Any,
) -> None:
    """Write a range of records as Parquet, JSON Lines or CSV, or update a Delta table.

    Partitions are written one after another. Standard output is used if FILE is omitted or is a dash.

    A keyed topic needs --latest-by-key for its current rows, or --changes for its records.

    With --change-feed, a time selects changes by when they became visible. From a time or a version, the feed also has the
    rows that corrections have changed since.

    With --format delta, FILE is a folder or a bucket's URL, and each run brings it up to the topic's current rows.
    """
    if not change_feed:
        _refuse_options("needs --change-feed", *_VERSION_OPTIONS)
    if file_format == "delta":
        _refuse_options("does not apply to --format delta, which copies all the topic's current rows", *_FILE_OPTIONS)
        if file is None or file == "-":
            raise UsageError("--format delta needs a folder or a bucket's URL after the topic")
        if not follow:
            _refuse_options("needs --follow", "interval")
        options: dict[str, Any] = {"partition_by": partition_by, "overwrite": overwrite, "grace_hours": grace_hours}
        options["metadata"] = selection["metadata"]
        if vacuum_hours is not None:
            _refuse_options("cannot be combined with --vacuum-hours", "follow")
            options["vacuum_hours"] = vacuum_hours
        if interval is not None:
            options |= {"interval_s": interval, "paced": False}
        export_delta(cli, topic, file, follow=follow, on_data_loss=selection["on_data_loss"], **options)
        return
    _refuse_options("needs --format delta", "follow", "interval", "partition_by", "grace_hours", "vacuum_hours")
    if selection["latest_by_key"]:
        _refuse_options("cannot be combined with --latest-by-key", "changes", "change_feed")
    if change_feed:
        _refuse_options("cannot be combined with --change-feed", "changes")
    if starting_version is not None:
        _refuse_options("cannot be combined with --starting-version", "start")
    if ending_version is not None:
        _refuse_options("cannot be combined with --ending-version", "end")
    target = FileExport(None if file is None else Path(file), file_format, raw=raw, overwrite=overwrite)
    with interrupt_on_sigterm(), warnings_to(notifier(as_json=cli.json)), cli.open() as store:
        source = store.topic(topic)
        partitions = None if partition is None else [partition]
        expected_rows = None
        if change_feed:
            del selection["latest_by_key"]
            reader = source.change_feed(
                partitions=partitions, starting_version=starting_version, ending_version=ending_version, **selection
            )
        else:
            reader = _open_rows(source, changes, partitions=partitions, **selection)
            if target.shows_progress(cli):
                expected_rows = _expected_rows(source, partitions, selection)
        target.write(cli, reader, expected_rows=expected_rows, topic=topic)


def _open_rows(topic: jjq.Topic, changes: bool, start: Any, **selection: Any) -> pa.RecordBatchReader:
    """Open the rows to export. Raise UsageError if the options do not choose between a keyed topic's rows and changes."""
    if selection["latest_by_key"] or _is_given("start"):
        return topic.read(start, **selection)
    scan = Scan(topic, columns=selection["columns"], metadata=selection["metadata"], where=selection["where"])
    if topic.key and not changes and not names_log_column(scan):
        raise UsageError(
            f"topic {topic.name!r} has a key; add --latest-by-key for its current rows, or --changes for its records, "
            "which include replaced rows and deletes"
        )
    return topic.read(**selection)


def _expected_rows(topic: jjq.Topic, partitions: list[int] | None, selection: dict[str, Any]) -> int | None:
    """Estimate the rows of an export from its offsets. Return None if only reading them could tell."""
    if selection["where"] is not None or selection["latest_by_key"] or topic.row.has_bases:
        return None
    try:
        start_offsets = topic.resolve(selection["start"], partitions=partitions)
        end_offsets = topic.resolve(selection["end"], end=True, partitions=partitions)
    except jjq.JjqError:  # the read itself reports or skips missing records
        return None
    return sum(end_offsets.values()) - sum(start_offsets.values())


def _is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE


def _refuse_options(reason: str, *names: str) -> None:
    """Raise UsageError if one of these options was given."""
    for name in names:
        if _is_given(name):
            raise UsageError(f"--{name.replace('_', '-')} {reason}")


class FileExport:
    """A checked destination and format for rows."""

    def __init__(self, file: Path | None, file_format: str | None, *, raw: bool, overwrite: bool) -> None:
        file = None if str(file) == "-" else file
        suffix = InputFile(file).suffix
        file_format = file_format or ("json" if file is None else FORMAT_BY_SUFFIX.get(suffix))
        if file_format not in FORMATS or (file and file.suffix.lower() == ".xz"):
            raise UsageError(
                f"cannot export to {file}; use .parquet, .jsonl or .csv with optional .gz or .zst, or --format"
            )
        if file is not None and filesystem.is_file(file) and not overwrite:
            raise UsageError(f"{file} already exists; add --overwrite to replace it")
        self._file = file
        self._format = file_format
        self._encoder = _CsvEncoder("\t" if suffix == ".tsv" else ",", raw=raw)

    def shows_progress(self, cli: Invocation) -> bool:
        """Return whether to draw a bar. Rows that go to a pipe or a device may reach the terminal, and mix with it."""
        if cli.json or not sys.stderr.isatty():
            return False
        if self._file is None:
            return sys.stdout.seekable() and not sys.stdout.isatty()
        return filesystem.is_file(self._file) or not filesystem.exists(self._file)

    def write(
        self,
        cli: Invocation,
        reader: pa.RecordBatchReader,
        integer_columns: Sequence[str] = (),
        *,
        expected_rows: int | None = None,
        **summary_fields: str,
    ) -> None:
        """Write the rows and print a summary that includes `summary_fields`.

        `integer_columns` names the decimal columns that JSON gets as integers.
        """
        file = self._file
        file_format = self._format
        encoder = self._encoder
        bar = progress_bar("export", quiet=not self.shows_progress(cli), in_bytes=False)
        with reader, bar as report, _open_destination(file) as stream:
            batches = _with_progress(reader, report, expected_rows)
            if file_format == "parquet":
                records = _write_parquet(reader.schema, batches, stream)
            else:
                records = self._write_text(reader.schema, batches, stream, integer_columns)
        if encoder.escaped_cells:
            cells = output.count(encoder.escaped_cells, "cell")
            notifier(as_json=cli.json)(f"prefixed {cells} with ' to prevent spreadsheet formulas; --raw disables this")
        if encoder.emptied_nulls:
            nulls = output.count(encoder.emptied_nulls, "null")
            notifier(as_json=cli.json)(f"wrote {nulls} of the only column as empty text; --raw writes blank lines")
        if file is not None:
            summary = {**summary_fields, "file": str(file), "format": file_format, "records": records}
            cli.show(summary, f"{output.count(records, 'record')} exported to {file}")

    def _write_text(
        self, schema: pa.Schema, batches: Iterable[pa.RecordBatch], stream: IO[bytes], integer_columns: Sequence[str]
    ) -> int:
        """Write CSV or JSON Lines, and return the number of records."""
        is_csv = self._format == "csv"
        if is_csv:
            output.write_data(stream, self._encoder.header(schema.names))
        records = 0
        for batch in _slice_batches(batches):
            text = self._encoder.rows(batch) if is_csv else json_lines(batch, integer_columns)
            output.write_data(stream, text)
            records += len(batch)
        return records


def _with_progress(
    batches: Iterable[pa.RecordBatch], report: ReportProgress, expected_rows: int | None
) -> Iterator[pa.RecordBatch]:
    rows = 0
    for batch in batches:
        yield batch
        rows += len(batch)
        report(rows, expected_rows, output.count(rows, "row"))


@contextlib.contextmanager
def _open_destination(path: Path | None) -> Iterator[IO[bytes]]:
    """Open the output. A regular file appears only when it is complete."""
    if path is None:
        yield sys.stdout.buffer
    elif filesystem.exists(path) and not filesystem.is_file(path):
        with path.open("wb") as device:
            yield device
    else:
        codec = _CODECS.get(path.suffix.lower())
        path = path.resolve()
        if not filesystem.is_dir(path.parent):
            raise UsageError(f"cannot write {path}: directory {path.parent} does not exist")
        with tempfile.TemporaryDirectory(dir=path.parent, prefix=".jjq-export-") as directory:
            partial_path = Path(directory, "partial")
            with partial_path.open("wb") as file, pa.CompressedOutputStream(file, codec) if codec else file as stream:
                yield stream
            with partial_path.open("r+b") as written_file:
                os.fsync(written_file.fileno())
            if filesystem.exists(path):
                partial_path.chmod(path.stat().st_mode)
            partial_path.replace(path)


def _write_parquet(schema: pa.Schema, batches: Iterable[pa.RecordBatch], stream: IO[bytes]) -> int:
    if stream.isatty():
        raise UsageError("Parquet cannot be written to a terminal; name a file or redirect the output")
    records = 0
    size = 0
    row_group = []
    with parquet.ParquetWriter(stream, schema, compression="zstd") as writer:
        for batch in batches:
            row_group.append(batch)
            records = records + len(batch)
            size = size + batch.nbytes
            if size >= _ROW_GROUP_BYTES:
                writer.write_table(pa.Table.from_batches(row_group))
                size = 0
                row_group = []
        if row_group:
            writer.write_table(pa.Table.from_batches(row_group))
    return records


def _slice_batches(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    return (batch.slice(start, _TEXT_ROWS) for batch in batches for start in range(0, len(batch), _TEXT_ROWS))


class _CsvEncoder:
    """Writes text in quotes and null as an empty field. `escaped_cells` counts the cells that looked like formulas."""

    def __init__(self, delimiter: str, *, raw: bool) -> None:
        self._delimiter = delimiter
        self._raw = raw
        self.escaped_cells = 0
        self.emptied_nulls = 0  # nulls that were written as empty text

    def header(self, names: list[str]) -> bytes:
        return self.rows(pa.record_batch({name: [name] for name in names}))

    def rows(self, batch: pa.RecordBatch) -> bytes:
        columns = [self._encode_column(column) for column in batch.columns]
        if len(columns) == 1 and columns[0].null_count:
            # With one column, a null gives a blank line, which most readers skip, so write empty text instead. With
            # --raw, a text column keeps the blank lines, because nothing else tells a null from empty text.
            is_text = batch.schema.types[0] in (pa.string(), pa.binary())
            if not (is_text and self._raw):
                self.emptied_nulls += columns[0].null_count if is_text else 0
                columns = [columns[0].cast(pa.string()).fill_null("")]
        buffer = pa.BufferOutputStream()
        options = csv.WriteOptions(include_header=False, delimiter=self._delimiter)
        csv.write_csv(pa.record_batch(columns, batch.schema.names), buffer, options)
        return bytes(buffer.getvalue())

    def _encode_column(self, column: pa.Array) -> pa.Array:
        """Convert a column to a type that CSV can hold. Without --raw, text that looks like a formula gets a leading
        '.
        """
        column_type = column.type
        if pa.types.is_duration(column_type):
            return column.cast(pa.int64())
        if pa.types.is_primitive(column_type) or pa.types.is_decimal(column_type):
            return column
        if not pa.types.is_string(column_type):
            values = map(output.jsonable, python_values(column))
            texts = [value if value is None or isinstance(value, str) else output.to_json(value) for value in values]
            column = pa.array(texts, pa.string())
        if self._raw:
            return column
        formulas = pc.match_substring_regex(column, f"^{FORMULA_START}")
        self.escaped_cells += formulas.true_count
        return pc.if_else(formulas, pc.binary_join_element_wise("'", column, ""), column)
