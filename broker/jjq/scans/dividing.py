"""Divides parts into slices, so that a filter can skip some and tasks can share the others.

A part gives the same rows whichever snapshot exists when it is read, so snapshots only guide the division.
"""

import contextlib
import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import pyarrow as pa

from jjq.access import row_keys
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import DamagedSegment, DataLoss, InvalidArgument
from jjq.filters.predicates import OneOf, column_paths
from jjq.filters.pruning import Filter, conjuncts, intersect, offset_ranges_of
from jjq.format.fields import leaf_paths, statistics_name
from jjq.format.statistics import Bounds, ColumnTest, Outline
from jjq.model import Slice, TablePart, TableSnapshot
from jjq.scans import planning
from jjq.scans.scan import Part, Scan
from jjq.scans.source import LogAccess, TableSource

_MAX_KEYS = 10_000  # a filter with more is applied to a scan


@dataclass(frozen=True)
class Divided:
    """A part and its slices: the offset ranges in which a row may pass the filter."""

    part: Part
    pieces: Sequence[Slice]
    is_sequenced: bool = False
    counts: Mapping[int, int] = field(default_factory=dict)  # the rows in a snapshot's batches, by first offset
    log_start: int = 0  # the slices below this offset are in a snapshot

    def rows_in(self, piece: Slice) -> int:
        """Returns an upper bound of a slice's rows. A snapshot's batch has fewer rows than offsets."""
        return min(piece.end - piece.start, self.counts.get(piece.start, piece.end))

    def only(self, pieces: Sequence[Slice]) -> Part:
        """Returns a copy of the part that reads only `pieces`.

        `pieces` are consecutive slices of this part, of which the first and last may have been shortened.
        """
        part = self.part
        offset_ranges = offset_ranges_of(pieces)
        if part.rows.keys is not None:
            return part
        first_offset = offset_ranges[0][0] if offset_ranges else part.rows.end
        is_first = not self.pieces or first_offset == self.pieces[0].start
        log = part.log
        if log is not None and not (part.current and self.is_sequenced):  # any later record can replace a current row
            log = intersect(log, [(first_offset, part.rows.end)] if part.current else offset_ranges)
        return replace(part, rows=part.rows._replace(spans=offset_ranges), log=log, is_first=is_first)


def plan_pieces(scan: Scan, log: LogAccess, where: Filter | None, split_bytes: float) -> list[Divided]:
    """Plans and divides a scan for tasks, which need no connection unless a snapshot or a lookup saves them work."""
    topic = scan.topic
    use_caches = bool(topic.table_snapshots()) or _keys_to_look_up(topic, where) is not None
    parts = planning.retry_for_new_bases(topic, lambda: planning.plan(scan, log, use_caches=use_caches))
    return divide(topic, parts, where, split_bytes)


def divide(topic: TableSource, parts: Sequence[Part], where: Filter | None, split_bytes: float) -> list[Divided]:
    """Divides each part into slices, and leaves out those that cannot match the filter.

    Snapshots are divided into their batches if they are larger than `split_bytes`, or to apply the filter.
    """
    parts = [part for part in parts if part.rows.spans]
    if all(part.log is None and not part.deletes for part in parts):
        keys = _keys_to_look_up(topic, where)
        if keys is not None:
            return _plan_lookups(topic, parts, keys)
    # A change feed also returns a key's previous values, so only key and metadata columns can prune records.
    if where is not None and any(part.changes for part in parts):
        fixed_names = (*(topic.key or ()), *METADATA_TYPES)
        where = where._replace(
            stored_names={name: column for name, column in where.stored_names.items() if column in fixed_names}
        )
    snapshots = _guiding_snapshots(topic, [part for part in parts if part.needs_store])
    filter_paths = (
        ()
        if where is None
        else {(where.stored_names.get(path[0]), *path[1:]) for path in column_paths(where.predicate)}
    )
    columns = [statistics_name(path) for path in leaf_paths(topic.select(None)) if path in filter_paths]
    outline_ids = [snapshot.uuid for snapshot in snapshots.values() if columns or snapshot.length > split_bytes]
    outlines = topic.snapshot_outlines(outline_ids, columns) if outline_ids else {}
    tails = _plan_tails(topic, [part for part in parts if part.log is None], snapshots)
    divided_parts = []
    logs = [tails[part.rows.partition] if part.log is None else intersect(part.log, part.rows.spans) for part in parts]
    pruned_logs = logs
    if where is not None:
        with contextlib.suppress(DamagedSegment, DataLoss):  # the later read reports or skips the loss
            pruned_logs = where.prune_all(logs, topic.reader)
    for part, log, tail in zip(parts, logs, pruned_logs, strict=True):
        if part.log is not None:
            log_start = part.base_end or 0
        elif log:
            log_start = log[0].start
        else:
            log_start = part.rows.end
        batches = _SnapshotBatches()
        snapshot_slice = _placeholder_slice(topic, part.rows, part.first, log_start)
        if snapshot_slice.start < snapshot_slice.end:
            snapshot = snapshots.get(snapshot_slice.partition)
            outline = outlines.get(snapshot.uuid) if snapshot else None
            batches.add(snapshot_slice, snapshot, outline, columns)
        slices = list(batches.bounds)
        if where is not None:
            slices = where.prune(slices, batches)
        slices += tail
        if topic.row.succession.backdated:  # the offset ranges may have gaps
            slices = intersect(slices, part.rows.spans)
        divided_parts.append(Divided(part, slices, topic.config.sequence_by is not None, batches.counts, log_start))
    return divided_parts


