"""Converts the old dates in Parquet files that Spark wrote in its legacy calendar.

Spark 2, and later versions in the rebase mode LEGACY, count the days before 15 October 1582 by the Julian calendar. They
also give times before 1900 other zone offsets. The file's metadata says so, and Spark converts such values as it reads them.
"""

from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.loading.nested_arrays import child_arrays, child_fields, with_children
from jjq.loading.options import InputError

_FIRST_GREGORIAN_DAY = -141_427  # 1582-10-15
_FIRST_DAY_OF_1900 = -25_567
_JULIAN_MARCH_OF_YEAR_0 = -719_470
_DAYS_IN_JULIAN_CENTURY = 36_525
_UNITS_IN_A_DAY = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6, "ns": 86_400 * 10**9}
_UTC_NAMES = ("UTC", "Etc/UTC", "GMT", "Etc/GMT", "Z", "+00:00")


class LegacyCalendar:
    """The conversion for one open `ParquetFile`. `columns` names the columns that may need it."""

    def __init__(self, file: Any, name: str) -> None:
        self._name = name
        self.assumption: str | None = None  # set once a conversion has depended on an unknown time zone
        metadata = file.metadata.metadata or {}
        self._zone = metadata.get(b"org.apache.spark.timeZone", b"").decode(errors="replace")
        self._legacy_leaves = _legacy_leaves(file, metadata)
        self.columns = list(self._legacy_leaves)

    def convert(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Return the rows as Spark reads them. Raises InputError if that depends on Java's history of a time zone."""
        for index, name in enumerate(batch.schema.names):
            if name in self._legacy_leaves:
                column = self._convert_array(batch.column(index), name, iter(self._legacy_leaves[name]))
                batch = batch.set_column(index, name, column)
        return batch

    def skip_column(self, column: str) -> None:
        """Leave a column unconverted, because it is not loaded."""
        self._legacy_leaves.pop(column)
        self.columns.remove(column)

    def _convert_array(self, values: pa.Array, column: str, is_legacy: Iterator[bool]) -> pa.Array:
        """Convert an array's legacy dates and times to the Gregorian calendar.

        `is_legacy` yields one flag for each leaf field of the array, in order. `column` is the name for messages.
        """
        if fields := child_fields(values.type):
            children = [self._convert_array(child, column, is_legacy) for child in child_arrays(values)]
            return with_children(values, fields, children)
        if not next(is_legacy):
            return values
        if pa.types.is_date32(values.type):
            return _to_gregorian(values.view(pa.int32()), 1).view(values.type)
        numbers = values.view(pa.int64())
        units_in_a_day = _UNITS_IN_A_DAY[values.type.unit]
        if not pc.less(numbers, _FIRST_DAY_OF_1900 * units_in_a_day).true_count:
            return values
        self._check_zone(column)
        return _to_gregorian(numbers, units_in_a_day).view(values.type)

    def _check_zone(self, column: str) -> None:
        problem = f"column {column!r} has times before 1900 in Spark's legacy calendar"
        if not self._zone:
            self.assumption = f"{problem}, which are loaded as Spark reads them in the time zone UTC"
        elif self._zone not in _UTC_NAMES:
            raise InputError(
                f"{self._name}: {problem} for the time zone {self._zone!r}; use --drop, or write the rows again with "
                "spark.sql.parquet.datetimeRebaseModeInWrite and int96RebaseModeInWrite set to CORRECTED"
            )


def _legacy_leaves(file: Any, metadata: dict[bytes, bytes]) -> dict[str, list[bool]]:
    """Find the columns of a Parquet file that have dates or times in Spark's legacy calendar.

    Each such column maps to one flag per leaf field, which is true if that field needs conversion.
    """
    version = metadata.get(b"org.apache.spark.version")
    if version is None:
        return {}
    has_legacy_dates = version < b"3.0.0" or b"org.apache.spark.legacyDateTime" in metadata
    has_legacy_int96 = version < b"3.1.0" or b"org.apache.spark.legacyINT96" in metadata
    if not (has_legacy_dates or has_legacy_int96):
        return {}
    stored_leaves = iter(file.schema)
    flags_by_column = {}
    for field in file.schema_arrow:
        legacy_flags = []
        for kind in _leaf_types(field.type):
            if next(stored_leaves).physical_type == "INT96":
                legacy_flags.append(has_legacy_int96)
            else:
                is_instant = pa.types.is_timestamp(kind) and kind.tz is not None and kind.unit != "ns"
                legacy_flags.append(has_legacy_dates and (is_instant or pa.types.is_date32(kind)))
        if any(legacy_flags):
            flags_by_column[field.name] = legacy_flags
    return flags_by_column


def _leaf_types(kind: pa.DataType) -> list[pa.DataType]:
    return [*_leaf_types(field.type) for field in child_fields(kind)] or [kind]


def _to_gregorian(numbers: pa.Array, units_in_a_day: int) -> pa.Array:
    """Move days or times since 1970, so that their Gregorian date is what their Julian date was."""
    julian_values = numbers.filter(pc.less(numbers, _FIRST_GREGORIAN_DAY * units_in_a_day)).unique()
    if not len(julian_values):
        return numbers
    shifted_values = [
        number + _shift_in_days(number // units_in_a_day) * units_in_a_day for number in julian_values.to_pylist()
    ]
    return pc.coalesce(pa.array(shifted_values, numbers.type).take(pc.index_in(numbers, julian_values)), numbers)


def _shift_in_days(day: int) -> int:
    """Return the days to add. The calendars drift apart by a leap day in three of every four centuries."""
    century = (day - _JULIAN_MARCH_OF_YEAR_0) // _DAYS_IN_JULIAN_CENTURY
    return 2 - century + century // 4
