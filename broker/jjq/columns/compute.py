"""Lazy proxy for `pyarrow.compute`, which is slow to import and often unused.

It also has substitutes for the functions that pyarrow 19 lacks.
"""

from __future__ import annotations

from typing import Any

import pyarrow as pa

from jjq.base.imports import late_import


def __getattr__(name: str) -> Any:
    with late_import():
        import pyarrow.compute

    function = getattr(pyarrow.compute, name)
    globals()[name] = function  # later lookups bypass __getattr__
    return function


def arange(start: int, end: int) -> pa.Array:
    """The int64 values `[start, end)`."""
    if hasattr(pa, "arange"):
        return pa.arange(start, end)
    import pyarrow.compute

    ones = pa.repeat(pa.scalar(1, pa.int64()), end - start)
    return pyarrow.compute.cumulative_sum(ones, start=pa.scalar(start - 1, pa.int64()))


def lower_bounds(sorted_values: pa.Array, values: pa.Array) -> pa.Array:
    """Return, for each value, the position of the first element of `sorted_values` that is not less than it.

    Such an element must exist. The positions are uint64.
    """
    import pyarrow.compute

    if hasattr(pyarrow.compute, "search_sorted"):
        return pyarrow.compute.search_sorted(sorted_values, values)
    # Older releases of pyarrow lack that function, so run a binary search for all values at once.
    positions = pa.repeat(pa.scalar(0, pa.uint64()), len(values))
    width = len(sorted_values)
    while width > 1:
        half = width // 2
        is_in_upper_half = pyarrow.compute.less(sorted_values[half - 1 :].take(positions), values)
        upper_positions = pyarrow.compute.add(positions, pa.scalar(half, pa.uint64()))
        positions = pyarrow.compute.if_else(is_in_upper_half, upper_positions, positions)
        width -= half
    return positions


def last_positions(slots: pa.Array) -> pa.Array:
    """The last position of each distinct value, in order of value. The values are in `[0, len(slots))`."""
    import pyarrow.compute

    if hasattr(pyarrow.compute, "inverse_permutation"):
        return pyarrow.compute.inverse_permutation(slots).drop_null()  # of equal indices, the last one wins
    groups = pa.table({"slot": slots, "at": arange(0, len(slots))}).group_by("slot", use_threads=False)
    return groups.aggregate([("at", "max")]).sort_by("slot")["at_max"].combine_chunks()
