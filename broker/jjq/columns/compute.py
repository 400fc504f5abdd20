"""Lazy proxy for `pyarrow.compute`, which is slow to import and often unused.

It also has a few searches and sorts that are built on it.
"""

from typing import Any, NamedTuple

import pyarrow as pa
lazy import pyarrow.compute as pc

from jjq.base.imports import hide_lazy_imports, late_import

__dir__ = hide_lazy_imports(globals())

_SLOTS_PER_VALUE = 5  # these take about the memory of a hash table, and allow for serial IDs in four partitions


def __getattr__(name: str) -> Any:
    with late_import():
        function = getattr(pc, name)
    globals()[name] = function  # later lookups bypass __getattr__
    return function


def dense_slots(values: pa.Array) -> pa.Array | None:
    """Return each int64 value's distance from the lowest, or None unless an array can replace their hash table."""
    if values.type != pa.int64() or values.null_count or not len(values):
        return None
    low, high = pc.min_max(values).values()
    if high.as_py() - low.as_py() >= _SLOTS_PER_VALUE * len(values):
        return None
    return pc.subtract(values, low)


class DenseSet(NamedTuple):
    """A set of int64 values that lie close together, as a bit for each number from `low` to `high`."""

    low: pa.Scalar
    high: pa.Scalar
    bits: pa.Array

    @staticmethod
    def of(values: pa.Array) -> DenseSet | None:
        """Return the set of some values, or None if they are too scattered."""
        slots = dense_slots(values)
        if slots is None:
            return None
        low, high = pc.min_max(values).values()
        positions = pc.inverse_permutation(slots, max_index=high.as_py() - low.as_py(), output_type=pa.int32())
        return DenseSet(low, high, positions.is_valid())

    def contains(self, values: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
        """Return whether each int64 value is in the set. The values must not be null."""
        nearest_values = pc.max_element_wise(pc.min_element_wise(values, self.high), self.low)
        is_set = self.bits.take(pc.subtract(nearest_values, self.low))
        return pc.and_(is_set, pc.equal(values, nearest_values))


def sort_numbers(numbers: pa.Array) -> pa.Array:
    """Sort integers. Distinct, dense ones, such as the offsets of a table's rows, need no comparisons."""
    slots = dense_slots(numbers)
    if slots is not None:
        order = last_positions(slots)
        if len(order) == len(numbers):
            return numbers.take(order)
    return numbers.sort()


def last_positions(slots: pa.Array) -> pa.Array:
    """The last position of each distinct value, in order of value. The values must be small, and not negative."""
    highest_slot = pc.max(slots).as_py() or 0
    # Of equal indices, the last one wins.
    return pc.inverse_permutation(slots, max_index=highest_slot, output_type=pa.int32()).drop_null()
