"""Resolution of a read's boundaries to offset ranges and slices, and the data loss policy."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from jjq import DataLoss, InvalidArgument, OffsetOutOfRange, PartitionOffsets, Slice, TopicDeleted
from jjq.integration import store_time_us
from pyspark_jjq.options.boundaries import EARLIEST, LATEST, Boundary, ByTopic, Edge, Instant, TimesByTopic, Version
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import feed_ranges
from pyspark_jjq.read.kept_offsets import check_ranges, given_offsets
from pyspark_jjq.read.offsets import Offsets, Position, TopicPositions
from pyspark_jjq.stores import TopicView, open_store

log = logging.getLogger("jjq.spark")

# The special offsets of startingOffsets and endingOffsets, as in Kafka's source.
EARLIEST_OFFSET = -2
LATEST_OFFSET = -1


class LossPolicy:
    """Handles missing records as failOnDataLoss specifies."""

    def __init__(self, fail: bool) -> None:
        self.fail = fail
        self._warned: set[tuple[object, ...]] = set()

    def lost(self, what: str, **details: object) -> None:
        """Raise DataLoss, or log one warning per distinct loss."""
        if self.fail:
            # `pyspark_jjq.jobs` replaces the end of this sentence with its own flag.
            raise DataLoss(f"{what}. To continue anyway, set the option failOnDataLoss to false", **details)
        key = tuple(sorted(details.items()))
        if key not in self._warned:
            self._warned.add(key)
            log.warning("%s; continuing because failOnDataLoss is false", what)


def positions(view: TopicView, end: bool) -> TopicPositions:
    """The first (or with `end` the next) position of every partition."""
    partitions = {}
    for p, bounds in view.offsets.items():
        offset = bounds.end if end else bounds.start
        partitions[p] = Position(offset, bounds.lineage)
    return TopicPositions(view.id, partitions)


def check_topics(boundary: Boundary, views: Mapping[str, TopicView], options: SourceOptions, *, end: bool) -> None:
    """Raise InvalidArgument unless per-topic offsets name exactly the topics that the pattern matches."""
    if options.selection.pattern is None or not isinstance(boundary, ByTopic | TimesByTopic):
        return
    _check_names(boundary.topics, views, f"the topics that {options.selection} matches now", end=end)


def _check_names(given: Mapping[Any, object], actual: Mapping[Any, object], what: str, *, end: bool) -> None:
    differences = {"missing": actual.keys() - given.keys(), "unexpected": given.keys() - actual.keys()}
    parts = [f"{label}: {', '.join(map(str, sorted(keys)))}" for label, keys in differences.items() if keys]
    if parts:
        side = "ending" if end else "starting"
        raise InvalidArgument(f"{side} offsets must name exactly {what}; {'; '.join(parts)}")


def resolve(topic: TopicView, boundary: Boundary, options: SourceOptions, *, end: bool) -> TopicPositions:
    """Resolve a starting (or with `end`, an ending) boundary to the topic's current positions.

    Raises OffsetOutOfRange for an offset beyond the end. Raises InvalidArgument for missing or unknown partitions, and
    for a starting time after the last record unless the strategy is `latest`.
    """
    now = topic.offsets
    if isinstance(boundary, Edge):
        return positions(topic, end=boundary == LATEST)
    if isinstance(boundary, Version):
        offsets = feed_ranges.at_version(options, boundary, topic)
        if isinstance(offsets, str):  # "earliest", after an accepted loss
            return positions(topic, end=False)
        return TopicPositions(topic.id, {p: Position(offsets[p], at.lineage) for p, at in now.items()})
    if isinstance(boundary, ByTopic):
        inside = boundary.topics[topic.name]
        if isinstance(inside, Edge):
            return positions(topic, end=inside == LATEST)
        _check_partitions(topic, inside, end=end)
        reported = None if boundary.reported is None else Offsets.from_json(boundary.reported).topics[topic.name]
        inside, reported = given_offsets(options.path, topic, inside, reported)
        if reported is not None:
            _check_reported(topic, reported)
        return TopicPositions(
            topic.id, {p: Position(_offset(topic.name, inside[p], at, end), at.lineage) for p, at in now.items()}
        )
    if isinstance(boundary, Instant):
        times: Mapping[int, int] = dict.fromkeys(now, boundary.at_us(store_time_us(open_store(options.path))))
    else:
        times = boundary.topics[topic.name]
        _check_partitions(topic, times, end=end)
    return _at_times(topic, times, options, end=end)


def _at_times(topic: TopicView, times: Mapping[int, int], options: SourceOptions, *, end: bool) -> TopicPositions:
    """Return the position of each partition at its time. A change feed goes by when changes became visible."""
    now = topic.offsets
    visible = feed_ranges.at_times(options, times, topic, end=end) if options.change_feed else None
    if visible is None:
        found = {p: topic.reader.seek_time(p, us) for p, us in times.items()}
    else:
        found = {p: offset if offset < now[p].end else None for p, offset in visible.items()}
    unmatched = [p for p, offset in found.items() if offset is None]
    if unmatched and not end and options.starting_without_match == "error":
        raise InvalidArgument(
            f"topic {topic.name!r} has no record at or after the starting time in partition {', '.join(map(str, unmatched))}; start earlier, or set startingOffsetsByTimestampStrategy to latest"
        )
    if visible is not None:
        return TopicPositions(topic.id, {p: Position(visible[p], at.lineage) for p, at in now.items()})
    chosen: dict[int, Position] = {}
    for p, at in now.items():
        offset = found.get(p)
        if offset is None or offset > at.end:
            offset = at.end
        chosen[p] = Position(offset, at.lineage)
    return TopicPositions(topic.id, chosen)


def _check_reported(topic: TopicView, reported: TopicPositions) -> None:
    """Raise OffsetOutOfRange if a progress report's offsets may name other records now."""
    earlier = ((p, at) for p, at in reported.partitions.items() if at.lineage != topic.offsets[p].lineage)
    if reported.id != topic.id or any(first_reused_offset(topic, p, at) is not None for p, at in earlier):
        raise OffsetOutOfRange(
            f"topic {topic.name!r} was replaced, corrected or truncated after this progress report, so its offsets may "
            "name other records; use a later report, a timestamp, earliest or latest"
        )


