"""Divides micro-batches into tasks, so that a repeat has the same rows in each task.

A large micro-batch is divided by its stored sizes when its end is chosen. Maintenance changes those, so the end also
records the result: `"tasks":[[[["t",0,1200],["t",1,990]],…]]`. It has a layout for each `Reading`, which
lists the topic, partition and first offset of each task's runs. Without it, the offsets alone decide.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from pyspark.sql.datasource import InputPartition

from jjq import InvalidArgument, JjqError, Slice
from jjq.integration import Divided, short_repr
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import layouts, planning
from pyspark_jjq.read.event_time.column import TimeRange
from pyspark_jjq.read.offsets import Offsets
from pyspark_jjq.read.reader import filled_tasks

_TASKS = "tasks"


class Reading(NamedTuple):
    """The records of a micro-batch, or of its part that `times` selects. `ranges` are its offsets before pruning."""

    ranges: Sequence[Slice]
    slices: Sequence[Sequence[Slice]]
    divided: Sequence[Divided] = ()
    times: TimeRange | None = None


class _Prepared(NamedTuple):
    """A plan that was made when the end of its micro-batch was chosen."""

    start: Offsets
    end: Offsets
    readings: Sequence[Reading]


class StreamTasks:
    def __init__(self, options: SourceOptions, plan: Callable[[Offsets, Offsets], Sequence[Reading]]) -> None:
        self._options = options
        self._plan = plan
        self._record_bytes: float | None = None  # in the last plan
        self._prepared: _Prepared | None = None

    def record(self, start: Offsets, end: Offsets) -> dict[str, Any]:
        """Return the checkpoint form of a micro-batch's end. A large one is planned now, and `tasks` reuses that plan."""
        names = {topic.id: name for name, topic in end.topics.items()}  # a correction may change an ID before a repeat
        start = start.renamed(names)
        saved = end.to_json()
        if start.backlog is not None and any(topic.id not in names for topic in start.backlog.until.values()):
            return saved  # a topic was replaced, and only the caller of `tasks` can move the start to its successor
        by_time = start.backlog is not None or end.backlog is not None  # its offsets say little about its records
        if not by_time and self._record_bytes is not None and _is_small(_records(start, end) * self._record_bytes):
            return saved
        try:
            readings = self._measured(start, end)
        except JjqError:  # `tasks` reports it, unless it was transient
            return saved
        if not by_time and _is_small(_records(start, end) * (self._record_bytes or 0)):
            return saved
        # A layout has a task even without rows, because a repeat may prune less.
        chosen = [layouts.of_sizes(self._options, reading.slices, reading.divided) or [[]] for reading in readings]
        saved[_TASKS] = [
            [[[names[topic], p, first] for topic, p, first in task] for task in layout] for layout in chosen
        ]
        self._prepared = _Prepared(start, Offsets.from_json(saved), readings)
        return saved

    def tasks(self, start: Offsets, end: Offsets, saved: Mapping[str, Any]) -> list[InputPartition]:
        """Return the tasks of a micro-batch. `saved` is the checkpoint form of its end."""
        prepared = self._prepared
        self._prepared = None
        if prepared is not None and prepared.start == start and prepared.end == end:
            readings = prepared.readings
        else:
            readings = self._measured(start, end)
        if _TASKS in saved:
            chosen = _parse(saved[_TASKS], end, len(readings))
        else:
            chosen = [layouts.of_ranges(self._options, reading.ranges, reading.divided) for reading in readings]
        return [
            task
            for layout, reading in zip(chosen, readings, strict=True)
            for task in filled_tasks(self._options, layout, reading.slices, reading.divided, times=reading.times)
        ]

    def _measured(self, start: Offsets, end: Offsets) -> Sequence[Reading]:
        """Plan a micro-batch, and remember the average size of its records."""
        readings = self._plan(start, end)
        logs = [log for reading in readings for log in (*reading.slices, *(table.pieces for table in reading.divided))]
        pieces = [piece for log in logs for piece in log]
        records = sum(piece.end - piece.start for piece in pieces)
        if records:
            size = sum(piece.bytes for piece in pieces)
            size += sum(planning.OBJECT_OPEN_BYTES for piece in pieces if piece.cold_url)
            self._record_bytes = max(layouts.RECORD_BYTES, size / records)
        elif self._record_bytes is None and any(reading.ranges for reading in readings):  # a filter left nothing
            self._record_bytes = layouts.RECORD_BYTES
        return readings


def _is_small(size: float) -> bool:
    """Return whether a micro-batch has so few bytes that their distribution does not matter."""
    return size < 2 * planning.PACKED_BYTES


def _records(start: Offsets, end: Offsets) -> int:
    """Count the records between two offsets."""
    count = 0
    for name, topic in end.topics.items():
        known = [offsets[name] for offsets in (start.topics, end.since) if name in offsets]
        firsts = {p: at.offset for own in known if own.id == topic.id for p, at in own.partitions.items()}
        count += sum(max(0, at.offset - firsts.get(p, 0)) for p, at in topic.partitions.items())
    return count


def _parse(saved: Any, end: Offsets, count: int) -> list[layouts.Layout]:
    """Parse the `count` layouts of a checkpoint's offsets. Raises InvalidArgument."""
    try:
        found: list[layouts.Layout] = [
            [[layouts.Run(end.topics[name].id, int(p), int(first)) for name, p, first in task] for task in layout]
            for layout in saved
        ]
        if len(found) == count:
            return found
    except (KeyError, TypeError, ValueError):
        pass
    raise InvalidArgument(f"the checkpoint's offsets have invalid tasks: {short_repr(saved)}; restore the checkpoint")
