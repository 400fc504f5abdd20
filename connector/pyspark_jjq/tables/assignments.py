"""Checks the conditions and assignments of a call, and finds the assigned columns."""

from collections.abc import Mapping, Sequence
from typing import Any

from pyspark.sql import Column
from pyspark.sql import functions as sf
from pyspark.sql.types import StructField, StructType

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from pyspark_jjq.tables.sql_text import parse_name, quote_name

type Expression = str | Column  # text is SQL
type Assignments = Mapping[str, Expression]


def check_condition(condition: Any) -> Expression | None:
    if condition is None or isinstance(condition, str | Column):
        return condition
    raise InvalidArgument(f"condition must be SQL text or a Column, not {short_repr(condition)}")


def check_assignments(assignments: Any, parameter: str) -> dict[str, Expression]:
    if not isinstance(assignments, Mapping):
        raise InvalidArgument(f"{parameter} must be a dict from column names to values, not {short_repr(assignments)}")
    checked_assignments = {}
    for name, value in assignments.items():
        sql_name = _sql_name(name)
        if sql_name is None or sql_name in checked_assignments:
            raise InvalidArgument(f"the keys of {parameter} must name different columns, but one is {short_repr(name)}")
        if not isinstance(value, str | Column):
            raise InvalidArgument(
                f"the value of {name!r} must be SQL text or a Column, not {short_repr(value)}; use lit() for a constant"
            )
        checked_assignments[sql_name] = value
    return checked_assignments


def _sql_name(name: object) -> str | None:
    """Quote a column's name, or return None if it is invalid. As in `col`, only a part with dots needs backticks."""
    if not isinstance(name, str):
        return None
    parts = parse_name(name) or name.split(".")
    is_valid = parse_name(name) is not None or (all(parts) and "`" not in name)
    return quote_name(*parts) if is_valid else None


def to_column(expression: Expression) -> Column:
    return sf.expr(expression) if isinstance(expression, str) else expression


def find_field(schema: StructType, path: Sequence[str]) -> StructField | None:
    """Return the column or nested field at a path. As in Spark, case matters only among names that differ in it."""
    name, *inner_path = path
    matches = [field for field in schema if field.name.lower() == name.lower()]
    field = next((field for field in matches if field.name == name), matches[0] if matches else None)
    if field is None or not inner_path:
        return field
    return find_field(field.dataType, inner_path) if isinstance(field.dataType, StructType) else None


def target_path(name: str, schema: StructType, qualifier: Sequence[str]) -> list[str]:
    """Return the path of an assigned column, without the table's alias or name that may precede it."""
    path = parse_name(name) or [name]
    for length in range(min(len(qualifier), len(path) - 1), 0, -1):
        is_qualified = [part.lower() for part in path[:length]] == [part.lower() for part in qualifier[-length:]]
        if is_qualified and (find_field(schema, path[length:]) or not find_field(schema, path)):
            return path[length:]
    return path
