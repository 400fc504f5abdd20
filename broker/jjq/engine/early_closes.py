"""Remembers which segments a change to their topic closed early, so that `retention_segments` does not count them."""

from collections.abc import Sequence

from jjq.model import TopicRow
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange, TopicLock
from jjq.storage.retention import Weight, Weighting, find_expired
from jjq.storage.upkeep import ExpiredSegments


def close_early(context: Context, lock: TopicLock, topic: TopicRow) -> TopicRow:
    """Closes a locked topic's active segments, and returns the topic's updated row.

    The segments are recorded as closed early. Otherwise `retention_segments` would count them, and older segments would
    expire too soon.
    """
    if topic.settings.retention_segments is None:
        lock.close_active("altered")
        return topic
    end_offsets_before = {(row.partition, row.end_offset) for row in context.catalog.partitions(topic.id)}
    lock.close_active("altered")
    end_offsets_after = {(row.partition, row.end_offset) for row in context.catalog.partitions(topic.id)}
    if new_end_offsets := end_offsets_after - end_offsets_before:
        source = context.reader(topic.id, topic.name).source
        coverages = source.cover([OffsetRange(partition, 0, end) for partition, end in sorted(end_offsets_after)])
        retained_end_offsets = {
            (offsets.partition, segment.end) for offsets, segments in coverages for segment in segments
        }
        topic = context.topic_row(topic.id)
        early_end_offsets = new_end_offsets | retained_end_offsets.intersection(
            map(tuple, topic.state.closed_early or ())
        )
        topic = topic.with_state(topic.state._replace(closed_early=sorted(map(list, early_end_offsets))))
        lock.save(topic)
    return topic


def weighting_of(topic: TopicRow, partition: int) -> Weighting:
    return Weighting(
        {end for number, end in topic.state.closed_early or () if number == partition},
        [Weight(*entry[1:]) for entry in topic.state.retention_weights if entry[0] == partition],
    )


def shorten_expired_prefixes(
    context: Context, topic: TopicRow, expired_prefixes: Sequence[ExpiredSegments], now: int
) -> Sequence[ExpiredSegments]:
    """Returns the expired segments of each partition, allowing for segments that were closed early or corrected.

    The backend found `expired_prefixes` by counting every segment in full, so they may include too many.
    """
    config = topic.settings
    if not (config.retention_segments or config.retention_bytes) or topic.state.closed_early is None:
        return expired_prefixes
    prefixes = []
    source = context.reader(topic.id, topic.name).source
    listings = source.list_segments([prefix.partition for prefix in expired_prefixes])
    topic = context.topic_row(topic.id)  # read last, so that it covers the listed segments
    for prefix, (segments, active_id) in zip(expired_prefixes, listings, strict=True):
        closed_segments = [segment for segment in segments if segment.uuid != active_id]
        active_bytes = next((segment.length for segment in segments[len(closed_segments) :] if segment.rows), None)
        if expired_segments := find_expired(
            closed_segments, active_bytes, config, now, weighting_of(topic, prefix.partition)
        ):
            prefixes.append(
                ExpiredSegments(
                    topic.id,
                    prefix.partition,
                    len(expired_segments),
                    expired_segments[0].end,
                    min(prefix.end, expired_segments[-1].end),
                )
            )
    return prefixes
