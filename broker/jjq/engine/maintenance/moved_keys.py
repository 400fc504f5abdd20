"""Keeps the deletes that show that an undeclared key is in two partitions.

A snapshot normally has no deletes. If one were dropped while its key has a row in another partition, reads would return
that row instead of raising KeyMoved. A cache of such a topic therefore keeps all deletes, and a base keeps those whose
key has such a row.
"""

from collections.abc import Callable

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.columns import compute as pc
from jjq.columns.schema import RAW_SCHEMA
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.model import TablePart, TableRead
from jjq.scans.history import table_start_offsets

_VALUE = RAW_SCHEMA.names[0]
_METADATA = ("_key", "_offset")


def may_have_moved_keys(topic: TopicState) -> bool:
    """Whether a delete can be in another partition than the row of its key."""
    return topic.schema is None and topic.partitions > 1


def base_filter(
    locator: SnapshotLocator, planned_parts: reading.PlannedParts
) -> Callable[[pa.RecordBatch], pa.RecordBatch]:
    """Returns a function that removes the deletes which the planned bases do not need."""
    deleted_keys = [
        rows["_key"].filter(rows[_VALUE].is_null()).drop_null()
        for _, batches in reading.winning_records(locator, planned_parts, RAW_SCHEMA, _METADATA)
        for rows in batches
    ]
    live_keys = _find_keys_with_rows(locator, pa.chunked_array(deleted_keys, pa.binary()))
    return lambda rows: rows.filter(pc.or_(rows[_VALUE].is_valid(), pc.is_in(rows["_key"], live_keys)))


def _find_keys_with_rows(locator: SnapshotLocator, keys: pa.ChunkedArray) -> pa.ChunkedArray:
    """Returns the deleted `keys` that still have a row in some partition.

    A row that is written after this read does not matter, because it is newer than the delete.
    """
    if not len(keys):
        return keys
    topic = locator.topic
    # `Topic.offsets` would refuse a replaced topic, whose bases move too.
    partitions = range(locator.context.catalog.partition_count(topic.id))
    offsets = locator.context.reader(topic.id, topic.name).source.offsets(partitions)
    start_offsets = table_start_offsets(offsets, locator.context.catalog.snapshots.base_snapshots(locator.topic.id))
    offset_ranges = ((bounds, (start_offsets[bounds.partition], bounds.end)) for bounds in offsets)
    parts = [
        TablePart(bounds.partition, *offset_range, bounds.lineage, (offset_range,))
        for bounds, offset_range in offset_ranges
        if offset_range[0] < offset_range[1]
    ]
    # Arrow hashes all of `keys` again for each batch, so each batch is much larger than `keys`.
    request = TableRead(
        parts, RAW_SCHEMA, ("_key",), skip=True, unfiltered=True, target_bytes=max(8 << 20, 8 * keys.nbytes)
    )
    live_keys = [
        rows["_key"].filter(pc.and_(rows[_VALUE].is_valid(), pc.is_in(rows["_key"], keys)))
        for rows in reading.read(locator.context, locator.topic, request)
    ]
    return pa.chunked_array(live_keys, pa.binary())
