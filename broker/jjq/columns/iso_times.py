"""ISO dates and times in text, for files, pipes and JSON rows: `parse_iso` reads one, and `cast_times` a column.

Each caller has its own policy for other spellings, nanoseconds, missing zones and text that `may_be_range`.
"""

import contextlib
import re
from datetime import UTC, date, datetime, time
lazy import zoneinfo

import pyarrow as pa

from jjq.base.clock import from_iso
from jjq.columns import compute as pc
from jjq.columns.coercion import first_out_of_range

_ISO = re.compile(
    r"""(?P<local>\d{4}-\d\d-\d\d(?:[T\ ]\d\d(?::\d\d(?::\d\d(?:[.,]\d+)?)?)?)?)
    (?: \ ?(?P<offset>Z|[-+]\d\d(?::?\d\d(?::\d\d)?)?) (?:\[[\w/+:-]+\]|\ [A-Z]{2,5}|\ [-+]\d{2,4})?
      | [\ \[](?P<name>UTC|GMT|[A-Z]\w+(?:/[\w+-]+)+)\]?
    )?""",
    re.ASCII | re.VERBOSE,
)
_USUAL_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT(?:[01]\d|2[0-3]):\d\d:\d\d(?:\.\d{1,6})?(Z|\+00:00)?", re.ASCII)
# Without seconds or a T, the end of 2024-03-04 09:00-10:00 is either a UTC offset or a second time.
OFFSET_OR_RANGE = r"^[^T:]* (\d\d?):?(\d\d)?\s?-(\d\d):?(\d\d)?$"
_OFFSET_OR_RANGE = re.compile(OFFSET_OR_RANGE)
# No zone is west of UTC-12, so this is always a second time.
_RANGE = re.compile(r"^[^T:]*[T ]\d\d?:?(\d\d)?\s?-(1[3-9]|2\d|12:?([1-5]|0[1-9]))")
_NANOSECONDS = re.compile(r"[.,]\d{6}0*[1-9]")
_RANGE_PROBLEM = "the value is a range of times, since no zone has that UTC offset; use a string column"


def may_be_range(text: str) -> bool:
    """Whether what looks like a UTC offset could be the end of a range of times, as in `09:00-10:00`."""
    if match := _OFFSET_OR_RANGE.match(text):
        start, end = (int(match[hour]) * 60 + int(match[hour + 1] or 0) for hour in (1, 3))
        if end > start:
            return True
    return _RANGE.match(text) is not None


def has_ranges(texts: pa.Array) -> bool:
    """Whether any text is certainly a range of times, as in `09:00-17:00`."""
    after_minutes = pc.binary_slice(texts.cast(pa.binary()), 16, 17)
    if pc.all(pc.starts_with(after_minutes, ":")).as_py():  # the common case, and much faster than the pattern
        return False
    return bool(pc.any(pc.match_substring_regex(texts, _RANGE.pattern)).as_py())


def parse_iso(text: str) -> date | None:
    """Parse ISO text as a date, or as a datetime truncated to microseconds.

    Returns None for text in another form. Raises ValueError for an invalid date, time or zone.
    """
    if (match := _ISO.fullmatch(text)) is None or _RANGE.match(text):
        return None
    if len(match["local"]) == 10:
        return date.fromisoformat(text)
    value = from_iso(match["local"] + (match["offset"] or ""))
    if not match["name"]:
        return value
    try:
        return value.replace(tzinfo=zoneinfo.ZoneInfo(match["name"]))
    except KeyError, OSError:
        raise ValueError(f"unknown time zone {match['name']}") from None


def midnight_date(value: object) -> date | None:
    """The date of a date, or of a midnight in UTC or without a zone. Returns None for anything else."""
    if isinstance(value, datetime):
        return value.date() if value.time() == time() and not value.utcoffset() else None
    return value if type(value) is date else None


def parse_exactly(text: str, kind: pa.DataType) -> date | None:
    """Parse ISO text for a date or timestamp column of type `kind`.

    Returns None if the text has another form, or if parsing it would drop digits or assume a UTC offset.
    """
    match = _ISO.fullmatch(text)
    # A zone name with a slash, such as Europe/Paris, does not state its UTC offset.
    if match is None or "/" in (match["name"] or "") or _NANOSECONDS.search(text) or may_be_range(text):
        return None
    value = parse_iso(text)
    if pa.types.is_date(kind):
        return midnight_date(value)
    if not isinstance(value, datetime) or (value.tzinfo is None) != (kind.tz is None):
        return None
    return value.astimezone(UTC) if kind.tz else value


def cast_times(values: pa.Array, kind: pa.DataType) -> pa.Array:
    """Casts to a date or timestamp type, accepting only the forms that Arrow does. Raises ValueError."""
    times = values.cast(kind)
    if first_out_of_range(times) is not None:
        raise ValueError("the time is outside the years 1 to 9999")
    if getattr(kind, "tz", None) and pa.types.is_string(values.type) and has_ranges(values):
        raise ValueError(_RANGE_PROBLEM)
    return times


def cast_time(text: str, kind: pa.DataType) -> date:
    """Parse one text as a date or timestamp, accepting only the forms that Arrow does. Raises ValueError."""
    # Fast path for the usual form. Group 1 is the UTC suffix, which must be present exactly if the column is UTC.
    if (
        (match := _USUAL_TIMESTAMP.fullmatch(text))
        and pa.types.is_timestamp(kind)
        and kind.unit == "us"
        and kind.tz == (match[1] and "UTC")
    ):
        with contextlib.suppress(ValueError):  # pyarrow explains the problem
            return datetime.fromisoformat(text)
    if _RANGE.match(text):
        raise ValueError(_RANGE_PROBLEM)
    try:
        value: date = pa.scalar(text).cast(kind).as_py()
    except OverflowError as error:
        raise ValueError(f"{text} is outside the years 1 to 9999") from error
    except pa.ArrowInvalid as error:
        if "expected a zone offset" in str(error):  # Arrow advises a function of its own
            raise ValueError(f"{text!r} needs a time zone, as in '2024-05-01T10:00:00Z'") from error
        raise
    return value
