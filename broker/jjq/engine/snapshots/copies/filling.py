"""Reads a table, and later its new records, for a copy. Any loss or damage raises an error, so a copy is always complete."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.columns.schema import METADATA_TYPES
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.copies.runs import HashedKeys, run_on_disk
from jjq.engine.snapshots.copies.table_copy import PartitionChanges, TableCopy
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.model import PartitionOffsets, Slice, TablePart
from jjq.scans import history, latest, merging
from jjq.scans.source import LogAccess
from jjq.storage.context import Context

STEP_BYTES = 16 << 20  # of the new records that are read at once


class OutdatedCopy(Exception):
    """The log no longer continues a copy."""


class _InterruptibleLocator(SnapshotLocator):
    def __init__(self, context: Context, topic: Topic, check_running: Callable[[], None]) -> None:
        super().__init__(context, topic, False)
        self._check_running = check_running

    def read(
        self, slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        for batch in super().read(slices, user_schema, metadata):
            self._check_running()
            yield batch


def build_copy(
    context: Context,
    topic: Topic,
    offsets: Mapping[int, PartitionOffsets],
    names: Collection[str],
    *,
    check_running: Callable[[], None],
    on_evicted: Callable[[str], None],
) -> TableCopy:
    """Builds a copy on disk of the columns `names`, for the partitions in `offsets` and up to their ends.

    `check_running` is called often, and stops the build by raising. `on_evicted` gets each file that leaves the cache.
    """
    definition = topic.row
    sequence_by = topic.config.sequence_by
    needed_names = {*names, DELETED, "_key", sequence_by}
    user_schema = pa.schema(field for field in topic.select(None) if field.name in needed_names)
    metadata = tuple(name for name in METADATA_TYPES if name in needed_names)
    locator = _InterruptibleLocator(context, topic, check_running)
    parts = [_whole_partition(topic, bounds) for bounds in offsets.values()]
    columns = merging.working_columns(topic, user_schema, metadata)

    def winning_records() -> Iterator[pa.RecordBatch]:
        for _, batch in reading.read_with_recovery(locator, parts, reading.plan(locator, parts), *columns):
            check_running()
            records = batch.select([*user_schema.names, *metadata])
            yield records if sequence_by else latest.without_deletes(topic, records)

    run = run_on_disk(winning_records(), on_evicted)
    has_deletes = any(chunk[DELETED].true_count for chunk in run.chunks)
    return TableCopy(definition, user_schema, metadata, offsets, offsets, (run,), has_erased_keys=has_deletes)


def _whole_partition(topic: Topic, bounds: PartitionOffsets) -> TablePart:
    start = history.emptied_at(topic.row, bounds.partition)
    return TablePart(bounds.partition, start, bounds.end, bounds.lineage, ((start, bounds.end),))


def read_changes(
    context: Context, topic: Topic, copy: TableCopy, targets: Sequence[PartitionOffsets]
) -> list[PartitionChanges]:
    """Reads up to about `STEP_BYTES` of the records that `copy` lacks before the end offsets in `targets`.

    Raises OutdatedCopy if the log no longer continues the copy.
    """
    _check_continuity(context, topic, copy, targets)
    log = LogAccess(topic, False)
    end_offsets = {bounds.partition: copy.offsets[bounds.partition].end for bounds in targets}
    plans = log.slices(
        [(_whole_partition(topic, bounds), end_offsets[bounds.partition], bounds.end) for bounds in targets]
    )
    slices = [log_slice for partition_slices in plans for log_slice in partition_slices]
    metadata = tuple(dict.fromkeys((*copy.metadata, "_partition", "_offset")))
    batches = []
    free_bytes = STEP_BYTES
    for batch in log.read(slices, copy.user_schema, metadata) if slices else ():
        batches.append(pa.concat_batches([batch]))  # a slice would hold its whole batch
        free_bytes -= batches[-1].get_total_buffer_size()
        if free_bytes <= 0:
            break
    winners: dict[int, list[pa.RecordBatch]] = {}
    if batches:
        records = pa.concat_batches(batches)
        for partition, own_records in latest.partition_runs(records):
            end_offsets[partition] = own_records["_offset"][-1].as_py() + 1
        if topic.config.sequence_by:
            records = _without_late_records(copy, records, topic.config.sequence_by)
        for partition, own_records in latest.partition_runs(records):
            winners[partition] = [own_records.select([*copy.user_schema.names, *copy.metadata])]
    changes = []
    for bounds in targets:
        reached_bounds = bounds if free_bytes > 0 else replace(bounds, end=end_offsets[bounds.partition])
        changes.append(
            PartitionChanges(copy.offsets[bounds.partition].end, reached_bounds, winners.get(bounds.partition, ()))
        )
    return changes


def _check_continuity(context: Context, topic: Topic, copy: TableCopy, targets: Sequence[PartitionOffsets]) -> None:
    """Raises OutdatedCopy unless applying the later records to `copy` gives the table as of `targets`.

    A partition's start offset may have advanced only because an intact base snapshot replaced its first records.
    """
    moved_start_offsets = {}
    for bounds in targets:
        copied_bounds = copy.offsets[bounds.partition]
        if copied_bounds.lineage != bounds.lineage or not bounds.start <= copied_bounds.end <= bounds.end:
            raise OutdatedCopy
        if copied_bounds.start != bounds.start:
            moved_start_offsets[bounds.partition] = bounds.start
    if moved_start_offsets:
        intact_bases = {
            snapshot.partition: snapshot.end
            for snapshot in context.catalog.snapshots.base_snapshots(topic.id)
            if max(snapshot.start, snapshot.intact_from) <= history.emptied_at(topic.row, snapshot.partition)
        }
        if not moved_start_offsets.items() <= intact_bases.items():
            raise OutdatedCopy


def _without_late_records(copy: TableCopy, records: pa.RecordBatch, sequence_by: str) -> pa.RecordBatch:
    """Keeps the new records that beat both the other new records and the copy's, in their order."""
    earlier_batches = copy.find_with_erased(HashedKeys(records["_key"].unique()), ["_key", sequence_by])
    rivals = [(batch["_key"], pa.nulls(len(batch), pa.int64()), batch[sequence_by]) for batch in earlier_batches]
    rivals.append((records["_key"], pc.arange(0, len(records)), records[sequence_by]))
    _, row_numbers, _ = latest.deduplicate_changes(rivals)
    return records.take(row_numbers.drop_null().sort())
