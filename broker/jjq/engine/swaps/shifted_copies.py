"""Copies a topic to a draft in which the offsets of each partition are higher by one number, its *shift*.

The draft gets the topic's settings, schema versions, bases, segments and gaps. Sealed files contain no offsets, so the
store reuses them. Bases and unsealed segments do, so those are written again. Maintenance builds the cache snapshots.
"""

import contextlib
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq.base.background import map_concurrently
from jjq.catalog.rows import Statements, add_segments, update_partition
from jjq.columns import compute as pc
from jjq.engine import topics
from jjq.engine.swaps.drafts import OpenTopic, fill
from jjq.engine.swaps.hidden_topics import draft_name
from jjq.errors import DamagedSegment, DataLoss, JjqError
from jjq.history.continuation import Continuation, lowest_intact_offsets
from jjq.history.swap_record import BackdatedRange, DraftRecord, Succession
from jjq.history.topic_state import StoredState, restored
from jjq.model import Segment, TableSnapshot, TopicRow, visible_name
from jjq.scans.history import original_start_offsets
from jjq.storage import snapshot_writer
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.reader import LOST

_UPLOAD_BYTES = 128 << 20  # of the bases that wait in the temporary directory


class SourceChanged(Exception):
    """Maintenance has removed segments or replaced a base during a copy. Another copy can succeed."""


class _PartitionPlan(NamedTuple):
    """The base and the log's offsets `[start, end)` that a partition's copy gets."""

    base_snapshot: TableSnapshot | None
    start: int
    end: int
    shift: int

    @property
    def table_start(self) -> int:
        return self.base_snapshot.start if self.base_snapshot else self.start


@contextlib.contextmanager
def shifted_copy(
    context: Context,
    open_topic: OpenTopic,
    source: TopicRow,
    record: DraftRecord,
    min_offsets: Sequence[int],
    end_offsets: Mapping[int, int] | None = None,
) -> Iterator[TopicRow]:
    """Yields a draft with this `record` that is a copy of `source`, and deletes it if the copy or the block fails.

    Each partition begins at its entry in `min_offsets`, or at the source's end if that is higher. With `end_offsets`,
    the source's later records are left out. Raises SourceChanged, or DamagedSegment for a file that must be rewritten.
    """
    context.check_open(write=True)
    plans = _plan_partitions(context, source, min_offsets, end_offsets or {})
    draft = _create_draft(context, source, record, plans)
    try:
        _set_start_offsets_and_schemas(context, source, draft, plans)
        _copy_bases(context, source, draft, plans)
        _copy_segments(context, open_topic, source, draft, plans)
        yield draft
    except BaseException:
        with contextlib.suppress(JjqError):  # it was swapped in, or maintenance removes it
            topics.delete(context, draft)
        raise


def _plan_partitions(
    context: Context, source: TopicRow, min_offsets: Sequence[int], end_offsets: Mapping[int, int]
) -> list[_PartitionPlan]:
    offsets = context.reader(source.id, source.name).source.offsets(range(source.partitions))
    # The bases are read last, so that they cover any records which have just left the log.
    base_snapshots = {snapshot.partition: snapshot for snapshot in context.catalog.snapshots.base_snapshots(source.id)}
    min_offsets_by_partition = dict(enumerate(min_offsets))
    plans = []
    for bounds in offsets:
        base_snapshot = base_snapshots.get(bounds.partition)
        start = base_snapshot.end if base_snapshot else bounds.start
        end = end_offsets.get(bounds.partition, bounds.end)
        if end < start:
            raise SourceChanged
        plan = _PartitionPlan(base_snapshot, start, end, shift=0)
        first_offset = max(min_offsets_by_partition.get(bounds.partition, 0), bounds.end)
        plans.append(plan._replace(shift=first_offset - plan.table_start))
    return plans


