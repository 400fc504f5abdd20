"""Leads the stream of a change feed through the corrections and replacements of topics without a key.

The stream finishes the replaced topic under its trigger's limits. One micro-batch then *crosses* the swap: it goes from
the end of that topic to the end of the swap's version in the successor, and reads nothing else of any topic. Its end
has the earlier position in `since`, so a repeat needs no other state.

`jjq.scans.feed_route` decides what can be crossed. The whole way to the current topic is checked before any of it is
read, because a restarted query already has the current topic's columns.
"""

import contextlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq import DataLoss, PartitionOffsets, SchemaMismatch, TopicDeleted
from jjq.history.stretches import Stretch, TopicPositions, has_records_between
from jjq.scans.feed_backlog import count_backlog
from jjq.scans.feed_route import FeedRoutes, records_are_rows
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.offsets import StreamOffsets, select_partitions
from pyspark_jjq.read.stream_losses import StreamLosses, current_name
from pyspark_jjq.read.translation import find_retained_topic
from pyspark_jjq.stores import TopicView, pinned_topic, view_of


class _CachedRoute(NamedTuple):
    """The stretches that lead to the topic `goal_id`, which was the current one when they were planned."""

    goal_id: str
    stretches: Sequence[Stretch]
    rows_by_version: dict[int | None, Counter[int]]  # of the stretches counted so far, by `_stretch_version`


def _stretch_version(stretch: Stretch) -> int | None:
    """Return the version of a stream's positions in a stretch. Those in the current topic need none."""
    return None if stretch.end is None else stretch.end.version


def find_stretch(route: Sequence[Stretch], position: TopicPositions) -> int | None:
    """Return the index of the stretch that has a position. An old revert may have given a topic several stretches."""
    indexes = [index for index, stretch in enumerate(route) if stretch.start.id == position.id]
    if not indexes:
        return None
    if position.version is None:
        return indexes[-1] if route[indexes[-1]].end is None else indexes[0]
    for index in indexes:
        last_version = _stretch_version(route[index])
        if last_version is None or position.version <= last_version:
            return index
    return None


