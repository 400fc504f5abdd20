"""Translation of Polars' simple filters to `where`. Polars applies the whole filter again, so parts may be left out.

Polars has no stable way to ask for an expression's operator. It is found by building each candidate from the
expression's inputs and comparing the two.
"""

import operator
from collections.abc import Mapping
from typing import Any

import polars as pl

from jjq.filters.sql_text import format_literal, quote_name

_COMPARISONS = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_BETWEEN: dict[Any, tuple[str, str]] = {
    "both": (">=", "<="),
    "left": (">=", "<"),
    "right": (">", "<="),
    "none": (">", "<"),
}


def to_sql(predicate: Any, types: Mapping[str, Any]) -> str | None:
    """Return a predicate that is true wherever the expression is, or None. `types` are Polars' for each column."""
    try:
        return _translate_node(predicate, types)
    except ValueError, OverflowError, RecursionError, pl.exceptions.PolarsError:
        return None


def _translate_node(node: Any, types: Mapping[str, Any]) -> str | None:
    """Return SQL that matches at least the rows that a Polars expression matches, or None.

    Polars does not expose an expression's operator, so each candidate is rebuilt from the inputs and compared.
    """
    # `pop` lists the inputs in reverse order. A bare column has no inputs, and is its own subject.
    subject, *arguments = node.meta.pop()[::-1] or [node]
    equals = node.meta.eq
    if len(arguments) == 1 and equals(subject & arguments[0]):
        return " AND ".join(filter(None, (to_sql(operand, types) for operand in (subject, *arguments)))) or None
    if len(arguments) == 1 and equals(subject | arguments[0]):
        left, right = (to_sql(operand, types) for operand in (subject, *arguments))
        return left and right and f"({left} OR {right})"
    if not subject.meta.is_column() or not all(argument.meta.is_literal() for argument in arguments):
        return None
    name = subject.meta.output_name()
    column = quote_name(name)
    dtype = types[name]
    values = [pl.select(argument).to_series() for argument in arguments]
    if not arguments:
        forms = {"= true": subject, "IS NULL": subject.is_null(), "IS NOT NULL": subject.is_not_null()}
        return next((f"{column} {text}" for text, form in forms.items() if equals(form)), None)
    if any(len(series) != 1 for series in values):
        return None
    if len(arguments) == 1 and values[0].dtype == pl.List and equals(subject.is_in(arguments[0])):
        return f"{column} IN ({_sql_literals(values[0].item(), dtype)})"
    if len(arguments) == 2:
        for closed, (low, high) in _BETWEEN.items():
            if equals(subject.is_between(*arguments, closed=closed)):
                return f"{column} {low} {_sql_literals(values[0], dtype)} AND {column} {high} {_sql_literals(values[1], dtype)}"
    signs = (sign for sign, compare in _COMPARISONS.items() if equals(compare(subject, arguments[0])))
    return next((f"{column} {sign} {_sql_literals(values[0], dtype)}" for sign in signs), None)


def _sql_literals(values: Any, dtype: Any) -> str:
    """Format a Polars series as SQL literals, separated by commas.

    Raises ValueError unless Polars and jjq would compare the values with a column of type `dtype` in the same way.
    """
    if (
        values is None
        or not len(values)
        or not (values.dtype == dtype or (values.dtype.is_integer() and dtype.is_integer()))
    ):
        raise ValueError(dtype)
    return ", ".join(map(format_literal, values))
