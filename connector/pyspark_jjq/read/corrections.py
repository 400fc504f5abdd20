"""The option skipChangeCommits: a stream finishes a replaced topic, and continues where the correction left the new one.

The table's versions say where that is. A revert brings back a topic with its offsets, so a position also has a version.

The stream makes its topics keep their offsets. If a replaced topic is gone, it reads that topic's stretch from a successor.
Its position then has the successor's ID and offsets, but still the version of that stretch.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq import InvalidArgument, SchemaMismatch, Topic, TopicDeleted, Version
from jjq.integration import ANY_VERSION, UNKNOWN_REPLACEMENT, holds_fields, resume_at
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.added_rows import first_added_offsets
from pyspark_jjq.read.kept_offsets import first_holder, in_topic, kept_topic, moved
from pyspark_jjq.read.offsets import Offsets, Position, TopicPositions
from pyspark_jjq.read.stream_losses import START_OVER, StreamLosses
from pyspark_jjq.stores import TopicView, find_topic, open_store, pinned_topic, view_of

_OPTION = "skipChangeCommits"


class Swap(NamedTuple):
    """The versions on both sides of a replacement."""

    before: Version
    after: Version


class _CaughtUp(NamedTuple):
    """The version that a stream with no stretch left has reached. It is valid while `state` is unchanged."""

    state: object
    version: int | None


class Stretch(NamedTuple):
    """The records that were appended to one topic between two replacements. The last one has no end."""

    start: TopicPositions
    end: TopicPositions | None
    swap: Swap | None = None  # the replacement that began it


def _ends(version: Version) -> TopicPositions:
    """Return the positions at which a version's partitions end."""
    places = {p: Position(*place) for p, place in enumerate(version.places)}
    return TopicPositions(version.topic_id, places, version=version.version)


def _is_before(start: TopicPositions, end: TopicPositions) -> bool:
    """Return whether any partition has records between the positions."""
    return any(start.partitions.get(p, Position(0, 0)).offset < at.offset for p, at in end.partitions.items())


def _is_ahead(versions: Sequence[Version], later: Sequence[Swap], start: TopicPositions) -> bool:
    """Whether a position is in a successor of the topic that its version has. `later` has the swaps since then."""
    own = next((version for version in versions if version.version == start.version), None)
    first = next((new for _, new in later if new.topic_id == start.id), None)
    return own is not None and own.topic_id != start.id and first is not None and first.operation != "revert"


def stretches(versions: Sequence[Version], start: TopicPositions, goal: str) -> list[Stretch] | None:
    """Return the stretches from a position to the topic `goal`, or None if the versions cannot tell them."""
    oldest_first = reversed(versions)
    swaps = [Swap(old, new) for old, new in itertools.pairwise(oldest_first) if old.topic_id != new.topic_id]
    while swaps and swaps[-1].after.topic_id != goal:
        swaps.pop()
    # The indexes of the swaps that replaced the position's topic at or after that position.
    exits = [i for i, (old, _) in enumerate(swaps) if old.topic_id == start.id and not _is_before(_ends(old), start)]
    passed = None  # the number of swaps that the stream has passed, if that is known
    if start.version is not None:
        passed = sum(1 for swap in swaps if swap.after.version <= start.version)
    if passed in exits or (passed is not None and _is_ahead(versions, swaps[passed:], start)):
        exits = [passed]
    elif start.id == goal:
        return [Stretch(start, end=None)]
    elif not exits:
        return None
    # A position without a version may fit several periods. The last will do, unless that skips records that came back.
    between = itertools.pairwise(swaps[exits[0] : exits[-1] + 1])
    swaps = swaps[exits[-1] :]
    skipped = {first.topic_id for (_, first), (last, _) in between if _is_before(_ends(first), _ends(last))}
    for old, new in swaps:
        is_consecutive = new.version == old.version + 1
        if not is_consecutive or new.operation == UNKNOWN_REPLACEMENT or new.topic_id in skipped:
            return None
    found = []
    begin = replace(start, version=swaps[0].before.version)
    began_by: Swap | None = None
    for swap in swaps:
        found.append(Stretch(begin, end=_ends(swap.before), swap=began_by))
        begin = _ends(swap.after)
        began_by = swap
    found.append(Stretch(begin, end=None, swap=began_by))
    return found


