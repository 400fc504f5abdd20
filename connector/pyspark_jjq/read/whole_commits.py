"""Ends a change feed's micro-batches between commits, so that its consumers see only states that the table has had."""

import bisect
import contextlib
from collections.abc import Callable, Iterator, Mapping

import pyarrow as pa
import pyarrow.compute as pc

from jjq import DamagedSegment, DataLoss, Topic, TopicDeleted
from jjq.history.stretches import StreamPosition
from jjq.scans.feed_commits import end_version_at, round_up_to_version, versions_after
from pyspark_jjq.options.boundaries import Instant
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.feed_ranges import ends_with_version
from pyspark_jjq.read.limits import RowCounts, TopicPartition
from pyspark_jjq.read.planning import rotate_keys
from pyspark_jjq.stores import TopicView, pinned_topic

type StartPositions = Mapping[TopicPartition, StreamPosition]
_FIRST_WINDOW = 1024  # the records on each side of a cut that are first searched for the ends of its push


class WholeCommits:
    """Adjusts the row counts of a change feed's micro-batches to the ends of commits.

    Its only state is which topic goes first, which need not survive a restart.
    """

    def __init__(self, options: SourceOptions, has_commit_columns: bool) -> None:
        self._path = options.path
        self._rotation = 0
        self._is_active = options.change_feed and options.event_time_order is None
        self._needs_versions = self._is_active and ends_with_version(options, has_commit_columns)
        self._ends_version = self._is_active and has_commit_columns and isinstance(options.ending, Instant)

    def adjust_backlog(
        self, views: Mapping[str, TopicView], start_positions: StartPositions, backlog: RowCounts
    ) -> dict[TopicPartition, int]:
        """Return the backlog's row counts, adjusted so that a feed that shows versions does not end inside a version.

        The backlog is extended to the end of its last version. If the feed has an ending time, the backlog stays the
        same, and the store is told to end a version there.
        """
        adjusted_backlog = dict(backlog)
        if not (self._needs_versions or self._ends_version):
            return adjusted_backlog
        for name in _topics_with_rows(backlog):
            end_offsets = {p: start_positions[name, p].offset + backlog[name, p] for p in views[name].offsets}
            with contextlib.suppress(TopicDeleted):  # planning reports it
                topic = pinned_topic(self._path, views[name].id)
                if self._ends_version:
                    end_version_at(topic, end_offsets)
                    continue
                for p, end in round_up_to_version(topic, end_offsets).items():
                    adjusted_backlog[name, p] = max(0, end - start_positions[name, p].offset)
        return adjusted_backlog

    def admit(
        self,
        views: Mapping[str, TopicView],
        start_positions: StartPositions,
        backlog: RowCounts,
        divide: Callable[[RowCounts], RowCounts],
        fits: Callable[[RowCounts], bool],
    ) -> RowCounts:
        """Return each partition's row count for the next micro-batch. A change feed takes whole commits if it can.

        `divide` applies the limits without regard to commits, and `fits` tests whether row counts are within the
        limits. Topics take turns to go first.
        """
        shares = divide(backlog)
        if not self._is_active or shares == backlog:
            return shares
        self._rotation += 1
        names = _topics_with_rows(backlog)
        admitted_rows = dict.fromkeys(backlog, 0)
        for name in rotate_keys(names, self._rotation):
            offsets = {p: start_positions[name, p].offset for p in views[name].offsets}
            share = sum(shares[name, p] for p in offsets)
            is_first = True
            with contextlib.suppress(TopicDeleted):
                topic = pinned_topic(self._path, views[name].id)
                for rows, is_push in _rows_per_commit(topic, name, offsets, backlog):
                    extended_rows = admitted_rows | rows
                    is_fair = is_first or len(names) == 1 or sum(rows.values()) <= share
                    if fits(extended_rows) and is_fair:
                        admitted_rows = extended_rows
                        is_first = False
                    elif any(admitted_rows.values()):
                        break
                    else:  # this commit exceeds the limit by itself
                        cut_rows = shares if extended_rows == backlog else divide(extended_rows)
                        if is_push:
                            return self._round_to_pushes(topic, start_positions, rows, cut_rows, fits)
                        return cut_rows
        return admitted_rows if any(admitted_rows.values()) else shares

    def _round_to_pushes(
        self,
        topic: Topic,
        start_positions: StartPositions,
        rows: RowCounts,
        cut_rows: RowCounts,
        fits: Callable[[RowCounts], bool],
    ) -> RowCounts:
        """Adjust the row counts in `cut_rows` so that each partition ends between two pushes.

        `rows` has the counts before the limit cut them. A push is split only if it exceeds the limit by itself.
        """
        cuts = {
            key: start_positions[key].offset + cut_rows[key] for key, count in rows.items() if 0 < cut_rows[key] < count
        }
        bounds = {}
        for (name, p), cut in cuts.items():
            start = start_positions[name, p].offset
            bounds[p] = (start, cut, start + rows[name, p])
        rounded_rows = dict(cut_rows)
        oversized_keys: list[TopicPartition] = []
        with contextlib.suppress(DataLoss, DamagedSegment):  # planning or the tasks report it
            pushes = _find_pushes(topic, bounds, max_distance=2 * sum(cut_rows.values()))
            for key in cuts:
                _, p = key
                push_start, push_end = pushes[p]
                rows_before_push = push_start - start_positions[key].offset
                rows_with_push = push_end - start_positions[key].offset
                if rows_before_push:
                    rounded_rows[key] = rows_before_push
                elif fits({key: rows_with_push}):
                    rounded_rows[key] = rows_with_push
                    oversized_keys.append(key)
        # Partitions whose next push exceeds their share take turns to go first, or they would never be read.
        other_keys = [key for key in rounded_rows if key not in oversized_keys]
        admitted_rows = dict.fromkeys(cut_rows, 0)
        for key in rotate_keys(oversized_keys, self._rotation) + other_keys:
            if fits(admitted_rows | {key: rounded_rows[key]}):
                admitted_rows[key] = rounded_rows[key]
        return admitted_rows if any(admitted_rows.values()) else cut_rows


