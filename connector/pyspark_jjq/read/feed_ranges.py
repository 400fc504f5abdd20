"""Resolves the versions and times that bound a change feed."""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from jjq import InvalidArgument, Slice, Topic
from jjq.base.clock import EPOCH
from jjq.history.stretches import StreamPosition, Stretch, TopicPositions
from jjq.model import LogPosition
from jjq.scans.feed_commits import (
    ending_offsets,
    resolve_times,
    round_up_to_version,
    starting_offsets,
    versions_after,
    with_closed_end,
)
from jjq.scans.feed_positions import feed_position
from jjq.scans.feed_route import FeedRoutes
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess
from jjq.start import At
from pyspark_jjq.options.boundaries import LATEST, Instant, Version
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.stores import TopicView, pinned_topic

# The range of a datetime, in microseconds since 1970.
_FIRST_US = -62_135_596_800_000_000
LAST_US = 253_402_300_799_999_999


@dataclass(frozen=True, slots=True)
class RoutedView(TopicView):
    """The view of a topic whose change feed starts in a replaced topic. The route is closed if it also ends in one."""

    route: Sequence[Stretch]

    def start_in_topic(self) -> TopicPositions:
        """Return where an open route's last stretch starts. Partitions that were added since start at 0."""
        first_positions = self.route[-1].start.partitions
        positions = {p: first_positions.get(p, StreamPosition(0, bounds.lineage)) for p, bounds in self.offsets.items()}
        return TopicPositions(self.id, positions)


def time_of(us: int) -> datetime:
    return EPOCH + timedelta(microseconds=max(_FIRST_US, min(us, LAST_US)))


def at_version(options: SourceOptions, version: Version, view: TopicView) -> dict[int, int] | str:
    """Return a position for `Topic.read`. If a loss is accepted, that of a start may be `earliest`."""
    log = LogAccess(pinned_topic(options.path, view.id), not options.fail_on_data_loss)
    if version.is_end:
        return ending_offsets(log, version.number)
    return starting_offsets(log, version.number)


def at_times(options: SourceOptions, times: Mapping[int, int], view: TopicView, *, end: bool) -> dict[int, int]:
    """Return, for each partition, the offset up to which changes had become visible at its time.

    The offsets may be beyond the view's end offsets. `end` says that the times end a read. Raises InvalidArgument if
    that end is the time of a commit, and the options do not say whether the read has that commit.
    """
    topic = pinned_topic(options.path, view.id)

    def resolve(added_us: int) -> dict[int, int]:
        position = resolve_times(topic, {p: time_of(us + added_us) for p, us in times.items()}, end=end)
        return topic.resolve(position, end=end, partitions=list(times))

    offsets = resolve(added_us=0)
    ends_early = any(offset < view.offsets[p].end for p, offset in offsets.items())
    if end and options.is_ending_ambiguous and ends_early:
        ending_us = max(times.values())  # all partitions have the same time
        if resolve(added_us=1) != offsets and _is_commit_time(topic, ending_us, offsets):
            raise _ambiguous_end_error(view.name, ending_us)
    return offsets


def check_end_in_replaced_topic(options: SourceOptions, topic: Topic, end: TopicPositions) -> None:
    """Raise InvalidArgument as `at_times` does, for an end that lies in a topic that `topic` has replaced."""
    if not (options.is_ending_ambiguous and isinstance(options.ending, Instant)):
        return
    ending_us = options.ending.at_us()
    next_end = feed_position(FeedRoutes(topic), At(ending_us + 1), end=True)
    is_swap_time = next_end is None or next_end.id != end.id
    offsets = {p: position.offset for p, position in end.partitions.items()}
    if is_swap_time or (next_end != end and _is_commit_time(topic.pinned(end.id), ending_us, offsets)):
        raise _ambiguous_end_error(topic.name, ending_us)


def _ambiguous_end_error(name: str, ending_us: int) -> InvalidArgument:
    return InvalidArgument(
        f"topic {name!r} has a commit at exactly the endingTimestamp, {time_of(ending_us).isoformat()}. To read that "
        "commit too, as Delta Lake does, set endingBoundInclusive to true. To leave it to a read that starts at that "
        "time, set it to false",
        option="endingTimestamp",
        topic=name,
    )


def _is_commit_time(topic: Topic, us: int, offsets: Mapping[int, int]) -> bool:
    """Return whether the changes that begin at `offsets` and at the time `us` have that time as `_commit_timestamp`.

    A producer's timestamp also divides a feed, often at a round time, but such a push has the time of its version.
    """
    if topic.config.timestamps != "producer":
        return True
    version_times = (version.time for version in versions_after(topic, offsets))
    return us in itertools.takewhile(lambda time: time <= us, version_times)


def ends_with_version(options: SourceOptions, has_commit_columns: bool) -> bool:
    """Return whether a read must end at the end of a table version.

    That is so for a read that shows versions, unless a time or offsets end it, because a later read may start with the
    following version.
    """
    is_open_ended = options.ending in (None, LATEST) or isinstance(options.ending, Version)
    return is_open_ended and (has_commit_columns or options.asks_for_commits)


def with_whole_versions(scan: Scan, options: SourceOptions, has_commit_columns: bool) -> Scan:
    """Adapt a batch read of a change feed, so that it does not end inside a version that it shows."""
    if isinstance(options.starting, Version):  # a version's offsets certainly belong to this topic
        scan = replace(scan, from_point=True)
    if not ends_with_version(options, has_commit_columns):
        if not (has_commit_columns or options.asks_for_commits):
            return scan
        by_version = isinstance(options.starting, Version)
        return with_closed_end(scan, is_point=False, shows_versions=has_commit_columns, by_version=by_version)
    offsets: dict[int, int] = {}
    for p in scan.partitions or ():
        offsets[p], _ = scan.ends[p]
    end_positions = dict(scan.ends)
    for p, end in round_up_to_version(scan.topic, offsets).items():
        _, lineage = scan.ends[p]
        end_positions[p] = LogPosition(end, lineage)
    return replace(scan, ends=end_positions)


def offset_ranges_of(slices: Sequence[Slice]) -> dict[int, tuple[int, int]]:
    """Return the offsets from the first to the last of each partition's ordered slices."""
    start_offsets = {log_slice.partition: log_slice.start for log_slice in reversed(slices)}
    return {log_slice.partition: (start_offsets[log_slice.partition], log_slice.end) for log_slice in slices}
