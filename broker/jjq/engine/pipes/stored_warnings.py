"""The warnings in a pipe's notes, which its status shows until they are cleared or the pipe is rebuilt.

They never quote a row's values, because no redaction reaches the catalog.
"""

from collections.abc import Iterable, Mapping
from typing import Any

WARNINGS = "warnings"
_CLEARED = "cleared_warnings"
_MAX_WARNINGS = 50
_MAX_CLEARED = 200
_TOO_MANY = "further warnings are only in the log, until you clear these"


def add_warnings(notes: Mapping[str, Any], warnings: Iterable[str]) -> dict[str, Any]:
    """Return the notes with those of the warnings that they lack."""
    distinct_warnings = list(dict.fromkeys([*notes.get(WARNINGS, ()), *warnings]))
    if not distinct_warnings:
        return dict(notes)
    if len(distinct_warnings) > _MAX_WARNINGS:
        distinct_warnings[_MAX_WARNINGS:] = [_TOO_MANY]
    return {**notes, WARNINGS: distinct_warnings}


def unseen_warnings(notes: Mapping[str, Any], warnings: Iterable[str]) -> list[str]:
    """Return the warnings that are neither stored nor cleared. Those about a schema recur with each batch."""
    seen_warnings = {*notes.get(WARNINGS, ()), *notes.get(_CLEARED, ())}
    return [warning for warning in dict.fromkeys(warnings) if warning not in seen_warnings][:_MAX_WARNINGS]


def clear_warnings(notes: Mapping[str, Any]) -> dict[str, Any]:
    cleared_warnings = [*notes.get(_CLEARED, ()), *notes.get(WARNINGS, ())]
    return {**notes, WARNINGS: [], _CLEARED: cleared_warnings[-_MAX_CLEARED:]}
