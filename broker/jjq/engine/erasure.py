"""Deletes the topics in a table's inventory: for `erase_replaced`, a deletion, `empty`, a rename, a redaction or a vacuum.

Their files keep the grace period, unless a vacuum removes them; see `maintenance/file_removal.py`.
"""

import contextlib
from collections.abc import Callable, Container, Sequence

from jjq.access.topic_state import TopicState
from jjq.catalog import file_links
from jjq.catalog.meta_keys import Meta, Owner, keys_owned_by
from jjq.catalog.rows import Statements
from jjq.catalog.transactions import check_committable
from jjq.engine import inventory, topics
from jjq.errors import TopicDeleted, TopicNotFound
from jjq.model import DRAFT_PREFIX, TopicRow, is_hidden, is_replaced, visible_name
from jjq.plans.preconditions import discarded_draft_error
from jjq.storage.context import Context

_DISCARDED_KEY = Meta.DISCARDED_DRAFTS.key()
_MAX_DISCARDED = 200


def erase(context: Context, name: str, should_erase: Callable[[TopicRow], object] = bool) -> bool:
    """Deletes the drafts and replaced topics of a name, and returns whether there were any.

    It also deletes all that an interrupted rename has left behind.
    """
    rows = [row for row, _, _ in inventory.list_hidden(context, name, retired=True) if should_erase(row)]
    rows += inventory.list_left_behind(context, name)
    _delete_all(context, rows)
    return bool(rows)


def _delete_all(context: Context, rows: Sequence[TopicRow]) -> None:
    if draft_ids := [row.name.split(":")[1] for row in rows if row.name.startswith(DRAFT_PREFIX)]:
        earlier_ids = (context.catalog.meta(_DISCARDED_KEY) or "").split()
        context.catalog.set_meta(_DISCARDED_KEY, " ".join([*earlier_ids, *draft_ids][-_MAX_DISCARDED:]))
    for row in rows:
        with contextlib.suppress(TopicDeleted):  # also if it has been swapped in meanwhile
            topics.delete(context, row)


def find_unless_discarded(context: Context, name: str) -> TopicRow | None:
    """Returns the named topic, or None for a draft that `erase` has deleted while its job may still be running."""
    try:
        return topics.find(context, name)
    except TopicNotFound:
        if name.startswith(DRAFT_PREFIX) and name.split(":")[1] in (context.catalog.meta(_DISCARDED_KEY) or ""):
            return None
        raise


def draft_to_swap(context: Context, name: str) -> TopicRow:
    if (row := find_unless_discarded(context, name)) is None:
        raise discarded_draft_error(visible_name(name))
    return row


def delete_with_topic(context: Context, name: str) -> None:
    """Deletes a topic with its drafts, replaced topics and versions.

    The drafts are deleted before the topic, so that an interrupted call can be repeated.
    """
    if (row := find_unless_discarded(context, name)) is None:
        return
    # An open transaction may forbid the deletion. Check that before any draft is deleted.
    if context.catalog.driver.row("transactions_in_topic", topic=row.name):
        with context.catalog.driver.write(durable=True) as tx:
            check_committable(tx, row, None, context.now_us())
    erase(context, row.name, lambda hidden_row: not is_replaced(hidden_row.name))
    topics.delete(context, row)
    erase(context, row.name)
    if not is_hidden(row.name):
        context.catalog.driver.run("drop_versions", durable=False, origin=row.table_id)
        for entry in keys_owned_by(Owner.TABLE, row.table_id):
            context.catalog.driver.run("drop_meta", durable=False, **entry)


def empty_table(context: Context, topic: TopicState) -> None:
    """Removes a topic's records, and then its replaced topics. A repeat finishes an interrupted call."""
    replaced_ids = set[str]()

    def list_replaced() -> None:  # under the lock, because a later correction may replace a topic that has new records
        rows = inventory.list_hidden(context, topic.name, retired=True)
        replaced_ids.update(row.id for row, _, _ in rows if is_replaced(row.name))

    topics.empty(context, topic, under_lock=list_replaced)
    erase(context, topic.name, lambda row: row.id in replaced_ids)


def record_rename(tx: Statements, topic: TopicRow, new_name: str, moved_names: Container[str], now: int) -> None:
    """Keeps a table's obsolete files in its inventory, and the hidden topics that the rename does not move."""

    def is_of_table(row: TopicRow) -> bool:
        return row.table_id == topic.table_id if is_replaced(row.name) else bool(row.draft.replaces)

    hidden_rows = (row for row, _, _ in inventory.read_hidden(tx, topic.name, retired=True))
    left_behind = [row for row in hidden_rows if row.name not in moved_names and is_of_table(row)]
    file_links.follow_rename(tx, topic.name, new_name, left_behind, now)


def erase_left_behind(context: Context, name: str) -> None:
    """Deletes the drafts and retired topics that the table `name` has left under its former name."""
    _delete_all(context, inventory.list_left_behind(context, name))
