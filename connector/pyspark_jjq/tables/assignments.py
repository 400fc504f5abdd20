"""Checks the conditions and assignments of a call, and casts assigned text as Delta Lake does."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

from pyspark.errors import AnalysisException, ParseException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as sf
from pyspark.sql.types import AtomicType, CharType, DataType, StringType, StructField, StructType, VarcharType

from jjq import InvalidArgument
from jjq.integration import short_repr
from pyspark_jjq.tables.sql_text import parse_name, type_sql

Expression: TypeAlias = str | Column  # text is SQL
Assignments: TypeAlias = Mapping[str, Expression]

_TEXT_TYPES = (StringType, CharType, VarcharType)


def check_condition(condition: Any) -> Expression | None:
    if condition is None or isinstance(condition, str | Column):
        return condition
    raise InvalidArgument(f"condition must be SQL text or a Column, not {short_repr(condition)}")


def check_assignments(assignments: Any, parameter: str) -> dict[str, Expression]:
    if not isinstance(assignments, Mapping):
        raise InvalidArgument(f"{parameter} must be a dict from column names to values, not {short_repr(assignments)}")
    for name, value in assignments.items():
        if not isinstance(name, str) or parse_name(name) is None:
            raise InvalidArgument(
                f"the keys of {parameter} are column names, in backticks if they have spaces, not {short_repr(name)}"
            )
        if not isinstance(value, str | Column):
            raise InvalidArgument(
                f"the value of {name!r} must be SQL text or a Column, not {short_repr(value)}; use lit() for a constant"
            )
    return dict(assignments)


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


def needs_cast(value_type: DataType | None, field: StructField | None) -> bool:
    """Return whether a value is text that Spark refuses to assign to a field, such as a date or a number."""
    if field is None or not isinstance(value_type, _TEXT_TYPES):
        return False
    return isinstance(field.dataType, AtomicType) and not isinstance(field.dataType, _TEXT_TYPES)


def value_types(frame: DataFrame, values: Sequence[Expression]) -> list[DataType | None]:
    """Return the type of each value in a frame, or None if it has none there. Raises ParseException.

    The statement itself then reports the value, unless only a statement can resolve it, as with DEFAULT.
    """
    try:
        fields = frame.select(*map(to_column, values)).schema.fields
        if len(fields) == len(values):
            return [field.dataType for field in fields]
    except ParseException:
        raise
    except AnalysisException:
        pass
    if len(values) == 1:
        return [None]
    return [kind for value in values for kind in value_types(frame, [value])]


def cast_text(spark: SparkSession, value: Expression, field: StructField) -> Expression:
    """Cast text to a field's type. Invalid text is an error, even in a session whose casts would give null."""
    kind = field.dataType
    if (spark.conf.get("spark.sql.ansi.enabled") or "").strip().lower() == "true":
        return f"CAST(({value}\n) AS {type_sql(kind)})" if isinstance(value, str) else value.cast(kind)
    text = to_column(value)
    converted_value = text.try_cast(kind)
    message = sf.concat(sf.lit(f"column {field.name!r} is {kind.simpleString()}, so it cannot take the text "), text)
    return sf.when(text.isNotNull() & converted_value.isNull(), sf.raise_error(message)).otherwise(converted_value)


def with_casts(
    assignments: Assignments, frame: DataFrame, schema: StructType, qualifier: Sequence[str]
) -> dict[str, Expression]:
    """Return the assignments with their text cast. `frame` has the columns that they can use, and `schema` the table's."""
    cast_assignments = dict(assignments)
    kinds = value_types(frame, list(assignments.values())) if assignments else []
    for (name, value), kind in zip(assignments.items(), kinds, strict=True):
        field = find_field(schema, target_path(name, schema, qualifier))
        if field is not None and needs_cast(kind, field):
            cast_assignments[name] = cast_text(frame.sparkSession, value, field)
    return cast_assignments
