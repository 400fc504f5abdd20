"""The headers that jjq needs to defer a record or revive a dead letter. They outlive the erasure of the others."""

import re

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.deferral import NOT_BEFORE, HeaderPairs
from jjq.columns.headers import headers_array, null_headers
from jjq.engine.channels.dead_letter_topics import EARLIER_TOPICS, PREFIX

# Producers can set these headers too, so a value is kept only if it has the form that jjq writes.
_NUMBER = re.compile(rb"-?\d{1,19}")
_NAME = re.compile(rb"[\w.#-]+")
_FORMS = {NOT_BEFORE: _NUMBER}
_FORMS |= {PREFIX + name: _NUMBER for name in ("partition", "offset", "timestamp", "attempts")}
_FORMS |= {PREFIX + name: _NAME for name in ("topic", "topic-id", "channel", "pipe")}
_FORMS[PREFIX + EARLIER_TOPICS] = re.compile(rb"[0-9a-f]{32}( [0-9a-f]{32})*")
_REASON = PREFIX + "reason"  # it may quote a value, but a dead letter is incomplete without it
_ERASED_REASON = b"redacted"


def keep_own_headers(headers: pa.Array) -> tuple[pa.Array, pa.Array]:
    """Returns the column `_headers` without the producers' headers, and a mask of the rows that this changes."""
    if not pc.is_in(headers.flatten().field("key"), pa.array([*_FORMS, _REASON])).true_count:
        return null_headers(len(headers)), headers.is_valid()
    old_headers = [row and [(header["key"], header["value"]) for header in row] for row in headers.to_pylist()]
    new_headers = [_select_own_headers(pairs or []) or None for pairs in old_headers]
    return headers_array(new_headers), pa.array(
        [before != after for before, after in zip(old_headers, new_headers, strict=True)]
    )


def _select_own_headers(pairs: HeaderPairs) -> HeaderPairs:
    return [
        (name, _ERASED_REASON if name == _REASON else value)
        for name, value in pairs
        if name == _REASON or (name in _FORMS and _FORMS[name].fullmatch(value or b""))
    ]


def letter_header(headers: pa.Array, name: str) -> pa.Array:
    """Returns each row's value of a `jjq-dead-*` header, or null. `name` has no prefix."""
    pairs = headers.flatten()
    rows = pc.list_parent_indices(headers)
    if len(rows) > len(pairs):  # entries under a null list have parent indices but are not flattened
        rows = rows.filter(headers.is_valid().take(rows))
    is_named = pc.equal(pairs.field("key"), PREFIX + name)
    positions = pc.index_in(pa.arange(0, len(headers)), rows.filter(is_named))
    return pairs.field("value").filter(is_named).take(positions)


def has_reason(headers: pa.Array) -> pa.Array:
    """Marks the dead letters whose reason has not been erased."""
    return pc.not_equal(letter_header(headers, "reason"), _ERASED_REASON).fill_null(False)


def erase_reasons(headers: pa.Array, rows: pa.Array) -> pa.Array:
    """Returns the column `_headers`, in new buffers, with the reasons of the marked dead letters erased."""
    changed_headers = [
        [(header["key"], _ERASED_REASON if header["key"] == _REASON else header["value"]) for header in row]
        for row in headers.filter(rows).to_pylist()
    ]
    candidates = pa.concat_arrays([headers, headers_array(changed_headers)])
    return candidates.take(
        pc.replace_with_mask(pa.arange(0, len(headers)), rows, pa.arange(len(headers), len(candidates)))
    )
