"""Options and errors of file loading."""

import datetime as dt
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
lazy import zoneinfo

from jjq.errors import InvalidArgument, JjqError

FORMATS = ("lines", "json", "csv", "parquet", "arrow")
QUOTING = ("double", "backslash", "none")
DECIMAL_SEPARATORS = {"point": ".", "comma": ","}


class InputError(JjqError):
    """The input is unreadable, malformed or ambiguous."""

    code = "input"


class EmptyInput(InputError):
    """A CSV file has no header. Among several files, such as the parts of an export, it can be skipped."""


class OptionError(InvalidArgument):
    """An option is invalid or does not suit the input."""

    code = "usage"


class AmbiguousValue(ValueError):
    """A value has several meanings. Unlike a malformed value, it is never dropped or replaced with null."""


class NewKey(ValueError):
    """An object has a key that its struct lacks, and the struct's fields seem to be data."""


@dataclass(frozen=True)
class ReadOptions:
    """How to read files. Each field matches a command-line flag, and None means that the setting is detected."""

    file_format: str | None = None
    encoding: str | None = None
    delimiter: str | None = None
    quoting: str | None = None
    no_header: bool = False
    header_line: int | None = None
    skip_rows: int | None = None
    skip_footer: int | None = None
    keep_empty_rows: bool = False
    null: Sequence[str] = ()
    decimal: str | None = None
    date_format: Sequence[str] = ()
    timezone: dt.tzinfo | None = None
    rename: Mapping[str, str] = field(default_factory=dict)
    drop: Sequence[str] = ()
    batch_bytes: int = 4 << 20
    max_record_bytes: int = 64 << 20
    malformed: str = "fail"  # or "null" or "drop"
    # As in Spark's readers: JSON and Parquet may have extra fields, JSON has epoch seconds and base64 bytes,
    # and the CSV text for null also counts in quotes.
    spark_rules: bool = False
    skip_empty_rows: bool = False
    from_export: bool = False
    maps: Sequence[str] = ()  # the paths of the JSON objects whose inferred type is a map


def parse_delimiter(text: str) -> str:
    delimiter = text.replace("\\t", "\t")
    if not delimiter or set(delimiter) & set('"\r\n'):
        raise OptionError(f"invalid delimiter {text!r}; use a character such as ';' or '\\t'")
    return delimiter


def parse_encoding(text: str) -> str:
    try:
        "a".encode(text)
    except LookupError, ValueError:
        raise OptionError(f"unknown encoding {text!r}; use a name such as utf-8, windows-1252 or shift_jis") from None
    return text


def parse_timezone(text: str) -> dt.tzinfo:
    offset = text.upper().removeprefix("UTC").removeprefix("GMT")
    try:
        if text and offset[:1] in "Z+-" and (zone := dt.time.fromisoformat(f"00:00{offset or 'Z'}").tzinfo):
            return zone
        return zoneinfo.ZoneInfo(text)
    except LookupError, ValueError, OSError:
        raise OptionError(f"unknown time zone {text!r}; use UTC, +02:00 or a name such as Europe/Berlin") from None


def parse_date_format(text: str) -> str:
    day = dt.datetime(2001, 2, 3, tzinfo=dt.UTC)
    try:
        is_valid = dt.datetime.strptime(day.strftime(text), text).date() == day.date()  # noqa: DTZ007
    except ValueError, re.error:
        is_valid = False
    if not is_valid or "%Z" in text:  # strptime accepts a zone name and then ignores it
        raise OptionError(f"invalid date format {text!r}; give year, month and day, as in %d/%m/%Y, and %z for a zone")
    return text


def parse_rename(text: str) -> tuple[str, str]:
    old_name, _, new_name = text.rpartition("=")
    if not old_name or not new_name:
        raise OptionError(f"invalid rename {text!r}; use OLD=NEW")
    return old_name, new_name
