"""Estimates the memory that a body takes once it is split into records and parsed.

Each JSON value becomes a Python object, so the number of values matters more than the size of the text. They are counted
by their punctuation. Punctuation within strings counts too, which only makes a request wait its turn sooner.
"""

from __future__ import annotations

# These are the peaks of the slowest conversions, rounded up.
_TEXT_COPIES = 8  # a single emoji makes Python store four bytes for each character
_BYTES_BY_PUNCTUATION = {b",": 200, b":": 50, b"[": 120, b"{": 200}
_RECORD_BYTES = 250
_CELL_BYTES = 16  # also for a column that a row leaves out


def splitting_bytes(data: bytes) -> int:
    """Return the memory for making a record of each line."""
    return _RECORD_BYTES * data.count(b"\n")


def parsing_bytes(data: bytes, column_count: int = 0) -> int:
    """Return the memory for parsing JSON, of which each object may be a row with `column_count` columns."""
    value_bytes = sum(size * data.count(punctuation) for punctuation, size in _BYTES_BY_PUNCTUATION.items())
    cell_bytes = _CELL_BYTES * column_count * data.count(b"{")
    return _TEXT_COPIES * len(data) + value_bytes + cell_bytes
