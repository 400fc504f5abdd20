"""Converts a change feed's version, time or read point to a position in a replaced topic.

A start lies before the changes that it selects, so a correction's own version or time is the end of the topic that
the correction replaced. `feed_commits` converts the positions that lie in the current topic.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from jjq.access.read_point import ReadPoint, last_emptied
from jjq.history.stretches import (
    StreamPosition,
    SwapVersions,
    TopicPositions,
    end_positions_of,
)
from jjq.scans import history
from jjq.scans.feed_commits import changes_gone_error, is_end_known, offsets_at_time
from jjq.scans.feed_route import FeedRoutes, records_are_rows
from jjq.scans.source import TableSource
from jjq.start import At

type FeedBoundary = int | At | ReadPoint  # an int is a version


class _Period(NamedTuple):
    """The time for which a replaced topic was current. The oldest listed period has no `entry`."""

    entry: SwapVersions | None
    exit: SwapVersions

    @property
    def topic_id(self) -> str:
        return self.exit.before.topic_id

    @property
    def end(self) -> TopicPositions:
        return end_positions_of(self.exit.before)

    def positions_at(self, offsets: Mapping[int, int]) -> TopicPositions:
        """Returns the positions of some offsets, kept within the period."""
        first_positions = end_positions_of(self.entry.after).partitions if self.entry else {}
        positions = {}
        for partition, end in self.end.partitions.items():
            first_offset = first_positions.get(partition, StreamPosition(0, 0)).offset
            positions[partition] = replace(end, offset=min(max(offsets.get(partition, 0), first_offset), end.offset))
        return TopicPositions(self.topic_id, positions, version=self.exit.before.version)


def feed_position(routes: FeedRoutes, boundary: FeedBoundary, *, end: bool = False) -> TopicPositions | None:
    """Returns where a feed starts, or with `end` where it ends, if that is in a replaced topic.

    Returns None if it is in the current topic, or if that topic's swaps cannot be crossed. The table's versions are then
    not listed. Raises DataLoss if the position is no longer known, and may raise the errors of `FeedRoutes.plan`.
    """
    topic = routes.topic
    if not history.took_over_at(topic.row) or not records_are_rows(topic):
        return None
    if isinstance(boundary, ReadPoint):
        return _position_of_point(routes, boundary)
    if isinstance(boundary, At):
        return _position_at_time(routes, boundary.us, end=end)
    return _position_after_version(routes, boundary if end else boundary - 1, end=end)


def _periods(routes: FeedRoutes) -> list[_Period]:
    return [_Period(*swaps) for swaps in zip([None, *routes.swaps], routes.swaps, strict=False)]


def _open_period(routes: FeedRoutes, period: _Period) -> TableSource | None:
    """Returns the period's topic, or None if that never had a record."""
    if not any(position.offset for position in period.end.partitions.values()):
        return None
    source = routes.open_topic(period.topic_id)
    if source is None:
        routes.plan(period.end)  # raises the error for the latest topic that is gone
        raise routes.unknown_route_error()
    return source


def _reaches_first_topic(routes: FeedRoutes) -> bool:
    """Whether the listed versions name every topic that the table has had."""
    swaps = routes.swaps
    oldest_topic_id = swaps[0].before.topic_id if swaps else routes.topic.id
    return oldest_topic_id == routes.topic.row.table_id


def _position_of_point(routes: FeedRoutes, point: ReadPoint) -> TopicPositions | None:
    topic = routes.topic
    if point.topic_id == topic.id:
        return None
    routes.list_back_to(lambda version: version.topic_id == point.topic_id)
    period = next((period for period in reversed(_periods(routes)) if period.topic_id == point.topic_id), None)
    if period is None:
        history.check_point_is_of_table(topic, point)
        if _reaches_first_topic(routes):
            raise history.feed_gap_error(topic, "was deleted and created again since the read point")
        raise routes.unknown_route_error()
    source = _open_period(routes, period)
    if source is not None and point.emptied_at != last_emptied(source.row):
        raise history.feed_gap_error(topic, "was emptied since the read point")
    positions = {partition: StreamPosition(*position) for partition, position in enumerate(point.places)}
    return TopicPositions(point.topic_id, positions)


