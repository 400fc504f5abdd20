"""Detects the encoding of a text file, converts it to UTF-8 and splits it into lines."""

from __future__ import annotations

import codecs
import itertools
import re
from collections.abc import Callable, Iterator

from jjq.errors import RecordTooLarge
from jjq.loading.encodings import detect_other_encoding, non_ascii_words
from jjq.loading.sources import InputSource

_SIGNATURES = (
    (rb"\xff\xfe\0\0|\0\0\xfe\xff", "utf-32"),
    (rb"\xff\xfe|\xfe\xff", "utf-16"),
    (rb"\xef\xbb\xbf", "utf-8"),
    (rb"[^\0]\0[^\0]\0", "utf-16-le"),
    (rb"\0[^\0]\0[^\0]", "utf-16-be"),
)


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
    """Yield the content as UTF-8. With `binary`, content without a declared encoding passes unchanged.

    Without a declared encoding, the first non-ASCII bytes decide between UTF-8 and Windows-1252.
    """
    head, chunks = read_ahead(source.chunks(), lambda data: len(data) >= 4 or b"\n" in data)
    encoding = source.options.encoding or next((name for regex, name in _SIGNATURES if re.match(regex, head)), None)
    if binary and encoding is None:
        yield from chunks
        return
    decoder = codecs.getincrementaldecoder(encoding or "utf-8")()
    line = 1
    has_started = False
    for chunk in itertools.chain(filter(None, chunks), [b""]):
        # ASCII needs no decoding, unless the decoder still holds the start of a character.
        if chunk and encoding in (None, "utf-8") and chunk.isascii() and not decoder.getstate()[0]:
            line = line + chunk.count(b"\n")
            has_started = True
            yield chunk
            continue
        try:
            text = decoder.decode(chunk, not chunk)
        except UnicodeDecodeError as error:
            valid_prefix = error.object[: error.start]
            bad_line = line + valid_prefix.decode(encoding or "utf-8", "replace").count("\n")
            cannot_switch_encoding = (
                encoding is not None or not valid_prefix.isascii() or (not chunk and error.end - error.start > 1)
            )
            if cannot_switch_encoding:
                problem = f"byte {error.object[error.start]:#04x} is not valid {encoding or 'utf-8'}"
                raise source.error(bad_line, f"{problem}; repair the file or set --encoding") from error
            _require_western(source, bad_line, error.object)
            encoding = "cp1252"
            decoder = codecs.getincrementaldecoder(encoding)()
            text = decoder.decode(error.object)
        except UnicodeError as error:
            raise source.error(line, f"{error}; check --encoding") from error
        if encoding is None and not text.isascii():
            encoding = "utf-8"
        if text:
            data = (text if has_started else text.removeprefix("\ufeff")).encode()
            line = line + data.count(b"\n")
            has_started = True
            yield data


def _require_western(source: InputSource, line: int, data: bytes) -> None:
    """Accept Windows-1252. Other legacy encodings are too similar to each other to choose without confirmation."""
    if encoding := detect_other_encoding(data):
        raise source.error(line, f"the text is not UTF-8; name its encoding, which may be --encoding {encoding}")
    example = non_ascii_words(data)[:30].decode("cp1252")
    source.warn_once(
        f"line {line} is not UTF-8, so the file is read as Windows-1252 ({example!r}); --encoding overrides this"
    )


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
