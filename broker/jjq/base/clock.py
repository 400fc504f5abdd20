"""Timestamps and durations: reading the clock, parsing and formatting."""

import functools
import re
import socket
import time
from datetime import UTC, date, datetime, timedelta
from types import SimpleNamespace
from typing import cast

from jjq.base.checks import MAX_INT, check_int, short_repr
from jjq.errors import InvalidArgument

_UNITS = {
    "us": 1, "microsecond": 1, "ms": 1_000, "millisecond": 1_000, "s": 1_000_000, "sec": 1_000_000, "second": 1_000_000,
    "m": 60_000_000, "min": 60_000_000, "minute": 60_000_000, "h": 3_600_000_000, "hour": 3_600_000_000,
    "d": 86_400_000_000, "day": 86_400_000_000, "w": 604_800_000_000, "week": 604_800_000_000,
}  # fmt: skip
_RELATIVE_TIME = re.compile(r"^([+-])\s*(\d+(?:\.\d+)?)\s*([a-zA-Z]+)$")
_DURATION = re.compile(r"^(\d+(?:\.\d+)?)\s*([a-zA-Z]+)$")
_UNIT_NAMES = "us, ms, s, min, h, d or w"
# Also matches a bare date, so that it gets the error about a missing time zone.
_ISO = re.compile(r"^\d{4}-\d{2}-\d{2}([T ].*)?$")
_OFFSET_OVER_59 = re.compile(r"[T ].*[-+]\d\d(:?\d\d)?:?[6-9]\d(:?\d\d)?$")

MINUTE_US = _UNITS["minute"]
EARLIEST_US = -62_135_596_800_000_000  # 0001-01-01, the minimum of Python's datetime
LATEST_US = 253_402_300_799_999_999  # 9999-12-31
_SKEW_US = 2_000_000  # how far the "now" of another machine may be ahead

# Present-day seconds and milliseconds, misread as microseconds, fall in 1970 to 1973.
SUSPICIOUS_US = range(100_000_000, 100_000_000_000_000)
_CURRENT_CENTURY_S = range(978_307_200, 4_102_444_800)  # the years 2001 to 2099, in seconds
_NANOSECONDS = range(LATEST_US + 1, 4_102_444_800_000_000_000)  # the years 1978 to 2099

# For deadlines that threads share. In an application's tests, freezegun replaces `time.monotonic` and its aliases with a
# clock that is frozen or real depending on the depth of the call.
monotonic = functools.partial(time.monotonic)
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# For tables that a module builds when it loads, which may be while freezegun has replaced these classes.
REAL_CLASSES = SimpleNamespace(date=date, datetime=datetime)


def from_iso(text: str) -> datetime:
    """Parse an ISO time, refusing an invalid offset such as +05:75, which `fromisoformat` would read as +06:15."""
    moment = datetime.fromisoformat(text)
    if moment.utcoffset() and _OFFSET_OVER_59.search(text):
        raise ValueError("the minutes and seconds of a UTC offset must be in 0..59")
    return moment


def now_us() -> int:
    """Return microseconds since the epoch. The clock can go back, so clamp the result where order matters."""
    return time.time_ns() // 1000


def host() -> str:
    return socket.gethostname()


def to_us(moment: datetime) -> int:
    """Convert an aware datetime to microseconds since the epoch. Raises InvalidArgument for a naive one."""
    if moment.tzinfo is None:
        raise InvalidArgument(
            f"{moment.isoformat(sep=' ')} has no time zone; write {moment.isoformat()}Z for UTC, or add the "
            "correct zone"
        )
    return (moment - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1)


def check_timestamp_us(value: datetime | int) -> int:
    """Validate a producer's timestamp and return it in microseconds."""
    if isinstance(value, datetime):
        return to_us(value)
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidArgument(
            f"a timestamp must be a datetime with a zone, or microseconds since the epoch, not {short_repr(value)}"
        )
    if problem := timestamp_problem(value):
        raise InvalidArgument(
            f"timestamp {short_repr(value)} {problem}; pushes take microseconds, or a time with a zone"
        )
    return value


def await_instant(ts_us: int, clock_us: int) -> bool:
    """Sleep until a clock that now shows `clock_us` has passed `ts_us`. Return False at once if that is far ahead."""
    if 0 <= (ahead_us := ts_us - clock_us) <= _SKEW_US:
        time.sleep((ahead_us + 1) / 1e6)
    return ahead_us <= _SKEW_US


def check_seek_time_us(value: object) -> int:
    """Validate the target of a seek by time, in microseconds."""
    if isinstance(value, (str, date)) or check_int(value, "a timestamp in microseconds", -MAX_INT) in SUSPICIOUS_US:
        description = (
            short_repr(value)
            if isinstance(value, (str, date))
            else f"{value}, which looks like seconds or milliseconds"
        )
        raise InvalidArgument(
            f"the time to seek must be in microseconds since 1970, not {description}; use resolve for a time with a "
            "zone or a relative time such as '-10 minutes'"
        )
    return cast(int, value)


