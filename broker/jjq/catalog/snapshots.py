"""Catalog rows of the snapshots of tables. A partition has at most one current base and one current cache.

Earlier caches stay for a while, for change feeds and other reads of the recent past.
"""

import contextlib
from collections.abc import Callable, Sequence

from jjq.catalog.history import expire_in
from jjq.catalog.retention import Waits
from jjq.catalog.rows import Driver, Statements, transaction
from jjq.catalog.snapshot_rows import (
    BASE_REFERENCE_FLAG,
    add_snapshots,
    drop_snapshot_rows,
    drop_with_references,
    snapshot_rows,
)
from jjq.model import Segment, TableSnapshot


class SnapshotCatalog:
    """Available as `Catalog.snapshots`. Each method is one transaction. Times are in microseconds."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def list_current(self, topic_id: str | None, partitions: Sequence[int] = ()) -> list[TableSnapshot]:
        """The bases and newest caches of all topics or one, and of at least `partitions`. A base comes first."""
        newest_snapshots = {
            (snapshot.topic_id, snapshot.partition, snapshot.is_base): snapshot
            for snapshot in self.list_usable(topic_id, partitions)
        }
        return list(newest_snapshots.values())

    def list_usable(self, topic_id: str | None, partitions: Sequence[int] = ()) -> list[TableSnapshot]:
        """Returns the bases and all usable caches. A partition's snapshots are in order of end offset."""
        return [snapshot for snapshot, is_current in snapshot_rows(self._driver, topic_id, partitions) if is_current]

    def base_snapshots(self, topic_id: str | None = None, partitions: Sequence[int] = ()) -> list[TableSnapshot]:
        return [snapshot for snapshot in self.list_current(topic_id, partitions) if snapshot.is_base]

    def all(self) -> list[tuple[TableSnapshot, bool]]:
        """Every snapshot, and whether it is usable."""
        return snapshot_rows(self._driver, None)

    def has(self, uuid: str) -> bool:
        return self._driver.row("snapshot_by_uuid", uuid=uuid) is not None

    def references(self, topic_id: str) -> dict[str, tuple[int, int]]:
        """The partition and offset of each record that refers to a large object, by reference ID."""
        return {
            name: (p, offset % BASE_REFERENCE_FLAG)
            for name, p, offset in self._driver.rows("placed_references", topic_id=topic_id)
        }

    def _write(self, topic_id: str) -> contextlib.AbstractContextManager[Statements]:
        return self._driver.scoped(f"history {topic_id}").write(durable=True)

    @transaction
    def replace(self, snapshots: Sequence[TableSnapshot], due_at: int, instead_of: TableSnapshot | None = None) -> bool:
        """Adds new caches of a topic, or a repaired base. Returns False, without changes, if `instead_of` is gone."""
        with self._write(snapshots[0].topic_id) as tx:
            if instead_of is not None and tx.row("snapshot_by_uuid", uuid=instead_of.uuid) is None:
                return False
            self._replace_snapshots(tx, snapshots, due_at)
            return True

    @transaction
    def add_base_snapshots(
        self,
        base_snapshots: Sequence[TableSnapshot],
        start_offsets: dict[int, int],
        references: dict[str, bool],
        waits: Waits,
        due_at: int,
        is_due: Callable[[Statements], bool],
        *,
        passes_pipes: bool = False,
    ) -> list[tuple[int, Segment]] | None:
        """Adds base snapshots of a topic, and drops the segments whose records they replace.

        Returns (partition, segment) for each dropped segment. Returns None, without changes, if a partition no longer
        begins at its offset in `start_offsets`, a consumer in `waits` needs those segments, or `is_due` returns False.

        `references` maps the IDs of references to large objects to whether the bases still need them. The files of the
        segments and of the replaced snapshots stay until `due_at`.
        """
        topic_id = base_snapshots[0].topic_id
        end_offsets = {snapshot.partition: snapshot.end for snapshot in base_snapshots}
        with contextlib.suppress(_LogChanged), self._write(topic_id) as tx:
            if not is_due(tx):
                return None
            _check_starts(tx, topic_id, {partition: start_offsets[partition] for partition in end_offsets})
            dropped_segments = expire_in(
                tx, topic_id, end_offsets, waits, due_at, self._driver.now_us(), passes_pipes=passes_pipes
            )
            _check_starts(tx, topic_id, end_offsets)
            self._replace_snapshots(tx, base_snapshots, due_at)
            tx.run_many(
                "keep_reference",
                [{"id": name, "kept": BASE_REFERENCE_FLAG} for name, stays in references.items() if stays],
            )
            tx.run_many("drop_object_reference", [{"id": name} for name, stays in references.items() if not stays])
            return dropped_segments
        return None

    def _replace_snapshots(self, tx: Statements, snapshots: Sequence[TableSnapshot], due_at: int) -> None:
        """Adds snapshots and drops those that they replace.

        A new base replaces the old base, and also the cache snapshots that end at or before it, because those may hold
        erased values. A new cache snapshot replaces the caches that end at or after it.
        """
        by_partition = {snapshot.partition: snapshot for snapshot in snapshots}
        obsolete_snapshots = [
            snapshot
            for snapshot, _ in snapshot_rows(tx, snapshots[0].topic_id)
            if (successor := by_partition.get(snapshot.partition))
            and (
                (snapshot.is_base or snapshot.end <= successor.end)
                if successor.is_base
                else (not snapshot.is_base and snapshot.end >= successor.end)
            )
        ]
        drop_snapshot_rows(tx, obsolete_snapshots, due_at, self._driver.now_us())
        add_snapshots(tx, snapshots)

    @transaction
    def drop(self, snapshots: Sequence[TableSnapshot], due_at: int) -> None:
        """Drops snapshots of one topic that are unusable or no longer current."""
        with self._write(snapshots[0].topic_id) as tx:
            # Another process may have replaced a base, and the new one still needs its large objects.
            stored_uuids = {snapshot.uuid for snapshot, _ in snapshot_rows(tx, snapshots[0].topic_id)}
            drop_with_references(
                tx, [snapshot for snapshot in snapshots if snapshot.uuid in stored_uuids], due_at, self._driver.now_us()
            )


def _check_starts(tx: Statements, topic_id: str, start_offsets: dict[int, int]) -> None:
    if not start_offsets.items() <= {(row[1], row[2]) for row in tx.rows("partitions", topic_id=topic_id)}:
        raise _LogChanged


class _LogChanged(Exception):
    """Rolls back a transaction because its log has changed."""
