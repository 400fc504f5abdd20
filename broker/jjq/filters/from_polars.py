"""Translation of Polars' simple filters to `where`. Polars applies the whole filter again, so parts may be left out.

Polars has no stable way to ask for an expression's operator. It is found by building each candidate from the
expression's inputs and comparing the two.
"""

from __future__ import annotations

import operator
from collections.abc import Mapping
from typing import Any

import polars as pl

from jjq.filters.sql_text import literal, quoted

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
        return _translate(predicate, types)
    except (ValueError, OverflowError, RecursionError, pl.exceptions.PolarsError):
        return None


def _translate(node: Any, types: Mapping[str, Any]) -> str | None:
    first, *others = node.meta.pop()[::-1] or [node]
    equals = node.meta.eq
    if len(others) == 1 and equals(first & others[0]):
        return " AND ".join(filter(None, (to_sql(each, types) for each in (first, *others)))) or None
    if len(others) == 1 and equals(first | others[0]):
        left, right = (to_sql(each, types) for each in (first, *others))
        return left and right and f"({left} OR {right})"
    if not first.meta.is_column() or not all(each.meta.is_literal() for each in others):
        return None
    name = first.meta.output_name()
    column = quoted(name)
    kind = types[name]
    values = [pl.select(each).to_series() for each in others]
    if not others:
        forms = {"= true": first, "IS NULL": first.is_null(), "IS NOT NULL": first.is_not_null()}
        return next((f"{column} {text}" for text, each in forms.items() if equals(each)), None)
    if any(len(each) != 1 for each in values):
        return None
    if len(others) == 1 and values[0].dtype == pl.List and equals(first.is_in(others[0])):
        return f"{column} IN ({_literals(values[0].item(), kind)})"
    if len(others) == 2:
        for closed, (low, high) in _BETWEEN.items():
            if equals(first.is_between(*others, closed=closed)):
                return f"{column} {low} {_literals(values[0], kind)} AND {column} {high} {_literals(values[1], kind)}"
    signs = (sign for sign, compare in _COMPARISONS.items() if equals(compare(first, others[0])))
    return next((f"{column} {sign} {_literals(values[0], kind)}" for sign in signs), None)


def _literals(values: Any, kind: Any) -> str:
    """Raises ValueError unless both sides compare these values with such a column in the same way."""
    if (
        values is None
        or not len(values)
        or not (values.dtype == kind or (values.dtype.is_integer() and kind.is_integer()))
    ):
        raise ValueError(kind)
    return ", ".join(map(literal, values))
