"""Which task reads which offsets. Spark's random functions depend on a row's task and on its position there.

A layout names no files, so it gives the same tasks whatever a query prunes and whatever maintenance has rewritten.
"""

import itertools
import math
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq import Slice
from jjq.filters.pruning import intersect
from jjq.scans.dividing import Divided
from jjq.scans.scan import Part
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.values import LONG_MAX
from pyspark_jjq.read import planning, table_tasks

# Maintenance changes stored sizes, so a layout from offsets assumes this size. Tasks then have up to a million records.
RECORD_BYTES = 128
_FILTERED_RECORD_BYTES = 32  # a filter may leave most tasks empty, so there are fewer
# Each task of a keyed table compares the keys of the whole tail, so their number is only the square root of the
# offsets, divided by this.
TABLE_DIVISOR = 1000


class OffsetRun(NamedTuple):
    """The offsets of a partition from `start` up to its next run."""

    topic_id: str
    partition: int
    start: int


type Layout = Sequence[Sequence[OffsetRun]]  # the runs of each task


def partition_of(offsets: Slice | OffsetRun) -> tuple[str, int]:
    return offsets.topic_id, offsets.partition


def layout_of(task_slices: Iterable[Sequence[Slice]]) -> Layout:
    """Return the layout of tasks that are given as slices."""
    layout = []
    for task in task_slices:
        runs = []
        for (topic_id, partition), slices in itertools.groupby(task, partition_of):
            runs.append(OffsetRun(topic_id, partition, next(slices).start))
        layout.append(runs)
    return layout


def pack(options: SourceOptions, slices: Sequence[Sequence[Slice]], read_share: float) -> list[tuple[Slice, ...]]:
    """Split and pack slices into tasks, by their stored sizes plus the cost of opening each file.

    `read_share` is the fraction of the stored bytes that belongs to the selected columns.
    """
    cores = os.process_cpu_count() or 1
    min_tasks = options.min_partitions or 1
    max_rows = options.max_records_per_partition
    return planning.plan_tasks(
        slices, table_tasks.open_bytes, min_tasks, max_rows, driver_cores=cores, read_share=read_share
    )


def of_sizes(
    options: SourceOptions, slices: Sequence[Sequence[Slice]], table_scans: Sequence[Divided], read_share: float = 1.0
) -> Layout:
    """Return the layout with the most even tasks. It depends on the current files and on this machine's cores."""
    topic_ids = list(dict.fromkeys(table.part.topic_id for table in table_scans))
    tables = sorted(table_tasks.group(options, table_scans), key=lambda task: topic_ids.index(task[0].topic_id))
    return layout_of([*tables, *pack(options, slices, read_share)])


def offset_range(topic_id: str, partition: int, start: int, end: int) -> Slice:
    """Return a slice for `of_ranges`, which cannot be read."""
    return Slice(topic_id, topic="", partition=partition, start=start, end=end, lineage=0, bytes=0)


def range_of(table: Divided) -> Slice:
    """Return the offset range of a scan before pruning. A lookup counts as one offset."""
    scan_task = table.part
    if scan_task.rows.keys is not None:
        return table.pieces[0]
    return offset_range(scan_task.topic_id, scan_task.rows.partition, scan_task.first, scan_task.rows.end)


def of_ranges(
    options: SourceOptions, ranges: Sequence[Slice], table_scans: Sequence[Divided], *, is_filtered: bool = False
) -> Layout:
    """Return a layout that depends only on the options and on each partition's range, before any pruning."""
    size = _FILTERED_RECORD_BYTES if is_filtered else RECORD_BYTES
    sized_ranges = [
        replace(bounds, bytes=size * (bounds.end - bounds.start)) for bounds in ranges if bounds.start < bounds.end
    ]
    # Change feeds and scans of a base snapshot are not split; `table_tasks._stays_whole` gives the reasons.
    unsplittable = {
        (scan_task.topic_id, scan_task.rows.partition)
        for scan_task in (table.part for table in table_scans)
        if scan_task.changes or scan_task.base_end is not None
    }
    # Two or four tasks keep two cores evenly busy, and three do not.
    is_large = sum(bounds.bytes for bounds in sized_ranges) > 3 * planning.TASK_BYTES_MIN
    parallelism = planning.FEW_TASKS if is_large else 2

    def pack_layout(slice_groups: Sequence[Sequence[Slice]], min_tasks: int = 1, max_rows: int | None = None) -> Layout:
        """Pack the slices into tasks, and return their layout."""
        # The records may be much larger than assumed, so a small read is divided sooner than by its real size.
        task_slices = planning.plan_tasks(
            slice_groups,
            open_bytes=lambda _: 0,
            min_tasks=min_tasks,
            max_rows=max_rows,
            driver_cores=parallelism,
            min_bytes=planning.PACKED_BYTES,
        )
        return layout_of(task_slices)

    layout = pack_layout([_divisible_slices(options, bounds, unsplittable) for bounds in sized_ranges])
    if len(layout) >= (options.min_partitions or 0) and options.max_records_per_partition is None:
        return layout
    # Count each record as one byte, so that the sizes add no tasks beyond those that the options ask for.
    if options.latest_by_key:
        sized_ranges = [replace(bounds, bytes=bounds.end - bounds.start) for bounds in sized_ranges]
    count = max(len(layout), options.min_partitions or 1)
    return pack_layout([[bounds] for bounds in sized_ranges], count, options.max_records_per_partition)


