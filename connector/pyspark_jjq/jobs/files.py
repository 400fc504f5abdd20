"""A stream of rows from a directory of files, parsed by jjq's loader or by Spark's readers.

In both cases Spark's file source lists the files and records them in the checkpoint, so the reader can change between
runs.
"""

import argparse
import contextlib
import functools
import os
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import parquet
from pyspark.sql import DataFrame, SparkSession, functions, types
from pyspark.sql.pandas.types import from_arrow_schema

from jjq import JjqError
from jjq.base import filesystem
from jjq.base.terminal import escape_controls
from jjq.columns.casting import conform
from jjq.columns.schema import check_schema
from jjq.loading import options as loading_options
from jjq.loading.csv_reader import CsvReader
from jjq.loading.inference import infer_schema
from jjq.loading.ledger import ConventionLedger
from jjq.loading.names import describe_unknown
from jjq.loading.sources import InputFile, InputSource
from pyspark_jjq.jobs import csv_headers, csv_text
from pyspark_jjq.jobs.checks import Refused
from pyspark_jjq.jobs.flags import as_local, local_path, positive

_BINARY_FILE = "path STRING, modificationTime TIMESTAMP, length LONG, content BINARY"
_SPARK_MODES = {"fail": "FAILFAST", "null": "PERMISSIVE", "drop": "DROPMALFORMED"}
_SWITCH = {"action": "store_const", "const": True}
_LOADER_FLAGS: dict[str, dict[str, Any]] = {
    "encoding": {"metavar": "NAME", "help": "text encoding, such as windows-1252 (default: utf-8)"},
    "quoting": {"choices": loading_options.QUOTING, "help": "how CSV escapes quotes"},
    "no_header": {**_SWITCH, "help": "the CSV files have no header row"},
    "header_line": {"type": positive, "metavar": "N", "help": "line number of the CSV header"},
    "skip_rows": {"type": int, "metavar": "N", "help": "omit the first N rows after the CSV header"},
    "skip_footer": {"type": int, "metavar": "N", "help": "omit the last N non-empty lines of each CSV file"},
    "keep_empty_rows": {**_SWITCH, "help": "load CSV rows of bare separators"},
    "skip_empty_rows": {**_SWITCH, "help": "omit blank lines in a CSV of one column"},
    "decimal": {"choices": list(loading_options.DECIMAL_SEPARATORS), "help": "decimal mark"},
    "date_format": {"action": "append", "metavar": "FORMAT", "help": "such as %%d/%%m/%%Y; repeatable"},
    "timezone": {"metavar": "ZONE", "help": "zone of times that have none (default: that of the Spark session)"},
    "rename": {"action": "append", "metavar": "OLD=NEW", "help": "load a column under another name; repeatable"},
    "drop": {"action": "append", "metavar": "COLUMN", "help": "omit a column; repeatable"},
}


def add_file_flags(parser: argparse.ArgumentParser) -> None:
    """Add --files and the other flags of a `FileStream`."""
    add = parser.add_argument
    add("--files", type=local_path, required=True, metavar="DIR", help="directory to load")
    add("--format", choices=["csv", "json", "parquet", "arrow"], default="csv", help="default: %(default)s")
    add("--null", default="", metavar="TEXT", help="text that means null in CSV (default: empty)")
    add("--separator", "--delimiter", metavar="CHAR", help="CSV field separator (default: detected)")
    text = "for a malformed CSV or JSON row: fail, set the bad values to null, or drop the row (default: fail)"
    add("--malformed", choices=list(_SPARK_MODES), default="fail", help=text)
    text = "files per micro-batch, oldest first; 1 preserves file order (default: %(default)s)"
    add("--files-per-batch", type=positive, default=1000, metavar="N", help=text)
    text = "let Spark's CSV reader store U+FFFD in place of bytes that are not UTF-8"
    add("--no-text-check", action="store_true", help=text)
    group = parser.add_argument_group("reading files, as in `jjq push`")
    group.add_argument(
        "--reader",
        choices=["jjq", "spark"],
        help="spark splits large files among tasks, but detects nothing and misses unclosed quotes "
        "(default: jjq, except for Parquet written by Spark, Hadoop codecs and Spark-only types)",
    )
    for name, attributes in _LOADER_FLAGS.items():
        group.add_argument("--" + name.replace("_", "-"), **attributes)


