"""Lets an overwrite of some rows follow changes to other rows, as when a backfill writes each day from one read."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.access.read_point import ReadPoint, last_emptied, last_redacted
from jjq.api.topic import Topic
from jjq.columns.casting import conform
from jjq.errors import DataLoss, OffsetOutOfRange, SchemaMismatch, TopicDeleted
from jjq.filters.predicates import Predicate, paths
from jjq.plans.copies import CARRIED, Records, by_partition, filter_of
from jjq.plans.preconditions import was_trimmed


def rebase(
    topic: Topic,
    points: Sequence[ReadPoint],
    where: Predicate,
    now: ReadPoint | None = None,
    *,
    accepts_appends: bool = False,
) -> ReadPoint | None:
    """Return the topic's current point if the rows that match `where` are the same as at each of the earlier points.

    With `accepts_appends`, further matching rows may follow those in each partition.
    """
    if topic.key or not points:  # the commit of a keyed topic compares the keys itself
        return None
    with contextlib.suppress(TopicDeleted, DataLoss, OffsetOutOfRange, SchemaMismatch):
        now = now or ReadPoint.of(topic)
        if all(_is_unchanged(topic, point, now, where, accepts_appends) for point in points):
            return now
    return None


def _is_unchanged(topic: Topic, point: ReadPoint, now: ReadPoint, where: Predicate, accepts_appends: bool) -> bool:
    old = topic.pinned(point.topic_id)
    old.refresh()
    # The new rows may have been computed from any of the erased ones.
    is_redacted = max(last_redacted(old.row), last_redacted(topic.row)) > (point.redacted_at or 0)
    if old.key or is_redacted or last_emptied(old.row) != point.emptied_at or was_trimmed(old, point):
        return False
    types = [{field.name: field.type for field in source.select(None)} for source in (old, topic)]
    if any(types[0].get(path[0]) != types[1].get(path[0]) for path in paths(where)):
        return False
    return point == now or _same_rows(_matching(old, point, where), _matching(topic, now, where), accepts_appends)


def _matching(topic: Topic, point: ReadPoint, where: Predicate) -> Iterator[pa.Table]:
    """Yield the matching rows, in tables of one partition each."""
    for batch in Records.at(topic, point).matching(filter_of(where), (*topic.select(None).names, *CARRIED)):
        for _, rows in by_partition(batch):
            yield pa.table(rows)


def _same_rows(before: Iterator[pa.Table], after: Iterator[pa.Table], accepts_appends: bool) -> bool:
    """The two sides may be divided differently. A column that was added in between must be null."""
    old = next(before, None)
    new = next(after, None)
    while old and new:
        if accepts_appends and new["_partition"][0] != old["_partition"][0]:
            new = next(after, None)
            continue
        count = min(len(old), len(new))
        if not all(map(_same_values, conform(old[:count], new.schema).columns, new[:count].columns)):
            return False
        old = old[count:] or next(before, None)
        new = new[count:] or next(after, None)
    return not old and (accepts_appends or not new)


def _same_values(old: pa.ChunkedArray, new: pa.ChunkedArray) -> bool:
    """Unlike Arrow's `equals`, this counts NaN as equal to itself."""
    return bool(old.equals(new) or repr(old.to_pylist()) == repr(new.to_pylist()))
