"""Text for the dates and times of Kafka Connect that no Arrow or Python type holds."""

from datetime import date, timedelta

_DAY_NS = 86_400 * 10**9
# The calendar repeats after one cycle.
_CYCLE_DAYS = 146_097
_CYCLE_YEARS = 400
# What Debezium sends for PostgreSQL's infinities depends on its version and on the unit.
_INFINITE_TIMESTAMPS = {
    9223372036825200000: "infinity",
    2**63 - 1: "infinity",
    -9223372036832400000: "-infinity",
    -(2**63): "-infinity",
}
_INFINITE_DATES = {2146033979: "infinity", -2147472692: "infinity", -2147472691: "-infinity"}


def date_text(days: int) -> str:
    """Format a date. As in ISO 8601, a year before 0 or after 9999 has a sign."""
    cycles, day_of_cycle = divmod(days, _CYCLE_DAYS)
    day = date(1970, 1, 1) + timedelta(day_of_cycle)
    year = day.year + cycles * _CYCLE_YEARS
    return _INFINITE_DATES.get(days) or f"{year:{'04' if 0 <= year <= 9999 else '+05'}}-{day:%m-%d}"


def clock_text(count: int, unit_ns: int) -> str:
    """Format a time. Its hours can be negative, or exceed a day."""
    seconds, nanos = divmod(abs(count) * unit_ns, 10**9)
    fraction = f".{nanos:09}".removesuffix("000") if nanos else ""
    return f"{'-' * (count < 0)}{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}{fraction}"


def timestamp_text(count: int, unit_ns: int) -> str:
    days, nanos = divmod(count * unit_ns, _DAY_NS)
    return _INFINITE_TIMESTAMPS.get(count) or f"{date_text(days)}T{clock_text(nanos, 1)}"
