"""Planning of tables that the store works out from snapshots. A task asks for the rows in a range of offsets.

It gets the same rows whichever snapshot exists when it runs, so the plan uses snapshots only to split and prune.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import pyarrow as pa

from jjq import InvalidArgument, Slice, Topic, TopicDeleted, TopicReader
from jjq.integration import (
    Bounds,
    Junction,
    OneOf,
    Predicate,
    TablePart,
    TableSnapshot,
    has_bases,
    lookup_parts,
    paths,
    record_keys,
    store_time_us,
)
from pyspark_jjq.options.boundaries import EARLIEST, LATEST, Boundary, ByTopic, Instant, TimesByTopic
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.offsets import Position, TopicPositions
from pyspark_jjq.read.planning import FILE_OPEN_BYTES, TASK_BYTES_MIN, cut_rows, tasks
from pyspark_jjq.read.rows import Rows
from pyspark_jjq.read.where.pruning import prune
from pyspark_jjq.stores import TopicView, open_store

_MAX_KEYS = 10_000  # a filter with more is applied to a scan

Parts = dict[tuple[str, int], TablePart]  # by topic ID and partition


class TablePlan:
    """Collects parts of tables, with slices that stand for their rows, and packs those into tasks."""

    def __init__(self, options: SourceOptions, rows: Rows) -> None:
        self._options, self._rows = options, rows
        self.parts: Parts = {}
        self.slices: list[list[Slice]] = []
        self._counts: dict[tuple[str, int, int], int] = {}  # rows of snapshots' batches, by partition and first offset

    def wanted_keys(self, topic: Topic) -> list[bytes] | None:
        """The record keys to look up, if the filter fixes every key column."""
        stored, values = self._rows.prunable_names(topic), {}
        for each in _conjuncts(self._rows.where):
            if isinstance(each, OneOf) and not each.negated and not pa.types.is_floating(each.column.type):
                name = stored.get(each.column.path[0]) if len(each.column.path) == 1 else None
                values[name] = pa.array(each.constants, each.column.type)
        if not topic.key or not values.keys() >= set(topic.key):
            return None
        with contextlib.suppress(InvalidArgument, OverflowError):  # a constant does not fit its column
            if math.prod(len(values[name]) for name in topic.key) <= _MAX_KEYS:
                return record_keys(topic, itertools.product(*(values[name].to_pylist() for name in topic.key)))
        return None

    def add_lookups(self, topic: Topic, parts: Mapping[int, TablePart], keys: Sequence[bytes]) -> None:
        for each in lookup_parts(topic, keys):
            if (part := parts.get(each.partition)) is not None and part.spans:
                is_whole = part.spans[0][0] == part.start <= each.start and part.before is None
                self.parts[topic.id, part.partition] = part._replace(
                    keys=each.keys, spans=() if is_whole else part.spans
                )
                self.slices.append([Slice(topic.id, topic.name, part.partition, part.start, part.start + 1, 0, 1)])

    def add(
        self, view: TopicView, topic: Topic, parts: Sequence[TablePart], snapshots: Sequence[TableSnapshot]
    ) -> None:
        parts = [each for each in parts if each.spans]
        ends = {each.partition: each.end for each in parts}
        newest = {each.partition: each for each in snapshots if each.end <= ends.get(each.partition, -1)}
        stored = self._rows.prunable_names(topic)
        filtered = () if self._rows.where is None else {stored.get(path[0]) for path in paths(self._rows.where)}
        columns = [name for name in topic.select(None).names if name in filtered]
        is_split = columns or self._options.min_partitions or self._options.max_records_per_partition
        outlined = [each.uuid for each in newest.values() if is_split or each.length > TASK_BYTES_MIN]
        outlines = topic.snapshot_outlines(outlined, columns) if outlined else {}
        tails = {}
        for part in parts:
            lineage, snapshot = view.offsets[part.partition].lineage, newest.get(part.partition)
            first = max(part.spans[0][0], 0 if snapshot is None else snapshot.end)
            tails[part.partition] = Position(first, lineage), Position(part.end, lineage)
        # The tasks report lost records, after they have looked for a newer base.
        planned = view.reader.plan_all([(p, a.offset, a.lineage, b.offset, b.lineage) for p, (a, b) in tails.items()])
        for part, tail in zip(parts, planned, strict=True):
            whole = Slice(view.id, view.name, part.partition, *part.spans[0], view.offsets[part.partition].lineage, 0)
            first, batches = tails[part.partition][0].offset, _Batches()
            if (snapshot := newest.get(part.partition)) is not None and whole.start < first:
                self._add_batches(batches, replace(whole, end=first), snapshot, outlines.get(snapshot.uuid), columns)
            own, unplanned = list(batches.bounds), [whole.part(first, whole.end)] if first < whole.end else []
            if (where := self._rows.where) is not None:
                own = prune(where, own, cast(TopicReader, batches), stored)
                tail = tail and prune(where, tail, view.reader, stored)
            self.parts[view.id, part.partition] = part
            self.slices.append([*own, *(unplanned if tail is None else tail)])

    def add_bases(
        self, view: TopicView, wanted: Mapping[int, tuple[Position, Position]]
    ) -> dict[int, tuple[Position, Position]]:
        """Add the bases of a micro-batch that starts at the beginning of their tables. Return the ranges that remain.

        A stream that is further on would miss the deletes in a base, so planning its range reports the loss.
        """
        rest, parts = dict(wanted), []
        is_early = any(start.offset < view.offsets[p].start for p, (start, _) in wanted.items())
        bases = _bases(self._options, view) if is_early else {}
        for p, (start, end) in wanted.items():
            if (base := bases.get(p)) is not None and start.offset == base.start and base.end <= end.offset:
                last = end.offset if self._options.latest_by_key else base.end  # each key once in a micro-batch
                parts.append(TablePart(p, base.start, last, end.lineage, ((base.start, last),)))
                rest[p] = replace(end, offset=last), end
        if parts:
            self.add(view, open_store(self._options.path).topic_by_id(view.id), parts, list(bases.values()))
        return rest

    def _add_batches(
        self,
        batches: _Batches,
        whole: Slice,
        snapshot: TableSnapshot,
        outline: Sequence[Any] | None,
        columns: Sequence[str],
    ) -> None:
        outline = outline or [(0, snapshot.rows, [None] * len(columns))]
        edges = [0, *(each[0] for each in outline[1:]), whole.end]
        for (start, end), (_, rows, bounds) in zip(itertools.pairwise(edges), outline, strict=True):
            if end > whole.start:
                size = snapshot.length * rows // max(1, snapshot.rows)
                piece = replace(whole, start=max(start, whole.start), end=end, bytes=size)
                batches.bounds[piece] = dict(zip(columns, bounds, strict=True))
                self._counts[piece.topic_id, piece.partition, piece.start] = rows

    def tasks(self) -> Iterator[tuple[Sequence[Slice], Parts]]:
        """Yield the slices and parts of each task."""
        found = tasks(self.slices, lambda each: FILE_OPEN_BYTES * bool(each.segment), self._options.min_partitions or 1)
        for task in (each for whole in found for each in self._limited(whole)):
            parts = {}
            for place, own in itertools.groupby(task, lambda each: (each.topic_id, each.partition)):
                part = self.parts[place]
                parts[place] = part if part.keys is not None else part._replace(spans=_joined(own))
            yield task, parts

    def _limited(self, task: Sequence[Slice]) -> Iterator[Sequence[Slice]]:
        """Apply maxRecordsPerPartition. A snapshot's batch has fewer rows than offsets."""
        most, room = self._options.max_records_per_partition or math.inf, 0.0
        groups: list[list[Slice]] = []
        for piece in task:
            rows = min(
                piece.end - piece.start, self._counts.get((piece.topic_id, piece.partition, piece.start), math.inf)
            )
            if rows > most:
                groups, room = [*groups, *map(list, cut_rows([piece], int(most)))], 0
            elif groups and rows <= room:
                groups[-1].append(piece)
                room -= rows
            else:
                groups.append([piece])
                room = most - rows
        return iter(groups)


