"""Predicates for equality with any of a million values or rows, which stay in Arrow arrays."""

import bisect
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.filters.predicates import NEVER, Column, Junction, OneOfRows, Predicate
from jjq.format.statistics import Bounds


def one_of_table(rows: pa.Table) -> Predicate:
    """Return the condition that a row equals one of `rows` in their columns. Null equals null.

    The columns must not be nested or floating-point. Each is also tested alone, so that its statistics can prune.
    """
    if not len(rows):
        return NEVER
    columns = tuple(Column((field.name,), field.type) for field in rows.schema)
    arrays = tuple(values.combine_chunks() for values in rows.columns)
    terms: list[Predicate] = []
    for column, values in zip(columns, arrays, strict=True):
        terms.append(_OneOfValues((column,), (), (values.unique(),)))
    if len(columns) > 1:
        terms.append(OneOfArrayRows(columns, (), arrays))
    return Junction(True, tuple(terms))


@dataclass(frozen=True)
class OneOfArrayRows(OneOfRows):
    """Has its constants as an array for each column, instead of `rows`."""

    arrays: tuple[pa.Array, ...]

    def _constants_by_column(self) -> Sequence[pa.Array]:
        return self.arrays


class _OneOfValues(OneOfArrayRows):
    """Has only one column."""

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        return pc.is_in(self.columns[0].values(batch), self.arrays[0])

    def may_match(self, bounds: Bounds) -> bool:
        if bounds.nulls and self.arrays[0].null_count:
            return True
        if bounds.nulls == bounds.rows:
            return False
        values = self._sorted_values
        try:
            index = 0 if bounds.low is None else bisect.bisect_left(values, bounds.low, key=lambda value: value.as_py())
            return index < len(values) and (bounds.high is None or values[index].as_py() <= bounds.high)
        except OverflowError, ValueError:  # a date outside Python's range
            return True

    @cached_property
    def _sorted_values(self) -> pa.Array:
        """The values other than null. Text is bytes, as in statistics."""
        values = self.arrays[0].drop_null()
        if pa.types.is_string(values.type):
            values = values.cast(pa.binary())
        return values.take(pc.sort_indices(values))
