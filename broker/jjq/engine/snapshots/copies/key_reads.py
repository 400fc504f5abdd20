"""Answers reads by key from a table's copies, and from its snapshots and tails where there is no copy.

A lookup takes the copies first, and then reads the topic's definition and end offsets in one round trip. A copy is
therefore never ahead of those. The lookup adds the records in between, so it sees the table at exactly those offsets.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.access.topic_log import KeyRead
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.buffers import binary_array
from jjq.columns.declared_key import DELETED
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.copies.keeper import CopyKeeper, keeper_of
from jjq.engine.snapshots.copies.runs import HashedKeys
from jjq.engine.snapshots.copies.table_copy import TableCopy, is_same_table
from jjq.format.projection import output_schema
from jjq.model import NOW, PartitionOffsets, TablePart, TableRead, TopicRow
from jjq.scans import history, latest, planning
from jjq.storage.context import Context
from jjq.storage.disk_cache import DISK


def read_keys(
    context: Context, topic: Topic, request: KeyRead, *, may_wait: bool = True
) -> list[pa.RecordBatch] | None:
    """Returns the current rows of the requested keys, or None if the topic's definition has changed.

    Cached copies of the table answer where they exist, and snapshots and the log answer for the other partitions. With
    `may_wait`, a large lookup waits for a copy that is being built. See `TopicLog.read_keys`.
    """
    definition = request.definition
    keys = HashedKeys(request.keys)
    keeper = keeper_of(context, definition.id)
    copies = keeper.copies.all()
    partitions = set(keys.partitions(definition.partitions))
    state = context.reader(definition.id, definition.name).source.state(sorted(partitions))
    topic = topic._fixed_handle()  # another thread may refresh the caller's handle
    if not state.definition == definition == topic.row:
        return None
    output_names = [*request.user_schema.names, *request.metadata]
    names = list(dict.fromkeys((*output_names, "_key", DELETED)))
    unanswered_partitions = set(partitions)
    batches = []
    for copy in _usable_copies(keeper, copies, state.definition, partitions, names):
        own_partitions = partitions & copy.offsets.keys()
        due_targets = [
            state.offsets[number] for number in own_partitions if state.offsets[number] != copy.offsets[number]
        ]
        current_copy = keeper.catch_up(context, topic, copy, due_targets, may_tail=True) if due_targets else copy
        if current_copy is not None:
            own_keys = (
                keys if own_partitions == partitions else keys.in_partitions(own_partitions, definition.partitions)
            )
            winners = current_copy.find(own_keys, names)
            batches += [latest.without_deletes(topic, records).select(output_names) for records in winners]
            unanswered_partitions -= own_partitions
    if not unanswered_partitions:
        return batches
    if unanswered_partitions != partitions:
        keys = keys.in_partitions(unanswered_partitions, definition.partitions)
    if may_wait:
        keeper.count_miss(
            context, topic, len(keys), names, {number: state.offsets[number].end for number in unanswered_partitions}
        )
        if keeper.wait_if_cheaper(len(keys)):
            return read_keys(context, topic, request, may_wait=False)
    parts = [_with_end_offset(part, state.offsets) for part in planning.lookup_parts(topic, keys.keys.to_pylist())]
    batches += reading.read(context, topic, TableRead(parts, request.user_schema, request.metadata, request.skip))
    return batches


def _with_end_offset(part: TablePart, offsets: Mapping[int, PartitionOffsets]) -> TablePart:
    bounds = offsets[part.partition]
    return part._replace(end=bounds.end, lineage=bounds.lineage) if part.end == NOW else part


def _usable_copies(
    keeper: CopyKeeper, copies: Sequence[TableCopy], definition: TopicRow, partitions: set[int], names: Collection[str]
) -> Iterator[TableCopy]:
    """Yields the copies that have the columns and some of the partitions. Drops outdated and evicted ones."""
    for copy in copies:
        if not copy.matches(definition):
            keeper.copies.drop(copy)
        elif copy.names.issuperset(names) and not copy.offsets.keys().isdisjoint(partitions):
            if not all(map(DISK.touch, copy.files)):
                keeper.copies.drop(copy)  # its files stay mapped for this lookup
            yield copy


def read_parts(context: Context, topic: Topic, request: TableRead) -> Iterator[pa.RecordBatch]:
    """Reads table parts that select only keys, as for a filter in SQL, from cached copies if possible."""
    if not topic.key or request.deletes or request.unfiltered or not request.parts:
        return reading.read(context, topic, request)
    topic = topic._fixed_handle()
    keys = binary_array([key for part in request.parts for key in part.keys or ()])
    user_schema = latest.with_delete_marker(topic, request.user)
    metadata = tuple(dict.fromkeys((*request.metadata, "_key", "_offset", "_partition")))
    batches = find_in_copies(context, topic, request.parts, keys, user_schema, metadata)
    if batches is None:
        count_miss(context, topic, len(keys), user_schema, metadata)
        return reading.read(context, topic, request)
    if not batches:
        return iter(())
    rows = pa.Table.from_batches([latest.without_deletes(topic, batch) for batch in batches])
    part_numbers = pc.index_in(rows["_partition"], pa.array([part.partition for part in request.parts], pa.int32()))
    positions = pa.table({"part": part_numbers, "offset": rows["_offset"]})
    order = pc.sort_indices(positions, [("part", "ascending"), ("offset", "ascending")])
    return (batch.select([*request.user.names, *request.metadata]) for batch in rows.take(order).to_batches())


def count_miss(context: Context, topic: Topic, key_count: int, user_schema: pa.Schema, metadata: Sequence[str]) -> None:
    """Counts a lookup that `find_in_copies` could not answer towards building copies."""
    if _has_own_types(topic, user_schema):
        keeper_of(context, topic.id).count_miss(context, topic, key_count, [*user_schema.names, *metadata], {})


def _has_own_types(topic: Topic, user_schema: pa.Schema) -> bool:
    """Whether the columns are the topic's, and neither narrowed structs nor those of another schema version."""
    types = {field.name: field.type for field in topic.select(None)}
    return all(types.get(field.name) == field.type for field in user_schema)