def leads_to(path: str, start: TopicPositions, goal: str) -> bool:
    """Return whether a stream with the option gets from a position to the topic `goal` without starting over."""
    topic = kept_topic(path, goal)
    return topic is not None and stretches(topic.versions(up_to=ANY_VERSION), start, goal) is not None


def _has_no_new_rows(topic: Topic, old_id: str) -> bool:
    """Whether the corrections since an earlier topic have only removed and updated rows."""
    continuation = topic.row.swap.continuation
    if continuation is None:
        return False
    steps = continuation.distance(old_id)
    return steps is not None and steps <= continuation.without_rows


class SkippedCorrections:
    """Leads a stream from replaced topics to their successors. Without skipChangeCommits, it changes nothing."""

    def __init__(self, options: SourceOptions, topics: Sequence[Topic], policy: StreamLosses) -> None:
        self._options = options
        self._policy = policy
        self._schemas = {topic.name: topic.schema for topic in topics}
        self.starts: dict[str, TopicPositions] = {}  # by name, where the stream enters the topics of the last `views`
        self.unfinished: set[str] = set()  # the IDs of those topics that come before their goal
        self._later: dict[str, TopicPositions] = {}  # by name, see `latest`
        self._marked: set[str] = set()  # topic IDs
        self._caught_up: dict[str, _CaughtUp] = {}  # by name
        if options.skip_change_commits and (options.change_feed or any(topic.key for topic in topics)):
            raise InvalidArgument(
                f"{_OPTION} is for the records of a topic without a key; a keyed topic's stream receives corrections as "
                "changes, and a change feed would be wrong without them. Remove the option",
                option=_OPTION,
            )
        if options.skip_change_commits:
            for topic in topics:
                self._mark(topic.id)

    def _mark(self, topic_id: str) -> None:
        """Mark a topic once, so that its corrections keep the offsets."""
        if topic_id in self._marked:
            return
        topic = kept_topic(self._options.path, topic_id)
        if topic:
            with contextlib.suppress(TopicDeleted):  # the next trigger marks its successor
                topic.keep_offsets()
                self._marked.add(topic_id)

    def latest(self, seen: Offsets) -> Offsets:
        """Return the ends to report. Those of a replaced topic that is being read count all unread records."""
        return Offsets({**seen.topics, **self._later})

    def in_kept_topics(self, *offsets: Offsets, is_target: bool = False) -> list[Offsets]:
        """Move the positions in each topic that the last offsets end in, if only a successor has its records now.

        Two offsets are the start and end of a planned micro-batch.
        """
        found = list(offsets)
        if not self._options.skip_change_commits:
            return found
        path = self._options.path
        ends = [offsets[-1].topics, *(at.backlog.until for at in offsets if at.backlog)]
        named = {(name, at.id) for topics in ends for name, at in topics.items() if not at.gone}
        for name, old_id in sorted(named):
            if kept_topic(path, old_id) is not None:
                continue
            topic = find_topic(open_store(path), name)
            if not topic:
                continue
            if len(found) > 1:
                topic = first_holder(path, topic, old_id)
            if not topic.row.keeps_offsets_of(old_id):
                continue
            for i, at in enumerate(found):
                found[i], is_exact = in_topic(at, name, old_id, topic, is_end=i > 0)
                if not (is_exact or is_target):
                    self._may_repeat(name, old_id)
        return found

    def _may_repeat(self, name: str, topic_id: str) -> None:
        """Report that the stream has lost its exact position, and may read records twice."""
        self._policy.lost(
            f"topic {name!r} was corrected, and {_OPTION} can no longer tell this query's unread records from others, "
            "because replaced topics or versions are no longer kept. A query that continues skips no record, but may get "
            f"some again, and gets the corrections' new rows; to avoid that, {START_OVER}",
            topic=name,
            id=topic_id,
            continuing="repeats",
        )

    def with_versions(self, at: Offsets) -> Offsets:
        """Give each position that has no version the latest one of its topic."""
        if not self._options.skip_change_commits:
            return at
        topics = dict(at.topics)
        for name, known in at.topics.items():
            if known.version is None:
                with contextlib.suppress(TopicDeleted):
                    newest_first = pinned_topic(self._options.path, known.id).versions(up_to=ANY_VERSION)
                    latest = next((entry.version for entry in newest_first if entry.topic_id == known.id), 0)
                    topics[name] = replace(known, version=latest)
        return replace(at, topics=topics)

    def views(self, at: Offsets, current: Mapping[str, TopicView], target: Offsets | None) -> dict[str, TopicView]:
        """Return, for each name, the first topic that has unread records. `target` is that of an AvailableNow query."""
        views = dict(current)
        self.starts = {}
        self.unfinished = set()
        self._later = {}
        if not self._options.skip_change_commits:
            return views
        for view in current.values():
            self._mark(view.id)
        for name, known in at.topics.items():
            if name not in views or known.gone:
                continue
            goal = views[name].id
            if target and name in target.topics:
                goal = target.topics[name].id
            state = None  # set only if the stream is already in the current topic
            if known.id == goal == views[name].id:
                with contextlib.suppress(TopicDeleted):
                    swapped_at = pinned_topic(self._options.path, goal).row.swap.swapped_at
                    state = (goal, known.version, swapped_at)
                caught_up = self._caught_up.get(name)
                if caught_up is not None and caught_up.state == state:
                    self.starts[name] = replace(known, version=caught_up.version)
                    continue
            first_unread = next(self.unread(name, known, goal), None)
            if first_unread is None:
                continue
            stretch, topic = first_unread
            first = stretch.start
            if first.id == known.id:
                first = replace(first, partitions={**known.partitions, **first.partitions})
            self.starts[name] = first
            if state and stretch.end is None:
                if first == known:
                    self._caught_up[name] = _CaughtUp(state, first.version)
                continue
            offsets = topic.offsets()
            if stretch.end is not None:
                self.unfinished.add(topic.id)
                if topic.id != current[name].id:
                    self._later[name] = self._with_later_records(stretch.end, topic, current[name])
                offsets = [replace(offsets[p], end=place.offset) for p, place in stretch.end.partitions.items()]
            else:
                offsets = [offsets[p] for p in self._options.selection.partitions(name, len(offsets))]
            views[name] = replace(view_of(topic, offsets), name=name)
        return views

    def _with_later_records(self, end: TopicPositions, topic: Topic, current: TopicView) -> TopicPositions:
        """Add the number of records that were appended after a stretch to its end."""
        now = ranges.positions(current, end=True)
        later = stretches(topic.versions(up_to=ANY_VERSION), end, current.id) or ()
        places = dict(end.partitions)
        for stretch in later[1:]:
            until = stretch.end or now
            for p in places.keys() & until.partitions.keys():
                first = stretch.start.partitions.get(p, Position(0, 0))
                count = until.partitions[p].offset - first.offset
                places[p] = replace(places[p], offset=places[p].offset + count)
        return TopicPositions(end.id, places)

    def unread(
        self, name: str, start: TopicPositions, goal: str, up_to: int | None = None
    ) -> Iterator[tuple[Stretch, Topic]]:
        """Yield the stretches with unread records, and then that of `goal`. Yields nothing if no versions lead there."""
        goal_topic = kept_topic(self._options.path, goal)
        if goal_topic is None:
            return
        last_version = ANY_VERSION if up_to is None else up_to
        route = stretches(goal_topic.versions(up_to=last_version), start, goal)
        if route is None:
            if goal_topic.row.keeps_offsets_of(start.id):
                yield self._read_on(name, start, start.id, goal_topic, end=None, version=up_to), goal_topic
            return
        if len(route) == 1:
            yield route[0], goal_topic
            return
        self._check_columns(self._schemas.get(name, goal_topic.schema), goal_topic)
        with contextlib.suppress(TopicDeleted):  # a restarted query has the new columns
            self._check_columns(goal_topic.pinned(start.id).schema, goal_topic)
        ids = [end.id if end else goal for _, end, _ in route]
        # The stream never returns from a successor to an earlier topic, in which it has used some offsets already.
        holder_index = ids.index(start.id)
        skipped_to = 0
        for i, (first, end, swap) in enumerate(route):
            if i < skipped_to:
                continue
            if swap is not None:
                first = self._start_after(name, goal_topic, swap.before, swap.after)
            if end is None:
                yield Stretch(self._assigned(name, first), end=None), goal_topic
                continue
            first = self._assigned(name, first)
            end = self._assigned(name, end)
            if first.id == end.id and not _is_before(first, end):
                continue
            holder = self._holder(goal_topic, ids, own=i, first=max(i, holder_index))
            if holder is None:
                self._policy.erased(name, end.id)
                continue
            holder_index, topic = holder
            self._check_columns(topic.schema, goal_topic)
            begin, is_exact = self._moved(first, topic)
            until, is_end_exact = moved(end, topic)
            if holder_index == i or (is_exact and is_end_exact and not _has_no_new_rows(topic, ids[i])):
                # A partition that was added later belongs to a later stretch.
                begin = replace(
                    begin, partitions={p: at for p, at in begin.partitions.items() if p in until.partitions}
                )
                if _is_before(begin, until):
                    yield Stretch(begin, until), topic
                continue
            holder_stretch = route[holder_index]
            skipped_to = holder_index + 1
            yield self._read_on(name, first, ids[i], topic, holder_stretch.end, holder_stretch.start.version), topic

    def _holder(self, table: Topic, ids: Sequence[str], own: int, first: int) -> tuple[int, Topic] | None:
        """Return the index and handle of a topic from `first` on that has the records of the topic `ids[own]`."""
        for i in (first, *range(len(ids) - 1, first, -1)):
            with contextlib.suppress(TopicDeleted):
                if (topic := table.pinned(ids[i])).row.keeps_offsets_of(ids[own]):
                    return i, topic
        return None

    def _moved(self, start: TopicPositions, topic: Topic) -> tuple[TopicPositions, bool]:
        """Like `moved`. A partition that was added after the position starts at 0, which may have moved too."""
        begin, is_exact = moved(start, topic)
        if self._options.selection.assigned is None:
            added = (p for p in range(topic.partitions) if p not in begin.partitions)
            first = {p: Position(resume_at(topic.row, None, p, 0), 0) for p in added}
            begin = replace(begin, partitions={**first, **begin.partitions})
        return begin, is_exact

    def _read_on(
        self,
        name: str,
        start: TopicPositions,
        old_id: str,
        topic: Topic,
        end: TopicPositions | None,
        version: int | None,
    ) -> Stretch:
        """Return all records of a successor after a position, as one stretch. `old_id` is the topic of that position's stretch."""
        begin, is_exact = self._moved(start, topic)
        if not (is_exact and _has_no_new_rows(topic, old_id)):
            self._may_repeat(name, old_id)
        begin = self.with_versions(Offsets({name: replace(begin, version=version)})).topics[name]
        if end is not None:
            end = self._assigned(name, end)
        return Stretch(begin, end)

    def _start_after(self, name: str, table: Topic, before: Version, swap: Version) -> TopicPositions:
        """Return the positions at which the stream enters the new topic of a swap.

        The rows of an overwrite that removed none count as appended, even if it replaced the topic.
        Those of a restore or revert do not, because the stream has had them before.
        """
        ends = _ends(swap)
        if swap.operation in ("restore", "revert") or swap.rows_removed != 0 or not swap.rows_added:
            return ends
        if swap.rows_added == sum(end for end, _ in swap.places):
            offsets = [0] * len(swap.places)
        elif swap.operation not in ("overwrite", "replace"):
            return ends
        elif not (offsets := first_added_offsets(table, before, swap)):
            self._policy.lost(
                f"version {swap.version} of topic {name!r} only added rows, but {_OPTION} cannot tell them from those "
                "that this query has read: their _timestamp sorted them among the others, or the replaced topic is no "
                f"longer kept. To get them, {START_OVER}",
                topic=name,
                id=swap.topic_id,
                continuing="skips",
            )
            return ends
        return replace(ends, partitions={p: replace(at, offset=offsets[p]) for p, at in ends.partitions.items()})

    def _assigned(self, name: str, at: TopicPositions) -> TopicPositions:
        """Keep only the partitions that the source selects."""
        assigned = self._options.selection.assigned
        if assigned is None:
            return at
        return replace(at, partitions={p: place for p, place in at.partitions.items() if p in assigned[name]})

    def _check_columns(self, old: pa.Schema | None, new: Topic) -> None:
        """Raise SchemaMismatch if a successor has a key, or cannot hold rows of the old schema."""
        if new.key or (old is None) != (new.schema is None) or not holds_fields(new.schema or (), old or ()):
            raise SchemaMismatch(
                f"topic {new.name!r} was replaced by one with other columns or a key, which {_OPTION} cannot pass over; "
                f"{START_OVER}",
                topic=new.name,
            )
