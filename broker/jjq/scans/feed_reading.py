"""Plans and reads a change feed: the appends of each topic on its route, and the rows of the swaps between them."""

import functools
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.columns.evolution import convert_to_version
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import TopicDeleted
from jjq.filters.language import parse_where
from jjq.filters.predicates import column_paths
from jjq.filters.pruning import Filter
from jjq.format.sealed import BATCH_BYTES
from jjq.history.stretches import StreamPosition, Stretch, TopicPositions
from jjq.scans import history, planning
from jjq.scans.change_feed import CHANGE_TYPE, check_feed, feed_schema, read_feed
from jjq.scans.correction_images import ImagePart, plan_images, read_images
from jjq.scans.dividing import divide
from jjq.scans.feed_commits import (
    COMMIT_SOURCES,
    COMMIT_TYPES,
    COMMIT_VERSION,
    CommitColumns,
    check_commit_columns,
    ending_offsets,
    round_up_to_version,
    starting_offsets,
    with_closed_end,
)
from jjq.scans.feed_ranges import find_route, stretch_scan
from jjq.scans.feed_removals import PreviousRead, warn_of_removals
from jjq.scans.feed_route import Authorize, records_are_rows
from jjq.scans.past import Gap, locate
from jjq.scans.reverted_topics import point_in_copy
from jjq.scans.scan import Part, Scan
from jjq.scans.source import LogAccess, TableSource

type Batches = Iterator[pa.RecordBatch]


class Feed(NamedTuple):
    rows: pa.RecordBatchReader
    end: TopicPositions  # where the next read continues; in the current topic, it has only the selected partitions


def plan_feed(
    scan: Scan, first_version: int | None = None, last_version: int | None = None, *, authorize: Authorize | None = None
) -> Feed:
    """Plans a scan that has `changes`, optionally limited to a range of versions.

    The scan's start and end may also be read points or `TopicPositions`. If its handle is of a replaced topic and not
    pinned, the feed is that of the current one. `authorize` is called with the ID of each replaced topic that it opens.
    """
    while True:
        try:
            scan.topic.refresh()
            topic = scan.topic._fixed_handle()
            plan = functools.partial(
                _plan_current_feed, replace(scan, topic=topic), first_version, last_version, authorize
            )
            return topic._with_all_partitions(plan)
        except TopicDeleted:
            current_topic = None if _has_offsets(scan.start) or _has_offsets(scan.end) else _successor(scan.topic)
            if current_topic is None:
                raise
            scan = replace(scan, topic=current_topic)


def _has_offsets(position: Any) -> bool:
    """Whether a position has an offset, which is only valid in the topic of the caller's handle."""
    positions = position.values() if isinstance(position, Mapping) else [position]
    return any(isinstance(value, int) and value > 0 for value in positions)


def _successor(topic: TableSource) -> TableSource | None:
    """Returns a new handle of the topic that has replaced `topic`, if a feed may cross the swaps between them."""
    row = None if topic._is_pinned else topic._log.current_row()
    if row is None or row.id == topic.id or row.table_id != topic.row.table_id:
        return None
    successor = topic._handle_of(row).stay()
    return successor if records_are_rows(successor) else None


