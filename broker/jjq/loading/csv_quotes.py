"""Finds rows that two stray quotes have merged, as in `"Deluxe kettle` and, some rows later, `pan 12"`.

The result is a well-formed row of the right width if both quotes are in the same column.
"""

from __future__ import annotations

from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc


class MergedRows(NamedTuple):
    row: int
    lines: int


def find_merged_rows(columns: list[pa.Array], delimiter: str) -> MergedRows | None:
    """Return a row with a value whose lines all have the delimiters that rows would have."""
    separator, per_row = delimiter.encode(), len(columns) - 1
    for index, column in enumerate(columns if per_row else ()):
        rows = pc.indices_nonzero(pc.greater_equal(pc.count_substring(column, delimiter), per_row))
        rows = rows.filter(pc.match_substring_regex(column.take(rows), r"[\r\n]"))
        for row, value in zip(rows.to_pylist(), column.take(rows).to_pylist(), strict=True):
            first, *middle, last = (value + b".").splitlines()
            if (first.count(separator), last.count(separator)) == (per_row - index, index):
                counts = [line.count(separator) for line in middle if line]
                if all(count == per_row for count in counts):
                    return MergedRows(row, len(counts) + 2)
    return None
