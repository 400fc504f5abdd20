"""Measures the stored bytes of a backlog, for maxBytesPerTrigger."""

from __future__ import annotations

from collections.abc import Mapping

from jjq import Slice, TopicDeleted
from pyspark_jjq.read import limits
from pyspark_jjq.read.offsets import Position
from pyspark_jjq.stores import TopicView, release_readers

# Rows measured first under a byte limit. The step quadruples until the limit is reached.
FIRST_STEP_ROWS = 4096


def measure(
    max_bytes: int, views: Mapping[str, TopicView], bases: Mapping[limits.TopicPartition, Position], rows: limits.Rows
) -> limits.Runs:
    """Measure the backlog as (rows, bytes) per segment. Lost rows count as zero bytes."""
    found: dict[limits.TopicPartition, list[tuple[int, int]]] = {}
    for name, view in views.items():
        starts = {p: bases[name, p].offset for p in view.offsets if (name, p) in rows}
        ends = {p: start + rows[name, p] for p, start in starts.items()}
        runs = _runs_of(max_bytes, view, starts, ends)
        found |= {(name, p): partition_runs for p, partition_runs in runs.items()}
    release_readers(views[name] for name, _ in rows)
    return {key: found[key] for key in rows}


def _runs_of(
    max_bytes: int, view: TopicView, starts: Mapping[int, int], ends: Mapping[int, int]
) -> dict[int, list[tuple[int, int]]]:
    """Return each partition's runs: the (rows, bytes) of its consecutive slices, and of the gaps between them.

    It measures only as much as fits in one micro-batch, so that a long backlog is not planned on every trigger.
    """
    runs: dict[int, list[tuple[int, int]]] = {p: [] for p in starts}
    at = dict(starts)
    room = dict.fromkeys(starts, max_bytes)
    step = FIRST_STEP_ROWS
    while True:
        wanted = {p: (at[p], min(end, at[p] + step)) for p, end in ends.items() if at[p] < end and room[p] >= 0}
        if not wanted:
            return runs
        for p, slices in zip(wanted, plan_remaining(view, wanted), strict=True):
            for piece in slices:
                lost_before = piece.start - at[p]
                if lost_before > 0:
                    runs[p].append((lost_before, 0))
                runs[p].append((piece.end - piece.start, piece.bytes))
                at[p] = piece.end
                room[p] -= piece.bytes
            _, stop = wanted[p]
            lost_after = stop - at[p]
            if lost_after > 0:
                runs[p].append((lost_after, 0))
            at[p] = stop
        step *= 4


def plan_remaining(view: TopicView, wanted: Mapping[int, tuple[int, int]]) -> list[list[Slice]]:
    """Plan the records that still exist in each partition's range, in one request unless some are lost."""
    asked = [(p, start, view.offsets[p].lineage, end, view.offsets[p].lineage) for p, (start, end) in wanted.items()]
    try:
        planned = []
        for p, slices in zip(wanted, view.reader.plan_all(asked), strict=True):
            if slices is None:
                start, end = wanted[p]
                slices = view.reader.plan(p, start, end, skip_lost=True)
            planned.append(slices)
        return planned
    except TopicDeleted:
        return [[] for _ in wanted]
