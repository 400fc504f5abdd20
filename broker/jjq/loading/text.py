"""Converts a text file to UTF-8 and splits it into lines."""

import codecs
import itertools
import re
from collections.abc import Callable, Iterator

from jjq.base.byte_order_marks import find_marked_encoding
from jjq.errors import RecordTooLarge
from jjq.loading.sources import InputSource

NOT_UTF8 = (
    "the text is not UTF-8; if the rest of the file is, repair this line. Otherwise convert the file to UTF-8, or load "
    "it by itself with its encoding, such as --encoding windows-1252 for Western Excel files. --encoding applies to "
    "all files, and garbles those in UTF-8"
)
# UTF-16 can be valid UTF-8, but its first line break has a NUL on one side. Later NULs can be part of a value.
_NUL_IN_FIRST_LINE = re.compile(rb"[^\0\r\n]*+[\r\n]?\0")
_HEAD_BYTES = 4096


def read_ahead(chunks: Iterator[bytes], is_enough: Callable[[bytes], object]) -> tuple[bytes, Iterator[bytes]]:
    """Return the start of the content, and an iterator that still yields all of it."""
    head_chunks = []
    head = b""
    for chunk in chunks:
        head_chunks.append(chunk)
        head += chunk
        if is_enough(head):
            break
    return head, itertools.chain(head_chunks, chunks)


def count_lines(data: bytes) -> int:
    return data.count(b"\n") + (data.count(b"\r") - data.count(b"\r\n") if b"\r" in data else 0)


def utf8_chunks(source: InputSource, *, binary: bool = False) -> Iterator[bytes]:
    """Yield the content as UTF-8. Raises InputError for a byte that its encoding does not allow.

    The encoding is that of a byte order mark, or else --encoding, or else UTF-8. With `binary`, content with neither a
    mark nor --encoding passes unchanged.
    """
    head, chunks = read_ahead(source.chunks(), lambda data: len(data) >= _HEAD_BYTES or b"\n" in data)
    marked_encoding = find_marked_encoding(head)
    encoding = marked_encoding or source.options.encoding
    codec = codecs.lookup(encoding or "utf-8")
    is_declared_unicode = encoding is not None and codec.name.startswith("utf")
    if not is_declared_unicode and _NUL_IN_FIRST_LINE.match(head):
        raise source.error(
            1,
            "the file has NUL bytes; if it is UTF-16, convert it to UTF-8, or load it by itself with --encoding "
            "utf-16-le or utf-16-be, because --encoding applies to all files. If it is UTF-8, --encoding utf-8 keeps them",
        )
    if binary and encoding is None:
        yield from chunks
        return
    decoder = codec.incrementaldecoder()
    lines = _LineCounter(counts_returns=source.file_format == "csv")
    has_started = False
    for chunk in itertools.chain(filter(None, chunks), [b""]):
        try:
            data = _convert_chunk(decoder, chunk, is_utf8=codec.name == "utf-8")
        except UnicodeError as error:
            if isinstance(error, UnicodeDecodeError):
                valid_text = error.object[: error.start].decode(codec.name, "replace")
                lines.add(valid_text.encode(errors="replace"))
            if marked_encoding:
                problem = (
                    f"the file has the byte order mark of {marked_encoding}, but not that encoding; repair the line"
                )
            elif encoding:
                problem = (
                    f"the text is not {encoding}; repair this line, or check --encoding, which applies to all files"
                )
            else:
                problem = NOT_UTF8
            raise source.error(lines.current_line, problem) from error
        if data and not has_started:
            has_started = True
            data = data.removeprefix(codecs.BOM_UTF8)
        if data:
            lines.add(data)
            yield data
    source.is_valid_text = True


def _convert_chunk(decoder: codecs.IncrementalDecoder, chunk: bytes, *, is_utf8: bool) -> bytes:
    """Return the characters that a chunk completes, as UTF-8. An empty chunk ends the input."""
    pending_bytes, _ = decoder.getstate()
    text = decoder.decode(chunk, final=not chunk)
    if not is_utf8:
        return text.encode()
    # Reuse the bytes, because encoding the text again would take as long as decoding it.
    incomplete_character, _ = decoder.getstate()
    return (pending_bytes + chunk).removesuffix(incomplete_character)


class _LineCounter:
    """Numbers the lines of consecutive chunks. With `counts_returns`, a lone CR also ends a line, as in CSV."""

    def __init__(self, *, counts_returns: bool) -> None:
        self.current_line = 1
        self._counts_returns = counts_returns
        self._ends_in_return = False

    def add(self, data: bytes) -> None:
        self.current_line += count_lines(data) if self._counts_returns else data.count(b"\n")
        if self._ends_in_return and data.startswith(b"\n"):  # one line break in two chunks
            self.current_line -= 1
        self._ends_in_return = self._counts_returns and data.endswith(b"\r")


def line_blocks(source: InputSource, chunks: Iterator[bytes], limit: int) -> Iterator[tuple[int, list[bytes]]]:
    """Yield (first line number, lines) as input arrives. Raises RecordTooLarge for a line over `limit`."""
    line_number = 1
    partial_line = bytearray()
    for data in chunks:
        end = data.rfind(b"\n")
        if end >= 0:
            lines = (bytes(partial_line) + data[:end]).split(b"\n")
            yield line_number, lines
            line_number += len(lines)
            partial_line.clear()
        partial_line += data[end + 1 :]
        if len(partial_line) > limit:
            raise RecordTooLarge(f"{source.name}, line {line_number}: the line is longer than {limit:,} bytes")
    if partial_line:
        yield line_number, [bytes(partial_line)]
