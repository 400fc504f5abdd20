"""Turns the values that a dynamic overwrite writes to its partition columns into the condition of the replaced rows."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.errors import InvalidArgument
from jjq.filters.columns import resolve_comparable
from jjq.filters.predicates import NEVER, Column, IsNull, Junction, OneOf, OneOfRows, Predicate
from jjq.plans.periods import PeriodStart, period_ranges, period_starts


class PartitionColumn(NamedTuple):
    """A column whose values partition a table. With a `period`, the hour, day, month or year of each value does."""

    name: str
    period: str | None = None

    def __str__(self) -> str:
        return self.name if self.period is None else f"{self.period}s({self.name})"


def distinct_values(rows: pa.Table, columns: Sequence[PartitionColumn], is_keyed: bool) -> pa.Array:
    """Return each combination of the columns' values as a struct. A keyed topic's deletes have no such values."""
    names = [str(index) for index in range(len(columns))]  # a column can occur twice, with different periods
    values = pa.table([_values_of(rows, column) for column in columns], names)
    if is_keyed:
        values = values.filter(pc.invert(rows[DELETED].fill_null(False)))
    distinct_rows = values.group_by(names, use_threads=False).aggregate([])
    return pa.StructArray.from_arrays([distinct_rows[name].combine_chunks() for name in names], names)


def _values_of(rows: pa.Table, column: PartitionColumn) -> pa.ChunkedArray:
    if column.period is None:
        return rows[column.name]
    return period_starts(rows[column.name], column.period)


def matching_values(arrays: Sequence[pa.Array], columns: Sequence[PartitionColumn]) -> Predicate:
    """Return the condition that a row has one of the combinations from `distinct_values`. Null equals null."""
    if not arrays:
        return NEVER
    operands = [_operand(column, field.type) for column, field in zip(columns, arrays[0].type, strict=True)]
    try:
        combinations = {tuple(map(_constant, row.values())) for array in arrays for row in array.to_pylist()}
    except OverflowError as error:
        names = ", ".join(map(str, columns))
        raise InvalidArgument(
            f"a dynamic overwrite by {names} has a year outside 1 to 9999, so nothing was written; correct those rows"
        ) from error
    return _any_of(operands, list(combinations))


def _operand(column: PartitionColumn, kind: pa.DataType) -> Column:
    if column.period is None:
        return resolve_comparable([column.name], {column.name: pa.field(column.name, kind)})
    return PeriodStart((column.name,), kind, column.period)


def _constant(value: Any) -> Any:
    return value.encode() if isinstance(value, str) else value


def _any_of(columns: Sequence[Column], combinations: Sequence[tuple[Any, ...]]) -> Predicate:
    """Return the condition that a row has one of these combinations of values.

    The condition lists each column's values separately, so that statistics can prune by them. It compares whole rows
    only if those lists would also allow an unwanted combination.
    """
    if not combinations:
        return NEVER
    values_by_column = [list(dict.fromkeys(values)) for values in zip(*combinations, strict=True)]
    terms = list(map(_is_in, columns, values_by_column))
    if len(combinations) < math.prod(map(len, values_by_column)):
        terms.append(OneOfRows(tuple(columns), tuple(combinations)))
    return Junction(True, tuple(terms))


def _is_in(column: Column, values: Sequence[Any]) -> Predicate:
    """Return the condition that a column, or the start of its period, has one of `values`. None matches null."""
    constants = tuple(value for value in values if value is not None)
    stored_column = Column(column.path, column.type)
    terms: list[Predicate] = []
    if isinstance(column, PeriodStart):
        terms += period_ranges(stored_column, column.period, constants)
    elif constants:
        terms.append(OneOf(stored_column, constants))
    if None in values:
        terms.append(IsNull(stored_column))
    return Junction(False, tuple(terms))