class FeedCorrections:
    """Finds the topic in which a feed reads next, and the swaps that it crosses. It changes nothing for other streams."""

    def __init__(self, options: SourceOptions, policy: StreamLosses) -> None:
        self._options = options
        self._policy = policy
        self._cached_routes: dict[str, _CachedRoute] = {}  # by name
        self._unread_routes: dict[
            str, Sequence[Stretch]
        ] = {}  # by name, for those in a replaced topic at the last poll

    def route_from(self, name: str, position: TopicPositions, goal_id: str) -> Sequence[Stretch] | None:
        """Return the stretches from the one that has `position` to that of the current topic, `goal_id`.

        Return None if there is no swap to cross, or if the feed cannot cross one. The caller reports the latter as a
        recreated topic, unless this method has raised an error with the exact reason.
        """
        if not self._options.change_feed or position.is_gone or (position.id == goal_id and position.version is None):
            return None
        cached_route = self._cached_routes.get(name)
        if cached_route is not None and cached_route.goal_id == goal_id:
            index = find_stretch(cached_route.stretches, position)
            if index is not None:
                return cached_route.stretches[index:]
        route = self._plan_route(name, position, goal_id)
        if route is not None:
            self._cached_routes[name] = _CachedRoute(goal_id, route, rows_by_version={})
        return route

    def _plan_route(self, name: str, position: TopicPositions, goal_id: str) -> list[Stretch] | None:
        path = self._options.path
        topic = find_retained_topic(path, goal_id)
        if topic is None or not topic.row.tenure.last_replaced_at or not records_are_rows(topic):
            return None
        try:
            return FeedRoutes(topic).plan(position, partitions=self.assigned_partitions(name))
        except (DataLoss, SchemaMismatch) as error:
            if current_name(path, position.id) is None:  # otherwise, the topic was renamed or is still current
                self._policy.report_uncrossed(name, goal_id, error)
            return None

    def assigned_partitions(self, name: str) -> Sequence[int] | None:
        """Return the partitions that the source reads of a topic, or None for all."""
        assignment = self._options.selection.assignment
        return None if assignment is None else assignment.get(name)

    def replaced_view(self, name: str, position: TopicPositions, current_view: TopicView) -> TopicView | None:
        """Return a view of all partitions of the replaced topic that has `position`, up to its swap.

        Return None if the position is in the current topic, or if the feed cannot get from it to that topic.
        """
        route = self.route_from(name, position, current_view.id)
        if route is None or (end := route[0].end) is None:
            return None
        topic = find_retained_topic(self._options.path, end.id)
        if topic is not None:
            offsets = [
                replace(bounds, end=end.partitions[bounds.partition].offset)
                for bounds in topic.offsets()
                if bounds.partition in end.partitions
            ]
            return replace(view_of(topic, offsets), name=name)
        del self._cached_routes[name]  # the topic may have expired since the route was planned
        if self.route_from(name, position, current_view.id) is None:
            return None
        # A topic that never had a record need not be kept.
        empty_offsets = {p: PartitionOffsets(p, 0, 0, last.lineage) for p, last in end.partitions.items()}
        return replace(current_view, id=end.id, offsets=empty_offsets)

    def unread_views(self, start: StreamOffsets, current_views: Mapping[str, TopicView]) -> dict[str, TopicView]:
        """Return, for each name, a view of the topic that has the feed's position, which may be a replaced topic.

        The methods below describe the state that this call has found.
        """
        views = dict(current_views)
        self._unread_routes = {}
        for name, position in start.topics.items():
            if name not in views or (view := self.replaced_view(name, position, views[name])) is None:
                continue
            self._unread_routes[name] = self.route_from(name, position, views[name].id) or ()
            partitions = self.assigned_partitions(name)
            offsets = {p: bounds for p, bounds in view.offsets.items() if partitions is None or p in partitions}
            views[name] = replace(view, offsets=offsets)
        return views

    @property
    def is_in_replaced_topic(self) -> bool:
        return bool(self._unread_routes)

    def comes_before(self, name: str, topic_id: str) -> bool:
        """Return whether the feed has yet to cross the swap that made a topic current."""
        return any(stretch.start.id == topic_id for stretch in self._unread_routes.get(name, ())[1:])

    def position_versions(self) -> dict[str, int | None]:
        """Return the version of each position in a replaced topic, by name."""
        return {name: _stretch_version(route[0]) for name, route in self._unread_routes.items()}

    def cross_swaps(self, start: StreamOffsets, target: StreamOffsets | None) -> StreamOffsets | None:
        """Return the end of a micro-batch that crosses the next swap of each finished topic, or None if there is none.

        `target` is where an AvailableNow query stops.
        """
        exit_positions = {}
        entry_positions = {}
        for name, (stretch, next_stretch, *_) in self._unread_routes.items():
            if target is not None and not (name in target.topics and self.comes_before(name, target.topics[name].id)):
                continue
            assert stretch.end is not None
            partitions = self.assigned_partitions(name)
            exit_position = select_partitions(stretch.end, partitions)
            if not has_records_between(start.topics[name], exit_position):
                exit_positions[name] = exit_position
                entry_position = select_partitions(next_stretch.start, partitions)
                entry_positions[name] = replace(entry_position, version=_stretch_version(next_stretch))
        if not entry_positions:
            return None
        # The first micro-batch must record the start of every topic, and a feed repeats it until it has read something.
        unread_starts = {name: since for name, since in start.since.items() if start.topics.get(name) == since}
        return StreamOffsets({**start.topics, **entry_positions}, since=unread_starts | exit_positions)

    def offsets_to_report(self, polled_end_offsets: StreamOffsets, end: StreamOffsets) -> StreamOffsets:
        """Return the end offsets to report beside a micro-batch's `end`.

        While that is in a replaced topic, they are offsets of that topic that count all unread changes.
        """
        topics = dict(polled_end_offsets.topics)
        for name, route in self._unread_routes.items():
            position = end.topics[name]
            index = find_stretch(route, position)
            if index is None or (stretch_end := route[index].end) is None:
                continue
            with contextlib.suppress(DataLoss, TopicDeleted):  # the read reports it
                later_rows = self._count_rows(name, route[index + 1 :])
                partitions = select_partitions(stretch_end, self.assigned_partitions(name)).partitions
                topics[name] = TopicPositions(
                    position.id,
                    {p: replace(last, offset=last.offset + later_rows[p]) for p, last in partitions.items()},
                )
        return StreamOffsets(topics)

    def _count_rows(self, name: str, stretches: Sequence[Stretch]) -> Counter[int]:
        """Count the changes of the last stretches of a name's route by partition. Only the open one is counted again."""
        cached_route = self._cached_routes[name]
        routes = FeedRoutes(pinned_topic(self._options.path, cached_route.goal_id))
        total_rows = Counter[int]()
        for stretch in stretches:
            version = _stretch_version(stretch)
            rows = cached_route.rows_by_version.get(version)
            if rows is None or stretch.end is None:
                rows = count_backlog(routes, [stretch], self.assigned_partitions(name)).rows
                cached_route.rows_by_version[version] = rows
            total_rows.update(rows)
        return total_rows
