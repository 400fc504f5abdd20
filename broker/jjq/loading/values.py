"""Converts text and JSON values to the types of a topic's columns."""

import base64
import contextlib
import datetime as dt
import json
import re
import shlex
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import pyarrow as pa
from pyarrow import csv

from jjq.base.checks import reject_duplicate_keys, short_repr
from jjq.columns import compute as pc
from jjq.columns.coercion import first_out_of_range
from jjq.columns.id_keys import MANY_KEYS, keys_resemble_ids
from jjq.columns.iso_times import OFFSET_OR_RANGE, has_ranges, parse_exactly
from jjq.columns.json_values import NON_FINITE, fit_json_value, json_number, json_text, map_entries_of
from jjq.columns.rows import rows_to_table
from jjq.columns.schema import TIMESTAMP, match_names
from jjq.errors import SchemaMismatch
from jjq.loading import times
from jjq.loading.conventions import ColumnPath, Conventions
from jjq.loading.numbers import POINT_OR_THOUSANDS, any_match, contains, readings_by_separator
from jjq.loading.options import DECIMAL_SEPARATORS, AmbiguousValue, NewKey
from jjq.loading.sources import InputSource
from jjq.loading.text import NOT_UTF8

NULL_WORDS = frozenset([*csv.ConvertOptions().null_values, "\\N", "<NA>", "NaT"])
VALUE_ERRORS = (ValueError, ArithmeticError, RecursionError, pa.ArrowException)
JSON_DECODER = json.JSONDecoder(parse_float=json_number, object_pairs_hook=reject_duplicate_keys)
MAX_JSON_VALUES = 4_000_000  # in one document; as Python objects, each takes up to 200 bytes
_JSON_STRING = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?')
_BOOLEANS = dict.fromkeys(("true", "t", "yes", "y", "1"), True) | dict.fromkeys(("false", "f", "no", "n", "0"), False)
_HEXADECIMAL = re.compile(r"0[xX][0-9a-fA-F]{1,16}")


