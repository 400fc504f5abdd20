"""Checks that a query's sources still have the records that a rewind would make it read again."""

from collections.abc import Sequence

from jjq.access.offset_translation import translate
from jjq.engine.resuming.version_contents import OpenTopic
from jjq.errors import DataLoss, SchemaMismatch
from jjq.history.queries import ReadTopic, feed_positions_in, topics_in
from jjq.history.stretches import TopicPositions
from jjq.model import TopicRow, visible_name
from jjq.scans.feed_backlog import count_backlog
from jjq.scans.feed_route import FeedRoutes
from jjq.storage.context import Context


class RereadRecords:
    """The records before a writer's `last_offsets`. Sources that this store does not know are assumed to be intact."""

    def __init__(self, context: Context, open_topic: OpenTopic, last_offsets: Sequence[str]) -> None:
        self._context = context
        self._open_topic = open_topic
        self._feed_routes: dict[str, FeedRoutes | None] = {}  # by the topic ID in the last offsets
        self._last_offsets = last_offsets
        self._topic_rows: dict[str, TopicRow | None] = {}  # by the ID that the query recorded
        self._start_offsets: dict[str, dict[int, int]] = {}  # by topic ID
        self._base_starts: dict[str, dict[int, int]] = {}  # by topic ID

    def find_incomplete_topic(self, source_offsets: Sequence[str]) -> str | None:
        """Return the name of a topic that has lost records between `source_offsets` and the last offsets, or None."""
        for first_text, last_text in zip(source_offsets, self._last_offsets, strict=False):
            last_sources = {source.id: source for source in topics_in(last_text) or ()}
            for source in topics_in(first_text) or ():
                if self._has_lost_records(source, last_sources.get(source.id)):
                    return source.name
            last_positions = feed_positions_in(last_text)
            for name, start in feed_positions_in(first_text).items():
                if name in last_positions and self._has_lost_changes(name, start, last_positions[name]):
                    return name
        return None

    def _has_lost_changes(self, name: str, start: TopicPositions, last_position: TopicPositions) -> bool:
        """Return whether a change feed can no longer repeat the corrections that it has crossed since `start`."""
        if start.id == last_position.id:
            return False
        if last_position.id not in self._feed_routes:
            self._feed_routes[last_position.id] = self._open_routes(name, last_position.id)
        routes = self._feed_routes[last_position.id]
        if routes is None:
            return False
        try:
            return count_backlog(routes, routes.plan(start)).lost > 0
        except DataLoss, SchemaMismatch:
            return True

    def _open_routes(self, name: str, topic_id: str) -> FeedRoutes | None:
        """Return the routes to the current topic of a table that has had the topic `topic_id`."""
        catalog = self._context.catalog
        read_row = catalog.topic_by_id(topic_id)
        row = catalog.topic(name if read_row is None else visible_name(read_row.name))
        if row is None or catalog.driver.row("table_had_topic", origin=row.table_id, topic_id=topic_id) is None:
            return None
        return FeedRoutes(self._open_topic(self._context, row).pinned())

    def _has_lost_records(self, source: ReadTopic, last_source: ReadTopic | None) -> bool:
        row = self._find_row(source)
        if row is None:
            return False
        if row.id not in self._start_offsets:
            partitions = self._context.catalog.partitions(row.id)
            self._start_offsets[row.id] = {bounds.partition: bounds.start_offset for bounds in partitions}
            base_snapshots = self._context.catalog.snapshots.base_snapshots(row.id)
            self._base_starts[row.id] = {snapshot.partition: snapshot.start for snapshot in base_snapshots}
        last_offsets = {} if last_source is None else last_source.offsets
        first_offsets = {**dict.fromkeys(last_offsets, 0), **source.offsets}  # a later partition is read from 0
        for partition, offset in first_offsets.items():
            if offset == last_offsets.get(partition):
                continue
            if offset == self._base_starts[row.id].get(partition):  # the query would read the base snapshot
                continue
            if translate(row, source.id, partition, offset).offset < self._start_offsets[row.id].get(partition, 0):
                return True
        return False

    def _find_row(self, source: ReadTopic) -> TopicRow | None:
        """Return the topic that the query has read or, if that is gone, a successor that keeps its offsets."""
        if source.id not in self._topic_rows:
            catalog = self._context.catalog
            self._topic_rows[source.id] = catalog.topic_by_id(source.id) or catalog.topic(source.name)
        row = self._topic_rows[source.id]
        return row if row is not None and row.keeps_offsets_of(source.id) else None
