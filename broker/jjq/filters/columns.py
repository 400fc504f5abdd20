"""The columns and nested fields that a predicate names, and the types in which they are compared."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.base.suggestions import suggest_name
from jjq.filters.predicates import Column

type Fields = Mapping[str, pa.Field]
INCOMPARABLE = b"jjq.incomparable"  # field metadata: the name of a caller's type that is not compared by its bytes


def resolve_column(names: Iterable[str], fields: Fields) -> tuple[Column, pa.Field]:
    """Find the column or nested field at the path `names`, ignoring case. Raises ValueError."""
    path: list[pa.Field] = []
    for name in names:
        matches = [name] if name in fields else [field for field in fields if field.lower() == name.lower()]
        if len(matches) != 1:
            advice = suggest_name(name, list(fields)) or "only a struct has fields"
            raise ValueError(f"there is no column or field {short_repr(name)}; {advice}")
        path.append(fields[matches[0]])
        fields = {field.name: field for field in path[-1].type} if pa.types.is_struct(path[-1].type) else {}
    return Column(tuple(field.name for field in path), path[-1].type), path[-1]


def resolve_comparable(names: Iterable[str], fields: Fields) -> Column:
    """Find a column whose values Arrow compares as Spark does. Raises ValueError."""
    column, field = resolve_column(names, fields)
    declared_type = (field.metadata or {}).get(INCOMPARABLE, b"").decode()
    if declared_type or pa.types.is_nested(column.type) or pa.types.is_null(column.type):
        raise ValueError(
            f"cannot compare {field.name!r}, which is {declared_type or column.type}; filter the result instead"
        )
    return replace(column, type=pa.float64()) if pa.types.is_floating(column.type) else column
