"""Finds the narrowest type that holds every value of a column without loss."""

import contextlib
import datetime as dt
import re
import shlex
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.id_keys import keys_rarely_repeat, keys_resemble_ids
from jjq.columns.iso_times import OFFSET_OR_RANGE
from jjq.columns.json_values import NON_FINITE
from jjq.columns.schema import MAX_COLUMNS, MAX_DEPTH, TIMESTAMP
from jjq.loading.numbers import PLAIN_NUMBER, SAFE_DIGITS, all_fit_double, any_match, contains, fits_double
from jjq.loading.options import AmbiguousValue, InputError
from jjq.loading.sources import Notify
from jjq.loading.times import TimeRange
from jjq.loading.values import ColumnParser, may_have_ranges, needs_checking

_SAMPLE_VALUES = 1000
_MAX_DECIMAL_DIGITS = 38
# These parse as numbers, but are more often postal codes, phone numbers, IP addresses, ordinals or footnotes.
_IDENTIFIER = re.compile(r"[-−(]?0\d.*|\+.*|\d* [\d ]*|\d+(\.\d+){3,}|.*[.,]|\(\d+\)|\d+-")
_BARE_EXPONENT = re.compile(r"\d+[eE]\d+")  # also a hexadecimal ID
_GROUP_SEPARATOR = re.compile(r"[^\d()−-]")
_PAIR = re.compile(r"\d+,(0|[1-9]\d*)")  # a fraction with a decimal comma, or a list of two numbers
_VERSIONS = {"1.1": r"^\d\d?\.[1-9]$", "1.10": r"^\d\d?\.[1-9]0$"}
_TIME_TYPES = {"date": pa.date32(), "local": pa.timestamp("us"), "zoned": TIMESTAMP}
_NUMBER_KINDS = {"integer", "fraction", "exponent", "non-finite", "digits"}
_STRING_KINDS = {"text", *_TIME_TYPES}


def _is_compact(date_format: str, digits: int) -> bool:
    example = dt.date.max.strftime(date_format)
    return example.isdigit() and len(example) == digits


def _drop_repeats(cells: pa.Array) -> pa.Array:
    """Remove repeated values if a sample shows that this saves work."""
    sample = cells.slice(0, _SAMPLE_VALUES)
    return cells.unique() if len(sample.unique()) < 0.9 * len(sample) else cells


def _iter_texts(texts: pa.Array) -> Iterator[str]:
    """Convert values lazily, since the first one often shows that a column is text."""
    for start in range(0, len(texts), _SAMPLE_VALUES):
        yield from texts.slice(start, _SAMPLE_VALUES).to_pylist()


def _split_printed_doubles(texts: pa.Array) -> tuple[pa.Array, pa.Array]:
    """Split texts into long numbers that are exactly how a double prints, and all others.

    The first group is known to fit a double, so it needs no further check.
    """
    sample = texts.slice(0, 16)
    if any_match(sample, r"\.\d{13}"):
        with contextlib.suppress(pa.ArrowInvalid):
            # Try the sample first, because a cast of many bad values is slow to fail.
            sample.cast(pa.float64())
            is_shortest = pc.equal(texts.cast(pa.float64()).cast(pa.string()), texts)
            is_shortest = pc.and_(is_shortest, pc.greater(pc.binary_length(texts), SAFE_DIGITS))
            return texts.filter(is_shortest), texts.filter(pc.invert(is_shortest))
    return pa.array([], pa.string()), texts