class FileStream:
    """The files that the flags of `add_file_flags` describe. The options also need --checkpoint."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._directory = Path(os.path.normpath(options.files))
        if not filesystem.is_dir(self._directory):
            raise Refused(f"--files: {options.files} is not a directory")
        flags = ["--" + name.replace("_", "-") for name in _LOADER_FLAGS if getattr(options, name) is not None]
        flags += ["--format arrow"] if options.format == "arrow" else []
        if flags and options.reader == "spark":
            raise Refused(f"--reader spark does not support {flags[0]}")
        self._required_reader = options.reader or ("jjq" if flags else None)
        self._reader = self._required_reader or _choose_reader(list(_data_files(self._directory)), options.format)

    def require_header(self, columns: list[str], origin: str) -> None:
        """Raise Refused if the next CSV file does not fit the columns, which come from `origin`. Needs no Spark."""
        options = self._options
        if options.format != "csv":
            return
        if self._reader == "spark":
            csv_headers.require_header(self._directory, options.separator or ",", options.checkpoint, columns, origin)
        elif path := csv_headers.next_file(self._directory, options.checkpoint):
            names = CsvReader(InputSource(InputFile(path), self._read_options(), _print_note), columns).named_columns
            if unknown_names := [name for name in names if name not in columns]:
                raise Refused(f"--files: {path}: {describe_unknown(unknown_names, columns)}")

    def infer_schema(self, spark: SparkSession) -> types.StructType:
        """Return the columns of all files. jjq's loader reads them on the driver. Raises Refused if they have no rows."""
        files = list(_data_files(self._directory))
        file_format = self._options.format
        if self._reader == "spark" and any(self._directory.iterdir()):
            reader = spark.read.format(file_format).options(**self._spark_options(), inferSchema=True)
            rows = reader.load(self._escaped_path())
            if file_format == "parquet" or not rows.isEmpty():  # a header alone would make every column text
                return rows.schema
        elif files:
            read_options = self._read_options(spark)
            sources = [
                InputSource(InputFile.in_directory(self._directory, path), read_options, _print_note) for path in files
            ]
            try:
                return from_arrow_schema(infer_schema(sources, _print_note), prefer_timestamp_ntz=True)
            except loading_options.EmptyInput:
                pass
        raise Refused(f"{self._directory} has no rows to infer columns from; pass --schema")

    def read(self, spark: SparkSession, schema: types.StructType) -> DataFrame:
        """Return the rows of new files as a streaming DataFrame."""
        options = self._options
        stream = spark.readStream.option("maxFilesPerTrigger", options.files_per_batch)
        if self._reader == "spark" or (self._required_reader is None and _is_spark_only(schema)):
            stream = stream.format(options.format).schema(schema).options(**self._spark_options())
            rows = stream.load(self._escaped_path())
            if options.format == "csv" and not options.no_text_check:
                return csv_text.require_utf8(rows)
            return rows
        schema = schema.toNullable()
        checkpoint = as_local(options.checkpoint)
        parse = functools.partial(
            _parse_files,
            directory=self._directory,
            reading=self._read_options(spark),
            spark_columns=spark.createDataFrame([], schema).limit(0).toArrow().schema,
            checkpoint=checkpoint and checkpoint.resolve(),
        )
        files = stream.format("binaryFile").schema(_BINARY_FILE)
        rows = files.load(self._escaped_path()).select("path").mapInArrow(lambda batches: parse(batches), schema)
        return rows.observe("rows", functions.count("*").alias("rows"))

    def _escaped_path(self) -> str:
        """Return the directory with its wildcards escaped, because Spark treats a path as a glob."""
        return re.sub(r"[][{}*?\\]", r"\\\g<0>", str(self._directory))

    def _spark_options(self) -> dict[str, str]:
        options = self._options
        if options.format == "parquet":
            return {}
        spark_options = {"mode": _SPARK_MODES[options.malformed]}
        if options.format == "csv":
            # With enforceSchema, Spark would ignore the header and match columns by position.
            spark_options |= {"header": "true", "enforceSchema": "false"}
            spark_options |= {"sep": options.separator or ",", "nullValue": options.null}
        return spark_options

    def _read_options(self, spark: SparkSession | None = None) -> loading_options.ReadOptions:
        """Translate the job's flags into the loader's options. The time zone defaults to the session's."""
        options = self._options
        if min(options.skip_rows or 0, options.skip_footer or 0) < 0:
            raise Refused("--skip-rows and --skip-footer cannot be negative")
        zone = options.timezone
        if not zone and spark:
            zone = spark.conf.get("spark.sql.session.timeZone")
        flags = {name: getattr(options, name) for name in _LOADER_FLAGS}
        settings = {name: value for name, value in flags.items() if value is not None}
        settings |= {
            "delimiter": options.separator and loading_options.parse_delimiter(options.separator),
            "encoding": options.encoding and loading_options.parse_encoding(options.encoding),
            "date_format": [loading_options.parse_date_format(pattern) for pattern in options.date_format or ()],
            "timezone": loading_options.parse_timezone(zone or "UTC"),
            "rename": dict(map(loading_options.parse_rename, options.rename or ())),
        }
        return loading_options.ReadOptions(
            options.format, null=[options.null], malformed=options.malformed, spark_rules=True, **settings
        )


