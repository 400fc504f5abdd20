"""Recognises a body of the route `revive` that chooses dead letters, even if it is encoded wrongly.

Up to release 0.14.0 the route ignored its body, so programs may send `null`, a form or a comment to revive all dead
letters. Those bodies must still work. A body that tries to choose must be validated instead, or its mistake would revive
all of them too.
"""

from __future__ import annotations

import difflib
import json
import re
from urllib.parse import unquote_plus

_MIN_SIMILARITY = 0.8  # difflib ratio: `offest` is a misspelling of `offset` (0.83), but `onsets` is not (0.77)
_MAX_COMPARED_NAMES = 1000

# Quotes and escapes differ with each layer of encoding, and UTF-16 puts a zero byte beside each character.
_QUOTING = re.compile(r"""\\++[nrt]?|['"`\0]""")
_FIELD_NAME = re.compile(
    r"""
    (?: ^ | [{(&?,;<=\n\ufffd] ) [ \t]*+  # U+FFFD replaces the bytes of binary formats
    ( [\w.$-]++ )
    (?= \s*+ [:=\[>\ufffd] | \s++ \d )
    """,
    re.VERBOSE,
)
_JSON_NAME = re.compile(r"[{,]([\w .-]++):")  # may have several words
_MULTIPART_NAME = re.compile(r"form-data; *name=([\w.-]+)", re.IGNORECASE)
_NUMBER_LIST = re.compile(r"(?:^|[:=\[])\s*+\[\s*+\d|\[\d*+\]=\d")
_ONLY_NUMBERS = re.compile(r"[\s\[({@]*+\d[\d\s,;.\])}-]*+")
_CHOICE_IN_TEXT = re.compile(r"offsets?['\"]?\s*:|(?:^|&)offsets?=|\[\s*\d", re.IGNORECASE)
_UNSERIALISED_OBJECT = "[object Object]"  # what JavaScript's `fetch` sends if its body is an object


def is_choice(data: bytes) -> bool:
    """Return whether a body has a list of numbers, only numbers, or a field whose name resembles `offsets`."""
    text = _QUOTING.sub("", unquote_plus(_without_comments(data.decode(errors="replace"))))
    text = text.lstrip("\ufeff\ufffd").strip()  # a byte order mark
    if text == _UNSERIALISED_OBJECT or _ONLY_NUMBERS.fullmatch(text) or _NUMBER_LIST.search(text):
        return True
    names = [name for pattern in (_MULTIPART_NAME, _FIELD_NAME, _JSON_NAME) for name in pattern.findall(text)]
    distinct_names = list(dict.fromkeys(map(str.lower, names)))
    if any("offset" in name for name in distinct_names):
        return True
    return any(map(_is_misspelling, distinct_names[:_MAX_COMPARED_NAMES]))


def _without_comments(text: str) -> str:
    """Remove the prose from the text values of JSON objects."""
    try:
        document = json.loads(text, object_hook=_empty_comments)
        return json.dumps(document, ensure_ascii=False) if isinstance(document, dict) else text
    except (ValueError, RecursionError):
        return text


def _empty_comments(fields: dict[str, object]) -> dict[str, object]:
    """Replace each text value with a list of numbers if it has a choice, and otherwise with nothing."""
    for name, value in fields.items():
        if isinstance(value, str):
            fields[name] = [0] if _CHOICE_IN_TEXT.search(value) else ""
    return fields


def _is_misspelling(name: str) -> bool:
    return len(name) < 20 and bool(difflib.get_close_matches(name, ("offset", "offsets"), cutoff=_MIN_SIMILARITY))
