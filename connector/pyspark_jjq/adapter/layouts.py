"""The layouts that only the adapter needs; see `read/layouts.py`."""

import itertools
import math
from collections.abc import Sequence
from dataclasses import replace

from jjq import Slice
from jjq.scans.dividing import Divided
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.layouts import TABLE_DIVISOR, Layout, layout_of, partition_of
from pyspark_jjq.read.planning import plan_tasks

# Without sizes, the number of tasks is the square root of the offsets, divided by this. A million records get 5 tasks,
# and ten billion get 500.
_RECORDS_DIVISOR = 200


def in_order(layout: Layout, reference_layout: Layout = ()) -> Layout:
    """Sort the rows by partition and offset, with the partitions in the order of `reference_layout` if it has them.

    This splits a task whose partitions are not adjacent.
    """
    rank = {partition_of(run): index for index, run in enumerate(itertools.chain(*reference_layout))}
    task_of = {run: index for index, task in enumerate(layout) for run in task}
    sorted_runs = sorted(task_of, key=lambda run: (rank.get(partition_of(run), math.inf), run))
    return [list(runs) for _, runs in itertools.groupby(sorted_runs, task_of.get)]


def by_offsets(options: SourceOptions, ranges: Sequence[Slice], table_scans: Sequence[Divided]) -> Layout:
    """Return a layout that depends only on each partition's range, and so is the same in every application."""
    is_split = options.min_partitions or options.max_records_per_partition
    if not is_split and any(scan.part.changes or scan.part.base_end is not None for scan in table_scans):
        return layout_of([bounds] for bounds in ranges)  # see `table_tasks._stays_whole`
    # Count a record as one byte, because sizes on disk change with compaction.
    slice_groups = [
        [replace(bounds, bytes=bounds.end - bounds.start)] for bounds in ranges if bounds.start < bounds.end
    ]
    divisor = TABLE_DIVISOR if options.latest_by_key else _RECORDS_DIVISOR
    record_count = sum(bounds.bytes for (bounds,) in slice_groups)
    task_count = max(options.min_partitions or 1, math.ceil(math.sqrt(record_count) / divisor))
    planned_tasks = plan_tasks(slice_groups, lambda _: 0, task_count, options.max_records_per_partition)
    return in_order(layout_of(planned_tasks))
