"""Makes users' text safe to print to a terminal."""

import re

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


def escape_controls(text: str) -> str:
    """Escape control characters in text of several lines. The escapes are also valid in JSON strings."""
    return _CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
