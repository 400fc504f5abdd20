"""Remembers to which table an obsolete file belongs, for as long as that file exists.

A garbage path and the key of an upload have a topic's ID, and the key of a large object has its digest. Two kinds of
link lead from there to a table, after the topic or the object's last reference has gone:

    object link   digest -> the last topic that referred to it   added by a trigger on `object_references`
    topic link    topic ID -> the table's name                   added by `Catalog.drop_topic`

A topic link has a name, because a draft may be older than its table, and a rename updates it. A rename also links the
drafts and retired topics that it leaves behind, so that they are found even if it is killed before it has deleted them.
Maintenance removes a link after its last file.

| Operation | The links                                                                        |
| migration | are dropped, because the obsolete files stay in the directory and its cold store |
| repair    | are copied from an older catalog, and completed from the deleted topics' files   |
| backup    | are kept, like the rows of the obsolete objects                                  |
"""

from collections.abc import Iterable
from typing import NamedTuple

from jjq.catalog.rows import Driver, Statements, transaction
from jjq.model import DRAFT_PREFIX, TopicRow, visible_name

LINK_TABLES = ("topic_links", "object_links")


class TopicLink(NamedTuple):
    topic_id: str
    table_id: str | None  # None for a draft
    dropped_at: int


class FileLinks:
    """Available as `Catalog.links`. Each method is one transaction."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def topics_of(self, table: TopicRow) -> list[TopicLink]:
        """Returns the links to a table, including those of deleted tables that had its name."""
        return [TopicLink(*row) for row in self._driver.rows("topic_links", name=table.name, table_id=table.table_id)]

    def left_behind_ids(self, name: str) -> list[str]:
        """Returns the hidden topics that still have a former name of the table `name`."""
        rows = self._driver.rows("linked_hidden_topics", name=name)
        # A new draft can have the ID of a discarded one, and so a link to its own name.
        return [topic_id for topic_id, hidden_name in rows if visible_name(hidden_name) != name]

    def objects(self) -> list[tuple[str, str]]:
        """Returns (digest, topic ID) for the large objects that have lost their last reference."""
        return self._driver.rows("object_links")

    def may_have_spent(self, dropped_before: int) -> bool:
        """A cheap test of whether `drop_spent` has anything to examine."""
        return self._driver.row("has_due_links", before=dropped_before) is not None

    @transaction
    def drop_spent(self, dropped_before: int) -> None:
        """Removes the links that no file needs. A topic that was dropped lately keeps its link for late uploads."""
        with self._driver.scoped("file links").write(durable=False) as tx:
            tx.run("drop_spent_object_links")
            tx.run("drop_spent_topic_links", before=dropped_before)


def link_topics(tx: Statements, topics: Iterable[TopicRow], now: int) -> None:
    """Links topics that are being deleted to their tables."""
    links = [
        {
            "topic_id": topic.id,
            "name": visible_name(topic.name),
            "table_id": None if topic.name.startswith(DRAFT_PREFIX) else topic.table_id,
            "now": now,
        }
        for topic in topics
    ]
    if links:
        tx.run_many("link_topic", links)


def follow_rename(tx: Statements, name: str, new_name: str, left_behind: Iterable[TopicRow], now: int) -> None:
    """Moves a table's links to its new name, and adds those of the hidden topics that keep the old one."""
    link_topics(tx, left_behind, now)
    tx.run("rename_topic_links", name=name, new_name=new_name)
