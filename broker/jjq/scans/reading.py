"""Reads scans and their parts."""

from __future__ import annotations

import functools
import heapq
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.errors import DamagedSegment, DataLoss, TopicDeleted
from jjq.filters.pruning import intersect, spans_of
from jjq.format.projection import output_schema
from jjq.format.sealed import BATCH_BYTES, rebatch
from jjq.model import Slice, TableRead
from jjq.scans import erased_keys, latest, past, planning
from jjq.scans.merging import merged
from jjq.scans.scan import Part, Scan
from jjq.scans.source import LogAccess, TableSource


def open_scan(given: Scan) -> tuple[list[Part], pa.RecordBatchReader]:
    """Plans a scan, and returns its parts and their rows. Those of an earlier table may be from a replaced topic."""
    if given.version is None:
        given.topic.refresh()
    scan = past.resolve_scan(given)
    if scan.topic is not given.topic:
        scan.topic.refresh()
    scan.selection()  # reports unknown columns before any planning error
    scan = replace(scan, topic=scan.topic._fixed())
    log = LogAccess(scan.topic, scan.skip)

    def attempt() -> tuple[list[Part], pa.RecordBatchReader]:
        parts = scan.topic._with_all_partitions(lambda: planning.plan(scan, log))
        if scan.version is not None:
            if not scan.current:
                planning.refuse_omitted_base(scan.topic, scan.start, scan.partitions)
            past.version_of(given.topic, scan.version)  # records may have been removed during planning
        user, metadata = scan.selection()
        rows = read_parts(log, parts, user, metadata, BATCH_BYTES, scan.where)
        return parts, pa.RecordBatchReader.from_batches(output_schema(user, metadata), rows)

    try:
        return planning.retry_for_new_bases(scan.topic, attempt)
    except TopicDeleted:  # a swap may have come after the refresh
        if scan.topic._is_pinned:
            raise
    return open_scan(replace(given, topic=given.topic.pinned()))


def read_parts(
    log: LogAccess,
    parts: Sequence[Part],
    user: pa.Schema,
    metadata: Sequence[str],
    target_bytes: int,
    where: str | None = None,
) -> Iterator[pa.RecordBatch]:
    """The rows of parts of distinct partitions, in their order.

    Unless one `needs_store`, only the topic's definition is used.
    """
    found = []
    kinds = itertools.groupby(parts, lambda each: (each.current, each.log is None, each.deletes))
    for (current, in_store, deletes), own in ((kind, list(group)) for kind, group in kinds):
        request = TableRead([each.rows for each in own], user, tuple(metadata), log.skip, False, target_bytes, deletes)
        if in_store:
            found.append(log.topic.read_table(request._replace(where=where, records=not current)))
        elif current:
            found.append(_from_log(log, own, request))
        else:
            found.append(_records(log, own, request))
    return filter(len, itertools.chain(*found))


def _from_log(log: LogAccess, parts: Sequence[Part], request: TableRead) -> Iterator[pa.RecordBatch]:
    return read_latest(
        log.topic,
        [piece for each in parts for piece in each.log or ()],
        latest.read_before(latest.times_of(request.parts), log.read),
        request.user,
        request.metadata,
        candidates=[piece for each in parts for piece in intersect(each.log or (), each.rows.spans)],
        skip_keyless=request.skip,
        keep_deletes=request.deletes,
        target_bytes=request.target_bytes,
    )


def _records(log: LogAccess, parts: Sequence[Part], request: TableRead) -> Iterator[pa.RecordBatch]:
    """The rows of the bases, and then the records after them. A read that a base overtakes continues in that base."""
    names = [*request.user.names, *request.metadata]
    access = log.strict()
    has_failed = False
    request = request._replace(metadata=tuple(dict.fromkeys((*request.metadata, "_partition", "_offset"))))
    left = {each.rows.partition: each for each in parts}
    ends = base_ends(log.topic, parts)
    while True:
        left |= {p: _with_base(log, left[p], end, is_forced=has_failed) for p, end in ends.items()}
        try:
            for batch in _bases_and_logs(access, list(left.values()), ends, request):
                yield batch.select(names)
                for p, own in latest.partition_runs(batch):
                    left[p] = replace(left[p], rows=left[p].rows.after(own["_offset"][-1].as_py()), is_first=False)
            return
        except (DataLoss, DamagedSegment):
            seen, ends, has_failed = ends, base_ends(log.topic, parts), True
            if ends == seen and all(left[p].base_end == end for p, end in ends.items()):
                if access is log or not log.skip:
                    raise
                access = log  # no base has the missing records, so they may be skipped


def base_ends(topic: TableSource, parts: Sequence[Part]) -> dict[int, int]:
    """Where the parts' bases end now, unless that is beyond their ranges."""
    limits = {each.rows.partition: each.rows.end for each in parts if each.base_end is not None}
    return {p: base.end for p, base in topic._bases().items() if base.end <= limits.get(p, -1)} if limits else {}


