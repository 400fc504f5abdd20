"""Reads scans and their parts."""

import functools
import heapq
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.errors import DamagedSegment, DataLoss, TopicDeleted
from jjq.filters.pruning import intersect, offset_ranges_of
from jjq.format.projection import output_schema
from jjq.format.sealed import BATCH_BYTES, rebatch
from jjq.model import Slice, TableRead, Where
from jjq.scans import erased_keys, latest, past, planning
from jjq.scans.merging import merge_snapshot_and_tail
from jjq.scans.scan import Part, Scan
from jjq.scans.source import LogAccess, TableSource


class PlannedLog(Protocol):
    """Reads slices that are already planned. Unlike a `LogAccess`, it may have a topic's definition without its store."""

    skip: bool  # whether lost records are skipped

    @property
    def topic(self) -> TopicState: ...

    def read(
        self, slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]: ...

    def strict(self) -> PlannedLog:
        """Returns a copy that raises an error for lost records instead of skipping them."""

    def with_store(self) -> LogAccess:
        """Returns access to the same topic through the store, and connects to the store if necessary."""


def resolve_and_check(requested_scan: Scan) -> Scan:
    """Points a scan at the topic that has its rows, and checks its columns and metadata against that topic."""
    if requested_scan.version is None:
        requested_scan.topic.refresh()
    scan = past.resolve_scan(requested_scan)
    if scan.topic is not requested_scan.topic:
        scan.topic.refresh()
    scan.selection()  # reports unknown columns before any planning error
    return scan


def open_scan(requested_scan: Scan) -> tuple[list[Part], pa.RecordBatchReader]:
    """Plans a scan, and returns its parts and a reader of their rows.

    A scan of an earlier time or version may read a topic that has since been replaced.
    """
    scan = resolve_and_check(requested_scan)
    scan = replace(scan, topic=scan.topic._fixed_handle())
    log = LogAccess(scan.topic, scan.skip)

    def attempt() -> tuple[list[Part], pa.RecordBatchReader]:
        parts = scan.topic._with_all_partitions(lambda: planning.plan(scan, log))
        if scan.version is not None:
            if not scan.current and not scan.with_base:
                planning.refuse_omitted_base(scan.topic, scan.start, scan.partitions)
            past.version_of(requested_scan.topic, scan.version)  # records may have been removed during planning
        user_schema, metadata = scan.selection()
        rows = read_parts(log, parts, user_schema, metadata, BATCH_BYTES, scan.where)
        return parts, pa.RecordBatchReader.from_batches(output_schema(user_schema, metadata), rows)

    try:
        return planning.retry_for_new_bases(scan.topic, attempt)
    except TopicDeleted:  # a swap may have come after the refresh
        if scan.topic._is_pinned:
            raise
    return open_scan(replace(requested_scan, topic=requested_scan.topic.pinned()))


def read_parts(
    log: LogAccess,
    parts: Sequence[Part],
    user: pa.Schema,
    metadata: Sequence[str],
    target_bytes: int,
    where: Where | None = None,
) -> Iterator[pa.RecordBatch]:
    """Returns the rows of `parts`, in the order of the parts. Each part must be of a different partition."""
    reads = []
    part_runs = itertools.groupby(parts, lambda part: (part.current, part.log is None, part.deletes))
    for (current, in_store, deletes), run in ((kind, list(group)) for kind, group in part_runs):
        request = TableRead([part.rows for part in run], user, tuple(metadata), log.skip, False, target_bytes, deletes)
        if in_store:
            reads.append(log.topic.read_table(request._replace(where=where, records=not current)))
        elif current:
            reads.append(_read_current_rows(log, run, request))
        else:
            reads.append(_read_records(log, run, request._replace(where=where)))
    return filter(len, itertools.chain(*reads))


def read_planned_parts(
    log: PlannedLog, parts: Sequence[Part], user: pa.Schema, metadata: Sequence[str], target_bytes: int
) -> Iterator[pa.RecordBatch]:
    """Yields what `read_parts` would, for parts that do not have `needs_store` set."""
    for (current, deletes), group in itertools.groupby(parts, lambda part: (part.current, part.deletes)):
        run = list(group)
        if current:
            ranges = [part.rows for part in run]
            request = TableRead(ranges, user, tuple(metadata), log.skip, False, target_bytes, deletes)
            batches = _read_current_rows(log, run, request)
        else:
            slices = [*_slices_after_base(part) for part in run]
            batches = log.read(slices, user, metadata)
        yield from filter(len, batches)


def _slices_after_base(part: Part) -> list[Slice]:
    start_offset = max(part.base_end or 0, part.first)
    return intersect(part.log or (), [(start_offset, part.rows.end)])


