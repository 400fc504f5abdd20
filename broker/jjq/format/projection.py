"""Selecting stored columns and adding the topic, partition and offset columns."""

import functools
from collections.abc import Sequence

import pyarrow as pa

from jjq.columns.buffers import binary_array, integer_array
from jjq.columns.evolution import convert_to_version
from jjq.columns.schema import METADATA_TYPES
from jjq.format.fields import leaf_paths, select_field_paths, walk_fields
from jjq.format.layout import FieldNumbers, layout_of
from jjq.model import Slice

_CACHED_ROWS = 1 << 15  # constant columns up to this length are cached


def output_schema(user_schema: pa.Schema, metadata: Sequence[str]) -> pa.Schema:
    if not metadata:
        return user_schema.remove_metadata()  # much faster than listing the fields
    return pa.schema([*user_schema, *(pa.field(name, METADATA_TYPES[name]) for name in metadata)])


def fields_to_read(physical_schema: pa.Schema, user_schema: pa.Schema, metadata: Sequence[str]) -> FieldNumbers | None:
    """Return the numbers of the stored fields that a read needs, or None if it needs all.

    At least one field is always read. A struct in `user_schema` may omit some of its fields.
    """
    layout = layout_of(physical_schema)
    names = {*user_schema.names, *metadata}
    columns = [number for number, path in enumerate(layout.paths) if path[0] in names]
    if layout.has_structs:
        used_paths = {
            path
            for path, _ in walk_fields(select_field_paths(physical_schema, [*leaf_paths(user_schema), *zip(metadata)]))
        }
        columns = [number for number in columns if layout.paths[number] in used_paths]
    return None if len(columns) == len(layout.paths) else tuple(columns) or (0,)


def project(
    batch: pa.RecordBatch,
    physical_schema: pa.Schema,
    base_offset: int,
    log_slice: Slice,
    user_schema: pa.Schema,
    metadata: Sequence[str],
    result_schema: pa.Schema,
) -> pa.RecordBatch:
    """Select the requested columns of a physical batch whose first row is at `base_offset`."""
    rows = batch.num_rows
    if not result_schema.names:
        return batch.select([])  # keeps the row count, which an empty list of arrays would lose
    indexes = {name: i for i, name in enumerate(batch.schema.names)}
    columns = [
        convert_to_version(batch.column(indexes[field.name]), field)
        if field.name in indexes
        else pa.nulls(rows, field.type)
        for field in user_schema
    ]
    for name in metadata:
        # Only snapshots store their offsets in a column.
        if name == "_offset" and name not in indexes:
            columns.append(pa.arange(base_offset, base_offset + rows))
        elif name == "_partition":
            columns.append(_repeat_value(log_slice.partition, pa.int32(), rows))
        elif name == "_topic":
            columns.append(_repeat_value(log_slice.topic, pa.string(), rows))
        else:
            columns.append(batch.column(indexes[name]))
    return pa.RecordBatch.from_arrays(columns, schema=result_schema)


def _repeat_value(value: int | str, kind: pa.DataType, rows: int) -> pa.Array:
    if rows > _CACHED_ROWS:
        return _constant(value, kind, rows)
    return _cached_constant(value, kind, 1 << (rows - 1).bit_length() if rows else 0).slice(0, rows)


@functools.lru_cache(maxsize=32)
def _cached_constant(value: int | str, kind: pa.DataType, rows: int) -> pa.Array:
    return _constant(value, kind, rows)


def _constant(value: int | str, kind: pa.DataType, rows: int) -> pa.Array:
    single_value = integer_array([value], kind) if isinstance(value, int) else binary_array([value.encode()], kind)
    return pa.repeat(single_value[0], rows)
