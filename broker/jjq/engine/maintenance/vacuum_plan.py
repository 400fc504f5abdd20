"""Decides what a vacuum removes. It changes no record."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.base.delta_properties import FILES_PROPERTY, parse_interval_us
from jjq.catalog import commit_times
from jjq.config import DAY_US
from jjq.engine import inventory, topics
from jjq.engine.feed_commits import FeedCommits
from jjq.engine.maintenance.tombstones import find_erasable_deletes
from jjq.engine.swaps.correction_drafts import topics_being_corrected
from jjq.engine.topic_log import open_topic
from jjq.errors import Hint, InvalidArgument, TopicInUse
from jjq.model import TablePart, TableRead, TopicRow, is_replaced
from jjq.scans.history import table_start_offsets, visible_from
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange

_DEFAULT_PERIOD_US = 7 * DAY_US  # as in Delta Lake
NO_PERIOD = 1 << 62  # a cutoff that includes every change so far, even if its writer's clock was ahead


class BaseMove(NamedTuple):
    """The offsets at which a topic's new bases end, by partition."""

    topic: TopicRow
    end_offsets: Mapping[int, int]


class VacuumPlan(NamedTuple):
    topic: TopicRow
    old_topics: Sequence[TopicRow]  # the replaced topics and the drafts to delete
    base_moves: Sequence[BaseMove]  # of the topic, and of the replaced topics that stay


def default_period_us(topic: TopicRow) -> int:
    """Returns the period of a vacuum without hours. Delta Lake's default does not shorten a `history`."""
    config = topic.settings
    text = next((text for name, text in config.properties if name.lower() == FILES_PROPERTY.lower()), None)
    if text is None:
        return max(_DEFAULT_PERIOD_US, config.history_us or 0, config.replaced_history_us or 0)
    period_us = parse_interval_us(text)
    if period_us is None:
        raise InvalidArgument(
            f"topic {topic.name!r} was not vacuumed, because its {FILES_PROPERTY} is {text!r}; set that to a value such "
            "as 'interval 30 days', or give the vacuum its hours"
        )
    return period_us


class VacuumPlanner:
    """Plans to erase the rows that were replaced or deleted by the time `cutoff`.

    A later plan adds no record of a topic that an earlier one has seen, and no topic that was replaced in between.
    Otherwise a busy reader could never catch up with it.
    """

    def __init__(self, context: Context, name: str, cutoff: int) -> None:
        self._context = context
        self._name = name
        self._cutoff = cutoff
        self._replaced_ids: set[str] | None = None  # at the first plan
        self._base_end_offsets: dict[str, Mapping[int, int]] = {}  # by topic ID

    def plan(self) -> VacuumPlan:
        """Raises TopicInUse if a correction is in the way."""
        context = self._context
        name = self._name
        topic = topics.find(context, name)
        if topic.settings.ephemeral and _replaces_by_key(topic):
            raise InvalidArgument(f"topic {name!r} is ephemeral, so it cannot be vacuumed; empty or delete it instead")
        hidden_rows = inventory.list_with_times(context, name)
        if self._replaced_ids is None:
            self._replaced_ids = {row.id for row, _ in hidden_rows if is_replaced(row.name)}
        old_topics = []
        recent_topics = []
        for row, hidden_at in hidden_rows:
            # The rows of a pipe's rebuild come from the pipe's source.
            may_erase = row.id in self._replaced_ids if is_replaced(row.name) else not row.draft.pipes
            if hidden_at <= self._cutoff and may_erase:
                old_topics.append(row)
            else:
                recent_topics.append(row)
        retained_topics = [topic, *(row for row in recent_topics if is_replaced(row.name))]
        moves = [self._plan_move(row) for row in retained_topics if _replaces_by_key(row)]
        base_moves = [move for move in moves if move.end_offsets]
        if base_moves and topics_being_corrected(recent_topics, context.now_us()):
            raise TopicInUse(
                f"topic {name!r} was not vacuumed, because a correction is reading its records",
                hint=Hint(
                    f"wait for that to end or, if it was killed, delete the draft that `jjq topic describe {name}` shows"
                ),
                topic=name,
                users=[],
            )
        return VacuumPlan(topic, old_topics, base_moves)

    def _plan_move(self, topic: TopicRow) -> BaseMove:
        if topic.id not in self._base_end_offsets:
            end_offsets = _end_offsets_at(self._context, topic, self._cutoff)
            self._base_end_offsets[topic.id] = _with_obsolete_rows(self._context, topic, end_offsets)
        return BaseMove(topic, self._base_end_offsets[topic.id])


def _replaces_by_key(topic: TopicRow) -> bool:
    """Whether a record replaces the earlier ones with its key. In any other topic, every record is a current row."""
    config = topic.settings
    return bool(config.key) or config.cleanup_policy == "compact"


def _end_offsets_at(context: Context, topic: TopicRow, cutoff: int) -> dict[int, int]:
    """Returns the offset after the last record that was written by the time `cutoff`, for each partition."""
    reader = context.reader(topic.id, topic.name)
    partitions = range(topic.partitions)
    offsets = reader.source.offsets(partitions)
    end_offsets = find_erasable_deletes(context, topic, cutoff)
    if cutoff == NO_PERIOD:
        return end_offsets | {bounds.partition: bounds.end for bounds in offsets if bounds.end > bounds.start}
    has_write_times = commit_times.has_commit_times(topic.settings)
    if has_write_times and cutoff < visible_from(topic):
        # A restore or a correction has copied older records, which have kept their timestamps.
        seek_offsets = reader.seek_times(partitions, cutoff + 1, by_commit=False)
        estimates = [bounds.end if end is None else end for bounds, end in zip(offsets, seek_offsets, strict=True)]
    else:
        estimates, _ = FeedCommits(context, topic).end_offsets_before(cutoff + 1)
    for bounds, segments in reader.source.cover([OffsetRange(bounds.partition, 0, bounds.end) for bounds in offsets]):
        end = estimates[bounds.partition]
        # A producer's timestamps can be wrong, so they decide only within the segment that was active at that time.
        for segment in () if has_write_times else segments:
            if not 0 < segment.appended_at <= cutoff:
                end = min(end, segment.end)
                break
            end = max(end, segment.end)
        if end > bounds.start:
            end_offsets[bounds.partition] = end
    return end_offsets


def _with_obsolete_rows(context: Context, topic: TopicRow, end_offsets: Mapping[int, int]) -> dict[int, int]:
    """Selects the partitions that have a delete or a replaced row before their offset in `end_offsets`."""
    if not end_offsets:
        return {}
    offsets = context.reader(topic.id, topic.name).source.offsets(sorted(end_offsets))
    base_snapshots = context.catalog.snapshots.base_snapshots(topic.id)
    start_offsets = table_start_offsets(offsets, base_snapshots)
    obsolete_rows = Counter({snapshot.partition: snapshot.rows for snapshot in base_snapshots})
    parts = []
    for bounds in offsets:
        offset_range = start_offsets[bounds.partition], end_offsets[bounds.partition]
        parts.append(TablePart(bounds.partition, *offset_range, bounds.lineage, (offset_range,)))
        obsolete_rows[bounds.partition] += end_offsets[bounds.partition] - bounds.start
    request = TableRead(parts, pa.schema([]), ("_partition",), skip=True)
    for rows in open_topic(context, topic).read_table(request):
        partitions, counts = rows["_partition"].value_counts().flatten()
        obsolete_rows.subtract(dict(zip(partitions.to_pylist(), counts.to_pylist(), strict=True)))
    return {partition: end for partition, end in end_offsets.items() if obsolete_rows[partition]}
