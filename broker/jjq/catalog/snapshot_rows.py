"""Reads and changes the rows of snapshots within other transactions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from jjq.catalog.garbage import segment_keys
from jjq.catalog.rows import Driver, Statements, add_garbage
from jjq.config import MAX_PARTITIONS
from jjq.errors import StagedFileMissing
from jjq.model import TableSnapshot

KEPT = 1 << 62  # added to the offset of a reference from a base's row to a large object


def add_snapshots(tx: Statements, snapshots: Sequence[TableSnapshot]) -> None:
    """Inserts rows, and makes their pending uploads live."""
    tx.run_many("add_snapshot", [asdict(each) | {"is_base": int(each.is_base)} for each in snapshots])
    if keys := {each.key for each in snapshots if each.key}:
        tx.run_many("finish_upload", [{"key": key} for key in keys])
        for key in keys - {each.key for each, _ in snapshot_rows(tx, snapshots[0].topic_id)}:
            raise StagedFileMissing(f"the upload {key} was aborted or has expired; write it again", path=key)


def drop_snapshots(tx: Statements, topic_id: str, due_at: int | None, now: int) -> None:
    """Drops the snapshots of a topic that is being emptied or, without `due_at`, deleted with its files."""
    drop_for_good(tx, [each for each, _ in snapshot_rows(tx, topic_id)], due_at, now)


def drop_for_good(tx: Statements, snapshots: Sequence[TableSnapshot], due_at: int | None, now: int) -> None:
    """Drops snapshots that nothing replaces, and releases the large objects of the bases among them."""
    drop_some(tx, snapshots, due_at, now)
    bases = [
        {"topic_id": each.topic_id, "partition": each.partition, "kept": KEPT} for each in snapshots if each.is_base
    ]
    if bases:
        tx.run_many("drop_kept_references", bases)


def drop_some(tx: Statements, snapshots: Sequence[TableSnapshot], due_at: int | None, now: int) -> None:
    if snapshots:
        tx.run_many("retire_upload", [{"subject": each.uuid, "now": now} for each in snapshots])
        tx.run_many("drop_snapshot", [{"uuid": each.uuid} for each in snapshots])
    if snapshots and due_at is not None:
        add_garbage(
            tx, [key for each in snapshots for key in segment_keys(each.topic_id, each.partition, [each.file])], due_at
        )


def snapshot_rows(
    reads: Statements | Driver, topic_id: str | None, partitions: Sequence[int] = ()
) -> list[tuple[TableSnapshot, bool]]:
    rows = reads.rows(
        "snapshots",
        first_topic=topic_id or "",
        last_topic=topic_id or "~",
        first_partition=min(partitions, default=0),
        last_partition=max(partitions, default=MAX_PARTITIONS),
    )
    return [(_snapshot(*row[:-1]), bool(row[-1])) for row in rows]


def _snapshot(uuid: str, topic_id: str, partition: int, is_base: int, *rest: Any) -> TableSnapshot:
    return TableSnapshot(uuid, topic_id, partition, bool(is_base), *rest)