def _create_draft(context: Context, source: TopicRow, record: DraftRecord, plans: Sequence[_PartitionPlan]) -> TopicRow:
    continuation = Continuation.starting_at([plan.table_start + plan.shift for plan in plans])
    if not source.draft.mode:  # no reader has had a position in a draft
        table_starts = [plan.table_start for plan in plans]
        continuation = continuation._replace(lowest=lowest_intact_offsets(table_starts, source.continuation))
    state = _shifted_state(source, plans)._replace(
        succession=Succession(continuation),
        draft=record._replace(backdated_from_end=_backdated_from_end(source, plans)),
    )
    stored = source.stored.with_state(state)
    while True:
        name = draft_name(visible_name(source.name))
        draft = replace(source, id=uuid.uuid4().hex, name=name, stored=stored, created_at=context.now_us())
        if context.storage.topics.create(draft):
            return draft


def _shifted_state(source: TopicRow, plans: Sequence[_PartitionPlan]) -> StoredState:
    """Returns the entries that the copy takes from its source, converted to the copy's offsets."""

    def shifted(offsets: Sequence[int]) -> list[int]:
        offsets_by_partition = dict(enumerate(offsets))  # they lack the partitions that were added later
        return [offsets_by_partition.get(partition, 0) + plan.shift for partition, plan in enumerate(plans)]

    state = restored(source.state)
    original_starts = shifted(original_start_offsets(source))
    if original_starts != shifted([plan.table_start for plan in plans]):
        state = state._replace(original_starts=original_starts)
    if emptying := source.state.emptied:
        state = state._replace(emptied=emptying._replace(offsets=shifted(emptying.offsets)))
    redaction = source.state.redacted
    keys_end = {partition: end + plans[partition].shift for partition, end in redaction.keys_end.items()}
    return state._replace(
        redacted=redaction._replace(keys_end=keys_end), predecessor_redacted_at=source.state.predecessor_redacted_at
    )


def _backdated_from_end(source: TopicRow, plans: Sequence[_PartitionPlan]) -> list[BackdatedRange]:
    offset_ranges = []
    for partition, start, end in source.succession.backdated:
        copied_end = plans[partition].end
        if start < copied_end:
            offset_ranges.append(BackdatedRange(partition, start - copied_end, min(end - copied_end, 0)))
    return offset_ranges


def _set_start_offsets_and_schemas(
    context: Context, source: TopicRow, draft: TopicRow, plans: Sequence[_PartitionPlan]
) -> None:
    start_offsets = [
        {"topic_id": draft.id, "partition": partition, "start_offset": plan.start + plan.shift}
        for partition, plan in enumerate(plans)
    ]

    def update(tx: Statements) -> None:
        tx.run("copy_earlier_schemas", old=source.id, new=draft.id, version=draft.schema_version)
        tx.run_many("start_draft_at", start_offsets)

    def attempt() -> None:
        with context.storage.topics.lock(draft.id) as lock:
            lock.save(draft, also=update)

    context.catalog.retry(attempt)


# Bases


def _copy_bases(context: Context, source: TopicRow, draft: TopicRow, plans: Sequence[_PartitionPlan]) -> None:
    config = draft.settings

    def write(base_snapshot: TableSnapshot) -> TableSnapshot:
        shift = plans[base_snapshot.partition].shift
        moved_snapshot = replace(
            base_snapshot,
            topic_id=draft.id,
            start=base_snapshot.start + shift,
            end=base_snapshot.end + shift,
            intact_from=base_snapshot.intact_from + shift if base_snapshot.intact_from else 0,
            lineage=0,
            key=None,
        )
        batches = _read_shifted_rows(context, source, base_snapshot, shift)
        return snapshot_writer.write(context.storage, config, moved_snapshot, batches)

    for group in _group_by_size([plan.base_snapshot for plan in plans if plan.base_snapshot]):
        for version in {snapshot.file.schema_version for snapshot in group}:  # or each thread would query them
            context.metadata(source.id).physical_schema(version)
            context.metadata(draft.id).physical_schema(version)
        copies = list[TableSnapshot]()
        try:
            copies.extend(map_concurrently(write, group))
            persisted_copies = context.sink.persist_snapshots(copies)
        except BaseException:
            snapshot_writer.discard(context.storage, copies)
            raise
        context.catalog.snapshots.replace(persisted_copies, context.now_us())


