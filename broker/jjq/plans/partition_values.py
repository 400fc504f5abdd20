"""Turns the values that a dynamic overwrite writes to its partition columns into the condition of the replaced rows."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.errors import InvalidArgument
from jjq.filters.columns import comparable
from jjq.filters.predicates import NEVER, Column, IsNull, Junction, OneOf, OneOfRows, Predicate


def distinct_values(rows: pa.Table, columns: Sequence[str], is_keyed: bool) -> pa.Array:
    """Return each combination of the columns' values as a struct. A keyed topic's deletes have no such values."""
    values = rows.select(columns)
    if is_keyed:
        values = values.filter(pc.invert(rows[DELETED].fill_null(False)))
    distinct = values.group_by(list(columns), use_threads=False).aggregate([])
    return pa.StructArray.from_arrays([distinct[name].combine_chunks() for name in columns], list(columns))


def matching_values(arrays: Sequence[pa.Array]) -> Predicate:
    """Return the condition that a row has one of the combinations from `distinct_values`. Null equals null."""
    if not arrays:
        return NEVER
    columns = [comparable([field.name], {field.name: field}) for field in arrays[0].type]
    try:
        combinations = {tuple(map(_constant, row.values())) for array in arrays for row in array.to_pylist()}
    except OverflowError as error:
        names = ", ".join(field.name for field in arrays[0].type)
        raise InvalidArgument(
            f"a dynamic overwrite by {names} has a year outside 1 to 9999, so nothing was written; correct those rows"
        ) from error
    return _any_of(columns, list(combinations))


def _constant(value: Any) -> Any:
    return value.encode() if isinstance(value, str) else value


def _any_of(columns: Sequence[Column], combinations: Sequence[tuple[Any, ...]]) -> Predicate:
    """Statistics can prune by the values of each column. Combinations are compared only if some are absent."""
    if not combinations:
        return NEVER
    distinct = [list(dict.fromkeys(values)) for values in zip(*combinations, strict=True)]
    terms = list(map(_is_in, columns, distinct))
    if len(combinations) < math.prod(map(len, distinct)):
        terms.append(OneOfRows(tuple(columns), tuple(combinations)))
    return Junction(True, tuple(terms))


def _is_in(column: Column, values: Sequence[Any]) -> Predicate:
    constants = tuple(value for value in values if value is not None)
    parts: list[Predicate] = [OneOf(column, constants)] if constants else []
    return Junction(False, (*parts, IsNull(column)) if None in values else tuple(parts))
