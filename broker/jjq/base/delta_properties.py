"""The names and values of Delta Lake's table properties that say how long a table's past stays readable."""

import re

from jjq.base.checks import MAX_INT

CHANGE_FEED_PROPERTY = "delta.enableChangeDataFeed"
FILES_PROPERTY = "delta.deletedFileRetentionDuration"
LOG_PROPERTY = "delta.logRetentionDuration"
_UNITS_US = {
    "week": 604_800_000_000, "day": 86_400_000_000, "hour": 3_600_000_000, "minute": 60_000_000, "second": 1_000_000,
    "millisecond": 1000, "microsecond": 1,
}  # fmt: skip
_TERM = rf"(\d+(?:\.\d+)?)\s+({'|'.join(_UNITS_US)})s?"


def parse_interval_us(text: str) -> int | None:
    """Convert text such as `interval 30 days` to microseconds. Return None if it is not an interval."""
    if not re.fullmatch(rf"\s*(interval\s+)?({_TERM}\s*)+", text.lower()):
        return None
    total_us = sum(float(number) * _UNITS_US[unit] for number, unit in re.findall(_TERM, text.lower()))
    return round(min(total_us, MAX_INT))
