"""Gives the subscriber of a Spark source to one writer, beyond whose commits no query moves it.

Each commit lists the subscribers that its writer owns. A later writer of the same target takes them over, as in a
redeployment. A writer of another target gets them only after the owner has been retired, and a copied checkpoint never does.
"""

from __future__ import annotations

from collections.abc import Sequence

from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import BatchRecord, last_batches_with_subscribers
from jjq.history.queries import QueryRecord
from jjq.storage.context import Context


def find_owners(context: Context, subscribers: Sequence[str]) -> dict[str, BatchRecord]:
    """Return the last batch of each subscriber's writer, leaving out the subscribers that are free."""
    owners: dict[str, BatchRecord] = {}
    undecided_names = set(subscribers)
    if not undecided_names:
        return owners
    for record in last_batches_with_subscribers(context.catalog.driver, subscribers):
        claimed_names = undecided_names.intersection(record.query.subscribers)
        undecided_names -= claimed_names
        if claimed_names and not _is_retired(context, record):
            owners |= dict.fromkeys(claimed_names, record)
    return owners


def _is_retired(context: Context, record: BatchRecord) -> bool:
    retired_after = int(context.catalog.meta(Meta.UNLISTED.key(record.writer)) or 0)
    return retired_after >= record.updated_at  # in foreachBatch, another writer of the query may have written last


def granted_subscribers(context: Context, writer: str, query: QueryRecord) -> tuple[str, ...]:
    """Return those of a query's subscribers that its writer may own."""
    owners = find_owners(context, query.subscribers)
    return tuple(
        name for name in query.subscribers if name not in owners or _may_take_over(writer, query, owners[name])
    )


def _may_take_over(writer: str, query: QueryRecord, owner: BatchRecord) -> bool:
    if owner.writer in (writer, query.former_writer):
        return True
    names = {target.name for target in query.info.targets}
    table_ids = {target.origin for target in query.info.targets}
    return any(target.name in names or target.origin in table_ids for target in owner.query.info.targets)