class ColumnParser:
    """Interprets the values of one column of a file."""

    def __init__(self, source: InputSource, conventions: Conventions, *path: str) -> None:
        self.source = source
        self.conventions = conventions
        self.options = source.options
        self.path: ColumnPath = path
        self.name = ".".join(path)
        self._decimal_separators = DECIMAL_SEPARATORS.get(self.options.decimal or "", ".,")
        self._field_parsers: dict[str, ColumnParser] = {}
        self.null_words = NULL_WORDS
        if self.options.null:  # the file has its own spelling of null, so NaN is a value
            self.null_words = frozenset(self.options.null) | {
                word for word in NULL_WORDS if not NON_FINITE.fullmatch(word)
            }

    def field_parser(self, name: str) -> ColumnParser:
        """Return the parser of a nested field, which has its own conventions."""
        if name not in self._field_parsers:
            self._field_parsers[name] = ColumnParser(self.source, self.conventions, *self.path, name.lower())
        return self._field_parsers[name]

    def report(self) -> None:
        self.conventions.report(self.path, self.source.warn_once)
        for parser in self._field_parsers.values():
            parser.report()

    def normalize_number(self, text: str) -> str:
        """Convert a formatted number such as "1.234,5" to "1234.5". Raises ValueError if it is no number."""
        text_by_separator = readings_by_separator(text, self._decimal_separators)
        if len(text_by_separator) == 1:
            self.conventions.prove_separator(self.path, next(iter(text_by_separator)))
        elif text_by_separator["."] != text_by_separator[","]:
            return text_by_separator[self.conventions.choose_separator(self.path, text)]
        return next(iter(text_by_separator.values()))

    def parse_time(self, text: str) -> dt.date:
        return times.parse_time(text, self.options.date_format, self)

    def prove_order(self, order: str, separator: str) -> None:
        self.conventions.prove_order(self.path, order, separator)

    def choose_order(self, text: str, separator: str) -> str:
        return self.conventions.choose_order(self.path, text, separator)

    def points_are_decimal(self, numbers: pa.Array) -> bool:
        """Return whether the dots in these numbers are decimal points, so that Arrow can parse them in bulk.

        If a dot may separate thousands, as in 1.234, each value needs `normalize_number` instead.
        """
        separator = DECIMAL_SEPARATORS.get(self.options.decimal or "") or self.conventions.decimal_separator_of(
            self.path
        )
        if separator == "." or not contains(numbers, b"."):
            return True
        if separator == ",":
            return False
        short_texts = numbers.filter(pc.less_equal(pc.binary_length(numbers), len("-123.456")))
        ambiguous_texts = short_texts.filter(pc.match_substring_regex(short_texts, POINT_OR_THOUSANDS))
        if pc.match_substring(numbers, ".").true_count > len(ambiguous_texts):
            self.conventions.prove_separator(self.path, ".")
        try:
            return (
                not len(ambiguous_texts)
                or self.conventions.choose_separator(self.path, ambiguous_texts[0].as_py()) == "."
            )
        except AmbiguousValue:
            return False

    def convert(self, cells: pa.Array, kind: pa.DataType, reject: Callable[[int, Exception], None]) -> pa.Array:
        """Convert CSV cells to a column of type `kind`.

        `reject(row, error)` is called for each bad cell. If that call returns, the cell becomes null.
        """
        if kind in (pa.string(), pa.binary()) and not self.options.null:
            cells = cells.fill_null(b"")
        elif self.options.spark_rules:
            cells = pc.if_else(pc.is_in(cells, pa.array(self.options.null, pa.binary())), None, cells)
        with contextlib.suppress(pa.ArrowException):
            if (cast_column := self._cast_in_bulk(cells, kind)) is not None:
                return cast_column
        # Convert each distinct cell only once.
        encoded_cells = cells.dictionary_encode()
        values: list[Any] = []
        errors: dict[int, Exception] = {}
        for code, cell in enumerate(encoded_cells.dictionary.to_pylist()):
            try:
                values.append(self.from_text(cell.decode(), kind))
            except VALUE_ERRORS as error:
                values.append(None)
                errors[code] = AmbiguousValue(NOT_UTF8) if isinstance(error, UnicodeDecodeError) else error
        column = self.build_column(values, kind, errors.__setitem__)
        for row, code in enumerate(encoded_cells.indices.to_pylist() if errors else ()):
            if code in errors:
                reject(row, errors[code])
        return column.take(encoded_cells.indices)

    def _cast_in_bulk(self, cells: pa.Array, kind: pa.DataType) -> pa.Array | None:
        """Convert a whole column in Arrow, or return None where that could change a value."""
        if kind in (pa.string(), pa.binary()):
            return cells.cast(kind)
        if pa.types.is_nested(kind) or (pa.types.is_temporal(kind) and self.options.date_format):
            return None
        texts = cells.cast(pa.string())
        texts = self.without_null_words(texts)
        if pa.types.is_integer(kind) and contains(texts, b"x", b"X"):
            return None  # large hexadecimal numbers would wrap around
        may_overflow = pa.types.is_decimal(kind) and any_match(
            texts, rf"[eE]|.{{38}}|^[-+]?\d{{{kind.precision - kind.scale + 1}}}"
        )
        if may_overflow:
            return None  # Arrow does not detect every overflow
        if kind == TIMESTAMP and may_have_ranges(texts):
            return None
        texts.slice(0, 16).cast(kind)  # fail early, since Arrow formats an error for every bad value
        column = texts.cast(kind)
        if (pa.types.is_floating(kind) or pa.types.is_decimal(kind)) and not self.points_are_decimal(texts):
            return None
        return None if needs_checking(column) else column

    def without_null_words(self, texts: pa.Array) -> pa.Array:
        """Replace NA and similar words with null."""
        # Comparing lengths is several times cheaper than hashing.
        short_texts = texts.filter(
            pc.less_equal(pc.binary_length(texts), max(len(word.encode()) for word in self.null_words))
        )
        words = pa.array(self.null_words)
        return pc.if_else(pc.is_in(texts, words), None, texts) if pc.is_in(short_texts, words).true_count else texts

    def build_column(self, values: list[Any], kind: pa.DataType, reject: Callable[[int, Exception], None]) -> pa.Array:
        """Build a column under the same rules as pushed rows. A bad value goes to `reject`, and becomes null."""
        schema = pa.schema([(self.name, kind)])
        rows = [{self.name: value} for value in values]
        with contextlib.suppress(SchemaMismatch):
            return rows_to_table(rows, schema).column(0).combine_chunks()
        for index, row in enumerate(rows):
            try:
                rows_to_table([row], schema)
            except SchemaMismatch as error:
                reject(index, error)
                row.clear()
        return rows_to_table(rows, schema).column(0).combine_chunks()

    def from_text(self, text: str, kind: pa.DataType) -> Any:
        """Convert a cell's text to a value of type `kind`. Nested types are written as JSON. Raises ValueError."""
        if pa.types.is_string(kind):
            return text
        text = text.strip()
        if text in self.null_words:
            return None
        if pa.types.is_nested(kind):
            if has_more_values(text.encode(), MAX_JSON_VALUES):
                raise ValueError(f"the cell has more than {MAX_JSON_VALUES:,} values")
            return self.from_json(JSON_DECODER.decode(text), kind)
        try:
            return self._parse_scalar(text, kind)
        except ArithmeticError, pa.ArrowException:
            raise ValueError(f"{short_repr(text)} does not fit") from None
        except ValueError as error:
            # Begin the message with the value, without repeating it if the error already does.
            cause = f"{short_repr(text)} {str(error).removeprefix(repr(text)).removeprefix(text).lstrip()}"
            raise (AmbiguousValue if isinstance(error, AmbiguousValue) else ValueError)(cause) from None

    def _parse_scalar(self, text: str, kind: pa.DataType) -> Any:
        """Parse text as a value of the scalar type `kind`."""
        is_ = pa.types
        if is_.is_floating(kind):
            if NON_FINITE.fullmatch(text) or text == "-0":
                return float(text)
            plain_text = self.normalize_number(text)
            # An integer must convert to a float exactly, whereas a fraction may be rounded.
            is_integer = plain_text.lstrip("+-").isdigit() and len(plain_text) < 39
            if is_integer and not _is_shortest_float(plain_text, kind):
                return fit_json_value(int(plain_text), kind)
            return fit_json_value(Decimal(plain_text), kind)
        if is_.is_integer(kind) or is_.is_duration(kind):
            number = int(text, 16) if _HEXADECIMAL.fullmatch(text) else Decimal(self.normalize_number(text))
            if not -(1 << kind.bit_width - 1) <= number < 1 << kind.bit_width - 1:
                raise OverflowError
            if number != int(number):
                raise ValueError("is not a whole number")
            return int(number)
        if is_.is_decimal(kind):
            return fit_json_value(Decimal(self.normalize_number(text)), kind)
        if is_.is_boolean(kind):
            if text.lower() not in _BOOLEANS:
                raise ValueError("is not true or false")
            return _BOOLEANS[text.lower()]
        if is_.is_date(kind):
            return times.to_date(self.parse_time(text))
        if is_.is_timestamp(kind):
            zoned_time = parse_exactly(text, kind) if text.endswith("]") else None  # as in +01:00[Europe/Paris]
            return zoned_time or times.to_timestamp(self.parse_time(text), kind.tz is not None, self.options.timezone)
        return fit_json_value(text, kind)

    def from_json(self, value: Any, kind: pa.DataType) -> Any:
        """Convert a parsed JSON value for a column of this type."""
        spark_rules = self.options.spark_rules
        if value is None:
            return None
        if pa.types.is_string(kind):
            return value if isinstance(value, str) else json_text(value, strict=False)
        if isinstance(value, str) and not pa.types.is_nested(kind):
            if pa.types.is_binary(kind):
                return base64.b64decode(value, validate=True) if spark_rules else value
            if pa.types.is_floating(kind) and NON_FINITE.fullmatch(value):
                return float(value)
            return self.from_text(value, kind)
        if value == "":
            return None
        if isinstance(value, list) and pa.types.is_list(kind):
            return [self.from_json(item, kind.value_type) for item in value]
        if isinstance(value, dict) and pa.types.is_struct(kind):
            names = match_names(list(value), kind.names)
            value = dict(zip(names, value.values(), strict=True))
            fields = {}
            for child in kind:
                parser = self.field_parser(child.name)
                fields[child.name] = parser.from_json(value.get(child.name), child.type)
            if spark_rules:  # Spark ignores the fields that the type lacks
                return fields
            if not fields.keys() >= value.keys():
                self._advise_map(next(name for name in value if name not in fields), kind.names)
            return value | fields
        if pa.types.is_map(kind) and (entries := map_entries_of(value)) is not None:
            return [(self.from_json(key, kind.key_type), self.from_json(item, kind.item_type)) for key, item in entries]
        if isinstance(value, Decimal) and value.adjusted() > 400:  # converting it to an integer could take minutes
            raise ValueError(f"{value} is too large")
        if spark_rules and pa.types.is_timestamp(kind) and (type(value) is int or isinstance(value, Decimal)):
            # Spark reads a number as epoch seconds.
            return value * 1_000_000
        return fit_json_value(value, kind)

    def _advise_map(self, new_key: str, field_names: list[str]) -> None:
        """Raise NewKey if a struct that lacks a key should probably have been a map."""
        if len(field_names) > MANY_KEYS or keys_resemble_ids(field_names):
            raise NewKey(
                f"column {self.name!r} is a struct of {len(field_names):,} fields, and has no field {short_repr(new_key)}; "
                f"if its keys are data, load the JSON files into a new topic with --create --map {shlex.quote(self.name)}"
            )


