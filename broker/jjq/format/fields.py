"""The fields of structs, which are read and have statistics as if they were columns. Lists and maps stay whole."""

import contextlib
import json
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from jjq.columns import compute as pc

type FieldPath = tuple[str, ...]
_NESTED = "_jjq_"  # reserved, so no column's name starts with it


def statistics_name(path: Sequence[str]) -> str:
    """The name under which a column or nested field has its statistics."""
    return path[0] if len(path) == 1 else _NESTED + json.dumps(list(path), separators=(",", ":"))


def path_of(name: str) -> FieldPath:
    """The inverse of `statistics_name`. Any other text is taken for the name of a column."""
    if name.startswith(f'{_NESTED}["'):
        with contextlib.suppress(ValueError, RecursionError):
            return tuple(map(str, json.loads(name.removeprefix(_NESTED))))
    return (name,)


def walk_fields(fields: Iterable[pa.Field], parent: FieldPath = ()) -> Iterator[tuple[FieldPath, pa.Field]]:
    """Yield each field, and after a struct its own fields. A message has their buffers in this order."""
    for field in fields:
        yield (path := (*parent, field.name)), field
        if pa.types.is_struct(field.type):
            yield from walk_fields(field.type, path)


def leaves_by_name(schema: Iterable[pa.Field]) -> dict[str, pa.Field]:
    """Return the columns and nested fields that are not structs, by the names of their statistics."""
    return {statistics_name(path): field for path, field in walk_fields(schema) if not pa.types.is_struct(field.type)}


def values_at(batch: pa.RecordBatch, path: Sequence[str]) -> pa.Array:
    """The values of a column or nested field. The fields of a null struct are null."""
    array = batch.column(path[0])
    for name in path[1:]:
        array = pc.struct_field(array, [array.type.get_field_index(name)])
    return array


def select_field_paths(
    schema: Iterable[pa.Field], paths: Iterable[FieldPath], tested_paths: Iterable[FieldPath] = ()
) -> pa.Schema:
    """Return the schema with only the columns and fields at `paths` and `tested_paths`, ignoring case.

    `tested_paths` are those that a filter reads. A filter can only test a struct for null, which needs none of its
    fields. A struct cannot be empty, so it keeps its first field if no other is requested.
    """
    # For each column, collect the remainders of its `paths` and of its `tested_paths`.
    subpaths: dict[str, tuple[list[FieldPath], list[FieldPath]]] = {}
    for kind, path_group in enumerate((paths, tested_paths)):
        for path in filter(None, path_group):
            subpaths.setdefault(path[0].lower(), ([], []))[kind].append(path[1:])

    def narrow(field: pa.Field, paths: list[FieldPath], tested: list[FieldPath]) -> pa.Field:
        if not pa.types.is_struct(field.type) or () in paths:
            return field
        children = select_field_paths(field.type, paths, tested) or select_field_paths(
            field.type, (), [(field.type[0].name,)]
        )
        return field.with_type(pa.struct(list(children)))

    return pa.schema(
        [narrow(field, *subpaths[field.name.lower()]) for field in schema if field.name.lower() in subpaths]
    )


def leaf_paths(schema: Iterable[pa.Field]) -> list[FieldPath]:
    """Return the paths of all fields that are not structs. `select_field_paths` selects them in another schema."""
    return [path for path, field in walk_fields(schema) if not pa.types.is_struct(field.type)]
