"""Reads and changes the rows of snapshots within other transactions."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from jjq.catalog.garbage import segment_keys
from jjq.catalog.rows import Driver, Statements, add_garbage
from jjq.config import MAX_PARTITIONS
from jjq.errors import StagedFileMissing
from jjq.model import BitmapSnapshot, TableSnapshot

BASE_REFERENCE_FLAG = 1 << 62  # added to the offset of a reference from a base snapshot's row to a large object


def add_snapshots(tx: Statements, snapshots: Sequence[TableSnapshot]) -> None:
    """Inserts rows, and makes their pending uploads live."""
    tx.run_many("add_snapshot", [asdict(snapshot) | {"is_base": int(snapshot.is_base)} for snapshot in snapshots])
    if bitmaps := [asdict(snapshot) for snapshot in snapshots if isinstance(snapshot, BitmapSnapshot)]:
        tx.run_many("add_snapshot_bitmap", bitmaps)
    if keys := {snapshot.key for snapshot in snapshots if snapshot.key}:
        tx.run_many("finish_upload", [{"key": key} for key in keys])
        for key in keys - {snapshot.key for snapshot, _ in snapshot_rows(tx, snapshots[0].topic_id)}:
            raise StagedFileMissing(f"the upload {key} was aborted or has expired; write it again", path=key)


def drop_snapshots(tx: Statements, topic_id: str, due_at: int | None, now: int) -> None:
    """Drops the snapshots of a topic that is being emptied or, without `due_at`, deleted with its files."""
    drop_with_references(tx, [snapshot for snapshot, _ in snapshot_rows(tx, topic_id)], due_at, now)


def drop_with_references(tx: Statements, snapshots: Sequence[TableSnapshot], due_at: int | None, now: int) -> None:
    """Drops snapshots that nothing replaces, and releases the large objects of the bases among them."""
    drop_snapshot_rows(tx, snapshots, due_at, now)
    base_partitions = [
        {"topic_id": snapshot.topic_id, "partition": snapshot.partition, "kept": BASE_REFERENCE_FLAG}
        for snapshot in snapshots
        if snapshot.is_base
    ]
    if base_partitions:
        tx.run_many("drop_kept_references", base_partitions)


def drop_snapshot_rows(tx: Statements, snapshots: Sequence[TableSnapshot], due_at: int | None, now: int) -> None:
    """Drops snapshots and retires their uploads. With `due_at`, also marks their files for removal at that time."""
    if snapshots:
        tx.run_many("retire_upload", [{"subject": snapshot.uuid, "now": now} for snapshot in snapshots])
        tx.run_many("drop_snapshot", [{"uuid": snapshot.uuid} for snapshot in snapshots])
    if snapshots and due_at is not None:
        keys = [*segment_keys(snapshot.topic_id, snapshot.partition, [snapshot.file]) for snapshot in snapshots]
        add_garbage(tx, keys, due_at)


def snapshot_rows(
    reads: Statements | Driver, topic_id: str | None, partitions: Sequence[int] = ()
) -> list[tuple[TableSnapshot, bool]]:
    """Returns (snapshot, whether it is usable) for one topic, or for all topics if `topic_id` is None.

    The result covers the whole range from the lowest to the highest of `partitions`, or all if none is given.
    """
    rows = reads.rows(
        "snapshots",
        first_topic=topic_id or "",
        last_topic=topic_id or "~",
        first_partition=min(partitions, default=0),
        last_partition=max(partitions, default=MAX_PARTITIONS),
    )
    return [(_snapshot_from_row(row, log_bytes), bool(is_current)) for *row, log_bytes, is_current in rows]


def _snapshot_from_row(row: Sequence[Any], log_bytes: int | None) -> TableSnapshot:
    uuid, topic_id, partition, is_base, *other_fields = row
    if log_bytes is None:
        return TableSnapshot(uuid, topic_id, partition, bool(is_base), *other_fields)
    return BitmapSnapshot(uuid, topic_id, partition, False, *other_fields, log_bytes=log_bytes)