def timestamp_problem(us: int) -> str | None:
    """Explain why `us` is implausible as microseconds since the epoch, or return None."""
    if us in SUSPICIOUS_US:
        return "looks like seconds or milliseconds"
    if EARLIEST_US <= us <= LATEST_US:
        return None
    return "looks like nanoseconds" if us in _NANOSECONDS else "is outside the years 1 to 9999"


def guess_instant(number: int) -> str | None:
    """Return the ISO time in 2001 to 2099 that `number` denotes in s, ms, µs or ns, if any. At most one unit fits."""
    for unit in (1, 1_000, 1_000_000, 1_000_000_000):
        if _CURRENT_CENTURY_S.start <= number // unit < _CURRENT_CENTURY_S.stop:
            return f"{datetime.fromtimestamp(number // unit, UTC):%Y-%m-%dT%H:%M:%SZ}"
    return None


def from_us(us: int) -> datetime:
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=us)


def format_iso(us: int) -> str:
    """Format a time as `2026-01-31T12:00:00.000000Z`, which sorts as text and parses back to the same microsecond."""
    return from_us(us).isoformat(timespec="microseconds").replace("+00:00", "Z")


def parse_instant(text: str, now: int | None = None) -> int | None:
    """Parse an ISO-8601 time or a relative time (`-10 minutes`) to epoch microseconds. Return None for other text.

    Raises InvalidArgument for an ISO-8601 time without a zone and for a relative time with an unknown unit.
    """
    text = text.strip()
    if match := _RELATIVE_TIME.match(text):
        sign, amount, unit = match.groups()
        unit_us = _parse_unit(unit, "a relative time", text)
        delta = _to_microseconds(float(amount), unit_us, "a time relative to now")
        return (now_us() if now is None else now) + (delta if sign == "+" else -delta)
    if _ISO.match(text):
        try:
            moment = from_iso(text)
        except ValueError as error:
            raise InvalidArgument(f"{text!r} is not an ISO-8601 time: {error}") from error
        return to_us(moment)
    return None


def is_time_unit(name: str) -> bool:
    """Whether a word is a unit of time, as in `-10 minutes`."""
    return _unit_us(name.lower()) is not None


def _parse_unit(unit: str, subject: str, text: str) -> int:
    """Return the microseconds in the unit of `text`. Raises InvalidArgument if the unit is unknown or ambiguous."""
    if unit == "M":
        raise InvalidArgument(
            f"{subject} cannot be {short_repr(text)}, because M may mean minutes or months; use {_UNIT_NAMES}, as in "
            "'3 min' or '90 d'"
        )
    unit_us = _unit_us(unit.lower())
    if unit_us is None:
        raise InvalidArgument(
            f"{subject} has the unknown unit {short_repr(unit)} in {short_repr(text)}; use {_UNIT_NAMES}"
        )
    return unit_us


def _unit_us(name: str) -> int | None:
    """Return the microseconds in a singular or plural unit. `ms` is not the plural of `m`."""
    return _UNITS.get(name) or _UNITS.get(name.removesuffix("s"))


def parse_duration(value: timedelta | str | int | float | None, name: str) -> int | None:
    """Convert a timedelta, text such as `7 days`, or a number of seconds to microseconds. None stays None."""
    if value is None:
        return None
    if isinstance(value, timedelta):
        us = value // timedelta(microseconds=1)
    elif isinstance(value, (int, float)) and not isinstance(value, bool):
        us = _to_microseconds(value, 1_000_000, name)
    elif match := _DURATION.match(str(value).strip()):
        amount, unit = match.groups()
        us = _to_microseconds(float(amount), _parse_unit(unit, name, str(value)), name)
    else:
        raise InvalidArgument(f"{name} must be a duration such as '7 days' or '90 s', not {short_repr(value)}")
    if not 0 < us <= MAX_INT:
        raise InvalidArgument(f"{name} must be positive and at most 146,000 years, not {short_repr(value)}")
    return us


def format_duration(us: int) -> str:
    """Format microseconds for `parse_duration`, in the largest exact unit: `7 days`, `90 min`."""
    unit = next(name for name in ("day", "hour", "min", "s", "ms", "us") if us % _UNITS[name] == 0)
    count = us // _UNITS[unit]
    return f"{count} {unit}{'s' if unit in ('day', 'hour') and count != 1 else ''}"


def _to_microseconds(amount: float, unit_us: int, name: str) -> int:
    """Convert an amount to microseconds, rejecting NaN and overflow."""
    if not -MAX_INT <= amount * unit_us <= MAX_INT:
        raise InvalidArgument(f"{name} must be at most 146,000 years, not {short_repr(amount)}")
    return int(amount * unit_us)
