"""Byte order marks, with which a text declares its encoding."""

import codecs

_ENCODINGS = {  # UTF-32 comes first, because its little-endian mark starts with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: "utf-8",
}
_MARKS = tuple(_ENCODINGS)


def find_marked_encoding(data: bytes) -> str | None:
    """Return the encoding that the data's mark declares, if it has one. That codec decodes the mark as U+FEFF."""
    if not data.startswith(_MARKS):
        return None
    return next(encoding for mark, encoding in _ENCODINGS.items() if data.startswith(mark))
