"""Deferred records, which channels hold back until a given time. Other readers see them immediately.

The header `jjq-not-before` holds the time in epoch microseconds, as ASCII digits. Writers may also set it directly.
"""

import math
from collections.abc import Sequence
from datetime import datetime, timedelta

import pyarrow as pa

from jjq.base.checks import short_repr, to_seconds
from jjq.base.clock import from_us, to_us
from jjq.columns import compute as pc
from jjq.columns.buffers import binary_array
from jjq.errors import InvalidArgument

NOT_BEFORE = "jjq-not-before"
_MAX_DELAY_S = 100 * 365.25 * 86_400
_MAX_TIME_US = 1 << 61  # caps header values so that they fit the catalog's 64-bit integers

_NOT_BEFORE = binary_array([NOT_BEFORE.encode()], pa.string())

type HeaderPairs = list[tuple[str, bytes | None]]
type Delay = float | timedelta | datetime | None  # a number is seconds, and a datetime is when the delay ends


def check_delay_us(delay: object, name: str = "delay") -> int:
    """Validate a delay of up to a hundred years, in seconds or as a timedelta, and return microseconds."""
    seconds = to_seconds(delay)
    if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not 0 <= seconds <= _MAX_DELAY_S:
        raise InvalidArgument(
            f"{name} must be seconds from 0 to a hundred years, or a timedelta, not {short_repr(delay)}"
        )
    return math.ceil(seconds * 1_000_000)


def due_time_us(delay: object, now_us: int) -> int:
    """Validate a `Delay` that starts at `now_us`, and return when it ends. A time in the past means no delay."""
    if not isinstance(delay, datetime):
        return now_us + check_delay_us(delay)
    due_us = max(to_us(delay), now_us)
    if due_us - now_us > _MAX_DELAY_S * 1_000_000:
        raise InvalidArgument(f"delay must end within a hundred years, not at {delay.isoformat()}")
    return due_us


def pin_delay(delay: object, now_us: int) -> datetime:
    """Return when a `Delay` that starts at `now_us` ends, for a call that may wait before it is sent."""
    return from_us(due_time_us(delay, now_us))


def defer(headers: HeaderPairs | None, not_before: int) -> HeaderPairs:
    """Return the headers with `jjq-not-before` added or replaced."""
    return [*(pair for pair in headers or () if pair[0] != NOT_BEFORE), (NOT_BEFORE, b"%d" % not_before)]


def defer_all(headers: Sequence[HeaderPairs | None] | None, rows: int, not_before: int) -> list[HeaderPairs | None]:
    return [defer(None if headers is None else headers[row], not_before) for row in range(rows)]


def deferred_rows(headers: pa.Array) -> dict[int, int]:
    """Map each deferred row of a headers column to its delivery time. Non-numeric values are ignored."""
    if headers.null_count == len(headers):
        return {}
    entries = headers.flatten()
    is_deferral = pc.is_in(entries.field("key"), value_set=_NOT_BEFORE)
    if not pc.any(is_deferral).as_py():
        return {}
    rows = pc.list_parent_indices(headers).filter(is_deferral).to_pylist()
    values = entries.field("value").filter(is_deferral).to_pylist()
    return {row: due_at for row, due_at in zip(rows, map(_parse_time, values), strict=True) if due_at is not None}


def deferred_until(headers: Sequence[tuple[str, bytes | None]]) -> int | None:
    """Return the delivery time in one record's headers, or None if the record is not deferred."""
    times = (_parse_time(value) for name, value in reversed(headers) if name == NOT_BEFORE)
    return next((due_at for due_at in times if due_at is not None), None)


def _parse_time(value: bytes | None) -> int | None:
    return min(int(value), _MAX_TIME_US) if value is not None and value.isdigit() and len(value) < 20 else None
