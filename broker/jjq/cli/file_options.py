"""The options that describe input files, shared by `jjq push` and `jjq topic create --schema-from`."""

import contextlib
import dataclasses
import functools
import logging
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from jjq.base.imports import hide_lazy_imports
from jjq.cli import output
from jjq.cli.arguments import non_negative, positive
from jjq.cli.parsing import option
from jjq.cli.usage import UsageError, location_hint
from jjq.loading import options as loading
lazy from jjq.loading.conventions import Conventions
lazy from jjq.loading.delta import require_deltalake
lazy from jjq.loading.delta_folder import TableFolder
lazy from jjq.loading.inference import infer_schema
lazy from jjq.loading.sources import InputSource, Notify, find_inputs
lazy from jjq.store.delta.location import DeltaLocation

__dir__ = hide_lazy_imports(globals())


def _parse_delimiter(text: str) -> str:
    if len(delimiter := loading.parse_delimiter(text)) != 1:
        raise UsageError(f"must be one character, not {text!r}")
    return delimiter


_OPTIONS = [
    option(
        "--format file_format", "Input format.  [default: by file extension or content, or else lines]", loading.FORMATS
    ),
    option("--encoding NAME", "Text encoding, such as windows-1252.  [default: utf-8]", loading.parse_encoding),
    option("--delimiter CHAR", "CSV separator; \\t is a tab.  [default: detected]", _parse_delimiter),
    option(
        "--quoting",
        "How CSV escapes quotes; none makes them ordinary characters.  [default: detected]",
        loading.QUOTING,
    ),
    option("--no-header", "The CSV has the topic's columns in order, without a header row."),
    option("--header-line N", "Line number of the CSV header.  [default: detected]", positive),
    option("--skip-rows N", "Omit the first N rows after the CSV header.", non_negative),
    option("--skip-footer N", "Omit the last N non-empty lines of each CSV file.", non_negative),
    option("--keep-empty-rows", "Load CSV rows that contain only separators, and final blank lines of one column."),
    option("--skip-empty-rows", "Omit the blank lines of a CSV file with one column, instead of loading empty values."),
    option(
        "--null TEXT",
        "Treat this unquoted CSV text and empty fields as null in every column; repeatable. "
        "Empty fields, NA and similar words are always null in columns other than text.",
        multiple=True,
    ),
    option("--decimal", "Decimal mark.  [default: detected]", tuple(loading.DECIMAL_SEPARATORS)),
    option(
        "--date-format FORMAT",
        "strptime format of dates or times, such as %d/%m/%Y; repeatable.",
        loading.parse_date_format,
        multiple=True,
    ),
    option("--timezone ZONE", "Zone of times that have none, such as UTC or Europe/Berlin.", loading.parse_timezone),
    option("--rename OLD=NEW", "Load a column under another name; repeatable.", loading.parse_rename, multiple=True),
    option("--drop COLUMN", "Omit a column of the input; repeatable.", multiple=True),
]
# Only for the commands that infer a schema. It joins the others in `ReadOptions`.
map_option = option(
    "--map maps FIELD",
    "Infer a map instead of a struct for this JSON object, such as scores or user.visits; repeatable.",
    multiple=True,
)


def file_options(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options to a command, whose handler receives them as `reading: ReadOptions`."""

    @functools.wraps(handler)
    def collect(*arguments: Any, **options: Any) -> Any:
        # max_record_bytes is a topic setting, not one of these options.
        names = {field.name for field in dataclasses.fields(loading.ReadOptions)} - {"max_record_bytes"}
        values = {name: options.pop(name) for name in names & options.keys()}
        values["rename"] = dict(values["rename"])
        return handler(*arguments, reading=loading.ReadOptions(**values), **options)

    command: Callable[..., Any] = collect
    for add_option in reversed(_OPTIONS):
        command = add_option(command)
    return command


def notifier(*, as_json: bool) -> Notify:
    """Return a function that prints what the loader assumed or skipped to standard error."""
    return (lambda note: print(output.to_json({"note": note}), file=sys.stderr)) if as_json else output.warn


@contextlib.contextmanager
def warnings_to(notify: Notify) -> Iterator[None]:
    """Pass the warnings of reads, such as those about skipped records, to `notify`."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            notify(record.getMessage())

    logger = logging.getLogger("jjq.topic")
    handler = Handler(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


@contextlib.contextmanager
def open_sources(
    paths: Sequence[Path | str], reading: loading.ReadOptions, notify: Notify
) -> Iterator[list[InputSource]]:
    """Yield an open source for each input file in `paths`, which may name files, directories or Delta tables."""
    if reading.no_header and reading.header_line:
        raise UsageError("--no-header and --header-line cannot be used together; use --skip-rows")
    if reading.keep_empty_rows and reading.skip_empty_rows:
        raise UsageError("--keep-empty-rows and --skip-empty-rows cannot be used together")
    locations = [path if isinstance(path, Path) else _delta_table_at(path) for path in paths]
    try:
        inputs = find_inputs(locations, reading.file_format, notify)
    except loading.InputError as error:
        hint = location_hint(*map(str, paths))
        if not hint and isinstance(error.__cause__, FileNotFoundError) and _could_be_a_value(paths[0]):
            hint = "; to push a value instead of a file, use standard input: echo VALUE | jjq push TOPIC"
        raise loading.InputError(error.message + hint) from error
    with contextlib.ExitStack() as cleanup:
        yield [cleanup.enter_context(contextlib.closing(InputSource(file, reading, notify))) for file in inputs]


def _could_be_a_value(path: Path | str) -> bool:
    return isinstance(path, Path) and not path.suffix and not os.path.isdir(path)  # best effort


def _delta_table_at(url: str) -> TableFolder:
    require_deltalake()
    location = DeltaLocation(url)
    try:
        has_log = bool(location.log_entries())
    except OSError as error:
        raise loading.InputError(f"cannot read {location.name}: {location.describe(error)}") from error
    if not has_log:
        raise loading.InputError(f"{location.name} is not a Delta table; other input needs a path on this machine")
    return location


def schema_for(
    sources: Sequence[InputSource], columns: Sequence[pa.Field], notify: Notify, conventions: Conventions | None = None
) -> pa.Schema | None:
    """Combine the inferred columns with those of --column."""
    names = [column.name for column in columns]
    if repeated_names := [name for name in names if names.count(name) > 1]:
        raise UsageError(f"--column names column {repeated_names[0]!r} twice; rename one")
    if not sources:
        return pa.schema(columns) if columns else None
    return infer_schema(sources, notify, columns, conventions or Conventions(sources))