def _placeholder_slice(topic: TableSource, rows: TablePart, start: int, end: int) -> Slice:
    return Slice(topic.id, topic.name, rows.partition, start, end, rows.lineage or 0, 1)


def _guiding_snapshots(topic: TableSource, parts: Sequence[Part]) -> dict[int, TableSnapshot]:
    """Returns, by partition, the newest snapshot that has all of the part's rows up to the snapshot's end.

    Each snapshot's `length` is replaced by the size used for planning, which may exceed the size of its file.
    """
    parts_by_partition = {part.rows.partition: part for part in parts}
    snapshots = {}
    for snapshot, size in topic.sized_snapshots() if parts else ():
        if (part := parts_by_partition.get(snapshot.partition)) is not None and snapshot.end <= part.rows.end:
            is_timely = part.rows.before is None or snapshot.max_ts < part.rows.before
            if is_timely and (snapshot.is_base or (part.current and not part.deletes)):
                snapshots[snapshot.partition] = replace(snapshot, length=size)
    return snapshots


def _plan_tails(
    topic: TableSource, parts: Sequence[Part], snapshots: Mapping[int, TableSnapshot]
) -> dict[int, list[Slice]]:
    """Returns the log slices after each part's snapshot, by partition.

    A range that cannot be planned gets a placeholder. The later read checks for a newer base snapshot before it reports
    the records as lost.
    """
    snapshot_ends = {partition: snapshot.end for partition, snapshot in snapshots.items()}
    tails = [
        _placeholder_slice(topic, part.rows, max(part.first, snapshot_ends.get(part.rows.partition, 0)), part.rows.end)
        for part in parts
    ]
    tail_slices = {tail.partition: [tail] if tail.start < tail.end else [] for tail in tails}
    ranges = [(tail.partition, tail.start, tail.lineage, tail.end, tail.lineage) for tail in tails]
    with contextlib.suppress(DamagedSegment):
        tail_slices |= {
            slices[0].partition: slices for slices in (topic.reader.plan_all(ranges) if ranges else ()) if slices
        }
    return tail_slices


class _SnapshotBatches:
    """Implements `StatisticsReader` for slices that each lie in a batch of a snapshot."""

    def __init__(self) -> None:
        self.bounds: dict[Slice, Mapping[str, Bounds | None]] = {}
        self.counts: dict[int, int] = {}

    def add(self, head: Slice, snapshot: TableSnapshot | None, outline: Outline | None, columns: Sequence[str]) -> None:
        """Adds a slice for each batch that overlaps `head`, or one for all of it if there is no outline."""
        total_rows, length = (head.end - head.start, 0) if snapshot is None else (snapshot.rows, snapshot.length)
        outline = outline or [(0, total_rows, [None] * len(columns))]
        edges = [head.start, *(min(max(batch[0], head.start), head.end) for batch in outline[1:]), head.end]
        for (start, end), (_, rows, bounds) in zip(itertools.pairwise(edges), outline, strict=True):
            if start < end:
                batch_slice = replace(head, start=start, end=end, bytes=length * rows // max(1, total_rows))
                self.bounds[batch_slice] = dict(zip(columns, bounds, strict=True))
                self.counts[start] = rows

    def where(self, slices: Sequence[Slice], tests: Sequence[ColumnTest]) -> list[Slice]:
        def may_match(batch: Slice, test: ColumnTest) -> bool:
            return (bounds := self.bounds.get(batch, {}).get(test.column)) is None or test.may_match(bounds)

        return [batch for batch in slices if all(may_match(batch, test) for test in tests)]

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]:
        return list(slices)


def _keys_to_look_up(topic: TableSource, where: Filter | None) -> list[bytes] | None:
    """The record keys to look up, if the filter fixes every key column."""
    if where is None or not topic.key:
        return None
    if where.record_keys is not None:
        return where.record_keys
    values = {
        where.stored_names.get(condition.column.path[0]): pa.array(condition.constants, condition.column.type)
        for condition in conjuncts(where.predicate)
        if isinstance(condition, OneOf) and not condition.negated
        if len(condition.column.path) == 1 and not pa.types.is_floating(condition.column.type)
    }
    if values.keys() >= set(topic.key) and math.prod(len(values[name]) for name in topic.key) <= _MAX_KEYS:
        with contextlib.suppress(InvalidArgument, OverflowError):  # a constant does not fit its column
            return row_keys.record_keys(topic, itertools.product(*(values[name].to_pylist() for name in topic.key)))
    return None


def _plan_lookups(topic: TableSource, parts: Sequence[Part], keys: Sequence[bytes]) -> list[Divided]:
    """Turns the parts into lookups of `keys`, and drops the parts whose partitions have none of the keys."""
    lookups = {lookup.partition: lookup for lookup in planning.lookup_parts(topic, keys)}
    pairs = [(part, lookups[part.rows.partition]) for part in parts if part.rows.partition in lookups]
    # The store uses its indexes only if no part of a request has offset ranges.
    can_drop_spans = all(
        part.first == part.rows.start <= lookup.start and part.rows.before is None for part, lookup in pairs
    )
    return [
        Divided(
            replace(part, rows=part.rows._replace(keys=lookup.keys, spans=() if can_drop_spans else part.rows.spans)),
            [_placeholder_slice(topic, part.rows, part.first, part.first + 1)],
        )
        for part, lookup in pairs
    ]
