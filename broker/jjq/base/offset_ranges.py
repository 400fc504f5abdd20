"""Resuming a read of several offset ranges."""

from collections.abc import Iterable
from typing import Protocol, Self, TypeVar


class Ranged(Protocol):
    """An offset range `[start, end)` that can be narrowed."""

    @property
    def start(self) -> int: ...
    @property
    def end(self) -> int: ...
    def part(self, start: int, end: int) -> Self: ...


AnyRanged = TypeVar("AnyRanged", bound=Ranged)


def behind(ranges: Iterable[AnyRanged], rows: int) -> list[AnyRanged]:
    """The ranges that remain after reading the first `rows` records."""
    remaining_ranges: list[AnyRanged] = []
    for offsets in ranges:
        rows_read = min(rows, offsets.end - offsets.start)
        rows -= rows_read
        if offsets.start + rows_read < offsets.end:
            remaining_ranges.append(offsets.part(offsets.start + rows_read, offsets.end) if rows_read else offsets)
    return remaining_ranges
