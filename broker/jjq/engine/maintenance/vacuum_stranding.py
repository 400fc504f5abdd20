"""Finds the readers that a vacuum would strand: those that can go on now, but could not afterwards.

- A consumer or a query needs its unread records in the log, so no base may move past its position.
- A change feed needs every replaced topic on its way to the current one, even if it has read all their records.
- A stream with skipChangeCommits needs a replaced topic only for its unread appends. A successor may have those too, but
  the next correction can make the stream's position in it inexact.
- A channel needs the records of the dead letters that it could revive.
- A query that has stopped already needs nothing. Nor does an export, which can compare its rows with the table.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from jjq.engine.channels.revival import find_revivable
from jjq.engine.jobs.feed_lag import measure_feed
from jjq.engine.jobs.reader_list import Reader, ReaderList
from jjq.engine.jobs.sources import JobSource, StreamStart
from jjq.engine.maintenance.vacuum_plan import VacuumPlan
from jjq.engine.topic_log import open_topic
from jjq.errors import TopicDeleted
from jjq.history.stretches import Stretch, find_stretches
from jjq.model import TopicRow
from jjq.scans.feed_route import FeedRoutes
from jjq.storage.context import Context


class StrandedReader(NamedTuple):
    reader: Reader
    dead_letter_topic: str | None = None  # of a channel that needs the records for its dead letters


class ReaderCheck(NamedTuple):
    stranded_readers: Sequence[StrandedReader] = ()
    passes_consumers: bool = False  # a base passes a stored offset, even if its consumer does not need the records


def check_readers(context: Context, plan: VacuumPlan) -> ReaderCheck:
    """Raises TopicDeleted if the table is swapped meanwhile, because that moves its consumers."""
    if not plan.old_topics and not plan.base_moves:
        return ReaderCheck()
    readers = ReaderList(context, plan.topic.name)
    topic = readers.tables.find_current(plan.topic.table_id)
    if topic is None:
        raise context.catalog.deleted_error(plan.topic.id)
    check = _PositionCheck(context, plan, readers, topic)
    stranded_readers = []
    for reader in readers.all():
        dead_letter_topic = check.needed_dead_letter_topic(reader)
        if dead_letter_topic is not None or check.is_stranded(reader):
            stranded_readers.append(StrandedReader(reader, dead_letter_topic))
    if context.topic_row(topic.id).name != plan.topic.name:
        raise context.catalog.deleted_error(topic.id)
    consumer_offsets = (consumer.sources[0].positions for consumer in readers.consumers.values())
    return ReaderCheck(stranded_readers, any(check.is_before_base(topic.id, offsets) for offsets in consumer_offsets))


class _PositionCheck:
    """Compares positions in a table, whose current topic is `topic`, with what a plan erases."""

    def __init__(self, context: Context, plan: VacuumPlan, readers: ReaderList, topic: TopicRow) -> None:
        self._context = context
        self._tables = readers.tables
        self._topic = topic
        self._erased_ids = {row.id for row in plan.old_topics}
        self._base_end_offsets = {move.topic.id: move.end_offsets for move in plan.base_moves}
        self._start_offsets = {row.partition: row.start_offset for row in context.catalog.partitions(topic.id)}
        self._routes = self._tables.feed_routes(topic)
        self._routes_afterwards = FeedRoutes(self._routes.topic, self._refuse_erased)

    def _refuse_erased(self, topic_id: str) -> None:
        if topic_id in self._erased_ids:
            raise TopicDeleted(f"the vacuum deletes topic {topic_id}")

    def is_stranded(self, reader: Reader) -> bool:
        for source in reader.sources:
            if source.row is None or source.row.id != self._topic.id or source.is_replaced:
                continue
            offsets = _select_offsets(source.positions, None if reader.stream is None else reader.stream.partitions)
            is_spark_stream = reader.job is not None or reader.stream is not None
            if is_spark_stream and source.topic_id == self._topic.id and self._has_lost_records(offsets):
                continue
            if self.is_before_base(source.topic_id, offsets) or self._is_feed_stranded(reader, source):
                return True
            cursors = None if reader.stream is None else offsets
            if any(self._has_unread_appends(start, cursors) for start in source.skipping_starts):
                return True
        return False

    def _has_lost_records(self, offsets: Mapping[int, int]) -> bool:
        """At offset 0, a stream has read nothing of the partition, so it can begin with the base."""
        return any(0 < offset < self._start_offsets.get(partition, 0) for partition, offset in offsets.items())

    def is_before_base(self, topic_id: str, offsets: Mapping[int, int]) -> bool:
        end_offsets = self._base_end_offsets.get(topic_id, {})
        return any(offset < end_offsets.get(partition, 0) for partition, offset in offsets.items())

    def _is_feed_stranded(self, reader: Reader, source: JobSource) -> bool:
        if all(self._routes_afterwards.can_cross(*start) for start in source.feed_starts):
            return False
        if reader.job is not None:  # the list has measured its feeds already
            return source.name not in reader.job.stopped_feeds
        return measure_feed(self._tables, source) is not None

    def _has_unread_appends(self, start: StreamStart, cursors: Mapping[int, int] | None) -> bool:
        """Whether a stream with skipChangeCommits has yet to read appended records that the plan erases.

        `cursors` are those of its subscriber. A seek moves only them, and releases the records too.
        """
        self._routes.list_back_to_position(start.positions)
        route = find_stretches(self._routes.versions, start.positions, self._topic.id)
        if route is None:
            return False
        if cursors is not None and self._topic.keeps_offsets_of(start.positions.id):
            entry_offsets = {p: position.offset for p, position in route[-1].start.partitions.items()}
            if all(offset >= entry_offsets.get(partition, 0) for partition, offset in cursors.items()):
                return False
        is_needed = False
        for index, stretch in enumerate(route):
            if offsets := _first_unread_offsets(stretch, start.partitions):
                holder = self._find_holder(route[index:])
                if holder is None:  # so the stream has stopped already
                    return False
                is_needed |= holder.id in self._erased_ids or self.is_before_base(holder.id, offsets)
        return is_needed

    def _find_holder(self, route: Sequence[Stretch]) -> TopicRow | None:
        """Returns the topic of a route's first stretch or, if that is gone, the last later one with its records."""
        topic_id = route[0].start.id
        rows = (self._tables.find_by_id(stretch.start.id) for stretch in [route[0], *reversed(route)])
        holders = (row for row in rows if row and (row.keeps_offsets_of(topic_id) or row.find_copy(topic_id)))
        return next(holders, None)

    def needed_dead_letter_topic(self, reader: Reader) -> str | None:
        """Returns a channel's dead-letter topic, if a revival from there needs a record that a base would replace."""
        context = self._context
        if reader.kind != "channel" or self._topic.id not in self._base_end_offsets:
            return None
        channel = context.catalog.channel(self._topic.id, reader.name)
        if channel is None:
            return None
        records = find_revivable(context, open_topic(context, self._topic), context.catalog.channel_state(channel))
        is_needed = any(self.is_before_base(self._topic.id, {record.partition: record.offset}) for record in records)
        return channel.dead_letter if is_needed else None


def _first_unread_offsets(stretch: Stretch, partitions: Sequence[int] | None) -> dict[int, int]:
    """Returns the start of a stretch in each of `partitions` that may have records in it."""
    offsets = {partition: position.offset for partition, position in stretch.start.partitions.items()}
    if stretch.end is not None:
        end_offsets = {partition: position.offset for partition, position in stretch.end.partitions.items()}
        offsets = {p: offsets.get(p, 0) for p, end in end_offsets.items() if offsets.get(p, 0) < end}
    return _select_offsets(offsets, partitions)


def _select_offsets(offsets: Mapping[int, int], partitions: Sequence[int] | None) -> dict[int, int]:
    return {p: offset for p, offset in offsets.items() if partitions is None or p in partitions}
