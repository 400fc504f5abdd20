"""The grammar of CSV rows.

pyarrow accepts a quote that never closes and stores the following rows as one value, so it is given only rows that
match this grammar.
"""

import re
from collections.abc import Iterator

from jjq.loading.text import count_lines

type Fields = list[bytes | None]

MAX_FIELDS = 1 << 14  # as in Excel, which can pad every row to this width
FORMULA_START = r"([\t\r\n]|[\s\p{Z}\p{C}]*[-=+@＝＋－＠])"  # of text that a CSV export prefixes with '
# Repetitions are possessive or bounded, because the regex engine keeps a stack entry for each one that could be undone.
_QUOTED_TEXT = {"double": rb'[^"]*+(?:""[^"]*+)*+', "backslash": rb'[^"\\]*+(?:\\.[^"\\]*+)*+', "none": rb"(?!)"}
_EOL = rb"(?:\r\n|\r|\n)"
LINE = re.compile(rb"[^\r\n]*" + _EOL)


class Dialect:
    """A delimiter and a quoting style. In a `padded` file, spaces follow each delimiter."""

    def __init__(self, delimiter: str, quoting: str, *, padded: bool = False) -> None:
        """Compile the patterns for fields and rows. `quoting` is "double", "backslash" or "none"."""
        self.delimiter = delimiter
        self.quoting = quoting
        self.padded = padded
        self.single_byte = len(delimiter.encode()) == 1
        separator = re.escape(delimiter.encode())
        left_pad = b" *+" if padded else b""
        right_pad = b"" if delimiter.startswith(" ") else b" *+"
        plain_text = rb"[^\r\n%b]*+" % separator if self.single_byte else rb"(?:(?!%b)[^\r\n])*+" % separator
        plain_text = plain_text if quoting == "none" else b'(?!")' + plain_text
        quoted_text = _QUOTED_TEXT[quoting]
        field = b'%b(?:"%b"%b|%b)' % (left_pad, quoted_text, right_pad, plain_text)
        row = b"%b(?:%b%b){0,%d}%b" % (field, separator, field, MAX_FIELDS - 1, _EOL)
        self.row = re.compile(row, re.DOTALL)
        self._row_run = re.compile(b"(?:%b){1,100}" % row, re.DOTALL)
        self._unclosed_row = re.compile(
            rb'(?:%b%b){0,%d}%b"%b\Z' % (field, separator, MAX_FIELDS - 1, left_pad, quoted_text), re.DOTALL
        )
        self._too_wide_row = re.compile(b"(?:%b%b){%d}" % (field, separator, MAX_FIELDS), re.DOTALL)
        # Matches "" unless it is a whole field, where it stands for empty text.
        self._doubled_quote = re.compile(rb'""(?:(?<=[^%b\r\n]"")|(?![%b\r\n]))' % (separator, separator))
        self._field = re.compile(
            b'%b(?:(")(%b)"(%b)|(%b))(?:%b|%b)' % (left_pad, quoted_text, right_pad, plain_text, separator, _EOL),
            re.DOTALL,
        )

    def valid_end(self, data: bytes, start: int = 0) -> int:
        """Return where the well-formed rows end. `data` ends with a line break."""
        if data.find(b'"', start) < 0:
            return len(data)
        while match := self._row_run.match(data, start):
            start = match.end()
        return start

    def is_unclosed(self, data: bytes, start: int) -> bool:
        """Return whether the row at `start` is inside quotes at the end of `data`."""
        return self._unclosed_row.match(data, start) is not None

    def is_too_wide(self, data: bytes, start: int = 0) -> bool:
        """Return whether the row at `start` has more than MAX_FIELDS fields, which makes it malformed."""
        return self._too_wide_row.match(data, start) is not None

    def depends_on_quoting(self, data: bytes) -> bool:
        """Return whether rows that double their quotes might be read differently with backslash escapes."""
        return b'"' in data and (b"\\\\" in data or b'\\"' in data or self._doubled_quote.search(data) is not None)

    def rows(self, data: bytes, line: int = 1) -> Iterator[tuple[int, bytes]]:
        """Yield the line number and text of each row. A malformed row ends with its first line."""
        position = 0
        while match := self.row.match(data, position) or LINE.match(data, position):
            yield line, match[0]
            line = line + count_lines(match[0])
            position = match.end()

    def split(self, row: bytes, nulls: frozenset[bytes] = frozenset()) -> Fields:
        """Split a well-formed row. Unquoted fields in `nulls` become None."""
        return [
            self._unescape(text) + spaces if quote else None if plain_text in nulls else plain_text
            for quote, text, spaces, plain_text in self._field.findall(row)
        ]

    def _unescape(self, text: bytes) -> bytes:
        return text.replace(b'""', b'"') if self.quoting == "double" else re.sub(rb'\\(["\\])', rb"\1", text)
