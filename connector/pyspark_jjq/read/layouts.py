"""Which task reads which offsets. Spark's random functions depend on a row's task and on its position there.

A layout names no files, so it gives the same tasks whatever a query prunes and whatever maintenance has rewritten.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq import Slice
from jjq.integration import Divided, Part, intersect
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.values import LONG_MAX
from pyspark_jjq.read import planning, table_tasks

# Maintenance changes stored sizes, so a layout from offsets assumes this size. Tasks then have up to a million records.
RECORD_BYTES = 128
_FILTERED_RECORD_BYTES = 32  # a filter may leave most tasks empty, so there are fewer
# Each task of a keyed table compares the keys of the whole tail, so their number is only the square root of the
# offsets, divided by this.
TABLE_DIVISOR = 1000


class Run(NamedTuple):
    """The offsets of a partition from `start` up to its next run."""

    topic_id: str
    partition: int
    start: int


Layout = Sequence[Sequence[Run]]  # the runs of each task


def partition_of(piece: Slice | Run) -> tuple[str, int]:
    return piece.topic_id, piece.partition


def layout_of(planned: Iterable[Sequence[Slice]]) -> Layout:
    """Return the layout of tasks that are given as slices."""
    layout = []
    for task in planned:
        runs = []
        for (topic_id, partition), pieces in itertools.groupby(task, partition_of):
            runs.append(Run(topic_id, partition, next(pieces).start))
        layout.append(runs)
    return layout


def pack(options: SourceOptions, slices: Sequence[Sequence[Slice]], read_share: float) -> list[tuple[Slice, ...]]:
    """Split and pack slices into tasks, by their stored sizes plus the cost of opening each file.

    `read_share` is the fraction of the stored bytes that belongs to the selected columns.
    """
    cores = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):
        cores = len(os.sched_getaffinity(0))
    at_least = options.min_partitions or 1
    max_rows = options.max_records_per_partition
    return planning.tasks(slices, table_tasks.open_bytes, at_least, max_rows, driver_cores=cores, read_share=read_share)


def of_sizes(
    options: SourceOptions, slices: Sequence[Sequence[Slice]], divided: Sequence[Divided], read_share: float = 1.0
) -> Layout:
    """Return the layout with the most even tasks. It depends on the current files and on this machine's cores."""
    topic_ids = list(dict.fromkeys(table.part.topic_id for table in divided))
    tables = sorted(table_tasks.group(options, divided), key=lambda task: topic_ids.index(task[0].topic_id))
    return layout_of([*tables, *pack(options, slices, read_share)])


def offset_range(topic_id: str, partition: int, start: int, end: int) -> Slice:
    """Return a slice for `of_ranges`, which cannot be read."""
    return Slice(topic_id, topic="", partition=partition, start=start, end=end, lineage=0, bytes=0)


def of_ranges(
    options: SourceOptions, ranges: Sequence[Slice], divided: Sequence[Divided], *, is_filtered: bool = False
) -> Layout:
    """Return a layout that depends only on the options and on each partition's range, before any pruning."""
    size = _FILTERED_RECORD_BYTES if is_filtered else RECORD_BYTES
    sized = [replace(whole, bytes=size * (whole.end - whole.start)) for whole in ranges if whole.start < whole.end]
    # Change feeds and parts with a base are not split; `table_tasks._stays_whole` gives the reasons.
    undivided = {
        (part.topic_id, part.rows.partition)
        for part in (table.part for table in divided)
        if part.changes or part.base_end is not None
    }
    # Two or four tasks keep two cores evenly busy, and three do not.
    is_large = sum(whole.bytes for whole in sized) > 3 * planning.TASK_BYTES_MIN
    few = planning.FEW_TASKS if is_large else 2

    def packed(pieces: Sequence[Sequence[Slice]], at_least: int = 1, max_rows: int | None = None) -> Layout:
        # The records may be much larger than assumed, so a small read is divided sooner than by its real size.
        planned = planning.tasks(
            pieces,
            open_bytes=lambda _: 0,
            at_least=at_least,
            max_rows=max_rows,
            driver_cores=few,
            min_bytes=planning.PACKED_BYTES,
        )
        return layout_of(planned)

    layout = packed([_pieces(options, whole, undivided) for whole in sized])
    if len(layout) >= (options.min_partitions or 0) and options.max_records_per_partition is None:
        return layout
    if options.latest_by_key:  # no more tasks than the options ask for
        sized = [replace(whole, bytes=whole.end - whole.start) for whole in sized]
    count = max(len(layout), options.min_partitions or 1)
    return packed([[whole] for whole in sized], count, options.max_records_per_partition)


