"""Resolution of a read's boundaries to offset ranges and slices, and the data loss policy."""

import logging
from collections.abc import Mapping
from typing import Any

from jjq import DataLoss, InvalidArgument, OffsetOutOfRange, PartitionOffsets, Slice, TopicDeleted
from jjq.history.stretches import StreamPosition, TopicPositions
from pyspark_jjq.options.boundaries import (
    EARLIEST,
    LATEST,
    Boundary,
    Edge,
    Instant,
    OffsetsByTopic,
    TimesByTopic,
    Version,
)
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import feed_ranges
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.read.translation import check_ranges, translate_option_offsets
from pyspark_jjq.stores import TopicView, open_store

log = logging.getLogger("jjq.spark")

# The special offsets of startingOffsets and endingOffsets, as in Kafka's source.
EARLIEST_OFFSET = -2
LATEST_OFFSET = -1


class LossPolicy:
    """Handles missing records as failOnDataLoss specifies."""

    def __init__(self, fail: bool) -> None:
        self.fail = fail
        self._logged_losses: set[tuple[object, ...]] = set()

    def report_loss(self, message: str, **details: object) -> None:
        """Raise DataLoss, or log one warning per distinct loss."""
        if self.fail:
            # `pyspark_jjq.jobs` replaces the end of this sentence with its own flag.
            raise DataLoss(f"{message}. To continue anyway, set the option failOnDataLoss to false", **details)
        key = tuple(sorted(details.items()))
        if key not in self._logged_losses:
            self._logged_losses.add(key)
            log.warning("%s; continuing because failOnDataLoss is false", message)

    def describe_missing_records(self, loss: DataLoss, name: str) -> str:
        return str(loss)


def edge_positions(view: TopicView, end: bool) -> TopicPositions:
    """Return the first (or with `end` the next) position of every partition."""
    partitions = {}
    for p, bounds in view.offsets.items():
        offset = bounds.end if end else bounds.start
        partitions[p] = StreamPosition(offset, bounds.lineage)
    return TopicPositions(view.id, partitions)


def check_topics(boundary: Boundary, views: Mapping[str, TopicView], options: SourceOptions, *, end: bool) -> None:
    """Raise InvalidArgument unless per-topic offsets name exactly the topics that the pattern matches."""
    if options.selection.pattern is None or not isinstance(boundary, OffsetsByTopic | TimesByTopic):
        return
    _check_names(boundary.topics, views, f"the topics that {options.selection} matches now", end=end)


def _check_names(
    option_values: Mapping[Any, object], store_values: Mapping[Any, object], description: str, *, end: bool
) -> None:
    """Raise InvalidArgument unless an option names exactly the topics or partitions that the store has."""
    differences = {
        "missing": store_values.keys() - option_values.keys(),
        "unexpected": option_values.keys() - store_values.keys(),
    }
    problems = [f"{label}: {', '.join(map(str, sorted(keys)))}" for label, keys in differences.items() if keys]
    if problems:
        side = "ending" if end else "starting"
        raise InvalidArgument(f"{side} offsets must name exactly {description}; {'; '.join(problems)}")


def resolve(topic: TopicView, boundary: Boundary, options: SourceOptions, *, end: bool) -> TopicPositions:
    """Resolve a starting (or with `end`, an ending) boundary to the topic's current positions.

    Raises OffsetOutOfRange for an offset beyond the end. Raises InvalidArgument for missing or unknown partitions, and
    for a starting time after the last record unless the strategy is `latest`.
    """
    extents = topic.offsets
    if isinstance(boundary, Edge):
        return edge_positions(topic, end=boundary == LATEST)
    if isinstance(boundary, Version):
        offsets = feed_ranges.at_version(options, boundary, topic)
        if isinstance(offsets, str):  # "earliest", after an accepted loss
            return edge_positions(topic, end=False)
        return TopicPositions(
            topic.id, {p: StreamPosition(offsets[p], bounds.lineage) for p, bounds in extents.items()}
        )
    if isinstance(boundary, OffsetsByTopic):
        topic_offsets = boundary.topics[topic.name]
        if isinstance(topic_offsets, Edge):
            return edge_positions(topic, end=topic_offsets == LATEST)
        _check_partitions(topic, topic_offsets, end=end)
        report = (
            None
            if boundary.progress_report is None
            else StreamOffsets.from_json(boundary.progress_report).topics[topic.name]
        )
        topic_offsets, report = translate_option_offsets(options.path, topic, topic_offsets, report)
        if report is not None:
            _check_reported(topic, report)
        return TopicPositions(
            topic.id,
            {
                p: StreamPosition(_resolve_offset(topic.name, topic_offsets[p], bounds, end), bounds.lineage)
                for p, bounds in extents.items()
            },
        )
    if isinstance(boundary, Instant):
        times: Mapping[int, int] = dict.fromkeys(extents, boundary.at_us(open_store(options.path).backend.now_us()))
    else:
        times = boundary.topics[topic.name]
        _check_partitions(topic, times, end=end)
    return _resolve_times(topic, times, options, end=end)