class ColumnProfile:
    """The kinds of value seen in a column or nested field."""

    def __init__(self, path_suffix: str = "") -> None:
        self._path_suffix = path_suffix  # `.*` for the values of a map, which share the map's parser
        self.kinds: set[str] = set()
        self.ambiguity: InputError | None = None  # matters only if the column does not turn out to be text
        self._parser: ColumnParser | None = None
        self._examples: dict[str, str] = {}  # the first value of each spelling that is worth a warning
        # The distinct numbers of thousands separators that integers have had.
        self._group_counts: set[int] = set()
        self._decimal_separators: set[str] = set()  # the decimal separators of fractions that cannot be lists
        # The first fraction that could also be a list, such as 2,4, with its parser and line.
        self._possible_list: tuple[str, ColumnParser, int] | None = None
        self._fields: dict[str, ColumnProfile] = {}
        self._item_profile: ColumnProfile | None = None
        self._value_profile: ColumnProfile | None = None  # of an object that --map names
        self._largest_object = 0  # in keys, among the objects that were not parsed in bulk
        # The most digits seen before and after the decimal separator.
        self._digits = self._scale = 0
        self._fits_double = self._fits_int64 = self._knows_scale = True
        # Whether an integer exceeds 2^53, beyond which a double may round it.
        self._has_large_integer = False

    def add_cells(self, cells: pa.Array, parser: ColumnParser, line_of: Callable[[int], int]) -> None:
        """Record the kinds of value in a block of CSV cells.

        `line_of` maps a cell's index to its line. Plain numbers and ISO times are handled in bulk. Once a value is
        text, the column is text, so the work stops.
        """
        if "text" in self.kinds:
            return
        self._parser = parser
        texts = parser.without_null_words(_drop_repeats(cells).cast(pa.string())).drop_null()
        if not parser.options.date_format:
            texts = self._add_numbers(self._add_iso_times(texts, parser), parser)
        for text in _iter_texts(texts.unique()):
            try:
                kind = self._classify_cell(text.strip(), parser)
            except AmbiguousValue as error:
                if self.ambiguity is None:
                    self._set_ambiguous(text, error, parser, line_of(cells.index(text.encode()).as_py()))
                continue
            if kind is not None:
                self.kinds.add(kind)
            if kind == "fraction" and not _PAIR.fullmatch(text.strip()):
                self._decimal_separators.update(re.findall(r"[.,]", text)[-1:])
            elif kind == "fraction" and self._possible_list is None:
                self._possible_list = text, parser, line_of(cells.index(text.encode()).as_py())
            if kind == "text":
                self._examples["text"] = text
                return

    def _add_iso_times(self, texts: pa.Array, parser: ColumnParser) -> pa.Array:
        """Record the values if they are all ISO times of one kind. Return those that remain."""
        for kind, arrow_type in _TIME_TYPES.items() if len(texts) else ():
            with contextlib.suppress(pa.ArrowInvalid):
                texts.slice(0, 16).cast(arrow_type)
                if not needs_checking(texts.cast(arrow_type)) and not (kind == "zoned" and may_have_ranges(texts)):
                    self._add_time(kind, parser)
                    return texts.slice(0, 0)
        return texts

    def _add_numbers(self, texts: pa.Array, parser: ColumnParser) -> pa.Array:
        """Record the plain numbers, and return the remaining values."""
        printed_doubles, other_texts = _split_printed_doubles(texts)
        is_plain = pc.match_substring_regex(other_texts, PLAIN_NUMBER)
        plain_numbers = other_texts.filter(is_plain)
        is_fraction = pc.match_substring(plain_numbers, ".")
        if contains(plain_numbers, b"e", b"E"):
            is_fraction = pc.or_(is_fraction, pc.match_substring(plain_numbers, "e", ignore_case=True))
        integers = plain_numbers.filter(pc.invert(is_fraction))
        fractions = plain_numbers.filter(is_fraction)
        if not (parser.points_are_decimal(printed_doubles) and parser.points_are_decimal(fractions)):
            return texts
        if len(integers):
            try:
                self._add_integers(integers.cast(pa.int64()))
            except pa.ArrowInvalid:
                return texts
        lengths = pc.binary_length(fractions)
        self._fits_double = self._fits_double and all_fit_double(fractions.filter(pc.greater(lengths, SAFE_DIGITS)))
        # Remember values such as 1.1 and 1.10. If both forms occur, the column may hold version numbers.
        short_texts = fractions.filter(pc.less_equal(lengths, len("10.10")))
        self._examples |= {version: version for version in _VERSIONS if any_match(short_texts, _VERSIONS[version])}
        for fraction_texts in filter(len, (printed_doubles, fractions)):
            self._add_fractions(fraction_texts)
        return other_texts.filter(pc.invert(is_plain))

    def _add_integers(self, integers: pa.Array) -> None:
        self.kinds.add("integer")
        self._group_counts.add(0)
        for extreme in pc.min_max(integers).values():
            self._measure(Decimal(extreme.as_py()), is_integer=True)
        if self._has_large_integer and self._fits_double:  # exact extremes say nothing about the values between them
            self._fits_double = all(float(number) == number for number in integers.drop_null().to_pylist())

    def _add_fractions(self, texts: pa.Array) -> None:
        self.kinds.add("fraction")
        self._decimal_separators.add(".")
        if contains(texts, b"e", b"E"):
            is_scientific = pc.match_substring(pc.ascii_lower(texts), "e")
            pairs = pc.split_pattern(pc.ascii_lower(texts.filter(is_scientific)), "e")
            texts = texts.filter(pc.invert(is_scientific))
            self._add_digits(pc.list_element(pairs, 0), pc.utf8_ltrim(pc.list_element(pairs, 1), "+").cast(pa.int32()))
        self._add_digits(texts, 0)

    def _add_digits(self, mantissas: pa.Array, exponents: pa.Array | int) -> None:
        if len(mantissas):
            points = pc.find_substring(mantissas, ".")
            lengths = pc.binary_length(mantissas)
            digits = pc.if_else(pc.less(points, 0), lengths, points)
            scales = pc.max_element_wise(pc.subtract(pc.subtract(lengths, digits), 1), 0)
            self._digits = max(self._digits, pc.max(pc.add(digits, exponents)).as_py())
            self._scale = max(self._scale, pc.max(pc.subtract(scales, exponents)).as_py())

    def _classify_cell(self, text: str, parser: ColumnParser) -> str | None:
        """Return the kind of a CSV cell, and record its digits and any example for a warning.

        Return None for a null, and for a date or time, whose kind `_try_time` has already recorded.
        """
        if text in parser.null_words:
            return None
        if text.lower() in ("true", "false"):
            return "boolean"
        if text in ("t", "f"):
            return text
        if NON_FINITE.fullmatch(text):
            return "non-finite"
        if parser.options.date_format and self._try_time(text, parser):
            return None
        if _IDENTIFIER.fullmatch(text) is None:
            try:
                plain_text = parser.normalize_number(text)
            except AmbiguousValue:
                self.kinds.add("fraction")
                raise
            except ValueError:
                return None if self._try_time(text, parser) else "text"
            if plain_text != text and parser.options.decimal is None:
                self._examples.setdefault("number", f"{short_repr(text)} is read as {plain_text[:50]}")
            if plain_text.lstrip("-").isdigit():
                self._measure(Decimal(plain_text), is_integer=True)
                separators = _GROUP_SEPARATOR.findall(text)
                self._group_counts.add(len(separators))
                if len(separators) > 1 and parser.options.decimal is None:
                    self._examples.setdefault("groups", text)
                return "integer" if self._fits_int64 else "digits"
            self._measure(Decimal(plain_text), is_integer=False)
            return "exponent" if _BARE_EXPONENT.fullmatch(text) else "fraction"
        return None if self._try_time(text, parser) else "text"

    def _try_time(self, text: str, parser: ColumnParser) -> bool:
        """Return whether the text is a date or time, and if so record its kind. Raises AmbiguousValue."""
        # Bare digits are a date only if a format such as %Y%m%d has exactly their length.
        if text.isdigit() and not any(_is_compact(pattern, len(text)) for pattern in parser.options.date_format):
            return False
        try:
            value = parser.parse_time(text)
        except TimeRange:
            self._examples["range"] = text
            return False
        except AmbiguousValue:
            self.kinds.add("date")
            raise
        except ValueError:
            return False
        if not parser.options.date_format and re.match(OFFSET_OR_RANGE, text):
            self._examples.setdefault("offset", text)
        self._add_time(("zoned" if value.tzinfo else "local") if isinstance(value, dt.datetime) else "date", parser)
        return True

    def _add_time(self, kind: str, parser: ColumnParser) -> None:
        self.kinds.add("zoned" if kind == "local" and parser.options.timezone else kind)

    def _set_ambiguous(self, text: str, error: AmbiguousValue, parser: ColumnParser, line: int) -> None:
        self.ambiguity = parser.source.error(line, f"column {parser.name!r}: {short_repr(text)} {error}")

    def _measure(self, number: Decimal, *, is_integer: bool) -> None:
        """Update the column's digit counts with a number, and whether its values still fit int64 and double."""
        _, digits, exponent = number.as_tuple()
        integer_digits = number.adjusted() + 1
        self._digits, self._scale = max(self._digits, integer_digits), max(self._scale, -int(exponent))
        if len(digits) <= SAFE_DIGITS and abs(integer_digits) < 300:
            return
        if is_integer:
            self._fits_int64 &= -(1 << 63) <= number < 1 << 63
            self._fits_double &= Decimal(float(number)) == number
            self._has_large_integer |= not -(1 << 53) <= number <= 1 << 53
        else:
            self._fits_double = self._fits_double and fits_double(str(number))

    def add_json(self, value: Any, parser: ColumnParser, line: int, depth: int = 1) -> None:
        """Record a JSON value. A string stays text unless it is a date or time."""
        if value is None or "text" in self.kinds:
            return
        self._parser = parser
        if depth > MAX_DEPTH:
            raise parser.source.error(
                line, f"column {parser.name!r} has more than {MAX_DEPTH} levels; declare it as a string, or use --drop"
            )
        if isinstance(value, str):
            try:
                if not self._try_time(value, parser):
                    self.kinds.add("text")
            except AmbiguousValue as error:
                if self.ambiguity is None:
                    self._set_ambiguous(value, error, parser, line)
        elif isinstance(value, dict):
            self._add_object(value, parser, line, depth)
        elif isinstance(value, list):
            self.kinds.add("list")
            self._item_profile = self._item_profile or ColumnProfile(self._path_suffix)
            for child in value:
                self._item_profile.add_json(child, parser, line, depth + 1)
        elif isinstance(value, (bool, float)):
            self.kinds.add("boolean" if isinstance(value, bool) else "non-finite")
        else:
            self.kinds.add("integer" if isinstance(value, int) else "fraction")
            self._measure(Decimal(value), is_integer=isinstance(value, int))

    def _add_object(self, mapping: dict[str, Any], parser: ColumnParser, line: int, depth: int) -> None:
        is_first_object = "object" not in self.kinds
        self.kinds.add("object")
        if is_first_object and self._path.lower() in map(str.lower, parser.options.maps):
            self._value_profile = ColumnProfile(self._path_suffix + ".*")
        if self._value_profile:
            for value in mapping.values():
                self._value_profile.add_json(value, parser, line, depth + 2)
            return
        self._largest_object = max(self._largest_object, len(mapping))
        for name, value in mapping.items():
            if name not in self._fields:
                if len(self._fields) > MAX_COLUMNS:
                    self._refuse_wide_struct(parser, line)
                    return
                self._fields[name] = ColumnProfile()
            self._fields[name].add_json(value, parser.field_parser(name), line, depth + 1)

    def _refuse_wide_struct(self, parser: ColumnParser, line: int) -> None:
        if self.kinds == {"object"}:  # a column with mixed kinds is text
            advice = "declare it as a map" if parser.options.spark_rules else f"use --map {shlex.quote(self._path)}"
            raise parser.source.error(
                line, f"column {self._path!r} has more than {MAX_COLUMNS:,} fields; {advice}, or omit it with --drop"
            )

    @property
    def _path(self) -> str:
        """The name that --map takes for this field."""
        assert self._parser is not None
        return self._parser.name + self._path_suffix

    @property
    def _children(self) -> list[ColumnProfile]:
        return [*self._fields.values(), *filter(None, [self._item_profile, self._value_profile])]

    def map_paths(self) -> Iterator[str]:
        """Yield the paths of the objects, here or nested, to which --map has applied."""
        if self._value_profile:
            yield self._path
        for child in self._children:
            yield from child.map_paths()

    def advise_maps(self, notify: Notify) -> None:
        """Report the outermost structs, here or nested, whose fields seem to be data."""
        if self._parser is None or self._parser.options.spark_rules or len(self.kinds) > 1:
            return
        if self._has_data_as_keys():
            notify(
                f"column {self._path!r} is a struct of {len(self._fields):,} fields, such as "
                f"{short_repr(next(iter(self._fields)))}, so a file with other keys will be refused; "
                f"if the keys are data, create a topic with --map {shlex.quote(self._path)} instead"
            )
        else:
            for child in self._children:
                child.advise_maps(notify)

    def _has_data_as_keys(self) -> bool:
        """Return whether the keys of an object look like IDs, and its values would fit one type."""
        if not (keys_resemble_ids(self._fields) or keys_rarely_repeat(len(self._fields), self._largest_object)):
            return False
        value_kinds = {*profile.kinds for profile in self._fields.values()}
        return len(value_kinds) == 1 or value_kinds <= _NUMBER_KINDS or value_kinds <= _STRING_KINDS

    def json_type(self) -> pa.DataType:
        """Return a type in which pyarrow reads JSON values like those seen so far, and refuses other kinds."""
        if self.kinds & _STRING_KINDS:
            return pa.string()
        if self._value_profile:
            return pa.map_(pa.string(), self._value_profile.json_type())
        if "object" in self.kinds:
            return pa.struct([(name, profile.json_type()) for name, profile in self._fields.items()])
        if self._item_profile:
            return pa.list_(self._item_profile.json_type())
        if "fraction" in self.kinds:
            return pa.float64()
        return pa.bool_() if "boolean" in self.kinds else pa.int64() if "integer" in self.kinds else pa.null()

    def add_parsed(self, values: pa.Array, parser: ColumnParser) -> bool:
        """Record JSON values that pyarrow parsed in bulk. Return False if `add_json` must examine each value."""
        is_ = pa.types
        arrow_type = values.type
        if "text" in self.kinds or values.null_count == len(values):
            return True
        if is_.is_struct(arrow_type):
            pairs = zip(arrow_type.names, values.flatten(), strict=True)
            return all(self._fields[name].add_parsed(child, parser.field_parser(name)) for name, child in pairs)
        if is_.is_list(arrow_type) and self._item_profile:
            return self._item_profile.add_parsed(values.flatten(), parser)
        if is_.is_string(arrow_type):
            return not len(self._add_iso_times(values.drop_null(), parser))
        if is_.is_integer(arrow_type):
            self._add_integers(values)
        elif is_.is_floating(arrow_type):
            self._knows_scale = False
            if not pc.all(pc.is_finite(values)).as_py():
                self.kinds.add("non-finite")
        return True

    @property
    def _prefers_double(self) -> bool:
        """Whether a double keeps all values. Large integers prefer a decimal, since later ones may not be exact."""
        return self._fits_double and not self._has_large_integer

    @property
    def lacks_digits(self) -> bool:
        """Whether this or a nested field needs a decimal type, after `add_parsed` discarded the digits of fractions."""
        return not (self._prefers_double or self._knows_scale) or any(child.lacks_digits for child in self._children)

    def report(self, notify: Notify) -> None:
        """Report the guesses behind the type of this column and its nested fields."""
        if self._parser is None:
            return
        arrow_type = self._choose_type()
        examples = self._examples
        column = f"column {self._parser.name!r}"
        hint = f"--column {shlex.quote(self._parser.name)}:string keeps it as text"
        if pa.types.is_nested(arrow_type):
            for child in self._children:
                child.report(notify)
        elif arrow_type != pa.string():
            self._parser.conventions.report(self._parser.path, notify)
            if "number" in examples and self._parser.conventions.decimal_separator_of(self._parser.path) is None:
                notify(f"{column}: {examples['number']}; {hint}")
            if examples.keys() >= _VERSIONS.keys():
                notify(f"{column} is numeric, so 1.10 equals 1.1; if it holds versions, {hint}")
            if "offset" in examples:
                notify(f"{column}: {examples['offset']!r} is read with a UTC offset; if it is a range of times, {hint}")
        elif "range" in examples:
            notify(f"{column} is text, because {short_repr(examples['range'])} could be a range of times")
        elif self.kinds == {"integer"} and self._may_be_codes():
            notify(
                f"{column} is text, because {short_repr(examples['groups'])} could be a code or a list; "
                f"--decimal {'comma' if '.' in examples['groups'] else 'point'} reads it as a number"
            )
        elif len(self.kinds - {"t", "f"}) > 1:
            example = f", such as {short_repr(examples['text'])}" if "text" in examples else ""
            notify(f"{column} is text, because no other type keeps all its values{example}")

    @property
    def has_decimal_points(self) -> bool:
        return "." in self._decimal_separators and self._choose_type() != pa.string()

    def refuse_possible_lists(self) -> None:
        """Raise InputError if values such as 2,4 could be either lists or fractions with a decimal comma.

        Call this only if other columns use decimal points, which makes a decimal comma doubtful.
        """
        if (
            self._possible_list is None
            or self._decimal_separators
            or self.ambiguity
            or self._choose_type() == pa.string()
        ):
            return
        text, parser, line = self._possible_list
        if parser.options.decimal is None and not parser.conventions.has_semicolons:
            name = shlex.quote(parser.name)
            raise parser.source.error(
                line,
                f"column {parser.name!r}: {short_repr(text)} could be a list or a fraction, since other numbers have "
                f"decimal points; use --column {name}:string or --column {name}:double",
            )

    def _may_be_codes(self) -> bool:
        """Return whether integers with several separators may be codes instead of amounts.

        Versions, phone numbers and colours have a fixed number of groups, whereas amounts vary in size.
        """
        if "groups" not in self._examples or self._parser is None:
            return False
        is_dotted = "." in self._examples["groups"] and not self._parser.conventions.has_semicolons
        return len(self._group_counts) == 1 or is_dotted

    def arrow_type(self) -> pa.DataType:
        """Return the column's type. Raises InputError if it depends on an ambiguous value."""
        arrow_type = self._choose_type()
        if self.ambiguity is not None and arrow_type != pa.string():
            raise self.ambiguity
        return arrow_type

    def _choose_type(self) -> pa.DataType:
        """Return the narrowest type that holds all the recorded kinds of value, or else string."""
        kinds = self.kinds
        if kinds == {"object"} and self._value_profile:
            return pa.map_(pa.string(), self._value_profile.arrow_type())
        if kinds == {"object"} and self._fields:
            return pa.struct([(name, profile.arrow_type()) for name, profile in self._fields.items()])
        if kinds == {"list"} and self._item_profile:
            return pa.list_(self._item_profile.arrow_type())
        is_boolean = kinds <= {"boolean", "t", "f"} and ("boolean" in kinds or len(kinds) == 2)
        if is_boolean:
            return pa.bool_()
        if kinds in ({"date"}, {"local"}, {"date", "local"}, {"zoned"}):
            return _TIME_TYPES["local" if "local" in kinds else next(iter(kinds))]
        if kinds == {"integer"} and self._fits_int64:
            return pa.string() if self._may_be_codes() else pa.int64()
        is_numeric = kinds <= _NUMBER_KINDS and ("fraction" in kinds or kinds - {"non-finite"} == {"integer"})
        if is_numeric:
            if self._prefers_double:
                return pa.float64()
            if "non-finite" not in kinds and self._digits + self._scale <= _MAX_DECIMAL_DIGITS:
                return pa.decimal128(_MAX_DECIMAL_DIGITS, self._scale)
            if self._fits_double and "fraction" in kinds:
                return pa.float64()
        return pa.string()