def _check_partitions(topic: TopicView, given: Mapping[int, int], *, end: bool) -> None:
    count = len(topic.offsets)
    which = f"partitions 0 to {count - 1}" if list(topic.offsets) == list(range(count)) else "the assigned partitions"
    _check_names(given, topic.offsets, f"{which} of topic {topic.name!r}", end=end)


def _offset(name: str, asked: int, at: PartitionOffsets, end: bool) -> int:
    """Resolve one offset of an option. Raises OffsetOutOfRange if it is beyond the partition's end."""
    if asked == EARLIEST_OFFSET:
        return at.start
    if asked == LATEST_OFFSET:
        return at.end
    if asked > at.end:
        side = "ending" if end else "starting"
        raise OffsetOutOfRange(
            f"{side} offset {asked} of topic {name!r}, partition {at.partition}, is beyond its end {at.end}; "
            "use latest (-1) for the end"
        )
    return asked


def batch_ranges(
    options: SourceOptions, views: Mapping[str, TopicView]
) -> list[tuple[TopicView, TopicPositions, TopicPositions]]:
    """Return each topic of a batch read with its start and end, by default earliest and latest."""
    starting = options.starting or EARLIEST
    ending = options.ending or LATEST
    check_topics(starting, views, options, end=False)
    check_topics(ending, views, options, end=True)
    found = []
    if _is_empty(starting, ending):
        log.warning(
            "the batch read of %s is empty whatever the topics hold, because its start is not before its end; check the starting and ending options",
            options.selection,
        )
    for topic in views.values():
        start = resolve(topic, starting, options, end=False)
        end = resolve(topic, ending, options, end=True)
        if isinstance(starting, ByTopic) and isinstance(ending, ByTopic):
            for p, at in start.partitions.items():
                if at.offset > end.partitions[p].offset:
                    raise InvalidArgument(
                        f"partition {p} of topic {topic.name!r} would end at {end.partitions[p].offset}, "
                        f"before it starts at {at.offset}; end offsets are exclusive and not below the start"
                    )
        check_ranges(options.path, topic, starting, ending)
        found.append((topic, start, end))
    return found


