"""The option startingVersion of a stream that is not a change feed.

The stream starts as if its checkpoint ended with the previous version. If that is in a replaced topic, the stream meets
the correction as any other does: it stops, or passes over it with skipChangeCommits.
"""

import contextlib

from jjq import DataLoss, InvalidArgument, SchemaMismatch, Topic
from jjq.history.stretches import StreamPosition, TopicPositions, end_positions_of
from jjq.scans import history
from jjq.scans.feed_commits import starting_offsets
from jjq.scans.feed_positions import feed_position
from jjq.scans.feed_route import FeedRoutes
from jjq.scans.source import LogAccess
from pyspark_jjq.options.boundaries import EARLIEST
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges, scans
from pyspark_jjq.read.offsets import select_partitions
from pyspark_jjq.read.stream_losses import START_OVER
from pyspark_jjq.stores import TopicView, open_store


class _StartLog(LogAccess):
    """Reports a lost starting version with the advice for a stream, instead of that for a feed."""

    def __init__(self, topic: Topic, number: int, policy: ranges.LossPolicy) -> None:
        super().__init__(topic, skip=not policy.fail)
        self._number = number
        self._policy = policy

    def report_loss(self, error: DataLoss) -> None:
        name = self.topic.name
        self._policy.report_loss(
            f"a stream of topic {name!r} cannot start at version {self._number}, because the table has been emptied or "
            "replaced since, or no longer keeps that version's records. Recompute the target from the latest version, "
            f"and start at the next one; or remove startingVersion, and {START_OVER}",
            topic=name,
            version=self._number,
        )


def find_version_start(
    options: SourceOptions, view: TopicView, number: int, policy: ranges.LossPolicy
) -> TopicPositions:
    """Return the positions at which version `number` begins. It may be the next version, which does not exist yet."""
    topic = open_store(options.path).topic_by_id(view.id).pinned()
    if (position := _find_in_replaced_topic(topic, number)) is not None:
        return select_partitions(position, None if options.selection.assignment is None else view.offsets)
    offsets = starting_offsets(_StartLog(topic, number, policy), number, warns_of_removals=False)
    if isinstance(offsets, str):  # "earliest", after an accepted loss
        return scans.include_base_snapshots(options, view, ranges.edge_positions(view, end=False), EARLIEST, policy)
    return TopicPositions(
        view.id, {p: StreamPosition(offsets[p], bounds.lineage) for p, bounds in view.offsets.items()}
    )


def check_not_before_version(
    options: SourceOptions, view: TopicView, number: int, saved_position: TopicPositions
) -> None:
    """Raise InvalidArgument if a checkpoint or resumeWriter would make the stream read earlier versions' rows.

    The job ran without this value of the option, and was probably given it after its target was recomputed.
    """
    if _is_before_version(options, view, number, saved_position):
        raise InvalidArgument(
            f"this query would resume topic {view.name!r} before its startingVersion, {number}, and so read the rows of "
            "earlier versions. To start at that version, use a new checkpoint, and if the query has a writer's name, "
            "first run `jjq writer reset NAME`. To resume where it stopped, remove startingVersion",
            option="startingVersion",
            topic=view.name,
        )


def _is_before_version(options: SourceOptions, view: TopicView, number: int, position: TopicPositions) -> bool:
    if position.id != view.id:
        routes = FeedRoutes(open_store(options.path).topic_by_id(view.id).pinned())
        routes.list_back_to(lambda version: version.topic_id == position.id)
        last_version = next((version for version in routes.versions if version.topic_id == position.id), None)
        if last_version is not None and last_version.version < number - 1:
            return True
    try:
        start = find_version_start(options, view, number, ranges.LossPolicy(fail=True))
    except DataLoss, InvalidArgument:  # a job may outlive its starting version
        return False
    if start.id != position.id:
        return False
    common_partitions = start.partitions.keys() & position.partitions.keys()
    return any(position.partitions[p].offset < start.partitions[p].offset for p in common_partitions)


def _find_in_replaced_topic(topic: Topic, number: int) -> TopicPositions | None:
    """Return the start of a version, or None unless that is known to lie in a replaced topic.

    A table's first load is no correction, so the empty topic that it has replaced does not count.
    """
    if not history.took_over_at(topic.row) or history.is_first_load(topic):
        return None
    routes = FeedRoutes(topic)
    with contextlib.suppress(DataLoss, SchemaMismatch):
        if (position := feed_position(routes, number)) is not None:
            return position
    # A feed needs the replaced topic's rows, but a stream needs only the offsets that the table's versions list.
    routes.list_back_to(lambda version: version.version < number)
    previous_version = next((version for version in routes.versions if version.version == number - 1), None)
    if previous_version is None or previous_version.topic_id == topic.id:
        return None
    may_be_another_tables = previous_version.timestamp < topic.row.state.took_name_at
    return None if may_be_another_tables else end_positions_of(previous_version)
