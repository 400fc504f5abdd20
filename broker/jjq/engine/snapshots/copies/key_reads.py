"""Answers reads by key from a table's copies, and from its snapshots and tails for the keys that those lack."""

from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.access.topic_log import KeyRead
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.buffers import binary_array
from jjq.columns.declared_key import DELETED
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.copies.runs import HashedKeys
from jjq.engine.snapshots.copies.search import CopySearch, could_be_copied, with_end_offsets
from jjq.engine.snapshots.lookup_cost import LookupCost
from jjq.model import TablePart, TableRead
from jjq.scans import latest, planning
from jjq.storage.context import Context


def read_keys(
    context: Context, topic: Topic, request: KeyRead, *, may_wait: bool = True
) -> list[pa.RecordBatch] | None:
    """Returns the current rows of the requested keys, or None if the topic's definition has changed.

    With `may_wait`, a costly lookup waits for a copy that is being built. See `TopicLog.read_keys`.
    """
    topic = topic._fixed_handle()  # another thread may refresh the caller's handle
    output_names = [*request.user_schema.names, *request.metadata]
    search = CopySearch(context, topic, list(dict.fromkeys((*output_names, "_key", DELETED))))
    winners, missed_keys, state = search.find_current(HashedKeys(request.keys))
    if state is None or not state.definition == request.definition == topic.row:
        return None
    if len(missed_keys) and may_wait:
        search.keeper.build_if_earned(context, topic)
        if search.keeper.wait_if_cheaper(len(missed_keys)):
            return read_keys(context, topic, request, may_wait=False)
    search.count(len(request.keys), len(missed_keys))
    batches = [latest.without_deletes(topic, records).select(output_names) for records in winners]
    if len(missed_keys):
        parts = with_end_offsets(planning.lookup_parts(topic, missed_keys.to_pylist()), state)
        cost = LookupCost()
        store_request = TableRead(parts, request.user_schema, request.metadata, request.skip)
        batches += reading.read(context, topic, store_request, cost)
        search.keeper.demand.count_misses(len(missed_keys), cost.rows)
    return batches


def read_parts(context: Context, topic: Topic, request: TableRead) -> Iterator[pa.RecordBatch]:
    """Reads table parts that select only keys, as for a filter in SQL.

    An unfiltered read is a commit's check of its own keys. It uses a copy, but does not help to earn one.
    """
    topic = topic._fixed_handle()
    if not topic.key or request.deletes or not request.parts or not could_be_copied(topic, request.parts, request.user):
        return reading.read(context, topic, request)
    keys = binary_array([*(part.keys or ()) for part in request.parts]).unique()
    user_schema = latest.with_delete_marker(topic, request.user)
    metadata = tuple(dict.fromkeys((*request.metadata, "_key", "_offset", "_partition")))
    search = CopySearch(context, topic, [*user_schema.names, *metadata])
    batches, missed_keys, state = search.find_as_of(request.parts, keys, user_schema)
    if not request.unfiltered:
        batches = [latest.without_deletes(topic, records) for records in batches]
        search.count(len(keys), len(missed_keys))

    def read_store(store_request: TableRead) -> Iterator[pa.RecordBatch]:
        cost = LookupCost()
        store_batches = reading.read(context, topic, store_request, cost)
        if not request.unfiltered:
            search.keeper.build_if_earned(context, topic)
            search.keeper.demand.count_misses(len(missed_keys), cost.rows)
        return store_batches

    if len(missed_keys) == len(keys):
        return read_store(request)
    if len(missed_keys):
        parts = _parts_with_keys(with_end_offsets(request.parts, state), set(missed_keys.to_pylist()))
        batches += read_store(request._replace(parts=parts, user=user_schema, metadata=metadata))
    output_names = [*request.user.names, *request.metadata]
    return (batch.select(output_names) for batch in _in_log_order(batches, request.parts))


def _parts_with_keys(parts: Sequence[TablePart], keys: set[bytes]) -> list[TablePart]:
    narrowed_parts = [part._replace(keys=tuple(keys.intersection(part.keys or ()))) for part in parts]
    return [part for part in narrowed_parts if part.keys]


def _in_log_order(batches: Sequence[pa.RecordBatch], parts: Sequence[TablePart]) -> list[pa.RecordBatch]:
    """Sorts rows by the order of their parts, and then by offset."""
    if not batches:
        return []
    rows = pa.Table.from_batches(batches)
    part_numbers = pc.index_in(rows["_partition"], pa.array([part.partition for part in parts], pa.int32()))
    positions = pa.table({"part": part_numbers, "offset": rows["_offset"]})
    order = pc.sort_indices(positions, [("part", "ascending"), ("offset", "ascending")])
    return list(rows.take(order).to_batches())