def _divisible_slices(options: SourceOptions, bounds: Slice, unsplittable: Collection[tuple[str, int]]) -> list[Slice]:
    """Return a range as the planner may divide it. A slice of one offset stands for rows that must stay together."""
    if not options.latest_by_key and partition_of(bounds) not in unsplittable:
        return [bounds]
    rows = bounds.end - bounds.start
    count = math.ceil(math.sqrt(rows) / TABLE_DIVISOR) if options.latest_by_key else 1
    start_offsets = (bounds.start + rows * index // count for index in range(count))
    return [replace(bounds, start=start, end=start + 1, bytes=bounds.bytes // count) for start in start_offsets]


def fill(
    layout: Layout, slice_groups: Sequence[Sequence[Slice]], table_scans: Sequence[Divided], *, exact: bool = True
) -> Iterator[tuple[list[Slice], list[Part]]]:
    """Divide a plan among a layout's tasks, and yield the slices and scan tasks of each. A task may be empty.

    With `exact`, every row must be read by the task that the layout gives it, so a lookup of keys may become a scan.
    Otherwise, one task looks up all keys of a partition. The rows have the same order in both cases.
    """
    run_ranges = _run_ranges(layout)
    splits_a_partition = any(start for start, _ in run_ranges.values())
    if exact and splits_a_partition:
        table_scans = list(map(_without_lookup, table_scans))
    tables = {partition_of(table.pieces[0]): table for table in table_scans if table.pieces}
    all_logs = [*slice_groups, *(table.pieces for table in table_scans)]
    logs = {partition_of(log[0]): log for log in all_logs if log}
    # The layout may lack a partition that statistics ruled out earlier. The last task reads such partitions.
    extra_partitions = sorted(logs.keys() - map(partition_of, run_ranges))
    if extra_partitions:
        last_task = list(layout[-1]) if layout else []
        last_task += [OffsetRun(topic_id, partition, start=0) for topic_id, partition in extra_partitions]
        layout = [*layout[:-1], last_task]
    for task in layout:
        slices = list[Slice]()
        scan_tasks = list[Part]()
        # If a task has one scan task for a topic, it must read all of that topic through scan tasks.
        scanned_topic_ids = {run.topic_id for run in task if partition_of(run) in tables}
        for run in task:
            run_range = run_ranges.get(run, (0, LONG_MAX))
            run_slices = intersect(logs.get(partition_of(run), ()), [run_range])
            slices += run_slices
            if run_slices and run.topic_id in scanned_topic_ids:
                table = tables.get(partition_of(run))
                if table:
                    scan_tasks.append(table.only(run_slices))
                else:
                    scan_tasks.append(Part.of_records(run_slices))
        yield slices, scan_tasks


def _run_ranges(layout: Layout) -> dict[OffsetRun, tuple[int, int]]:
    """Return the start and end of each run. The runs of a partition together cover all of its offsets."""
    run_ranges: dict[OffsetRun, tuple[int, int]] = {}
    for _, (first_run, *later_runs) in itertools.groupby(sorted(itertools.chain(*layout)), partition_of):
        edges = [0, *(run.start for run in later_runs), LONG_MAX]
        run_ranges.update(zip([first_run, *later_runs], itertools.pairwise(edges), strict=True))
    return run_ranges


def _without_lookup(table: Divided) -> Divided:
    """Turn a lookup of keys into a scan of their partition.

    A key's offset, and so its task, is unknown until it is read. The task's filter selects the keys instead.
    """
    rows = table.part.rows
    if rows.keys is None:
        return table
    scan_task = replace(table.part, rows=rows._replace(keys=None))
    return Divided(scan_task, [replace(table.pieces[0], end=rows.end)])