def _group_by_size(snapshots: Sequence[TableSnapshot]) -> Iterator[list[TableSnapshot]]:
    group = list[TableSnapshot]()
    size = 0
    for snapshot in snapshots:
        group.append(snapshot)
        size += snapshot.length
        if size >= _UPLOAD_BYTES:
            yield group
            group = []
            size = 0
    if group:
        yield group


def _read_shifted_rows(
    context: Context, source: TopicRow, base_snapshot: TableSnapshot, shift: int
) -> Iterator[pa.RecordBatch]:
    """Yields all stored rows of a base, including the deletes that it keeps for their sequence."""
    segments = context.storage.segments(source, base_snapshot.partition)
    try:
        for _, rows in segments.scan(base_snapshot.file):
            index = rows.schema.get_field_index("_offset")
            yield rows.set_column(index, rows.field(index), pc.add(rows.column(index), shift))
    except (FileNotFoundError, DamagedSegment) as error:
        if base_snapshot not in context.catalog.snapshots.base_snapshots(source.id):  # replaced or archived
            raise SourceChanged from error
        path = segments.location(base_snapshot.file)
        raise DamagedSegment(
            f"{path}: the base of partition {base_snapshot.partition} of topic {visible_name(source.name)!r} is "
            "missing or damaged. Run `jjq repair` to recover the intact rows",
            path=path,
            position=0,
            lost=(base_snapshot.start, base_snapshot.end),
        ) from error


# Segments


def _copy_segments(
    context: Context, open_topic: OpenTopic, source: TopicRow, draft: TopicRow, plans: Sequence[_PartitionPlan]
) -> None:
    """Copies all partitions up to their next gap, which a repair has left, and then that gap, until none remains."""
    reader = context.reader(source.id, source.name)
    ranges = [OffsetRange(partition, plan.start, plan.end) for partition, plan in enumerate(plans)]
    while ranges := [bounds for bounds in ranges if bounds.start < bounds.end]:
        gaps = {}
        intact_ranges = []
        for bounds, (_, segments) in zip(ranges, reader.source.cover(ranges), strict=True):
            gap = next((segment for segment in segments if segment.kind == LOST and segment.end > bounds.start), None)
            if gap is None or gap.base >= bounds.end:
                intact_ranges.append(bounds)
            else:
                intact_ranges.append(bounds._replace(end=max(gap.base, bounds.start)))
                gaps[bounds.partition] = replace(gap, base=max(gap.base, bounds.start), end=min(gap.end, bounds.end))
        try:
            intact_ranges = [bounds for bounds in intact_ranges if bounds.start < bounds.end]
            pinned_reader = reader.pinned(intact_ranges)
            if slices := [*pinned_reader.plan(*bounds) for bounds in intact_ranges]:
                fill(context, open_topic, draft.id, source.id, slices, has_same_schemas=True)
        except DataLoss as error:
            raise SourceChanged from error
        if gaps:
            _append_gaps(context, draft.id, gaps)
        ranges = [bounds._replace(start=gaps[bounds.partition].end) for bounds in ranges if bounds.partition in gaps]


def _append_gaps(context: Context, draft_id: str, gaps: Mapping[int, Segment]) -> None:
    def append(tx: Statements) -> None:
        for partition, gap in gaps.items():
            row = context.catalog.read_partition(tx, draft_id, partition)
            moved_gap = replace(
                gap,
                uuid=uuid.uuid4().hex,
                base=row.end_offset,
                end=row.end_offset + gap.rows,
                prefix_max_ts=row.prefix_max_ts,
            )
            add_segments(tx, draft_id, partition, [moved_gap])
            update_partition(tx, row, end_offset=moved_gap.end)

    def attempt() -> None:
        with context.storage.topics.lock(draft_id) as lock:
            lock.close_active("altered")
            lock.save(context.topic_row(draft_id), also=append)

    context.catalog.retry(attempt)
