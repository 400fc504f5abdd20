"""Divides parts into pieces, so that a filter can skip some and tasks can share the others.

A part gives the same rows whichever snapshot exists when it is read, so snapshots only guide the division.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import pyarrow as pa

from jjq.access import row_keys
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import DamagedSegment, DataLoss, InvalidArgument
from jjq.filters.predicates import OneOf, paths
from jjq.filters.pruning import Filter, conjuncts, intersect, spans_of
from jjq.format.fields import leaf_paths, name_of
from jjq.format.statistics import Bounds, Outline, Test
from jjq.model import Slice, TablePart, TableSnapshot
from jjq.scans import planning
from jjq.scans.scan import Part, Scan
from jjq.scans.source import LogAccess, TableSource

_MAX_KEYS = 10_000  # a filter with more is applied to a scan


@dataclass(frozen=True)
class Divided:
    """A part and its pieces: the offset ranges in which a row may pass the filter."""

    part: Part
    pieces: Sequence[Slice]
    is_sequenced: bool = False
    counts: Mapping[int, int] = field(default_factory=dict)  # the rows in a snapshot's batches, by first offset
    log_start: int = 0  # the pieces below this offset are in a snapshot

    def rows_in(self, piece: Slice) -> int:
        """An upper bound. A snapshot's batch has fewer rows than offsets."""
        return min(piece.end - piece.start, self.counts.get(piece.start, piece.end))

    def only(self, pieces: Sequence[Slice]) -> Part:
        """The part for consecutive pieces, of which the first and last may have been cut."""
        part = self.part
        spans = spans_of(pieces)
        if part.rows.keys is not None:
            return part
        first = spans[0][0] if spans else part.rows.end
        is_first = not self.pieces or first == self.pieces[0].start
        log = part.log
        if log is not None and not (part.current and self.is_sequenced):  # any later record can replace a current row
            log = intersect(log, [(first, part.rows.end)] if part.current else spans)
        return replace(part, rows=part.rows._replace(spans=spans), log=log, is_first=is_first)


def plan_pieces(scan: Scan, log: LogAccess, where: Filter | None, split_bytes: float) -> list[Divided]:
    """Plans and divides a scan for tasks, which need no connection unless a snapshot or a lookup saves them work."""
    topic = scan.topic
    use_caches = bool(topic.table_snapshots()) or _wanted_keys(topic, where) is not None
    parts = planning.retry_for_new_bases(topic, lambda: planning.plan(scan, log, use_caches=use_caches))
    return divide(topic, parts, where, split_bytes)


def divide(topic: TableSource, parts: Sequence[Part], where: Filter | None, split_bytes: float) -> list[Divided]:
    """Divides each part into pieces, and leaves out those that cannot match the filter.

    Snapshots are divided into their batches if they are larger than `split_bytes`, or to apply the filter.
    """
    parts = [part for part in parts if part.rows.spans]
    if all(part.log is None and not part.deletes for part in parts):
        keys = _wanted_keys(topic, where)
        if keys is not None:
            return _lookups(topic, parts, keys)
    if where is not None and any(part.changes for part in parts):  # an earlier image has other values than its record
        shared = (*(topic.key or ()), *METADATA_TYPES)
        where = where._replace(stored={name: own for name, own in where.stored.items() if own in shared})
    snapshots = _guiding_snapshots(topic, [part for part in parts if part.needs_store])
    filtered = () if where is None else {(where.stored.get(path[0]), *path[1:]) for path in paths(where.predicate)}
    columns = [name_of(path) for path in leaf_paths(topic.select(None)) if path in filtered]
    outlined = [snapshot.uuid for snapshot in snapshots.values() if columns or snapshot.length > split_bytes]
    outlines = topic.snapshot_outlines(outlined, columns) if outlined else {}
    tails = _tails(topic, [part for part in parts if part.log is None], snapshots)
    found = []
    logs = [tails[part.rows.partition] if part.log is None else intersect(part.log, part.rows.spans) for part in parts]
    kept = logs
    if where is not None:
        with contextlib.suppress(DamagedSegment, DataLoss):  # the later read reports or skips the loss
            kept = where.prune_all(logs, topic.reader)
    for part, log, tail in zip(parts, logs, kept, strict=True):
        if part.log is not None:
            log_start = part.base_end or 0
        elif log:
            log_start = log[0].start
        else:
            log_start = part.rows.end
        batches = _Batches()
        head = _stand_in(topic, part.rows, part.first, log_start)
        if head.start < head.end:
            snapshot = snapshots.get(head.partition)
            outline = outlines.get(snapshot.uuid) if snapshot else None
            batches.add(head, snapshot, outline, columns)
        pieces = list(batches.bounds)
        if where is not None:
            pieces = where.prune(pieces, batches)
        pieces += tail
        if topic.row.swap.backdated:  # the spans may have gaps
            pieces = intersect(pieces, part.rows.spans)
        found.append(Divided(part, pieces, topic.config.sequence_by is not None, batches.counts, log_start))
    return found


