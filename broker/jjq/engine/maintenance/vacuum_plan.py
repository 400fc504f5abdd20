"""Decides what a vacuum removes, and refuses it if a consumer needs that. It changes no record."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.catalog import commit_times, continuations
from jjq.engine import topics
from jjq.engine.channels.revival import find_revivable
from jjq.engine.feed_commits import FeedCommits
from jjq.engine.swaps import hidden_topics
from jjq.engine.swaps.correction_drafts import topics_being_corrected
from jjq.engine.topic_log import open_topic
from jjq.errors import Hint, InvalidArgument, TopicInUse
from jjq.model import ChannelRow, TablePart, TableRead, TopicRow, is_replaced
from jjq.scans.history import table_start_offsets, visible_from
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange

NO_PERIOD = 1 << 62  # a cutoff that includes every change so far, even if its writer's clock was ahead


class BaseMove(NamedTuple):
    """The offsets at which a topic's new bases end, by partition."""

    topic: TopicRow
    end_offsets: Mapping[int, int]


class VacuumPlan(NamedTuple):
    topic: TopicRow
    old_topics: Sequence[TopicRow]  # the replaced topics and the drafts to delete
    base_moves: Sequence[BaseMove]  # of the topic, and of the replaced topics that stay


def plan_vacuum(context: Context, name: str, cutoff: int) -> VacuumPlan:
    """Plans to erase the rows that were replaced or deleted by the time `cutoff`. Raises TopicInUse."""
    topic = topics.find(context, name)
    if topic.settings.ephemeral and _replaces_by_key(topic):
        raise InvalidArgument(f"topic {name!r} is ephemeral, so it cannot be vacuumed; empty or delete it instead")
    old_topics = []
    recent_topics = []
    for row, hidden_at in hidden_topics.list_with_times(context, name):
        is_rebuilding = bool(row.draft.pipes) and not is_replaced(row.name)  # its rows come from the pipe's source
        if hidden_at <= cutoff and not is_rebuilding:
            old_topics.append(row)
        else:
            recent_topics.append(row)
    retained_topics = [topic, *(row for row in recent_topics if is_replaced(row.name))]
    base_moves = []
    for row in filter(_replaces_by_key, retained_topics):
        end_offsets = _with_obsolete_rows(context, row, _end_offsets_at(context, row, cutoff))
        if end_offsets:
            base_moves.append(BaseMove(row, end_offsets))
    users = _find_lagging_streams(context, topic, old_topics, retained_topics)
    channels_with_letters = []
    for move in base_moves:
        users |= _find_lagging_consumers(context, move)
        channels_with_letters += _find_channels_with_dead_letters(context, move)
    users.update(f"channel {channel.name!r}" for channel in channels_with_letters)
    if users:
        raise _in_use_error(name, sorted(users), channels_with_letters)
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


def _replaces_by_key(topic: TopicRow) -> bool:
    """Whether a record replaces the earlier ones with its key. In any other topic, every record is a current row."""
    config = topic.settings
    return bool(config.key) or config.cleanup_policy == "compact"


def _end_offsets_at(context: Context, topic: TopicRow, cutoff: int) -> dict[int, int]:
    """Returns the offset after the last record that was written by the time `cutoff`, for each partition."""
    reader = context.reader(topic.id, topic.name)
    partitions = range(topic.partitions)
    offsets = reader.source.offsets(partitions)
    if cutoff == NO_PERIOD:
        return {bounds.partition: bounds.end for bounds in offsets if bounds.end > bounds.start}
    has_write_times = commit_times.has_commit_times(topic.settings)
    if has_write_times and cutoff < visible_from(topic):
        # A restore or a correction has copied older records, which have kept their timestamps.
        seek_offsets = reader.seek_times(partitions, cutoff + 1, by_commit=False)
        estimates = [bounds.end if end is None else end for bounds, end in zip(offsets, seek_offsets, strict=True)]
    else:
        estimates, _ = FeedCommits(context, topic).end_offsets_before(cutoff + 1)
    end_offsets = {}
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


def _find_lagging_consumers(context: Context, move: BaseMove) -> set[str]:
    """Names the subscribers, channels, groups and pipes that have not finished the records which the bases replace."""
    positions = continuations.consumer_positions(context.catalog.driver, move.topic, with_streams=True)
    return {consumer for consumer, partition, offset in positions if offset < move.end_offsets.get(partition, 0)}


def _find_channels_with_dead_letters(context: Context, move: BaseMove) -> list[ChannelRow]:
    """Returns the channels that could no longer revive a dead letter, because that needs its record in the log."""
    channels = []
    for channel in context.catalog.channels():
        if channel.topic_id == move.topic.id:
            records = find_revivable(context, open_topic(context, move.topic), context.catalog.channel_state(channel))
            if any(record.offset < move.end_offsets.get(record.partition, 0) for record in records):
                channels.append(channel)
    return channels


def _find_lagging_streams(
    context: Context, topic: TopicRow, old_topics: Iterable[TopicRow], retained_topics: Sequence[TopicRow]
) -> set[str]:
    """Names the subscribers of streams that have yet to read removed rows from one of `old_topics`.

    Every other consumer had to pass those rows before the correction that removed them.
    """
    corrected_topics = [row for row in old_topics if is_replaced(row.name) and topic.keeps_offsets_of(row.id)]
    if not corrected_topics:
        return set()
    corrected_at = max(row.tenure.swapped_at for row in corrected_topics)
    successors = [row.continuation for row in retained_topics if row.numbered_by == topic.numbered_by]
    first_successor = min(filter(None, successors), key=lambda continuation: continuation.kept)
    floors = dict(enumerate(first_successor.highest_floors))
    subscribers = (row for row in context.catalog.subscribers() if row.topic_id == topic.id)
    earlier_subscribers = {f"subscriber {row.name!r}" for row in subscribers if row.created_at <= corrected_at}
    driver = context.catalog.driver
    stream_positions = set(continuations.consumer_positions(driver, topic, with_streams=True))
    stream_positions.difference_update(continuations.consumer_positions(driver, topic))
    lagging_streams = {
        consumer for consumer, partition, offset in stream_positions if offset < floors.get(partition, 0)
    }
    return lagging_streams & earlier_subscribers


def _in_use_error(name: str, users: list[str], channels_with_letters: Iterable[ChannelRow]) -> TopicInUse:
    advice = "let them catch up, move or delete them, or choose a longer period"
    for channel in channels_with_letters:
        advice += (
            f"; channel {channel.name!r} needs them for its dead letters, so revive and finish those, or discard every "
            f"letter in their topic, including those of other channels, with `jjq topic empty {channel.dead_letter}`"
        )
    return TopicInUse(
        f"topic {name!r} was not vacuumed, because these consumers still need records from before the period: "
        f"{', '.join(users)}",
        hint=Hint(advice),
        topic=name,
        users=users,
    )
