"""The hours, days, months and years by which a table can be partitioned.

As in Iceberg, the periods of a timestamp with a time zone are those of UTC, in which topics store it.
"""

import calendar
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date, datetime, time

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.filters.predicates import Column, Compare, Junction, Predicate


@dataclass(frozen=True)
class PeriodStart(Column):
    """The start of the period of each value in a column. Statistics do not describe it, so only `OneOfRows` uses it."""

    period: str

    def values(self, batch: pa.RecordBatch) -> pa.Array:
        return period_starts(super().values(batch), self.period)


def period_starts(values: pa.Array, period: str) -> pa.Array:
    """Round dates or timestamps down to their hour, day, month or year."""
    if pa.types.is_date(values.type):
        return pc.floor_temporal(values, unit=period)
    naive_times = values.cast(pa.timestamp("us"))  # needs no time zone database
    return pc.floor_temporal(naive_times, unit=period).cast(values.type)


def period_ranges(column: Column, period: str, starts: Iterable[date]) -> list[Predicate]:
    """Return a range condition for each run of consecutive periods. Statistics can prune by such ranges."""
    first_values: list[date] = []
    last_values: list[date] = []
    for start in sorted(starts):
        continues_last_range = last_values and start - last_values[-1] == start.resolution
        if continues_last_range:
            last_values.pop()
        else:
            first_values.append(start)
        last_values.append(last_value(start, period))
    return [
        Junction(True, (Compare(column, "greater_equal", first), Compare(column, "less_equal", last)))
        for first, last in zip(first_values, last_values, strict=True)
    ]


def last_value(start: date, period: str) -> date:
    """Return the last date or microsecond of the period that begins at `start`.

    Ranges end with this value, because the start of the next period would overflow in the year 9999.
    """
    last_day = start
    if period == "year":
        last_day = start.replace(month=12, day=31)
    elif period == "month":
        _, days = calendar.monthrange(start.year, start.month)
        last_day = start.replace(day=days)
    if not isinstance(start, datetime):
        return last_day
    last_time = time.max.replace(hour=start.hour) if period == "hour" else time.max
    return datetime.combine(last_day, last_time, start.tzinfo)
