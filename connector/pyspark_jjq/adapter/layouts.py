"""Which task reads which offsets. Spark's random functions depend on a row's task and on its position there.

A layout names no files, so it gives the same tasks whatever a query prunes and whatever maintenance has rewritten.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq import Slice
from jjq.integration import Divided, Part, intersect
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.values import LONG_MAX
from pyspark_jjq.read.planning import tasks
from pyspark_jjq.read.reader import SlicePartition, definitions

# Without sizes, the number of tasks is the square root of the offsets, divided by one of these. A million records get
# 5 tasks, and ten billion get 500. A keyed table gets fewer, because each task compares the keys of the whole tail.
_RECORDS_DIVISOR, _TABLE_DIVISOR = 200, 1000


class Run(NamedTuple):
    """The offsets of a partition from `start` up to its next run."""

    topic_id: str
    partition: int
    start: int


Layout = Sequence[Sequence[Run]]  # the runs of each task


def _partition(piece: Slice | Run) -> tuple[str, int]:
    return piece.topic_id, piece.partition


def layout_of(planned: Iterable[Sequence[Slice]]) -> Layout:
    return [[Run(*key, next(own).start) for key, own in itertools.groupby(task, _partition)] for task in planned]


def in_order(layout: Layout) -> Layout:
    """Sort the rows by partition and offset. This splits a task whose partitions are not adjacent."""
    task_of = {run: index for index, task in enumerate(layout) for run in task}
    return [list(runs) for _, runs in itertools.groupby(sorted(task_of), task_of.get)]


def by_offsets(options: SourceOptions, ranges: Sequence[Slice], divided: Sequence[Divided]) -> Layout:
    """Return a layout that depends only on each partition's range, and so is the same in every application."""
    is_split = options.min_partitions or options.max_records_per_partition
    if not is_split and any(own.part.changes or own.part.base_end is not None for own in divided):
        return layout_of([whole] for whole in ranges)  # see `table_tasks._stays_whole`
    sized = [[replace(whole, bytes=whole.end - whole.start)] for whole in ranges if whole.start < whole.end]
    divisor = _TABLE_DIVISOR if options.latest_by_key else _RECORDS_DIVISOR
    count = max(options.min_partitions or 1, math.ceil(math.sqrt(sum(whole.bytes for (whole,) in sized)) / divisor))
    return in_order(layout_of(tasks(sized, lambda _: 0, count, options.max_records_per_partition)))


def fill(
    options: SourceOptions, layout: Layout, planned: Sequence[Sequence[Slice]], divided: Sequence[Divided], exact: bool
) -> list[SlicePartition]:
    """Divide a plan among a layout's tasks.

    Unless `exact`, one task looks up a partition's keys. The order of rows is the same.
    """
    spans = _spans(layout)
    if exact and any(first for first, _ in spans.values()):
        divided = list(map(_without_lookup, divided))
    tables = {_partition(own.pieces[0]): own for own in divided if own.pieces}
    logs = {_partition(own[0]): own for own in (*planned, *(table.pieces for table in divided)) if own}
    # Statistics may have ruled out a whole partition for the layout, but no longer do.
    if others := [Run(*key, 0) for key in sorted(logs.keys() - map(_partition, spans))]:
        layout = [*layout[:-1], [*itertools.chain(*layout[-1:]), *others]]
    topics = definitions(options, [*planned, *(own.pieces for own in divided if own.part.log is not None)])
    filled = []
    for task in layout:
        slices, parts = list[Slice](), list[Part]()
        for run in task:
            slices += (pieces := intersect(logs.get(_partition(run), ()), [spans.get(run, (0, LONG_MAX))]))
            if pieces and (table := tables.get(_partition(run))):
                parts.append(table.only(pieces))
        filled.append(SlicePartition(slices, topics, parts))
    return filled


def _spans(layout: Layout) -> dict[Run, tuple[int, int]]:
    """The runs of a partition together cover all of its offsets."""
    spans: dict[Run, tuple[int, int]] = {}
    for _, (first, *later) in itertools.groupby(sorted(itertools.chain(*layout)), _partition):
        edges = [0, *(run.start for run in later), LONG_MAX]
        spans.update(zip([first, *later], itertools.pairwise(edges), strict=True))
    return spans


def _without_lookup(table: Divided) -> Divided:
    """A key's offset, and so its task, is unknown until it is read. The task's filter selects the keys instead."""
    if (rows := table.part.rows).keys is None:
        return table
    return Divided(replace(table.part, rows=rows._replace(keys=None)), [replace(table.pieces[0], end=rows.end)])
