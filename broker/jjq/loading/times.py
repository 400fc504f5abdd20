"""Parses dates and times. General-purpose parsers guess missing parts and the order of day and month; this does not."""

import contextlib
import datetime as dt
import functools
import re
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from jjq.columns.iso_times import may_be_range, parse_iso
from jjq.loading.options import AmbiguousValue

_MONTH_NAMES = "january february march april may june july august september october november december"
_MONTHS = {name[:size]: number for number, name in enumerate(_MONTH_NAMES.split(), 1) for size in (3, 4, None)}
_WEEKDAY = r"(?:(?:mon|tues?|wed(?:nes)?|thu(?:rs)?|fri|sat(?:ur)?|sun)(?:day)?,? )?"
_TIME = (
    r"(?:(?:T|:|,?\s+)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
    r"\s?(?P<half>[AP]M)?\s?(?P<zone>Z|UTC|GMT|[-+]\d\d(?::?\d\d)?)?)?"
)
_SPELLINGS = [
    re.compile(date + _TIME, re.IGNORECASE)
    for date in (
        r"(?P<year>\d{4})([-/])(?P<month>\d\d?)\2(?P<day>\d\d?)",
        r"(?P<day>\d\d?)(?P<separator>[-/.])(?P<month>\d\d?)\2(?P<year>\d{4})",
        r"(?P<year>\d{4})\.(?P<month>\d\d)\.(?P<day>\d\d)",
        r"(?P<year>(?:19|20)\d\d)(?P<month>\d\d)(?P<day>\d\d)",
        _WEEKDAY + r"(?P<day>\d\d?)\.?[-/ ](?P<month>[a-z]{3,9})[.,]?[-/ ](?P<year>\d{4})",
        _WEEKDAY + r"(?P<month>[a-z]{3,9})\.? (?P<day>\d\d?)(?:st|nd|rd|th)?,? (?P<year>\d{4})",
    )
]
# Dates that prove an order, for Arrow's regex engine.
ORDER_PATTERNS = {
    "day": r"^(1[3-9]|2\d|3[01])[-/.](0?[1-9]|1[0-2])[-/.]\d{4}\b",
    "month": r"^(0?[1-9]|1[0-2])[-/.](1[3-9]|2\d|3[01])[-/.]\d{4}\b",
}


class _DateFormat(NamedTuple):
    order: str  # "day" or "month" if the format starts with that number, and otherwise empty
    has_dots: bool
    has_time: bool


class TimeRange(AmbiguousValue):
    """The value could be a range of times, which only a text column holds."""


class DateOrder(Protocol):
    """Whether the dates of a column start with the "day" or the "month". Both methods raise AmbiguousValue."""

    def prove_order(self, order: str, separator: str) -> None: ...

    def choose_order(self, text: str, separator: str) -> str: ...


def parse_time(text: str, formats: Sequence[str], column: DateOrder) -> dt.date:
    """Return a date, or a datetime if the text has a time of day. Raises ValueError."""
    if formats and (declared_time := _parse_with_formats(text, formats, column)):
        return declared_time
    match = next(filter(None, (spelling.fullmatch(text) for spelling in _SPELLINGS)), None)
    if match is None:
        raise ValueError("is not a recognised date; describe it with --date-format, as in %d/%m/%y")
    day = int(match["day"])
    month = int(match["month"]) if match["month"].isdigit() else _MONTHS.get(match["month"].lower(), 0)
    if "separator" in match.re.groupindex and _choose_order(match, formats, column) == "month":
        day, month = month, day
    if match["zone"] and may_be_range(text):
        raise TimeRange(
            "could be a range of times; use a string column, or a --date-format with %z if it has a UTC offset"
        )
    if (match["fraction"] or "")[6:].strip("0"):
        raise ValueError("has nanoseconds, which a timestamp cannot hold; use a string column")
    try:
        date = dt.date(int(match["year"]), month, day)
        value = date if match["hour"] is None else parse_iso(f"{date}T{_iso_time_of_day(match)}")
    except ValueError as error:
        raise ValueError(f"is not a valid date or time ({error})") from None
    if value is None:  # digits outside ASCII
        raise ValueError("is not a valid time")
    return value