def _position_after_version(routes: FeedRoutes, number: int, *, end: bool) -> TopicPositions | None:
    """Returns the position at which a version ends. Version -1 ends before the table's first row."""
    topic = routes.topic
    own_version = topic._log.feed_versions(number, 0).previous_version
    if own_version is not None and own_version.time >= history.took_over_at(topic.row):
        return None
    routes.list_back_to(lambda version: version.version <= number)
    if not routes.swaps:
        raise routes.unknown_route_error()
    period = next((period for period in _periods(routes) if number < period.exit.after.version), None)
    if period is None:  # the current topic has dropped that version
        return None
    subject = f"version {number if end else number + 1}"
    is_first_topic = period.topic_id == topic.row.table_id
    source = _open_period(routes, period)
    if source is None:
        if number < period.exit.before.version and period.entry is None and not is_first_topic:
            raise routes.unknown_route_error()
        return period.end
    version, later_versions, _ = source._log.feed_versions(number, 1)
    if version is None:
        if not (is_first_topic and number < 0):
            raise routes.unknown_route_error()
        if last_emptied(source.row):
            raise history.feed_gap_error(topic, "was emptied")
        return period.positions_at({})
    if period.entry is None and source.row.revert.copy_of and version.number != number:
        raise routes.unknown_route_error()  # a revert's copy lacks the versions of the change that it undid
    if not is_end_known(source, number, version, later_versions):
        raise changes_gone_error(topic, subject, "no longer has the changes of that version")
    if version.time < last_emptied(source.row):
        raise history.feed_gap_error(topic, f"was emptied since {subject}")
    if not end:
        _check_name_since_version(routes, number + 1, version.time)
    return period.positions_at(dict(enumerate(version.end_offsets)))


def _position_at_time(routes: FeedRoutes, time_us: int, *, end: bool) -> TopicPositions | None:
    """Returns the position after the changes that became visible before a time."""
    topic = routes.topic
    if time_us > history.took_over_at(topic.row):
        return None
    routes.list_back_to(lambda version: version.timestamp < time_us)
    period = next((period for period in _periods(routes) if time_us <= period.exit.after.timestamp), None)
    if period is None:
        raise routes.unknown_route_error()
    history.check_rollbacks(topic, [At(time_us)])
    source = _open_period(routes, period)
    is_in_period = period.entry is not None or period.topic_id == topic.row.table_id
    if not is_in_period and not (source is not None and source.row.tenure.was_current(time_us - 1)):
        raise routes.unknown_route_error()
    if not end:
        _check_name_since_time(routes, time_us)
    if source is None:
        return period.end
    history.check_rollbacks(source, [At(time_us)])
    if time_us < last_emptied(source.row):
        raise history.feed_gap_error(topic, "was emptied since that time")
    return period.positions_at(offsets_at_time(source, time_us, end=end))


def _named_at(routes: FeedRoutes) -> int:
    """Returns when the table was created or last renamed, or 0 if that was before the listed versions."""
    namings = (version for version in routes.versions if version.operation in ("create", "rename"))
    return next((version.timestamp for version in namings), 0)


def _check_name_since_version(routes: FeedRoutes, number: int, previous_time: int) -> None:
    """Refuses, or warns of, a starting version that may have been saved from another table with this name."""
    topic = routes.topic
    if previous_time < topic.row.state.took_name_at:
        raise changes_gone_error(topic, f"version {number}", "was renamed into the place of another since then")
    named_at = _named_at(routes)
    if previous_time < named_at:
        history.warn_of_later_name(topic, named_at)
    else:
        history.warn_of_reused_version(topic, number)


def _check_name_since_time(routes: FeedRoutes, time_us: int) -> None:
    """Refuses a starting time at which another table is known to have had this name, and warns if one may have."""
    topic = routes.topic
    named_at = _named_at(routes)
    is_name_reused = topic.row.state.earlier_use.name == topic.name
    if time_us < topic.row.state.took_name_at or (time_us < named_at and is_name_reused):
        raise history.feed_gap_error(topic, "has taken the name of another topic since that time")
    if time_us < named_at:
        history.warn_of_later_name(topic, named_at)
