"""Skipping of the partitions, files and batches in which a predicate cannot be true."""

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from jjq.base.clock import to_us
from jjq.filters.predicates import Compare, IsNull, Junction, OneOf, Predicate, column_paths
from jjq.format import fields
from jjq.format.statistics import Bounds, ColumnTest
from jjq.model import Slice

_LOWEST = -(2**63)
_HIGHEST = 2**63
_MAX_RANGES = 4096  # of one list; each range becomes a read, so the values of a longer list share ranges
# The metadata columns. The first ones prune without opening a file.
_METADATA = ("_topic", "_partition", "_offset", "_timestamp", "_key", "_headers")


@dataclass(frozen=True)
class _PredicateTest:
    column: str
    predicate: Predicate

    def may_match(self, bounds: Bounds) -> bool:
        return self.predicate.may_match(bounds)


def decide_from_statistics(tests: Sequence[ColumnTest], bounds_by_column: Mapping[str, Bounds | None]) -> bool | None:
    """Return False if a file's statistics prove that no row passes the tests, and True if every row passes.

    Return None if they prove neither, so that the statistics of each batch must be checked.
    """
    pairs = [(test, bounds_by_column.get(test.column)) for test in tests]
    if any(bounds and not test.may_match(bounds) for test, bounds in pairs):
        return False
    all_rows_pass = all(
        bounds and isinstance(test, _PredicateTest) and _must_match(test.predicate, bounds) for test, bounds in pairs
    )
    return all_rows_pass or None


def _must_match(predicate: Predicate, bounds: Bounds) -> bool:
    """Return whether the statistics prove that every row matches the predicate."""
    if isinstance(predicate, Junction):
        return (all if predicate.is_and else any)(_must_match(term, bounds) for term in predicate.terms)
    if isinstance(predicate, IsNull):
        return bounds.nulls == (0 if predicate.negated else bounds.rows)
    # Testing only the minimum and maximum is enough for an ordering such as `<`, or if all values are equal.
    if bounds.nulls or not (isinstance(predicate, Compare) or bounds.low == bounds.high):
        return False
    return all(
        bound is not None and predicate.may_match(Bounds(bound, bound, 0, 1)) for bound in (bounds.low, bounds.high)
    )


class StatisticsReader(Protocol):
    """The part of `TopicReader` that pruning uses."""

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]: ...
    def where(self, slices: Sequence[Slice], tests: Sequence[ColumnTest]) -> list[Slice]: ...


class Filter(NamedTuple):
    """A predicate on one topic.

    `stored_names` has the topic's name for each column whose statistics can rule out a match. With `record_keys`, a
    read of a keyed table needs only the rows of those keys.
    """

    predicate: Predicate
    stored_names: Mapping[str, str]
    record_keys: list[bytes] | None = None

    def prune(self, slices: Sequence[Slice], reader: StatisticsReader) -> list[Slice]:
        """Return the parts of the slices that may have a match. Each partition's slices are together and in order."""
        return _prune_slices(self.predicate, list(slices), reader, self.stored_names)

    def prune_all(self, partitions: Iterable[Sequence[Slice]], reader: StatisticsReader) -> list[list[Slice]]:
        """Prune each partition's slices, in a single pass where possible, to save round trips."""
        slice_lists = list(partitions)
        partition_numbers = [slices[0].partition for slices in slice_lists if slices]
        if len(set(partition_numbers)) < len(partition_numbers):
            return [self.prune(slices, reader) for slices in slice_lists]
        all_slices = [*slices for slices in slice_lists]
        pruned_slices = _group_by_partition(self.prune(all_slices, reader))
        return [pruned_slices.get(slices[0].partition, []) if slices else [] for slices in slice_lists]


def conjuncts(predicate: Predicate) -> Iterator[Predicate]:
    """Yield the terms of an AND, or any other predicate itself."""
    if isinstance(predicate, Junction) and predicate.is_and:
        for term in predicate.terms:
            yield from conjuncts(term)
    else:
        yield predicate