def find_in_copies(
    context: Context,
    topic: Topic,
    parts: Sequence[TablePart],
    keys: pa.Array,
    user_schema: pa.Schema,
    metadata: Sequence[str],
    max_bytes: float = math.inf,
) -> list[pa.RecordBatch] | None:
    """Returns each key's winning record as of the parts' end offsets, including deletes, from cached copies.

    Returns None if the copies cannot answer for all keys, or if the records would probably exceed `max_bytes`. A copy
    that is ahead of a part can still answer if none of the keys has changed since. `metadata` must have `_key`,
    `_offset` and `_partition`.
    """
    keeper = keeper_of(context, topic.id)
    copies = keeper.copies.all()
    if not copies or not _has_own_types(topic, user_schema):
        return None
    partitions = {part.partition for part in parts}
    state = context.reader(topic.id, topic.name).source.state(sorted(partitions))
    targets = {
        part.partition: _target_of(topic, _with_end_offset(part, state.offsets), state.offsets) for part in parts
    }
    names = [*user_schema.names, *metadata]
    copies = list(_usable_copies(keeper, copies, state.definition, partitions, names))
    is_covered = partitions <= {partition for copy in copies for partition in copy.offsets}
    if not is_covered or not all(targets.values()) or not is_same_table(topic.row, state.definition):
        return None
    hashed_keys = HashedKeys(keys.unique())
    batches = []
    for copy in copies:
        own_targets = {number: bounds for number, bounds in targets.items() if bounds and number in copy.offsets}
        due_targets = []
        for partition, bounds in own_targets.items():
            copied_bounds = copy.offsets[partition]
            if bounds.end < copy.initial_offsets[partition].end or state.offsets[partition].end < copied_bounds.end:
                return None
            needed_bounds = replace(bounds, end=max(bounds.end, copied_bounds.end))
            if needed_bounds != copied_bounds:
                due_targets.append(needed_bounds)
        current_copy = keeper.catch_up(context, topic, copy, due_targets, may_tail=False) if due_targets else copy
        if current_copy is None or len(keys) * current_copy.row_bytes > max_bytes:
            return None
        for records in current_copy.find_with_erased(hashed_keys.in_partitions(own_targets, topic.partitions), names):
            if _has_later_record(records, own_targets):
                return None
            batches.append(pa.RecordBatch.from_arrays(records.columns, schema=output_schema(user_schema, metadata)))
    return batches


def _target_of(topic: Topic, part: TablePart, offsets: Mapping[int, PartitionOffsets]) -> PartitionOffsets | None:
    """Returns the partition's offsets up to the part's end, or None unless the part is a state of the present table."""
    bounds = offsets[part.partition]
    is_whole = part.start == history.emptied_at(topic.row, part.partition) and part.before is None
    if is_whole and part.lineage in (None, bounds.lineage) and bounds.start <= part.end <= bounds.end:
        return replace(bounds, end=part.end)
    return None


def _has_later_record(records: pa.RecordBatch, offsets: Mapping[int, PartitionOffsets]) -> bool:
    partitions = pa.array(offsets.keys(), pa.int32())
    end_offsets = pa.array([bounds.end for bounds in offsets.values()], pa.int64())
    end_of_each_record = end_offsets.take(pc.index_in(records["_partition"], partitions))
    return bool(pc.greater_equal(records["_offset"], end_of_each_record).true_count)
