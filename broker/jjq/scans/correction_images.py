"""Reads the rows that a change feed gives for one swap. `image_parts.py` plans them, and explains where they lie."""

import bisect
import copy
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.columns.evolution import can_represent, convert_to_version
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import DataLoss, TopicDeleted
from jjq.filters.predicates import column_paths
from jjq.filters.pruning import Filter, conjuncts, intersect
from jjq.format.changed_offsets import ChangedBlock
from jjq.format.fields import leaf_paths, select_field_paths
from jjq.format.sealed import rebatch
from jjq.format.statistics import Bounds
from jjq.model import Slice
from jjq.scans.change_feed import CHANGE_TYPE, feed_schema
from jjq.scans.feed_commits import COMMIT_TIMESTAMP, COMMIT_TYPES, COMMIT_VERSION
from jjq.scans.image_parts import (
    DELETE,
    POSTIMAGE,
    PREIMAGE,
    ImagePart,
    SwapCommit,
    correction_gone_error,
    plan_images,
    rows_gone_error,
)
from jjq.scans.latest import partition_runs
from jjq.scans.source import LogAccess, TableSource

__all__ = ["ImagePart", "correction_gone_error", "plan_images", "read_images"]

_ROUND_PARTS = 256  # their bitmaps are fetched in one round trip, and are in memory together
_GAP_BYTES = 512 << 10  # fewer stored bytes between two changed rows cost less to read than to skip


class _Selection(NamedTuple):
    """A part with its bitmaps. Its first and last offsets are changed rows."""

    part: ImagePart
    is_changed: pa.Array | None = None  # from the part's `mask_start` on; None if every offset is
    is_removed: pa.Array | None = None


def read_images(
    log: LogAccess,
    parts: Sequence[ImagePart],
    user_schema: pa.Schema,
    metadata: Sequence[str],
    target_bytes: int,
    where: Filter | None = None,
) -> Iterator[pa.RecordBatch]:
    """Yields the rows of `parts` in their order, with the columns of `feed_schema`.

    `metadata` may also name commit columns, which come last. `log` is that of any topic of the table. `where` only skips
    records that cannot match, so the caller must still filter the rows.
    """
    stored_metadata = [name for name in metadata if name not in COMMIT_TYPES]
    commit_fields = [pa.field(name, COMMIT_TYPES[name]) for name in metadata if name in COMMIT_TYPES]
    schema = pa.schema([*feed_schema(user_schema, stored_metadata), *commit_fields])
    if where is not None:
        parts = [part for part in parts if _may_match_change_type(where, part)]

    def read_all() -> Iterator[pa.RecordBatch]:
        for (commit, topic_id), group in itertools.groupby(parts, lambda part: (part.commit, part.topic_id)):
            try:
                reader = _ImageReader(log, commit, topic_id, schema, user_schema)
                while round_parts := list(itertools.islice(group, _ROUND_PARTS)):
                    yield from reader.read(round_parts, where)
            except TopicDeleted:
                log.report_loss(correction_gone_error(log.topic.name, commit.version))

    return rebatch(read_all(), target_bytes)


def _may_match_change_type(where: Filter, part: ImagePart) -> bool:
    terms = [term for term in conjuncts(where.predicate) if set(column_paths(term)) == {(CHANGE_TYPE,)}]
    change_types = [part.change_type] if part.change_type else [DELETE, PREIMAGE]
    all_bounds = (Bounds(name.encode(), name.encode(), 0, 1) for name in change_types)
    return any(all(term.may_match(bounds) for term in terms) for bounds in all_bounds)


