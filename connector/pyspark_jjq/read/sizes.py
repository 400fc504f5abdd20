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
        own = {p: bases[name, p].offset for p in view.offsets if (name, p) in rows}
        runs = _runs_of(max_bytes, view, own, {p: at + rows[name, p] for p, at in own.items()})
        found |= {(name, p): each for p, each in runs.items()}
    release_readers(views[name] for name, _ in rows)
    return {key: found[key] for key in rows}


def _runs_of(
    max_bytes: int, view: TopicView, starts: Mapping[int, int], ends: Mapping[int, int]
) -> dict[int, list[tuple[int, int]]]:
    """Measure only as much as fits in one micro-batch, so that a long backlog is not planned on every trigger."""
    runs: dict[int, list[tuple[int, int]]] = {p: [] for p in starts}
    at = dict(starts)
    room = dict.fromkeys(starts, max_bytes)
    step = FIRST_STEP_ROWS
    while wanted := {p: (at[p], min(end, at[p] + step)) for p, end in ends.items() if at[p] < end and room[p] >= 0}:
        for (p, (_, stop)), slices in zip(wanted.items(), plan_remaining(view, wanted), strict=True):
            for each in slices:
                runs[p] += [(each.start - at[p], 0)] if each.start > at[p] else []
                runs[p].append((each.end - each.start, each.bytes))
                at[p], room[p] = each.end, room[p] - each.bytes
            runs[p] += [(stop - at[p], 0)] if stop > at[p] else []
            at[p] = stop
        step *= 4
    return runs


def plan_remaining(view: TopicView, wanted: Mapping[int, tuple[int, int]]) -> list[list[Slice]]:
    """Plan the records that still exist in each partition's range, in one request unless some are lost."""
    asked = [(p, start, view.offsets[p].lineage, end, view.offsets[p].lineage) for p, (start, end) in wanted.items()]
    try:
        return [
            view.reader.plan(p, *wanted[p], skip_lost=True) if slices is None else slices
            for p, slices in zip(wanted, view.reader.plan_all(asked), strict=True)
        ]
    except TopicDeleted:
        return [[] for _ in wanted]
