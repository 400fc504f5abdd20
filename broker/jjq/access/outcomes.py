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
    count = sum(each.end - each.start for each in written)
    found = _amended(
        error,
        _summary(count),
        outcome=error.outcome or "partial",
        written_count=count,
        written=[{"partition": r.partition, "start": r.start, "end": r.end, "timestamp": r.timestamp} for r in written],
    )
    for name in ("unwritten", "record_partitions"):  # these describe the last batch only
        found.details.pop(name, None)
    return found


def extend(written: list[PositionRange], ranges: Sequence[PositionRange]) -> None:
    """Adds ranges to `written`. Adjacent ranges are merged, and those of dropped records are left out."""
    for each in ranges:
        if each.start < 0:
            continue
        last = next((i for i in reversed(range(len(written))) if written[i].partition == each.partition), None)
        if last is not None and written[last].end == each.start:
            written[last] = PositionRange(each.partition, written[last].start, each.end, written[last].timestamp)
        else:
            written.append(each)


def list_unwritten(error: JjqError, partitions: Sequence[int]) -> None:
    """Adds `unwritten` to an error of `Topic.append_all`, given the partition of each record of the call."""
    touched = {each.partition for each in error.written} | set(error.details.get("unknown_partitions", ()))
    error.details["unwritten"] = [i for i, partition in enumerate(partitions) if partition not in touched]
    error.details["record_partitions"] = list(partitions)


def _summary(count: int) -> str:
    return f"; {counted(count, 'record')} had already been written"


def _amended(error: JjqError, suffix: str, **details: Any) -> JjqError:
    found = copy.copy(error)
    found.message = error.message.removesuffix(_summary(error.details.get("written_count", 0))) + suffix
    found.args = (found.message,)
    found.details = error.details | details
    found.retryable = False
    found.__cause__ = error
    return found