def _is_shortest_float(digits: str, kind: pa.DataType) -> bool:
    """Return whether an integer is how a 32-bit float is printed: 123456790 stands for 123456792."""
    if kind != pa.float32() or len(digits) < 8:
        return False
    return Decimal(pa.scalar(float(digits), kind).cast(pa.string()).as_py()) == Decimal(digits)


def may_have_ranges(texts: pa.Array) -> bool:
    """Return whether Arrow could mistake the end of a time range for a UTC offset."""
    return (contains(texts, b" ") and any_match(texts, OFFSET_OR_RANGE)) or (
        contains(texts, b"T") and has_ranges(texts)
    )


def has_more_values(text: bytes, limit: int) -> bool:
    """Return whether JSON text has more than `limit` values, without parsing it.

    The estimate counts commas and opening brackets outside strings, so a list or object counts twice.
    """

    def count_values(start: int, end: int) -> int:
        return sum(text.count(token, start, end) for token in (b",", b"[", b"{"))

    if len(text) <= limit or (total := count_values(0, len(text))) <= limit:
        return False
    for index, string in enumerate(_JSON_STRING.finditer(text)):
        total -= count_values(*string.span())
        if total <= limit or index > 2 * limit:
            break
    return total > limit


def needs_checking(column: Any) -> bool:
    """Return whether a column that Arrow parsed may hold a rounded integer or a time outside the years 1 to 9999."""
    kind = column.type
    if pa.types.is_list(kind):
        return needs_checking(pc.list_flatten(column))
    if pa.types.is_struct(kind):
        return any(needs_checking(pc.struct_field(column, index)) for index in range(kind.num_fields))
    if pa.types.is_floating(kind):
        return (pc.max(pc.abs(column)).as_py() or 0) >= (1 << 24 if kind == pa.float32() else 1 << 53)
    return first_out_of_range(column) is not None
