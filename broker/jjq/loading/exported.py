"""Turns what `jjq export` wrote for a topic without a schema back into records."""

from collections.abc import Collection

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.schema import METADATA_TYPES, RAW_SCHEMA
from jjq.loading.csv_reader import CsvBlock
from jjq.loading.csv_syntax import FORMULA_START
from jjq.loading.sources import InputSource

COLUMNS = pa.schema([*RAW_SCHEMA, *METADATA_TYPES.items()])
BASE64_CELL = r'^\{"base64": "[A-Za-z0-9+/]+=*"\}$'
_PUSH_NAMES = {"value": "value", "_key": "key", "_headers": "headers", "_timestamp": "timestamp"}


def has_export_columns(names: Collection[str]) -> bool:
    """Return whether these are `value` and metadata columns, whose names no other column may have."""
    return "value" in names and len(names) > 1 and set(names) <= set(COLUMNS.names)


def warn_if_export(source: InputSource, line: bytes) -> None:
    """Warn if a line that is stored as one value looks like part of an export.

    A line of an export is also a valid value, so only a flag can say which is meant.
    """
    if line.startswith((b'{"value":', b'"value",', b'"value"\t')) and b'"_key"' in line:
        source.warn_once(
            "this looks like an export, but each line is stored whole; --from-export loads its keys and values, "
            "and --format lines confirms whole lines"
        )


def check_cells(source: InputSource, block: CsvBlock, name: str) -> None:
    """Raise for the cells of an exported CSV column that seem to be base64 or escaped formulas.

    The file does not record whether the export changed such a value.
    """
    cells = block.columns[name]
    if len(base64_rows := pc.indices_nonzero(pc.match_substring_regex(cells, BASE64_CELL))):
        raise source.error(
            block.line_of(base64_rows[0].as_py()),
            f"column {name!r} holds bytes as base64, which CSV cannot tell from text; export to Parquet or JSON",
        )
    is_quoted = pc.starts_with(cells, "'")
    is_escaped = pc.match_substring_regex(cells.filter(is_quoted).cast(pa.string(), safe=False), f"^'{FORMULA_START}")
    if is_escaped.true_count:
        raise source.error(
            block.line_of(pc.indices_nonzero(is_quoted).filter(is_escaped)[0].as_py()),
            f"column {name!r} starts with the ' that an export puts before a formula, which may also be part of the "
            "value; export to Parquet or JSON, or if no value itself starts that way, with --raw",
        )


def as_records(source: InputSource, table: pa.Table, *, timestamps: bool) -> pa.Table:
    """Keep the columns that a push can set, under the names that it takes."""
    names = [name for name in _PUSH_NAMES if name in table.column_names]
    names = [name for name in names if name == "value" or table[name].null_count < len(table)]
    if "_timestamp" in names and not timestamps:
        names.remove("_timestamp")
        source.warn_once("the records get new timestamps; a topic with producer timestamps keeps the exported ones")
    return table.select(names).rename_columns([_PUSH_NAMES[name] for name in names])
