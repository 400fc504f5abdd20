"""Finds the current topic for an ID that a job has recorded, and the job's lag in it."""

import contextlib
from collections.abc import Collection, Mapping
from typing import NamedTuple

from jjq.access.offset_translation import translate
from jjq.engine.topic_log import open_topic
from jjq.errors import DamagedSegment, StoreError
from jjq.model import TopicOffsets, TopicRow
from jjq.scans.feed_route import FeedRoutes
from jjq.storage.context import Context


class JobLag(NamedTuple):
    records: int | None  # None if it is unknown
    lost: int = 0  # records that were deleted before the job read them
    first_unread_offsets: Mapping[int, int] = frozendict()  # the offset in each partition that has unread records


class TopicListing:
    """The store's topics at one moment."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._by_name = {row.name: row for row in context.catalog.visible_topics()}
        self._rows: dict[str, TopicRow | None] = {row.id: row for row in self._by_name.values()}
        self._by_table_id = {row.table_id: row for row in self._by_name.values()}
        self._offsets: dict[str, TopicOffsets] = {}
        self._feed_routes: dict[str, FeedRoutes] = {}  # by the ID of the current topic

    def find_by_id(self, topic_id: str) -> TopicRow | None:
        """Returns a topic, also a hidden one. Those are read only on demand, because there may be very many."""
        if topic_id not in self._rows:
            self._rows[topic_id] = self._context.catalog.topic_by_id(topic_id) if topic_id else None
        return self._rows[topic_id]

    def find_current(self, topic_id: str, name: str = "") -> TopicRow | None:
        """Returns what a topic has become after any renames, corrections and replacements.

        Returns None if the topic was deleted, or is another store's.
        """
        if topic_id in self._by_table_id:
            return self._by_table_id[topic_id]
        if (own_row := self.find_by_id(topic_id)) is not None:
            return self._by_table_id.get(own_row.table_id)
        # The topic with this ID may have been replaced and then erased, so look for its successor by name.
        row = self._by_name.get(name)
        if row is not None and (row.continues(topic_id) or self._has_replaced(row, topic_id)):
            return row
        return None

    def visible_topics(self) -> list[TopicRow]:
        return list(self._by_name.values())

    def find_by_name(self, name: str) -> TopicRow | None:
        return self._by_name.get(name)

    def find_recreated(self, name: str, since: int) -> TopicRow | None:
        """Returns the topic that has taken the name of a deleted one after a time."""
        row = self._by_name.get(name)
        if row is not None and row.created_at > since and row.state.earlier_use.name == name:
            return row
        return None

    def _has_replaced(self, row: TopicRow, topic_id: str) -> bool:
        if row.id == row.table_id:
            return False
        return self._context.catalog.driver.row("table_had_topic", origin=row.table_id, topic_id=topic_id) is not None

    def feed_routes(self, row: TopicRow) -> FeedRoutes:
        """Returns the routes to a current topic. All its feeds share them, so that its versions are listed once."""
        if row.id not in self._feed_routes:
            self._feed_routes[row.id] = FeedRoutes(open_topic(self._context, row).pinned())
        return self._feed_routes[row.id]

    def load_offsets(self, names: Collection[str]) -> None:
        """Loads the topics' offsets for `lag`, in one call if possible. A damaged topic is skipped."""
        names = set(names) - self._offsets.keys()
        if not names:
            return
        topics = self._context.storage.topics
        try:
            self._offsets |= topics.offsets(list(names), None)
        except (DamagedSegment, StoreError) as error:
            if isinstance(error, StoreError) and "path" not in error.details:  # the whole store has failed
                raise
            for name in names:
                with contextlib.suppress(DamagedSegment, StoreError):
                    self._offsets |= topics.offsets([name], None)

    def end_offsets(self, row: TopicRow) -> dict[int, int]:
        """Returns the loaded end offsets of a topic, by partition."""
        return {bounds.partition: bounds.end for bounds in self._offsets[row.name].partitions}

    def start_offsets(self, row: TopicRow) -> dict[int, int]:
        """Like `end_offsets`, but empty if the topic is damaged or has just been replaced."""
        offsets = self._offsets.get(row.name)
        if offsets is None or offsets.id != row.id:
            return {}
        return {bounds.partition: bounds.start for bounds in offsets.partitions}

    def lag(self, row: TopicRow, topic_id: str, positions: Mapping[int, int]) -> JobLag:
        """Returns a job's unread and lost records in the topic `row`.

        `positions` are offsets in the topic `topic_id`, which is either `row` or a topic that `row` has replaced.
        """
        offsets = self._offsets.get(row.name)
        if offsets is None or offsets.id != row.id:
            return JobLag(None)
        has_read_none = not topic_id or not row.stands_for(topic_id)  # the topic is new, or all rows were replaced
        earlier_topic = self.find_by_id(topic_id) or topic_id
        records = 0
        lost = 0
        first_unread_offsets = {}
        for bounds in offsets.partitions:
            if bounds.partition not in positions:  # a query with `assign` does not read it
                continue
            next_offset = bounds.start
            if not has_read_none:
                translation = translate(row, earlier_topic, bounds.partition, positions[bounds.partition])
                next_offset = max(translation.offset, bounds.start)
                if translation.is_exact:
                    lost += next_offset - translation.offset
            if next_offset < bounds.end:
                records += bounds.end - next_offset
                first_unread_offsets[bounds.partition] = next_offset
        return JobLag(records, lost, first_unread_offsets)
