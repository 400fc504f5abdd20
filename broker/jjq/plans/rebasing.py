"""Lets an overwrite commit after changes to other rows, as when a backfill writes each day from one read."""

import contextlib
from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.access.read_point import ReadPoint, last_emptied, last_redacted, own_read_point
from jjq.api.topic import Topic
from jjq.columns.casting import conform
from jjq.errors import DataLoss, OffsetOutOfRange, SchemaMismatch, TopicDeleted
from jjq.filters.predicates import Predicate, column_paths
from jjq.plans.copies import COPIED_METADATA, RecordScan, filter_of, split_by_partition
from jjq.plans.preconditions import was_trimmed


def rebase(
    topic: Topic,
    points: Sequence[ReadPoint],
    where: Predicate,
    current_point: ReadPoint | None = None,
    *,
    accepts_appends: bool = False,
) -> ReadPoint | None:
    """Return the topic's current point if the rows that match `where` are the same as at each of the earlier points.

    With `accepts_appends`, each partition may also have gained matching rows at its end.
    """
    if topic.key or not points:  # the commit of a keyed topic compares the keys itself
        return None
    with contextlib.suppress(TopicDeleted, DataLoss, OffsetOutOfRange, SchemaMismatch):
        current_point = current_point or own_read_point(topic)
        if all(_is_unchanged(topic, point, current_point, where, accepts_appends) for point in points):
            return current_point
    return None


def _is_unchanged(
    topic: Topic, point: ReadPoint, current_point: ReadPoint, where: Predicate, accepts_appends: bool
) -> bool:
    """Return whether the rows that match `where` are the same at `point` and at `current_point`."""
    old_topic = topic.pinned(point.topic_id)
    old_topic.refresh()
    # Any redaction counts as a change, because the new rows may have been computed from the erased values.
    is_redacted = max(last_redacted(old_topic.row), last_redacted(topic.row)) > (point.redacted_at or 0)
    if old_topic.key or is_redacted or last_emptied(old_topic.row) != point.emptied_at or was_trimmed(old_topic, point):
        return False
    types = [{field.name: field.type for field in source.select(None)} for source in (old_topic, topic)]
    filter_type_changed = any(types[0].get(path[0]) != types[1].get(path[0]) for path in column_paths(where))
    if filter_type_changed:
        return False
    if point == current_point:
        return True
    return _same_rows(
        _read_matches(old_topic, point, where), _read_matches(topic, current_point, where), accepts_appends
    )


def _read_matches(topic: Topic, point: ReadPoint, where: Predicate) -> Iterator[pa.Table]:
    """Yield the matching rows, in tables of one partition each."""
    for batch in RecordScan.at_point(topic, point).read_matching(
        filter_of(where), (*topic.select(None).names, *COPIED_METADATA)
    ):
        for _, rows in split_by_partition(batch):
            yield pa.table(rows)


def _same_rows(old_tables: Iterator[pa.Table], new_tables: Iterator[pa.Table], accepts_appends: bool) -> bool:
    """Return whether the old and new tables have the same rows in the same order, however the rows are batched.

    A column that only the new tables have must be null. With `accepts_appends`, each partition of the new tables may
    end with further rows.
    """
    old_rows = next(old_tables, None)
    new_rows = next(new_tables, None)
    while old_rows and new_rows:
        if accepts_appends and new_rows["_partition"][0] != old_rows["_partition"][0]:
            new_rows = next(new_tables, None)
            continue
        count = min(len(old_rows), len(new_rows))
        if not all(
            map(
                _same_values, conform(old_rows[:count], new_rows.schema).columns, new_rows[:count].columns, strict=False
            )
        ):
            return False
        old_rows = old_rows[count:] or next(old_tables, None)
        new_rows = new_rows[count:] or next(new_tables, None)
    return not old_rows and (accepts_appends or not new_rows)


def _same_values(old_column: pa.ChunkedArray, new_column: pa.ChunkedArray) -> bool:
    """Compare two columns. Unlike Arrow's `equals`, this counts NaN as equal to itself."""
    return bool(old_column.equals(new_column) or repr(old_column.to_pylist()) == repr(new_column.to_pylist()))
