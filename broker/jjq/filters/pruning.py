"""Skipping of the partitions, files and batches in which a predicate cannot be true."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from jjq.base.clock import to_us
from jjq.filters.predicates import Compare, IsNull, Junction, OneOf, Predicate, paths
from jjq.format import fields
from jjq.format.statistics import Bounds, Test
from jjq.model import Slice

_LOWEST = -(2**63)
_HIGHEST = 2**63
# The metadata columns. The first ones prune without opening a file.
_METADATA = ("_topic", "_partition", "_offset", "_timestamp", "_key", "_headers")


@dataclass(frozen=True)
class _Test:
    column: str
    predicate: Predicate

    def may_hold(self, bounds: Bounds) -> bool:
        return self.predicate.may_hold(bounds)


def decide(tests: Sequence[Test], known: Mapping[str, Bounds | None]) -> bool | None:
    """Return False if no row of a file can pass all tests, True if every row does, and None if its batches must tell."""
    pairs = [(test, known.get(test.column)) for test in tests]
    if any(bounds and not test.may_hold(bounds) for test, bounds in pairs):
        return False
    return (
        all(bounds and isinstance(test, _Test) and _must_hold(test.predicate, bounds) for test, bounds in pairs) or None
    )


def _must_hold(predicate: Predicate, bounds: Bounds) -> bool:
    if isinstance(predicate, Junction):
        return (all if predicate.every else any)(_must_hold(part, bounds) for part in predicate.parts)
    if isinstance(predicate, IsNull):
        return bounds.nulls == (0 if predicate.negated else bounds.rows)
    if bounds.nulls or not (isinstance(predicate, Compare) or bounds.low == bounds.high):
        return False
    return all(end is not None and predicate.may_hold(Bounds(end, end, 0, 1)) for end in (bounds.low, bounds.high))


class Statistics(Protocol):
    """The part of `TopicReader` that pruning uses."""

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]: ...
    def where(self, slices: Sequence[Slice], tests: Sequence[Test]) -> list[Slice]: ...


class Filter(NamedTuple):
    """A predicate on one topic. `stored` has the topic's name for each column whose statistics can rule out a match."""

    predicate: Predicate
    stored: Mapping[str, str]

    def prune(self, slices: Sequence[Slice], reader: Statistics) -> list[Slice]:
        """Return the parts of the slices that may have a match. Each partition's slices are together and in order."""
        return _prune(self.predicate, list(slices), reader, self.stored)

    def prune_all(self, partitions: Iterable[Sequence[Slice]], reader: Statistics) -> list[list[Slice]]:
        """`prune` for the slices of several partitions, in as many round trips as for one partition."""
        given = list(partitions)
        numbers = [own[0].partition for own in given if own]
        if len(set(numbers)) < len(numbers):
            return [self.prune(own, reader) for own in given]
        kept = _by_partition(self.prune([piece for own in given for piece in own], reader))
        return [kept.get(own[0].partition, []) if own else [] for own in given]


def conjuncts(predicate: Predicate) -> Iterator[Predicate]:
    """Yield the terms of an AND, or any other predicate itself."""
    if isinstance(predicate, Junction) and predicate.every:
        for part in predicate.parts:
            yield from conjuncts(part)
    else:
        yield predicate


def _prune(predicate: Predicate, slices: list[Slice], reader: Statistics, stored: Mapping[str, str]) -> list[Slice]:
    """Apply the terms that cost least first: metadata, then all terms on one column together, then the other ORs."""
    terms = [(_only_column(term, stored), term) for term in conjuncts(predicate)]
    for name, (column, term) in itertools.product(_METADATA, terms):
        if column == name:
            slices = _prune_term(term, column, slices, reader, stored)
    tests = [_Test(column, term) for column, term in terms if column is not None and column not in _METADATA]
    if tests and slices:
        slices = reader.where(slices, tests)
    for column, term in terms:
        if column is None:
            slices = _prune_term(term, column, slices, reader, stored)
    return slices


def _only_column(predicate: Predicate, stored: Mapping[str, str]) -> str | None:
    """The name of the statistics that a predicate needs, if it reads exactly one column or field."""
    used = list(paths(predicate))
    return fields.name_of((stored[used[0][0]], *used[0][1:])) if len(used) == 1 and used[0][0] in stored else None


def _prune_term(
    term: Predicate, column: str | None, slices: list[Slice], reader: Statistics, stored: Mapping[str, str]
) -> list[Slice]:
    if not slices:
        return slices
    if column in ("_topic", "_partition"):
        values = ((piece, piece.topic.encode() if column == "_topic" else piece.partition) for piece in slices)
        return [piece for piece, value in values if term.may_hold(Bounds(value, value, 0, 1))]
    partitions = _by_partition(slices)
    if isinstance(term, Junction):
        kept = _by_partition(piece for part in term.parts for piece in _prune(part, slices, reader, stored))
        return [piece for p, own in partitions.items() for piece in intersect(own, spans_of(kept.get(p, ())))]
    if isinstance(term, Compare | OneOf) and term.column.type != pa.float64():
        if column == "_offset":
            return [piece for own in partitions.values() for piece in intersect(own, _spans(term, int))]
        if column == "_timestamp":
            spans = _spans(term, to_us)
            return reader.within(slices, min(spans)[0], max(spans)[1]) if spans else []
    return slices


def _by_partition(slices: Iterable[Slice]) -> dict[int, list[Slice]]:
    found: dict[int, list[Slice]] = {}
    for piece in slices:
        found.setdefault(piece.partition, []).append(piece)
    return found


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
