"""Decides whether a change feed can get from one position to another, across corrections and replacements.

A feed alternates between the appends of one topic and the rows of a swap; see `jjq.history.stretches`. It can cross a
swap if all of the following hold:

- The table's versions record the swap, and both of its topics are still kept.
- Neither topic is keyed or compacted, because a record of such a topic is not simply a row.
- A correction still has its bitmaps of removed and updated offsets.
- The later topic has every column of the earlier one, with the same or a wider type.
- The later topic has not been emptied since.

A topic that never had a record need not be kept, so a table's first load can always be crossed.
"""

from collections.abc import Callable, Collection, Sequence

from jjq.access.read_point import last_emptied
from jjq.columns.evolution import can_represent_fields
from jjq.errors import DataLoss, Forbidden, SchemaMismatch, TopicDeleted
from jjq.history.stretches import Stretch, SwapVersions, TopicPositions, find_stretches, find_swaps
from jjq.history.versions import ANY_VERSION, Version
from jjq.scans import history
from jjq.scans.feed_commits import changes_gone_error
from jjq.scans.past import Gap
from jjq.scans.source import TableSource

type Authorize = Callable[[str], object]  # takes the ID of a replaced topic, and refuses by raising
_FIRST_PAGE = 8  # versions
_HISTORY_ADVICE = "the setting `history` says how long replaced topics stay"


def records_are_rows(topic: TableSource) -> bool:
    """Whether each record is one row of the table. A feed crosses only the swaps of such topics."""
    return not topic.config.has_rows_by_key and not topic.row.has_bases


