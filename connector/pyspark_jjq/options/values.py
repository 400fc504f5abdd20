"""Parsing of option values: name lists, numbers and JSON."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from jjq import InvalidArgument
from jjq.base.checks import reject_duplicate_keys, short_repr
from jjq.base.suggestions import did_you_mean

LONG_MAX = 2**63 - 1  # Spark keeps offsets and limits as JVM longs
_MAX_CHARS = 200
_MAX_DIGITS = len(str(LONG_MAX))


def parse_long(text: str) -> int | None:
    """Parse a non-negative integer that fits a JVM long. Return None for any other text."""
    digits = text.lstrip("0") or text[:1]
    if not (text.isascii() and text.isdigit()) or len(digits) > _MAX_DIGITS or int(digits) > LONG_MAX:
        return None
    return int(digits)


def suggest_name(name: str, names: Sequence[str]) -> str:
    """Return a message fragment that suggests the closest of `names`, or lists them all."""
    return did_you_mean(name, names) or f"available: {', '.join(names) or 'none'}"


def names_in(options: Mapping[str, str], option: str) -> tuple[str, ...] | None:
    """Parse a comma-separated list of names, ignoring empty ones. Return None if the option is not set."""
    text = options.get(option.lower())
    if text is None:
        return None
    names = tuple(name.strip() for name in text.split(",") if name.strip())
    if not names:
        raise InvalidArgument(f"{option} must be a comma-separated list of at least one name, not {short_repr(text)}")
    if len(set(names)) != len(names):
        raise InvalidArgument(f"{option} contains a name twice: {short_repr(text)}")
    return names


def json_object(text: str, option: str, expected_form: str) -> dict[str, Any]:
    try:
        value = json.loads(text, object_pairs_hook=reject_duplicate_keys, parse_int=_parse_integer)
    except RecursionError:
        raise InvalidArgument(
            f"{option} must be {expected_form}, not {short_repr(text)} (it is nested too deeply)"
        ) from None
    except ValueError as error:
        raise InvalidArgument(f"{option} must be {expected_form}, not {short_repr(text)} ({error})") from None
    if not isinstance(value, dict):
        raise InvalidArgument(f"{option} must be {expected_form}, not {short_repr(text)}")
    return value


def short_json(value: object) -> str:
    """Format a value as JSON for a message, truncated if it is long."""
    text = json.dumps(value)
    return text if len(text) <= _MAX_CHARS else f"{text[:_MAX_CHARS]}... ({len(text):,} characters)"


def _parse_integer(digits: str) -> int:
    if len(digits) > _MAX_CHARS:
        raise ValueError(f"a number has {len(digits):,} digits")
    return int(digits)
