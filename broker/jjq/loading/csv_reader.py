"""Splits a CSV file into blocks of text columns."""

import contextlib
import functools
import itertools
import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass

import pyarrow as pa
from pyarrow import csv

from jjq.base.checks import counted, short_repr
from jjq.columns import compute as pc
from jjq.loading import csv_header, csv_quotes, csv_totals
from jjq.loading.csv_layout import SAMPLE_BYTES, TOO_WIDE, detect_layout
from jjq.loading.csv_syntax import LINE, MAX_FIELDS, Dialect, Fields
from jjq.loading.names import target_names
from jjq.loading.sources import InputSource
from jjq.loading.text import count_lines, read_ahead, utf8_chunks

_MAX_CELLS = 1 << 22  # of a block whose short rows are padded
_TOTAL_ADVICE = "the last row looks like a total; use --skip-footer 1 to omit it or --skip-footer 0 to keep it"


@dataclass(frozen=True)
class CsvBlock:
    """Binary columns by their name in the topic. Unquoted empty fields and those of --null are null."""

    columns: dict[str, pa.Array]
    rows: int
    line_of: Callable[[int], int]

    def is_total(self, index: int) -> bool:
        return csv_totals.has_total_label([column[index].as_py() for column in self.columns.values()])


class CsvReader:
    """One pass over a CSV file.

    While `inferring`, no topic says what the columns are, so a header that could be data or a row of units is an error.
    """

    def __init__(
        self, source: InputSource, known_names: Collection[str], *, binary: bool = False, inferring: bool = False
    ) -> None:
        self._source = source
        self._options = source.options
        self._inferring = inferring
        self._reopen = functools.partial(CsvReader, source, known_names, binary=binary, inferring=inferring)
        self._final_blank_lines = 0
        self._quoting_is_fixed = source.options.quoting is not None
        self._checks_quotes = source.options.quoting is None
        self._nulls = frozenset(word.encode() for word in (*source.options.null, ""))
        min_lines = (self._options.header_line or 1) + 2
        head, self._chunks = read_ahead(
            self._align_to_lines(utf8_chunks(source, binary=binary)),
            lambda data: len(data) >= SAMPLE_BYTES and count_lines(data) >= min_lines,
        )
        layout = detect_layout(source, head, known_names)
        self.dialect = layout.dialect
        self._sample_rows = layout.rows
        self.names: dict[int, str] = {}
        self._unnamed_indexes: set[int] = set()
        self._width = self._min_width = self._empty_row_count = self._data_start = 0
        self.header_line = layout.rows[0].line if layout.rows else 1
        if layout.rows and not layout.rows[0].cells and self.dialect.is_too_wide(head, layout.rows[0].start):
            raise source.error(self.header_line, TOO_WIDE)
        if layout.rows or (self._options.no_header and known_names):
            self._read_header(known_names)
        self._first_line = 1 + count_lines(head[: self._data_start])
        if layout.titles:
            title = short_repr(" ".join(layout.titles[0].cells).strip())
            other_lines = f" and {counted(len(layout.titles) - 1, 'more line')}" if layout.titles[1:] else ""
            source.warn_once(
                f"skipped the title {title}{other_lines} above line {self.header_line}; --header-line overrides this"
            )
        # In a file with one column, a blank line is a row with a null. The exception is a file whose lines end in CR CR
        # LF, which Windows writes in text mode, and which only seems to have blank lines.
        self._blanks_are_rows = self._width == 1 and not self._options.skip_empty_rows
        if (first_line := LINE.match(head)) and head.startswith(b"\r\r\n", first_line.end() - 1):
            self._blanks_are_rows = False

    def _read_header(self, known_names: Collection[str]) -> None:
        """Set the column names and the row width, from the header row or, with --no-header, by position."""
        options = self._options
        source = self._source
        if options.no_header and known_names and not self._inferring:
            names = [name for name in known_names if name not in source.input_file.partitions]
            # Inference named the columns column_1, column_2 and so on. The dropped columns are in the file but not in
            # the topic, so put their names back.
            for number in sorted(int(name[7:]) for name in options.drop if re.fullmatch(r"column_\d+", name)):
                if f"column_{number}" not in names:
                    names.insert(number - 1, f"column_{number}")
        elif not self._sample_rows[0].cells:
            raise source.error(self.header_line, _quote_problem("is not closed at the end of its field"))
        elif options.no_header:
            names = [f"column_{index + 1}" for index in range(len(self._sample_rows[0].cells))]
        else:
            header, *self._sample_rows = self._sample_rows
            self._data_start = header.end
            self._unnamed_indexes = {index for index, cell in enumerate(header.cells) if not cell.strip()}
            names = self._name_columns([cell if cell in known_names else cell.strip() for cell in header.cells])
            if self._inferring and not options.header_line and not set(names) <= set(known_names):
                self._check_header(header)
        self._width = len(names)
        last_named_index = max(set(range(len(names))) - self._unnamed_indexes, default=0)
        self._min_width = last_named_index + 1
        self.names = target_names(source, names, known_names)

    def _check_header(self, header: csv_header.SampleRow) -> None:
        """Raise InputError if the presumed header looks like a comment, a title or data, and warn in less clear cases."""
        source = self._source
        line = header.line
        rows = self._sample_rows
        likely_header = csv_header.header_below_comment(header, rows) or csv_header.header_below_title(header, rows)
        if likely_header:
            kind = "comment" if csv_header.is_comment(header) else "title"
            raise source.error(
                line,
                f"the line could be a {kind} or the header; use --header-line {likely_header.line} to omit it, or "
                f"--header-line {line} if it names the columns",
            )
        is_data = csv_header.could_be_data if header.number_count else csv_header.has_values_like
        repeated_names = csv_header.repeated_names(header, rows)
        if is_data(header, rows) or len(repeated_names) == header.filled_count:
            raise source.error(
                line, f"the first row looks like data; use --no-header, or --header-line {line} if it names the columns"
            )
        if csv_header.is_comment(header) and " " in header.cells[0].strip():
            source.warn_once(f"line {line} is used as the header; if it is a comment, give the header's --header-line")
        elif header.number_count:
            source.warn_once(f"the header on line {line} contains numbers; if it is data, use --no-header")
        elif repeated_names:
            source.warn_once(
                f"{short_repr(repeated_names[0])} in the header is also a value of its column; if line {line} is data, "
                "use --no-header"
            )
        elif copy := next((row for row in rows if row.cells == header.cells), None):
            source.warn_once(
                f"line {copy.line} repeats the header and is loaded as data; if both are data, use --no-header"
            )

    def _name_columns(self, cells: list[str]) -> list[str]:
        """Name empty and repeated header cells by position, so that --rename and --drop can refer to them."""
        names: dict[str, str] = {}
        for number, cell in enumerate(cells, 1):
            name = cell or f"column_{number}"
            while name.lower() in names:
                name = f"{name}_{number}"
            names[name.lower()] = name
        return list(names.values())

    @property
    def named_columns(self) -> list[str]:
        """The columns that the header names. The others appear only in blocks where they have values."""
        return [name for index, name in self.names.items() if index not in self._unnamed_indexes]

    def blocks(self) -> Iterator[CsvBlock]:
        """Yield the rows in blocks.

        Raises InputError for a row that looks like units or totals, unless --skip-rows or --skip-footer is given.
        """
        options = self._options
        if self._inferring and options.skip_rows is None:
            rows = [row for row in self._sample_rows if len(row.cells) == self._width]
            if unit := csv_header.find_unit(rows, options.null):
                rows_to_skip = rows[0].line - self._first_line + 1  # blank lines count as rows
                raise self._source.error(
                    rows[0].line,
                    f"{short_repr(unit)} looks like a unit or a second header; use --skip-rows {rows_to_skip} to omit the row "
                    "or --skip-rows 0 to keep it",
                )
        # Hold back a block that ends with a possible total, because only the file's last row can be a total.
        pending_block = None
        for block in self.all_blocks():
            if pending_block:
                yield pending_block
            pending_block = None
            if options.skip_footer is None and options.malformed == "fail" and block.is_total(block.rows - 1):
                pending_block = block
            else:
                yield block
        if pending_block:
            self._check_total(pending_block)
            yield pending_block
        self._empty_row_count += self._final_blank_lines if self._blanks_are_rows else 0
        if self._empty_row_count:
            self._source.warn_once(
                f"skipped {counted(self._empty_row_count, 'empty row')}; --keep-empty-rows loads them"
            )

    def _check_total(self, last_block: CsvBlock) -> None:
        blocks = [last_block] if self._source.size is None else self._reopen().all_blocks()
        line = last_block.line_of(last_block.rows - 1)
        if csv_totals.ends_with_sum(block.columns for block in blocks):
            raise self._source.error(line, _TOTAL_ADVICE)
        self._source.warn_once(f"line {line} is loaded as data; if it is a total, --skip-footer 1 omits it")

    def all_blocks(self) -> Iterator[CsvBlock]:
        """Yield the rows in blocks, without checking for rows of units or totals."""
        for line, data, dialect in self._read_row_runs() if self._width else ():
            if dialect.quoting == "backslash" and self._options.quoting is None:
                self._source.warn_once("backslashes are read as escapes inside quotes; --quoting overrides this")
            fast_columns = self._parse_fast(data, dialect)
            first_row = 0
            for columns in [fast_columns] if fast_columns else self._parse_rows(data, dialect, line):
                columns_by_name = {
                    name: columns[index]
                    for index, name in self.names.items()
                    if index not in self._unnamed_indexes or pc.max(pc.binary_length(columns[index])).as_py()
                }
                if row_count := len(columns[0]):
                    line_of = functools.partial(self._line_of, data, dialect, line, first_row)
                    block = CsvBlock(columns_by_name, row_count, line_of)
                    may_have_merged_rows = self._checks_quotes and b'"' in data and count_lines(data) > row_count
                    if may_have_merged_rows:
                        self._check_quotes(columns, block)
                    yield block
                first_row += row_count

    def _check_quotes(self, columns: list[pa.Array], block: CsvBlock) -> None:
        """Report a quoted value whose lines would be rows of the table if its quotes were ordinary characters."""
        if (merged_rows := csv_quotes.find_merged_rows(columns, self.dialect.delimiter)) is None:
            return
        line = block.line_of(merged_rows.row)
        advice = "use --quoting none if they are rows, or --quoting double if not"
        problem = f"quotes join {merged_rows.lines} lines that look like rows into one"
        if self._inferring and merged_rows.lines > 2 and self._options.malformed == "fail":
            raise self._source.error(line, f"{problem}; {advice}")
        self._source.warn_once(f"line {line}: {problem}; {advice}")
        self._checks_quotes = False

    def _align_to_lines(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the content in chunks that end at line breaks, without final blank lines or --skip-footer lines."""
        buffer = b""
        line = 1
        for chunk in itertools.chain(chunks, [None]):
            if chunk is None:
                buffer += b"" if buffer[-1:] in b"\r\n" else b"\n"
                end = len(buffer)
            else:
                buffer += chunk
                end = max(buffer.rfind(b"\n"), buffer.rfind(b"\r", 0, -1)) + 1  # a final CR may be half of a CRLF
            # Any chunk may be the last, so hold back its possible footer and blank lines until more content arrives.
            for _ in range(min(self._options.skip_footer or 0, end)):
                trimmed_text = buffer[:end].rstrip(b"\r\n\t ,;|")
                end = max(trimmed_text.rfind(b"\n"), trimmed_text.rfind(b"\r")) + 1
            if end and not self._options.keep_empty_rows:
                content_end = len(buffer[:end].rstrip(b"\r\n "))
                end = last_line.end() if content_end and (last_line := LINE.match(buffer, content_end)) else 0
            if end:
                data = buffer[:end]
                buffer = buffer[end:]
                line += count_lines(data)
                yield data
            if len(buffer) > self._options.max_record_bytes + SAMPLE_BYTES:
                raise self._source.error(line, f"the line is longer than {self._options.max_record_bytes:,} bytes")
        self._final_blank_lines = 0 if self._options.skip_footer else count_lines(buffer)

    def _read_row_runs(self) -> Iterator[tuple[int, bytes, Dialect]]:
        """Yield runs of well-formed data rows, each with its first line number and dialect.

        A malformed line between runs raises an error, is dropped, or is read without quoting, as --malformed says.
        """
        options = self._options
        data = b""
        line = self._first_line
        skip_bytes = self._data_start
        skip_rows = options.skip_rows or 0
        # Looking ahead keeps an unterminated last line in the same batch as the lines before it.
        for chunk, next_chunk in itertools.pairwise(itertools.chain(self._chunks, [b""])):
            data = data + chunk[skip_bytes:]
            skip_bytes = max(0, skip_bytes - len(chunk))
            if next_chunk and len(data) + len(next_chunk) <= options.batch_bytes:
                continue
            while skip_rows and (row := self.dialect.row.match(data)):
                data = data[row.end() :]
                line = line + count_lines(row[0])
                skip_rows = skip_rows - 1
            while data:
                end = self.dialect.valid_end(data)
                stop_line = line + count_lines(data[:end]) if next_chunk or end < len(data) else line
                is_unclosed = end < len(data) and self.dialect.is_unclosed(data, end)
                # An open quote is not malformed yet if the next chunk could close it.
                may_close = is_unclosed and next_chunk and len(data) - end <= options.max_record_bytes + SAMPLE_BYTES
                malformed_line = None if may_close else LINE.match(data, end)
                if malformed_line and self._switch_to_backslashes(data, end, stop_line):
                    continue
                if malformed_line and self.dialect.is_too_wide(data, end):
                    raise self._source.error(stop_line, TOO_WIDE)
                if malformed_line:
                    problem = "is not closed" if is_unclosed else "is closed in the middle of a field"
                    self._source.reject(stop_line, _quote_problem(problem))
                self._quoting_is_fixed = self._quoting_is_fixed or self.dialect.depends_on_quoting(data[:end])
                if end:
                    yield line, data[:end], self.dialect
                data = data[end:]
                line = stop_line
                if not malformed_line:
                    break
                if options.malformed == "null":
                    yield line, malformed_line[0], Dialect(self.dialect.delimiter, "none")
                data = data[len(malformed_line[0]) :]
                line = line + 1

    def _switch_to_backslashes(self, data: bytes, end: int, line: int) -> bool:
        """Switch to backslash escapes if they explain the malformed row at `data[end:]`. Return whether they did.

        The switch is refused if it could change how earlier rows were read.
        """
        if self._options.quoting is not None or self.dialect.quoting != "double" or data.find(b'\\"', end) < 0:
            return False
        backslash_dialect = Dialect(self.dialect.delimiter, "backslash", padded=self.dialect.padded)
        if backslash_dialect.valid_end(data) <= end:
            return False
        if self._quoting_is_fixed:
            self._source.reject(
                line, "a backslash escapes a quote, but earlier rows were read without escapes; use --quoting backslash"
            )
            return False
        self.dialect = backslash_dialect
        return True

    def _parse_fast(self, data: bytes, dialect: Dialect) -> list[pa.Array] | None:
        """Parse rows into binary columns with pyarrow, or return None if they must be parsed one by one."""
        if dialect.padded or not dialect.single_byte or (dialect.quoting == "backslash" and b"\\" in data):
            return None
        names = [str(index) for index in range(self._width)]
        with contextlib.suppress(pa.ArrowInvalid):
            # Arrow's I/O thread must not be left holding a Python object when the interpreter exits.
            buffer = pa.BufferOutputStream()
            # Start with a blank line, because pyarrow would remove a U+FEFF at the start of the first value.
            buffer.write(b"\n")
            buffer.write(data)
            table = csv.read_csv(
                buffer.getvalue(),
                csv.ReadOptions(use_threads=False, block_size=len(data) + 2, column_names=names),
                csv.ParseOptions(
                    delimiter=dialect.delimiter,
                    quote_char=dialect.quoting != "none" and '"',
                    newlines_in_values=b'"' in data,
                    ignore_empty_lines=not self._blanks_are_rows,
                ),
                csv.ConvertOptions(
                    column_types=dict.fromkeys(names, pa.binary()),
                    null_values=list(self._nulls),
                    strings_can_be_null=True,
                    quoted_strings_can_be_null=False,
                ),
            )
            columns = [
                column.chunk(0) if column.num_chunks == 1 else column.combine_chunks() for column in table.columns
            ]
            if self._blanks_are_rows:
                if columns[0].null_count > 1 and re.search(rb"(?:^|\n)\r?\n|\r\r", data):
                    self._report_blank_rows()
                # Drop the row for the blank line that was added above.
                return [columns[0].slice(1)]
            if not _has_empty_row(columns):
                return columns
        return None

    def _report_blank_rows(self) -> None:
        if not self._options.keep_empty_rows:
            self._source.warn_once(
                "blank lines are loaded as empty values of the only column; --skip-empty-rows omits them"
            )

    def _parse_rows(self, data: bytes, dialect: Dialect, line: int) -> Iterator[list[pa.Array]]:
        remaining_rows = self._split_rows(data, dialect, line)
        while batch := [fields for _, fields in itertools.islice(remaining_rows, max(1, _MAX_CELLS // self._width))]:
            rows = [fields for fields in batch if fields]
            self._empty_row_count += len(batch) - len(rows)
            columns = [pa.array(cells, pa.binary()) for cells in itertools.zip_longest(*rows)][: self._width]
            yield columns + [pa.nulls(len(rows), pa.binary())] * (self._width - len(columns))

    def _split_rows(self, data: bytes, dialect: Dialect, first_line: int) -> Iterator[tuple[int, Fields]]:
        """Yield the line number and fields of each row, and reject rows of the wrong width.

        A skipped row that has only delimiters is yielded without fields, so that the caller can count it.
        """
        for line, text in dialect.rows(data, first_line):
            if len(text) >= MAX_FIELDS and dialect.is_too_wide(text):
                raise self._source.error(line, TOO_WIDE)
            fields = dialect.split(text, self._nulls)
            if self._blanks_are_rows and len(fields) == 1:
                if not text.strip():
                    self._report_blank_rows()
                yield line, fields
                continue
            # A row is empty if it has only delimiters and white space.
            if not text.replace(dialect.delimiter.encode(), b"").strip():
                if len(fields) != self._width or not text.strip(b"\r\n"):
                    continue
                if not self._options.keep_empty_rows:
                    yield line, []
                    continue
            # Extra fields are tolerated only if they are empty.
            if len(fields) < self._min_width or any(
                dialect.split(text)[self._width :] if fields[self._width :] else ()
            ):
                self._source.reject(
                    line,
                    f"expected {counted(self._width, 'field')} separated by {dialect.delimiter!r} but found {len(fields)} "
                    f"in {short_repr(text.decode(errors='replace').rstrip())}; repair the row, or use --delimiter, "
                    "--header-line or --skip-footer",
                )
                if self._options.malformed == "drop":
                    continue
            yield line, fields

    def _line_of(self, data: bytes, dialect: Dialect, first_line: int, first_row: int, index: int) -> int:
        lines = (line for line, fields in self._split_rows(data, dialect, first_line) if fields)
        return next(itertools.islice(lines, first_row + index, None))


def _has_empty_row(columns: list[pa.Array]) -> bool:
    """Return whether any row is null or blank in every column."""
    empty_rows = None
    for column in columns:
        cells = column if empty_rows is None else column.take(empty_rows)
        # Only a value that sorts before "!" can start with white space.
        blanks = pc.indices_nonzero(pc.less(cells, b"!").fill_null(True))
        blanks = blanks.filter(pc.match_substring_regex(cells.take(blanks), r"^\s*$").fill_null(True))
        empty_rows = blanks if empty_rows is None else empty_rows.take(blanks)
        if not len(empty_rows):
            return False
    return True


def _quote_problem(problem: str) -> str:
    return (
        f'an opening quote {problem}; quote the whole field and write each quote inside it as "", '
        "or use --quoting none if quotes are ordinary characters"
    )