def _merge_from_log(log: PlannedLog, parts: Sequence[Part], request: TableRead) -> Iterator[pa.RecordBatch]:
    return read_latest(
        log.topic,
        [*(part.log or ()) for part in parts],
        latest.read_before(latest.times_of(request.parts), log.read),
        request.user,
        request.metadata,
        candidates=[*intersect(part.log or (), part.rows.spans) for part in parts],
        skip_keyless=request.skip,
        keep_deletes=request.deletes,
        target_bytes=request.target_bytes,
    )


def _read_current_rows(log: PlannedLog, parts: Sequence[Part], request: TableRead) -> Iterator[pa.RecordBatch]:
    """Yields the current rows from the log. If those records move to a base meanwhile, it reads the rest from there."""
    names = [*request.user.names, *request.metadata]
    traced_request = request._replace(metadata=tuple(dict.fromkeys((*request.metadata, "_partition", "_offset"))))
    unread_parts = {part.rows.partition: part for part in parts}
    try:
        for batch in _merge_from_log(log.strict(), parts, traced_request):
            yield batch.select(names)
            _advance(unread_parts, batch)
    except DataLoss, DamagedSegment:
        request = request._replace(parts=[part.rows for part in unread_parts.values()])
        topic = log.with_store().topic
        topic.refresh()
        if topic._base_snapshots():
            yield from topic.read_table(request)
        elif log.skip:
            yield from _merge_from_log(log, list(unread_parts.values()), request)
        else:
            raise


def _advance(unread_parts: dict[int, Part], batch: pa.RecordBatch) -> None:
    """Moves the parts, which are keyed by partition, past the rows of `batch`."""
    for partition, run in latest.partition_runs(batch):
        part = unread_parts[partition]
        unread_parts[partition] = replace(part, rows=part.rows.after(run["_offset"][-1].as_py()), is_first=False)


def _read_records(log: LogAccess, parts: Sequence[Part], request: TableRead) -> Iterator[pa.RecordBatch]:
    """Yields the rows of the base snapshots, and then the records after them.

    If a newer base replaces records that are still unread, the read continues in that base.
    """
    names = [*request.user.names, *request.metadata]
    access = log.strict()
    has_failed = False
    request = request._replace(metadata=tuple(dict.fromkeys((*request.metadata, "_partition", "_offset"))))
    unread_parts = {part.rows.partition: part for part in parts}
    current_ends = base_snapshot_end_offsets(log.topic, parts)
    while True:
        unread_parts |= {
            p: _switch_to_base(log, unread_parts[p], end, is_forced=has_failed) for p, end in current_ends.items()
        }
        try:
            for batch in _read_bases_and_logs(access, list(unread_parts.values()), current_ends, request):
                yield batch.select(names)
                _advance(unread_parts, batch)
            return
        except DataLoss, DamagedSegment:
            previous_ends, current_ends, has_failed = current_ends, base_snapshot_end_offsets(log.topic, parts), True
            bases_are_unchanged = current_ends == previous_ends and all(
                unread_parts[p].base_end == end for p, end in current_ends.items()
            )
            if bases_are_unchanged:
                if access is log or not log.skip:
                    raise
                access = log  # no base has the missing records, so they may be skipped


def base_snapshot_end_offsets(topic: TableSource, parts: Sequence[Part]) -> dict[int, int]:
    """Where the parts' bases end now, unless that is beyond their ranges."""
    limits = {part.rows.partition: part.rows.end for part in parts if part.base_end is not None}
    return (
        {p: base.end for p, base in topic._base_snapshots().items() if base.end <= limits.get(p, -1)} if limits else {}
    )


def check_base_stays(log: LogAccess, part: Part, end: int) -> None:
    """Reports a loss if the base that ends at `end` has replaced records of a fixed part."""
    if part.is_fixed and (planned_end := part.base_end or 0) < end and part.rows.spans and part.first < end:
        consequence = "after the DataFrame's first use, so their changes are gone; call load() again"
        log.report_loss(_history_expired_error(log, part, planned_end, end, consequence))


def _history_expired_error(
    log: LogAccess, part: Part, start_offset: int, end_offset: int, consequence: str
) -> DataLoss:
    return DataLoss(
        f"the history of topic {log.topic.name!r} passed offsets {start_offset} to {end_offset - 1} of partition "
        f"{part.rows.partition} {consequence}",
        topic=log.topic.name,
        partition=part.rows.partition,
        asked=start_offset,
        earliest=end_offset,
        lost=end_offset - start_offset,
    )


