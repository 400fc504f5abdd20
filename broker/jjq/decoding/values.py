"""Converts decoded values to a column's type. Unlike a direct write, it accepts the forms that producers often use."""

import json
import re
import zoneinfo
from collections.abc import Callable, Container, Iterable
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import ROUND_FLOOR, Decimal
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.base.clock import EARLIEST_US, EPOCH, LATEST_US
from jjq.columns.coercion import decimal_rescaler
from jjq.columns.iso_times import midnight_date, parse_iso
from jjq.columns.json_values import BOOLEANS, NON_FINITE, decode_base64, fit_json_value
from jjq.columns.json_values import as_number as as_number
from jjq.columns.json_values import json_text as json_text
from jjq.columns.json_values import map_entries_of as map_entries_of
from jjq.columns.provisional import is_inferred, known_type
from jjq.columns.schema import MAX_DIGITS, match_names
from jjq.errors import SchemaMismatch

type Convert = Callable[[Any], Any]
_SAFE_DIGITS = 15
_DOUBLE_DIGITS = 17
_SAFE_EXPONENT = 300
MICROSECONDS = {"s": Decimal(1_000_000), "ms": Decimal(1000), "us": Decimal(1), "ns": Decimal("0.001")}
_EXTRA_DIGITS = re.compile(r"(?<=\.\d{6})\d+")
_MICROSECOND = timedelta(microseconds=1)


class UnfitValue(ValueError):
    """A value does not fit its column. `path` names the column and its nested fields."""

    def __init__(self, problem: str) -> None:
        self.problem = problem
        self.path = list[str]()

    def __str__(self) -> str:
        return f"column {short_repr('.'.join(self.path))}: {self.problem}" if self.path else self.problem

    @staticmethod
    def in_field(name: str | None, error: Exception) -> UnfitValue:
        """The error of a field's value, as an error of the object that has the field."""
        unfit_error = error if isinstance(error, UnfitValue) else UnfitValue(str(error))
        unfit_error.path[:0] = [] if name is None else [name]
        return unfit_error


class SchemaOutgrown(UnfitValue):
    """A value may fit after adding a field or widening a number."""


class NewField(SchemaOutgrown):
    """A value has a field that the schema lacks."""


def _needs_matching(names: Iterable[str], field_names: Container[str], folded_names: Container[str]) -> bool:
    return any(name not in field_names and name.lower() in folded_names for name in names)


def parse_time(text: str) -> date | None:
    """An ISO date, or a datetime cut to microseconds. Returns None for any other text."""
    try:
        return parse_iso(text)
    except ValueError:
        return None


def fits_double(number: Decimal) -> bool:
    """Whether a double preserves a number's digits, when printed in its shortest form or with as many digits."""
    _, digits, exponent = number.as_tuple()
    if len(digits) <= _SAFE_DIGITS and abs(number.adjusted()) < _SAFE_EXPONENT:
        return True
    if exponent == 0:
        return abs(number) <= 1 << 53
    count = _significant_digits(number)
    double = float(number)
    return count <= _DOUBLE_DIGITS and number in (Decimal(repr(double)), Decimal(f"{double:.{count - 1}e}"))


def _significant_digits(number: Decimal) -> int:
    return len(bytes(number.as_tuple().digits).rstrip(b"\0")) or 1


def _unfit_error(value: Any, kind: pa.DataType, error: type[UnfitValue] = UnfitValue) -> UnfitValue:
    text = json_text(value)
    return error(f"{text if len(text) <= 80 else text[:77] + '...'} does not fit {kind}")


def _to_text(value: Any) -> str:
    if type(value) is float:
        return json.dumps(value)  # NaN and the infinities as they were sent
    if type(value) is not str:
        value = value.isoformat() if isinstance(value, (date, time)) else json_text(value)
    if not value.isascii():
        value.encode()  # fails for a lone surrogate
    return str(value)