class _ImageReader:
    """Reads the parts that one swap has in one topic."""

    def __init__(
        self, log: LogAccess, commit: SwapCommit, topic_id: str, schema: pa.Schema, user_schema: pa.Schema
    ) -> None:
        self._log = copy.copy(log)
        self._topic = self._log.topic = log.topic.pinned(topic_id)
        self._successor: TableSource | None = None
        self._commit = commit
        self._schema = schema
        self._user_types = {field.name: field.type for field in user_schema}
        # A replaced topic may lack later columns and have narrower types, and a broker reads only what it has.
        stored_fields = [field for field in self._topic.select(None) if field.name in self._user_types]
        self._columns = select_field_paths(stored_fields, leaf_paths(user_schema))
        metadata = [name for name in schema.names if name in METADATA_TYPES]
        self._metadata = list(dict.fromkeys([*metadata, "_partition", "_offset"]))

    def read(self, parts: Sequence[ImagePart], where: Filter | None) -> Iterator[pa.RecordBatch]:
        selections = self._load_selections(parts)
        slices = self._plan_slices(selections)
        if where is not None:
            slices = self._for_statistics(where).prune(slices, self._topic.reader)
        if slices:
            for selection, records in _pair_with_selections(
                selections, self._log.read(slices, self._columns, self._metadata)
            ):
                yield self._to_changes(selection, records)

    def _load_selections(self, parts: Sequence[ImagePart]) -> list[_Selection]:
        """Fetches the parts' bitmaps, and leaves out the parts without rows."""
        changed_ranges = list(dict.fromkeys(part.selected_by for part in parts if part.selected_by is not None))
        blocks = {}
        if changed_ranges:
            self._successor = self._successor or self._topic.pinned(self._commit.successor_id)
            try:
                blocks = dict(zip(changed_ranges, self._successor._log.changed_blocks(changed_ranges), strict=True))
            except DataLoss:
                self._log.report_loss(correction_gone_error(self._topic.name, self._commit.version))
        selections = []
        for part in parts:
            if part.selected_by is None:
                selections.append(_Selection(part))
            elif part.selected_by in blocks and (selection := _select(part, blocks[part.selected_by])) is not None:
                selections.append(selection)
        return selections

    def _plan_slices(self, selections: Sequence[_Selection]) -> list[Slice]:
        """Plans the records that must be read for the changed rows, in one round trip unless some are gone."""
        parts = [selection.part for selection in selections]
        ranges = [(part.partition, part.start, part.lineage, part.end, part.lineage) for part in parts]
        slices = []
        for selection, part_slices in zip(selections, self._topic.reader.plan_all(ranges), strict=True):
            if part_slices is None:
                part_slices = self._plan_remaining(selection.part)
            slices += _without_long_gaps(selection, part_slices)
        return slices

    def _plan_remaining(self, part: ImagePart) -> list[Slice]:
        """Reports the records of a part that are gone, and plans the others."""
        topic = self._topic
        try:
            return topic._plan(part.partition, part.start, part.end, part.lineage)
        except DataLoss as loss:
            details = (part.partition, loss.asked, loss.earliest, loss.lost)
            self._log.report_loss(rows_gone_error(topic, self._commit, *details))
        reused_offset = topic.reader.check_lineage(part.partition, part.end, part.lineage)
        end = part.end if reused_offset is None else reused_offset
        return topic._plan(part.partition, part.start, end, skip_lost=True) if part.start < end else []

    def _for_statistics(self, where: Filter) -> Filter:
        """Limits a filter to the columns whose statistics in this topic are exact for the types of the read."""
        names = {name for name in METADATA_TYPES if name != "_topic"}
        names |= {field.name for field in self._columns if can_represent(self._user_types[field.name], field.type)}
        stored_names = {name: stored for name, stored in where.stored_names.items() if stored in names}
        return where._replace(stored_names=stored_names)

    def _to_changes(self, selection: _Selection, records: pa.RecordBatch) -> pa.RecordBatch:
        """Keeps the changed ones of some records, and gives them the feed's columns."""
        part = selection.part
        if selection.is_changed is not None:
            records = records.filter(selection.is_changed.take(pc.subtract(records["_offset"], part.mask_start)))
        if selection.is_removed is None or part.change_type is not None:
            change_types = pa.repeat(part.change_type, len(records))
        else:
            is_removed = selection.is_removed.take(pc.subtract(records["_offset"], part.mask_start))
            change_types = pc.if_else(is_removed, DELETE, PREIMAGE)
        commit_values = {COMMIT_VERSION: self._commit.version, COMMIT_TIMESTAMP: self._commit.timestamp}
        stored_names = set(records.schema.names)
        columns = []
        for field in self._schema:
            if field.name in stored_names:
                columns.append(convert_to_version(records[field.name], field))
            elif field.name in self._user_types:
                columns.append(pa.nulls(len(records), field.type))
            elif field.name == CHANGE_TYPE:
                columns.append(change_types)
            else:
                columns.append(pa.repeat(pa.scalar(commit_values[field.name], field.type), len(records)))
        return pa.RecordBatch.from_arrays(columns, schema=self._schema)


def _select(part: ImagePart, block: ChangedBlock) -> _Selection | None:
    """Narrows a part to its first and last changed row. Returns None if it has none."""
    is_removed = None
    if part.change_type == POSTIMAGE:
        is_changed = block.successor_mask()
    else:
        is_removed, is_updated = block.masks()
        is_changed = pc.or_(is_removed, is_updated)
    offsets = _changed_offsets(part, is_changed)
    if not len(offsets):
        return None
    return _Selection(part.part(offsets[0].as_py(), offsets[-1].as_py() + 1), is_changed, is_removed)


def _changed_offsets(part: ImagePart, is_changed: pa.Array) -> pa.Array:
    own_mask = is_changed.slice(part.start - part.mask_start, part.end - part.start)
    return pc.add(pc.indices_nonzero(own_mask).cast(pa.int64()), part.start)


def _without_long_gaps(selection: _Selection, slices: list[Slice]) -> list[Slice]:
    """Leaves the long runs of unchanged records out of a part's slices, so that their batches are not read."""
    if selection.is_changed is None or not slices:
        return slices
    record_count = sum(log_slice.end - log_slice.start for log_slice in slices)
    max_gap = _GAP_BYTES * record_count // max(1, sum(log_slice.bytes for log_slice in slices))
    offsets = _changed_offsets(selection.part, selection.is_changed)
    is_gap = pc.greater(pc.subtract(offsets[1:], offsets[:-1]), max(1, max_gap))
    first_offsets = [offsets[0].as_py(), *offsets[1:].filter(is_gap).to_pylist()]
    last_offsets = [*offsets[:-1].filter(is_gap).to_pylist(), offsets[-1].as_py()]
    return intersect(slices, [(first, last + 1) for first, last in zip(first_offsets, last_offsets, strict=True)])


def _pair_with_selections(
    selections: Sequence[_Selection], batches: Iterable[pa.RecordBatch]
) -> Iterator[tuple[_Selection, pa.RecordBatch]]:
    """Splits batches where a part ends. They follow the order of the parts, but may lack any records."""
    later_selections = iter(selections)
    selection = next(later_selections)
    for batch in filter(len, batches):
        for partition, records in partition_runs(batch):
            offsets = numbers_of(records["_offset"])
            first_row = 0
            while first_row < len(offsets):
                part = selection.part
                if part.partition != partition or not part.start <= offsets[first_row] < part.end:
                    selection = next(later_selections)
                    continue
                end_row = bisect.bisect_left(offsets, part.end, first_row)
                yield selection, records.slice(first_row, end_row - first_row)
                first_row = end_row
