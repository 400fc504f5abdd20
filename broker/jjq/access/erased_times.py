"""The offset ranges in which redactions may have erased a time column, for streams that read in order of time.

The erased values are not kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from jjq.model import TopicRow

_KEPT = 8  # older entries are merged


class ErasedTimes(NamedTuple):
    """The time columns that a redaction erased. `spans` has a partition, start and end for each affected partition."""

    finished_at: int | None
    columns: Sequence[str]
    spans: Sequence[Sequence[int]]


def _stored(row: TopicRow) -> list[ErasedTimes]:
    return [ErasedTimes(*each) for each in row.config.get("redacted", {}).get("times", ())]


def _merged(entries: Sequence[ErasedTimes], finished_at: int | None) -> ErasedTimes:
    spans: dict[int, list[int]] = {}
    for partition, start, end in (span for each in entries for span in each.spans):
        _, low, high = spans.get(partition, [partition, start, end])
        spans[partition] = [partition, min(low, start), max(high, end)]
    return ErasedTimes(finished_at, sorted({name for each in entries for name in each.columns}), list(spans.values()))


def with_erased_times(row: TopicRow, added: Iterable[ErasedTimes], finished_at: int | None) -> list[list[object]]:
    """The entries to store. A redaction that finishes also finishes the entries of interrupted ones."""
    entries = [each for each in _stored(row) if each.finished_at is not None]
    if unfinished := [each for each in (*_stored(row), *added) if each.finished_at is None]:
        entries.append(_merged(unfinished, finished_at))
    if len(entries) > _KEPT:
        entries[:2] = [_merged(entries[:2], entries[1].finished_at)]
    return [list(each) for each in entries]


def erased_times(row: TopicRow, column: str, since: int) -> list[ErasedTimes]:
    """The redactions of a column that had not finished when `last_redacted` was `since`."""
    own = (each for each in _stored(row) if column in each.columns)
    return [each for each in own if each.finished_at is None or each.finished_at > since]