class Converters:
    """Builds functions that take a value other than None, and return one that `pa.array` stores unchanged.

    They raise UnfitValue or another ValueError. With `ignore_new`, unknown fields are left out. If types `can_change`,
    a number such as 2.0 outgrows an inferred integer.
    """

    def __init__(self, epoch_unit: str | None, timezone: str | None, ignore_new: bool, can_change: bool) -> None:
        self.epoch_unit = epoch_unit
        self._ignore_new = ignore_new
        self._can_change = can_change
        self.zone: tzinfo | None = zoneinfo.ZoneInfo(timezone) if timezone else None

    def for_field(self, field: pa.Field) -> Convert:
        return self.for_type(known_type(field), is_inferred(field))

    def for_type(self, kind: pa.DataType, inferred: bool = False) -> Convert:
        """Return the function that converts a parsed value for a column of this type."""
        if inferred and pa.types.is_floating(kind):
            return _to_exact_double
        if inferred and self._can_change and pa.types.is_int64(kind):
            return _to_inferred_integer
        if pa.types.is_null(kind):
            return _raise_outgrown
        if pa.types.is_string(kind):
            return _to_text
        if pa.types.is_struct(kind):
            return self._struct_converter(kind)
        if pa.types.is_list(kind):
            return self._list_converter(kind, inferred)
        if pa.types.is_map(kind):
            return self._map_converter(kind, inferred)
        if pa.types.is_integer(kind):
            return _integer_converter(kind)
        if pa.types.is_decimal(kind):
            return _decimal_converter(kind)
        if pa.types.is_floating(kind):
            return _float_converter(kind)
        if pa.types.is_timestamp(kind):
            return self._timestamp_converter(kind, inferred)
        return lambda value: self._convert_other_type(value, kind)

    def _struct_converter(self, kind: pa.DataType) -> Convert:
        """Return the function that converts an object to a struct, matching field names in any case."""
        fields = {field.name: self.for_field(field) for field in kind}
        folded_names = {name.lower() for name in fields}

        def convert(value: Any) -> dict[str, Any]:
            if type(value) is not dict:
                raise _unfit_error(value, kind)
            row = {}
            name = None
            try:
                if not value.keys() <= fields.keys() and _needs_matching(value, fields, folded_names):
                    value = dict(zip(match_names(list(value), list(fields)), value.values(), strict=True))
                for name, field_value in value.items():
                    if field_value is None:
                        continue
                    if name in fields:
                        row[name] = fields[name](field_value)
                    elif not self._ignore_new:
                        raise NewField("it is not in the schema")
            except (ValueError, ArithmeticError) as error:
                raise UnfitValue.in_field(name, error) from None
            return row

        return convert

    def _list_converter(self, kind: pa.DataType, inferred: bool) -> Convert:
        convert_item = self.for_type(kind.value_type, inferred)

        def convert(value: Any) -> list[Any]:
            if type(value) is not list:
                raise _unfit_error(value, kind)
            return [None if item is None else convert_item(item) for item in value]

        return convert

    def _map_converter(self, kind: pa.DataType, inferred: bool) -> Convert:
        convert_key = self.for_type(kind.key_type)
        convert_item = self.for_type(kind.item_type, inferred)
        # A map whose item type is still unknown stands for empty objects, so it does not accept a list of pairs.
        takes_pairs = not pa.types.is_null(kind.item_type)

        def convert(value: Any) -> list[Any]:
            if (pairs := map_entries_of(value)) is None or not (takes_pairs or type(value) is dict):
                raise _unfit_error(value, kind)
            return [(convert_key(name), None if item is None else convert_item(item)) for name, item in pairs]

        return convert

    def _to_microseconds(self, number: int | Decimal) -> int:
        if self.epoch_unit is None:
            raise UnfitValue(f"{number} is a number, and no epoch unit (s, ms, us or ns) is declared")
        microseconds = number * MICROSECONDS[self.epoch_unit]
        if not EARLIEST_US <= microseconds <= LATEST_US:
            raise UnfitValue(f"{number} {self.epoch_unit} is outside the years 1 to 9999")
        return int(microseconds.to_integral_value(ROUND_FLOOR))

    def _timestamp_converter(self, kind: pa.DataType, inferred: bool) -> Convert:
        """Return the function that converts ISO text, a date, a datetime or an epoch number to microseconds.

        An `inferred` column with a zone refuses a time that has none, unless a time zone is configured.
        """
        has_zone = kind.tz is not None

        def convert(value: Any) -> int:
            parsed_value = parse_time(value) if type(value) is str else value
            if not isinstance(parsed_value, date):
                if (number := as_number(value)) is None:
                    raise _unfit_error(value, kind)
                return self._to_microseconds(number)
            moment = parsed_value if isinstance(parsed_value, datetime) else datetime.combine(parsed_value, time())
            if moment.tzinfo is None:
                # A bare date is exempt: `moment` is then a new object.
                if inferred and has_zone and self.zone is None and moment is parsed_value:
                    raise UnfitValue(f"{value} has no time zone, unlike the column's other times; set timezone")
                moment = moment.replace(tzinfo=self.zone if has_zone and self.zone else UTC)
            elif not has_zone:
                if self.zone is None:
                    raise UnfitValue(f"{value} has a time zone, but the column has local times and no zone is declared")
                moment = moment.astimezone(self.zone).replace(tzinfo=UTC)
            if not EARLIEST_US <= (count := (moment - EPOCH) // _MICROSECOND) <= LATEST_US:
                raise UnfitValue(f"{value} is outside the years 1 to 9999")
            return count

        return convert

    def _convert_other_type(self, value: Any, kind: pa.DataType) -> Any:
        """Convert a value for a boolean, binary, date, time or duration column."""
        value_type = type(value)
        if pa.types.is_boolean(kind) and value_type is bool:
            return value
        if pa.types.is_boolean(kind) and value_type is str and value in BOOLEANS:
            return BOOLEANS[value]
        if pa.types.is_binary(kind):
            if value_type is bytes:
                return value
            if value_type is str:
                return value.encode()
            if value_type is dict:
                return decode_base64(value)
        if pa.types.is_date(kind):
            moment = parse_time(value) if value_type is str else value
            if day := midnight_date(moment):
                return day
        if pa.types.is_time(kind):
            if value_type is time:
                return value
            if value_type is str:
                return fit_json_value(_EXTRA_DIGITS.sub("", value), kind)
        if pa.types.is_duration(kind) and value_type is timedelta:
            return value // _MICROSECOND
        if pa.types.is_duration(kind) and (number := as_number(value)) is not None:
            return self._to_microseconds(number)
        raise _unfit_error(value, kind)


def _integer_converter(kind: pa.DataType) -> Convert:
    limit = 1 << (kind.bit_width - 1)

    def convert(value: Any) -> int:
        if type(value) is int and -limit <= value < limit:
            return value
        if (number := as_number(value)) is None:
            raise _unfit_error(value, kind)
        if not -limit <= number < limit or number != int(number):
            raise _unfit_error(value, kind, SchemaOutgrown)
        return int(number)

    return convert


def _decimal_converter(kind: pa.DataType) -> Convert:
    rescale = decimal_rescaler(kind)

    def convert(value: Any) -> Decimal:
        if (number := as_number(value)) is None:
            raise _unfit_error(value, kind)
        try:
            return rescale(number)
        except ValueError:
            raise _unfit_error(value, kind, SchemaOutgrown if kind.precision < MAX_DIGITS else UnfitValue) from None

    return convert


def _float_converter(kind: pa.DataType) -> Convert:
    """Return the function that converts a number or its text to a float. Integers must convert exactly."""
    is_float32 = kind == pa.float32()
    exact_limit = 1 << (24 if is_float32 else 53)

    def convert(value: Any) -> float:
        if isinstance(value, Decimal) and -exact_limit < (double := float(value)) < exact_limit:
            return double
        if (number := as_number(value)) is None:
            if type(value) is float or (type(value) is str and NON_FINITE.fullmatch(value)):
                return float(value)
            raise _unfit_error(value, kind)
        try:
            return float(fit_json_value(number, kind))
        except ValueError, ArithmeticError:
            raise _unfit_error(value, kind, SchemaOutgrown if is_float32 else UnfitValue) from None

    return convert


_to_double = _float_converter(pa.float64())
_to_int64 = _integer_converter(pa.int64())


def _raise_outgrown(_: Any) -> Any:
    raise SchemaOutgrown("it has only had empty values, and has no type for this one")


def _to_inferred_integer(value: Any) -> Any:
    if type(value) is float or (isinstance(value, Decimal) and fits_double(value)):
        raise _unfit_error(value, pa.int64(), SchemaOutgrown)
    return _to_int64(value)


def _to_exact_double(value: Any) -> Any:
    double = _to_double(value)
    if type(value) is not float and isinstance(number := as_number(value), Decimal) and not _may_be_double(number):
        raise UnfitValue(
            f"{_unfit_error(value, pa.float64())} without rounding; to allow that, declare the column's type"
        )
    return double


def _may_be_double(number: Decimal) -> bool:
    """Whether a number may have been printed from a double, so that storing it as a double loses nothing.

    RapidJSON and Java 17 print digits that identify a double without being the nearest ones. Such text cannot be told
    from an exact decimal of the same length. A fraction is therefore accepted if it is below 10^13, where rounding
    cannot change the hundredths.
    """
    if fits_double(number):
        return True
    if abs(number) >= 1 << 53:
        return _significant_digits(number) <= _DOUBLE_DIGITS + 1 and number == number.to_integral_value()
    return _significant_digits(number) <= _DOUBLE_DIGITS and -_SAFE_EXPONENT < number.adjusted() < 13


def reason_of(error: Exception) -> str:
    """Why a record was rejected, as text that any store and terminal can take."""
    if isinstance(error, SchemaMismatch):
        text = error.message
    elif isinstance(error, RecursionError):
        text = "it is nested too deeply"
    else:
        text = str(error) or type(error).__name__
    characters = (char if char.isprintable() else ascii(char).strip("'") for char in text[:1000])
    return "".join(characters)