def check_base_stays(log: LogAccess, part: Part, end: int) -> None:
    """Reports a loss if the base that ends at `end` has replaced records of a fixed part."""
    if part.is_fixed and (first := part.base_end or 0) < end and part.rows.spans and part.first < end:
        consequence = "after the DataFrame's first use, so their changes are gone; call load() again"
        log.lost(_base_passed(log, part, first, end, consequence))


def _base_passed(log: LogAccess, part: Part, first: int, last: int, consequence: str) -> DataLoss:
    return DataLoss(
        f"the history of topic {log.topic.name!r} passed offsets {first} to {last - 1} of partition "
        f"{part.rows.partition} {consequence}",
        topic=log.topic.name,
        partition=part.rows.partition,
        asked=first,
        earliest=last,
        lost=last - first,
    )


def _with_base(log: LogAccess, part: Part, end: int, *, is_forced: bool) -> Part:
    """Takes the base that ends at `end` in place of the records that it has replaced.

    The base lacks the deletes among those records, and a row that was already returned may need one. In that case,
    the read stays on the records for as long as their files remain.
    """
    check_base_stays(log, part, end)
    first = max(part.first, part.base_end or 0)
    last = min(end, part.rows.spans[-1][1] if part.rows.spans else 0)
    if not part.is_first and max(first, part.deletes_from) < last:
        if not is_forced:
            return part
        log.lost(
            _base_passed(log, part, first, last, "during the read, so deletes may be missing; run the query again")
        )
    return replace(part, base_end=end)


def _bases_and_logs(
    log: LogAccess, parts: Sequence[Part], ends: Mapping[int, int], request: TableRead
) -> Iterator[pa.RecordBatch]:
    wanted = []
    slices = []
    for each in parts:
        edge = each.base_end or 0
        if spans := tuple((first, min(last, edge)) for first, last in each.rows.spans if first < edge):
            wanted.append(each.rows._replace(end=ends.get(each.rows.partition, edge), spans=spans))
        slices += intersect(each.log or (), [(max(edge, each.first), each.rows.end)])
    reads = []
    if wanted:  # without a declared key, the records that have no key are rows too
        reads.append(log.topic.read_table(request._replace(parts=wanted, unfiltered=not log.topic.key)))
    if slices:
        reads.append(log.read(slices, request.user, request.metadata))
    yield from in_order_of(parts, reads)


def in_order_of(parts: Sequence[Part], reads: Sequence[Iterator[pa.RecordBatch]]) -> Iterator[pa.RecordBatch]:
    """Merges reads that each follow the parts' order and have `_partition`, so that a new base reorders no rows."""
    if len(parts) < 2 or len(reads) < 2:
        return itertools.chain(*reads)
    rank = {part.rows.partition: index for index, part in enumerate(parts)}
    runs = [(run for batch in read for run in latest.partition_runs(batch)) for read in reads]
    return (rows for _, rows in heapq.merge(*runs, key=lambda run: rank[run[0]]))


def read_latest(
    topic: TopicState,
    slices: Sequence[Slice],
    read: latest.Read,
    user: pa.Schema,
    metadata: Sequence[str] = (),
    *,
    candidates: Sequence[Slice] | None = None,
    skip_keyless: bool = False,
    keep_deletes: bool = False,
    target_bytes: int = BATCH_BYTES,
) -> Iterator[pa.RecordBatch]:
    """The surviving rows of each partition's slices in offset order, with the `user` columns followed by `metadata`.

    `slices` must not be pruned by a filter, or older rows would take the place of the pruned ones. `candidates` may
    be: only the survivors in those slices are read. A record without a key raises InvalidArgument, or is left out with
    a warning if `skip_keyless` is set. With `keep_deletes`, the result is each key's last change.
    """
    marked = columns = latest.with_marker(topic, user)
    for field in filter(None, (latest.integer_key(topic), latest.sequence_field(topic))):
        columns = columns if field.name in columns.names else columns.append(field)
    chosen = itertools.groupby(slices if candidates is None else candidates, lambda each: each.partition)
    spans = {p: spans_of(own) for p, own in chosen}
    stored = tuple(dict.fromkeys((*metadata, "_offset")))
    for own, read_own in latest.by_partition(slices, read, columns, (*metadata, "_key")):
        report = functools.partial(erased_keys.report_keyless, topic, own, read, skip=skip_keyless)
        rows = merged(topic, None, own, read_own, spans.get(own[0].partition, ()), marked, stored, on_keyless=report)
        kept = (each if keep_deletes else latest.without_deletes(topic, each) for each in rows)
        yield from rebatch((each.select([*user.names, *metadata]) for each in kept), target_bytes)
