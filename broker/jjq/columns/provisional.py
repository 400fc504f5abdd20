"""Inferred types that a pipe may replace once it has seen more values.

There are two. An inferred `int64` can become a `double`. A *placeholder*, which is a list or map of text that stands for
empty lists or objects, can get any item type or become a struct. Neither change suits every value of the old type, so
the stored values are checked first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import pyarrow as pa

from jjq.columns import compute as pc

# The field metadata that marks a provisional type. It also marks an inferred double, which refuses to round a number,
# and an inferred timestamp, which refuses to guess a time zone.
INFERRED = b"jjq.inferred"
Path = tuple[str, ...]  # a column and its nested fields; lists and maps add no step


def is_inferred(field: pa.Field) -> bool:
    return INFERRED in (field.metadata or ())


def marked(field: pa.Field, inferred: bool) -> pa.Field:
    others = {key: value for key, value in (field.metadata or {}).items() if key != INFERRED}
    return pa.field(field.name, field.type, metadata=others | {INFERRED: b"true"} if inferred else others or None)


def innermost(kind: pa.DataType) -> pa.DataType:
    """The type inside all the lists and maps of a type."""
    while pa.types.is_list(kind) or pa.types.is_map(kind):
        kind = kind.item_type if pa.types.is_map(kind) else kind.value_type
    return kind


def with_innermost(kind: pa.DataType, inner: pa.DataType) -> pa.DataType:
    if pa.types.is_map(kind):
        return pa.map_(kind.key_field, kind.item_field.with_type(with_innermost(kind.item_type, inner)))
    if pa.types.is_list(kind):
        return pa.list_(kind.value_field.with_type(with_innermost(kind.value_type, inner)))
    return inner


def is_placeholder(field: pa.Field) -> bool:
    return is_inferred(field) and pa.types.is_string(innermost(field.type))


def known_type(field: pa.Field) -> pa.DataType:
    """The field's type, in which the items of a placeholder have the type `null`."""
    return with_innermost(field.type, pa.null()) if is_placeholder(field) else field.type


def leaves(fields: Iterable[pa.Field], parent: Path = ()) -> dict[Path, pa.Field]:
    """The fields, at any depth, that have no fields inside them."""
    found: dict[Path, pa.Field] = {}
    for field in fields:
        inner = innermost(field.type)
        path = (*parent, field.name)
        found |= leaves(inner, path) if pa.types.is_struct(inner) else {path: field}
    return found


def replacements(old: Iterable[pa.Field], new: Iterable[pa.Field], parent: Path = ()) -> dict[Path, pa.Field]:
    """The fields of `new` that replace a provisional type in `old`."""
    found = dict[Path, pa.Field]()
    by_name = {field.name: field for field in new}
    for field in old:
        if (other := by_name.get(field.name)) is None or other.equals(field, check_metadata=True):
            continue
        before = innermost(field.type)
        after = innermost(other.type)
        path = (*parent, field.name)
        if pa.types.is_struct(before) and pa.types.is_struct(after):
            found |= replacements(before, after, path)
        elif is_placeholder(field) and _fills(known_type(field), known_type(other)):
            found[path] = other
        elif is_inferred(field) and pa.types.is_int64(before) and pa.types.is_floating(after):
            found[path] = field.with_type(with_innermost(field.type, pa.float64()))
    return found


def _fills(empty: pa.DataType, kind: pa.DataType) -> bool:
    """Whether `kind` says more about the items of a placeholder's known type."""
    if pa.types.is_list(empty) and pa.types.is_list(kind):
        return _fills(empty.value_type, kind.value_type)
    if pa.types.is_map(empty) and pa.types.is_map(kind):
        return _fills(empty.item_type, kind.item_type)
    return bool(empty != kind and (pa.types.is_null(empty) or (pa.types.is_map(empty) and pa.types.is_struct(kind))))


def replaced(fields: Iterable[pa.Field], changes: Mapping[Path, pa.Field | None]) -> pa.Schema:
    """Applies the changes. None makes a field's present type final."""

    def change(field: pa.Field) -> pa.Field:
        inside = {path[1:]: new for path, new in changes.items() if path[0] == field.name}
        if () in inside:
            return inside[()] or marked(field, False)
        if not inside:
            return field
        return field.with_type(with_innermost(field.type, pa.struct(replaced(innermost(field.type), inside))))

    return pa.schema(map(change, fields))


def updated(old: pa.Schema, new: pa.Schema) -> pa.Schema:
    """`old` with the replacements that `new` has."""
    return replaced(old, replacements(old, new))


def can_replace(values: pa.Array, path: Path) -> bool:
    """Whether no value of the provisional field at `path` in a struct array would change with its type."""
    kind = values.type
    if pa.types.is_list(kind):
        return can_replace(values.flatten(), path)
    if pa.types.is_map(kind):
        return can_replace(pa.concat_arrays([values]).items, path)
    if pa.types.is_struct(kind):
        return path[0] not in kind.names or can_replace(pc.struct_field(values, [kind.names.index(path[0])]), path[1:])
    if pa.types.is_integer(kind):
        return all(abs(each or 0) <= 1 << 53 for each in pc.min_max(values).as_py().values())
    return bool(values.null_count == len(values))
