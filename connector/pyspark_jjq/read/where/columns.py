"""The columns and nested fields that a predicate names, and the types in which they are compared."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

import pyarrow as pa
from pyspark.sql.types import StringType, StructField, StructType

from jjq.integration import Column
from pyspark_jjq import versions
from pyspark_jjq.options.values import suggest_name

Fields = Mapping[str, StructField]


def resolve(names: Iterable[str], fields: Fields) -> tuple[Column, StructField]:
    """Find a column or nested field, in any case. Raises ValueError."""
    path: list[StructField] = []
    for name in names:
        matches = [name] if name in fields else [each for each in fields if each.lower() == name.lower()]
        if len(matches) != 1:
            raise ValueError(f"there is no column or field {name!r}; {suggest_name(name, list(fields))}")
        path.append(fields[matches[0]])
        kind = path[-1].dataType
        fields = {each.name: each for each in kind} if isinstance(kind, StructType) else {}
    return Column(tuple(each.name for each in path), versions.arrow_type(path[-1].dataType)), path[-1]


def comparable(names: Iterable[str], fields: Fields) -> Column:
    """Find a column whose values Arrow compares as Spark does. Raises ValueError."""
    column, field = resolve(names, fields)
    declared = field.metadata.get("__CHAR_VARCHAR_TYPE_STRING", field.dataType.simpleString())
    collated = isinstance(field.dataType, StringType) and field.dataType != StringType()
    if collated or declared.startswith("char") or pa.types.is_nested(column.type) or pa.types.is_null(column.type):
        raise ValueError(f"cannot compare {field.name!r}, which is {declared}; use .where() for it")
    return replace(column, type=pa.float64()) if pa.types.is_floating(column.type) else column
