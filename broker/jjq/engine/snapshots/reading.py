"""Reads parts of a table. A read that loses its snapshot plans again from its last row, and gets the same rows."""

import contextlib
import copy
from collections.abc import Callable, Iterator, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.background import map_concurrently
from jjq.columns import compute as pc
from jjq.engine.snapshots import lookups
from jjq.engine.snapshots.files import SnapshotFile, UnusableSnapshot
from jjq.engine.snapshots.future_rows import without_future_rows
from jjq.engine.snapshots.locator import SnapshotLocator, SnapshotPlan, with_end_offsets
from jjq.engine.snapshots.lookup_cost import LookupCost
from jjq.errors import DamagedSegment, DataLoss
from jjq.format.projection import output_schema
from jjq.format.sealed import rebatch
from jjq.format.statistics import Outline
from jjq.model import Slice, TablePart, TableRead, TableSnapshot
from jjq.scans import latest
from jjq.scans.merging import merge_snapshot_and_tail, working_columns
from jjq.storage.context import Context

_AHEAD_BYTES = 4 << 20  # of each snapshot in object storage that is opened before its turn

type PlannedParts = list[tuple[SnapshotPlan, list[Slice]]]  # with the slices of each tail


def read(
    context: Context, topic: Topic, request: TableRead, cost: LookupCost | None = None
) -> Iterator[pa.RecordBatch]:
    """Returns the latest row of each key in the requested parts of a table. See `TopicLog.read_table`.

    A lookup has added its work to `cost` when this returns.
    """
    topic = copy.copy(topic)  # another thread may refresh the caller's handle
    locator = SnapshotLocator(context, topic, request.skip, with_deletes=request.deletes)
    user_schema = latest.with_delete_marker(topic, request.user)
    if request.deletes and topic.key and topic.key[0] not in user_schema.names:
        user_schema = user_schema.append(topic.select(topic.key).field(0))
    if is_lookup(request):
        columns = working_columns(topic, user_schema, request.metadata)
        winners = lookups.find(locator, request.parts, *columns, cost or LookupCost())
        return _filter_visible_rows(topic, request, winners)
    tests_keys = not topic.key or any(part.keys is not None for part in request.parts)
    needed_metadata = ("_key", "_offset") if tests_keys else ("_offset",)
    metadata = tuple(dict.fromkeys((*request.metadata, *needed_metadata)))
    parts = with_end_offsets(context, topic, request.parts)
    rows = read_with_recovery(locator, parts, plan(locator, parts), user_schema, metadata)
    return rebatch(_filter_visible_rows(topic, request, rows), request.target_bytes)


def is_lookup(request: TableRead) -> bool:
    return all(part.keys is not None and not part.spans and part.before is None for part in request.parts)


def plan(locator: SnapshotLocator, parts: Sequence[TablePart]) -> PlannedParts:
    while True:
        try:
            plans = locator.choose(parts)
            return list(
                zip(plans, locator.slices([(plan.part, plan.tail_start, plan.part.end) for plan in plans]), strict=True)
            )
        except DataLoss as error:
            locator.recover(error, parts)


