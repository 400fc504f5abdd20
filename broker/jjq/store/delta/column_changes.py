"""Compares the columns of a copy, which other engines may have annotated, with those that the export writes."""

from __future__ import annotations

from collections.abc import Iterable

import pyarrow as pa

from jjq.loading.delta_files import PHYSICAL_NAME
from jjq.loading.nested_arrays import child_fields, plain_type

_COMMENT = b"comment"


def column_types(schema: pa.Schema) -> dict[str, pa.DataType]:
    return {field.name: plain_type(field.type) for field in schema}


def only_adds_fields(old: pa.DataType, new: pa.DataType) -> bool:
    """Return whether two plain types are equal, except for further fields at the end of the structs in `new`."""
    if old.id != new.id or not old.num_fields:
        return bool(old == new)
    if pa.types.is_map(old):  # `deltalake` cannot read a file that lacks a field inside a map
        return bool(old == new)
    if pa.types.is_struct(old) and old.names != new.names[: old.num_fields]:
        return False
    children = zip(child_fields(old), child_fields(new), strict=False)
    return all(only_adds_fields(old_child.type, new_child.type) for old_child, new_child in children)


def has_renamed_fields(fields: Iterable[pa.Field]) -> bool:
    """Return whether column mapping gives a field at any depth another name in the files."""
    for field in fields:
        physical_name = (field.metadata or {}).get(PHYSICAL_NAME)
        if physical_name not in (None, field.name.encode()) or has_renamed_fields(child_fields(field.type)):
            return True
    return False


def with_comments(schema: pa.Schema, commented: pa.Schema) -> pa.Schema:
    """Return `schema` with the comments of the fields that have the same names in `commented`."""
    return pa.schema(_with_comments(schema, commented))


def _with_comments(fields: Iterable[pa.Field], commented: Iterable[pa.Field]) -> list[pa.Field]:
    by_name = {field.name: field for field in commented}
    return [_with_comment(field, by_name.get(field.name, field)) for field in fields]


def _with_comment(field: pa.Field, commented: pa.Field) -> pa.Field:
    children = _with_comments(child_fields(field.type), child_fields(commented.type))
    if pa.types.is_struct(field.type):
        field = field.with_type(pa.struct(children))
    elif pa.types.is_map(field.type):
        field = field.with_type(pa.map_(*children))
    elif children:
        field = field.with_type(pa.list_(*children))
    comment = (commented.metadata or {}).get(_COMMENT)
    if comment is None:
        return field
    return field.with_metadata({**(field.metadata or {}), _COMMENT: comment})
