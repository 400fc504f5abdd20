"""Conversion of Python rows to a topic's columns."""

import contextlib
import functools
import operator
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.base.single_columns import is_frame
from jjq.columns.coercion import CONVERSION_ERRORS, all_of_type, as_row_for
from jjq.columns.json_checks import check_json_columns
from jjq.columns.json_fields import to_column
from jjq.columns.json_rows import JsonRow, columns_from_json, parse_row
from jjq.columns.schema import match_names, unknown_columns_error
from jjq.errors import Hint, SchemaMismatch


def _push_advice(row: object) -> str:
    if isinstance(row, list):
        return "; push_many takes a list of them"
    return "; push_table takes tables and frames" if is_frame(row) else ""


def _record_prefix(i: int, rows: Sequence[Any]) -> str:
    """Return the error prefix that identifies one of several records."""
    return f"record {i}: " if len(rows) > 1 else ""


def rows_to_table(rows: Sequence[Any], schema: pa.Schema) -> pa.Table:
    """Convert rows to a table with the topic's schema. Raises SchemaMismatch, naming the row and column."""
    return pa.Table.from_arrays(rows_to_columns(rows, schema), schema=schema)


def rows_to_columns(rows: Sequence[Any], schema: pa.Schema) -> list[Any]:
    """Convert pushed rows to one array for each column of the schema, and check the text in their JSON fields."""
    unencoded: list[Any] = []
    columns = convert_rows(rows, schema, unencoded)
    if unencoded or (rows and type(rows[0]) is JsonRow):
        check_json_columns(columns, schema)
    return columns


def convert_rows(rows: Sequence[Any], schema: pa.Schema, unencoded: list[Any] | None = None) -> list[Any]:
    """Convert rows to one array for each column of the schema, with `to_column`. Very large columns are chunked."""
    if rows and type(rows[0]) is JsonRow:
        if (json_columns := columns_from_json(rows, schema)) is not None:
            return json_columns
        rows = [parse_row(text, schema, i) for i, text in enumerate(rows)]
    columns = []
    for field, values in zip(schema, _transpose(rows, schema), strict=True):
        try:
            columns.append(to_column(values, field, unencoded))
        except CONVERSION_ERRORS as error:
            i = _first_invalid_index(values, field)
            null_hint = Hint("use None for null", cli="use null instead", http="use null instead")
            raise SchemaMismatch(
                f"{_record_prefix(i, rows)}column {field.name!r} takes {field.type}: {_reword_error(error)}",
                hint=null_hint if _is_missing(values[i]) else None,
                record=i,
            ) from error
    return columns


def _transpose(rows: Sequence[Any], schema: pa.Schema) -> Iterator[list[Any]]:
    """Return the values of each column."""
    names = schema.names
    known_names = set(schema.names)
    are_dicts = all_of_type(rows, dict)
    if are_dicts and len(names) > 1 and sum(map(len, rows)) == len(names) * len(rows):
        # Fast path: gather all cells in one flat list. A KeyError means that some row has other columns.
        with contextlib.suppress(KeyError):
            cells: list[Any] = functools.reduce(operator.iadd, map(operator.itemgetter(*names), rows), [])
            return (cells[i :: len(names)] for i in range(len(names)))
    if not are_dicts or not all(map(known_names.issuperset, rows)):
        rows = [_named_values(rows, i, schema, known_names) for i in range(len(rows))]
    return ([row.get(name) for row in rows] for name in names)


def _named_values(rows: Sequence[Any], i: int, schema: pa.Schema, known_names: set[str]) -> Mapping[str, Any]:
    """Return the values of `rows[i]` under the topic's spelling of the column names. Raises SchemaMismatch."""
    prefix = _record_prefix(i, rows)
    try:
        row = as_row_for(rows[i], schema)
    except ValueError as error:
        raise SchemaMismatch(f"{prefix}{error}", record=i) from None
    if row is None:
        raise SchemaMismatch(
            f"{prefix}a topic with a schema takes mappings of its columns, dataclasses or pydantic models, "
            f"not {type(rows[i]).__name__}{_push_advice(rows[i])}",
            record=i,
        )
    if known_names.issuperset(row):
        return row
    for name in row:
        if not isinstance(name, str):
            raise SchemaMismatch(f"{prefix}column names must be str, not {short_repr(name)}")
    try:
        names = match_names(list(row), schema.names)
    except SchemaMismatch as error:
        raise SchemaMismatch(prefix + error.message, record=i) from None
    if unknown_names := [name for name in names if name not in known_names]:
        raise unknown_columns_error(unknown_names, schema, prefix=prefix, record=i)
    return dict(zip(names, row.values(), strict=True))


def _reword_error(error: Exception) -> str:
    """Reword pyarrow's `Expected bytes, got a 'int' object`, which it also raises for string columns."""
    return str(error).replace("Expected bytes, got a ", "got ").removesuffix(" object")


def _first_invalid_index(values: Sequence[Any], field: pa.Field) -> int:
    """Return the index of the first value that does not fit the field."""
    for i, value in enumerate(values[:-1]):
        try:
            to_column([value], field)
        except CONVERSION_ERRORS:
            return i
    return len(values) - 1


def _is_missing(value: object) -> bool:
    """Return whether a value is pandas' NA or NaN. `check_values` handles NaT."""
    return type(value).__name__ == "NAType" or (isinstance(value, float) and value != value)
