"""Divides micro-batches into tasks, so that a repeat has the same rows in each task.

A large micro-batch is divided by its stored sizes when its end is chosen. Maintenance changes those, so the end also
records the result: `"tasks":[[[["t",0,1200],["t",1,990]],…]]`. It has a layout for each `PlannedRead`, which
lists the topic, partition and first offset of each task's runs. Without it, the offsets alone decide.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from pyspark.sql.datasource import InputPartition

from jjq import InvalidArgument, JjqError, Slice
from jjq.base.checks import short_repr
from jjq.scans.dividing import Divided
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import layouts, planning
from pyspark_jjq.read.event_time.column import TimeRange
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.read.reader import fill_tasks

_TASKS = "tasks"


class PlannedRead(NamedTuple):
    """The records of a micro-batch, or those of them that `time_range` selects."""

    unpruned_ranges: Sequence[Slice]
    slices: Sequence[Sequence[Slice]]
    table_scans: Sequence[Divided] = ()
    time_range: TimeRange | None = None


class _CachedPlan(NamedTuple):
    """A plan that was made when the end of its micro-batch was chosen."""

    start: StreamOffsets
    end: StreamOffsets
    reads: Sequence[PlannedRead]


class StreamTasks:
    def __init__(
        self, options: SourceOptions, plan: Callable[[StreamOffsets, StreamOffsets], Sequence[PlannedRead]]
    ) -> None:
        self._options = options
        self._plan = plan
        self._record_bytes: float | None = None  # in the last plan
        self._cached_plan: _CachedPlan | None = None

    def to_checkpoint(self, start: StreamOffsets, end: StreamOffsets) -> dict[str, Any]:
        """Return the JSON that Spark stores for a micro-batch's end.

        A large micro-batch is planned now, and the JSON includes its task layout, so that a repeat has the same tasks.
        The method `tasks` reuses that plan.
        """
        # Layouts refer to topics by name, because a correction may change a topic's ID before a repeat.
        names = {topic.id: name for name, topic in end.topics.items()}
        start = start.with_topic_names(names)
        end_json = end.to_json()
        if end.crossed_names:
            return end_json  # what the swap has stored decides its tasks
        if start.backlog is not None and any(topic.id not in names for topic in start.backlog.until.values()):
            return end_json  # a topic was replaced, and only the caller of `tasks` can move the start to its successor
        # The offsets of a range of event time say little about its size, so such a micro-batch is always planned.
        by_time = start.backlog is not None or end.backlog is not None
        is_probably_small = (
            not by_time
            and self._record_bytes is not None
            and _is_small(_count_records(start, end) * self._record_bytes)
        )
        if is_probably_small:
            return end_json
        try:
            reads = self._plan_and_measure(start, end)
        except JjqError:  # `tasks` reports the error, unless it was transient
            return end_json
        if not by_time and _is_small(_count_records(start, end) * (self._record_bytes or 0)):
            return end_json
        # A layout has a task even without rows, because a repeat may prune less.
        task_layouts = [layouts.of_sizes(self._options, read.slices, read.table_scans) or [[]] for read in reads]
        end_json[_TASKS] = [
            [[[names[topic], p, first] for topic, p, first in task] for task in layout] for layout in task_layouts
        ]
        self._cached_plan = _CachedPlan(start, StreamOffsets.from_json(end_json), reads)
        return end_json

    def tasks(self, start: StreamOffsets, end: StreamOffsets, end_json: Mapping[str, Any]) -> list[InputPartition]:
        """Return the tasks of a micro-batch. `end_json` is the checkpoint form of its end."""
        cached_plan = self._cached_plan
        self._cached_plan = None
        if cached_plan is not None and cached_plan.start == start and cached_plan.end == end:
            reads = cached_plan.reads
        else:
            reads = self._plan_and_measure(start, end)
        if _TASKS in end_json:
            task_layouts = _parse_layouts(end_json[_TASKS], end, len(reads))
        else:
            task_layouts = [layouts.of_ranges(self._options, read.unpruned_ranges, read.table_scans) for read in reads]
        return [
            *fill_tasks(self._options, layout, read.slices, read.table_scans, time_range=read.time_range)
            for layout, read in zip(task_layouts, reads, strict=True)
        ]

    def _plan_and_measure(self, start: StreamOffsets, end: StreamOffsets) -> Sequence[PlannedRead]:
        """Plan a micro-batch, and remember the average size of its records."""
        reads = self._plan(start, end)
        logs = [log for read in reads for log in (*read.slices, *(table.pieces for table in read.table_scans))]
        slices = [*log for log in logs]
        records = sum(log_slice.end - log_slice.start for log_slice in slices)
        if records:
            size = sum(log_slice.bytes for log_slice in slices)
            size += sum(planning.OBJECT_OPEN_BYTES for log_slice in slices if log_slice.cold_url)
            self._record_bytes = max(layouts.RECORD_BYTES, size / records)
        elif self._record_bytes is None and any(read.unpruned_ranges for read in reads):  # a filter left nothing
            self._record_bytes = layouts.RECORD_BYTES
        return reads


def _is_small(size: float) -> bool:
    """Return whether a micro-batch has so few bytes that their distribution does not matter."""
    return size < 2 * planning.PACKED_BYTES


def _count_records(start: StreamOffsets, end: StreamOffsets) -> int:
    """Count the records between two offsets."""
    count = 0
    for name, topic in end.topics.items():
        start_positions = [offsets[name] for offsets in (start.topics, end.since) if name in offsets]
        first_offsets = {
            p: position.offset
            for entry in start_positions
            if entry.id == topic.id
            for p, position in entry.partitions.items()
        }
        count += sum(max(0, position.offset - first_offsets.get(p, 0)) for p, position in topic.partitions.items())
    return count


def _parse_layouts(tasks_json: Any, end: StreamOffsets, count: int) -> list[layouts.Layout]:
    """Parse the `count` layouts of a checkpoint's offsets. Raises InvalidArgument."""
    try:
        task_layouts: list[layouts.Layout] = [
            [[layouts.OffsetRun(end.topics[name].id, int(p), int(first)) for name, p, first in task] for task in layout]
            for layout in tasks_json
        ]
        if len(task_layouts) == count:
            return task_layouts
    except KeyError, TypeError, ValueError:
        pass
    raise InvalidArgument(
        f"the checkpoint's offsets have invalid tasks: {short_repr(tasks_json)}; restore the checkpoint"
    )
