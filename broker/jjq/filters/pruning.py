"""Skipping of the partitions, files and batches in which a predicate cannot be true."""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from jjq.base.clock import to_us
from jjq.filters.predicates import Compare, Junction, OneOf, Predicate, paths
from jjq.format.statistics import Bounds, Test
from jjq.model import Slice

_LOWEST, _HIGHEST = -(2**63), 2**63


@dataclass(frozen=True)
class _Test:
    column: str
    may_hold: Callable[[Bounds], bool]


class Statistics(Protocol):
    """The part of `TopicReader` that pruning uses."""

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]: ...
    def where(self, slices: Sequence[Slice], tests: Sequence[Test]) -> list[Slice]: ...


class Filter(NamedTuple):
    """A predicate on one topic. `stored` has the topic's name for each column whose statistics can rule out a match."""

    predicate: Predicate
    stored: Mapping[str, str]

    def prune(self, slices: Sequence[Slice], reader: Statistics) -> list[Slice]:
        """Return the parts of one partition's slices that may have a match."""
        return _prune(self.predicate, list(slices), reader, self.stored)


def _prune(predicate: Predicate, slices: list[Slice], reader: Statistics, stored: Mapping[str, str]) -> list[Slice]:
    if not slices:
        return slices
    used = list(paths(predicate))
    column = stored.get(used[0][0]) if len(used) == 1 and len(used[0]) == 1 else None
    if column in ("_topic", "_partition"):
        value = slices[0].topic.encode() if column == "_topic" else slices[0].partition
        return slices if predicate.may_hold(Bounds(value, value, 0, 1)) else []
    if column is not None and column not in ("_offset", "_timestamp", "_key", "_headers"):
        return reader.where(slices, [_Test(column, predicate.may_hold)])
    if isinstance(predicate, Junction):
        if not predicate.every:
            kept = [each for part in predicate.parts for each in _prune(part, slices, reader, stored)]
            return intersect(slices, [(each.start, each.end) for each in kept])
        for part in predicate.parts:
            slices = _prune(part, slices, reader, stored)
    elif isinstance(predicate, Compare | OneOf) and predicate.column.type != pa.float64():
        if column == "_offset":
            return intersect(slices, _spans(predicate, int))
        if column == "_timestamp":
            spans = _spans(predicate, to_us)
            return reader.within(slices, min(spans)[0], max(spans)[1]) if spans else []
    return slices


def _spans(predicate: Compare | OneOf, number: Callable[[Any], int]) -> list[tuple[int, int]]:
    """Return half-open ranges that contain all matching values."""
    if isinstance(predicate, OneOf):
        return [(_LOWEST, _HIGHEST)] if predicate.negated else [(n, n + 1) for n in map(number, predicate.constants)]
    edge = number(predicate.constant) + (predicate.function in ("less_equal", "greater"))
    return [(_LOWEST, edge) if predicate.function.startswith("less") else (edge, _HIGHEST)]


def intersect(slices: Sequence[Slice], spans: Sequence[tuple[int, int]]) -> list[Slice]:
    """Return the parts of ordered slices that lie in any of the offset ranges, which may overlap."""
    kept: list[Slice] = []
    for start, end in sorted(spans):
        at = max(start, kept[-1].end) if kept else start
        index = bisect.bisect_right(slices, at, key=lambda each: each.end)
        while at < end and index < len(slices) and (each := slices[index]).start < end:
            kept.append(each.part(max(at, each.start), min(end, each.end)))
            index += 1
    return kept


def spans_of(slices: Iterable[Slice]) -> tuple[tuple[int, int], ...]:
    """Return the offset ranges of ordered slices, with adjacent ones joined."""
    spans: list[tuple[int, int]] = []
    for each in slices:
        spans.append((spans.pop()[0] if spans and spans[-1][1] == each.start else each.start, each.end))
    return tuple(spans)
