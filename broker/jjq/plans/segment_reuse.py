"""Fills a draft with a topic's records. The writer rewrites the segments that change; the store reuses the rest."""

from __future__ import annotations

import bisect
import functools
import itertools
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TypeVar

import pyarrow as pa

from jjq.base.checks import counted
from jjq.config import DAY_US, TopicConfig
from jjq.model import Slice, StagedFile, visible_name
from jjq.plans.copies import RecordScan, stage_records
from jjq.plans.target import WriteStore
from jjq.scans.dividing import Divided

ChangedOffsets = tuple[int, pa.Array]  # a partition, and ascending offsets in it
Item = TypeVar("Item")
# These limits keep each request to a broker short.
_REQUEST_FILES = 2000
_REQUEST_BYTES = 8 << 30
_log = logging.getLogger("jjq.topic")


def copy_records(
    store: WriteStore,
    draft: str,
    records: RecordScan,
    files: list[StagedFile],
    changed_offsets: Iterable[ChangedOffsets] = (),
    rewrite: Callable[[RecordScan], Iterable[pa.RecordBatch]] = RecordScan.read_for_copy,
    *,
    keeps_age: bool = True,
    before_fill: Callable[[Counter[int]], None] | None = None,
) -> None:
    """Copy records to an empty draft, reusing unchanged segments where the store can.

    Files that are only staged are added to `files`, which the caller must commit.

    `rewrite` gets at least the segments that contain one of `changed_offsets`, in several calls but in order within
    each partition. `before_fill` gets the number of copied rows by partition, while the draft is still empty.
    """
    tasks = records.plan()
    target = store.topic(draft)
    can_reuse = store.backend.features().keeps_segments and not records.reads_current_rows
    keeps_age = keeps_age and can_reuse and store.backend.features().keeps_ages
    if not keeps_age and target.config.retention_us is not None:
        _log.warning(
            "the records of topic %r are copied, so their retention starts again; `jjq topic trim` removes them earlier",
            visible_name(draft),
        )
    changed_slices = (
        _find_changed_slices(tasks, changed_offsets)
        if can_reuse
        else {log_slice for task in tasks for log_slice in task.pieces}
    )
    rows_done = 0
    total_rows = sum(
        task.rows_in(log_slice) for task in tasks for log_slice in task.pieces if log_slice in changed_slices
    )

    def report_progress(rows: int, *_: object) -> None:
        records.progress(rows_done + rows, total_rows, counted(rows_done + rows, "row"))

    draft_files = list[StagedFile | Slice]()
    initial_file_count = len(files)
    source_end_offsets = dict[str, int]()
    group = functools.partial(age_group, target.config if keeps_age else None)
    for reused_slices, runs in plan_copy_passes(
        [task.pieces for task in tasks], lambda log_slice: group(log_slice) if log_slice in changed_slices else None
    ):
        draft_files += reused_slices
        if run_tasks := [replace(task, pieces=run) for task, run in zip(tasks, runs, strict=True) if run]:
            first_index = len(files)
            stage_records(
                store.stage, target, rewrite(records._replace(tasks=run_tasks, progress=report_progress)), files
            )
            draft_files += files[first_index:]
            end_offsets = {run[-1].partition: run[-1].end for run in runs if run}
            source_end_offsets |= {
                file.uuid: end_offsets[file.partition] for file in files[first_index:] if file.partition in end_offsets
            }
            rows_done += sum(task.rows_in(log_slice) for task in run_tasks for log_slice in task.pieces)
    if before_fill is not None:
        row_counts = Counter[int]()
        for file in draft_files:
            row_counts[file.partition] += file.end - file.start if isinstance(file, Slice) else file.rows
        before_fill(row_counts)
    has_reused_slices = len(draft_files) > len(files) - initial_file_count
    if has_reused_slices or (keeps_age and draft_files):
        for request in _split_into_requests(draft_files):
            store.backend.fill_draft(target.id, records.topic.id, request, source_end_offsets if keeps_age else None)
        del files[initial_file_count:]


def age_group(config: TopicConfig | None, log_slice: Slice) -> int:
    """Return a number that is equal for slices of about the same age.

    Only neighbours in one group may be rewritten together, because a file has the age of its newest record. `config` is
    None if the records do not keep their age.
    """
    if config is None:
        return 0
    limits = config.retention_us, config.retention_bytes, config.retention_segments, config.history_us
    if any(limits) or config.local_retention_us or log_slice.segment is None:  # a broker does not describe its segments
        return log_slice.start
    return log_slice.segment.appended_at // DAY_US


def plan_copy_passes(
    partitions: Sequence[Sequence[Item]], group: Callable[[Item], int | None]
) -> Iterator[tuple[list[Item], list[list[Item]]]]:
    """Divide a copy into passes. Yield each pass as the items to reuse, and one run to rewrite for each partition.

    `group` returns None for an item to reuse. A run is a series of adjacent items of the same group. A staged file must
    end with its run, so one pass, which uses one stage, takes at most one run of every partition.
    """

    def steps(items: Sequence[Item]) -> Iterator[tuple[list[Item], list[Item]]]:
        reused_items: list[Item] = []
        for key, run in itertools.groupby(items, group):
            if key is None:
                reused_items = list(run)
            else:
                yield reused_items, list(run)
                reused_items = []
        yield reused_items, []

    for step in itertools.zip_longest(*map(steps, partitions), fillvalue=(list[Item](), list[Item]())):
        yield [item for reused_items, _ in step for item in reused_items], [run for _, run in step]


def _find_changed_slices(tasks: Sequence[Divided], changed_offsets: Iterable[ChangedOffsets]) -> set[Slice]:
    """Return the slices that must be rewritten because they contain a changed offset.

    Slices of base snapshots are always included, because only segments can be reused.
    """
    changed_slices = {log_slice for task in tasks for log_slice in task.pieces if log_slice.start < task.log_start}
    slices_by_partition = {task.part.rows.partition: task.pieces for task in tasks}
    for partition, offsets in changed_offsets:
        slices = slices_by_partition.get(partition, ())
        position = 0
        while position < len(offsets):
            index = bisect.bisect_right(slices, offsets[position].as_py(), key=lambda log_slice: log_slice.end)
            if index == len(slices):
                break
            changed_slices.add(slices[index])
            position = bisect.bisect_left(offsets, slices[index].end, position, key=lambda offset: offset.as_py())
    return changed_slices


def _split_into_requests(draft_files: Sequence[StagedFile | Slice]) -> Iterator[list[StagedFile | Slice]]:
    """Split a draft's files into requests of limited size.

    The partitions take turns, so that the members of a pack, a file that partitions share, stay together. The store
    copies a pack only if one request has all its members.
    """
    files_by_partition: dict[int, list[StagedFile | Slice]] = {}
    for file in draft_files:
        files_by_partition.setdefault(file.partition, []).append(file)
    request = list[StagedFile | Slice]()
    size = 0
    layers = itertools.zip_longest(*files_by_partition.values())
    for file in (file for layer in layers for file in layer if file is not None):
        if len(request) == _REQUEST_FILES or size > _REQUEST_BYTES:
            yield request
            request = []
            size = 0
        request.append(file)
        size += file.bytes if isinstance(file, Slice) else 0
    yield request
