"""Plans the part of a micro-batch that lies before the topics in which it ends.

That is the swap which a change feed crosses. On Spark 4.0 and 4.1, a run's first end is chosen without knowing the
start, so that micro-batch may have any number of replaced topics and swaps. Their tasks are in the order of the changes.
"""

import itertools
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from pyspark.sql.datasource import InputPartition

from jjq.history.stretches import Stretch, TopicPositions, has_records_between
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.corrections import SkippedCorrections
from pyspark_jjq.read.emptied import EmptiedFeeds
from pyspark_jjq.read.feed_corrections import FeedCorrections, find_stretch
from pyspark_jjq.read.image_tasks import image_tasks
from pyspark_jjq.read.new_columns import NewColumns
from pyspark_jjq.read.offsets import StreamOffsets, select_partitions
from pyspark_jjq.read.stream_losses import StreamLosses, current_name
from pyspark_jjq.read.stream_tasks import StreamTasks
from pyspark_jjq.stores import TopicView, fetch_views_by_name


class ReplacedPlan(NamedTuple):
    """The first tasks of a micro-batch, and the offsets of its remainder."""

    tasks: list[InputPartition]
    start: StreamOffsets
    end: StreamOffsets


def plan_skipped(
    corrections: SkippedCorrections, stream_tasks: StreamTasks, start: StreamOffsets, end: StreamOffsets
) -> ReplacedPlan:
    """For skipChangeCommits, plan the unread records of the topics that were replaced between the offsets."""
    topics = dict(start.topics)
    tasks = []
    for name, saved_topic in start.topics.items():
        topic_end = end.topics.get(name)
        if topic_end is None or saved_topic.is_gone:
            continue
        for stretch, _ in corrections.unread_stretches(name, saved_topic, topic_end.id, topic_end.version):
            topics[name] = stretch.start
            if stretch.end is not None:
                stretch_start = StreamOffsets({name: stretch.start})
                tasks += stream_tasks.tasks(stretch_start, StreamOffsets({name: stretch.end}), end_json={})
    return ReplacedPlan(tasks, replace(start, topics=topics), end)


@dataclass(frozen=True)
class FeedCrossings:
    """Plans the swaps that a change feed's micro-batch crosses, and the appends before each of them."""

    options: SourceOptions
    policy: StreamLosses
    corrections: FeedCorrections
    stream_tasks: StreamTasks
    new_columns: NewColumns
    emptied_feeds: EmptiedFeeds

    def plan(self, start: StreamOffsets, end: StreamOffsets) -> ReplacedPlan:
        """Plan a micro-batch up to where it enters the topics of its `end`."""
        tasks: list[InputPartition] = []
        topics = dict(start.topics)
        since = dict(end.since)
        for name, last in end.topics.items():
            first = end.since.get(name) or start.topics.get(name)
            if first is None or first.is_gone or last.is_gone:
                continue
            if first.id == last.id and first.version in (None, last.version):
                continue
            current_view = self._current_view(name, last.id)
            route = self._route_between(name, first, last, current_view)
            if route is not None and current_view is not None:
                self._check_emptied(name, first, start, current_view)
                partitions = self._partitions(name, end)
                tasks += self._route_tasks(name, route, partitions)
                topics[name] = select_partitions(route[-1].start, partitions)
                since.pop(name, None)
            elif name in end.crossed_names:
                self._report_lost_swap(name, first, current_view)
                topics[name] = last
                del since[name]
        return ReplacedPlan(tasks, replace(start, topics=topics), replace(end, since=since))

    def _current_view(self, name: str, topic_id: str) -> TopicView | None:
        """Return a view of the table's current topic. The table may have been renamed since the end was chosen."""
        name = current_name(self.options.path, topic_id) or name
        return fetch_views_by_name(self.options.path, [name]).get(name)

    def _route_between(
        self, name: str, first: TopicPositions, last: TopicPositions, current_view: TopicView | None
    ) -> list[Stretch] | None:
        """Return the stretches from `first` to the one that has `last`, or None if no swap that can be crossed is between."""
        route = None if current_view is None else self.corrections.route_from(name, first, current_view.id)
        last_index = None if route is None else find_stretch(route, last)
        if route is None or not last_index:
            return None
        return [Stretch(first, route[0].end), *route[1 : last_index + 1]]

    def _check_emptied(self, name: str, first: TopicPositions, start: StreamOffsets, current_view: TopicView) -> None:
        """Report an emptying exactly at the start, which a route does not show."""
        view = self.corrections.replaced_view(name, first, current_view)
        if view is not None:
            self.emptied_feeds.check(start, {name: view})

    def _partitions(self, name: str, end: StreamOffsets) -> Collection[int] | None:
        """Return the partitions to read. An end that records its swap decides, because the options may change."""
        if name in end.crossed_names:
            return sorted(end.since[name].partitions.keys() | end.topics[name].partitions.keys())
        return self.corrections.assigned_partitions(name)

    def _route_tasks(
        self, name: str, route: Sequence[Stretch], partitions: Collection[int] | None
    ) -> list[InputPartition]:
        """Return the tasks of all swaps of a route, and of all its stretches but the last."""
        tasks: list[InputPartition] = []
        for stretch, next_stretch in itertools.pairwise(route):
            assert stretch.end is not None
            assert next_stretch.swap is not None
            stretch_start = {name: select_partitions(stretch.start, partitions)}
            stretch_end = {name: select_partitions(stretch.end, partitions)}
            if has_records_between(stretch_start[name], stretch_end[name]):
                tasks += self.stream_tasks.tasks(
                    StreamOffsets(stretch_start), StreamOffsets(stretch_end, since=stretch_start), end_json={}
                )
            self.new_columns.check_topics([next_stretch.start.id])
            tasks += image_tasks(self.options, next_stretch.swap, name, partitions, self.policy)
        return tasks

    def _report_lost_swap(self, name: str, first: TopicPositions, current_view: TopicView | None) -> None:
        """Report that the swap of a planned micro-batch can no longer be crossed."""
        if current_view is None:
            self.policy.report_deleted(name)
        else:
            self.policy.report_recreated(name, first.id, current_view.id)
