"""Keeps the type of a declared integer column whose Protobuf field is wider."""

from __future__ import annotations

import pyarrow as pa

from jjq.columns.evolution import holds


def with_declared_integers(given: pa.Schema, table: pa.Schema, declared: pa.Schema) -> pa.Schema:
    """Return the `given` columns with the table's types for the narrower integers that a user has `declared`."""
    if not len(declared):
        return given
    return pa.schema(_narrowed(pa.struct(given), pa.struct(table), pa.struct(declared)))


def _narrowed(given: pa.DataType, stored: pa.DataType, declared: pa.DataType) -> pa.DataType:
    kinds = (given, stored, declared)
    if all(map(pa.types.is_struct, kinds)):
        return _narrowed_struct(given, stored, declared)
    if all(map(pa.types.is_list, kinds)):
        item = _narrowed(given.value_type, stored.value_type, declared.value_type)
        return pa.list_(given.value_field.with_type(item))
    if all(map(pa.types.is_map, kinds)):
        key = _narrowed(given.key_type, stored.key_type, declared.key_type)
        item = _narrowed(given.item_type, stored.item_type, declared.item_type)
        return pa.map_(given.key_field.with_type(key), given.item_field.with_type(item))
    is_whole = pa.types.is_integer(given) or (pa.types.is_decimal(given) and given.scale == 0)
    if is_whole and pa.types.is_integer(stored) and holds(given, stored):
        return stored
    return given


def _narrowed_struct(given: pa.StructType, stored: pa.StructType, declared: pa.StructType) -> pa.StructType:
    stored_types = {field.name.lower(): field.type for field in stored}
    declared_types = {field.name.lower(): field.type for field in declared}
    fields = []
    for field in given:
        name = field.name.lower()
        kind = field.type
        if name in stored_types and name in declared_types:
            kind = _narrowed(kind, stored_types[name], declared_types[name])
        fields.append(field.with_type(kind))
    return pa.struct(fields)