def _parse_files(
    batches: Iterable[pa.RecordBatch],
    directory: Path,
    reading: loading_options.ReadOptions,
    spark_columns: pa.Schema,
    checkpoint: Path | None,
) -> Iterator[pa.RecordBatch]:
    """Turn batches of file names into batches of rows. Runs on an executor."""
    columns = check_schema(spark_columns)
    names = [*batch["path"].to_pylist() for batch in batches]
    try:
        if remote_names := [name for name in names if not name.startswith("file:")]:
            raise JjqError(f"{remote_names[0]} is not on a mounted file system; use --reader spark")
        paths = [Path(os.path.normpath(name.removeprefix("file:"))) for name in names]
        sources = {path: InputSource(InputFile.in_directory(directory, path), reading, _print_note) for path in paths}
        # Also give the loader the files of other tasks, because they can show how to read an ambiguous value.
        for path in _data_files(directory):
            if path not in sources:
                with contextlib.suppress(JjqError):  # removed since the listing
                    sources[path] = InputSource(InputFile.in_directory(directory, path), reading, lambda _: None)
        ledger = ConventionLedger(checkpoint, list(sources.values()))
        for path in paths:
            with contextlib.suppress(loading_options.EmptyInput):
                for table in ledger.read_tables(sources[path], columns):
                    yield from conform(table, columns).cast(spark_columns).to_batches()
    except JjqError as error:
        raise JjqError(escape_controls(error.message)) from None  # `run` finds this class in Spark's message


def _print_note(message: str) -> None:
    print(f"note: {escape_controls(message)}", file=sys.stderr)


def _data_files(directory: Path) -> Iterator[Path]:
    """Yield the non-empty files that Spark lists: those in the directory and its NAME=VALUE subdirectories."""
    for path in sorted(directory.iterdir()):
        if filesystem.is_dir(path):
            if "=" in path.name and not path.name.startswith("."):
                yield from _data_files(path)
        elif csv_headers.is_visible(path):
            with contextlib.suppress(FileNotFoundError):  # removed since the listing
                if path.stat().st_size:
                    yield path


def _choose_reader(files: list[Path], file_format: str) -> str:
    if file_format == "parquet" and (not files or _written_by_spark(files[0])):
        return "spark"
    return "spark" if any(path.suffix in csv_text.HADOOP_CODECS for path in files) else "jjq"


def _written_by_spark(path: Path) -> bool:
    try:
        metadata = parquet.read_metadata(path)
    except OSError, pa.ArrowException:
        return False
    # INT96 times, which Hive and Impala also write, are instants for Spark but local times for pyarrow.
    has_int96 = any(column.physical_type == "INT96" for column in metadata.schema)
    return has_int96 or b"org.apache.spark.sql.parquet.row.metadata" in (metadata.metadata or {})


def _is_spark_only(spark_type: types.DataType) -> bool:
    if isinstance(spark_type, types.StructType):
        return any(_is_spark_only(field.dataType) for field in spark_type)
    if isinstance(spark_type, types.ArrayType):
        return _is_spark_only(spark_type.elementType)
    if isinstance(spark_type, types.MapType):
        return _is_spark_only(spark_type.keyType) or _is_spark_only(spark_type.valueType)
    common_types = (types.NumericType, types.StringType, types.BinaryType, types.BooleanType, types.DateType)
    return not isinstance(spark_type, (*common_types, types.TimestampType, types.TimestampNTZType))
