"""Validation of arguments, and formatting of values for messages. Checks raise InvalidArgument."""

import contextlib
import math
import operator
import re
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any

from jjq.base.imports import hide_lazy_imports
from jjq.base.urls import hide_passwords
from jjq.errors import InvalidArgument
lazy from jjq.base.single_columns import unwrap_column

__dir__ = hide_lazy_imports(globals())

MAX_INT = 1 << 62  # fits the catalog's 64-bit integers, even after adding a timestamp
_FOREVER_S = 1e9  # a timeout above about thirty years means no timeout
_MAX_REPR_CHARS = 200
_BYTES_PER_UNIT = {"": 1, "b": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgt]?)(?:i?b)?", re.IGNORECASE)
type Timeout = float | timedelta | None  # a number is seconds, and None waits forever
_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def short_repr(value: object) -> str:
    """Return a `repr` for messages that is truncated if long and works for huge integers."""
    try:
        text = hide_passwords(repr(value))
    except ValueError:  # sys.set_int_max_str_digits
        return "a number of thousands of digits"
    except RecursionError:
        return f"a deeply nested {type(value).__name__}"
    return text if len(text) <= _MAX_REPR_CHARS else f"{text[:_MAX_REPR_CHARS]}... ({len(text):,} characters)"


def counted(number: int, one: str, more: str | None = None) -> str:
    """Format a count: `1 record`, `1,234 records`. `more` is an irregular plural."""
    return f"{number:,} {one if number == 1 else more or one + 's'}"


def format_bytes(byte_count: float) -> str:
    """Format a byte count, such as `1.5 MiB`."""
    unit = 0
    while abs(byte_count) >= 1024 and unit < len(_UNITS) - 1:
        byte_count /= 1024
        unit += 1
    return f"{byte_count:.0f} B" if unit == 0 else f"{byte_count:.1f} {_UNITS[unit]}"


def check_int(value: object, name: str, low: int = 0, high: int = MAX_INT) -> int:
    """Validate an integer from `low` to `high`."""
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        upper_limit = "" if high == MAX_INT else f" to {high}"
        message = f"{name} can be at most {MAX_INT}" if isinstance(value, int) and value > high == MAX_INT else None
        raise InvalidArgument(
            message or f"{name} must be a whole number from {low}{upper_limit}, not {short_repr(value)}"
        )
    return value


def check_version(value: Any, name: str = "version") -> int:
    """Validate a table's version. It often comes from a column, so it may be an integer of NumPy or Arrow."""
    with contextlib.suppress(TypeError):
        value = value if isinstance(value, bool) else operator.index(value)
    return check_int(value, name)


def check_bool(value: object, name: str) -> bool:
    """Validate a bool. Other values are rejected because text such as `no` would count as true."""
    if not isinstance(value, bool):
        raise InvalidArgument(f"{name} must be true or false, not {short_repr(value)}")
    return value


def reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """A JSON `object_pairs_hook` that raises ValueError for duplicate keys."""
    value = dict(pairs)
    if len(value) != len(pairs):
        names = [name for name, _ in pairs]
        repeated_name = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"the key {short_repr(repeated_name)} appears twice")
    return value


def check_list[T](iterable: object, kind: type[T], expectation: str) -> list[T]:
    """Validate an iterable of `kind` (not a string or mapping) and return a list. Errors begin with `expectation`.

    A frame, series or array of one column stands for its values.
    """
    if type(iterable) is not list:
        iterable = unwrap_column(iterable, expectation)
    if not isinstance(iterable, Iterable) or isinstance(iterable, (str, bytes, Mapping)):
        raise InvalidArgument(f"{expectation}, not one {type(iterable).__name__}")
    elements = list(iterable)
    for element in elements:
        if not isinstance(element, kind):
            raise InvalidArgument(f"{expectation}, but found {short_repr(element)} of type {type(element).__name__}")
    return elements


def to_seconds[T](duration: T | timedelta) -> T | float:
    """Convert a timedelta to seconds, and leave any other value for the caller to validate."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def check_timeout(timeout: object) -> float | None:
    """Validate a timeout, and return it in seconds. None means no timeout."""
    if timeout is None:
        return None
    seconds = to_seconds(timeout)
    if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not seconds >= 0:
        raise InvalidArgument(
            "timeout must be 0 or more seconds, as a number or a timedelta, or None to wait forever, "
            f"not {short_repr(timeout)}"
        )
    return None if seconds > _FOREVER_S else float(seconds)


def check_number(value: object, name: str, low: float, high: float) -> float:
    """Validate an int or float from `low` to `high`."""
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not low <= value <= high:
        upper_limit = "" if math.isinf(high) else f" to {high:g}"
        raise InvalidArgument(f"{name} must be a number from {low:g}{upper_limit}, not {short_repr(value)}")
    return value


def reject_tilde(path: str) -> str:
    """Reject a path that starts with `~`.

    Python, Spark and some shells (in `--store=~/jjq`) do not expand it, so it would create a directory named `~`.
    """
    if path.startswith("~"):
        raise InvalidArgument(f"{short_repr(path)} begins with ~, which only a shell expands; use the full path")
    return path


def parse_size(text: str, name: str = "") -> int:
    """Parse `4096`, `64KB` or `1.5 GiB` to bytes, in powers of 1024. `name` identifies the setting in errors."""
    match = _SIZE.fullmatch(text.strip())
    label = f"{name and name + ': '}{short_repr(text)}"
    if match is None:
        raise InvalidArgument(f"{label} is not a size; write 4096, 64KB or 1.5GB")
    byte_count = float(match.group(1)) * _BYTES_PER_UNIT[match.group(2).lower()]
    if byte_count > MAX_INT:
        raise InvalidArgument(f"{label} is too large for a size")
    return int(byte_count)


def check_byte_limit(value: object, name: str) -> int:
    """Validate a byte limit given as a number, as text such as `64MB`, or as None for no limit."""
    if value is None:
        return MAX_INT
    if isinstance(value, str):
        value = parse_size(value, name)
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise InvalidArgument(f"{name} must be a positive size, such as 1048576 or '64MB', not {short_repr(value)}")
    return min(value, MAX_INT)


def estimate_bytes(value: Any) -> int:
    """Estimate the size in bytes of a value in a request or response."""
    if isinstance(value, (bytes, str)):
        return len(value)
    if isinstance(value, dict):
        return sum(map(estimate_bytes, value.values()))
    if isinstance(value, (list, tuple)):
        return sum(map(estimate_bytes, value))
    return 8
