"""Detects the delimiter, quoting style and header row from the start of a CSV file."""

import re
from collections.abc import Collection
from dataclasses import dataclass

from jjq.loading.csv_header import MAX_TITLE_ROWS, SampleRow, find_header
from jjq.loading.csv_syntax import MAX_FIELDS, Dialect
from jjq.loading.names import normalize
from jjq.loading.sources import InputSource

SAMPLE_BYTES = 1 << 16
TOO_WIDE = f"the row has more than {MAX_FIELDS:,} fields; check --delimiter and the file's line breaks"
_SAMPLE_ROWS = 100
_EXCEL_DELIMITER = re.compile(rb'"?sep=([^\w"\r\n\x80-\xff])"?[\r\n]', re.IGNORECASE)


@dataclass(frozen=True)
class CsvLayout:
    """One interpretation of the sample. `rows` starts with the header, if the file has one."""

    dialect: Dialect
    titles: list[SampleRow]
    rows: list[SampleRow]
    score: tuple[int, float]  # agreement with the topic's columns, and the share of rows as wide as the first
    titles_may_be_data: bool = False


def detect_layout(source: InputSource, sample: bytes, known_names: Collection[str]) -> CsvLayout:
    """Detect a CSV sample's dialect and header, and record the delimiter and header line on `source`.

    The best layout matches the most `known_names`, or else has the most rows of equal width. Raises InputError if the
    lines above the header could be data.
    """
    layout = _choose_layout(source, sample, known_names)
    if layout.titles_may_be_data:
        title_line = layout.titles[0].line
        header_line = layout.rows[0].line
        raise source.error(
            title_line,
            f"the lines above line {header_line} could be a title or data; use --header-line {header_line} to omit them, or "
            f"--header-line {title_line} if the table starts here",
        )
    if layout.rows:
        source.delimiter, source.header_line = layout.dialect.delimiter, layout.rows[0].line
    return layout


def _choose_layout(source: InputSource, sample: bytes, known_names: Collection[str]) -> CsvLayout:
    """Try each possible delimiter, and return the layout with the best score. Raises InputError if that is ambiguous."""
    excel_declaration = _EXCEL_DELIMITER.match(sample)
    default_delimiter = "\t" if source.input_file.suffix == ".tsv" else ","
    fixed_delimiter = source.options.delimiter or source.delimiter
    if not fixed_delimiter and excel_declaration:
        fixed_delimiter = excel_declaration[1].decode()
    if fixed_delimiter:
        delimiters = [fixed_delimiter]
    elif source.options.no_header and len(known_names) == 1:
        delimiters = [default_delimiter]
    else:
        alternatives = [
            delimiter for delimiter in "\t,;|" if delimiter != default_delimiter and delimiter.encode() in sample
        ]
        delimiters = [default_delimiter, *alternatives]
    default_line = 2 if excel_declaration else 1
    first_line = source.options.header_line or source.header_line or default_line
    layouts = [_try_delimiter(source, sample, delimiter, known_names, first_line) for delimiter in delimiters]
    best_layout = max(layouts, key=lambda layout: layout.score)
    tied_layouts = {layout.dialect.delimiter: layout for layout in layouts if layout.score == best_layout.score}
    column_agreement, equal_width_share = best_layout.score
    if len(tied_layouts) == 1 or column_agreement or not equal_width_share:
        return best_layout
    if "\t" in tied_layouts:  # tabs are rare in values
        return tied_layouts["\t"]
    choices = " or ".join(f"--delimiter {delimiter!r}" for delimiter in tied_layouts)
    raise source.error(best_layout.rows[0].line, f"the separator is ambiguous; use {choices}")


def _try_delimiter(
    source: InputSource, sample: bytes, delimiter: str, known_names: Collection[str], first_line: int
) -> CsvLayout:
    """Parse the sample with one delimiter, detect its quoting, padding and header, and score the result."""
    options = source.options
    dialect = Dialect(delimiter, options.quoting or "double")
    if options.quoting is None and b'\\"' in sample:
        # If the sample's end cuts a quoted value short, that is no evidence for backslash escapes.
        is_cut = len(sample) >= SAMPLE_BYTES and dialect.is_unclosed(sample, dialect.valid_end(sample))
        if not is_cut:
            dialect = max(dialect, Dialect(delimiter, "backslash"), key=lambda candidate: candidate.valid_end(sample))
    rows = _sample_rows(sample, dialect, first_line)
    if not options.no_header and _is_padded(rows, known_names):
        dialect = Dialect(delimiter, dialect.quoting, padded=True)
        rows = _sample_rows(sample, dialect, first_line)
    if not rows:
        return CsvLayout(dialect, [], [], (0, 0))
    header_index = 0
    titles_may_be_data = False
    if options.no_header:
        agreement = int(len(rows[0].cells) == len(known_names))
    else:
        names = {normalize(name) for name in (*known_names, *options.rename, *options.drop)} if known_names else set()
        match_counts = [len(names.intersection(map(normalize, row.cells))) for row in rows[:MAX_TITLE_ROWS]]
        if not (options.header_line or source.header_line):
            header_index, titles_may_be_data = find_header(rows, match_counts)
        agreement = match_counts[header_index] if header_index < len(match_counts) else 0
    table_rows = rows[header_index:]
    width = len(table_rows[0].cells)
    equal_width_share = sum(len(row.cells) == width for row in table_rows) / len(table_rows) if width > 1 else 0
    return CsvLayout(dialect, rows[:header_index], table_rows, (agreement, equal_width_share), titles_may_be_data)


def _is_padded(rows: list[SampleRow], known_names: Collection[str]) -> bool:
    """Return whether a space follows the delimiter in the header and in every row."""
    tails = [row.cells[1:] for row in rows if row.filled_count > 1]
    if not tails or any(cell in known_names or not cell.startswith(" ") for cell in tails[0]):
        return False
    return all(cells[0][:1] in ("", " ") for cells in tails)


def _sample_rows(sample: bytes, dialect: Dialect, first_line: int) -> list[SampleRow]:
    """Return the sample's first non-blank rows from `first_line` on. A malformed row has no cells."""
    rows = []
    end = 0
    for line, text in dialect.rows(sample):
        fields = dialect.split(text) if dialect.row.fullmatch(text) else []
        row = SampleRow(line, end, end + len(text), [(field or b"").decode(errors="replace") for field in fields])
        end = row.end
        if line >= first_line and (row.filled_count or not fields):
            rows.append(row)
            if len(rows) == _SAMPLE_ROWS:
                break
    return rows
