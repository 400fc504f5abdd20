"""Predicates that evaluate rows and min/max statistics as Spark would.

Negation occurs only in the leaves, so a null result can be treated as false at every level. As in Spark, NaN equals
itself and is larger than all other numbers, and the two zeros are equal.
"""

import bisect
import functools
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.format.fields import values_at
from jjq.format.statistics import Bounds

_MANY_ROWS = 4096  # with fewer, selecting the remaining rows costs more than testing them all
_SMALL_SHARE = 0.25  # select the remaining rows only if their share is about this small
_MANY_CONSTANTS = 4096
_CONSTANTS_PER_LOOKUP = 8  # Arrow hashes about this many constants in the time of one lookup from Python
_ORDERINGS: dict[str, Callable[[Any, Any], bool]] = {
    "less": operator.lt,
    "less_equal": operator.le,
    "greater": operator.gt,
    "greater_equal": operator.ge,
}
_MATCHES: dict[str, Callable[[bytes, bytes], bool]] = {
    "starts_with": bytes.startswith,
    "ends_with": bytes.endswith,
    "match_substring": operator.contains,
}


@dataclass(frozen=True)
class Column:
    """A column or nested field, and the type in which it is compared."""

    path: tuple[str, ...]
    type: pa.DataType

    def values(self, batch: pa.RecordBatch) -> pa.Array:
        array = values_at(batch, self.path)
        if self.type != pa.float64():
            return array
        if pa.types.is_decimal(array.type):  # Arrow's direct conversion does not always give the nearest double
            array = array.cast(pa.string())
        return array.cast(self.type, safe=False)

    def min_max(self, bounds: Bounds) -> list[Any]:
        to_float = self.type == pa.float64()
        return [float(limit) if to_float and limit is not None else limit for limit in (bounds.low, bounds.high)]


@dataclass(frozen=True)
class IsNull:
    column: Column
    negated: bool = False

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        values = self.column.values(batch)
        return values.is_valid() if self.negated else values.is_null()

    def may_match(self, bounds: Bounds) -> bool:
        return bounds.nulls < bounds.rows if self.negated else bounds.nulls > 0


@dataclass(frozen=True)
class OneOf:
    """Equality with any of some non-null constants. Text is UTF-8 bytes, as in statistics."""

    column: Column
    constants: tuple[Any, ...]
    negated: bool = False

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        """Return a boolean array that marks the matching rows. NaN equals NaN, as in Spark."""
        values = self.column.values(batch)
        if len(self.constants) == 1:
            return _compare_values("not_equal" if self.negated else "equal", values, self._array[0])
        if len(self.constants) > max(_MANY_CONSTANTS, _CONSTANTS_PER_LOOKUP * len(values)):
            matches = self._look_up(values)
        elif values.type == pa.float64():  # is_in compares bits; adding zero removes the sign of -0.0
            matches = pc.is_in(pc.add(values, 0.0), pc.add(self._array, 0.0))
            if any(value != value for value in self.constants):
                matches = pc.or_(matches, pc.is_nan(values))
        else:
            matches = pc.is_in(values, self._array)
        return pc.and_not(values.is_valid(), matches) if self.negated else matches

    def _look_up(self, values: pa.Array) -> pa.Array:
        """Mark the values that are constants. Unlike `is_in`, this does not hash all constants for each batch."""
        constants = self._constant_set
        return pa.array([value in constants for value in _hashable_values(values, self.column.type)], pa.bool_())

    @cached_property
    def _constant_set(self) -> frozenset[Any]:
        is_converted = pa.types.is_temporal(self.column.type) or self.column.type == pa.float64()
        return frozenset(_hashable_values(self._array, self.column.type) if is_converted else self.constants)

    @cached_property
    def sorted_constants(self) -> list[Any]:
        """The constants in order, without NaN."""
        return sorted(value for value in self.constants if value == value)

    @cached_property
    def _array(self) -> pa.Array:
        return pa.array(self.constants, self.column.type)

    def may_match(self, bounds: Bounds) -> bool:
        if bounds.nulls == bounds.rows:
            return False
        low, high = self.column.min_max(bounds)
        if low is None and high is None:  # the rows may have NaN
            return self.negated or bool(self.constants)
        constants = self.sorted_constants
        index = 0 if low is None else bisect.bisect_left(constants, low)
        has_constant_in_range = index < len(constants) and (high is None or constants[index] <= high)
        if self.negated:
            return bool(low != high) or not has_constant_in_range
        return has_constant_in_range


