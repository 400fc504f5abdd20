"""Turns the values that a dynamic overwrite writes to its partition columns into the condition of the replaced rows."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.errors import InvalidArgument
from jjq.filters.columns import resolve_comparable
from jjq.filters.predicates import NEVER, Column, IsNull, Junction, OneOf, Predicate
from jjq.filters.value_sets import OneOfArrayRows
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
    return _distinct_rows(values)


def merge_values(arrays: Sequence[pa.Array]) -> list[pa.Array]:
    """Merge results of `distinct_values` into at most one."""
    if len(arrays) < 2:
        return list(arrays)
    return [_distinct_rows(pa.Table.from_batches(map(pa.RecordBatch.from_struct_array, arrays)))]


def _distinct_rows(values: pa.Table) -> pa.Array:
    names = values.schema.names
    distinct_rows = values.group_by(names, use_threads=False).aggregate([])
    return pa.StructArray.from_arrays([distinct_rows[name].combine_chunks() for name in names], names)


def _values_of(rows: pa.Table, column: PartitionColumn) -> pa.ChunkedArray:
    if column.period is None:
        return rows[column.name]
    return period_starts(rows[column.name], column.period)


def matching_values(arrays: Sequence[pa.Array], columns: Sequence[PartitionColumn]) -> Predicate:
    """Return the condition that a row has one of the combinations from `distinct_values`. Null equals null.

    The condition lists each column's values separately, so that statistics can prune by them. It compares whole rows
    only if those lists would also allow an unwanted combination.
    """
    if not any(map(len, arrays)):
        return NEVER
    (combinations,) = merge_values(arrays)
    operands = [_operand(column, field.type) for column, field in zip(columns, combinations.type, strict=True)]
    column_values = [
        values.cast(operand.type) for operand, values in zip(operands, combinations.flatten(), strict=True)
    ]
    try:
        constants = [list(map(_constant, values.unique().to_pylist())) for values in column_values]
    except OverflowError as error:
        names = ", ".join(map(str, columns))
        raise InvalidArgument(
            f"a dynamic overwrite by {names} has a year outside 1 to 9999, so nothing was written; correct those rows"
        ) from error
    terms = list(map(_is_in, operands, constants, strict=False))
    if len(combinations) < math.prod(map(len, constants)):
        terms.append(OneOfArrayRows(tuple(operands), (), tuple(column_values)))
    return Junction(True, tuple(terms))


def _operand(column: PartitionColumn, kind: pa.DataType) -> Column:
    if column.period is None:
        return resolve_comparable([column.name], {column.name: pa.field(column.name, kind)})
    return PeriodStart((column.name,), kind, column.period)


def _constant(value: Any) -> Any:
    return value.encode() if isinstance(value, str) else value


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
