"""Reads a scan as a change feed. The store works out the images of a keyed topic's records; all other rows are inserts."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import InvalidArgument
from jjq.filters.language import parse_where
from jjq.filters.predicates import column_paths
from jjq.filters.pruning import Filter
from jjq.format.projection import output_schema
from jjq.format.sealed import BATCH_BYTES
from jjq.model import TableRead
from jjq.scans import history, planning
from jjq.scans.dividing import divide
from jjq.scans.feed_commits import (
    COMMIT_SOURCES,
    COMMIT_TYPES,
    COMMIT_VERSION,
    CommitColumns,
    check_commit_columns,
    check_version_order,
    ending_offsets,
    round_up_to_version,
    starting_offsets,
    with_closed_end,
)
from jjq.scans.feed_removals import PreviousRead, warn_of_removals
from jjq.scans.past import Gap, locate
from jjq.scans.reading import base_snapshot_end_offsets, check_base_stays, in_order_of, read_parts
from jjq.scans.reverted_topics import point_in_copy
from jjq.scans.scan import Part, Scan
from jjq.scans.source import LogAccess, TableSource

CHANGE_TYPE = "_change_type"
INSERT = "insert"


def feed_schema(user_schema: pa.Schema, metadata: Sequence[str]) -> pa.Schema:
    return output_schema(user_schema.append(pa.field(CHANGE_TYPE, pa.string())), metadata)


def check_feed(topic: TableSource) -> None:
    """Raises InvalidArgument if the topic's feed cannot be read."""
    if any(field.name.lower() == CHANGE_TYPE for field in topic.schema or ()):
        raise InvalidArgument(
            f"topic {topic.name!r} has its own column {CHANGE_TYPE}, which a change feed adds; read its records "
            "instead, or replace the topic with one in which that column has another name",
            topic=topic.name,
        )


def _offsets_at(topic: TableSource, point: ReadPoint, log: LogAccess) -> dict[int, int] | str:
    """Converts a read point to a position. If `log` accepts a data loss, returns the first possibly unread position."""
    if point.topic_id not in (topic.id, topic.row.table_id) and point.topic != topic.name:
        raise InvalidArgument(f"the read point is of topic {point.topic!r}, not {topic.name!r}", topic=topic.name)
    past = locate(topic, point, (Gap.REPLACED, Gap.EMPTIED, Gap.LOST))
    if past.gap is Gap.REPLACED and not any(point.ends.values()) and history.is_first_load(topic):
        return dict.fromkeys(range(topic.partitions), 0)
    if past.gap is not None:
        log.report_loss(history.feed_gap_error(topic, f"{past.gap.value} since the read point", past.partition))
    return past.end_offsets or "earliest"


def _resolve_positions(scan: Scan, log: LogAccess, first_version: int | None, last_version: int | None) -> Scan:
    """Converts read points and versions to offsets."""
    topic = scan.topic
    if (first_version is not None and scan.start != "earliest") or (last_version is not None and scan.end != "latest"):
        raise InvalidArgument("starting_version replaces start, and ending_version replaces end; remove one of them")
    check_version_order(first_version, last_version)
    if isinstance(scan.start, ReadPoint):
        scan = replace(scan, start=point_in_copy(topic.row, scan.start, needs_all_records=False))
    if isinstance(scan.end, ReadPoint):
        scan = replace(scan, end=point_in_copy(topic.row, scan.end, needs_all_records=False))
    if first_version is not None:
        scan = replace(scan, start=starting_offsets(log, first_version), from_point=True)
    elif isinstance(scan.start, ReadPoint):
        start = _offsets_at(topic, scan.start, log)
        if isinstance(start, dict) and not topic.key:
            warn_of_removals(topic, topic.offsets(), start, PreviousRead.from_point(scan.start))
        scan = replace(scan, start=start, from_point=True)
    if last_version is not None:
        return replace(scan, end=ending_offsets(log, last_version))
    return replace(scan, end=_offsets_at(topic, scan.end, log.strict())) if isinstance(scan.end, ReadPoint) else scan


