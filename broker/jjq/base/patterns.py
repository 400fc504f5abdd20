"""Glob patterns for topic names."""

import fnmatch
import re

from jjq.base.checks import short_repr
from jjq.errors import InvalidArgument

MAX_CHARACTERS = 1000  # four times the longest name; fnmatch takes quadratic time for unclosed brackets


def check_pattern(pattern: object) -> str:
    if not isinstance(pattern, str) or not pattern.isprintable() or not pattern:
        raise InvalidArgument(f"a pattern must be a str such as 'log.*', not {short_repr(pattern)}")
    if len(pattern) > MAX_CHARACTERS:
        raise InvalidArgument(f"a pattern is limited to {MAX_CHARACTERS:,} characters, but has {len(pattern):,}")
    return pattern


def compile_glob(pattern: str) -> re.Pattern[str]:
    """Compiles a Redis-style pattern: `*`, `?`, `[abc]`, `[^a]`, `[a-c]`, and a backslash to escape a character."""
    return re.compile(fnmatch.translate(re.sub(r"\\(.)|\[([!^]?)((?:\\.|[^\\\][])+)\]|\[\^", _for_fnmatch, pattern)))


def _for_fnmatch(match: re.Match[str]) -> str:
    """Rewrites an escape or a character class for fnmatch, which has no escapes."""
    escaped_char, negation, body = match.groups()
    if escaped_char:
        return f"[{escaped_char}]" if escaped_char in "*?[" else escaped_char
    # The match is only the opening `[^` of a negated class.
    if body is None:
        return "[!"
    members = re.findall(r"\\.|.", body)
    # In a class, `]` is literal only at the start, `-` at the end, and `!` anywhere but the start.
    members.sort(key=lambda member: {r"\]": -1, r"\!": 1, r"\-": 2}.get(member, 0))
    return f"[{'!' if negation else ''}{''.join(member[-1] for member in members)}]"
