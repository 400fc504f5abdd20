"""The tasks of a change feed's batch read, up to where the appends to the current topic begin.

Each swap and each stretch of appends is divided as if it were read alone. Small neighbours then become the *steps* of
one task, so the order of tasks is the order of the changes. The tasks depend only on offsets and options, and not on a
query's filters or on the current files.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq import Slice, TopicDeleted
from jjq.history.stretches import Stretch
from jjq.scans.dividing import plan_pieces
from jjq.scans.feed_ranges import stretch_scan
from jjq.scans.history import replaced_topic_gone_error
from jjq.scans.scan import Scan
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.values import LONG_MAX
from pyspark_jjq.read import layouts, planning, table_tasks
from pyspark_jjq.read.feed_ranges import RoutedView
from pyspark_jjq.read.image_tasks import image_tasks
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.read.reader import SlicePartition, fill_tasks
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.scans import SparkLog
from pyspark_jjq.stores import open_store

_STEP_OPEN_BYTES = 256 << 10  # the cost of opening a step's topic, as the bytes that could be read instead


class _Step(NamedTuple):
    task: SlicePartition
    offset_count: int  # before a filter has pruned any


def partitions_on_route(view: RoutedView) -> list[int]:
    """Return the partitions that any topic of the route has. A replacement may have removed some."""
    former_partitions = (*stretch.end.partitions for stretch in view.route if stretch.end is not None)
    return sorted({*view.offsets, *former_partitions})


def route_tasks(
    options: SourceOptions, rows: RowFormat, view: RoutedView, partitions: Sequence[int], policy: LossPolicy
) -> list[SlicePartition]:
    """Return the ordered tasks of a route's swaps and closed stretches."""
    planner = _StepPlanner(rows, view, partitions, policy)
    # minPartitions applies to the whole read, and not to each of many small corrections.
    step_options = replace(options, min_partitions=None)
    steps = list(planner.plan(step_options))
    tasks = _pack(steps, options.max_records_per_partition)
    if steps and options.min_partitions is not None and len(tasks) < options.min_partitions:
        even_share = max(1, sum(step.offset_count for step in steps) // options.min_partitions)
        max_records = min(even_share, options.max_records_per_partition or even_share)
        steps = list(planner.plan(replace(step_options, max_records_per_partition=max_records)))
        tasks = _pack(steps, max_records)
    return tasks


class _StepPlanner:
    def __init__(self, rows: RowFormat, view: RoutedView, partitions: Sequence[int], policy: LossPolicy) -> None:
        self._rows = rows
        self._view = view
        self._partitions = partitions
        self._policy = policy

    def plan(self, options: SourceOptions) -> Iterator[_Step]:
        log = SparkLog.of(options, self._view, self._policy)
        feed = Scan(log.topic, partitions=self._partitions, with_base=True, changes=True, skip=log.skip)
        for stretch in self._view.route:
            if stretch.swap is not None:
                for task in image_tasks(options, stretch.swap, self._view.name, self._partitions, self._policy):
                    yield _Step(task, _count_offsets(task.value))
            if stretch.end is not None:
                try:
                    yield from self._plan_appends(options, feed, stretch)
                except TopicDeleted:
                    log.report_loss(replaced_topic_gone_error(log.topic))

    def _plan_appends(self, options: SourceOptions, feed: Scan, stretch: Stretch) -> list[_Step]:
        scan = stretch_scan(feed, stretch)
        if scan is None:
            return []
        store = open_store(options.path)
        log = SparkLog(store, store.topic_by_id(scan.topic.id).pinned(), self._policy)
        rows = replace(self._rows, topic_names={log.topic.id: self._view.name})
        scan = replace(scan, topic=log.topic)
        table_scans = plan_pieces(scan, log, rows.filter(log.topic), table_tasks.split_bytes(options))
        full_ranges = list(map(layouts.range_of, table_scans))
        layout = layouts.of_ranges(options, full_ranges, table_scans)
        unpruned_tasks = layouts.fill(layout, [[full_range] for full_range in full_ranges], ())
        steps = []
        for task, (unpruned_slices, _) in zip(
            fill_tasks(options, layout, (), table_scans), unpruned_tasks, strict=True
        ):
            task.value = tuple(replace(log_slice, topic=self._view.name) for log_slice in task.value)
            steps.append(_Step(task, _count_offsets(unpruned_slices)))
        return steps


def _count_offsets(slices: Collection[Slice]) -> int:
    return sum(log_slice.end - log_slice.start for log_slice in slices)


def _pack(steps: Sequence[_Step], max_records: int | None) -> list[SlicePartition]:
    """Join consecutive small steps into tasks."""
    groups: list[list[SlicePartition]] = []
    free_bytes = 0
    free_records = 0
    for task, offset_count in steps:
        size = _STEP_OPEN_BYTES + layouts.RECORD_BYTES * offset_count
        if size > free_bytes or offset_count > free_records:
            groups.append([])
            free_bytes = planning.TASK_BYTES_MIN
            free_records = max_records or LONG_MAX
        groups[-1].append(task)
        free_bytes -= size
        free_records -= offset_count
    return list(map(SlicePartition.of_steps, groups))
