"""Ends a change feed's micro-batches between commits, so that its consumers see only states that the table has had."""

from __future__ import annotations

import bisect
import contextlib
from collections.abc import Callable, Iterator, Mapping

import pyarrow as pa
import pyarrow.compute as pc

from jjq import DamagedSegment, DataLoss, Topic, TopicDeleted
from jjq.integration import end_version_at, versions_after, whole_version_ends
from pyspark_jjq.options.boundaries import Instant
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.feed_ranges import ends_with_version
from pyspark_jjq.read.limits import Rows, TopicPartition
from pyspark_jjq.read.offsets import Position
from pyspark_jjq.read.planning import rotated
from pyspark_jjq.stores import TopicView, pinned_topic

Starts = Mapping[TopicPartition, Position]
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

    def backlog(self, views: Mapping[str, TopicView], starts: Starts, backlog: Rows) -> dict[TopicPartition, int]:
        """If the feed shows versions, extend a backlog to the end of its last version, or end one at the ending time."""
        found = dict(backlog)
        if not (self._needs_versions or self._ends_version):
            return found
        for name in _with_rows(backlog):
            ends = {p: starts[name, p].offset + backlog[name, p] for p in views[name].offsets}
            with contextlib.suppress(TopicDeleted):  # planning reports it
                topic = pinned_topic(self._path, views[name].id)
                if self._ends_version:
                    end_version_at(topic, ends)
                    continue
                for p, end in whole_version_ends(topic, ends).items():
                    found[name, p] = max(0, end - starts[name, p].offset)
        return found

    def admit(
        self,
        views: Mapping[str, TopicView],
        starts: Starts,
        backlog: Rows,
        divide: Callable[[Rows], Rows],
        fits: Callable[[Rows], bool],
    ) -> Rows:
        """Return the rows of the next micro-batch. `divide` applies the limits without regard to commits."""
        shares = divide(backlog)
        if not self._is_active or shares == backlog:
            return shares
        self._rotation += 1
        names = _with_rows(backlog)
        taken = dict.fromkeys(backlog, 0)
        for name in rotated(names, self._rotation):
            offsets = {p: starts[name, p].offset for p in views[name].offsets}
            share = sum(shares[name, p] for p in offsets)
            is_first = True
            with contextlib.suppress(TopicDeleted):
                topic = pinned_topic(self._path, views[name].id)
                for rows, is_push in _commits(topic, name, offsets, backlog):
                    extended = taken | rows
                    is_fair = is_first or len(names) == 1 or sum(rows.values()) <= share
                    if fits(extended) and is_fair:
                        taken = extended
                        is_first = False
                    elif any(taken.values()):
                        break
                    else:  # this commit exceeds the limit by itself
                        part = shares if extended == backlog else divide(extended)
                        if is_push:
                            return self._whole_pushes(topic, starts, rows, part, fits)
                        return part
        return taken if any(taken.values()) else shares

    def _whole_pushes(self, topic: Topic, starts: Starts, rows: Rows, part: Rows, fits: Callable[[Rows], bool]) -> Rows:
        """Move each cut in `part` to the end of a push, unless that push exceeds the limit by itself."""
        cuts = {key: starts[key].offset + part[key] for key, count in rows.items() if 0 < part[key] < count}
        bounds = {}
        for (name, p), cut in cuts.items():
            start = starts[name, p].offset
            bounds[p] = (start, cut, start + rows[name, p])
        wanted = dict(part)
        over_share: list[TopicPartition] = []
        with contextlib.suppress(DataLoss, DamagedSegment):  # planning or the tasks report it
            pushes = _pushes_at(topic, bounds, most=2 * sum(part.values()))
            for key in cuts:
                _, p = key
                push_start, push_end = pushes[p]
                rows_before_push = push_start - starts[key].offset
                rows_with_push = push_end - starts[key].offset
                if rows_before_push:
                    wanted[key] = rows_before_push
                elif fits({key: rows_with_push}):
                    wanted[key] = rows_with_push
                    over_share.append(key)
        # A partition whose next push exceeds its share goes first, in turn, or it would never be read.
        others = [key for key in wanted if key not in over_share]
        taken = dict.fromkeys(part, 0)
        for key in rotated(over_share, self._rotation) + others:
            if fits(taken | {key: wanted[key]}):
                taken[key] = wanted[key]
        return taken if any(taken.values()) else part


def _with_rows(backlog: Rows) -> list[str]:
    """Return the names of the topics that have a backlog."""
    return list(dict.fromkeys(name for (name, _), rows in backlog.items() if rows))


def _commits(
    topic: Topic, name: str, starts: Mapping[int, int], backlog: Rows
) -> Iterator[tuple[dict[TopicPartition, int], bool]]:
    """Yield the rows of the backlog up to each of its commits, and whether that one consists of separate pushes."""
    whole = {(name, p): backlog[name, p] for p in starts}
    for version in versions_after(topic, starts):
        rows = {(name, p): min(max(0, version.end(p) - start), whole[name, p]) for p, start in starts.items()}
        if any(rows.values()):
            yield rows, version.is_push
        if rows == whole:
            return
    yield whole, True


def _pushes_at(topic: Topic, bounds: Mapping[int, tuple[int, int, int]], most: int) -> dict[int, tuple[int, int]]:
    """Return the range of the push at each cut, given `(start, cut, end)`. The records of a push share a timestamp.

    A push that reaches more than `most` records from its cut counts as reaching the start or the end.
    """
    found = dict[int, tuple[int, int]]()
    left = dict(bounds)
    window = min(_FIRST_WINDOW, most)
    while left:
        lows = {p: max(start, cut - window) for p, (start, cut, _) in left.items()}
        highs = {p: min(end, cut + window) for p, (_, cut, end) in left.items()}
        reader = topic.read(lows, highs, columns=[], metadata=["_timestamp"], partitions=list(left))
        times = reader.read_all()["_timestamp"]
        at = 0
        for p, (start, cut, end) in list(left.items()):
            count = highs[p] - lows[p]
            window_times = times[at : at + count].cast(pa.int64())
            at += count
            differs_from_next = pc.not_equal(window_times[1:], window_times[:-1]).combine_chunks()
            changes = pc.indices_nonzero(differs_from_next).to_pylist()
            edges = [start, *(lows[p] + index + 1 for index in changes), end]
            after = bisect.bisect_right(edges, cut)
            push_start = edges[after - 1]
            push_end = edges[after]
            found[p] = (push_start, push_end)
            follows_another_push = push_start > start
            is_inside_window = lows[p] == start and push_end <= highs[p]
            if window >= most or follows_another_push or is_inside_window:
                del left[p]
        window *= 16
    return found