def _switch_to_base(log: LogAccess, part: Part, end: int, *, is_forced: bool) -> Part:
    """Returns `part` changed to read the base snapshot that ends at `end`, instead of the records that it replaced.

    The snapshot lacks the deletes among those records. If such a delete may apply to a row that was already returned,
    the part stays unchanged. With `is_forced`, because the records' files are gone, it switches anyway and reports data
    loss.
    """
    check_base_stays(log, part, end)
    replaced_start = max(part.first, part.base_end or 0)
    replaced_end = min(end, part.rows.spans[-1][1] if part.rows.spans else 0)
    may_miss_deletes = not part.is_first and max(replaced_start, part.deletes_from) < replaced_end
    if may_miss_deletes:
        if not is_forced:
            return part
        log.report_loss(
            _history_expired_error(
                log,
                part,
                replaced_start,
                replaced_end,
                "during the read, so deletes may be missing; run the query again",
            )
        )
    return replace(part, base_end=end)


def _read_bases_and_logs(
    log: LogAccess, parts: Sequence[Part], current_ends: Mapping[int, int], request: TableRead
) -> Iterator[pa.RecordBatch]:
    """Yields each part's rows from its base snapshot and then from its log. `current_ends` are the snapshots' ends."""
    base_parts = []
    log_parts = []
    slices = []
    for part in parts:
        base_end = part.base_end or 0
        if offset_ranges := tuple((start, min(end, base_end)) for start, end in part.rows.spans if start < base_end):
            base_parts.append(
                part.rows._replace(end=current_ends.get(part.rows.partition, base_end), spans=offset_ranges)
            )
        if log_slices := _slices_after_base(part):
            log_parts.append(part.rows._replace(spans=offset_ranges_of(log_slices)))
            slices += log_slices
    reads = []
    if base_parts:  # without a declared key, the records that have no key are rows too
        reads.append(log.topic.read_table(request._replace(parts=base_parts, unfiltered=not log.topic.key)))
    if slices and request.where is not None:
        reads.append(log.topic.read_table(request._replace(parts=log_parts, records=True)))
    elif slices:
        reads.append(log.read(slices, request.user, request.metadata))
    yield from in_order_of(parts, reads)


def in_order_of(parts: Sequence[Part], reads: Sequence[Iterator[pa.RecordBatch]]) -> Iterator[pa.RecordBatch]:
    """Merges reads that each follow the parts' order and have `_partition`, so that a new base reorders no rows."""
    if len(parts) < 2 or len(reads) < 2:
        return itertools.chain(*reads)
    rank = {part.rows.partition: index for index, part in enumerate(parts)}
    runs = [(*latest.partition_runs(batch) for batch in read) for read in reads]
    return (rows for _, rows in heapq.merge(*runs, key=lambda run: rank[run[0]]))


def read_latest(
    topic: TopicState,
    slices: Sequence[Slice],
    read: latest.ReadSlices,
    user_schema: pa.Schema,
    metadata: Sequence[str] = (),
    *,
    candidates: Sequence[Slice] | None = None,
    skip_keyless: bool = False,
    keep_deletes: bool = False,
    target_bytes: int = BATCH_BYTES,
) -> Iterator[pa.RecordBatch]:
    """Yields the latest row of each key, in offset order, with the columns of `user_schema` followed by `metadata`.

    `slices` must not be pruned by a filter, or older rows would take the place of the pruned rows. Pass pruned slices
    as `candidates` instead: only the latest rows within them are read. A record without a key raises InvalidArgument,
    or is left out with a warning if `skip_keyless` is set. With `keep_deletes`, the result is each key's last change.
    """
    merge_schema = columns = latest.with_delete_marker(topic, user_schema)
    for field in filter(None, (latest.integer_key(topic), latest.sequence_field(topic))):
        columns = columns if field.name in columns.names else columns.append(field)
    slice_runs = itertools.groupby(slices if candidates is None else candidates, lambda log_slice: log_slice.partition)
    ranges = {partition: offset_ranges_of(run) for partition, run in slice_runs}
    merge_metadata = tuple(dict.fromkeys((*metadata, "_offset")))
    for tail, read_tail in latest.by_partition(slices, read, columns, (*metadata, "_key")):
        report = functools.partial(erased_keys.report_keyless, topic, tail, read, skip=skip_keyless)
        rows = merge_snapshot_and_tail(
            topic,
            None,
            tail,
            read_tail,
            ranges.get(tail[0].partition, ()),
            merge_schema,
            merge_metadata,
            on_keyless=report,
        )
        result_batches = (batch if keep_deletes else latest.without_deletes(topic, batch) for batch in rows)
        yield from rebatch((batch.select([*user_schema.names, *metadata]) for batch in result_batches), target_bytes)