def _hashable_values(array: pa.Array, kind: pa.DataType) -> list[Any]:
    """Convert an array to Python values that are equal if Spark finds them equal as values of type `kind`."""
    if pa.types.is_string(kind):
        array = array.cast(pa.binary())
    elif pa.types.is_temporal(kind):  # Python lacks some dates
        array = array.cast(kind).cast(pa.int32() if kind.bit_width == 32 else pa.int64())
    values: list[Any] = array.to_pylist()
    if kind == pa.float64():
        return [value if value == value else "NaN" for value in values]
    return values


@dataclass(frozen=True)
class Compare:
    """An ordering against a non-null constant. `function` names an Arrow comparison."""

    column: Column
    function: str
    constant: Any

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        return _compare_values(self.function, self.column.values(batch), pa.scalar(self.constant, self.column.type))

    def may_match(self, bounds: Bounds) -> bool:
        if bounds.nulls == bounds.rows:
            return False
        low, high = self.column.min_max(bounds)
        limit = low if self.function.startswith("less") else high
        return limit is None or self.constant != self.constant or _ORDERINGS[self.function](limit, self.constant)


@dataclass(frozen=True)
class TextMatch:
    """A test for a prefix, suffix or substring, given as UTF-8 bytes. `function` names it in Arrow."""

    column: Column
    function: str
    text: bytes
    negated: bool = False

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        matches = getattr(pc, self.function)(self.column.values(batch), self.text)
        return pc.invert(matches) if self.negated else matches

    def may_match(self, bounds: Bounds) -> bool:
        """Return whether any row with these min/max statistics could match."""
        if bounds.nulls == bounds.rows:
            return False
        low = bounds.low
        high = bounds.high
        if low is not None and low == high:
            return _MATCHES[self.function](low, self.text) != self.negated
        if self.negated or self.function != "starts_with":
            return True
        return (low is None or low[: len(self.text)] <= self.text) and (high is None or high >= self.text)


@dataclass(frozen=True)
class CompareColumns:
    column: Column
    function: str
    other_column: Column

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        return _compare_values(self.function, self.column.values(batch), self.other_column.values(batch))

    def may_match(self, bounds: Bounds) -> bool:
        return True


@dataclass(frozen=True)
class OneOfRows:
    """Equality with any of some rows of constants, at a cost that does not grow with their number. Null equals null."""

    columns: tuple[Column, ...]
    rows: tuple[tuple[Any, ...], ...]

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        prefix_ids = pa.repeat(0, batch.num_rows)
        for column, (constants, prefixes) in zip(self.columns, self._levels, strict=True):
            prefix_ids = pc.index_in(self._encode_pairs(prefix_ids, column.values(batch), constants), prefixes)
        return prefix_ids.is_valid()

    @cached_property
    def _levels(self) -> list[tuple[pa.Array, pa.Array]]:
        """For each column, the distinct constants and the codes of the distinct row prefixes that end there.

        A code combines the index of the preceding prefix with the index of this column's constant.
        """
        levels = []
        arrays = self._constants_by_column()
        prefix_ids = pa.repeat(0, len(arrays[0]))
        for array in arrays:
            pairs = self._encode_pairs(prefix_ids, array, constants := _normalize_floats(array).unique())
            levels.append((constants, prefixes := pairs.unique()))
            prefix_ids = pc.index_in(pairs, prefixes)
        return levels

    def _constants_by_column(self) -> Sequence[pa.Array]:
        values_by_column = zip(*self.rows, strict=True)
        return [pa.array(values, column.type) for column, values in zip(self.columns, values_by_column, strict=True)]

    @staticmethod
    def _encode_pairs(prefix_ids: pa.Array, values: pa.Array, constants: pa.Array) -> pa.Array:
        return pc.add(
            pc.multiply(prefix_ids.cast(pa.int64()), len(constants)), pc.index_in(_normalize_floats(values), constants)
        )

    def may_match(self, bounds: Bounds) -> bool:
        return True


