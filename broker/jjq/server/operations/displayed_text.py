"""Finds text in records as the console displays them, where that differs from how they are stored.

The forms here are those of `record-table.js` and `visible-text.js`. Formatting values in Python is slow, so a column is
formatted only if the searched text could occur in a form that the search of stored values does not see.
"""

import re
from collections.abc import Callable, Iterable
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from jjq.columns.json_values import SpelledNumber, json_text, jsonable
from jjq.columns.records import to_values

_HIDDEN_CHARACTER = re.compile("[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
_BINARY_KEY_BYTE = re.compile(b"[\0-\x08\x0b\x0c\x0e-\x1f]")
_PART_OF_TIME_OR_NUMBER = re.compile(r"[-+:.\dTZE]+", re.IGNORECASE)
_PART_OF_HEX_KEY = re.compile(r"[\da-fhx ]+", re.IGNORECASE)
_JSON_PUNCTUATION = re.compile(r'[][{}",:\\]')
_DATE_OR_TIME = re.compile(r"\d{4}-\d\d|\d\d:\d\d")


class DisplayedText:
    """Marks the rows in which a cell displays `text`. Each `in_` method returns one boolean for each row."""

    def __init__(self, text: str, ignore_case: bool) -> None:
        self._text = text
        self._ignore_case = ignore_case

    def in_values(self, column: pa.Array) -> pa.Array:
        return self._in_cells(column, format_value, is_needed=self._may_differ(column))

    def in_keys(self, keys: pa.Array) -> pa.Array:
        is_needed = self._may_differ(keys) or (bool(_PART_OF_HEX_KEY.fullmatch(self._text)) and _has_binary_key(keys))
        return self._in_cells(keys, _format_key, is_needed=is_needed and keys.null_count < len(keys))

    def in_headers(self, headers: pa.Array) -> pa.Array:
        has_separator = ":" in self._text or self._text.startswith(" ")
        is_needed = has_separator or any(map(self._may_differ, headers.flatten().flatten()))
        return self._in_cells(headers, _format_headers, is_needed=is_needed and headers.null_count < len(headers))

    def in_record_times(self, timestamps: pa.Array) -> pa.Array:
        """Only text that looks like a date or time matches, because any short number occurs in most times."""
        if not _DATE_OR_TIME.search(self._text):
            return pa.repeat(False, len(timestamps))
        listed_times = timestamps.cast(pa.string())
        iso_times = pc.replace_substring(listed_times, " ", "T")
        return pc.or_(self._in_strings(listed_times), self._in_strings(iso_times))

    def in_changes(self, is_delete: pa.Array) -> pa.Array:
        """Only a whole label matches, because a part such as "ups" would find almost every record."""
        label = self._text.title() if self._ignore_case else self._text
        if label == "Delete":
            return is_delete
        return pc.invert(is_delete) if label == "Upsert" else pa.repeat(False, len(is_delete))

    def in_texts(self, texts: Iterable[str]) -> pa.Array:
        escaped_texts = [_HIDDEN_CHARACTER.sub(_escape, text).encode(errors="backslashreplace") for text in texts]
        return self._in_strings(pa.array(escaped_texts, pa.large_string()))

    def _in_strings(self, strings: pa.Array) -> pa.Array:
        return pc.match_substring(strings, self._text, ignore_case=self._ignore_case)

    def _in_cells(self, column: pa.Array, format_cell: Callable[[Any], str], *, is_needed: bool) -> pa.Array:
        if not is_needed:
            return pa.repeat(False, len(column))
        rows = to_values(pa.record_batch([column], ["cell"]), raw=False)
        return self.in_texts(format_cell(row["cell"]) for row in rows)

    def _may_differ(self, column: pa.Array) -> bool:
        """Return whether the text may occur in the displayed form of a value, although the stored form lacks it."""
        kind = column.type
        if column.null_count and self._is_part_of("null"):
            return True
        if pa.types.is_nested(kind):
            return self._may_be_in_json(column)
        if pa.types.is_binary(kind) and not _is_utf8(column):
            return True
        if pa.types.is_binary(kind) or pa.types.is_string(kind):
            return "\\" in self._text
        if not _PART_OF_TIME_OR_NUMBER.fullmatch(self._text):
            return False
        if pa.types.is_float64(kind):
            return _may_have_exponent(column)
        if pa.types.is_timestamp(kind):  # Arrow writes a space for the T, and always has a fraction before the Z
            return not {"T", "Z"}.isdisjoint(self._text.upper())
        return bool(pa.types.is_floating(kind) or pa.types.is_duration(kind))

    def _may_be_in_json(self, column: pa.Array) -> bool:
        kind = column.type
        if _JSON_PUNCTUATION.search(self._text):
            return True
        if pa.types.is_struct(kind):
            return any(map(self._is_part_of, kind.names)) or any(map(self._may_differ, column.flatten()))
        if pa.types.is_map(kind):
            return any(map(self._may_differ, column.values.flatten()))
        return self._may_differ(column.flatten())

    def _is_part_of(self, word: str) -> bool:
        return self._text.casefold() in word.casefold()


def format_value(value: Any) -> str:
    json_value = jsonable(value)
    if isinstance(json_value, str):
        return json_value
    if isinstance(value, bytes):
        return f"base64 {json_value['base64']}"
    return json_text(_with_javascript_numbers(json_value))


def _format_key(key: bytes | None) -> str:
    if key is None:  # so that a search for null does not find every record without a key
        return ""
    json_key = jsonable(key)
    is_text = isinstance(json_key, str) and not _BINARY_KEY_BYTE.search(key)
    return json_key if is_text else f"hex {key.hex()}"


def _format_headers(headers: list[dict[str, Any]] | None) -> str:
    return "\n".join(f"{header['key']}: {format_value(header['value'])}" for header in headers or ())


def _with_javascript_numbers(value: Any) -> Any:
    """Replace the floats in a JSON value with numbers that print as they do in JavaScript."""
    if isinstance(value, dict):
        return {name: _with_javascript_numbers(child) for name, child in value.items()}
    if isinstance(value, list):
        return list(map(_with_javascript_numbers, value))
    if not isinstance(value, float):
        return value
    notation = "f" if value == 0 or 1e-6 <= abs(value) < 1e21 else "e"
    return SpelledNumber(format(Decimal(repr(value)).normalize(), notation))


def _escape(character: re.Match[str]) -> str:
    return f"\\u{ord(character[0]):04x}"


def _has_binary_key(keys: pa.Array) -> bool:
    return bool(pc.any(pc.match_substring_regex(keys, _BINARY_KEY_BYTE.pattern)).as_py())


def _may_have_exponent(doubles: pa.Array) -> bool:
    """Return whether Arrow may write any value with an exponent. It writes all others as the console does."""
    sizes = pc.abs(doubles)
    is_tiny = pc.and_(pc.greater(sizes, 0), pc.less(sizes, 1e-5))
    return bool(pc.any(pc.or_(is_tiny, pc.greater_equal(sizes, 1e9))).as_py())


def _is_utf8(column: pa.Array) -> bool:
    try:
        column.cast(pa.string())
    except pa.ArrowInvalid:
        return False
    return True