def _prune_slices(
    predicate: Predicate, slices: list[Slice], reader: StatisticsReader, stored_names: Mapping[str, str]
) -> list[Slice]:
    """Return the parts of the slices that may contain a row that matches the predicate.

    The terms of an AND are applied from the cheapest: terms on metadata, then terms on a single column (in one pass
    over the statistics), and then the rest. `stored_names` maps the predicate's column names to the topic's.
    """
    terms = [(_only_column(term, stored_names), term) for term in conjuncts(predicate)]
    for name, (column, term) in itertools.product(_METADATA, terms):
        if column == name:
            slices = _prune_term(term, column, slices, reader, stored_names)
    tests = [_PredicateTest(column, term) for column, term in terms if column is not None and column not in _METADATA]
    if tests and slices:
        slices = reader.where(slices, tests)
    for column, term in terms:
        if column is None:
            slices = _prune_term(term, column, slices, reader, stored_names)
    return slices


def _only_column(predicate: Predicate, stored_names: Mapping[str, str]) -> str | None:
    """The name of the statistics that a predicate needs, if it reads exactly one column or field."""
    used_paths = list(column_paths(predicate))
    if len(used_paths) != 1 or used_paths[0][0] not in stored_names:
        return None
    column, *nested_names = used_paths[0]
    return fields.statistics_name((stored_names[column], *nested_names))


def _prune_term(
    term: Predicate, column: str | None, slices: list[Slice], reader: StatisticsReader, stored_names: Mapping[str, str]
) -> list[Slice]:
    """Return the parts of the slices that may match one term. `column` is the term's only column, or None."""
    if not slices:
        return slices
    if column in ("_topic", "_partition"):
        values = (
            (log_slice, log_slice.topic.encode() if column == "_topic" else log_slice.partition) for log_slice in slices
        )
        return [log_slice for log_slice, value in values if term.may_match(Bounds(value, value, 0, 1))]
    partitions = _group_by_partition(slices)
    # The caller has split up each AND, so this is an OR. Keep the offsets that any branch may match.
    if isinstance(term, Junction):
        matching_slices = _group_by_partition(
            [*_prune_slices(branch, slices, reader, stored_names) for branch in term.terms]
        )
        return [
            *intersect(partition_slices, offset_ranges_of(matching_slices.get(partition, ())))
            for partition, partition_slices in partitions.items()
        ]
    if isinstance(term, Compare | OneOf) and term.column.type != pa.float64():
        if column == "_offset":
            return [
                *intersect(partition_slices, _matching_ranges(term, int)) for partition_slices in partitions.values()
            ]
        if column == "_timestamp":
            time_ranges = _matching_ranges(term, to_us)
            return reader.within(slices, min(time_ranges)[0], max(time_ranges)[1]) if time_ranges else []
    return slices


def _group_by_partition(slices: Iterable[Slice]) -> dict[int, list[Slice]]:
    slices_by_partition: dict[int, list[Slice]] = {}
    for log_slice in slices:
        slices_by_partition.setdefault(log_slice.partition, []).append(log_slice)
    return slices_by_partition


def _matching_ranges(predicate: Compare | OneOf, to_int: Callable[[Any], int]) -> list[tuple[int, int]]:
    """Return half-open ranges that contain all matching values."""
    if isinstance(predicate, OneOf):
        if predicate.negated:
            return [(_LOWEST, _HIGHEST)]
        constants = predicate.sorted_constants
        group_size = len(constants) // _MAX_RANGES + 1
        groups = itertools.batched(constants, group_size, strict=False)
        return [(to_int(group[0]), to_int(group[-1]) + 1) for group in groups]
    edge = to_int(predicate.constant) + (predicate.function in ("less_equal", "greater"))
    return [(_LOWEST, edge) if predicate.function.startswith("less") else (edge, _HIGHEST)]


def intersect(slices: Sequence[Slice], offset_ranges: Sequence[tuple[int, int]]) -> list[Slice]:
    """Return the parts of ordered slices that lie in any of the offset ranges, which may overlap."""
    overlaps: list[Slice] = []
    for start, end in sorted(offset_ranges):
        offset = max(start, overlaps[-1].end) if overlaps else start
        index = bisect.bisect_right(slices, offset, key=lambda log_slice: log_slice.end)
        while offset < end and index < len(slices) and (log_slice := slices[index]).start < end:
            overlaps.append(log_slice.part(max(offset, log_slice.start), min(end, log_slice.end)))
            index += 1
    return overlaps


def offset_ranges_of(slices: Iterable[Slice]) -> tuple[tuple[int, int], ...]:
    """Return the offset ranges of ordered slices, with adjacent ones joined."""
    ranges: list[tuple[int, int]] = []
    for log_slice in slices:
        start = log_slice.start
        if ranges and ranges[-1][1] == start:
            start, _ = ranges.pop()
        ranges.append((start, log_slice.end))
    return tuple(ranges)
