"""Divides the range of a change feed's batch read into stretches, if it begins in a replaced topic."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from jjq.access.read_point import ReadPoint
from jjq.base.checks import check_version
from jjq.errors import DataLoss, Forbidden, InvalidArgument, SchemaMismatch
from jjq.history.stretches import StreamPosition, Stretch, TopicPositions
from jjq.model import LogPosition
from jjq.scans import history
from jjq.scans.feed_commits import changes_gone_error, check_ends_at_version, check_version_order
from jjq.scans.feed_positions import FeedBoundary, feed_position
from jjq.scans.feed_removals import PreviousRead, warn_of_later_removals, warn_of_removals
from jjq.scans.feed_route import Authorize, FeedRoutes
from jjq.scans.reverted_topics import point_in_copy
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess, TableSource
from jjq.start import At, parse_for

type _Boundary = FeedBoundary | TopicPositions


def find_route(
    log: LogAccess,
    scan: Scan,
    first_version: int | None = None,
    last_version: int | None = None,
    *,
    authorize: Authorize | None = None,
    shows_versions: bool = False,
) -> list[Stretch] | None:
    """Returns the stretches of a feed that starts in a replaced topic, or None if the current topic alone serves it.

    The scan's start and end may also be `TopicPositions`. If the feed ends in the current topic, its last stretch is
    open, and the caller resolves that end. If `log` accepts a loss and the route is broken, the only stretch begins at
    the earliest record of the topic in which the feed ends. `shows_versions` says that the rows get `_commit_version`.
    """
    topic = log.topic
    if (first_version is not None and scan.start != "earliest") or (last_version is not None and scan.end != "latest"):
        raise InvalidArgument("starting_version replaces start, and ending_version replaces end; remove one of them")
    check_version_order(first_version, last_version)
    if not history.took_over_at(topic.row):
        return None
    start = _parse_boundary(topic, scan.start, first_version, "start")
    end = _parse_boundary(topic, scan.end, last_version, "end")
    routes = FeedRoutes(topic, authorize)
    try:
        start_position = _find_position(routes, start, end=False)
        if start_position is None:
            return None
        end_position = _find_position(routes, end, end=True)
        _check_order(routes, start_position, end_position)
        route = routes.plan(start_position, end_position, scan.partitions)
    except (DataLoss, SchemaMismatch, Forbidden) as error:
        if _is_in_copy(topic, start) and (not isinstance(end, ReadPoint) or _is_in_copy(topic, end)):
            return None
        if not log.skip or isinstance(error, Forbidden):
            raise
        stretch = _whole_last_topic(routes, _find_position(routes, end, end=True), scan.partitions)
        log.report_loss(error if isinstance(error, DataLoss) else history.feed_gap_error(topic, "has other columns"))
        return [stretch]
    _check_partitions(topic, route, scan.partitions)
    if end is None and scan.end != "latest":
        _check_end_offsets(scan, route[-1])
    _check_stretches(log, routes, route, start, scan.partitions)
    if end_position is not None and shows_versions and last_version is None:
        _check_end(routes, end_position, scan.partitions, by_version=first_version is not None)
    return route


def stretch_scan(scan: Scan, stretch: Stretch) -> Scan | None:
    """Returns the scan of a stretch's appends, or None if it has none. `scan` is that of the whole feed.

    The scan of an open stretch keeps the end of `scan`. Any other is of a pinned handle.
    """
    if stretch.end is None:
        partitions = [p for p in _selected(scan.partitions, scan.topic.partitions) if p < scan.topic.partitions]
        start_offsets = {p: _offset(stretch.start, p) for p in range(scan.topic.partitions)}
        chosen_partitions = None if scan.partitions is None else partitions
        return replace(scan, start=start_offsets, partitions=chosen_partitions, from_point=True)
    partitions = _partitions_with_records(stretch, scan.partitions)
    if not partitions:
        return None
    end_positions = stretch.end.partitions
    return replace(
        scan,
        topic=scan.topic.pinned(stretch.start.id),
        start={p: _offset(stretch.start, p) for p in partitions},
        end="latest",
        ends={p: LogPosition(end_positions[p].offset, end_positions[p].lineage) for p in partitions},
        partitions=partitions,
        from_point=True,
    )


def _selected(partitions: Sequence[int] | None, count: int) -> Sequence[int]:
    return range(count) if partitions is None else partitions


def _offset(positions: TopicPositions, partition: int) -> int:
    """A partition that a position lacks was added later, so it starts at 0."""
    return positions.partitions.get(partition, StreamPosition(0, 0)).offset


def _partitions_with_records(stretch: Stretch, partitions: Sequence[int] | None) -> list[int]:
    """Returns the selected partitions in which a closed stretch has records."""
    assert stretch.end is not None
    candidates = sorted(stretch.end.partitions) if partitions is None else partitions
    return [p for p in candidates if _offset(stretch.start, p) < _offset(stretch.end, p)]


def _parse_boundary(topic: TableSource, position: Any, version: int | None, what: str) -> _Boundary | None:
    """Returns a start or end that can lie in a replaced topic, or None for one that means the current topic."""
    if version is not None:
        return check_version(version, f"the {what}ing version")
    if isinstance(position, ReadPoint | TopicPositions):
        return position
    positions = parse_for(position, topic.partitions, what, topic._source.now_us())
    if isinstance(position, Mapping) and len(positions) < topic.partitions:
        return None
    first_position, *other_positions = set(positions.values())
    return first_position if isinstance(first_position, At) and not other_positions else None


def _find_position(routes: FeedRoutes, boundary: _Boundary | None, *, end: bool) -> TopicPositions | None:
    if boundary is None:
        return None
    if isinstance(boundary, TopicPositions):
        return None if boundary.id == routes.topic.id else boundary
    return feed_position(routes, boundary, end=end)


def _is_in_copy(topic: TableSource, boundary: _Boundary | None) -> bool:
    """Whether the current topic has a read point's state, as a revert's copy does. It then gives the net changes."""
    if not isinstance(boundary, ReadPoint):
        return False
    return point_in_copy(topic.row, boundary, needs_all_records=False).topic_id == topic.id


def _check_order(routes: FeedRoutes, start: TopicPositions, end: TopicPositions | None) -> None:
    replaced_ids = [swap.before.topic_id for swap in routes.swaps]
    if end is None or start.id not in replaced_ids or end.id not in replaced_ids:
        return
    if end.id not in replaced_ids[replaced_ids.index(start.id) :]:
        raise InvalidArgument(f"the end of the feed of topic {routes.topic.name!r} is before its start; swap the two")


def _check_partitions(topic: TableSource, route: Sequence[Stretch], partitions: Sequence[int] | None) -> None:
    """Raises InvalidArgument for a partition that no topic of the route has. A replacement may have removed some."""
    if partitions is None:
        return
    former_partitions = {*stretch.end.partitions for stretch in route if stretch.end is not None}
    if len(set(partitions)) < len(partitions):
        raise InvalidArgument("a partition is named twice")
    topic.check_partitions([p for p in partitions if p not in former_partitions])


def _check_end_offsets(scan: Scan, last_stretch: Stretch) -> None:
    """Raises InvalidArgument if offsets would end the feed inside a swap, whose rows it returns as a whole."""
    end_offsets = scan.topic.resolve(scan.end, end=True)
    for partition in end_offsets.keys() & _selected(scan.partitions, scan.topic.partitions):
        if end_offsets[partition] < (first_offset := _offset(last_stretch.start, partition)):
            raise InvalidArgument(
                f"the feed of topic {scan.topic.name!r} would end inside a correction, which reaches offset "
                f"{first_offset} of partition {partition}; end at a version, time or read point instead",
                topic=scan.topic.name,
            )


def _whole_last_topic(routes: FeedRoutes, end: TopicPositions | None, partitions: Sequence[int] | None) -> Stretch:
    """Returns the stretch from a topic's earliest records to `end`. Raises DataLoss if that topic is gone too."""
    source: TableSource | None = routes.topic
    if end is not None:
        routes.plan(end, end, partitions)
        source = routes.open_topic(end.id)
    if source is None:
        raise routes.unknown_route_error()
    positions = {bounds.partition: StreamPosition(bounds.start, bounds.lineage) for bounds in source.offsets()}
    stretch = Stretch(TopicPositions(source.id, positions), end)
    _check_partitions(routes.topic, [stretch], partitions)
    return stretch


