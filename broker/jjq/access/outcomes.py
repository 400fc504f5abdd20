"""Errors of writes that took effect in part, or may have taken effect."""

import copy
from collections.abc import Sequence
from typing import Any

from jjq.base.checks import counted
from jjq.errors import JjqError
from jjq.model import PositionRange

# The details that HTTP and the command line show.
REPORTED_DETAILS = ("outcome", "written_count", "written", "unwritten")


def as_unknown_error(error: JjqError) -> JjqError:
    """A copy of the error for a request that may have been executed."""
    if error.outcome == "unknown":
        return error
    return _amend_error(error, "; the request may have been executed, so check before repeating it", outcome="unknown")


def as_partial_error(error: JjqError, ranges: Sequence[PositionRange]) -> JjqError:
    """A copy of the error that also reports `ranges` as written. Returns the error itself if they hold no records."""
    written_ranges: list[PositionRange] = []
    extend_ranges(written_ranges, ranges)
    if not written_ranges:
        return error
    extend_ranges(written_ranges, error.written)
    count = sum(offset_range.end - offset_range.start for offset_range in written_ranges)
    amended_error = _amend_error(
        error,
        _written_summary(count),
        outcome=error.outcome or "partial",
        written_count=count,
        written=[
            {"partition": offsets.partition, "start": offsets.start, "end": offsets.end, "timestamp": offsets.timestamp}
            for offsets in written_ranges
        ],
    )
    for name in ("unwritten", "record_partitions"):  # these describe the last batch only
        amended_error.details.pop(name, None)
    return amended_error


def extend_ranges(written_ranges: list[PositionRange], ranges: Sequence[PositionRange]) -> None:
    """Adds ranges to `written_ranges`. Adjacent ranges are merged, and those of dropped records are left out."""
    for offsets in ranges:
        if offsets.start < 0:
            continue
        index = _last_index(written_ranges, offsets.partition)
        if index is not None and written_ranges[index].end == offsets.start:
            written_ranges[index] = PositionRange(
                offsets.partition, written_ranges[index].start, offsets.end, written_ranges[index].timestamp
            )
        else:
            written_ranges.append(offsets)


def _last_index(ranges: Sequence[PositionRange], partition: int) -> int | None:
    """Returns the index of a partition's last range, if it has any."""
    for index in reversed(range(len(ranges))):
        if ranges[index].partition == partition:
            return index
    return None


def list_unwritten(error: JjqError, partitions: Sequence[int]) -> None:
    """Adds `unwritten` to an error of `append.append_all`, given the partition of each record of the call."""
    used_partitions = {offsets.partition for offsets in error.written} | set(
        error.details.get("unknown_partitions", ())
    )
    error.details["unwritten"] = [i for i, partition in enumerate(partitions) if partition not in used_partitions]
    error.details["record_partitions"] = list(partitions)


def _written_summary(count: int) -> str:
    return f"; {counted(count, 'record')} had already been written"


def _amend_error(error: JjqError, suffix: str, **details: Any) -> JjqError:
    """Returns a copy of the error that is not retryable, with more details and `suffix` after its message."""
    amended_error = copy.copy(error)
    earlier_summary = _written_summary(error.details.get("written_count", 0))
    amended_error.message = error.message.removesuffix(earlier_summary) + suffix
    amended_error.args = (amended_error.message,)
    amended_error.details = error.details | details
    amended_error.retryable = False
    amended_error.__cause__ = error
    return amended_error