def _resolve_times(topic: TopicView, times: Mapping[int, int], options: SourceOptions, *, end: bool) -> TopicPositions:
    """Return the position of each partition at its time. A change feed goes by when changes became visible."""
    extents = topic.offsets
    visible_offsets = feed_ranges.at_times(options, times, topic, end=end) if options.change_feed else None
    if visible_offsets is None:
        matched_offsets = {p: topic.reader.seek_time(p, us) for p, us in times.items()}
    else:
        matched_offsets = {p: offset if offset < extents[p].end else None for p, offset in visible_offsets.items()}
    unmatched_partitions = [p for p, offset in matched_offsets.items() if offset is None]
    if unmatched_partitions and not end and options.starting_without_match == "error":
        raise InvalidArgument(
            f"topic {topic.name!r} has no record at or after the starting time in partition {', '.join(map(str, unmatched_partitions))}; start earlier, or set startingOffsetsByTimestampStrategy to latest"
        )
    if visible_offsets is not None:
        return TopicPositions(
            topic.id, {p: StreamPosition(visible_offsets[p], bounds.lineage) for p, bounds in extents.items()}
        )
    partitions: dict[int, StreamPosition] = {}
    for p, bounds in extents.items():
        offset = matched_offsets.get(p)
        if offset is None or offset > bounds.end:
            offset = bounds.end
        partitions[p] = StreamPosition(offset, bounds.lineage)
    return TopicPositions(topic.id, partitions)


def _check_reported(topic: TopicView, report: TopicPositions) -> None:
    """Raise OffsetOutOfRange if a progress report's offsets may name other records now."""
    stale_positions = (
        (p, position) for p, position in report.partitions.items() if position.lineage != topic.offsets[p].lineage
    )
    if report.id != topic.id or any(
        first_reused_offset(topic, p, position) is not None for p, position in stale_positions
    ):
        raise OffsetOutOfRange(
            f"topic {topic.name!r} was replaced, corrected or truncated after this progress report, so its offsets may "
            "name other records; use a later report, a timestamp, earliest or latest"
        )


def _check_partitions(topic: TopicView, option_values: Mapping[int, int], *, end: bool) -> None:
    count = len(topic.offsets)
    description = (
        f"partitions 0 to {count - 1}" if list(topic.offsets) == list(range(count)) else "the assigned partitions"
    )
    _check_names(option_values, topic.offsets, f"{description} of topic {topic.name!r}", end=end)


def _resolve_offset(name: str, offset: int, bounds: PartitionOffsets, end: bool) -> int:
    """Resolve one offset of an option. Raises OffsetOutOfRange if it is beyond the partition's end."""
    if offset == EARLIEST_OFFSET:
        return bounds.start
    if offset == LATEST_OFFSET:
        return bounds.end
    if offset > bounds.end:
        side = "ending" if end else "starting"
        raise OffsetOutOfRange(
            f"{side} offset {offset} of topic {name!r}, partition {bounds.partition}, is beyond its end {bounds.end}; "
            "use latest (-1) for the end"
        )
    return offset


def batch_ranges(
    options: SourceOptions, views: Mapping[str, TopicView]
) -> list[tuple[TopicView, TopicPositions, TopicPositions]]:
    """Return each topic of a batch read with its start and end, by default earliest and latest.

    For a RoutedView, the range has only the appends after the last swap.
    """
    starting = options.starting or EARLIEST
    ending = options.ending or LATEST
    check_topics(starting, views, options, end=False)
    check_topics(ending, views, options, end=True)
    topic_ranges = []
    if _is_empty(starting, ending):
        log.warning(
            "the batch read of %s is empty whatever the topics hold, because its start is not before its end; check the starting and ending options",
            options.selection,
        )
    for topic in views.values():
        if not isinstance(topic, feed_ranges.RoutedView):
            start = resolve(topic, starting, options, end=False)
            end = resolve(topic, ending, options, end=True)
        elif topic.route[-1].end is None:
            start = topic.start_in_topic()
            end = resolve(topic, ending, options, end=True)
        else:
            start = end = edge_positions(topic, end=True)
        if isinstance(starting, OffsetsByTopic) and isinstance(ending, OffsetsByTopic):
            for p, position in start.partitions.items():
                if position.offset > end.partitions[p].offset:
                    raise InvalidArgument(
                        f"partition {p} of topic {topic.name!r} would end at {end.partitions[p].offset}, "
                        f"before it starts at {position.offset}; end offsets are exclusive and not below the start"
                    )
        check_ranges(options.path, topic, starting, ending)
        topic_ranges.append((topic, start, end))
    return topic_ranges


