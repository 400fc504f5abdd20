"""Turns min, max and ORDER BY with LIMIT into a filter.

Statistics choose the batches that are most likely to have the first n rows, and the driver reads their sort column. The
nth of those values is the cutoff: no row after it can be among the first n. That is true of any n rows of the scan, so
wide or missing statistics affect only the cost. Spark still sorts or aggregates the rows that pass.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa
from pyspark.sql.types import StructType

from jjq import JjqError, Slice, Topic
from jjq.integration import (
    SEALED_BATCH_BYTES,
    Bounds,
    Column,
    Compare,
    Divided,
    IsNull,
    Junction,
    LogAccess,
    Part,
    Predicate,
    intersect,
    name_of,
    overlapped,
    paths,
    read_parts,
)
from jjq.integration import compute as pc
from pyspark_jjq.predicate_columns import comparable
from pyspark_jjq.read.conversion import Converter
from pyspark_jjq.read.rows import METADATA_TYPES, Rows

# These bound the driver's work: the orders of one scan, the rows of a limit, and the batches to read for each.
_MAX_ORDERS = 8
_MAX_ROWS = 100_000
_MAX_BATCHES = 32
_OVERLAPPING_BATCHES = 8  # reading more batches with overlapping values would hardly improve the cutoff


class FirstRows(NamedTuple):
    """The first `limit` rows in the order of a column, and those that tie with them."""

    column: Sequence[str]
    descending: bool
    nulls_first: bool
    limit: int


class _Candidate(NamedTuple):
    """A file or batch."""

    partition: int
    start: int
    end: int
    bounds: Bounds


def cutoff(
    topic: Topic,
    rows: Rows,
    wanted: Sequence[FirstRows],
    planned: Sequence[Sequence[Slice]],
    divided: Sequence[Divided],
) -> Predicate | None:
    """Return a filter that keeps all the wanted rows of a plan, or None if none is cheap to find."""
    # Without a snapshot, finding any current row means reading all later keys.
    if any(own.part.log is not None or own.part.rows.keys is not None for own in divided):
        return None
    if len(wanted) > _MAX_ORDERS or not all(0 < first.limit <= _MAX_ROWS for first in wanted):
        return None
    parts = [*divided, *(Divided(Part.of_records(own), own) for own in planned if own)]
    try:
        found = list(overlapped(lambda first: _Search(topic, rows, first, parts).cutoff(), wanted))
    except (JjqError, ValueError, OverflowError):  # the scan reports a loss; Python cannot compare every value
        return None
    return None if None in found else Junction(False, tuple(filter(None, found)))


class _Search:
    """Finds the cutoff of one order."""

    def __init__(self, topic: Topic, rows: Rows, first: FirstRows, parts: Sequence[Divided]) -> None:
        self._topic = topic
        self._first = first
        self._parts = {own.part.rows.partition: own for own in parts if own.pieces}
        self._column = comparable(first.column, {field.name: field for field in rows.schema})
        top, *nested = self._column.path
        self._name = name_of((rows.stored_names(topic).get(top, top), *nested))
        self._rows = _only(rows, self._column)

    def cutoff(self) -> Predicate | None:
        first = self._first
        by_partition = dict[int, list[tuple[int, int]]]()
        for batch in self._best(self._batches()):
            by_partition.setdefault(batch.partition, []).append((batch.start, batch.end))
        found = itertools.chain(*overlapped(lambda item: self._read(*item), by_partition.items()))
        values = self._leading(pa.chunked_array(found, self._column.type).combine_chunks())
        if len(values) < first.limit:
            return None
        last = pc.min_max(values)["min" if first.descending else "max"].as_py()
        function = "greater_equal" if first.descending else "less_equal"
        reached = Compare(self._column, function, last.encode() if isinstance(last, str) else last)
        has_nulls = first.nulls_first and self._name not in ("_offset", "_timestamp")
        return Junction(False, (reached, IsNull(self._column))) if has_nulls else reached

    def _batches(self) -> Iterator[_Candidate]:
        """Yield the batches of the snapshots, and those of the most promising files of the log."""
        if self._name == "_offset":
            for partition, own in self._parts.items():
                start = own.pieces[0].start
                end = own.pieces[-1].end
                limit = self._first.limit
                start, end = (
                    (max(start, end - limit), end) if self._first.descending else (start, min(end, start + limit))
                )
                yield _Candidate(partition, start, end, Bounds(start, end - 1, 0, end - start))
        elif self._name == "_timestamp" or self._name not in METADATA_TYPES:
            log = [piece for own in self._parts.values() for piece in own.pieces if piece.start >= own.log_start]
            files = sorted(file[:3] for file in self._best(self._of_log(log, batches=False)))
            chosen = [piece for p, start, end in files for piece in intersect(self._parts[p].pieces, [(start, end)])]
            yield from self._of_log(chosen, batches=True)
            yield from self._of_snapshots()

    def _of_log(self, slices: Sequence[Slice], *, batches: bool) -> Iterator[_Candidate]:
        found = self._topic.reader.bounds(slices, [self._name], batches=batches) if slices else ()
        return (_Candidate(partition, start, end, bounds) for partition, start, end, (bounds,) in found if bounds)

    def _of_snapshots(self) -> Iterator[_Candidate]:
        ends = {(partition, own.log_start) for partition, own in self._parts.items() if own.log_start}
        used = [file for file in (self._topic.table_snapshots() if ends else ()) if (file.partition, file.end) in ends]
        outlines = self._topic.snapshot_outlines([file.uuid for file in used], [self._name]) if used else {}
        for file in used:
            outline = outlines.get(file.uuid) or []
            edges = itertools.pairwise([*(start for start, _, _ in outline), file.end])
            for (start, end), (_, _, (bounds,)) in zip(edges, outline, strict=True):
                if bounds is not None:
                    yield _Candidate(file.partition, start, end, bounds)

    def _best(self, candidates: Iterable[_Candidate]) -> list[_Candidate]:
        """Take the first candidates until they have enough rows, and then a few whose values overlap theirs."""
        descending = self._first.descending
        limit = self._first.limit
        known = [one for one in candidates if one.bounds.low is not None and one.bounds.high is not None]
        known.sort(key=lambda one: one.bounds.high if descending else one.bounds.low, reverse=descending)
        chosen = list[_Candidate]()
        rows = 0
        for candidate in known[:_MAX_BATCHES]:
            low, high, nulls, count = candidate.bounds
            overlaps = any(other.bounds.low < high and low < other.bounds.high for other in chosen)
            if rows >= limit and not (overlaps and len(chosen) < min(limit, _OVERLAPPING_BATCHES)):
                break
            chosen.append(candidate)
            rows += min(count - nulls, candidate.end - candidate.start)
        return chosen

    def _read(self, partition: int, spans: Sequence[tuple[int, int]]) -> list[pa.Array]:
        own = self._parts[partition]
        converter = Converter(self._rows, self._topic)
        parts = [own.only(pieces)] if (pieces := intersect(own.pieces, spans)) else []
        stored = read_parts(
            LogAccess(self._topic, False), parts, converter.user, converter.metadata, SEALED_BATCH_BYTES
        )
        return [self._leading(self._column.values(converter.convert(batch))) for batch in stored]

    def _leading(self, values: pa.Array) -> pa.Array:
        """The first `limit` values, without nulls and NaN."""
        values = values.filter(pc.equal(values, values))
        order = pc.array_sort_indices(values, order="descending" if self._first.descending else "ascending")
        return values.take(order[: self._first.limit])


def _only(rows: Rows, column: Column) -> Rows:
    """The same rows with one column."""
    needed = {column.path[0], *(path[0] for path in paths(rows.where or Junction(True)))}
    arrow_schema = pa.schema([field for field in rows.arrow_schema if field.name in needed])
    return replace(rows, schema=StructType([rows.schema[column.path[0]]]), arrow_schema=arrow_schema)