def _stand_in(topic: TableSource, rows: TablePart, start: int, end: int) -> Slice:
    return Slice(topic.id, topic.name, rows.partition, start, end, rows.lineage or 0, 1)


def _guiding_snapshots(topic: TableSource, parts: Sequence[Part]) -> dict[int, TableSnapshot]:
    """The newest snapshot of each partition that has all of the part's rows below its end.

    Its `length` is the size by which reads are planned, which may exceed that of its file.
    """
    by_partition = {each.rows.partition: each for each in parts}
    found = {}
    for each, size in topic.sized_snapshots() if parts else ():
        if (part := by_partition.get(each.partition)) is not None and each.end <= part.rows.end:
            is_timely = part.rows.before is None or each.max_ts < part.rows.before
            if is_timely and (each.is_base or (part.current and not part.deletes)):
                found[each.partition] = replace(each, length=size)
    return found


def _tails(topic: TableSource, parts: Sequence[Part], snapshots: Mapping[int, TableSnapshot]) -> dict[int, list[Slice]]:
    """The records after each snapshot. The read reports lost ones, after it has looked for a newer base."""
    ends = {p: each.end for p, each in snapshots.items()}
    whole = [
        _stand_in(topic, each.rows, max(each.first, ends.get(each.rows.partition, 0)), each.rows.end) for each in parts
    ]
    found = {each.partition: [each] if each.start < each.end else [] for each in whole}
    ranges = [(each.partition, each.start, each.lineage, each.end, each.lineage) for each in whole]
    with contextlib.suppress(DamagedSegment):
        found |= {own[0].partition: own for own in (topic.reader.plan_all(ranges) if ranges else ()) if own}
    return found


class _Batches:
    """Implements `Statistics` for slices that each lie in a batch of a snapshot."""

    def __init__(self) -> None:
        self.bounds: dict[Slice, Mapping[str, Bounds | None]] = {}
        self.counts: dict[int, int] = {}

    def add(
        self, whole: Slice, snapshot: TableSnapshot | None, outline: Outline | None, columns: Sequence[str]
    ) -> None:
        """Adds a slice for each batch that overlaps `whole`, or one for all of it if there is no outline."""
        total, length = (whole.end - whole.start, 0) if snapshot is None else (snapshot.rows, snapshot.length)
        outline = outline or [(0, total, [None] * len(columns))]
        edges = [whole.start, *(min(max(each[0], whole.start), whole.end) for each in outline[1:]), whole.end]
        for (start, end), (_, rows, bounds) in zip(itertools.pairwise(edges), outline, strict=True):
            if start < end:
                piece = replace(whole, start=start, end=end, bytes=length * rows // max(1, total))
                self.bounds[piece] = dict(zip(columns, bounds, strict=True))
                self.counts[start] = rows

    def where(self, slices: Sequence[Slice], tests: Sequence[Test]) -> list[Slice]:
        def may_hold(piece: Slice, test: Test) -> bool:
            return (known := self.bounds.get(piece, {}).get(test.column)) is None or test.may_hold(known)

        return [each for each in slices if all(may_hold(each, test) for test in tests)]

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]:
        return list(slices)


def _wanted_keys(topic: TableSource, where: Filter | None) -> list[bytes] | None:
    """The record keys to look up, if the filter fixes every key column."""
    if where is None or not topic.key:
        return None
    values = {
        where.stored.get(each.column.path[0]): pa.array(each.constants, each.column.type)
        for each in conjuncts(where.predicate)
        if isinstance(each, OneOf) and not each.negated
        if len(each.column.path) == 1 and not pa.types.is_floating(each.column.type)
    }
    if values.keys() >= set(topic.key) and math.prod(len(values[name]) for name in topic.key) <= _MAX_KEYS:
        with contextlib.suppress(InvalidArgument, OverflowError):  # a constant does not fit its column
            return row_keys.record_keys(topic, itertools.product(*(values[name].to_pylist() for name in topic.key)))
    return None


def _lookups(topic: TableSource, parts: Sequence[Part], keys: Sequence[bytes]) -> list[Divided]:
    lookups = {each.partition: each for each in planning.lookup_parts(topic, keys)}
    pairs = [(each, lookups[each.rows.partition]) for each in parts if each.rows.partition in lookups]
    # The store uses its indexes only if no part of a request has spans.
    is_whole = all(each.first == each.rows.start <= own.start and each.rows.before is None for each, own in pairs)
    return [
        Divided(
            replace(each, rows=each.rows._replace(keys=own.keys, spans=() if is_whole else each.rows.spans)),
            [_stand_in(topic, each.rows, each.first, each.first + 1)],
        )
        for each, own in pairs
    ]
