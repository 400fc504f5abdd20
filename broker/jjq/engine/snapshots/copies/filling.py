"""Reads a table, and later its new records, for a copy. Any loss or damage raises an error, so a copy is always complete."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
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


class CopySource:
    """The columns `names` of some partitions, as of their present ends. `check_running` stops a read by raising."""

    def __init__(
        self,
        context: Context,
        topic: Topic,
        partitions: Sequence[int],
        names: Collection[str],
        check_running: Callable[[], None],
    ) -> None:
        self._topic = topic
        self._definition = topic.row
        self._check_running = check_running
        needed_names = {*names, DELETED, "_key", topic.config.sequence_by}
        self._user_schema = pa.schema(field for field in topic.select(None) if field.name in needed_names)
        self._metadata = tuple(name for name in METADATA_TYPES if name in needed_names)
        self._offsets = context.reader(topic.id, topic.name).source.state(partitions).offsets
        self._parts = [_whole_partition(topic, bounds) for bounds in self._offsets.values()]
        self._locator = _InterruptibleLocator(context, topic, check_running)
        self._plans = reading.plan(self._locator, self._parts)

    @property
    def max_rows(self) -> int:
        """The number of rows if each record after the snapshots has a new key."""
        snapshot_rows = sum(plan.snapshot.rows for plan, _ in self._plans if plan.snapshot)
        return snapshot_rows + sum(plan.part.end - plan.tail_start for plan, _ in self._plans)

    def read(self) -> Iterator[pa.RecordBatch]:
        """Yields the winning records. With `sequence_by`, those include deletes."""
        topic = self._topic
        columns = merging.working_columns(topic, self._user_schema, self._metadata)
        for _, batch in reading.read_with_recovery(self._locator, self._parts, self._plans, *columns):
            self._check_running()
            records = batch.select([*self._user_schema.names, *self._metadata])
            yield records if topic.config.sequence_by else latest.without_deletes(topic, records)

    def write_copy(
        self, batches: Iterable[pa.RecordBatch], key_share: float, on_evicted: Callable[[str], None]
    ) -> TableCopy:
        """Writes a share of the records from `read` to disk. `on_evicted` gets each file that leaves the cache."""
        run = run_on_disk((_within_share(batch, key_share) for batch in batches), on_evicted)
        return TableCopy(
            self._definition,
            self._user_schema,
            self._metadata,
            initial_offsets=self._offsets,
            offsets=self._offsets,
            disk_runs=(run,),
            has_erased_keys=any(chunk[DELETED].true_count for chunk in run.chunks),
            key_share=key_share,
        )


def _within_share(records: pa.RecordBatch, key_share: float) -> pa.RecordBatch:
    """Keeps a share of the keys. All deletes stay, because the digest of an erased key has another hash."""
    if key_share == 1:
        return records
    is_in_share = pa.array(HashedKeys(records["_key"]).are_in_share(key_share), pa.bool_())
    return records.filter(pc.or_(is_in_share, records[DELETED].fill_null(False)))


def current_offsets(context: Context, copy: TableCopy) -> Mapping[int, PartitionOffsets]:
    """Returns the offsets that the copy's partitions have in the store. Raises OutdatedCopy."""
    state = context.reader(copy.definition.id, copy.definition.name).source.state(list(copy.offsets))
    if not copy.matches(state.definition):
        raise OutdatedCopy
    return state.offsets


def charge_memory(context: Context, copy: TableCopy) -> None:
    for run in copy.memory_runs:
        context.hot.decoded.charge_lookups(run, run.size)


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
    slices = [*partition_slices for partition_slices in plans]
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
    rivals.append((records["_key"], pa.arange(0, len(records)), records[sequence_by]))
    _, row_numbers, _ = latest.deduplicate_changes(rivals)
    return records.take(row_numbers.drop_null().sort())
