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
from pyspark_jjq.stores import TopicView, pinned_topic

Starts = Mapping[TopicPartition, Position]
_FIRST_WINDOW = 1024  # the records on each side of a cut that are first searched for the ends of its push


class WholeCommits:
    """Its only state is which topic goes first, which need not survive a restart."""

    def __init__(self, options: SourceOptions, has_commit_columns: bool) -> None:
        self._path = options.path
        self._rotation = 0
        self._is_active = options.change_feed and options.event_time_order is None
        self._needs_versions = self._is_active and ends_with_version(options, has_commit_columns)
        self._ends_version = self._is_active and has_commit_columns and isinstance(options.ending, Instant)

    def backlog(self, views: Mapping[str, TopicView], starts: Starts, backlog: Rows) -> dict[TopicPartition, int]:
        """If the feed shows versions, extend a backlog to the end of its last version, or end one at the ending time."""
        found = dict(backlog)
        for name in _with_rows(backlog) if self._needs_versions or self._ends_version else ():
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
        for name in names[self._rotation % len(names) :] + names[: self._rotation % len(names)]:
            own = {p: starts[name, p].offset for p in views[name].offsets}
            share = sum(shares[name, p] for p in own)
            is_first = True
            with contextlib.suppress(TopicDeleted):
                topic = pinned_topic(self._path, views[name].id)
                for rows, is_push in _commits(topic, name, own, backlog):
                    if fits(taken | rows) and (is_first or len(names) == 1 or sum(rows.values()) <= share):
                        taken = taken | rows
                        is_first = False
                    elif any(taken.values()):
                        break
                    else:  # it exceeds the limit by itself
                        part = shares if taken | rows == backlog else divide(taken | rows)
                        return self._whole_pushes(topic, starts, rows, part, fits) if is_push else part
        return taken if any(taken.values()) else shares

    def _whole_pushes(self, topic: Topic, starts: Starts, rows: Rows, part: Rows, fits: Callable[[Rows], bool]) -> Rows:
        """Move each cut in `part` to the end of a push, unless that push exceeds the limit by itself."""
        cuts = {key: starts[key].offset + part[key] for key, count in rows.items() if 0 < part[key] < count}
        bounds = {key[1]: (starts[key].offset, cut, starts[key].offset + rows[key]) for key, cut in cuts.items()}
        wanted = dict(part)
        first = dict[TopicPartition, int]()
        with contextlib.suppress(DataLoss, DamagedSegment):  # planning or the tasks report it
            pushes = _pushes_at(topic, bounds, 2 * sum(part.values()))
            for key in cuts:
                begin, end = (offset - starts[key].offset for offset in pushes[key[1]])
                if begin:
                    wanted[key] = begin
                elif fits({key: end}):
                    first[key] = wanted[key] = end
        # A partition whose next push exceeds its share goes first, in turn, or it would never be read.
        order = list(first)
        taken = dict.fromkeys(part, 0)
        at = self._rotation % max(1, len(order))
        for key in (*order[at:], *order[:at], *(key for key in wanted if key not in first)):
            taken[key] = wanted[key] if fits(taken | {key: wanted[key]}) else 0
        return taken if any(taken.values()) else part


def _with_rows(backlog: Rows) -> list[str]:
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
        times = topic.read(lows, highs, [], ["_timestamp"], list(left)).read_all()["_timestamp"]
        at = 0
        for p, (start, cut, end) in list(left.items()):
            own = times[at : at + highs[p] - lows[p]].cast(pa.int64())
            at = at + highs[p] - lows[p]
            changes = pc.indices_nonzero(pc.not_equal(own[1:], own[:-1]).combine_chunks()).to_pylist()
            edges = [start, *(lows[p] + index + 1 for index in changes), end]
            after = bisect.bisect_right(edges, cut)
            found[p] = edges[after - 1], edges[after]
            if window >= most or found[p][0] > start or (lows[p] == start and found[p][1] <= highs[p]):
                del left[p]
        window *= 16
    return found
