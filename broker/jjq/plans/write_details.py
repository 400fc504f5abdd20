"""Stores a statement's command and counts of rows with the version that its write plan commits."""

from collections.abc import Sequence
from typing import Any, cast

from jjq.api.topic import Topic
from jjq.history.versions import WriteDetails
from jjq.model import Commit, StagedFile, is_hidden
from jjq.plans.summaries import RowSummary
from jjq.plans.target import WriteStore

_COUNTED_COMMANDS = ("merge", "update", "delete")


class _StoreWithDetails:
    def __init__(self, store: WriteStore, details: WriteDetails) -> None:
        self.store = store
        self.details = details

    def __getattr__(self, name: str) -> Any:
        return getattr(self.store, name)

    def commit(self, *arguments: Any, **keywords: Any) -> Commit:
        return self.store.commit(*arguments, **keywords, details=self.details)

    def swap_topic(self, *arguments: Any, **keywords: Any) -> Topic:
        return self.store.swap_topic(*arguments, **keywords, details=self.details)


def with_details[StoreType: WriteStore](store: StoreType, details: WriteDetails | None) -> StoreType:
    """Return a store for the commit of one plan, which may end in an append or a swap and may delegate to other plans."""
    return store if details is None else cast(StoreType, _StoreWithDetails(store, details))


def with_counts[StoreType: WriteStore](store: StoreType, inserted: int, updated: int, deleted: int) -> StoreType:
    """Return a store whose details have the counts of a merge, which only its commit can find."""
    if not isinstance(store, _StoreWithDetails) or store.details.command not in _COUNTED_COMMANDS:
        return store
    details = store.details._replace(inserted=inserted, updated=updated, deleted=deleted)
    return cast(StoreType, _StoreWithDetails(store.store, details))


def count_changes(details: WriteDetails, files: Sequence[StagedFile], summaries: Sequence[RowSummary]) -> WriteDetails:
    """Add the inserted, updated and deleted rows to the details of a merge, update or delete.

    Without a key, the topic's files have only the inserts, and the summaries count the edits. The commit of a merge by
    key corrects the counts with `with_counts`.
    """
    if details.command not in _COUNTED_COMMANDS:
        return details
    summary = RowSummary.combine(summaries)
    written_count = sum(file.rows for file in files if not is_hidden(file.topic))
    inserted = updated = deleted = 0
    if summary.edit_counts:
        inserted = written_count
        deleted = sum(summary.delete_counts)
        updated = sum(summary.edit_counts) - deleted
    elif details.command == "merge":
        inserted = written_count
    elif details.command == "update":
        updated = written_count
    else:
        deleted = written_count
    return details._replace(inserted=inserted, updated=updated, deleted=deleted)