def _is_empty(starting: Any, ending: Any) -> bool:
    """Return whether boundaries, or their parts for one topic or partition, can never enclose a record."""
    if isinstance(starting, Instant) and isinstance(ending, Instant):
        return ending.at_us() <= starting.at_us()
    if isinstance(starting, ByTopic | TimesByTopic):
        ending_topics = ending.topics if type(ending) is type(starting) else None
        return _is_empty(starting.topics, ending_topics)
    if isinstance(starting, Mapping):
        ends = ending if isinstance(ending, Mapping) else {}
        return all(_is_empty(start, ends.get(key)) for key, start in starting.items())
    if starting in (LATEST, LATEST_OFFSET):
        return True
    return isinstance(starting, int) and isinstance(ending, int) and 0 <= ending <= starting


def first_reused_offset(topic: TopicView, partition: int, at: Position) -> int | None:
    """Return the first offset before `at` that was reused after a power failure, or None if `at` is still valid."""
    return topic.reader.check_lineage(partition, at.offset, at.lineage)


def between(start: TopicPositions, end: TopicPositions) -> dict[int, tuple[Position, Position]]:
    """Return the start and end of each partition whose range is not empty."""
    return {p: (at, end.partitions[p]) for p, at in start.partitions.items() if at.offset < end.partitions[p].offset}


def plan_all(
    topic: TopicView, wanted: Mapping[int, tuple[Position, Position]], policy: LossPolicy
) -> dict[int, list[Slice]]:
    """Plan all partitions in one request, falling back to `plan` for those that have lost records."""
    asked = [(p, start.offset, start.lineage, end.offset, end.lineage) for p, (start, end) in wanted.items()]
    try:
        found = topic.reader.plan_all(asked)
    except TopicDeleted:
        found = [None] * len(asked)
    planned = {}
    for p, slices in zip(wanted, found, strict=True):
        if slices is None:
            start, end = wanted[p]
            slices = plan(topic, p, start, end, policy)
        planned[p] = slices
    return planned


def plan(topic: TopicView, partition: int, start: Position, end: Position, policy: LossPolicy) -> list[Slice]:
    """Return the slices of `[start, end)`, skipping lost records if the policy allows it.

    After a power failure, a stale start or end moves back to the first reused offset. No record is read twice, and the
    next micro-batch begins with the new records.
    """
    try:
        return _plan(topic, partition, start, end, policy)
    except TopicDeleted:
        policy.lost(f"topic {topic.name!r} was deleted", topic=topic.name)
        return []


def _plan(topic: TopicView, partition: int, start: Position, end: Position, policy: LossPolicy) -> list[Slice]:
    first = start.offset
    last = end.offset
    if start.lineage < end.lineage:
        reused = first_reused_offset(topic, partition, start)
        if reused is not None:
            _report_reuse(topic, partition, start, reused, policy)
            first = reused
    reused = first_reused_offset(topic, partition, end)
    if reused is not None:
        _report_reuse(topic, partition, end, reused, policy)
        last = reused
    if last <= first:
        return []
    try:
        return list(topic.reader.plan(partition, first, last))
    except DataLoss as loss:
        policy.lost(
            str(loss), topic=topic.name, partition=partition, asked=loss.asked, earliest=loss.earliest, lost=loss.lost
        )
        return list(topic.reader.plan(partition, first, last, skip_lost=True))


def _report_reuse(topic: TopicView, partition: int, at: Position, reused: int, policy: LossPolicy) -> None:
    policy.lost(
        f"partition {partition} of topic {topic.name!r} was truncated by a power cut: offsets from {reused} on were reused for other records, but this query has reached {at.offset}",
        topic=topic.name,
        partition=partition,
        asked=at.offset,
        earliest=reused,
        lost=at.offset - reused,
    )