def _is_empty(starting: Any, ending: Any) -> bool:
    """Return whether the range between two boundaries is empty, whatever records the topics have.

    Boundaries by topic or partition are compared recursively, so the arguments may also be mappings or numbers.
    """
    if isinstance(starting, Instant) and isinstance(ending, Instant):
        return ending.at_us() <= starting.at_us()
    if isinstance(starting, OffsetsByTopic | TimesByTopic):
        ending_topics = ending.topics if type(ending) is type(starting) else None
        return _is_empty(starting.topics, ending_topics)
    if isinstance(starting, Mapping):
        ending_by_key = ending if isinstance(ending, Mapping) else {}
        return all(_is_empty(start, ending_by_key.get(key)) for key, start in starting.items())
    if starting in (LATEST, LATEST_OFFSET):
        return True
    return isinstance(starting, int) and isinstance(ending, int) and 0 <= ending <= starting


def first_reused_offset(topic: TopicView, partition: int, position: StreamPosition) -> int | None:
    """Return the first offset before `position` that was reused after a power failure, or None if `position` is still valid."""
    return topic.reader.check_lineage(partition, position.offset, position.lineage)


def nonempty_ranges(start: TopicPositions, end: TopicPositions) -> dict[int, tuple[StreamPosition, StreamPosition]]:
    """Return the start and end of each partition whose range is not empty."""
    return {
        p: (first, end.partitions[p])
        for p, first in start.partitions.items()
        if first.offset < end.partitions[p].offset
    }


def plan_all(
    topic: TopicView, offset_ranges: Mapping[int, tuple[StreamPosition, StreamPosition]], policy: LossPolicy
) -> dict[int, list[Slice]]:
    """Plan all partitions in one request, falling back to `plan` for those that have lost records."""
    requests = [(p, start.offset, start.lineage, end.offset, end.lineage) for p, (start, end) in offset_ranges.items()]
    try:
        slice_groups = topic.reader.plan_all(requests)
    except TopicDeleted:
        slice_groups = [None] * len(requests)
    slices_by_partition = {}
    for p, slices in zip(offset_ranges, slice_groups, strict=True):
        if slices is None:
            start, end = offset_ranges[p]
            slices = plan(topic, p, start, end, policy)
        slices_by_partition[p] = slices
    return slices_by_partition


def plan(
    topic: TopicView, partition: int, start: StreamPosition, end: StreamPosition, policy: LossPolicy
) -> list[Slice]:
    """Return the slices of `[start, end)`, skipping lost records if the policy allows it.

    After a power failure, a stale start or end moves back to the first reused offset. No record is read twice, and the
    next micro-batch begins with the new records.
    """
    try:
        return _plan_surviving(topic, partition, start, end, policy)
    except TopicDeleted:
        policy.report_loss(f"topic {topic.name!r} was deleted", topic=topic.name)
        return []


def _plan_surviving(
    topic: TopicView, partition: int, start: StreamPosition, end: StreamPosition, policy: LossPolicy
) -> list[Slice]:
    """Return the slices of a range's records that still exist, and report lost records and reused offsets."""
    start_offset = start.offset
    end_offset = end.offset
    if start.lineage < end.lineage:
        reused_offset = first_reused_offset(topic, partition, start)
        if reused_offset is not None:
            _report_reuse(topic, partition, start, reused_offset, policy)
            start_offset = reused_offset
    reused_offset = first_reused_offset(topic, partition, end)
    if reused_offset is not None:
        _report_reuse(topic, partition, end, reused_offset, policy)
        end_offset = reused_offset
    if end_offset <= start_offset:
        return []
    try:
        return list(topic.reader.plan(partition, start_offset, end_offset))
    except DataLoss as loss:
        policy.report_loss(
            policy.describe_missing_records(loss, topic.name),
            topic=topic.name,
            partition=partition,
            asked=loss.asked,
            earliest=loss.earliest,
            lost=loss.lost,
        )
        return list(topic.reader.plan(partition, start_offset, end_offset, skip_lost=True))


def _report_reuse(
    topic: TopicView, partition: int, position: StreamPosition, reused_offset: int, policy: LossPolicy
) -> None:
    policy.report_loss(
        f"partition {partition} of topic {topic.name!r} was truncated by a power cut: offsets from {reused_offset} on were reused for other records, but this query has reached {position.offset}",
        topic=topic.name,
        partition=partition,
        asked=position.offset,
        earliest=reused_offset,
        lost=position.offset - reused_offset,
    )
