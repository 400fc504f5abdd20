r"""Lets a redaction's condition match every way in which JSON spells a text.

JavaScript writes `Zoë`, Python `Zo\u00eb` and .NET `Zo\u00EB`; PHP writes a slash as `\/`. The condition and the values
are both converted to one spelling, which escapes only what JSON requires. An escaped quote therefore stays different
from the quotes around a string.
"""

import functools
import json
import re
from dataclasses import dataclass, field, replace

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.filters.predicates import Column, Junction, OneOf, Predicate, TextMatch
from jjq.format.statistics import Bounds

# JSON inside a JSON string doubles the backslashes. The lookbehind keeps the search linear in a long run of them.
_ESCAPE = re.compile(rb"(?<!\\)\\+(?:u(?i:d[89ab][0-9a-f]{2})\\+u(?i:d[c-f][0-9a-f]{2})|u[0-9a-fA-F]{4}|/)")
_BACKSLASHES = re.compile(rb"\\+")
_NEVER_ESCAPED = re.compile(rb'[\w ":,.{}\[\]-]*')


def _unescape_text(text: bytes) -> bytes:
    return _ESCAPE.sub(lambda match: _plain_spelling(match[0]), text)


@functools.lru_cache(maxsize=1 << 14)
def _plain_spelling(escape: bytes) -> bytes:
    """Returns the character of an escape, as an encoder writes it that escapes as little as possible."""
    backslashes = len(escape) - len(escape.lstrip(b"\\"))
    prefix = b""
    if backslashes % 2:  # all but the last are escaped backslashes of the text itself
        prefix = b"\\" * (backslashes - 1)
    character = json.loads(b'"%s"' % _BACKSLASHES.sub(rb"\\", escape))
    quoted_text = json.dumps(character, ensure_ascii=False)
    return prefix + quoted_text[1:-1].encode(errors="backslashreplace")


@dataclass
class _LastBatch:
    batch: pa.RecordBatch | None = None
    values: pa.Array | None = None


@dataclass(frozen=True)
class _UnescapedColumn(Column):
    """A column's values without optional escapes. All terms of a condition share the conversion of a batch."""

    last_batch: _LastBatch = field(default_factory=_LastBatch, compare=False)

    def values(self, batch: pa.RecordBatch) -> pa.Array:
        if self.last_batch.batch is not batch:
            values = super().values(batch).cast(self.type)
            has_escapes = pc.match_substring_regex(values, r"\\[u/]").fill_null(False)
            if has_escapes.true_count:
                unescaped_values = [_unescape_text(value) for value in values.filter(has_escapes).to_pylist()]
                values = pc.replace_with_mask(values, has_escapes, pa.array(unescaped_values, self.type))
            self.last_batch.batch = batch
            self.last_batch.values = values
        return self.last_batch.values


class _IgnoresStatistics:
    """The minimum and maximum of the stored spellings say nothing about the converted ones."""

    def may_match(self, bounds: Bounds) -> bool:
        return bounds.nulls < bounds.rows


class _UnescapedMatches(_IgnoresStatistics, TextMatch):
    pass


class _UnescapedOneOf(_IgnoresStatistics, OneOf):
    pass


def in_any_spelling(predicate: Predicate) -> Predicate:
    """Extends a predicate, so that its text searches and JSON comparisons match however JSON escapes a character."""

    @functools.cache
    def unescaped_column(path: tuple[str, ...]) -> Column:
        return _UnescapedColumn(path, pa.large_binary())

    def extend(term: Predicate) -> Predicate:
        if isinstance(term, Junction):
            return replace(term, terms=tuple(map(extend, term.terms)))
        unescaped_term: Predicate
        if isinstance(term, TextMatch) and _has_other_spellings(term.text):
            column = unescaped_column(term.column.path)
            unescaped_term = _UnescapedMatches(column, term.function, _unescape_text(term.text), term.negated)
        elif isinstance(term, OneOf) and any(map(_is_json_with_other_spellings, term.constants)):
            column = unescaped_column(term.column.path)
            unescaped_term = _UnescapedOneOf(column, tuple(map(_unescape_text, term.constants)), term.negated)
        else:
            return term
        return Junction(is_and=term.negated, terms=(term, unescaped_term))

    return extend(predicate)


def _has_other_spellings(text: bytes) -> bool:
    return _NEVER_ESCAPED.fullmatch(text) is None


def _is_json_with_other_spellings(constant: object) -> bool:
    """Whether a constant has a quoted string with other spellings. A plain name or key can still use statistics."""
    return isinstance(constant, bytes) and b'"' in constant and _has_other_spellings(constant)
