"""Finds the local days that a dynamic overwrite by UTC days would erase in part. Other periods work alike.

In Berlin, 2 March begins at 23:00 UTC on 1 March. A load of 2 March therefore replaces both UTC days, and with them 23
hours of the local 1 March. A UTC period overlaps at most two local ones, so its first and last row represent all its rows.
"""

import contextlib
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, tzinfo
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.imports import hide_lazy_imports
from jjq.filters.predicates import Predicate
from jjq.plans.copies import RecordScan, filter_of
from jjq.plans.partition_values import PartitionColumn
from jjq.plans.periods import last_value, period_starts
from jjq.plans.repeating import current_topic_and_point
lazy from jjq.loading.options import parse_timezone

__dir__ = hide_lazy_imports(globals())

_LABELS = {"hour": "%Y-%m-%d %H:00", "day": "%Y-%m-%d", "month": "%Y-%m", "year": "%Y"}


class TimeExtents(NamedTuple):
    """For each UTC period in some rows, its `start`, and the rows' `time_min` and `time_max`. The times have no zone."""

    column: PartitionColumn
    table: pa.Table


class ErasedPeriod(NamedTuple):
    column: PartitionColumn
    label: str  # such as 2026-03-01


def time_extents(rows: pa.Table, columns: Iterable[PartitionColumn]) -> list[TimeExtents]:
    """Return the extents for each partition column that is a period of a timestamp with a time zone."""
    extents = []
    for column in columns:
        values = rows[column.name]
        if column.period is not None and pa.types.is_timestamp(values.type) and values.type.tz:
            times = values.drop_null().cast(pa.timestamp("us"))
            table = pa.table({"start": period_starts(times, column.period), "time": times})
            groups = table.group_by("start", use_threads=False)
            extents.append(TimeExtents(column, groups.aggregate([("time", "min"), ("time", "max")])))
    return extents


def merge_extents(all_extents: Sequence[TimeExtents]) -> list[TimeExtents]:
    """Return one extent for each column, with one row for each period."""
    merged_extents = []
    for column in dict.fromkeys(extents.column for extents in all_extents):
        table = pa.concat_tables(extents.table for extents in all_extents if extents.column == column)
        periods = table.group_by("start", use_threads=False).aggregate([("time_min", "min"), ("time_max", "max")])
        names = {"time_min_min": "time_min", "time_max_max": "time_max"}
        merged_extents.append(TimeExtents(column, periods.rename_columns(names)))
    return merged_extents


def find_erased_period(
    topic: Topic, replaced_rows: Predicate, new_extents: Sequence[TimeExtents], zone_name: str | None
) -> ErasedPeriod | None:
    """Return a local period that has replaced rows but no new row. The default zone is this machine's.

    The topic is read only if the new rows leave out a local period that their UTC periods overlap, and so never for UTC.
    """
    zone = None if zone_name is None else parse_timezone(zone_name)
    for column, table in merge_extents(new_extents):
        period = str(column.period)
        starts = table["start"].to_pylist()
        edges: list[Any] = [*starts, *(last_value(start, period) for start in starts)]
        unwritten_labels = _local_labels(edges, period, zone) - _local_labels(_extreme_times(table), period, zone)
        if not unwritten_labels:
            continue
        for batch in RecordScan.at_point(*current_topic_and_point(topic)).read_matching(filter_of(replaced_rows)):
            for old_extents in time_extents(pa.table(batch), [column]):
                erased_labels = unwritten_labels & _local_labels(_extreme_times(old_extents.table), period, zone)
                if erased_labels:
                    return ErasedPeriod(column, min(erased_labels))
    return None


def _extreme_times(extents: pa.Table) -> list[datetime]:
    """Return the first and last time of each period."""
    return [*extents["time_min"].to_pylist(), *extents["time_max"].to_pylist()]


def _local_labels(utc_times: Iterable[datetime], period: str, zone: tzinfo | None) -> set[str]:
    labels = set()
    for time in utc_times:
        with contextlib.suppress(OverflowError, ValueError):  # the local year is outside 1 to 9999
            labels.add(time.replace(tzinfo=UTC).astimezone(zone).strftime(_LABELS[period]))
    return labels