def _parse_with_formats(text: str, formats: Sequence[str], column: DateOrder) -> dt.date | None:
    """Parse text with the --date-format patterns, or return None if none fits.

    If two patterns disagree on the day and the month, the column's other dates decide.
    """
    time_by_order: dict[str, dt.date] = {}
    for pattern in formats:
        with contextlib.suppress(ValueError):
            time = dt.datetime.strptime(text, pattern)  # noqa: DTZ007 - the caller applies the zone
            description = _describe_format(pattern)
            time_by_order.setdefault(description.order, time if description.has_time else time.date())
    if time_by_order.keys() >= {"day", "month"} and time_by_order["day"] != time_by_order["month"]:
        return time_by_order[column.choose_order(text, "/")]
    # If both orders were declared but only one fits, this value proves the column's order.
    declared_orders = {_describe_format(pattern).order for pattern in formats}
    if len(time_by_order) == 1 and "" not in time_by_order and {"day", "month"} <= declared_orders:
        column.prove_order(next(iter(time_by_order)), "/")
    return next(iter(time_by_order.values()), None)


@functools.lru_cache(64)
def _describe_format(date_format: str) -> _DateFormat:
    """Finds what a format holds by writing a sample, because many directives, such as %T and %D, stand for others."""
    midnight = dt.datetime(1999, 11, 23, tzinfo=dt.UTC)
    sample = midnight.strftime(date_format)
    afternoon = midnight.replace(hour=13, minute=14, second=15)
    return _DateFormat(
        order={"23": "day", "11": "month"}.get(sample[:2], ""),
        has_dots=sample[2:3] == ".",
        has_time=afternoon.strftime(date_format) != sample,
    )


def _choose_order(match: re.Match[str], formats: Sequence[str], column: DateOrder) -> str:
    """Return whether a numeric date such as 03/04/2024 starts with the "day" or the "month"."""
    first_number = int(match["day"])
    second_number = int(match["month"])
    separator = match["separator"]
    # Formats with dots apply only to dates with dots, and other formats only to other dates.
    descriptions = map(_describe_format, formats)
    declared_orders = {description.order for description in descriptions if description.has_dots == (separator == ".")}
    declared_orders.discard("")
    if len(declared_orders) == 1:
        return declared_orders.pop()
    # The order does not matter if the date is the same in both orders, or invalid in both.
    if first_number == second_number or min(first_number, second_number) > 12 or not min(first_number, second_number):
        return "day"
    if max(first_number, second_number) <= 12:
        return column.choose_order(match[0], separator)
    order = "month" if second_number > 12 else "day"
    column.prove_order(order, separator)
    return order


def _iso_time_of_day(match: re.Match[str]) -> str:
    hour = int(match["hour"])
    if match["half"]:
        if hour > 12:
            raise ValueError("hour must be in 1..12")
        hour = hour % 12 + (12 if match["half"].upper() == "PM" else 0)
    zone = match["zone"] or ""
    seconds = f"{match['second'] or '00'}.{match['fraction'] or '0'}"
    return f"{hour:02}:{match['minute']}:{seconds}{'Z' if zone.isalpha() else zone}"


def to_date(value: dt.date) -> dt.date:
    if not isinstance(value, dt.datetime):
        return value
    if value.time() != dt.time() or value.utcoffset():
        raise ValueError("has a time of day")
    return value.date()


def to_timestamp(value: dt.date, zoned: bool, zone: dt.tzinfo | None) -> dt.datetime:
    """Convert a date or datetime for a timestamp column, which has a time zone if `zoned` is true.

    `zone` is the time zone in which local times are interpreted.
    """
    time = value if isinstance(value, dt.datetime) else dt.datetime.combine(value, dt.time())
    if (time.tzinfo is not None) != zoned:
        if zone is None:
            problem = "has no time zone" if zoned else "has a time zone, but the column holds local times"
            raise AmbiguousValue(f"{problem}; use --timezone, as in --timezone UTC")
        if not zoned:
            return time.astimezone(zone).replace(tzinfo=None)
        time = time.replace(tzinfo=zone)
        if time.utcoffset() != time.replace(fold=1).utcoffset():
            raise AmbiguousValue(f"is skipped or repeated by a clock change in {zone}; add its UTC offset")
    return time.astimezone(dt.UTC) if zoned else time