class _Batches:
    """The part of `TopicReader` that pruning uses, for slices that each lie in a batch of a snapshot."""

    def __init__(self) -> None:
        self.bounds: dict[Slice, Mapping[str, Bounds | None]] = {}

    def where(self, slices: Sequence[Slice], tests: Sequence[Any]) -> list[Slice]:
        def may_hold(piece: Slice, test: Any) -> bool:
            return (known := self.bounds.get(piece, {}).get(test.column)) is None or test.may_hold(known)

        return [each for each in slices if all(may_hold(each, test) for test in tests)]

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]:
        return list(slices)


def _conjuncts(predicate: Predicate | None) -> Iterator[Predicate]:
    if isinstance(predicate, Junction) and predicate.every:
        for part in predicate.parts:
            yield from _conjuncts(part)
    elif predicate is not None:
        yield predicate


def _joined(slices: Iterator[Slice]) -> tuple[tuple[int, int], ...]:
    spans: list[tuple[int, int]] = []
    for each in slices:
        spans.append((spans.pop()[0] if spans and spans[-1][1] == each.start else each.start, each.end))
    return tuple(spans)


def _bases(options: SourceOptions, view: TopicView) -> dict[int, TableSnapshot]:
    with contextlib.suppress(TopicDeleted):  # reported when its records are planned
        topic = open_store(options.path).topic_by_id(view.id)
        found = topic.table_snapshots() if has_bases(topic.row.config) else []
        return {each.partition: each for each in found if each.is_base}
    return {}


def before_bases(
    options: SourceOptions, view: TopicView, start: TopicPositions, boundary: Boundary, policy: ranges.LossPolicy
) -> TopicPositions:
    """Move a stream's start to the beginning of the table, in the partitions where it asks for the earliest record."""
    inside = boundary.topics[view.name] if isinstance(boundary, ByTopic | TimesByTopic) else boundary
    if inside == LATEST or not any(each.start for each in view.offsets.values()):
        return start
    partitions = dict(start.partitions)
    for p, base in _bases(options, view).items():
        if p not in partitions:
            continue
        if isinstance(boundary, Instant | TimesByTopic):
            now = store_time_us(open_store(options.path))
            if (boundary.at_us(now) if isinstance(boundary, Instant) else boundary.topics[view.name][p]) <= base.max_ts:
                what = f"the history of topic {view.name!r} does not reach back to the starting time in partition {p}"
                policy.lost(what, topic=view.name, partition=p, earliest=base.end)
        elif inside == EARLIEST or (isinstance(inside, Mapping) and inside[p] == -2):
            partitions[p] = replace(partitions[p], offset=base.start)
    return replace(start, partitions=partitions)
