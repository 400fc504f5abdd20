"""Checks that the text in a pushed row's JSON fields is an object, which `Record.to` can restore.

The checks run on converted values, because bytes, numbers from JSON and other values also become text. Tables and
corrections are not checked, so that stored rows can always be copied. Neither is a delete, which may repeat such a row.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa

from jjq.classes.json_dicts import parse_object
from jjq.columns.declared_key import DELETED
from jjq.columns.json_fields import has_json, json_column_names
from jjq.errors import SchemaMismatch


def check_json_row(row: Sequence[Any], schema: pa.Schema, json_names: Sequence[str]) -> None:
    """Check the columns `json_names` of a `CheckedRow`. Raises SchemaMismatch."""
    for name in json_names:
        index = schema.get_field_index(name)
        try:
            for text in _texts_in_value(row[index], schema.field(index).type):
                parse_object(text)
        except ValueError as error:
            if DELETED in schema.names and row[schema.get_field_index(DELETED)] is True:
                return
            raise _mismatch_error(name, error, record=0, row_count=1) from None


def check_json_columns(columns: Sequence[Any], schema: pa.Schema) -> None:
    """Check rows that have been converted to the schema's columns. Raises SchemaMismatch, which names the row."""
    for name in json_column_names(schema):
        column = columns[schema.get_field_index(name)]
        kind = schema.field(name).type
        if _find_error(column, kind) is None:
            continue
        for index in range(len(column)):
            error = _find_error(column.slice(index, 1), kind)
            if error is not None and not _is_delete(columns, schema, index):
                raise _mismatch_error(name, error, record=index, row_count=len(column))


def _is_delete(columns: Sequence[Any], schema: pa.Schema, index: int) -> bool:
    return DELETED in schema.names and columns[schema.get_field_index(DELETED)][index].as_py() is True


def _find_error(column: Any, kind: pa.DataType) -> ValueError | None:
    try:
        for array in column.chunks if isinstance(column, pa.ChunkedArray) else [column]:
            for text in _texts_in_array(array, kind):
                parse_object(text)
    except ValueError as error:
        return error
    return None


def _texts_in_array(array: pa.Array, kind: pa.DataType) -> Iterator[str]:
    """Yield the texts of the JSON fields in an array whose field has JSON."""
    if pa.types.is_string(kind):
        yield from (text for text in array.to_pylist() if text is not None)
    elif pa.types.is_struct(kind):
        for field, child in zip(kind, array.flatten(), strict=True):
            if has_json(field):
                yield from _texts_in_array(child, field.type)
    else:  # a list, or a map, which is a list of structs
        items = array.values[array.offsets[0].as_py() : array.offsets[-1].as_py()]
        yield from _texts_in_array(items, kind.field(0).type)


def _texts_in_value(value: Any, kind: pa.DataType) -> Iterator[str]:
    """Yield the texts of the JSON fields in a checked value whose field has JSON."""
    if value is None:
        return
    if pa.types.is_string(kind):
        yield value
    elif pa.types.is_struct(kind):
        for field, member in zip(kind, value, strict=True):
            if has_json(field):
                yield from _texts_in_value(member, field.type)
    else:
        for item in value:
            yield from _texts_in_value(item, kind.field(0).type)


def _mismatch_error(name: str, error: ValueError, *, record: int, row_count: int) -> SchemaMismatch:
    prefix = f"record {record}: " if row_count > 1 else ""
    return SchemaMismatch(
        f'{prefix}column {name!r} takes JSON objects, but {error}; put the value in an object, as in {{"value": ...}}',
        record=record,
    )
