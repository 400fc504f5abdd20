"""The offset ranges in which redactions may have erased a time column, for streams that read in order of time.

The erased values are not kept.
"""

from collections.abc import Iterable, Sequence

from jjq.history.topic_state import ErasedTimes
from jjq.model import TopicRow

_MAX_ENTRIES = 8  # older entries are merged


def _merge_entries(entries: Sequence[ErasedTimes], finished_at: int | None) -> ErasedTimes:
    """Combines entries into one that has all their columns, and one enclosing offset range for each partition."""
    offset_ranges: dict[int, list[int]] = {}
    columns: set[str] = set()
    for entry in entries:
        columns.update(entry.columns)
        for partition, start, end in entry.offset_ranges:
            _, low, high = offset_ranges.get(partition, [partition, start, end])
            offset_ranges[partition] = [partition, min(low, start), max(high, end)]
    return ErasedTimes(finished_at, sorted(columns), list(offset_ranges.values()))


def with_erased_times(row: TopicRow, new_entries: Iterable[ErasedTimes], finished_at: int | None) -> list[ErasedTimes]:
    """The entries to store. A redaction that finishes also finishes the entries of interrupted ones."""
    entries = [entry for entry in row.state.redacted.times if entry.finished_at is not None]
    unfinished_entries = [entry for entry in (*row.state.redacted.times, *new_entries) if entry.finished_at is None]
    if unfinished_entries:
        entries.append(_merge_entries(unfinished_entries, finished_at))
    if len(entries) > _MAX_ENTRIES:
        oldest, second, *newer = entries
        entries = [_merge_entries([oldest, second], second.finished_at), *newer]
    return entries


def erased_times(row: TopicRow, column: str, since: int) -> list[ErasedTimes]:
    """The redactions of a column that had not finished when `last_redacted` was `since`."""
    column_entries = (entry for entry in row.state.redacted.times if column in entry.columns)
    return [entry for entry in column_entries if entry.finished_at is None or entry.finished_at > since]