def open_feed(scan: Scan, first_version: int | None = None, last_version: int | None = None) -> pa.RecordBatchReader:
    """Plans a scan that has `changes`, optionally limited to a range of versions, and returns its rows."""
    topic = scan.topic
    log = LogAccess(scan.topic, scan.skip)
    requested_metadata = scan.metadata or ()
    topic.refresh()
    check_feed(topic)
    check_commit_columns(topic, requested_metadata)
    topic._check_ranges(scan.start, scan.end, scan.partitions)
    is_point = isinstance(scan.end, ReadPoint)
    scan = _resolve_positions(scan, log, first_version, last_version)
    if scan.columns is not None:
        scan = replace(scan, columns=[name for name in scan.columns if name != CHANGE_TYPE])
    if scan.metadata is not None:
        scan = replace(scan, metadata=[name for name in requested_metadata if name not in COMMIT_TYPES])
    schema = feed_schema(*scan.selection())  # reports unknown columns before any planning error
    user_names = {name.lower() for name in topic.select(None).names}
    commit_fields = {name: pa.field(name, kind) for name, kind in COMMIT_TYPES.items() if name not in user_names}
    fields = commit_fields | {field.name: field for field in feed_schema(topic.select(None), tuple(METADATA_TYPES))}
    predicate = None if scan.where is None else parse_where(scan.where, fields)
    filter_names = [] if predicate is None else [path[0] for path in column_paths(predicate)]
    has_commits = not commit_fields.keys().isdisjoint([*requested_metadata, *filter_names])
    if scan.end == "latest" and (has_commits or first_version is not None):
        # End where a version ends, because the next read may start at the next version.
        end_offsets = {bounds.partition: bounds.end for bounds in topic.offsets()}
        scan = replace(scan, end=round_up_to_version(topic, end_offsets))
    elif has_commits and last_version is None:
        scan = with_closed_end(
            scan,
            is_point=is_point,
            shows_versions=COMMIT_VERSION in requested_metadata,
            by_version=first_version is not None,
        )
    parts = planning.retry_for_new_bases(topic, lambda: planning.plan(replace(scan, where=None), log))
    schema = feed_schema(*scan.selection())
    if predicate is None and not has_commits:
        return pa.RecordBatchReader.from_batches(schema, read_feed(log, parts, *scan.selection(), BATCH_BYTES))
    fields |= {field.name: field for field in schema}  # planning may have found newer columns
    used_names = [*schema.names, *filter_names]
    if has_commits:
        used_names.extend(COMMIT_SOURCES)
    stored_names = {name: name for name in used_names if name != CHANGE_TYPE and name not in commit_fields}
    if predicate is not None:
        parts = [part.only(part.pieces) for part in divide(topic, parts, Filter(predicate, stored_names), math.inf)]
    user_schema = pa.schema([fields[name] for name in stored_names if name not in METADATA_TYPES])
    metadata = [name for name in stored_names if name in METADATA_TYPES]
    rows = read_feed(log, parts, user_schema, metadata, BATCH_BYTES)
    if has_commits:
        ranges = {part.rows.partition: (part.first, part.rows.spans[-1][1]) for part in parts if part.rows.spans}
        rows = map(CommitColumns(log, ranges).add_to, rows)
    leading_names = [name for name in schema.names if name not in requested_metadata]
    names = list(dict.fromkeys([*leading_names, *requested_metadata]))
    if predicate:
        output_batches = (batch.select(names).filter(predicate.mask(batch)) for batch in rows)
    else:
        output_batches = (batch.select(names) for batch in rows)
    schema = pa.schema([fields[name] for name in names])
    return pa.RecordBatchReader.from_batches(schema, filter(len, output_batches))


def read_feed(
    log: LogAccess, parts: Sequence[Part], user: pa.Schema, metadata: Sequence[str], target_bytes: int
) -> Iterator[pa.RecordBatch]:
    """Yields the changes of `parts` with the columns of `feed_schema`. Each part must be of a different partition.

    The rows of a base snapshot become inserts. Changes in the gaps between a part's offset ranges may be included.
    """
    topic = log.topic
    schema = feed_schema(user, metadata)
    request = TableRead((), user, tuple(metadata) or ("_offset",), log.skip, target_bytes=target_bytes)
    parts = [part for part in parts if part.rows.spans]
    if not topic.key:
        yield from _as_inserts(read_parts(log, parts, user, request.metadata, target_bytes), schema)
        return
    current_base_ends = base_snapshot_end_offsets(topic, parts)
    base_parts = []
    change_parts = []
    for part in parts:
        rows = part.rows
        base_end = part.base_end or 0
        end = part.rows.spans[-1][1]
        if part.first == rows.start and current_base_ends.get(rows.partition, math.inf) <= end:
            # This part covers the entire current base snapshot, so using that snapshot affects no other part.
            base_end = current_base_ends[rows.partition]
            check_base_stays(log, part, base_end)
        if part.first < base_end:
            base_parts.append(rows._replace(end=base_end, spans=((part.first, min(base_end, end)),)))
        if (start := max(base_end, part.first)) < end:
            change_parts.append(rows._replace(end=end, spans=((start, end),)))
    if base_parts and change_parts:
        metadata = tuple(dict.fromkeys((*metadata, "_partition")))
        request = request._replace(metadata=metadata)
    reads = (
        [_as_inserts(topic.read_table(request._replace(parts=base_parts)), feed_schema(user, metadata))]
        if base_parts
        else []
    )
    if change_parts:
        reads.append(topic.read_table(request._replace(parts=change_parts, metadata=tuple(metadata), changes=True)))
    yield from (rows.select(schema.names) for rows in in_order_of(parts, reads) if len(rows))


def _as_inserts(batches: Iterable[pa.RecordBatch], schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    for rows in batches:
        columns = [pa.repeat(INSERT, len(rows)) if name == CHANGE_TYPE else rows[name] for name in schema.names]
        yield pa.RecordBatch.from_arrays(columns, schema=schema)
