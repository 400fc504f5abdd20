"""Recognises a final row of totals."""

import contextlib
import math
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.loading.csv_header import NUMBER_OR_DATE
from jjq.loading.numbers import readings_by_separator

_LABEL = re.compile(r"(grand |sub)?totals?:?|sum(me)?:?|gesamt:?", re.IGNORECASE)
_ROUNDING = 1e-3  # a spreadsheet adds the values before it rounds them for display


def has_total_label(row: Sequence[bytes | None]) -> bool:
    """Return whether a row consists of a word such as Total, followed by numbers."""
    cells = [(cell or b"").decode(errors="replace").strip() for cell in row]
    label, *other_cells = list(filter(None, cells)) or [""]
    return bool(other_cells and _LABEL.fullmatch(label) and all(map(NUMBER_OR_DATE.fullmatch, other_cells)))


def ends_with_sum(blocks: Iterable[Mapping[str, pa.Array]]) -> bool:
    """Return whether the last value of some column is the sum of the others, with either decimal separator."""
    sums: dict[tuple[str, str], float] = defaultdict(float)
    last_row: dict[str, bytes | None] = {}
    for block in blocks:
        last_row = {name: cells[-1].as_py() for name, cells in block.items()}
        for name, cells in block.items():
            # Count the distinct cells that could be numbers, so that each is parsed only once.
            counts = pc.value_counts(
                cells.filter(pc.match_substring_regex(cells, r"^[^a-zA-Z]*\d([eE].*)?[^a-zA-Z]*$"))
            )
            for cell, count in zip(*(array.to_pylist() for array in counts.flatten()), strict=True):
                for separator, value in _values_by_separator(cell).items():
                    sums[name, separator] += value * count
    return any(
        value and math.isclose(sums[name, separator] - value, value, rel_tol=_ROUNDING)
        for name, cell in last_row.items()
        for separator, value in _values_by_separator(cell).items()
    )


def _values_by_separator(cell: bytes | None) -> dict[str, float]:
    with contextlib.suppress(ValueError):
        return {
            separator: float(text)
            for separator, text in readings_by_separator((cell or b"").decode().strip(), ".,").items()
        }
    return {}
