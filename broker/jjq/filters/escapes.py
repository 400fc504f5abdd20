"""Spark's escapes in quoted text. Spark drops the backslash of an unknown escape, whereas standard SQL keeps it."""

import functools
import logging
import re

from jjq.filters.sql_text import split_tokens

_ESCAPE = re.compile(r"\\(u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|[01][0-7]{2}|.)", re.DOTALL)
_MEANINGS = {"0": "\0", "b": "\b", "n": "\n", "r": "\r", "t": "\t", "Z": "\x1a", "%": "\\%", "_": "\\_"}
_LITERAL_ESCAPES = ("\\", "'", '"')
_MAX_LOGGED_CHARS = 200


def unescape(text: str) -> str:
    """Return the value of the text between a literal's quotes."""
    decoded_text = _ESCAPE.sub(_decode_escape, text)
    return decoded_text.encode("utf-16", "surrogatepass").decode("utf-16")  # joins escaped surrogate pairs


def refuse_unknown_escape(sql: str) -> None:
    """Raise ValueError if a literal would lose a backslash."""
    literal = _find_unknown_escape(sql)
    if literal is not None:
        raise ValueError(f"an unknown escape would drop a backslash from {literal}; {_advice_for(literal)}")


def warn_of_unknown_escape(sql: str, topic_id: str) -> None:
    """Log a warning, once for each topic and literal, if a literal loses a backslash."""
    literal = _find_unknown_escape(sql)
    if literal is not None:
        is_loggable = len(literal) <= _MAX_LOGGED_CHARS and literal.isprintable()
        _warn_once(topic_id, literal if is_loggable else None)


@functools.lru_cache(1024)
def _warn_once(_topic_id: str, literal: str | None) -> None:
    logging.getLogger("jjq.topic").warning(
        "where: an unknown escape drops a backslash from %s; %s", literal or "some text", _advice_for(literal)
    )


def _advice_for(literal: str | None) -> str:
    correction = "each backslash twice" if literal is None else _ESCAPE.sub(_keep_backslash, literal)
    return f"pass the value in Python's params, or write {correction}"


def _find_unknown_escape(sql: str) -> str | None:
    """Return the first literal that has an unknown escape, with its quotes."""
    if "\\" not in sql:
        return None
    for kind, text in split_tokens(sql):
        if kind == "string" and any(map(_is_unknown, _ESCAPE.findall(text))):
            return text
    return None


def _is_unknown(code: str) -> bool:
    return len(code) == 1 and code not in _MEANINGS and code not in _LITERAL_ESCAPES


def _keep_backslash(escape: re.Match[str]) -> str:
    return escape[0] if escape[1] in _LITERAL_ESCAPES else f"\\{escape[0]}"


def _decode_escape(escape: re.Match[str]) -> str:
    code = escape[1]
    if len(code) == 1:
        return _MEANINGS.get(code, code)
    return chr(int(code[1:], 16) if code[0] in "uU" else int(code, 8))
