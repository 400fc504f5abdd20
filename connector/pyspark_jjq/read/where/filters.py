"""Translation of the filters that Spark pushes down to predicates."""

import datetime as dt
from decimal import Decimal, DefaultContext
from typing import Any

import pyarrow as pa
from pyspark.sql import datasource as spark

from jjq.filters.predicates import NEVER, Column, Compare, IsNull, Junction, OneOf, Predicate, TextMatch
from pyspark_jjq.predicate_columns import Fields, comparable_column, resolve_column

# Each filter's Arrow function, and that of its negation.
_ORDERINGS = {
    spark.LessThan: ("less", "greater_equal"),
    spark.LessThanOrEqual: ("less_equal", "greater"),
    spark.GreaterThan: ("greater", "less_equal"),
    spark.GreaterThanOrEqual: ("greater_equal", "less"),
}
_MATCHES = {
    spark.StringStartsWith: "starts_with",
    spark.StringEndsWith: "ends_with",
    spark.StringContains: "match_substring",
}
_GREGORIAN_START = dt.date(1582, 10, 15)


def translate(spark_filter: spark.Filter, fields: Fields) -> Predicate | None:
    """Return the predicate that selects the same rows as a filter, or None if there is none."""
    try:
        return _translate_filter(spark_filter, negated=False, fields=fields)
    except TypeError, ValueError, OverflowError, pa.ArrowException:
        return None


def _translate_filter(spark_filter: Any, negated: bool, fields: Fields) -> Predicate | None:
    """Return the predicate for a Spark filter or its negation, or None for an unsupported kind of filter."""
    kind = type(spark_filter)
    if kind is spark.Not:
        return _translate_filter(spark_filter.child, not negated, fields)
    if kind in (spark.IsNull, spark.IsNotNull) or (kind is spark.EqualNullSafe and spark_filter.value is None):
        column, _ = resolve_column(spark_filter.attribute, fields)
        if kind is spark.IsNotNull:
            negated = not negated
        return IsNull(column, negated)
    if kind not in (spark.EqualTo, spark.EqualNullSafe, spark.In, *_ORDERINGS, *_MATCHES):
        return None
    column = comparable_column(spark_filter.attribute, fields)
    values = spark_filter.value if kind is spark.In else (spark_filter.value,)
    constants = tuple(_convert_constant(value, column) for value in values if value is not None)
    if not constants or (negated and len(constants) < len(values)):
        return NEVER  # neither a comparison with null nor its negation is true
    if kind in _ORDERINGS:
        function, negation = _ORDERINGS[kind]
        if negated:
            function = negation
        return Compare(column, function, constants[0])
    if kind in _MATCHES:
        return TextMatch(column, _MATCHES[kind], constants[0], negated)
    equality = OneOf(column, constants, negated)
    if kind is spark.EqualNullSafe and negated:
        return Junction(is_and=False, terms=(equality, IsNull(column)))
    return equality


def _convert_constant(value: Any, column: Column) -> Any:
    """Return a value in the form of the column's statistics. Raises ValueError unless it has the column's type."""
    if isinstance(value, bytearray):
        value = bytes(value)
    stored_value = pa.scalar(value, column.type).as_py()
    is_nan = value != value
    is_unchanged = type(stored_value) is type(value) and (stored_value == value or is_nan)
    if not is_unchanged or not _is_as_written(value):
        raise ValueError(f"{value!r} is not an exact {column.type}")
    return value.encode() if isinstance(value, str) else value


def _is_as_written(value: object) -> bool:
    """Return whether a pushed-down value is certain to equal the literal in the query.

    Spark rounds decimals to 28 digits. It also passes dates through Java's legacy calendar, which turns 5 to 14 October
    1582 into 15 October.
    """
    if isinstance(value, Decimal):
        return len(value.as_tuple().digits) < DefaultContext.prec
    if isinstance(value, dt.datetime):
        return value.tzinfo is None or abs((value.date() - _GREGORIAN_START).days) > 1  # in any time zone
    return value != _GREGORIAN_START
