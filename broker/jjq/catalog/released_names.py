"""The names in a table's `retention_waits` whose consumers were deleted.

A name without a consumer holds all records back, because it may be a typo, or its consumer may not have started yet. The
deletion of a consumer *releases* its name, in the same transaction:

    create_topic(retention_waits=["billing"])    nothing expires, and the status lists billing as missing
    create the subscriber billing                records expire once it has read them
    delete it                                    the name is released, so records expire
    remove the name, and add it again            nothing expires

The entry belongs to the table, so it outlasts corrections, replacements and renames. If it is lost, the name holds the
records again. The same goes for a consumer that a release before 0.19.0 deleted.
"""

from collections.abc import Collection
from typing import Literal

from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, Statements, topic_row
from jjq.model import TopicRow, is_hidden

type ConsumerKind = Literal["subscriber", "channel", "pipe", "group"]


def awaited_names(topic: TopicRow) -> tuple[str, ...]:
    """The names in a topic's `retention_waits`."""
    waits = topic.settings.retention_waits
    return () if isinstance(waits, bool) else waits


def read_released(reads: Statements | Driver, topics: Collection[TopicRow]) -> dict[str, list[str]]:
    """Returns the released names of each topic's table, by topic ID."""
    entries = dict(reads.rows("released_names")) if topics else {}
    return {topic.id: entries.get(Meta.RELEASED.key(topic.table_id), "").split() for topic in topics}


def save_released(tx: Statements, topic: TopicRow, names: Collection[str]) -> None:
    key = Meta.RELEASED.key(topic.table_id)
    if names:
        tx.run("set_meta", key=key, value=" ".join(sorted(names)))
    else:
        tx.run("drop_meta", key=key)


def release(tx: Statements, kind: ConsumerKind, consumer_id: object, only_in: Collection[str] | None = None) -> None:
    """Releases the name of a consumer that `tx` is about to delete. A group's ID is its name.

    `only_in` has the names of the topics in which a group loses offsets, unless it is deleted altogether.
    """
    consumers = tx.rows(f"topics_of_{kind}", id=consumer_id)
    if not consumers:
        return
    _, name = consumers[0]
    rows = tx.row_each("topic_by_id", [{"id": topic_id} for topic_id, _ in consumers])
    topics = [topic_row(row) for row in rows if row is not None]
    topics = [topic for topic in topics if name in awaited_names(topic) and (only_in is None or topic.name in only_in)]
    released_names = read_released(tx, topics)
    for topic in topics:
        if name not in released_names[topic.id]:
            tx.run("add_released_name", key=Meta.RELEASED.key(topic.table_id), name=name)


def forget_changed(tx: Statements, old_topic: TopicRow, new_topic: TopicRow) -> None:
    """Forgets the release of each name that an alteration removes or adds, so that an added name always holds."""
    old_names = set(awaited_names(old_topic))
    new_names = set(awaited_names(new_topic))
    if old_names == new_names or is_hidden(new_topic.name):
        return
    released_names = read_released(tx, [new_topic])[new_topic.id]
    save_released(tx, new_topic, old_names & new_names & set(released_names))


def drop_lost_releases(tx: Statements) -> None:
    """Drops the entries of tables that no longer exist, after a repair has copied them from an older catalog."""
    table_keys = {Meta.RELEASED.key(topic_row(row).table_id) for row in tx.rows("visible_topics")}
    tx.run_many("drop_meta", [{"key": key} for key, _ in tx.rows("released_names") if key not in table_keys])
