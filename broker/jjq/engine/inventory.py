"""The inventory of a table: its topics, and the obsolete files that it has left. Every erasure and report asks here.

A table's rows can be in these places, which an erasure must go through in this order:

1. The current topic.
2. Its hidden topics: drafts, and replaced topics, including the retired ones. Their names end with the table's.
3. Hidden topics that still have its former name, because a rename was killed before it had deleted them.
4. Obsolete files, which wait for their grace period. Those of deleted topics are found by `catalog/file_links.py`.

For example, a load of `visits` copies topic A to draft B, has a conflict, discards B, and swaps in draft C. A is now a
hidden topic, and the files of B are obsolete. A vacuum deletes A, and then removes the files of A, B and C that
`ObsoleteFiles` accepts. The files of a topic that release 0.18.0 deleted have no link, and keep their grace period.
"""

from jjq.catalog import garbage
from jjq.catalog.rows import MAX_OFFSET, Driver, Statements, topic_row
from jjq.model import TopicRow, visible_name
from jjq.storage.bucket import cold, packs
from jjq.storage.context import Context

type SizedTopic = tuple[TopicRow, int, int]  # with the records and bytes of its closed segments


def list_hidden(context: Context, name: str | None, *, retired: bool = False) -> list[SizedTopic]:
    """Returns the hidden topics of one name or of all, oldest first."""
    return read_hidden(context.catalog.driver, name, retired=retired)


def read_hidden(reads: Statements | Driver, name: str | None, *, retired: bool) -> list[SizedTopic]:
    """Like `list_hidden`, also within a transaction."""
    pattern = "#%" if name is None else f"#%:{name}"
    rows = reads.rows("hidden_topics", pattern=pattern, retired=int(retired))
    return [(topic_row(row), int(row[-2]), int(row[-1])) for row in rows if name in (None, visible_name(row[1]))]


def list_newest_hidden(context: Context, name: str, earlier_count: int) -> list[SizedTopic]:
    """Like `list_hidden`, but with only the newest of the earlier topics."""
    rows = context.catalog.driver.rows("newest_hidden_topics", name=name, count=earlier_count)
    return [(topic_row(row), int(row[-2]), int(row[-1])) for row in rows]


def list_oldest(context: Context, name: str, count: int) -> list[TopicRow]:
    """Returns the oldest earlier topics of a name, without their schemas."""
    return [topic_row(row) for row in context.catalog.driver.rows("oldest_earlier_topics", name=name, count=count)]


def list_with_times(context: Context, name: str) -> list[tuple[TopicRow, int]]:
    """Returns every draft and replaced topic of a name, also the retired ones, with the time since which it is hidden."""
    return [(row, hidden_at(row)) for row, _, _ in list_hidden(context, name, retired=True)]


def list_left_behind(context: Context, name: str) -> list[TopicRow]:
    """Returns the drafts and retired topics that a table had when it was renamed to `name`, and that still exist."""
    rows = map(context.catalog.topic_by_id, context.catalog.links.left_behind_ids(name))
    return [row for row in rows if row is not None]


def hidden_at(row: TopicRow) -> int:
    """When a topic was replaced, or a draft was created."""
    return row.tenure.swapped_at or row.named_at


class ObsoleteFiles:
    """Tells which obsolete files may have the rows that a table had lost by the time `cutoff`.

    It does not know the files of later changes.
    """

    def __init__(self, context: Context, table: TopicRow, cutoff: int) -> None:
        catalog = context.catalog
        # The links come last, so that a topic which is deleted meanwhile is in one of the two lists.
        self.topics = [table, *(row for row, _, _ in list_hidden(context, table.name, retired=True))]
        self._existing_ids = {row.id for row in self.topics}
        self._topic_ids = set(self._existing_ids)
        self._discarded_ids = set[str]()
        for link in catalog.links.topics_of(table):
            # A backup may still need the table that had this name within the period.
            if link.table_id in (None, table.table_id) or link.dropped_at <= cutoff:
                self._topic_ids.add(link.topic_id)
            if link.table_id is None:
                self._discarded_ids.add(link.topic_id)
        self._owner_by_digest = {
            digest: topic_id for digest, topic_id in catalog.links.objects() if topic_id in self._topic_ids
        }
        dead_rows = [(key, died_at, self._find_owner(key)) for key, died_at in catalog.uploads.dead_rows()]
        # A shared object's own key may have the ID of a topic that is long gone.
        self._object_keys = {packs.object_of(key) for key, _, owner_id in dead_rows if owner_id is not None}
        self._spared_keys = set[str]()
        if not table.has_bases:
            # An object that the log still had within the period has no replaced row, and a backup may need it.
            recent_keys = (key for key, died_at, owner_id in dead_rows if owner_id == table.id and died_at > cutoff)
            if recent_objects := set(map(packs.object_of, recent_keys)):
                self._spared_keys = recent_objects.intersection(catalog.uploads.dead_keys(context.now_us(), MAX_OFFSET))

    def has_file(self, key: str) -> bool:
        """Whether a garbage path or the key of a dead object is among the files."""
        if (topic_id := garbage.topic_of(key)) is not None:
            return topic_id in self._topic_ids
        return (key in self._object_keys or self.has_upload(key)) and key not in self._spared_keys

    def has_upload(self, key: str) -> bool:
        """Whether an upload is for one of the table's topics or obsolete large objects."""
        return self._find_owner(key) is not None

    def is_of_existing_topic(self, key: str) -> bool:
        """Whether an upload is a file of one of `topics`."""
        return packs.topic_of(key) in self._existing_ids

    def is_of_discarded_draft(self, key: str) -> bool:
        return packs.topic_of(key) in self._discarded_ids

    def _find_owner(self, key: str) -> str | None:
        """Returns the ID of the topic that an upload is for, if that is one of this table's."""
        if (digest := cold.digest_of(key)) is not None:
            return self._owner_by_digest.get(digest)
        topic_id = packs.topic_of(key)
        return topic_id if topic_id in self._topic_ids else None
