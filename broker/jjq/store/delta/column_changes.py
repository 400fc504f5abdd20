"""Compares the columns of a copy, which other engines may have annotated, with those that the export writes."""

from collections.abc import Iterable

import pyarrow as pa

from jjq.loading.delta_files import PHYSICAL_NAME
from jjq.loading.nested_arrays import child_fields, plain_type

_COMMENT = b"comment"


def column_types(schema: pa.Schema) -> dict[str, pa.DataType]:
    return {field.name: plain_type(field.type) for field in schema}


def only_adds_fields(old_type: pa.DataType, new_type: pa.DataType) -> bool:
    """Return whether two plain types are equal, except for further fields at the end of the structs in `new_type`."""
    if old_type.id != new_type.id or not old_type.num_fields:
        return bool(old_type == new_type)
    if pa.types.is_map(old_type):  # `deltalake` cannot read a file that lacks a field inside a map
        return bool(old_type == new_type)
    if pa.types.is_struct(old_type) and old_type.names != new_type.names[: old_type.num_fields]:
        return False
    children = zip(child_fields(old_type), child_fields(new_type), strict=False)
    return all(only_adds_fields(old_child.type, new_child.type) for old_child, new_child in children)


def has_renamed_fields(fields: Iterable[pa.Field]) -> bool:
    """Return whether column mapping gives a field at any depth another name in the files."""
    for field in fields:
        physical_name = (field.metadata or {}).get(PHYSICAL_NAME)
        if physical_name not in (None, field.name.encode()) or has_renamed_fields(child_fields(field.type)):
            return True
    return False


def with_comments(schema: pa.Schema, old_schema: pa.Schema) -> pa.Schema:
    """Return `schema` with the comments of the fields that have the same names in `old_schema`."""
    return pa.schema(_with_comments(schema, old_schema))


def _with_comments(fields: Iterable[pa.Field], old_fields: Iterable[pa.Field]) -> list[pa.Field]:
    old_fields_by_name = {field.name: field for field in old_fields}
    return [_with_comment(field, old_fields_by_name.get(field.name, field)) for field in fields]


def _with_comment(field: pa.Field, old_field: pa.Field) -> pa.Field:
    """Return `field` with the comments of `old_field`, including those of its nested fields."""
    children = _with_comments(child_fields(field.type), child_fields(old_field.type))
    if pa.types.is_struct(field.type):
        field = field.with_type(pa.struct(children))
    elif pa.types.is_map(field.type):
        field = field.with_type(pa.map_(*children))
    elif children:
        field = field.with_type(pa.list_(*children))
    comment = (old_field.metadata or {}).get(_COMMENT)
    if comment is None:
        return field
    return field.with_metadata({**(field.metadata or {}), _COMMENT: comment})
