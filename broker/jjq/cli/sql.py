"""`jjq sql`: queries topics with DuckDB."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pyarrow as pa

from jjq.access.data_loss import ON_DATA_LOSS
from jjq.base.imports import hide_lazy_imports
from jjq.cli import arguments, output
from jjq.cli.exits import interrupt_on_sigterm
from jjq.cli.export import FORMATS, FileExport
from jjq.cli.file_options import notifier, warnings_to
from jjq.cli.invocation import Invocation
from jjq.cli.json_lines import rows_of
from jjq.cli.parsing import Command, option
from jjq.cli.usage import UsageError
from jjq.errors import JjqError
lazy from jjq.store.sql.query import quote_name, require_duckdb

__dir__ = hide_lazy_imports(globals())

_TABLE_ROWS = 1000
_BATCH_ROWS = 1 << 16
# The formats lack these types, or Arrow has only DuckDB's internal bytes or a part of the value.
_TEXT_TYPES = {"interval", "uhugeint", "bignum", "bit", "time with time zone", "union", "variant", "geometry"}


@click.command(
    cls=Command,
    examples=[
        "jjq sql 'SELECT carrier, delay FROM flights ORDER BY delay DESC LIMIT 5'",
        "jjq sql 'SELECT * FROM changes.users' changes.parquet",
        "jjq sql 'DESCRIBE flights' --format csv",
    ],
)
@click.argument("query")
@click.argument("file", required=False, type=arguments.FILE)
@option("--format file_format", "Output format.  [default: by file extension, or a table without FILE]", FORMATS)
@option("--raw", "Write CSV text unchanged, even if a spreadsheet would run it as a formula.")
@option("--overwrite", "Replace FILE if it exists.")
@option("--on-data-loss", "What to do at expired or damaged records.", ON_DATA_LOSS, default="error")
def sql(
    cli: Invocation,
    query: str,
    file: Path | None,
    file_format: str | None,
    raw: bool,
    overwrite: bool,
    on_data_loss: str,
) -> None:
    """Query topics with DuckDB's SQL.

    A keyed topic has its current rows, and changes.NAME its records. A printed table ends after 1,000 rows. With FILE,
    --format or --json, all rows are written as by `jjq export`.
    """
    duckdb = require_duckdb()
    export = FileExport(file, file_format, raw=raw, overwrite=overwrite)
    with interrupt_on_sigterm(), warnings_to(notifier(as_json=cli.json)), cli.open() as store:
        relation = store.sql(query, on_data_loss=on_data_loss)
        names = relation.columns
        if repeated_names := [name for name in names if names.count(name) > 1]:
            raise UsageError(f"the result has several columns named {repeated_names[0]!r}; rename them with AS")
        if any(map(_needs_text, relation.types)):
            casts = (
                f"#{index}::text" if _needs_text(kind) else f"#{index}" for index, kind in enumerate(relation.types, 1)
            )
            relation = relation.project(
                ", ".join(f"{cast} AS {quote_name(name)}" for cast, name in zip(casts, names, strict=True))
            )
        # A sum of integers has 128 bits, which Arrow holds as a decimal.
        integers = [name for name, kind in zip(names, relation.types, strict=True) if kind.id == "hugeint"]

        def batches(reader: pa.RecordBatchReader) -> Iterator[pa.RecordBatch]:
            try:
                yield from reader
            except (OSError, pa.ArrowException) as error:  # DuckDB's errors lose their class in a stream
                raise JjqError(_without_traceback(error)) from error

        try:
            with relation.to_arrow_reader(_BATCH_ROWS) as reader:
                if file or file_format or cli.json:
                    export.write(cli, pa.RecordBatchReader.from_batches(reader.schema, batches(reader)), integers)
                else:
                    _print_table(batches(reader))
        except duckdb.Error as error:
            raise JjqError(_without_traceback(error)) from error


def _needs_text(sql_type: Any) -> bool:
    if sql_type.id in ("list", "array", "map", "struct", "tuple"):
        # An array lists its size among its children.
        return any(_needs_text(child) for _, child in sql_type.children if not isinstance(child, int))
    return sql_type.id in _TEXT_TYPES


def _without_traceback(error: Exception) -> str:
    return str(error).partition(". Detail: Python exception")[0]


def _print_table(batches: Iterator[pa.RecordBatch]) -> None:
    all_rows = (*rows_of(batch[: _TABLE_ROWS + 1]) for batch in batches)
    rows = [
        {name: _format_cell(value) for name, value in row.items()} for row in itertools.islice(all_rows, _TABLE_ROWS)
    ]
    output.show(output.Table(rows, empty_message="no rows"))
    if next(all_rows, None) is not None:
        output.warn(f"these are the first {_TABLE_ROWS:,} rows; add --format csv for all of them")


def _format_cell(value: object) -> str:
    json_value = output.jsonable(value)
    return json_value if isinstance(json_value, str) else output.to_json(json_value)
