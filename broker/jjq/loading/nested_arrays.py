"""Takes structs, lists and maps apart, and puts them together again with other children."""

from collections.abc import Sequence

import pyarrow as pa

from jjq.columns import compute as pc


def child_fields(kind: pa.DataType) -> list[pa.Field]:
    """Return a struct's fields, a list's element, or a map's key and value. Other types have none."""
    if pa.types.is_map(kind):
        return [kind.key_field, kind.item_field]
    return [kind.field(index) for index in range(kind.num_fields)]


def child_arrays(values: pa.Array) -> list[pa.Array]:
    """Return the values of each of `child_fields`."""
    if pa.types.is_struct(values.type):
        return list(values.flatten())
    if pa.types.is_map(values.type):
        return list(values.values.flatten())
    return [_as_list(values).values]


def with_children(values: pa.Array, fields: Sequence[pa.Field], children: Sequence[pa.Array]) -> pa.Array:
    """Return an array with the nulls and lengths of `values`, and with these children."""
    is_null = values.is_null()
    if pa.types.is_struct(values.type):
        return pa.StructArray.from_arrays(children, [field.name for field in fields], mask=is_null)
    if pa.types.is_map(values.type):
        return pa.MapArray.from_arrays(_copy_offsets(values), *children, mask=is_null)
    return pa.ListArray.from_arrays(_copy_offsets(_as_list(values)), *children, mask=is_null)


def plain_type(kind: pa.DataType) -> pa.DataType:
    """Return the type with nullable fields that have no metadata."""
    children = {field.name: plain_type(field.type) for field in child_fields(kind)}
    if pa.types.is_struct(kind):
        return pa.struct(children)
    if pa.types.is_map(kind):
        return pa.map_(*children.values())
    if children:
        return pa.list_(*children.values())
    return kind


def _as_list(values: pa.Array) -> pa.Array:
    return values.cast(pa.list_(values.type.value_field))


def _copy_offsets(values: pa.Array) -> pa.Array:
    """Copy the offsets, because pyarrow cannot combine a slice of them with a mask."""
    return pc.add(values.offsets, pa.scalar(0, pa.int32()))
