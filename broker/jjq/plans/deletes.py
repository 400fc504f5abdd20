"""Finds the rows that an overwrite of a keyed topic deletes: those that it replaces and does not write again."""

import math
from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.access.read_point import ReadPoint, last_emptied
from jjq.api.topic import Topic
from jjq.columns.declared_key import DELETED
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import DataLoss
from jjq.filters.predicates import Predicate, column_paths
from jjq.filters.pruning import Filter
from jjq.format.key_sets import KEY
from jjq.format.sealed import BATCH_BYTES, rebatch
from jjq.format.spill import group_into_tables
from jjq.model import PartitionOffsets, StagedFile
from jjq.plans.gaps import advising_a_copy
from jjq.plans.preconditions import Precondition
from jjq.plans.target import DATABASE_BYTES, StageOwner, WriteStore
from jjq.plans.written_keys import WrittenKeys
from jjq.scans import planning
from jjq.scans.dividing import divide
from jjq.scans.reading import read_parts
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess

_STAGE_BYTES = 32 << 20  # of the deletes' keys
# By topic ID, the point that this process read before its last complete result. That commit rewrote or deleted every
# key, so no earlier record is current, and the next commit need not read the whole history.
_superseded_points: dict[str, ReadPoint] = {}


def record_superseded(point: ReadPoint) -> None:
    """Record that every row of the table at `point` has been rewritten or deleted."""
    _superseded_points[point.topic_id] = point


def stage_deletes(
    store: WriteStore,
    topic: Topic,
    point: ReadPoint,
    where: Predicate,
    written_keys: WrittenKeys,
    owner: StageOwner,
    files: list[StagedFile],
) -> None:
    """Stage a delete for each row at `point` that matches `where` and is not written again. Add the files to `files`."""
    try:
        with advising_a_copy():
            replaced_rows = _read_matching_keys(topic, point, where, written_keys.partitions)
            deleted_rows = (rows.drop_columns(KEY) for rows in written_keys.keys.select(replaced_rows, is_member=False))
            # A stage buffers rows for each partition, so each takes a limited number.
            for table in group_into_tables(rebatch(deleted_rows, BATCH_BYTES), _STAGE_BYTES):
                with store.stage(owner=owner, inline_bytes=0 if files else DATABASE_BYTES) as stage:
                    for rows in table.to_batches():
                        stage.write(topic, rows.append_column(DELETED, pa.repeat(True, len(rows))))
                    files += stage.finish()
    except DataLoss as error:
        if last_emptied(topic._log.row()) == point.emptied_at:
            raise
        raise Precondition.NOT_EMPTIED.conflict(topic.name) from error


def _read_matching_keys(
    topic: Topic, point: ReadPoint, where: Predicate, partitions: Sequence[int] | None
) -> Iterator[pa.RecordBatch]:
    """Returns the key and sequence columns of the rows that match `where` at a read point.

    The sequence column is needed because a delete repeats its row's sequence value. Of two records with equal values,
    the later record wins.
    """
    names = list(filter(None, (*(topic.key or ()), topic.config.sequence_by)))
    needed_names = dict.fromkeys((*names, "_key", *sorted(path[0] for path in column_paths(where))))
    columns = [name for name in needed_names if name not in METADATA_TYPES]
    metadata = [name for name in needed_names if name in METADATA_TYPES]
    offsets = [bounds for bounds in topic.offsets() if partitions is None or bounds.partition in partitions]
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
    end_offsets = {partition: point._end_position(partition).offset for partition in start_offsets}
    scan = Scan(topic, start_offsets, end_offsets, columns, metadata, partitions, current=True)
    log = LogAccess(topic, False)
    tasks = planning.retry_for_new_bases(topic, lambda: planning.plan(scan, log))
    stored_names = {path[0]: path[0] for path in column_paths(where)}
    if stored_names:  # look up keys, and skip batches without a match
        tasks = [task.only(task.pieces) for task in divide(topic, tasks, Filter(where, stored_names), math.inf)]
    rows = read_parts(log, tasks, *scan.selection(), BATCH_BYTES)
    return (batch.select([*names, KEY]).filter(where.mask(batch)) for batch in rows)


def _first_current_offset(point: ReadPoint, offsets: PartitionOffsets, has_base: bool) -> int | str:
    if (superseded_point := _superseded_points.get(point.topic_id)) is not None:
        end, lineage = superseded_point.places[offsets.partition]
        if lineage == offsets.lineage and offsets.start <= end <= point._end_position(offsets.partition).offset:
            return end
    return "earliest" if has_base else offsets.start  # expired rows need no deletes, so they are no data loss here
