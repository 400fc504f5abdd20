"""Stores a statement's command and counts of rows with the version that its write plan commits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar, cast

from jjq.api.topic import Topic
from jjq.history.versions import WriteDetails
from jjq.model import Commit, StagedFile, is_hidden
from jjq.plans.inserts import count_inserts_and_deletes
from jjq.plans.plan import RowSummary
from jjq.plans.target import WriteStore

StoreType = TypeVar("StoreType", bound=WriteStore)


class _StoreWithDetails:
    def __init__(self, store: WriteStore, details: WriteDetails) -> None:
        self._store = store
        self._details = details

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def commit(self, *arguments: Any, **keywords: Any) -> Commit:
        return self._store.commit(*arguments, **keywords, details=self._details)

    def swap_topic(self, *arguments: Any, **keywords: Any) -> Topic:
        return self._store.swap_topic(*arguments, **keywords, details=self._details)


def with_details(store: StoreType, details: WriteDetails | None) -> StoreType:
    """Return a store for the commit of one plan, which may end in an append or a swap and may delegate to other plans."""
    return store if details is None else cast(StoreType, _StoreWithDetails(store, details))


def count_changes(details: WriteDetails, files: Sequence[StagedFile], summaries: Sequence[RowSummary]) -> WriteDetails:
    """Add the inserted, updated and deleted rows to the details of a merge, update or delete.

    A keyed topic's files have all three kinds of change. Without a key, the topic's files have only the inserts, and
    the summaries count the edits.
    """
    if details.command not in ("merge", "update", "delete"):
        return details
    summary = RowSummary.combine(summaries)
    written_count = sum(file.rows for file in files if not is_hidden(file.topic))
    inserted = updated = deleted = 0
    if summary.edit_counts:
        inserted = written_count
        deleted = sum(summary.delete_counts)
        updated = sum(summary.edit_counts) - deleted
    elif summary.changes:
        inserted, deleted = count_inserts_and_deletes(summary.changes)
        updated = written_count - sum(map(len, summary.changes))
    elif details.command == "merge":
        inserted = written_count
    elif details.command == "update":
        updated = written_count
    else:
        deleted = written_count
    return details._replace(inserted=inserted, updated=updated, deleted=deleted)