def read_with_recovery(
    locator: SnapshotLocator,
    parts: Sequence[TablePart],
    planned_parts: PlannedParts,
    user_schema: pa.Schema,
    metadata: Sequence[str],
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Yields the winning records of the parts with their partitions, and plans again if a file disappears."""
    while parts:
        try:
            for part, batches in winning_records(locator, planned_parts, user_schema, metadata):
                keys = None if part.keys is None else pa.array(part.keys, pa.binary())
                for batch in filter(len, batches):
                    yield part.partition, batch if keys is None else batch.filter(pc.is_in(batch["_key"], keys))
                    parts = [part.after(batch["_offset"][-1].as_py()), *parts[1:]]
                parts = parts[1:]
        except (UnusableSnapshot, DataLoss) as error:
            locator.recover(error, parts)
            planned_parts = plan(locator, parts)


def winning_records(
    locator: SnapshotLocator,
    planned_parts: PlannedParts,
    user_schema: pa.Schema,
    metadata: Sequence[str],
    *,
    for_snapshot: bool = False,
) -> Iterator[tuple[TablePart, Iterator[pa.RecordBatch]]]:
    """Yields each part with the latest records of its keys, merged from its snapshot and the log after that.

    The requests of several partitions run concurrently.
    """
    context = locator.context
    topic = locator.topic
    times = latest.times_of(plan.part for plan, _ in planned_parts)
    slices = [*tail for _, tail in planned_parts]
    tail_columns = working_columns(topic, user_schema, metadata)
    tails = latest.by_partition(slices, latest.read_before(times, locator.read), *tail_columns)

    plans = {plan.part.partition: plan for plan, _ in planned_parts}

    def open_snapshot(snapshot: TableSnapshot) -> SnapshotFile:
        plan = plans[snapshot.partition]
        file = locator.open(snapshot, plan.marked_slices)
        file.prefetch(plan.part.spans, _AHEAD_BYTES, user_schema, metadata)
        return file

    files = map_snapshots(context, open_snapshot, [plan.snapshot for plan, _ in planned_parts if plan.snapshot])
    for plan, tail in planned_parts:
        part = plan.part
        file = None if plan.snapshot is None else next(files)
        read_tail = next(tails)[1] if tail else locator.read
        rows = merge_snapshot_and_tail(
            topic, file, tail, read_tail, part.spans, user_schema, metadata, for_snapshot=for_snapshot
        )
        yield part, without_future_rows(rows, locator, part, file, tail, read_tail)


def map_snapshots[Result](
    context: Context, call: Callable[[TableSnapshot], Result], snapshots: Sequence[TableSnapshot]
) -> Iterator[Result]:
    """Like `map`, with overlapping calls if the snapshots are in object storage."""
    if sum(snapshot.key is not None for snapshot in snapshots) < 2:
        return map(call, snapshots)
    # Cache the schemas first, or each thread would query them.
    for snapshot in snapshots:
        context.metadata(snapshot.topic_id).physical_schema(snapshot.schema_version)
    return map_concurrently(call, snapshots)


def _filter_visible_rows(
    topic: Topic, request: TableRead, winners: Iterator[tuple[int, pa.RecordBatch]]
) -> Iterator[pa.RecordBatch]:
    """Yields the requested columns of the `winners`, without deletes and keyless records unless they are wanted."""
    names = output_schema(request.user, request.metadata).names
    for partition, rows in winners:
        if not topic.key and not request.unfiltered and rows["_key"].null_count:
            # A redaction before the topic became compacted may have erased keys, which is not an error.
            skip = request.skip or bool(topic.row.state.redacted.at)
            latest.report_keyless(topic, partition, rows["_offset"].filter(rows["_key"].is_null()), skip=skip)
            rows = rows.filter(rows["_key"].is_valid())
        if request.deletes and topic.key:  # a base keeps some deletes for their sequence, with the key erased
            rows = rows.filter(rows[topic.key[0]].is_valid())
        yield (rows if request.unfiltered or request.deletes else latest.without_deletes(topic, rows)).select(names)


def outlines(context: Context, topic: Topic, uuids: Sequence[str], columns: Sequence[str]) -> dict[str, Outline]:
    """See `TopicLog.outlines`."""
    locator = SnapshotLocator(context, topic, skip=False)

    def outline(snapshot: TableSnapshot) -> tuple[str, Outline]:
        with contextlib.suppress(UnusableSnapshot, DamagedSegment, DataLoss):  # the read recovers, or reports it
            return snapshot.uuid, locator.open(snapshot).outline(columns)
        return snapshot.uuid, []

    snapshots = [snapshot for snapshot in context.catalog.snapshots.list_current(topic.id) if snapshot.uuid in uuids]
    return dict(map_snapshots(context, outline, snapshots))
