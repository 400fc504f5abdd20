"""The option skipChangeCommits: a stream finishes a replaced topic, and continues where the correction left the new one.

The table's versions say where that is; see `jjq.history.stretches`.

If a replaced topic is gone, the stream reads that topic's stretch from a successor or a revert's copy.
Its position then has the successor's ID and offsets, but still the version of that stretch.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq import InvalidArgument, SchemaMismatch, Topic, TopicDeleted, Version
from jjq.access.offset_translation import resume_at
from jjq.columns.evolution import can_represent_fields
from jjq.history.stretches import (
    StreamPosition,
    Stretch,
    TopicPositions,
    end_positions_of,
    find_stretches,
    has_records_between,
)
from jjq.history.versions import ANY_VERSION
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.added_rows import first_added_offsets
from pyspark_jjq.read.offsets import StreamOffsets, select_partitions
from pyspark_jjq.read.stream_losses import START_OVER, StreamLosses
from pyspark_jjq.read.translation import (
    find_retained_topic,
    first_retained_successor,
    positions_in_copy,
    translate_offsets,
    translate_positions,
)
from pyspark_jjq.stores import TopicView, find_topic, open_store, pinned_topic, view_of

_OPTION = "skipChangeCommits"


class _CaughtUp(NamedTuple):
    """The version that a stream with no stretch left has reached. It is valid while `state` is unchanged."""

    state: object
    version: int | None


def leads_to(path: str, start: TopicPositions, goal_id: str) -> bool:
    """Return whether a stream with the option gets from a position to the topic `goal_id` without starting over."""
    topic = find_retained_topic(path, goal_id)
    return topic is not None and find_stretches(topic.versions(up_to=ANY_VERSION), start, goal_id) is not None


def _has_no_new_rows(topic: Topic, old_id: str) -> bool:
    """Whether the corrections since an earlier topic have only removed and updated rows."""
    continuation = topic.row.continuation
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
        self.entry_positions: dict[str, TopicPositions] = {}  # by name, where the stream enters the last `unread_views`
        self.unfinished_ids: set[str] = set()  # the IDs of those topics that come before their goal
        self._reported_end_positions: dict[str, TopicPositions] = {}  # by name, see `offsets_to_report`
        self._caught_up_by_name: dict[str, _CaughtUp] = {}  # by name
        if options.skip_change_commits and any(topic.key for topic in topics):
            raise InvalidArgument(
                f"{_OPTION} is for the records of a topic without a key; a keyed topic's stream receives corrections as "
                "changes. Remove the option",
                option=_OPTION,
            )
        if options.skip_change_commits and options.change_feed:
            raise InvalidArgument(
                f"a change feed has the rows of each correction, and would miss them with {_OPTION}; remove the option",
                option=_OPTION,
            )

    def offsets_to_report(self, polled_end_offsets: StreamOffsets) -> StreamOffsets:
        """Return the end offsets to report. While a replaced topic is read, its offsets count all unread records."""
        return StreamOffsets({**polled_end_offsets.topics, **self._reported_end_positions})

    def in_retained_topics(self, *offsets: StreamOffsets, is_target: bool = False) -> list[StreamOffsets]:
        """Return the offsets, with positions in topics that are gone translated to a successor that has their records.

        Pass either one value, or the start and end of a planned micro-batch. Only the topics in which the last value or
        a backlog ends are translated. An inexact translation is reported as possible repeats, unless `is_target` says
        that the offsets are where an AvailableNow query stops.
        """
        moved_offsets = list(offsets)
        if not self._options.skip_change_commits:
            return moved_offsets
        path = self._options.path
        end_topics = [offsets[-1].topics, *(side.backlog.until for side in offsets if side.backlog)]
        names_and_ids = {
            (name, positions.id) for topics in end_topics for name, positions in topics.items() if not positions.is_gone
        }
        for name, old_id in sorted(names_and_ids):
            if find_retained_topic(path, old_id) is not None:
                continue
            topic = find_topic(open_store(path), name)
            if not topic:
                continue
            if len(offsets) > 1 or offsets[0].backlog:  # a backlog's next end must be in the same topic as its start
                topic = first_retained_successor(path, topic, old_id)
            if not topic.row.keeps_offsets_of(old_id):
                continue
            for i, side in enumerate(moved_offsets):
                moved_offsets[i], is_exact = translate_offsets(side, name, old_id, topic, is_end=i > 0)
                if not (is_exact or is_target):
                    self._report_possible_repeats(name, old_id)
        return moved_offsets

    def _report_possible_repeats(self, name: str, topic_id: str) -> None:
        """Report that the stream has lost its exact position, and may read records twice."""
        self._policy.report_loss(
            f"topic {name!r} was corrected, and {_OPTION} can no longer tell this query's unread records from others, "
            "because replaced topics or versions are no longer kept; a longer history of the table would keep them. "
            "A query that continues skips no record, but may get some again, and gets the corrections' new rows; "
            f"to avoid that, {START_OVER}",
            topic=name,
            id=topic_id,
            continuing="repeats",
        )

    def with_versions(self, offsets: StreamOffsets) -> StreamOffsets:
        """Return the offsets, with each missing table version set to the latest version of the position's topic."""
        if not self._options.skip_change_commits:
            return offsets
        topics = dict(offsets.topics)
        for name, saved_topic in offsets.topics.items():
            if saved_topic.version is None:
                with contextlib.suppress(TopicDeleted):
                    newest_first = pinned_topic(self._options.path, saved_topic.id).versions(up_to=ANY_VERSION)
                    version = next((entry.version for entry in newest_first if entry.topic_id == saved_topic.id), 0)
                    topics[name] = replace(saved_topic, version=version)
        return replace(offsets, topics=topics)

    def unread_views(
        self, start: StreamOffsets, current_views: Mapping[str, TopicView], target: StreamOffsets | None
    ) -> dict[str, TopicView]:
        """Return, for each name, a view of the earliest topic with unread records, which may be a replaced topic.

        This also sets `entry_positions` and `unfinished_ids`. `target` is where an AvailableNow query stops.
        """
        views = dict(current_views)
        self.entry_positions = {}
        self.unfinished_ids = set()
        self._reported_end_positions = {}
        if not self._options.skip_change_commits:
            return views
        for name, saved_topic in start.topics.items():
            if name not in views or saved_topic.is_gone:
                continue
            goal_id = views[name].id
            if target and name in target.topics:
                goal_id = target.topics[name].id
            state = None  # set only if the stream is already in the current topic
            if saved_topic.id == goal_id == views[name].id:
                with contextlib.suppress(TopicDeleted):
                    swapped_at = pinned_topic(self._options.path, goal_id).row.tenure.swapped_at
                    state = (goal_id, saved_topic.version, swapped_at)
                caught_up = self._caught_up_by_name.get(name)
                if caught_up is not None and caught_up.state == state:
                    self.entry_positions[name] = replace(saved_topic, version=caught_up.version)
                    continue
            first_unread = next(self.unread_stretches(name, saved_topic, goal_id), None)
            if first_unread is None:
                continue
            stretch, topic = first_unread
            first_positions = stretch.start
            if first_positions.id == saved_topic.id:
                first_positions = replace(
                    first_positions, partitions={**saved_topic.partitions, **first_positions.partitions}
                )
            self.entry_positions[name] = first_positions
            if state and stretch.end is None:
                if first_positions == saved_topic:
                    self._caught_up_by_name[name] = _CaughtUp(state, first_positions.version)
                continue
            offsets = topic.offsets()
            if stretch.end is not None:
                self.unfinished_ids.add(topic.id)
                if topic.id != current_views[name].id:
                    self._reported_end_positions[name] = self._with_later_records(
                        stretch.end, topic, current_views[name]
                    )
                offsets = [replace(offsets[p], end=end.offset) for p, end in stretch.end.partitions.items()]
            else:
                offsets = [offsets[p] for p in self._options.selection.partitions(name, len(offsets))]
            views[name] = replace(view_of(topic, offsets), name=name)
        return views

    def _with_later_records(self, end: TopicPositions, topic: Topic, current_view: TopicView) -> TopicPositions:
        """Return `end` advanced by the number of records appended to later topics, so that the lag includes them."""
        current_end_positions = ranges.edge_positions(current_view, end=True)
        route = find_stretches(topic.versions(up_to=ANY_VERSION), end, current_view.id) or ()
        positions = dict(end.partitions)
        for stretch in route[1:]:
            stretch_end = stretch.end or current_end_positions
            for p in positions.keys() & stretch_end.partitions.keys():
                start = stretch.start.partitions.get(p, StreamPosition(0, 0))
                count = stretch_end.partitions[p].offset - start.offset
                positions[p] = replace(positions[p], offset=positions[p].offset + count)
        return TopicPositions(end.id, positions)

    def unread_stretches(
        self, name: str, start: TopicPositions, goal_id: str, up_to_version: int | None = None
    ) -> Iterator[tuple[Stretch, Topic]]:
        """Yield each stretch with unread records, and the topic to read it from, up to the stretch of `goal_id`.

        A stretch has the records appended between two replacements. If its topic is gone, a successor supplies them.
        Nothing is yielded if neither the versions nor the kept offsets lead from `start` to `goal_id`.
        """
        goal_topic = find_retained_topic(self._options.path, goal_id)
        if goal_topic is None:
            return
        last_version = ANY_VERSION if up_to_version is None else up_to_version
        route = find_stretches(goal_topic.versions(up_to=last_version), start, goal_id)
        if route is None:
            if goal_topic.row.keeps_offsets_of(start.id):
                yield (
                    self._remaining_stretch(name, start, start.id, goal_topic, end=None, version=up_to_version),
                    goal_topic,
                )
            return
        if len(route) == 1:
            yield route[0], goal_topic
            return
        self._check_columns(self._schemas.get(name, goal_topic.schema), goal_topic)
        with contextlib.suppress(TopicDeleted):  # a restarted query has the new columns
            self._check_columns(goal_topic.pinned(start.id).schema, goal_topic)
        ids = [end.id if end else goal_id for _, end, _ in route]
        # The stream never returns from a successor to an earlier topic, in which it has used some offsets already.
        source_index = ids.index(start.id)
        skipped_to = 0
        for i, (stretch_start, end, swap) in enumerate(route):
            if i < skipped_to:
                continue
            if swap is not None:
                stretch_start = self._start_after(name, goal_topic, swap.before, swap.after)
            if end is None:
                yield Stretch(self._select_partitions(name, stretch_start), end=None), goal_topic
                continue
            stretch_start = self._select_partitions(name, stretch_start)
            end = self._select_partitions(name, end)
            if stretch_start.id == end.id and not has_records_between(stretch_start, end):
                continue
            source = self._find_topic_with_records(goal_topic, ids, stretch_index=i, first_index=max(i, source_index))
            if source is None:
                self._policy.report_erased(name, end.id)
                continue
            source_index, topic = source
            self._check_columns(topic.schema, goal_topic)
            if not topic.row.keeps_offsets_of(ids[i]):  # it is a revert's copy, or a correction of one
                copy_start = positions_in_copy(stretch_start, topic)
                copy_end = positions_in_copy(end, topic)
                if copy_start is None or copy_end is None:
                    self._policy.report_erased(name, end.id)
                    continue
                stretch_start, end = copy_start, copy_end
            next_start, is_exact = self._translate_start(stretch_start, topic)
            stretch_end, is_end_exact = translate_positions(end, topic)
            reads_stretch_alone = source_index == i or (
                is_exact and is_end_exact and not _has_no_new_rows(topic, ids[i])
            )
            if reads_stretch_alone:
                # A partition that was added later belongs to a later stretch.
                next_start = replace(
                    next_start,
                    partitions={
                        p: position for p, position in next_start.partitions.items() if p in stretch_end.partitions
                    },
                )
                if has_records_between(next_start, stretch_end):
                    yield Stretch(next_start, stretch_end), topic
                continue
            # Otherwise, read all stretches up to the end of the successor's own stretch as one.
            source_stretch = route[source_index]
            skipped_to = source_index + 1
            rest = self._remaining_stretch(
                name, stretch_start, ids[i], topic, source_stretch.end, source_stretch.start.version
            )
            if rest.end is None or has_records_between(rest.start, rest.end):
                yield rest, topic

    def _find_topic_with_records(
        self, table: Topic, ids: Sequence[str], stretch_index: int, first_index: int
    ) -> tuple[int, Topic] | None:
        """Find a retained topic that has the records of topic `ids[stretch_index]`. Return its index and handle.

        The topic at `first_index` is tried first, and then the later topics, newest first. The correction of a
        revert's copy is the last resort, because positions in it may be inexact.
        """
        corrected_copy = None
        for i in (first_index, *range(len(ids) - 1, first_index, -1)):
            with contextlib.suppress(TopicDeleted):
                topic = table.pinned(ids[i])
                if topic.row.keeps_offsets_of(ids[stretch_index]) or topic.row.revert.reverted_topic(
                    ids[stretch_index]
                ):
                    return i, topic
                if corrected_copy is None and topic.row.find_copy(ids[stretch_index]):
                    corrected_copy = i, topic
        return corrected_copy

    def _translate_start(self, start: TopicPositions, topic: Topic) -> tuple[TopicPositions, bool]:
        """Translate start positions to a successor's offsets, and also return whether the translation is exact.

        A partition that was added later starts at offset 0, which is translated too.
        """
        next_start, is_exact = translate_positions(start, topic)
        if self._options.selection.assignment is None:
            added_partitions = (p for p in range(topic.partitions) if p not in next_start.partitions)
            added_positions = {p: StreamPosition(resume_at(topic.row, None, p, 0), 0) for p in added_partitions}
            next_start = replace(next_start, partitions={**added_positions, **next_start.partitions})
        return next_start, is_exact

    def _remaining_stretch(
        self,
        name: str,
        start: TopicPositions,
        old_id: str,
        topic: Topic,
        end: TopicPositions | None,
        version: int | None,
    ) -> Stretch:
        """Return one stretch with all records of the successor `topic` from `start` to `end`.

        `old_id` is the topic whose stretch `start` was in. If the result may include records that the stream has read,
        or the new rows of corrections, that is reported.
        """
        next_start, is_exact = self._translate_start(start, topic)
        if not (is_exact and _has_no_new_rows(topic, old_id)):
            self._report_possible_repeats(name, old_id)
        next_start = self.with_versions(StreamOffsets({name: replace(next_start, version=version)})).topics[name]
        if end is not None:
            end = self._select_partitions(name, end)
        return Stretch(next_start, end)

    def _start_after(self, name: str, table: Topic, old_version: Version, swap: Version) -> TopicPositions:
        """Return the positions at which the stream enters the new topic of a swap.

        The stream normally skips the rows that the swap wrote. If an overwrite removed no rows, its new rows count as
        appended, and are read. The rows of a restore or revert are always skipped, because the stream has had them.
        """
        end_positions = end_positions_of(swap)
        if swap.operation in ("restore", "revert") or swap.rows_removed != 0 or not swap.rows_added:
            return end_positions
        has_only_new_rows = swap.rows_added == sum(end for end, _ in swap.places)
        if has_only_new_rows:
            offsets = [0] * len(swap.places)
        elif swap.operation not in ("overwrite", "replace"):
            return end_positions
        elif not (offsets := first_added_offsets(table, old_version, swap)):
            self._policy.report_loss(
                f"version {swap.version} of topic {name!r} only added rows, but {_OPTION} cannot tell them from those "
                "that this query has read: their _timestamp sorted them among the others, or the replaced topic is no "
                f"longer kept, which a longer history of the table would prevent. To get them, {START_OVER}",
                topic=name,
                id=swap.topic_id,
                continuing="skips",
            )
            return end_positions
        return replace(
            end_positions,
            partitions={p: replace(end, offset=offsets[p]) for p, end in end_positions.partitions.items()},
        )

    def _select_partitions(self, name: str, positions: TopicPositions) -> TopicPositions:
        """Keep only the partitions that the source selects."""
        assignment = self._options.selection.assignment
        return select_partitions(positions, None if assignment is None else assignment[name])

    def _check_columns(self, old_schema: pa.Schema | None, successor: Topic) -> None:
        """Raise SchemaMismatch if a successor has a key, or cannot hold rows of the old schema."""
        if (
            successor.key
            or (old_schema is None) != (successor.schema is None)
            or not can_represent_fields(successor.schema or (), old_schema or ())
        ):
            raise SchemaMismatch(
                f"topic {successor.name!r} was replaced by one with other columns or a key, which {_OPTION} cannot pass over; "
                f"{START_OVER}",
                topic=successor.name,
            )
