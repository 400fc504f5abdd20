"""Tells titles, the header and units from data in the first rows of a CSV file.

A line is skipped only if it cannot be a row of a table. Where it could, the caller stops and names a flag.
"""

import itertools
import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from jjq.loading.values import NULL_WORDS

MAX_TITLE_ROWS = 40
NUMBER_OR_DATE = re.compile(r"\s*[-+−(]?\.?\d[-+\d.,:/ TZ'’\u00a0\u202f]*+(?:[eE][-+]?\d+)?\)?\s*")
_YEAR = re.compile(r"(19|20)\d\d")
_DATE = re.compile(r"\d+[-/]\d.*|\d+\.\d+\.\d{4}")
# Values that are no plain numbers, and are rarely the names of columns.
_SHAPES = re.compile(
    r"(?P<boolean>true|false)|(?P<amount>[-+(]*[$€£¥₹] ?[-+]?\d[\d.,]*\)?|[-+]?\d[\d.,]*\s?[%$€£¥₹])"
    r"|(?P<email>[^@\s]+@[\w-]+\.[\w.-]+)|(?P<url>https?://\S+)|(?P<uuid>[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12})",
    re.IGNORECASE,
)


class SampleRow(NamedTuple):
    line: int
    start: int
    end: int
    cells: list[str]  # empty if the quoting is malformed

    @property
    def values(self) -> list[str]:
        return [cell.strip() for cell in self.cells if cell.strip()]

    @property
    def filled_count(self) -> int:
        return len(self.values)

    @property
    def number_count(self) -> int:
        return sum(1 for cell in self.cells if NUMBER_OR_DATE.fullmatch(cell))


def find_header(rows: list[SampleRow], match_counts: list[int]) -> tuple[int, bool]:
    """Return the index of the header, and whether the rows above it could be data.

    `match_counts` counts the cells of each row that name a known column. Without evidence of a title, the index is 0.
    """
    width = Counter(len(row.cells) for row in reversed(rows)).most_common(1)[0][0]
    first_row_is_header = match_counts[0] == rows[0].filled_count and (
        len(rows[0].cells) >= width or match_counts[0] == max(match_counts)
    )
    if first_row_is_header:
        return 0, False
    best_index = match_counts.index(max(match_counts))
    header = rows[best_index]
    rows_above = rows[:best_index]
    is_named = 2 * match_counts[best_index] > header.filled_count and all(_is_title(row, header) for row in rows_above)
    if is_named or (match_counts[best_index] == width > 1 and not any(match_counts[:best_index])):
        return best_index, any(_fits_under(row, header, rows[best_index + 1 :]) for row in rows_above)
    index = _count_titles(rows, width)
    if index >= MAX_TITLE_ROWS:
        return index, True
    return index, index > 0 and _may_be_table(rows[:index], rows[index], rows[index + 1 :])


def _count_titles(rows: list[SampleRow], width: int) -> int:
    """Return the number of title rows above the header of a table with `width` columns."""
    fullest_row = max((row for row in rows if len(row.cells) == width), key=lambda row: row.filled_count)
    titles = list(itertools.takewhile(lambda row: _is_title(row, fullest_row), rows))
    if not titles or len(titles) == len(rows):
        return 0
    is_too_long = len(titles) >= MAX_TITLE_ROWS
    if is_too_long and len(titles[0].cells) != width:
        return 0
    header, *data_rows = rows[len(titles) :]
    if is_too_long and (not data_rows or NUMBER_OR_DATE.fullmatch(titles[MAX_TITLE_ROWS - 1].cells[0])):
        return _count_titles(titles, width)  # they are the table, and something fuller follows it
    if not data_rows or len(header.cells) != width or NUMBER_OR_DATE.fullmatch(header.cells[0]):
        return 0
    is_set_apart = _is_set_apart(titles, header)
    if (is_too_long or not is_set_apart) and len(titles[0].cells) == width:
        sparse_rows = [row for row in data_rows if _is_title(row, header)]
        if 2 * len(sparse_rows) > len(data_rows) and not _are_titles_above(titles, sparse_rows):
            # Most rows are as sparse as the first, so the fuller row merely has a note beside it.
            title_count = _count_titles([*titles, *sparse_rows], width)
            return title_count if title_count < len(titles) else 0
    empty_cells = len(titles[-1].cells) - titles[-1].filled_count
    looks_like_names = not header.number_count and (empty_cells > 1 or all(row.number_count for row in data_rows[:3]))
    header_is_much_fuller = titles[0].filled_count < header.filled_count - 1
    if looks_like_names or (is_set_apart and header_is_much_fuller):
        return len(titles)
    return 0


