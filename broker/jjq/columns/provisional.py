"""Inferred types that a pipe may replace once it has seen more values.

There are two. An inferred `int64` can become a `double`. A *placeholder*, which is a list or map of text that stands for
empty lists or objects, can get any item type or become a struct. Neither change suits every value of the old type, so
the stored values are checked first.
"""

from collections.abc import Iterable, Mapping

import pyarrow as pa

from jjq.columns import compute as pc

# The field metadata that marks a provisional type. It also marks an inferred double, which refuses to round a number,
# and an inferred timestamp, which refuses to guess a time zone.
INFERRED = b"jjq.inferred"
FieldPath = tuple[str, ...]  # a column and its nested fields; lists and maps add no step


def is_inferred(field: pa.Field) -> bool:
    return INFERRED in (field.metadata or ())


def with_inferred_flag(field: pa.Field, inferred: bool) -> pa.Field:
    metadata = {key: value for key, value in (field.metadata or {}).items() if key != INFERRED}
    return pa.field(field.name, field.type, metadata=metadata | {INFERRED: b"true"} if inferred else metadata or None)


def innermost_type(kind: pa.DataType) -> pa.DataType:
    """The type inside all the lists and maps of a type."""
    while pa.types.is_list(kind) or pa.types.is_map(kind):
        kind = kind.item_type if pa.types.is_map(kind) else kind.value_type
    return kind


def with_innermost_type(kind: pa.DataType, inner_type: pa.DataType) -> pa.DataType:
    if pa.types.is_map(kind):
        return pa.map_(kind.key_field, kind.item_field.with_type(with_innermost_type(kind.item_type, inner_type)))
    if pa.types.is_list(kind):
        return pa.list_(kind.value_field.with_type(with_innermost_type(kind.value_type, inner_type)))
    return inner_type


def is_placeholder(field: pa.Field) -> bool:
    return is_inferred(field) and pa.types.is_string(innermost_type(field.type))


def known_type(field: pa.Field) -> pa.DataType:
    """The field's type, in which the items of a placeholder have the type `null`."""
    return with_innermost_type(field.type, pa.null()) if is_placeholder(field) else field.type


def leaves_by_path(fields: Iterable[pa.Field], parent: FieldPath = ()) -> dict[FieldPath, pa.Field]:
    """The fields, at any depth, that have no fields inside them."""
    fields_by_path: dict[FieldPath, pa.Field] = {}
    for field in fields:
        inner_type = innermost_type(field.type)
        path = (*parent, field.name)
        fields_by_path |= leaves_by_path(inner_type, path) if pa.types.is_struct(inner_type) else {path: field}
    return fields_by_path


def find_replacements(
    old_fields: Iterable[pa.Field], new_fields: Iterable[pa.Field], parent: FieldPath = ()
) -> dict[FieldPath, pa.Field]:
    """Return, by path, the fields of `new_fields` that replace a provisional (inferred) type in `old_fields`."""
    changes = dict[FieldPath, pa.Field]()
    fields_by_name = {field.name: field for field in new_fields}
    for field in old_fields:
        if (new_field := fields_by_name.get(field.name)) is None or new_field.equals(field, check_metadata=True):
            continue
        old_type = innermost_type(field.type)
        new_type = innermost_type(new_field.type)
        path = (*parent, field.name)
        if pa.types.is_struct(old_type) and pa.types.is_struct(new_type):
            changes |= find_replacements(old_type, new_type, path)
        elif is_placeholder(field) and _refines_placeholder(known_type(field), known_type(new_field)):
            changes[path] = new_field
        elif is_inferred(field) and pa.types.is_int64(old_type) and pa.types.is_floating(new_type):
            changes[path] = field.with_type(with_innermost_type(field.type, pa.float64()))
    return changes


def _refines_placeholder(placeholder: pa.DataType, kind: pa.DataType) -> bool:
    """Whether `kind` is more specific than `placeholder`, a type in which `null` stands for unknown items."""
    if pa.types.is_list(placeholder) and pa.types.is_list(kind):
        return _refines_placeholder(placeholder.value_type, kind.value_type)
    if pa.types.is_map(placeholder) and pa.types.is_map(kind):
        return _refines_placeholder(placeholder.item_type, kind.item_type)
    return bool(
        placeholder != kind
        and (pa.types.is_null(placeholder) or (pa.types.is_map(placeholder) and pa.types.is_struct(kind)))
    )


def apply_replacements(fields: Iterable[pa.Field], changes: Mapping[FieldPath, pa.Field | None]) -> pa.Schema:
    """Returns a schema in which each path in `changes` has its new field.

    A change of None keeps the field's type, and removes the flag that marks the type as inferred.
    """

    def change_field(field: pa.Field) -> pa.Field:
        subchanges = {path[1:]: new_field for path, new_field in changes.items() if path[0] == field.name}
        # An empty remaining path refers to this field itself.
        if () in subchanges:
            return subchanges[()] or with_inferred_flag(field, False)
        if not subchanges:
            return field
        return field.with_type(
            with_innermost_type(field.type, pa.struct(apply_replacements(innermost_type(field.type), subchanges)))
        )

    return pa.schema(map(change_field, fields))


def adopt_replacements(old_schema: pa.Schema, new_schema: pa.Schema) -> pa.Schema:
    """`old_schema` with the replacements that `new_schema` has."""
    return apply_replacements(old_schema, find_replacements(old_schema, new_schema))


def can_replace(values: pa.Array, path: FieldPath) -> bool:
    """Return whether the provisional field at `path` can get a new type without changing any stored value.

    Integers must fit a double exactly, and the items of a placeholder must all be null.
    """
    kind = values.type
    if pa.types.is_list(kind):
        return can_replace(values.flatten(), path)
    if pa.types.is_map(kind):
        return can_replace(pa.concat_arrays([values]).items, path)
    if pa.types.is_struct(kind):
        return path[0] not in kind.names or can_replace(pc.struct_field(values, [kind.names.index(path[0])]), path[1:])
    if pa.types.is_integer(kind):
        return all(abs(extreme or 0) <= 1 << 53 for extreme in pc.min_max(values).as_py().values())
    return bool(values.null_count == len(values))