def _normalize_floats(values: pa.Array) -> pa.Array:
    """Give equal numbers equal bits."""
    return pc.if_else(pc.is_nan(values), float("nan"), pc.add(values, 0.0)) if values.type == pa.float64() else values


@dataclass(frozen=True)
class Junction:
    """The AND of `terms` if `is_and` is true, otherwise their OR. Without terms, it is the constant `is_and`."""

    is_and: bool
    terms: tuple[Predicate, ...] = ()

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        """Return a boolean array that marks the matching rows.

        For an AND on a large batch, cheap terms run first. If few rows remain, a costly term tests only those rows.
        """
        if not self.terms:
            return pa.repeat(self.is_and, batch.num_rows)
        if not self.is_and or batch.num_rows < _MANY_ROWS or not isinstance(batch, pa.RecordBatch):
            return functools.reduce(pc.and_ if self.is_and else pc.or_kleene, (term.mask(batch) for term in self.terms))
        first_term, *other_terms = self._terms_by_cost
        matches = first_term.mask(batch)
        for term in other_terms:
            if not (match_count := matches.true_count):
                break
            if match_count <= _SMALL_SHARE * len(matches) and _is_costly(term):
                matches = matches.fill_null(False)
                rows = batch.select(sorted({path[0] for path in column_paths(term)})).filter(matches)
                matches = pc.replace_with_mask(matches, matches, term.mask(rows).fill_null(False))
            else:
                matches = pc.and_(matches, term.mask(batch))
        return matches

    @cached_property
    def _terms_by_cost(self) -> list[Predicate]:
        """The terms of an AND and of those inside it, with the cheap ones first."""
        term_lists = (
            term._terms_by_cost if isinstance(term, Junction) and term.is_and and term.terms else [term]
            for term in self.terms
        )
        return sorted((*terms for terms in term_lists), key=_is_costly)

    def may_match(self, bounds: Bounds) -> bool:
        return (all if self.is_and else any)(term.may_match(bounds) for term in self.terms)


type Predicate = IsNull | OneOf | Compare | TextMatch | CompareColumns | OneOfRows | Junction
NEVER = Junction(False)


def column_paths(predicate: Predicate) -> set[tuple[str, ...]]:
    """Return the columns and nested fields that a predicate reads."""
    if isinstance(predicate, Junction):
        return {*column_paths(term) for term in predicate.terms}
    if isinstance(predicate, CompareColumns):
        return {predicate.column.path, predicate.other_column.path}
    if isinstance(predicate, OneOfRows):
        return {column.path for column in predicate.columns}
    return {predicate.column.path}


def _is_costly(term: Predicate) -> bool:
    """Whether testing a row costs clearly more than copying its values."""
    return isinstance(term, Junction | TextMatch | OneOfRows) or (isinstance(term, OneOf) and len(term.constants) > 1)


def _compare_values(function: str, left: pa.Array, right: pa.Array | pa.Scalar) -> pa.Array:
    matches = pc.call_function(function, [left, right])
    if left.type != pa.float64():
        return matches
    nans = [pc.is_nan(left), pc.is_nan(right)]
    return pc.if_else(pc.or_(*nans), pc.call_function(function, nans), matches)