def _pieces(options: SourceOptions, whole: Slice, undivided: Collection[tuple[str, int]]) -> list[Slice]:
    """Return a range as the planner may divide it. A piece of one offset stands for a part that must stay together."""
    if not options.latest_by_key and partition_of(whole) not in undivided:
        return [whole]
    rows = whole.end - whole.start
    count = math.ceil(math.sqrt(rows) / TABLE_DIVISOR) if options.latest_by_key else 1
    starts = (whole.start + rows * index // count for index in range(count))
    return [replace(whole, start=start, end=start + 1, bytes=whole.bytes // count) for start in starts]


def fill(
    layout: Layout, planned: Sequence[Sequence[Slice]], divided: Sequence[Divided], *, exact: bool = True
) -> Iterator[tuple[list[Slice], list[Part]]]:
    """Divide a plan among a layout's tasks, and yield the slices and parts of each. A task may be empty.

    Unless `exact`, one task looks up a partition's keys. The order of rows is the same.
    """
    spans = _spans(layout)
    splits_a_partition = any(start for start, _ in spans.values())
    if exact and splits_a_partition:
        divided = list(map(_without_lookup, divided))
    tables = {partition_of(table.pieces[0]): table for table in divided if table.pieces}
    all_logs = [*planned, *(table.pieces for table in divided)]
    logs = {partition_of(log[0]): log for log in all_logs if log}
    # Statistics may have ruled out a whole partition for the layout, but no longer do. The last task reads it.
    unassigned = sorted(logs.keys() - map(partition_of, spans))
    if unassigned:
        last_task = list(layout[-1]) if layout else []
        last_task += [Run(topic_id, partition, start=0) for topic_id, partition in unassigned]
        layout = [*layout[:-1], last_task]
    for task in layout:
        slices = list[Slice]()
        parts = list[Part]()
        # If a task has one part of a topic, it must read all of that topic as parts.
        with_parts = {run.topic_id for run in task if partition_of(run) in tables}
        for run in task:
            span = spans.get(run, (0, LONG_MAX))
            pieces = intersect(logs.get(partition_of(run), ()), [span])
            slices += pieces
            if pieces and run.topic_id in with_parts:
                table = tables.get(partition_of(run))
                if table:
                    parts.append(table.only(pieces))
                else:
                    parts.append(Part.of_records(pieces))
        yield slices, parts


def _spans(layout: Layout) -> dict[Run, tuple[int, int]]:
    """Return the start and end of each run. The runs of a partition together cover all of its offsets."""
    spans: dict[Run, tuple[int, int]] = {}
    for _, (first, *later) in itertools.groupby(sorted(itertools.chain(*layout)), partition_of):
        edges = [0, *(run.start for run in later), LONG_MAX]
        spans.update(zip([first, *later], itertools.pairwise(edges), strict=True))
    return spans


def _without_lookup(table: Divided) -> Divided:
    """Turn a lookup of keys into a scan of their partition.

    A key's offset, and so its task, is unknown until it is read. The task's filter selects the keys instead.
    """
    rows = table.part.rows
    if rows.keys is None:
        return table
    part = replace(table.part, rows=rows._replace(keys=None))
    return Divided(part, [replace(table.pieces[0], end=rows.end)])