def _check_stretches(
    log: LogAccess, routes: FeedRoutes, route: Sequence[Stretch], start: Any, partitions: Sequence[int] | None
) -> None:
    """Raises DataLoss if appended records are gone, and warns of the removals that the feed has no rows for.

    With `skip`, planning each stretch reports its own loss.
    """
    has_warned = False
    for stretch in route:
        source = routes.open_topic(stretch.start.id)
        if source is None:  # it never had a record
            continue
        offsets = source.offsets()
        if stretch.swap is None:
            start_offsets = {p: position.offset for p, position in stretch.start.partitions.items()}
            warn_of_removals(source, offsets, start_offsets, _previous_read(source, start))
        elif not has_warned:
            has_warned = warn_of_later_removals(source, offsets, stretch.swap.after.timestamp)
        if stretch.end is None or log.skip:
            continue
        for partition in _partitions_with_records(stretch, partitions):
            if _offset(stretch.start, partition) < offsets[partition].start:
                reason = f"no longer has the oldest records of partition {partition}"
                raise changes_gone_error(routes.topic, "its earlier changes", reason)


def _previous_read(source: TableSource, start: Any) -> PreviousRead:
    if isinstance(start, ReadPoint):
        return PreviousRead.from_point(start)
    if isinstance(start, At):
        return PreviousRead(time=start.us)
    if isinstance(start, int) and (version := source._log.feed_versions(start - 1, 0).previous_version):
        return PreviousRead(time=version.time)
    return PreviousRead()


def _check_end(routes: FeedRoutes, end: TopicPositions, partitions: Sequence[int] | None, *, by_version: bool) -> None:
    end_offsets = {partition: position.offset for partition, position in end.partitions.items()}
    if any(end_offsets.values()) and (source := routes.open_topic(end.id)) is not None:
        offsets = [bounds for bounds in source.offsets() if partitions is None or bounds.partition in partitions]
        check_ends_at_version(source, offsets, end_offsets, by_version)
