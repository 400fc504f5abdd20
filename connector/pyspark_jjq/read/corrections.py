"""The option skipChangeCommits: a stream finishes a replaced topic, and continues where the correction left the new one.

The table's versions say where that is. A revert brings back a topic with its offsets, so a position also has a version.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq import InvalidArgument, SchemaMismatch, Topic, TopicDeleted, Version
from jjq.integration import ANY_VERSION, UNKNOWN_REPLACEMENT, holds_fields
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.added_rows import first_added_offsets
from pyspark_jjq.read.offsets import Offsets, Position, TopicPositions
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.stores import TopicView, pinned_topic, view_of

_OPTION = "skipChangeCommits"
_NEW_CHECKPOINT = "run the query with a new checkpoint into a new or emptied target"


class Stretch(NamedTuple):
    """The records that were appended to one topic between two replacements. The last one has no end."""

    start: TopicPositions
    end: TopicPositions | None
    swap: tuple[Version, Version] | None = None  # the versions before and after the replacement that began it


def _ends(version: Version) -> TopicPositions:
    places = {p: Position(*place) for p, place in enumerate(version.places)}
    return TopicPositions(version.topic_id, places, version=version.version)


def _is_before(start: TopicPositions, end: TopicPositions) -> bool:
    return any(start.partitions.get(p, Position(0, 0)).offset < at.offset for p, at in end.partitions.items())


def stretches(versions: Sequence[Version], start: TopicPositions, goal: str) -> list[Stretch] | None:
    """Return the stretches from a position to the topic `goal`, or None if the versions cannot tell them."""
    swaps = [(old, new) for old, new in itertools.pairwise(reversed(versions)) if old.topic_id != new.topic_id]
    while swaps and swaps[-1][1].topic_id != goal:
        swaps.pop()
    exits = [i for i, (old, _) in enumerate(swaps) if old.topic_id == start.id and not _is_before(_ends(old), start)]
    passed = None if start.version is None else sum(new.version <= start.version for _, new in swaps)
    if passed in exits:
        exits = [passed]
    elif start.id == goal:
        return [Stretch(start, None)]
    elif not exits:
        return None
    # A position without a version may fit several periods. The last will do, unless that skips records that came back.
    between, swaps = itertools.pairwise(swaps[exits[0] : exits[-1] + 1]), swaps[exits[-1] :]
    skipped = {first.topic_id for (_, first), (last, _) in between if _is_before(_ends(first), _ends(last))}
    if any(
        new.version != old.version + 1 or new.operation == UNKNOWN_REPLACEMENT or new.topic_id in skipped
        for old, new in swaps
    ):
        return None
    starts = [replace(start, version=swaps[0][0].version), *(_ends(new) for _, new in swaps)]
    return list(map(Stretch, starts, [*(_ends(old) for old, _ in swaps), None], [None, *swaps]))


class SkippedCorrections:
    """Without the option, it changes nothing."""

    def __init__(self, options: SourceOptions, topics: Sequence[Topic], policy: LossPolicy) -> None:
        self._options, self._policy = options, policy
        self._schemas = {topic.name: topic.schema for topic in topics}
        self.starts: dict[str, TopicPositions] = {}  # by name, where the stream enters the topics of the last `views`
        self.unfinished: set[str] = set()  # the IDs of those topics that come before their goal
        self._current: dict[
            str, tuple[object, int | None]
        ] = {}  # by name, a state with no stretch left, and its version
        if options.skip_change_commits and (options.change_feed or any(topic.key for topic in topics)):
            raise InvalidArgument(
                f"{_OPTION} is for the records of a topic without a key; a keyed topic's stream receives corrections as "
                "changes, and a change feed would be wrong without them. Remove the option",
                option=_OPTION,
            )

    def with_versions(self, at: Offsets) -> Offsets:
        """Give each position that has no version the latest one of its topic."""
        topics = dict(at.topics)
        for name, known in at.topics.items() if self._options.skip_change_commits else ():
            if known.version is None:
                with contextlib.suppress(TopicDeleted):
                    versions = pinned_topic(self._options.path, known.id).versions(up_to=ANY_VERSION)
                    latest = next((each.version for each in versions if each.topic_id == known.id), 0)
                    topics[name] = replace(known, version=latest)
        return replace(at, topics=topics)

    def views(self, at: Offsets, current: Mapping[str, TopicView], target: Offsets | None) -> dict[str, TopicView]:
        """Return, for each name, the first topic that has unread records. `target` is that of an AvailableNow query."""
        views, self.starts, self.unfinished = dict(current), {}, set()
        for name, known in at.topics.items() if self._options.skip_change_commits else ():
            if name not in views or known.gone:
                continue
            goal = target.topics[name].id if target and name in target.topics else views[name].id
            state = None
            if known.id == goal == views[name].id:
                with contextlib.suppress(TopicDeleted):
                    state = goal, known.version, pinned_topic(self._options.path, goal).row.swap.swapped_at
                if name in self._current and self._current[name][0] == state:
                    self.starts[name] = replace(known, version=self._current[name][1])
                    continue
            if (found := next(self.unread(name, known, goal), None)) is not None:
                (first, end, _), topic = found
                self.starts[name] = replace(known, version=first.version) if first.id == known.id else first
                if state and end is None:
                    self._current[name] = state, first.version
                    continue
                offsets = topic.offsets()
                if end is not None:
                    self.unfinished.add(topic.id)
                    offsets = [replace(offsets[p], end=place.offset) for p, place in end.partitions.items()]
                else:
                    offsets = [offsets[p] for p in self._options.selection.partitions(name, len(offsets))]
                views[name] = replace(view_of(topic, offsets), name=name)
        return views

    def unread(
        self, name: str, start: TopicPositions, goal: str, up_to: int | None = None
    ) -> Iterator[tuple[Stretch, Topic]]:
        """Yield the stretches with unread records, and then that of `goal`. Yields nothing if no versions lead there."""
        try:
            last = pinned_topic(self._options.path, goal)
        except TopicDeleted:
            return
        if (found := stretches(last.versions(up_to=ANY_VERSION if up_to is None else up_to), start, goal)) is None:
            return
        if len(found) == 1:
            yield found[0], last
            return
        self._check_columns(self._schemas.get(name, last.schema), last)
        with contextlib.suppress(TopicDeleted):  # a restarted query has the new columns
            self._check_columns(last.pinned(start.id).schema, last)
        for first, end, swap in found:
            if swap is not None:
                first = self._start_after(name, last, *swap)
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

    def _start_after(self, name: str, table: Topic, before: Version, swap: Version) -> TopicPositions:
        """The rows of an overwrite that removed none count as appended, even if it replaced the topic.

        Those of a restore or revert do not, because the stream has had them before.
        """
        ends = _ends(swap)
        if swap.operation in ("restore", "revert") or swap.rows_removed != 0 or not swap.rows_added:
            return ends
        if swap.rows_added == sum(end for end, _ in swap.places):
            offsets = [0] * len(swap.places)
        elif swap.operation != "overwrite":
            return ends
        elif not (offsets := first_added_offsets(table, before, swap)):
            self._policy.lost(
                f"version {swap.version} of topic {name!r} only added rows, but {_OPTION} cannot tell them from those "
                "that this query has read: their _timestamp sorted them among the others, or the replaced topic is no "
                f"longer kept. To get them, {_NEW_CHECKPOINT}",
                topic=name,
                id=swap.topic_id,
            )
            return ends
        return replace(ends, partitions={p: replace(at, offset=offsets[p]) for p, at in ends.partitions.items()})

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
