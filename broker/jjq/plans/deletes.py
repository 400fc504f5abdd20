"""Finds the rows that an overwrite of a keyed topic deletes: those that it replaces and does not write again."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pyarrow as pa

from jjq.access.read_point import ReadPoint, last_emptied
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import DataLoss
from jjq.filters.predicates import Predicate, column_paths
from jjq.filters.pruning import Filter
from jjq.format.projection import output_schema
from jjq.format.sealed import BATCH_BYTES
from jjq.model import PartitionOffsets
from jjq.plans.gaps import advising_a_copy
from jjq.plans.preconditions import Precondition
from jjq.scans import planning
from jjq.scans.dividing import divide
from jjq.scans.reading import read_parts
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess

# By topic ID, the point that this process read before its last complete result. That commit rewrote or deleted every
# key, so no earlier record is current, and the next commit need not read the whole history.
_superseded_points: dict[str, ReadPoint] = {}


def record_superseded(point: ReadPoint) -> None:
    """Record that every row of the table at `point` has been rewritten or deleted."""
    _superseded_points[point.topic_id] = point


def find_deletes(topic: Topic, point: ReadPoint, where: Predicate, written_keys: Sequence[pa.Array]) -> pa.Table:
    """Return a delete for each row at `point` that matches `where`, unless its record key is among `written_keys`."""
    try:
        with advising_a_copy():
            table = _read_matching_keys(topic, point, where)
    except DataLoss as error:
        if last_emptied(topic._log.row()) == point.emptied_at:
            raise
        raise Precondition.NOT_EMPTIED.conflict(topic.name) from error
    keys = pa.chunked_array(written_keys, pa.binary()).cast(pa.large_binary()).combine_chunks()
    deletes = table.filter(pc.invert(pc.is_in(table["_key"].cast(pa.large_binary()), keys))).drop_columns("_key")
    return deletes.append_column(DELETED, pa.repeat(True, len(deletes)))


def _read_matching_keys(topic: Topic, point: ReadPoint, where: Predicate) -> pa.Table:
    """Returns the key and sequence columns of the rows that match `where` at a read point.

    The sequence column is needed because a delete repeats its row's sequence value. Of two records with equal values,
    the later record wins.
    """
    names = list(filter(None, (*(topic.key or ()), topic.config.sequence_by)))
    needed_names = dict.fromkeys((*names, "_key", *sorted(path[0] for path in column_paths(where))))
    columns = [name for name in needed_names if name not in METADATA_TYPES]
    metadata = [name for name in needed_names if name in METADATA_TYPES]
    offsets = topic.offsets()
    is_history_lost = any(bounds.start > point._end_position(bounds.partition).offset for bounds in offsets)
    if is_history_lost:
        was_emptied = last_emptied(topic.row) != point.emptied_at
        raise (Precondition.NOT_EMPTIED if was_emptied else Precondition.HISTORY_KEPT).conflict(topic.name)
    snapshots = topic.table_snapshots() if any(bounds.start for bounds in offsets) else []
    base_partitions = {snapshot.partition for snapshot in snapshots if snapshot.is_base}
    start_offsets = {
        bounds.partition: _first_current_offset(point, bounds, bounds.partition in base_partitions)
        for bounds in offsets
    }
    scan = Scan(topic, start_offsets, point.ends, columns, metadata, current=True)
    log = LogAccess(topic, False)
    tasks = planning.retry_for_new_bases(topic, lambda: planning.plan(scan, log))
    stored_names = {path[0]: path[0] for path in column_paths(where)}
    if stored_names:  # look up keys, and skip batches without a match
        tasks = [task.only(task.pieces) for task in divide(topic, tasks, Filter(where, stored_names), math.inf)]
    scan_schema = output_schema(*scan.selection())
    schema = pa.schema([scan_schema.field(name) for name in (*names, "_key")])
    rows = read_parts(log, tasks, *scan.selection(), BATCH_BYTES)
    matching_batches = [batch.select(schema.names).filter(where.mask(batch)) for batch in rows]
    return pa.Table.from_batches(matching_batches, schema)


def _first_current_offset(point: ReadPoint, offsets: PartitionOffsets, has_base: bool) -> int | str:
    if (superseded_point := _superseded_points.get(point.topic_id)) is not None:
        end, lineage = superseded_point.places[offsets.partition]
        if lineage == offsets.lineage and offsets.start <= end <= point._end_position(offsets.partition).offset:
            return end
    return "earliest" if has_base else offsets.start  # expired rows need no deletes, so they are no data loss here
