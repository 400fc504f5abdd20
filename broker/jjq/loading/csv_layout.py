"""Detects the delimiter, quoting style and header row from the start of a CSV file."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass

from jjq.loading.csv_header import MAX_TITLE_ROWS, Row, find_header
from jjq.loading.csv_syntax import MAX_FIELDS, Dialect
from jjq.loading.names import normalize
from jjq.loading.sources import Source

SAMPLE_BYTES = 1 << 16
TOO_WIDE = f"the row has more than {MAX_FIELDS:,} fields; check --delimiter and the file's line breaks"
_SAMPLE_ROWS = 100
_EXCEL_DELIMITER = re.compile(rb'"?sep=([^\w"\r\n\x80-\xff])"?[\r\n]', re.IGNORECASE)


@dataclass(frozen=True)
class Layout:
    """One interpretation of the sample. `rows` starts with the header, if the file has one."""

    dialect: Dialect
    titles: list[Row]
    rows: list[Row]
    score: tuple[int, float]  # agreement with the topic's columns, and the share of rows as wide as the first
    titles_may_be_data: bool = False


def detect_layout(source: Source, sample: bytes, known: Collection[str]) -> Layout:
    """Choose the interpretation that best fits the `known` columns, or else yields rows of equal width."""
    layout = _best_layout(source, sample, known)
    if layout.titles_may_be_data:
        first = layout.titles[0].line
        header = layout.rows[0].line
        raise source.error(
            first,
            f"the lines above line {header} could be a title or data; use --header-line {header} to omit them, or "
            f"--header-line {first} if the table starts here",
        )
    if layout.rows:
        source.delimiter, source.header_line = layout.dialect.delimiter, layout.rows[0].line
    return layout


def _best_layout(source: Source, sample: bytes, known: Collection[str]) -> Layout:
    """Try each possible delimiter, and return the layout with the best score. Raises InputError if that is ambiguous."""
    declared = _EXCEL_DELIMITER.match(sample)
    default = "\t" if source.origin.suffix == ".tsv" else ","
    given = source.options.delimiter or source.delimiter
    if not given and declared:
        given = declared[1].decode()
    if given:
        delimiters = [given]
    elif source.options.no_header and len(known) == 1:
        delimiters = [default]
    else:
        others = [delimiter for delimiter in "\t,;|" if delimiter != default and delimiter.encode() in sample]
        delimiters = [default, *others]
    default_line = 2 if declared else 1
    first_line = source.options.header_line or source.header_line or default_line
    layouts = [_layout(source, sample, delimiter, known, first_line) for delimiter in delimiters]
    best = max(layouts, key=lambda layout: layout.score)
    tied = {layout.dialect.delimiter: layout for layout in layouts if layout.score == best.score}
    column_agreement, equal_width_share = best.score
    if len(tied) == 1 or column_agreement or not equal_width_share:
        return best
    if "\t" in tied:  # tabs are rare in values
        return tied["\t"]
    choices = " or ".join(f"--delimiter {delimiter!r}" for delimiter in tied)
    raise source.error(best.rows[0].line, f"the separator is ambiguous; use {choices}")


def _layout(source: Source, sample: bytes, delimiter: str, known: Collection[str], first_line: int) -> Layout:
    options = source.options
    dialect = Dialect(delimiter, options.quoting or "double")
    if options.quoting is None and b'\\"' in sample:
        is_cut = len(sample) >= SAMPLE_BYTES and dialect.is_unclosed(sample, dialect.valid_end(sample))
        if not is_cut:
            dialect = max(dialect, Dialect(delimiter, "backslash"), key=lambda each: each.valid_end(sample))
    rows = _sample_rows(sample, dialect, first_line)
    if not options.no_header and _is_padded(rows, known):
        dialect = Dialect(delimiter, dialect.quoting, padded=True)
        rows = _sample_rows(sample, dialect, first_line)
    if not rows:
        return Layout(dialect, [], [], (0, 0))
    index = 0
    doubt = False
    if options.no_header:
        agreement = int(len(rows[0].cells) == len(known))
    else:
        names = {normalize(name) for name in (*known, *options.rename, *options.drop)} if known else set()
        matches = [len(names.intersection(map(normalize, row.cells))) for row in rows[:MAX_TITLE_ROWS]]
        if not (options.header_line or source.header_line):
            index, doubt = find_header(rows, matches)
        agreement = matches[index]
    table = rows[index:]
    width = len(table[0].cells)
    share = sum(len(row.cells) == width for row in table) / len(table) if width > 1 else 0
    return Layout(dialect, rows[:index], table, (agreement, share), doubt)


def _is_padded(rows: list[Row], known: Collection[str]) -> bool:
    """Return whether a space follows the delimiter in the header and in every row."""
    tails = [row.cells[1:] for row in rows if row.filled > 1]
    if not tails or any(cell in known or not cell.startswith(" ") for cell in tails[0]):
        return False
    return all(cells[0][:1] in ("", " ") for cells in tails)


def _sample_rows(sample: bytes, dialect: Dialect, first_line: int) -> list[Row]:
    rows = []
    end = 0
    for line, text in dialect.rows(sample):
        fields = dialect.split(text) if dialect.row.fullmatch(text) else []
        row = Row(line, end, end + len(text), [(each or b"").decode(errors="replace") for each in fields])
        end = row.end
        if line >= first_line and (row.filled or not fields):
            rows.append(row)
            if len(rows) == _SAMPLE_ROWS:
                break
    return rows
