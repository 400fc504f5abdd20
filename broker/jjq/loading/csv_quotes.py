"""Finds rows that two stray quotes have merged, as in `"Deluxe kettle` and, some rows later, `pan 12"`.

The result is a well-formed row of the right width if both quotes are in the same column.
"""

from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc


class MergedRows(NamedTuple):
    row: int
    lines: int


def find_merged_rows(columns: list[pa.Array], delimiter: str) -> MergedRows | None:
    """Find a row that is probably several rows joined by stray quotes, or return None.

    In such a row, one value spans several lines. Its first line has just enough delimiters to finish a row, its middle
    lines are full rows, and its last line has just enough delimiters to reach the value's own column.
    """
    separator = delimiter.encode()
    row_delimiters = len(columns) - 1
    for index, column in enumerate(columns if row_delimiters else ()):
        rows = pc.indices_nonzero(pc.greater_equal(pc.count_substring(column, delimiter), row_delimiters))
        if not len(rows):
            continue
        lines = pc.split_pattern_regex(column.take(rows), r"[\r\n]", max_splits=1)
        ends_a_row = pc.equal(pc.count_substring(pc.list_element(lines, 0), delimiter), row_delimiters - index)
        rows = rows.filter(pc.and_(ends_a_row, pc.greater(pc.list_value_length(lines), 1)))
        for row, value in zip(rows.to_pylist(), column.take(rows).to_pylist(), strict=True):
            # The added character keeps `splitlines` from dropping an empty last line.
            _, *middle_lines, last_line = (value + b".").splitlines()
            if last_line.count(separator) == index:
                counts = [line.count(separator) for line in middle_lines if line]
                if all(count == row_delimiters for count in counts):
                    return MergedRows(row, len(counts) + 2)
    return None