class _FeedRows:
    """Reads the columns that a feed's result, filter and commit columns need, and turns them into that result."""

    def __init__(self, scan: Scan) -> None:
        """Raises InvalidArgument for an unknown column."""
        topic = scan.topic
        self._requested_metadata = scan.metadata or ()
        if scan.columns is not None:
            scan = replace(scan, columns=[name for name in scan.columns if name != CHANGE_TYPE])
        if scan.metadata is not None:
            scan = replace(scan, metadata=[name for name in scan.metadata if name not in COMMIT_TYPES])
        self._scan = scan
        user_names = {name.lower() for name in topic.select(None).names}
        self._commit_fields = {
            name: pa.field(name, kind) for name, kind in COMMIT_TYPES.items() if name not in user_names
        }
        scan.selection()  # reports unknown columns before any planning error
        self._predicate = None if scan.where is None else parse_where(scan.where, self._all_fields())
        self._filter_names = [] if self._predicate is None else [path[0] for path in column_paths(self._predicate)]
        used_names = {*self._requested_metadata, *self._filter_names}
        self._commit_names = [name for name in self._commit_fields if name in used_names]
        self.has_commits = bool(self._commit_names)
        self.shows_versions = COMMIT_VERSION in self._requested_metadata
        self.fix_columns()

    def _all_fields(self) -> dict[str, pa.Field]:
        schema = feed_schema(self._scan.topic.select(None), tuple(METADATA_TYPES))
        return self._commit_fields | {field.name: field for field in schema}

    def fix_columns(self) -> None:
        """Adopts the topic's columns. Call it after planning, which may have found newer ones."""
        selected_schema = feed_schema(*self._scan.selection())
        fields = self._all_fields() | {field.name: field for field in selected_schema}
        used_names = dict.fromkeys([*selected_schema.names, *self._filter_names])
        if self.has_commits:
            used_names |= dict.fromkeys(COMMIT_SOURCES)
        stored_names = [name for name in used_names if name != CHANGE_TYPE and name not in self._commit_fields]
        self._user_schema = pa.schema([fields[name] for name in stored_names if name not in METADATA_TYPES])
        self._metadata = [name for name in stored_names if name in METADATA_TYPES]
        leading_names = [name for name in selected_schema.names if name not in self._requested_metadata]
        self._schema = pa.schema([fields[name] for name in dict.fromkeys([*leading_names, *self._requested_metadata])])

    def _filter(self, topic: TableSource) -> Filter | None:
        """Returns the filter by which `topic` can skip records. A replaced topic may lack some of the columns."""
        if self._predicate is None:
            return None
        own_fields = list(topic.select(None))
        names = [*(field.name for field in self._user_schema if field in own_fields), *self._metadata]
        return Filter(self._predicate, {name: name for name in names})

    def read_appends(self, log: LogAccess, parts: Sequence[Part]) -> Batches:
        """Returns the changes of planned records. Raises DataLoss at once if their versions are needed but gone."""
        if (row_filter := self._filter(log.topic)) is not None:
            parts = [part.only(part.pieces) for part in divide(log.topic, parts, row_filter, math.inf)]
        # A replaced topic may lack later columns and have narrower types, and a broker reads only what it has.
        own_fields = {field.name: field for field in log.topic.select(None)}
        own_schema = pa.schema([own_fields[name] for name in self._user_schema.names if name in own_fields])
        rows = read_feed(log, parts, own_schema, self._metadata, BATCH_BYTES)
        if own_schema != self._user_schema:
            rows = map(self._with_current_columns, rows)
        if not self.has_commits:
            return rows
        ranges = {part.rows.partition: (part.first, part.rows.spans[-1][1]) for part in parts if part.rows.spans}
        return map(CommitColumns(log, ranges).add_to, rows)

    def _with_current_columns(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Gives a replaced topic's rows the current types, and nulls in the columns that were added since."""
        for field in self._user_schema:
            index = batch.schema.get_field_index(field.name)
            if index < 0:
                batch = batch.append_column(field, pa.nulls(len(batch), field.type))
            else:
                batch = batch.set_column(index, field, convert_to_version(batch[index], field))
        return batch

    def read_swap(self, log: LogAccess, parts: Sequence[ImagePart]) -> Batches:
        metadata = [*self._metadata, *self._commit_names]
        return read_images(log, parts, self._user_schema, metadata, BATCH_BYTES, self._filter(log.topic))

    def to_reader(self, rows: Batches) -> pa.RecordBatchReader:
        names = self._schema.names
        if (predicate := self._predicate) is not None:
            batches = (batch.select(names).filter(predicate.mask(batch)) for batch in rows)
        else:
            batches = (batch.select(names) for batch in rows)
        return pa.RecordBatchReader.from_batches(self._schema, filter(len, batches))


def _plan_current_feed(
    scan: Scan, first_version: int | None, last_version: int | None, authorize: Authorize | None
) -> Feed:
    """Plans the feed of a handle that has just been refreshed. Raises TopicDeleted if it is replaced meanwhile."""
    topic = scan.topic
    log = LogAccess(topic, scan.skip)
    check_feed(topic)
    check_commit_columns(topic, scan.metadata or ())
    topic._check_ranges(scan.start, scan.end, scan.partitions)
    rows = _FeedRows(scan)
    scan = replace(scan, where=None)
    shows_versions = rows.has_commits and rows.shows_versions
    route = find_route(log, scan, first_version, last_version, authorize=authorize, shows_versions=shows_versions)
    last_scan = _resolve_start(scan, log, first_version) if route is None else None
    if route is not None and route[-1].end is None:
        last_scan = stretch_scan(scan, route[-1])
    parts = []
    if last_scan is not None:
        parts = _plan_to_end(last_scan, log, rows, first_version is not None, last_version)
    rows.fix_columns()
    earlier_rows = _read_route(scan, route or (), rows)
    reader = rows.to_reader(itertools.chain(earlier_rows, rows.read_appends(log, parts)))
    if route is not None and route[-1].end is not None:
        return Feed(reader, route[-1].end)
    ranges = [part.rows for part in parts]
    end_positions = {
        bounds.partition: StreamPosition(max(bounds.start, bounds.end), bounds.lineage or 0) for bounds in ranges
    }
    return Feed(reader, TopicPositions(topic.id, end_positions))


def _read_route(scan: Scan, route: Sequence[Stretch], rows: _FeedRows) -> Batches:
    """Returns the rows of a route, except the appends of an open stretch.

    The swaps are planned at once, so that their losses are raised before any row. Only one stretch is open at a time.
    """
    if not route:
        return iter(())
    scan = replace(scan, topic=scan.topic.pinned())
    log = LogAccess(scan.topic, scan.skip)
    images = [plan_images(log, stretch.swap, scan.partitions) if stretch.swap else ([], []) for stretch in route]

    def read_stretches() -> Batches:
        for stretch, (removed_parts, added_parts) in zip(route, images, strict=True):
            yield from rows.read_swap(log, [*removed_parts, *added_parts])
            if stretch.end is not None:
                yield from _read_appends(scan, stretch, rows)

    return read_stretches()


def _read_appends(scan: Scan, stretch: Stretch, rows: _FeedRows) -> Batches:
    """Yields the appends of a closed stretch."""
    try:
        if (appends := stretch_scan(scan, stretch)) is not None:
            log = LogAccess(appends.topic, scan.skip)
            yield from rows.read_appends(log, planning.plan(appends, log))
    except TopicDeleted:
        LogAccess(scan.topic, scan.skip).report_loss(history.replaced_topic_gone_error(scan.topic))


def _plan_to_end(scan: Scan, log: LogAccess, rows: _FeedRows, by_version: bool, last_version: int | None) -> list[Part]:
    """Plans the feed's records in the current topic. `by_version` says that the feed starts at a version."""
    topic = scan.topic
    is_point = isinstance(scan.end, ReadPoint)
    if last_version is not None:
        scan = replace(scan, end=ending_offsets(log, last_version))
    elif isinstance(scan.end, ReadPoint | TopicPositions):
        scan = replace(scan, end=_offsets_at(topic, scan.end, log.strict(), end=True))
    if scan.end == "latest" and (rows.has_commits or by_version):
        # End where a version ends, because the next read may start at the next version.
        end_offsets = {bounds.partition: bounds.end for bounds in topic.offsets()}
        scan = replace(scan, end=round_up_to_version(topic, end_offsets))
    elif rows.has_commits and last_version is None:
        scan = with_closed_end(scan, is_point=is_point, shows_versions=rows.shows_versions, by_version=by_version)
    return planning.retry_for_new_bases(topic, lambda: planning.plan(scan, log))


def _resolve_start(scan: Scan, log: LogAccess, first_version: int | None) -> Scan:
    """Converts a read point or version in the current topic to offsets."""
    topic = scan.topic
    if first_version is not None:
        return replace(scan, start=starting_offsets(log, first_version), from_point=True)
    if not isinstance(scan.start, ReadPoint | TopicPositions):
        return scan
    start = _offsets_at(topic, scan.start, log, end=False)
    if isinstance(start, dict) and not topic.key:
        previous_read = None
        if isinstance(scan.start, ReadPoint):
            previous_read = PreviousRead.from_point(point_in_copy(topic.row, scan.start, needs_all_records=False))
        warn_of_removals(topic, topic.offsets(), start, previous_read)
    return replace(scan, start=start, from_point=True)


def _offsets_at(
    topic: TableSource, point: ReadPoint | TopicPositions, log: LogAccess, *, end: bool
) -> dict[int, int] | str:
    """Converts a point to a position. If `log` accepts a data loss, returns the first possibly unread position."""
    if isinstance(point, TopicPositions):
        if point.id != topic.id:
            raise history.end_before_swap_error(topic) if end else history.feed_gap_error(topic, "was replaced")
        return {partition: position.offset for partition, position in point.partitions.items()}
    point = point_in_copy(topic.row, point, needs_all_records=False)
    history.check_point_is_of_table(topic, point)
    past = locate(topic, point, (Gap.REPLACED, Gap.EMPTIED, Gap.LOST))
    if past.gap is Gap.REPLACED and not any(point.ends.values()) and history.is_first_load(topic):
        return dict.fromkeys(range(topic.partitions), 0)
    if past.gap is Gap.REPLACED and end and records_are_rows(topic):
        raise history.end_before_swap_error(topic)
    if past.gap is not None:
        log.report_loss(history.feed_gap_error(topic, f"{past.gap.value} since the read point", past.partition))
    return past.end_offsets or "earliest"
