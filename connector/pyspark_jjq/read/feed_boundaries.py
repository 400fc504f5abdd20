"""Resolves a starting or ending option of a change feed's stream that lies in a replaced topic."""

from jjq.history.stretches import TopicPositions
from jjq.scans.feed_positions import feed_position
from jjq.scans.feed_ranges import find_route
from jjq.scans.feed_route import FeedRoutes, records_are_rows
from jjq.scans.scan import Scan
from jjq.start import At
from pyspark_jjq.options.boundaries import Boundary, Edge, Instant, OffsetsByTopic, Version
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import feed_ranges, scans
from pyspark_jjq.read.offsets import StreamOffsets, select_partitions
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.stores import TopicView, open_store


def find_replaced_position(
    options: SourceOptions, view: TopicView, boundary: Boundary, policy: LossPolicy, *, end: bool
) -> TopicPositions | None:
    """Return the position of a feed's boundary, or None if `ranges.resolve` finds it in the current topic.

    A progress report names its topic, as a checkpoint does. Other offsets, and `earliest`, mean the current topic.
    """
    if not options.change_feed or isinstance(boundary, Edge):
        return None
    if isinstance(boundary, OffsetsByTopic) and boundary.progress_report is None:
        return None
    log = scans.SparkLog.of(options, view, policy)
    if not records_are_rows(log.topic):
        return None
    partitions = None if options.selection.assignment is None else list(view.offsets)
    if end:
        position = _find_end(options, log, view, boundary)
        if position is not None:
            feed_ranges.check_end_in_replaced_topic(options, log.topic, position)
    else:
        position = _find_start(options, log, view, boundary, partitions)
    return None if position is None else select_partitions(position, partitions)


def _reported_position(boundary: OffsetsByTopic, name: str) -> TopicPositions:
    return StreamOffsets.from_json(boundary.progress_report).topics[name]


def _find_start(
    options: SourceOptions, log: scans.SparkLog, view: TopicView, boundary: Boundary, partitions: list[int] | None
) -> TopicPositions | None:
    first_version = None
    start: object = "earliest"
    if isinstance(boundary, Version):
        first_version = boundary.number
    elif isinstance(boundary, OffsetsByTopic):
        start = _reported_position(boundary, view.name)
    else:
        start = scans.to_read_position(options, boundary, view)
    route = find_route(log, Scan(log.topic, start, partitions=partitions, changes=True), first_version)
    return None if route is None else route[0].start


def _find_end(
    options: SourceOptions, log: scans.SparkLog, view: TopicView, boundary: Boundary
) -> TopicPositions | None:
    if isinstance(boundary, OffsetsByTopic):
        position = _reported_position(boundary, view.name)
        return None if position.id == view.id else position
    if isinstance(boundary, Version):
        return feed_position(FeedRoutes(log.topic), boundary.number, end=True)
    if isinstance(boundary, Instant):
        time_us = boundary.at_us(open_store(options.path).backend.now_us())
        return feed_position(FeedRoutes(log.topic), At(time_us), end=True)
    return None
