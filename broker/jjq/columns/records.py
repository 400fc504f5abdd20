"""Conversion of Arrow rows to Record objects and pandas frames, and record sizes."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Iterable
from itertools import repeat
from typing import Any, cast

import pyarrow as pa
lazy import pandas as pd

from jjq.base.checks import MAX_INT, estimate_bytes
from jjq.base.imports import hide_lazy_imports
from jjq.classes.json_dicts import with_json_names
from jjq.columns import compute as pc
from jjq.columns.json_fields import json_column_names
from jjq.model import Record

__dir__ = hide_lazy_imports(globals())

# The metadata columns that follow the topic's own columns in the input of `to_records`.
METADATA = ("_partition", "_offset", "_timestamp", "_key", "_headers")

# Builds a Record without a Python frame, five times faster than constructing a dataclass.
_record: Callable[[Iterable[Any]], Record] = functools.partial(tuple.__new__, Record)


def bytes_of(record: Record) -> int:
    """Return the size of a record's key, value and headers, as counted by byte limits.

    A typed row is estimated: text and bytes count their length, and other values count eight bytes.
    """
    value = record.value
    key = record.key
    headers = record.headers
    size = (
        len(value) if type(value) is bytes else 0 if value is None else estimate_bytes(value)
    )  # the common case first
    if key is not None:
        size += len(key)
    return size if headers is None else size + estimate_bytes(headers)


def max_bytes_of(batch: pa.RecordBatch) -> int:
    """An upper bound on `bytes_of` summed over a batch's rows, without decoding them."""
    return int(batch.nbytes) + 8 * sum(map(_value_count, batch.columns))


def _value_count(column: pa.Array) -> int:
    """Count the values in a column, including nested values. An unknown nested type counts as `MAX_INT`."""
    kind = column.type
    count = len(column)
    if not pa.types.is_nested(kind) or column.null_count == count:
        return count
    if pa.types.is_struct(kind):
        return count + sum(_value_count(column.field(number)) for number in range(kind.num_fields))
    if pa.types.is_list(kind) or pa.types.is_map(kind):
        return count + _value_count(column.values[column.offsets[0].as_py() : column.offsets[-1].as_py()])
    return MAX_INT


def count_fitting(records: Collection[Record], max_records: int, max_bytes: int) -> int:
    """Count the leading records that fit both limits. The first record always fits the byte limit."""
    count = 0
    for record in itertools.islice(records, max_records):
        max_bytes -= bytes_of(record)
        if max_bytes < 0 and count:
            break
        count += 1
    return count


def plain_records(
    topic: str,
    partition: int,
    start: int,
    times: Iterable[int],
    keys: Iterable[bytes | None],
    values: Iterable[Any],
    headers: Iterable[Any] | None = None,
) -> list[Record]:
    """Build consecutive records from Python values, beginning at offset `start`."""
    rows = zip(repeat(topic), repeat(partition), itertools.count(start), times, keys, headers or repeat(None), values)
    return list(map(_record, rows))


def to_records(topic: str, batch: pa.RecordBatch, raw: bool) -> list[Record]:
    """Convert a batch of the topic's columns followed by METADATA to Records. `raw` means there is no schema."""
    column_count = batch.num_columns - len(METADATA)
    partition, offset, timestamps, key, headers = batch.columns[column_count:]
    user_columns = batch.select(list(range(column_count)))
    values = to_values(user_columns, raw)
    if not raw and (json_names := json_column_names(user_columns.schema)):
        values = [with_json_names(row, json_names) for row in values]
    all_headers: Iterable[Any] = repeat(None)
    if headers.null_count != batch.num_rows:
        all_headers = [None if h is None else [(e["key"], e["value"]) for e in h] for h in headers.to_pylist()]
    rows = zip(
        repeat(topic),
        partition.to_pylist(),
        offset.to_pylist(),
        timestamps.view(pa.int64()).to_pylist(),
        key.to_pylist(),
        all_headers,
        values,
        strict=False,
    )
    return list(map(_record, rows))


def to_values(rows: pa.RecordBatch | pa.Table, raw: bool) -> list[Any]:
    """The topic's columns as dicts or, if it is `raw` and has no schema, as its values."""
    return list(rows.column(0).to_pylist()) if raw and rows.num_columns else _to_dicts(rows)


def _to_dicts(batch: pa.RecordBatch) -> list[dict[str, Any]]:
    try:
        return cast(list[dict[str, Any]], batch.to_pylist())
    except OverflowError:  # one out-of-range time must not make the batch unreadable
        columns = [list(map(python_value, column)) for column in batch.columns]
        return [dict(zip(batch.schema.names, row, strict=True)) for row in zip(*columns, strict=True)]


def python_value(scalar: pa.Scalar) -> Any:
    """Convert a scalar to Python. Dates and times outside the years 1 to 9999 become epoch days or microseconds."""
    try:
        return scalar.as_py()
    except OverflowError:
        kind = scalar.type
    if pa.types.is_struct(kind):
        return {name: python_value(child) for name, child in scalar.items()}
    if pa.types.is_map(kind):
        return [(python_value(pair[0]), python_value(pair[1])) for pair in scalar.values]
    if pa.types.is_list(kind):
        return list(map(python_value, scalar))
    return scalar.value


def to_frame(table: pa.Table) -> Any:
    """Convert a table to pandas. A column with out-of-range times, or integers that would be rounded, holds objects."""
    try:
        import pandas as pd  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "a DataFrame needs pandas (pip install pandas); read() gives the rows as Arrow", name=error.name
        ) from error
    if not any(map(_would_round, table.columns)):
        with contextlib.suppress(ValueError):
            return table.to_pandas()
    return pd.DataFrame(
        {name: _to_series(column) for name, column in zip(table.column_names, table.columns, strict=True)}
    )


def _would_round(column: pa.ChunkedArray) -> bool:
    """Whether pandas would round a column's integers, at any depth.

    pandas converts integers to floats if the column has nulls, and floats are exact only up to 2^53.
    """
    kind = column.type
    if pa.types.is_struct(kind):
        return any(map(_would_round, column.flatten()))
    if pa.types.is_list(kind) or pa.types.is_map(kind):
        # `flatten` does not support maps, and `values` ignores a chunk's slice.
        items = [
            chunk.values[chunk.offsets[0].as_py() : chunk.offsets[-1].as_py()] for chunk in column.chunks if len(chunk)
        ]
        return bool(items) and _would_round(pa.chunked_array(items))
    if pa.types.is_int64(kind) and 0 < column.null_count < len(column):
        return any(abs(extreme) > 2**53 for extreme in pc.min_max(column).as_py().values())
    return False


def _to_series(column: pa.ChunkedArray) -> Any:
    try:
        return column.to_pandas(integer_object_nulls=_would_round(column))
    except ValueError:
        return pd.Series(list(map(python_value, column)), dtype=object)
