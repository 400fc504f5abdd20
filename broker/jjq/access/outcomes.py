"""Errors of writes that took effect in part, or may have taken effect."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

from jjq.base.checks import counted
from jjq.errors import JjqError
from jjq.model import PositionRange

# The details that HTTP and the command line show.
REPORTED = ("outcome", "written_count", "written", "unwritten")


def unknown(error: JjqError) -> JjqError:
    """A copy of the error for a request that may have been executed."""
    if error.outcome == "unknown":
        return error
    return _amended(error, "; the request may have been executed, so check before repeating it", outcome="unknown")


def partial(error: JjqError, ranges: Sequence[PositionRange]) -> JjqError:
    """A copy of the error that also reports `ranges` as written. Returns the error itself if they hold no records."""
    written: list[PositionRange] = []
    extend(written, ranges)
    if not written:
        return error
    extend(written, error.written)
    count = sum(span.end - span.start for span in written)
    amended = _amended(
        error,
        _summary(count),
        outcome=error.outcome or "partial",
        written_count=count,
        written=[
            {"partition": span.partition, "start": span.start, "end": span.end, "timestamp": span.timestamp}
            for span in written
        ],
    )
    for name in ("unwritten", "record_partitions"):  # these describe the last batch only
        amended.details.pop(name, None)
    return amended


def extend(written: list[PositionRange], ranges: Sequence[PositionRange]) -> None:
    """Adds ranges to `written`. Adjacent ranges are merged, and those of dropped records are left out."""
    for span in ranges:
        if span.start < 0:
            continue
        last = _last_index(written, span.partition)
        if last is not None and written[last].end == span.start:
            written[last] = PositionRange(span.partition, written[last].start, span.end, written[last].timestamp)
        else:
            written.append(span)


def _last_index(ranges: Sequence[PositionRange], partition: int) -> int | None:
    """Returns the index of a partition's last range, if it has any."""
    for index in reversed(range(len(ranges))):
        if ranges[index].partition == partition:
            return index
    return None


def list_unwritten(error: JjqError, partitions: Sequence[int]) -> None:
    """Adds `unwritten` to an error of `Topic.append_all`, given the partition of each record of the call."""
    touched = {span.partition for span in error.written} | set(error.details.get("unknown_partitions", ()))
    error.details["unwritten"] = [i for i, partition in enumerate(partitions) if partition not in touched]
    error.details["record_partitions"] = list(partitions)


def _summary(count: int) -> str:
    return f"; {counted(count, 'record')} had already been written"


def _amended(error: JjqError, suffix: str, **details: Any) -> JjqError:
    """Returns a copy of the error that is not retryable, with more details and `suffix` after its message."""
    amended = copy.copy(error)
    earlier_summary = _summary(error.details.get("written_count", 0))
    amended.message = error.message.removesuffix(earlier_summary) + suffix
    amended.args = (amended.message,)
    amended.details = error.details | details
    amended.retryable = False
    amended.__cause__ = error
    return amended