class FeedRoutes:
    """The routes that lead to `topic`, which must have been refreshed.

    It lists each of the table's versions at most once, and keeps no handle of a replaced topic. `authorize` is called before one is
    opened.
    """

    def __init__(self, topic: TableSource, authorize: Authorize | None = None) -> None:
        self.topic = topic
        self._authorize = authorize
        self.versions: list[Version] = []  # those listed so far, newest first
        self._has_all_versions = False

    def list_back_to(self, is_old_enough: Callable[[Version], bool]) -> None:
        """Extends `versions` until one of them passes the test, or the table has no older ones.

        A listing reads the row of each topic that it names, so a short route must not list them all.
        """
        while not self._has_all_versions and not any(map(is_old_enough, self.versions)):
            count = max(_FIRST_PAGE, 3 * len(self.versions))
            newest = self.versions[-1].version - 1 if self.versions else ANY_VERSION
            page = self.topic._log.versions(count, newest) if newest >= 0 else []
            self.versions += page
            self._has_all_versions = len(page) < count

    @property
    def swaps(self) -> Sequence[SwapVersions]:
        """The latest listed swaps that lead to the topic without a gap in the versions, oldest first."""
        swaps = find_swaps(self.versions, self.topic.id)
        last_gap = max((i for i, swap in enumerate(swaps) if not _is_complete(swap)), default=-1)
        return swaps[last_gap + 1 :]

    def open_topic(self, topic_id: str) -> TableSource | None:
        """Returns a pinned handle of one of the table's topics, or None if it is no longer kept."""
        try:
            if self._authorize is not None and topic_id != self.topic.id:
                self._authorize(topic_id)
            return self.topic.pinned(topic_id)
        except TopicDeleted:
            return None

    def plan(
        self, start: TopicPositions, end: TopicPositions | None = None, partitions: Collection[int] | None = None
    ) -> list[Stretch]:
        """Returns the stretches from `start` to `end`, in order. Each but the first has the swap that begins it.

        Without `end`, the last stretch is open and lies in the current topic. Only `partitions` are checked for lost
        positions. The caller must detect an emptying exactly at `start`, which offsets do not show.

        Raises DataLoss or SchemaMismatch for the latest swap that a feed cannot cross.
        """
        self.list_back_to_position(start)
        versions = self.versions
        if end is not None and end.version is not None:
            versions = [version for version in versions if version.version <= end.version]
        route = find_stretches(versions, start, self.topic.id if end is None else end.id)
        if route is None or not all(map(_is_connected, route)):
            raise self.unknown_route_error()
        if end is not None:
            route[-1] = route[-1]._replace(end=end)
        self._check_route(route, partitions)
        return route

    def can_cross(self, start: TopicPositions, partitions: Collection[int] | None = None) -> bool:
        """Whether a feed gets from `start` to the current topic. It reads no rows and no bitmaps."""
        try:
            self.plan(start, partitions=partitions)
        except DataLoss, SchemaMismatch, Forbidden:
            return False
        return True

    def unknown_route_error(self) -> DataLoss:
        """Returns the error for a position from which the versions show no way to the current topic."""
        if not records_are_rows(self.topic):
            return history.feed_gap_error(self.topic, "was corrected or replaced")
        reason = f"was corrected or replaced, and no longer has the versions from before then ({_HISTORY_ADVICE})"
        return changes_gone_error(self.topic, "its earlier changes", reason)

    def list_back_to_position(self, start: TopicPositions) -> None:
        """Extends `versions` as far as a route from `start` needs."""
        if (number := start.version) is not None:
            self.list_back_to(lambda version: version.version <= number)
        elif start.id != self.topic.id and (source := self.open_topic(start.id)) is not None:
            # A revert by a release up to 0.17.0 may have made the topic current more than once.
            has_one_period = len(source.row.tenure.current_during) <= 1
            self.list_back_to(lambda version: has_one_period and version.topic_id == start.id)
        else:
            self.list_back_to(lambda version: version.topic_id == start.id)

    def _check_route(self, route: Sequence[Stretch], partitions: Collection[int] | None) -> None:
        """Checks the newest stretch first, so that an error can name a version from which the feed works."""
        successor = self.topic
        exit_swap = next((swap for swap in self.swaps if swap.before.topic_id == route[-1].start.id), None)
        for stretch in reversed(route):
            next_version = exit_swap.after.version + 1 if exit_swap else None
            if stretch.start.id == self.topic.id:
                self._check_stretch(self.topic, stretch, partitions, next_version)
            elif stretch.end is None or any(position.offset for position in stretch.end.partitions.values()):
                source = self.open_topic(stretch.start.id)
                if source is None:
                    raise self._loss_error("no longer keeps a topic that was corrected or replaced", next_version)
                self._check_successor(source, successor, next_version)
                if stretch is not route[-1] and _lacks_bitmaps(exit_swap, successor):
                    raise self._loss_error("no longer has the bitmaps of a correction", next_version)
                self._check_stretch(source, stretch, partitions, next_version)
                successor = source
            exit_swap = stretch.swap

    def _check_successor(self, source: TableSource, successor: TableSource, next_version: int | None) -> None:
        """Raises an error unless the records of `source` can be returned as rows of a later topic."""
        if not (records_are_rows(source) and records_are_rows(successor)):
            reason = "was keyed or compacted when it was replaced, or has become so"
            raise changes_gone_error(self.topic, "its earlier changes", reason, earliest_version=next_version)
        old_schema = source.schema
        new_schema = successor.schema
        if old_schema is None or new_schema is None:
            if old_schema is new_schema:
                return
            problem = "it has gained or lost its schema"
        else:
            lost_names = [field.name for field in old_schema if not can_represent_fields(new_schema, [field])]
            if not lost_names:
                return
            problem = f"column {lost_names[0]!r} was dropped, renamed or narrowed"
        raise SchemaMismatch(
            f"the change feed of topic {self.topic.name!r} cannot give its earlier changes, because {problem}; discard "
            "what was computed, and start at 'earliest'",
            topic=self.topic.name,
            earliest_version=next_version,
        )

    def _check_stretch(
        self, source: TableSource, stretch: Stretch, partitions: Collection[int] | None, next_version: int | None
    ) -> None:
        """Raises DataLoss if a stretch's topic was emptied, or has lost records before one of the stretch's ends."""
        if _is_emptied(source, stretch):
            raise history.feed_gap_error(self.topic, "was emptied")
        offsets = [bounds for bounds in source.offsets() if partitions is None or bounds.partition in partitions]
        for positions in filter(None, (stretch.start, stretch.end)):
            known_offsets = [bounds for bounds in offsets if bounds.partition in positions.partitions]
            for bounds in known_offsets:
                position = positions.partitions[bounds.partition]
                is_reused = position.lineage != bounds.lineage and (
                    source.reader.check_lineage(bounds.partition, position.offset, position.lineage) is not None
                )
                if is_reused or position.offset > bounds.end:
                    raise history.feed_gap_error(self.topic, Gap.LOST.value, bounds.partition)

    def _loss_error(self, reason: str, next_version: int | None) -> DataLoss:
        return changes_gone_error(
            self.topic, "its earlier changes", f"{reason} ({_HISTORY_ADVICE})", earliest_version=next_version
        )


def _is_complete(swap: SwapVersions) -> bool:
    """A revert of a table whose deletion was interrupted is recorded as a creation, without the state before it."""
    return swap.is_recorded and swap.after.operation != "create"


def _is_connected(stretch: Stretch) -> bool:
    """Only skipChangeCommits can use a position that has moved on to a successor of its stretch's topic."""
    is_in_one_topic = stretch.end is None or stretch.end.id == stretch.start.id
    return is_in_one_topic and (stretch.swap is None or _is_complete(stretch.swap))


def _lacks_bitmaps(swap: SwapVersions | None, successor: TableSource) -> bool:
    """Whether the swap that created `successor` is a correction without a record of the rows that it changed."""
    if swap is None or swap.after.topic_id != successor.id or not history.is_correction(successor.row):
        return False
    had_rows = sum(end for end, _ in swap.before.places) > swap.before.start_sum
    return had_rows and successor._log.changed_ranges() is None


def _is_emptied(source: TableSource, stretch: Stretch) -> bool:
    """Whether `Topic.empty` is known to have removed the rows of `source` after the start of a stretch."""
    emptied_at = last_emptied(source.row)
    if stretch.swap is not None:
        return emptied_at > stretch.swap.after.timestamp
    return emptied_at > history.visible_from(source.row) and any(
        position.offset < history.emptied_at(source.row, partition)
        for partition, position in stretch.start.partitions.items()
    )
