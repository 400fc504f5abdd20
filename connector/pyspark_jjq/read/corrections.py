"""The option skipChangeCommits: a stream finishes a replaced topic, and continues where the correction left the new one.

The table's versions say where that is. The checkpoint needs nothing new, as a micro-batch's `since` has such a start.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq import InvalidArgument, SchemaMismatch, Topic, TopicDeleted, Version
from jjq.integration import UNKNOWN_REPLACEMENT, holds_fields
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.offsets import Offsets, Position, TopicPositions
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.stores import TopicView, pinned_topic, view_of

_log = logging.getLogger("jjq.spark")
_OPTION = "skipChangeCommits"
_NEW_CHECKPOINT = "run the query with a new checkpoint into a new or emptied target"


class Stretch(NamedTuple):
    """The records that were appended to one topic between two replacements. The last one has no end."""

    start: TopicPositions
    end: TopicPositions | None
    swap: Version | None = None  # the replacement before it


def _ends(version: Version) -> TopicPositions:
    return TopicPositions(version.topic_id, {p: Position(*place) for p, place in enumerate(version.places)})


def _is_before(start: TopicPositions, end: TopicPositions) -> bool:
    return any(start.partitions.get(p, Position(0, 0)).offset < at.offset for p, at in end.partitions.items())


def _start_after(swap: Version) -> TopicPositions:
    """Overwriting an empty table changes no row, so its rows count as appended."""
    ends = _ends(swap)
    if swap.operation == "revert" or (swap.rows_removed, swap.rows_added) != (0, sum(end for end, _ in swap.places)):
        return ends
    return replace(ends, partitions={p: replace(at, offset=0) for p, at in ends.partitions.items()})


def stretches(versions: Sequence[Version], start: TopicPositions, goal: str) -> list[Stretch] | None:
    """Return the stretches from a position to the topic `goal`, or None if the versions cannot tell them."""
    swaps = [(old, new) for old, new in itertools.pairwise(reversed(versions)) if old.topic_id != new.topic_id]
    while swaps and swaps[-1][1].topic_id != goal:
        swaps.pop()
    exits = [i for i, (old, _) in enumerate(swaps) if old.topic_id == start.id and not _is_before(_ends(old), start)]
    if not exits:
        return None
    # After reverts, the position fits several periods. The last will do, unless that skips records that came back.
    between, swaps = itertools.pairwise(swaps[exits[0] : exits[-1] + 1]), swaps[exits[-1] :]
    skipped = {first.topic_id for (_, first), (last, _) in between if _is_before(_ends(first), _ends(last))}
    if any(
        new.version != old.version + 1 or new.operation == UNKNOWN_REPLACEMENT or new.topic_id in skipped
        for old, new in swaps
    ):
        return None
    starts, ends = [start, *(_start_after(new) for _, new in swaps)], [*(_ends(old) for old, _ in swaps), None]
    return list(map(Stretch, starts, ends, [None, *(new for _, new in swaps)]))


class SkippedCorrections:
    """Without the option, it changes nothing."""

    def __init__(self, options: SourceOptions, topics: Sequence[Topic], policy: LossPolicy) -> None:
        self._options, self._policy = options, policy
        self._schemas = {topic.name: topic.schema for topic in topics}
        self.starts: dict[str, TopicPositions] = {}  # by name, where the stream enters the topics of the last `views`
        self.unfinished: set[str] = set()  # the IDs of those topics that come before their goal
        self._warned: dict[str, int] = {}  # by name, the last version that caused a warning
        if options.skip_change_commits and (options.change_feed or any(topic.key for topic in topics)):
            raise InvalidArgument(
                f"{_OPTION} is for the records of a topic without a key; a keyed topic's stream receives corrections as "
                "changes, and a change feed would be wrong without them. Remove the option",
                option=_OPTION,
            )

    def views(self, at: Offsets, current: Mapping[str, TopicView], target: Offsets | None) -> dict[str, TopicView]:
        """Return, for each name, the first topic that has unread records. `target` is that of an AvailableNow query."""
        views, self.starts, self.unfinished = dict(current), {}, set()
        for name, known in at.topics.items() if self._options.skip_change_commits else ():
            if name not in views or known.gone:
                continue
            goal = target.topics[name].id if target and name in target.topics else views[name].id
            if known.id == goal == views[name].id:
                continue
            if (found := next(self.unread(name, known, goal), None)) is not None:
                (self.starts[name], end, _), topic = found
                offsets = topic.offsets()
                if end is not None:
                    self.unfinished.add(topic.id)
                    offsets = [replace(offsets[p], end=place.offset) for p, place in end.partitions.items()]
                else:
                    offsets = [offsets[p] for p in self._options.selection.partitions(name, len(offsets))]
                views[name] = replace(view_of(topic, offsets), name=name)
        return views

    def unread(self, name: str, start: TopicPositions, goal: str) -> Iterator[tuple[Stretch, Topic]]:
        """Yield the stretches with unread records, and then that of `goal`. Yields nothing if no versions lead there."""
        try:
            last = pinned_topic(self._options.path, goal)
        except TopicDeleted:
            return
        if (found := [Stretch(start, None)] if start.id == goal else stretches(last.versions(), start, goal)) is None:
            return
        self._check_columns(self._schemas.get(name, last.schema), last)
        with contextlib.suppress(TopicDeleted):  # a restarted query has the new columns
            self._check_columns(last.pinned(start.id).schema, last)
        for first, end, swap in found:
            if swap is not None:
                self._warn_of_skipped_additions(name, swap)
            if end is None:
                yield Stretch(self._assigned(name, first), None), last
            elif _is_before(first, end := self._assigned(name, end)):
                try:
                    topic = last.pinned(first.id)
                except TopicDeleted:
                    self._policy.lost(
                        f"topic {name!r} was corrected, and the replaced topic with this query's unread records is no "
                        f"longer kept; {_NEW_CHECKPOINT}",
                        topic=name,
                        id=first.id,
                    )
                else:
                    self._check_columns(topic.schema, last)
                    yield Stretch(self._assigned(name, first), end), topic

    def _warn_of_skipped_additions(self, name: str, swap: Version) -> None:
        """A write that removed nothing looks like an append to its author, who expects the stream to get its rows."""
        is_skipped = swap.rows_removed == 0 and swap.rows_added and _start_after(swap) == _ends(swap)
        if is_skipped and swap.version > self._warned.get(name, -1):
            self._warned[name] = swap.version
            _log.warning(
                "%s passes over version %d of topic %r, which only added rows but replaced the topic, as a revert or an "
                "overwrite with the column _timestamp does. This query gets only rows that are appended",
                _OPTION,
                swap.version,
                name,
            )

    def _assigned(self, name: str, at: TopicPositions) -> TopicPositions:
        if (assigned := self._options.selection.assigned) is None:
            return at
        return replace(at, partitions={p: place for p, place in at.partitions.items() if p in assigned[name]})

    def _check_columns(self, old: pa.Schema | None, new: Topic) -> None:
        if new.key or (old is None) != (new.schema is None) or not holds_fields(new.schema or (), old or ()):
            raise SchemaMismatch(
                f"topic {new.name!r} was replaced by one with other columns or a key, which {_OPTION} cannot pass over; "
                f"{_NEW_CHECKPOINT}",
                topic=new.name,
            )
