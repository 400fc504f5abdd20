"""Measures the stored bytes of a backlog, for maxBytesPerTrigger."""

from collections.abc import Mapping

from jjq import Slice, TopicDeleted
from jjq.history.stretches import StreamPosition
from pyspark_jjq.read import limits
from pyspark_jjq.stores import TopicView, release_readers

# Rows measured first under a byte limit. The step quadruples until the limit is reached.
FIRST_STEP_ROWS = 4096


def measure(
    max_bytes: int,
    views: Mapping[str, TopicView],
    start_positions: Mapping[limits.TopicPartition, StreamPosition],
    rows: limits.RowCounts,
) -> limits.SizeRuns:
    """Measure the backlog as (rows, bytes) per segment. Lost rows count as zero bytes."""
    runs_by_key: dict[limits.TopicPartition, list[tuple[int, int]]] = {}
    for name, view in views.items():
        start_offsets = {p: start_positions[name, p].offset for p in view.offsets if (name, p) in rows}
        end_offsets = {p: start + rows[name, p] for p, start in start_offsets.items()}
        runs = _measure_runs(max_bytes, view, start_offsets, end_offsets)
        runs_by_key |= {(name, p): partition_runs for p, partition_runs in runs.items()}
    release_readers(views[name] for name, _ in rows)
    return {key: runs_by_key[key] for key in rows}


def _measure_runs(
    max_bytes: int, view: TopicView, start_offsets: Mapping[int, int], end_offsets: Mapping[int, int]
) -> dict[int, list[tuple[int, int]]]:
    """Return each partition's runs: the (rows, bytes) of its consecutive slices, and of the gaps between them.

    It measures only as much as fits in one micro-batch, so that a long backlog is not planned on every trigger.
    """
    runs: dict[int, list[tuple[int, int]]] = {p: [] for p in start_offsets}
    cursors = dict(start_offsets)
    free_bytes = dict.fromkeys(start_offsets, max_bytes)
    step = FIRST_STEP_ROWS
    while True:
        windows = {
            p: (cursors[p], min(end, cursors[p] + step))
            for p, end in end_offsets.items()
            if cursors[p] < end and free_bytes[p] >= 0
        }
        if not windows:
            return runs
        for p, slices in zip(windows, plan_remaining(view, windows), strict=True):
            for log_slice in slices:
                lost_before = log_slice.start - cursors[p]
                if lost_before > 0:
                    runs[p].append((lost_before, 0))
                runs[p].append((log_slice.end - log_slice.start, log_slice.bytes))
                cursors[p] = log_slice.end
                free_bytes[p] -= log_slice.bytes
            _, stop = windows[p]
            lost_after = stop - cursors[p]
            if lost_after > 0:
                runs[p].append((lost_after, 0))
            cursors[p] = stop
        step *= 4


def plan_remaining(view: TopicView, windows: Mapping[int, tuple[int, int]]) -> list[list[Slice]]:
    """Plan the records that still exist in each partition's range, in one request unless some are lost."""
    requests = [
        (p, start, view.offsets[p].lineage, end, view.offsets[p].lineage) for p, (start, end) in windows.items()
    ]
    try:
        slice_groups = []
        for p, slices in zip(windows, view.reader.plan_all(requests), strict=True):
            if slices is None:
                start, end = windows[p]
                slices = view.reader.plan(p, start, end, skip_lost=True)
            slice_groups.append(slices)
        return slice_groups
    except TopicDeleted:
        return [[] for _ in windows]