def _topics_with_rows(backlog: RowCounts) -> list[str]:
    """Return the names of the topics that have a backlog."""
    return list(dict.fromkeys(name for (name, _), rows in backlog.items() if rows))


def _rows_per_commit(
    topic: Topic, name: str, start_offsets: Mapping[int, int], backlog: RowCounts
) -> Iterator[tuple[dict[TopicPartition, int], bool]]:
    """For each version in the backlog, yield the row counts up to its end, and whether it consists of pushes."""
    all_rows = {(name, p): backlog[name, p] for p in start_offsets}
    for version in versions_after(topic, start_offsets):
        rows = {(name, p): min(max(0, version.end(p) - start), all_rows[name, p]) for p, start in start_offsets.items()}
        if any(rows.values()):
            yield rows, version.is_push
        if rows == all_rows:
            return
    yield all_rows, True


def _find_pushes(
    topic: Topic, bounds: Mapping[int, tuple[int, int, int]], max_distance: int
) -> dict[int, tuple[int, int]]:
    """Return the offset range of the push that contains each partition's cut. `bounds` has (start, cut, end).

    The records of a push share a timestamp, so this reads timestamps in a growing window around the cut.

    A push that reaches more than `max_distance` records from its cut counts as reaching the start or the end.
    """
    push_ranges = dict[int, tuple[int, int]]()
    open_bounds = dict(bounds)
    window = min(_FIRST_WINDOW, max_distance)
    while open_bounds:
        lows = {p: max(start, cut - window) for p, (start, cut, _) in open_bounds.items()}
        highs = {p: min(end, cut + window) for p, (_, cut, end) in open_bounds.items()}
        reader = topic.read(lows, highs, columns=[], metadata=["_timestamp"], partitions=list(open_bounds))
        times = reader.read_all()["_timestamp"]
        first_row = 0
        for p, (start, cut, end) in list(open_bounds.items()):
            count = highs[p] - lows[p]
            window_times = times[first_row : first_row + count].cast(pa.int64())
            first_row += count
            differs_from_next = pc.not_equal(window_times[1:], window_times[:-1]).combine_chunks()
            changes = pc.indices_nonzero(differs_from_next).to_pylist()
            edges = [start, *(lows[p] + index + 1 for index in changes), end]
            edge_index = bisect.bisect_right(edges, cut)
            push_start = edges[edge_index - 1]
            push_end = edges[edge_index]
            push_ranges[p] = (push_start, push_end)
            follows_another_push = push_start > start
            is_inside_window = lows[p] == start and push_end <= highs[p]
            if window >= max_distance or follows_another_push or is_inside_window:
                del open_bounds[p]
        window *= 16
    return push_ranges
