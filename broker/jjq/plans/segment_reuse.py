"""Fills a draft with a topic's records. The writer rewrites the segments that change; the store reuses the rest."""

import contextlib
import functools
import itertools
import logging
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.config import DAY_US, TopicConfig
from jjq.errors import JjqError
from jjq.model import Slice, StagedFile, visible_name
from jjq.plans.changed_slices import SliceKey
from jjq.plans.copies import RecordScan, stage_records
from jjq.plans.target import WriteStore
from jjq.plans.work import divide_slices, limited_to, run_all
from jjq.reports import Progress
from jjq.scans.dividing import Divided

Rewrite = Callable[[RecordScan], Iterable[pa.RecordBatch]]
# These limits keep each request to a broker short.
_REQUEST_FILES = 2000
_REQUEST_BYTES = 8 << 30
_PART_BYTES = 64 << 20  # of the segments that one part rewrites
_ROW_BYTES = 8  # added for each row, because rows that compress well still take time
_log = logging.getLogger("jjq.topic")


@dataclass
class Rewritten:
    """The files of each run of a `SegmentRewrite`, and the rows and uncompressed bytes in all of them."""

    files: list[list[StagedFile]] = field(default_factory=list)
    rows: int = 0
    bytes: int = 0


@dataclass(frozen=True)
class SegmentRewrite:
    """Stages some runs of segments for a draft. Each scan has at most one run of each partition, and ends its files."""

    draft: Topic
    scans: Sequence[RecordScan]
    rewrite: Rewrite = RecordScan.read_for_copy

    def __call__(self, store: WriteStore) -> Rewritten:
        result = Rewritten()

        def measured(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
            for batch in batches:
                result.rows += len(batch)
                result.bytes += batch.nbytes
                yield batch

        try:
            for scan in self.scans:
                result.files.append([])
                stage_records(store.stage, self.draft, measured(self.rewrite(scan)), result.files[-1])
        except BaseException:
            with contextlib.suppress(JjqError):  # maintenance removes leftovers
                store.discard([*files for files in result.files])
            raise
        return result


def divide_rewrite(tasks: Sequence[Divided], is_changed: Callable[[Slice], bool] = bool) -> list[list[Divided]]:
    """Divide the slices into groups, each with enough changed slices for one `SegmentRewrite`."""

    def weight(task: Divided, log_slice: Slice) -> int:
        return log_slice.bytes + _ROW_BYTES * task.rows_in(log_slice) if is_changed(log_slice) else 0

    return divide_slices(tasks, weight, _PART_BYTES)


def copy_records(
    store: WriteStore,
    draft: str,
    records: RecordScan,
    files: list[StagedFile],
    changed_slices: Container[SliceKey] = (),
    rewrite_for: Callable[[Sequence[Divided]], Rewrite] = lambda _: RecordScan.read_for_copy,
    *,
    keeps_age: bool = True,
    before_fill: Callable[[Counter[int]], None] | None = None,
) -> Rewritten:
    """Copy records to an empty draft, reusing unchanged segments where the store can. Return what was rewritten.

    Files that are only staged are added to `files`, which the caller must commit. `changed_slices` refer to
    `records.tasks`. `rewrite_for` is called with consecutive groups of those. Its result gets at least the group's
    changed slices, in several calls but in order within each partition, and must be picklable.
    `before_fill` gets the number of copied rows by partition, while the draft is still empty.
    """
    tasks = records.plan()
    target = store.topic(draft)
    can_reuse = not records.reads_current_rows
    keeps_age = keeps_age and can_reuse
    if not keeps_age and target.config.retention_us is not None:
        _log.warning(
            "the records of topic %r are copied, so their retention starts again; `jjq topic trim` removes them earlier",
            visible_name(draft),
        )
    log_starts = {task.part.rows.partition: task.log_start for task in tasks}

    def is_changed(log_slice: Slice) -> bool:
        is_in_base = log_slice.start < log_starts[log_slice.partition]  # only segments can be reused
        return not can_reuse or is_in_base or (log_slice.partition, log_slice.end) in changed_slices

    def group(log_slice: Slice) -> int | None:
        return age_group(target.config if keeps_age else None, log_slice) if is_changed(log_slice) else None

    total_rows = sum(task.rows_in(log_slice) for task in tasks for log_slice in filter(is_changed, task.pieces))
    rows_before = 0
    parts = []
    passes = []
    for part_tasks in divide_rewrite(tasks, is_changed):
        passes.append(list(plan_copy_passes([task.pieces for task in part_tasks], group)))
        scans = []
        for _, runs in passes[-1]:
            if run_tasks := [limited_to(task, run) for task, run in zip(part_tasks, runs, strict=True) if run]:
                progress = functools.partial(_report_progress, records.progress, rows_before, total_rows)
                scans.append(records._replace(tasks=run_tasks, progress=progress))
                rows_before += sum(task.rows_in(log_slice) for task in run_tasks for log_slice in task.pieces)
        parts.append(SegmentRewrite(target, scans, rewrite_for(part_tasks)))

    total = Rewritten()
    draft_files = list[StagedFile | Slice]()
    initial_file_count = len(files)
    source_end_offsets = dict[str, int]()
    for part_passes, rewritten in zip(passes, run_all(store, parts), strict=True):
        total.rows += rewritten.rows
        total.bytes += rewritten.bytes
        files_of_runs = iter(rewritten.files)
        for reused_slices, runs in part_passes:
            end_offsets = {run[-1].partition: run[-1].end for run in runs if run}
            new_files = next(files_of_runs) if end_offsets else []
            files += new_files
            draft_files += [*reused_slices, *new_files]
            source_end_offsets |= {
                file.uuid: end_offsets[file.partition] for file in new_files if file.partition in end_offsets
            }
    if before_fill is not None:
        row_counts = Counter[int]()
        for file in draft_files:
            row_counts[file.partition] += file.end - file.start if isinstance(file, Slice) else file.rows
        before_fill(row_counts)
    has_reused_slices = len(draft_files) > len(files) - initial_file_count
    if has_reused_slices or (keeps_age and draft_files):
        for request in _split_into_requests(draft_files):
            ids = (file.uuid for file in request if isinstance(file, StagedFile))
            end_offsets_by_id = {uuid: source_end_offsets[uuid] for uuid in ids if uuid in source_end_offsets}
            store.backend.fill_draft(target.id, records.topic.id, request, end_offsets_by_id if keeps_age else None)
        del files[initial_file_count:]
    return total


def _report_progress(progress: Progress, rows_before: int, total_rows: int, rows: int, *_: object) -> None:
    progress(rows_before + rows, total_rows, counted(rows_before + rows, "row"))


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


def plan_copy_passes[Item](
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
        yield [*reused_items for reused_items, _ in step], [run for _, run in step]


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
