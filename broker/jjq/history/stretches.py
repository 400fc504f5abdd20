"""Finds the way from a position in a replaced topic to a later topic of the same table. This module does no I/O.

The table's versions divide its history into *stretches* of appends, with a correction or replacement between two:

    topic      A              B                C
               | appended |   | appended |     | appended ...
    position        ^      swap           swap

A change feed returns the rows of each swap, and a stream with skipChangeCommits skips them. A position also has a
version, because a revert by a release up to 0.17.0 could bring back a topic with its ID and offsets.
"""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from jjq.history.versions import UNKNOWN, Version


@dataclass(frozen=True, slots=True, order=True)
class StreamPosition:
    """The next offset to read and its lineage, which counts the partition's truncations by power failure."""

    offset: int
    lineage: int


@dataclass(frozen=True, slots=True)
class TopicPositions:
    """Positions in one topic. `id` detects a recreated topic; `is_gone` means that its deletion was reported."""

    id: str
    partitions: Mapping[int, StreamPosition]
    is_gone: bool = False
    version: int | None = field(default=None, compare=False)


class SwapVersions(NamedTuple):
    """The versions on both sides of a replacement."""

    before: Version
    after: Version

    @property
    def is_recorded(self) -> bool:
        """Whether the replacement recorded its own version, directly after `before`, so that no change is missing."""
        return self.after.version == self.before.version + 1 and self.after.operation != UNKNOWN


class Stretch(NamedTuple):
    """The records that were appended to one topic between two replacements. The last one has no end."""

    start: TopicPositions
    end: TopicPositions | None
    swap: SwapVersions | None = None  # the replacement that began it


def end_positions_of(version: Version) -> TopicPositions:
    """Return the positions at which a version's partitions end."""
    positions = {p: StreamPosition(*end) for p, end in enumerate(version.places)}
    return TopicPositions(version.topic_id, positions, version=version.version)


def has_records_between(start: TopicPositions, end: TopicPositions) -> bool:
    """Return whether any partition has records between the positions."""
    return any(
        start.partitions.get(p, StreamPosition(0, 0)).offset < position.offset for p, position in end.partitions.items()
    )


def _is_ahead(versions: Sequence[Version], later_swaps: Sequence[SwapVersions], start: TopicPositions) -> bool:
    """Return whether a position has been moved to a successor of the topic that its version belongs to.

    That happens if the earlier topic is gone. `later_swaps` are the replacements after the position's version.
    """
    start_version = next((version for version in versions if version.version == start.version), None)
    entry_version = next((new for _, new in later_swaps if new.topic_id == start.id), None)
    if start_version is None or start_version.topic_id == start.id or entry_version is None:
        return False
    # A revert by a release up to 0.17.0 brought back an ID that the table had had before.
    return not any(version.topic_id == start.id and version.version < entry_version.version for version in versions)


def find_swaps(versions: Sequence[Version], goal_id: str) -> list[SwapVersions]:
    """Return the replacements up to the last one that made `goal_id` current, oldest first. `versions` is newest first."""
    oldest_first = reversed(versions)
    swaps = [SwapVersions(old, new) for old, new in itertools.pairwise(oldest_first) if old.topic_id != new.topic_id]
    while swaps and swaps[-1].after.topic_id != goal_id:
        swaps.pop()
    return swaps


def find_stretches(versions: Sequence[Version], start: TopicPositions, goal_id: str) -> list[Stretch] | None:
    """Return the stretches that a reader passes to get from `start` to the topic `goal_id`.

    A stretch has the records appended between two replacements. `versions` is the table's history, newest first. Return
    None if that history does not show the way.
    """
    swaps = find_swaps(versions, goal_id)
    # The indexes of the swaps that replaced the position's topic at or after that position.
    exits = [
        i
        for i, (old, _) in enumerate(swaps)
        if old.topic_id == start.id and not has_records_between(end_positions_of(old), start)
    ]
    passed_count = None  # the number of swaps that the reader has passed, if that is known
    if start.version is not None:
        passed_count = sum(1 for swap in swaps if swap.after.version <= start.version)
    if passed_count in exits or (passed_count is not None and _is_ahead(versions, swaps[passed_count:], start)):
        exits = [passed_count]
    elif start.id == goal_id:
        return [Stretch(start, end=None)]
    elif not exits:
        return None
    # After reverts, a position without a version may fit several periods in which its topic was current. Assume the
    # last period, unless that skips records of a topic that a later revert brought back.
    swap_pairs = itertools.pairwise(swaps[exits[0] : exits[-1] + 1])
    swaps = swaps[exits[-1] :]
    skipped_ids = {
        first.topic_id
        for (_, first), (last, _) in swap_pairs
        if has_records_between(end_positions_of(first), end_positions_of(last))
    }
    if any(not swap.is_recorded or swap.after.topic_id in skipped_ids for swap in swaps):
        return None
    route = []
    next_start = replace(start, version=swaps[0].before.version)
    opening_swap: SwapVersions | None = None
    for swap in swaps:
        route.append(Stretch(next_start, end=end_positions_of(swap.before), swap=opening_swap))
        next_start = end_positions_of(swap.after)
        opening_swap = swap
    route.append(Stretch(next_start, end=None, swap=opening_swap))
    return route
