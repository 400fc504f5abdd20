"""Keeps the type of a declared integer column whose Protobuf field is wider."""

import pyarrow as pa

from jjq.columns.evolution import can_represent


def with_declared_integers(columns: pa.Schema, table: pa.Schema, declared_columns: pa.Schema) -> pa.Schema:
    """Return the `columns` with the table's types for the narrower integers that a user has declared."""
    if not len(declared_columns):
        return columns
    return pa.schema(_narrow_type(pa.struct(columns), pa.struct(table), pa.struct(declared_columns)))


def _narrow_type(sent_type: pa.DataType, stored_type: pa.DataType, declared_type: pa.DataType) -> pa.DataType:
    """Return the Protobuf `sent_type` with the table's narrower integer types, in the fields that a user declared."""
    kinds = (sent_type, stored_type, declared_type)
    if all(map(pa.types.is_struct, kinds)):
        return _narrow_struct(sent_type, stored_type, declared_type)
    if all(map(pa.types.is_list, kinds)):
        item = _narrow_type(sent_type.value_type, stored_type.value_type, declared_type.value_type)
        return pa.list_(sent_type.value_field.with_type(item))
    if all(map(pa.types.is_map, kinds)):
        key = _narrow_type(sent_type.key_type, stored_type.key_type, declared_type.key_type)
        item = _narrow_type(sent_type.item_type, stored_type.item_type, declared_type.item_type)
        return pa.map_(sent_type.key_field.with_type(key), sent_type.item_field.with_type(item))
    is_integral = pa.types.is_integer(sent_type) or (pa.types.is_decimal(sent_type) and sent_type.scale == 0)
    if is_integral and pa.types.is_integer(stored_type) and can_represent(sent_type, stored_type):
        return stored_type
    return sent_type


def _narrow_struct(sent_type: pa.StructType, stored_type: pa.StructType, declared_type: pa.StructType) -> pa.StructType:
    """Give each field of a sent struct the table's narrower integer type, if a user declared that field."""
    stored_types = {field.name.lower(): field.type for field in stored_type}
    declared_types = {field.name.lower(): field.type for field in declared_type}
    fields = []
    for field in sent_type:
        name = field.name.lower()
        kind = field.type
        if name in stored_types and name in declared_types:
            kind = _narrow_type(kind, stored_types[name], declared_types[name])
        fields.append(field.with_type(kind))
    return pa.struct(fields)