def _are_titles_above(titles: list[SampleRow], data_rows: list[SampleRow]) -> bool:
    """Return whether the presumed titles are much emptier than even a typical row of data."""
    typical_row = sorted(data_rows, key=lambda row: row.filled_count)[len(data_rows) // 2]
    return all(_is_title(row, typical_row) for row in titles)


def _is_title(row: SampleRow, header: SampleRow) -> bool:
    if not row.cells:
        return False
    if len(row.cells) != len(header.cells):
        return row.filled_count < header.filled_count or row.cells[0].startswith("#")
    is_pandas_header = all(row.cells[-row.filled_count :])  # only the leading index columns lack names
    return 2 * row.filled_count <= header.filled_count and not is_pandas_header


def _is_set_apart(titles: list[SampleRow], header: SampleRow) -> bool:
    return header.line > titles[-1].line + 1 or titles[-1].cells[0].startswith("#")


def _is_remark(row: SampleRow) -> bool:
    """Return whether a row is a comment, or a label and its value such as `Exported:,2024-03-25`."""
    first_value = row.values[0] if row.values else ""
    return first_value.startswith("#") or (row.filled_count <= 2 and (first_value.endswith(":") or ": " in first_value))


def _fits_under(row: SampleRow, header: SampleRow, data_rows: list[SampleRow]) -> bool:
    """Return whether a row above the header could be one of the rows below it."""
    if len(row.cells) != len(header.cells) or _is_remark(row):
        return False
    return row.filled_count == row.number_count or not (_is_title(row, header) or _differs_from(row, data_rows))


def _may_be_table(titles: list[SampleRow], header: SampleRow, data_rows: list[SampleRow]) -> bool:
    """Return whether the presumed titles could instead be data: a separate table, or the start of the main one."""
    plain_rows = [row for row in titles if not _is_remark(row)]
    if not plain_rows:
        return False
    rows_with_several_values = sum(row.filled_count > 1 for row in plain_rows)
    if rows_with_several_values > 1:
        return True
    first_row, *later_rows = plain_rows
    is_name = first_row.filled_count == 1 and " " not in first_row.values[0]
    if later_rows and is_name and (later_rows[1:] or " " not in later_rows[0].values[0]):
        return True  # one column, with its name and values
    numeric_row_count = sum(row.number_count == row.filled_count for row in plain_rows)
    if numeric_row_count > 1:
        return True
    is_plain_title = not later_rows and first_row.filled_count == 1
    return not (is_plain_title or _is_set_apart(titles, header) or _differs_from(header, data_rows))


def _cell_kind(cell: str) -> str | None:
    cell = cell.strip()
    if cell in NULL_WORDS:
        return None
    if not NUMBER_OR_DATE.fullmatch(cell):
        return "text"
    return "year" if _YEAR.fullmatch(cell) else "date" if _DATE.fullmatch(cell) else "number"


def _differs_from(row: SampleRow, data_rows: list[SampleRow]) -> bool:
    """Return whether a row looks unlike the data rows below it, as a header would.

    That is so if it has text above a column that is mostly not text, or several years or dates above columns that
    mostly have other values.
    """
    unusual_kinds: list[str | None] = []
    for cell, *cells_below in zip(
        row.cells, *(data_row.cells for data_row in data_rows if len(data_row.cells) == len(row.cells)), strict=True
    ):
        kinds = Counter(filter(None, map(_cell_kind, cells_below)))
        if kinds and 2 * kinds[_cell_kind(cell) or ""] < kinds.total():
            unusual_kinds.append(_cell_kind(cell))
    return "text" in unusual_kinds or unusual_kinds.count("year") + unusual_kinds.count("date") > 1


def could_be_data(header: SampleRow, data_rows: list[SampleRow]) -> bool:
    """Return whether a header that contains numbers is no different from the rows below it."""
    is_pandas_default = header.cells == ["", *map(str, range(len(header.cells) - 1))]
    if not data_rows:
        return header.number_count == header.filled_count
    return not (is_pandas_default or _differs_from(header, data_rows))


def _cell_shape(cell: str) -> str | None:
    match = _SHAPES.fullmatch(cell.strip())
    return match.lastgroup if match else _cell_kind(cell)


def has_values_like(header: SampleRow, data_rows: list[SampleRow]) -> bool:
    """Return whether a presumed header without numbers looks like a row of data.

    Only columns that are mostly not plain text count. In each, the header's cell must be a word for null, or have the
    same shape as a value below it, such as a boolean, amount, email address, URL or UUID.
    """
    has_similar_value = False
    for cell, *cells_below in zip(
        header.cells, *(row.cells for row in data_rows if len(row.cells) == len(header.cells)), strict=True
    ):
        shapes = Counter(filter(None, map(_cell_shape, cells_below)))
        if cell.strip() and 2 * shapes["text"] < shapes.total():
            if (shape := _cell_shape(cell)) and (shape == "text" or shape not in shapes):
                return False
            has_similar_value = True
    return has_similar_value


def header_below_comment(header: SampleRow, data_rows: list[SampleRow]) -> SampleRow | None:
    """Return the row that looks like the real header, if the presumed one starts like a comment."""
    if not is_comment(header):
        return None
    rows = list(itertools.dropwhile(is_comment, data_rows))
    return rows[0] if rows and not rows[0].number_count and rows[0].cells and _differs_from(rows[0], rows[1:]) else None


def header_below_title(header: SampleRow, data_rows: list[SampleRow]) -> SampleRow | None:
    """Return the row that looks like the real header, if the presumed one could be a title.

    A spreadsheet pads a title with empty cells, so it has one name, and perhaps a date beside it.
    """
    if header.filled_count - header.number_count != 1 or not header.cells[0].strip():
        return None
    rows = list(itertools.dropwhile(_is_remark, data_rows))
    if len(rows) < 2:
        return None
    candidate, *rows_below = rows
    is_fuller = len(candidate.cells) == len(header.cells) and candidate.filled_count > header.filled_count
    if not (is_fuller and _covers(candidate, rows_below)):
        return None
    is_fullest = all(row.filled_count < candidate.filled_count for row in rows_below)
    return candidate if is_fullest or not candidate.number_count or _differs_from(candidate, rows_below) else None


def _covers(header: SampleRow, data_rows: list[SampleRow]) -> bool:
    """Return whether a row has a name for every column in which the rows below it have a value."""
    named_indexes = {index for index, cell in enumerate(header.cells) if cell.strip()}
    return all(index in named_indexes for row in data_rows for index, cell in enumerate(row.cells) if cell.strip())


def is_comment(row: SampleRow) -> bool:
    """Return whether a row starts with `#`. A lone `#` does not count, since it names a column of row numbers."""
    return bool(row.cells) and row.cells[0].startswith("#") and row.cells[0].strip() != "#"


def repeated_names(header: SampleRow, data_rows: list[SampleRow]) -> list[str]:
    """Return the cells of a header that are also values of their columns. Copies of the whole header do not count."""
    rows = [row.cells for row in data_rows if len(row.cells) == len(header.cells) and row.cells != header.cells]
    return [
        cell for cell, *cells_below in zip(header.cells, *rows, strict=True) if cell.strip() and cell in cells_below
    ]


def find_unit(rows: list[SampleRow], nulls: Sequence[str]) -> str | None:
    """Return a cell of the first row if that row looks like units or a second header.

    One word above a column of numbers is an ordinary value, unless it is bracketed or the rest of its row is empty.
    """
    if len(rows) < 3 or len(rows[0].cells) < 2 or rows[0].number_count:
        return None
    labels = [
        cell.strip()
        for cell, *cells_below in zip(*(row.cells for row in rows), strict=True)
        if cell.strip() not in {*NULL_WORDS, *nulls}
        and not re.search(r"\d", cell)
        and all(map(NUMBER_OR_DATE.fullmatch, cells_below))
    ]
    looks_like_units = labels and (labels[1:] or rows[0].filled_count == 1 or labels[0][0] in "([")
    return labels[0] if looks_like_units else None
