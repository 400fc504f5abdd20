"""Turns min, max and ORDER BY with LIMIT into a filter.

Statistics choose the batches that are most likely to have the first n rows, and the driver reads their sort column. The
nth of those values is the cutoff: no row after it can be among the first n. That is true of any n rows of the scan, so
wide or missing statistics affect only the cost. Spark still sorts or aggregates the rows that pass.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa
from pyspark.sql.types import StructType

from jjq import JjqError, Slice, Topic
from jjq.base.background import map_concurrently
from jjq.columns import compute as pc
from jjq.filters.predicates import Column, Compare, IsNull, Junction, Predicate, column_paths
from jjq.filters.pruning import intersect
from jjq.format.fields import statistics_name
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.format.statistics import Bounds
from jjq.scans.dividing import Divided
from jjq.scans.reading import read_parts
from jjq.scans.scan import Part
from jjq.scans.source import LogAccess
from pyspark_jjq.predicate_columns import comparable_column
from pyspark_jjq.read.conversion import Converter
from pyspark_jjq.read.rows import METADATA_TYPES, RowFormat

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


def find_cutoff(
    topic: Topic,
    rows: RowFormat,
    orders: Sequence[FirstRows],
    slice_groups: Sequence[Sequence[Slice]],
    table_scans: Sequence[Divided],
) -> Predicate | None:
    """Return a filter that keeps at least the first rows in each of `orders`, or None if none is cheap to find."""
    # Without a snapshot, finding any current row means reading all later keys.
    if any(scan.part.log is not None or scan.part.rows.keys is not None for scan in table_scans):
        return None
    if len(orders) > _MAX_ORDERS or not all(0 < order.limit <= _MAX_ROWS for order in orders):
        return None
    scans = [*table_scans, *(Divided(Part.of_records(slices), slices) for slices in slice_groups if slices)]
    try:
        cutoffs = list(map_concurrently(lambda order: _CutoffSearch(topic, rows, order, scans).find_cutoff(), orders))
    except JjqError, ValueError, OverflowError:  # lost data, which the scan reports, or incomparable values
        return None
    return None if None in cutoffs else Junction(False, tuple(filter(None, cutoffs)))


class _CutoffSearch:
    """Finds the cutoff of one order."""

    def __init__(self, topic: Topic, rows: RowFormat, order: FirstRows, scans: Sequence[Divided]) -> None:
        self._topic = topic
        self._order = order
        self._scans = {scan.part.rows.partition: scan for scan in scans if scan.pieces}
        self._column = comparable_column(order.column, {field.name: field for field in rows.schema})
        top_name, *nested_names = self._column.path
        self._name = statistics_name((rows.stored_names(topic).get(top_name, top_name), *nested_names))
        self._rows = _select_column(rows, self._column)

    def find_cutoff(self) -> Predicate | None:
        """Read the most promising batches, and return a filter that ends at the last of their first `limit` values.

        Return None if those batches have fewer than `limit` values.
        """
        order = self._order
        by_partition = dict[int, list[tuple[int, int]]]()
        for batch in self._choose_best(self._candidate_batches()):
            by_partition.setdefault(batch.partition, []).append((batch.start, batch.end))
        arrays = itertools.chain(
            *map_concurrently(lambda partition_ranges: self._read_first_values(*partition_ranges), by_partition.items())
        )
        values = self._first_values(pa.chunked_array(arrays, self._column.type).combine_chunks())
        if len(values) < order.limit:
            return None
        cutoff_value = pc.min_max(values)["min" if order.descending else "max"].as_py()
        function = "greater_equal" if order.descending else "less_equal"
        within_cutoff = Compare(
            self._column, function, cutoff_value.encode() if isinstance(cutoff_value, str) else cutoff_value
        )
        has_nulls = order.nulls_first and self._name not in ("_offset", "_timestamp")
        return Junction(False, (within_cutoff, IsNull(self._column))) if has_nulls else within_cutoff

    def _candidate_batches(self) -> Iterator[_Candidate]:
        """Yield the batches that may have the first rows, with the sort column's statistics.

        These are the batches of the snapshots and of the log's most promising files. An order by `_offset` needs only
        the first or last offsets of each partition.
        """
        if self._name == "_offset":
            for partition, scan in self._scans.items():
                start = scan.pieces[0].start
                end = scan.pieces[-1].end
                limit = self._order.limit
                start, end = (
                    (max(start, end - limit), end) if self._order.descending else (start, min(end, start + limit))
                )
                yield _Candidate(partition, start, end, Bounds(start, end - 1, 0, end - start))
        elif self._name == "_timestamp" or self._name not in METADATA_TYPES:
            log_slices = [
                block for scan in self._scans.values() for block in scan.pieces if block.start >= scan.log_start
            ]
            files = sorted(file[:3] for file in self._choose_best(self._log_candidates(log_slices, batches=False)))
            best_slices = [*intersect(self._scans[p].pieces, [(start, end)]) for p, start, end in files]
            yield from self._log_candidates(best_slices, batches=True)
            yield from self._snapshot_candidates()

    def _log_candidates(self, slices: Sequence[Slice], *, batches: bool) -> Iterator[_Candidate]:
        statistics = self._topic.reader.bounds(slices, [self._name], batches=batches) if slices else ()
        return (_Candidate(partition, start, end, bounds) for partition, start, end, (bounds,) in statistics if bounds)

    def _snapshot_candidates(self) -> Iterator[_Candidate]:
        """Yield each batch of the scanned snapshots that has statistics for the sort column."""
        snapshot_end_offsets = {
            (partition, scan.log_start) for partition, scan in self._scans.items() if scan.log_start
        }
        snapshots = [
            file
            for file in (self._topic.table_snapshots() if snapshot_end_offsets else ())
            if (file.partition, file.end) in snapshot_end_offsets
        ]
        outlines = self._topic.snapshot_outlines([file.uuid for file in snapshots], [self._name]) if snapshots else {}
        for file in snapshots:
            outline = outlines.get(file.uuid) or []
            edges = itertools.pairwise([*(start for start, _, _ in outline), file.end])
            for (start, end), (_, _, (bounds,)) in zip(edges, outline, strict=True):
                if bounds is not None:
                    yield _Candidate(file.partition, start, end, bounds)

    def _choose_best(self, candidates: Iterable[_Candidate]) -> list[_Candidate]:
        """Choose the candidates that are most likely to have the first rows, judging by their statistics.

        Take candidates in sort order until they have `limit` rows, and then a few more with overlapping values.
        """
        descending = self._order.descending
        limit = self._order.limit
        ranked_candidates = [
            candidate
            for candidate in candidates
            if candidate.bounds.low is not None and candidate.bounds.high is not None
        ]
        ranked_candidates.sort(
            key=lambda candidate: candidate.bounds.high if descending else candidate.bounds.low, reverse=descending
        )
        best_candidates = list[_Candidate]()
        rows = 0
        for candidate in ranked_candidates[:_MAX_BATCHES]:
            low, high, nulls, count = candidate.bounds
            overlaps = any(other.bounds.low < high and low < other.bounds.high for other in best_candidates)
            if rows >= limit and not (overlaps and len(best_candidates) < min(limit, _OVERLAPPING_BATCHES)):
                break
            best_candidates.append(candidate)
            rows += min(count - nulls, candidate.end - candidate.start)
        return best_candidates

    def _read_first_values(self, partition: int, offset_ranges: Sequence[tuple[int, int]]) -> list[pa.Array]:
        scan = self._scans[partition]
        converter = Converter(self._rows, self._topic)
        scans = [scan.only(slices)] if (slices := intersect(scan.pieces, offset_ranges)) else []
        stored_batches = read_parts(
            LogAccess(self._topic, False), scans, converter.user_schema, converter.metadata, SEALED_BATCH_BYTES
        )
        return [self._first_values(self._column.values(converter.convert(batch))) for batch in stored_batches]

    def _first_values(self, values: pa.Array) -> pa.Array:
        """The first `limit` values, without nulls and NaN."""
        values = values.filter(pc.equal(values, values))
        order = pc.array_sort_indices(values, order="descending" if self._order.descending else "ascending")
        return values.take(order[: self._order.limit])


def _select_column(rows: RowFormat, column: Column) -> RowFormat:
    """Return the row format with only this column, and those that its filter reads."""
    needed_names = {column.path[0], *(path[0] for path in column_paths(rows.where or Junction(True)))}
    arrow_schema = pa.schema([field for field in rows.arrow_schema if field.name in needed_names])
    return replace(rows, schema=StructType([rows.schema[column.path[0]]]), arrow_schema=arrow_schema)
