"""The catalog transactions that move the end of a partition. Callers hold its lock."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from jjq.catalog.base import Catalog
from jjq.catalog.commit_times import add_commit
from jjq.catalog.rows import (
    PartitionRow,
    Positions,
    Statements,
    add_garbage,
    add_segments,
    already_committed_error,
    start_lineage,
    update_partition,
)
from jjq.catalog.writers import add_batch, known_batch
from jjq.errors import StoreError
from jjq.model import Segment


def roll(catalog: Catalog, before: PartitionRow, **changes: Any) -> PartitionRow:
    """`roll_in` with a transaction of its own."""
    with catalog.driver.write(durable=True) as tx:
        return roll_in(tx, catalog, before, **changes)


def roll_in(
    tx: Statements,
    catalog: Catalog,
    before: PartitionRow,
    *,
    closed: Segment | None,
    active: str | None,
    active_schema: int,
    boot_id: str,
    lineage_start: int | None = None,
    garbage: Sequence[str] = (),
    due_at: int = 0,
) -> PartitionRow:
    """Records in `tx` that a partition has rolled to a new active file, and returns the partition's new row.

    `before` is the row that was read under the partition lock. `closed` is the closed segment, or None if it was empty.
    `active` is the next file's ID, or None to create that file later. `lineage_start` starts a new lineage at that
    offset.
    """
    row = _extend_partition(catalog, tx, before, [] if closed is None else [closed])
    if lineage_start is not None:
        row = start_lineage(tx, row, lineage_start)
    add_garbage(tx, garbage, due_at)
    return update_partition(tx, row, active=active, active_schema=active_schema, boot_id=boot_id)


def _extend_partition(
    catalog: Catalog, tx: Statements, locked_row: PartitionRow, segments: Sequence[Segment]
) -> PartitionRow:
    """Adds segments at the end of a partition and returns its new row, which the caller saves."""
    row = catalog.read_partition(tx, locked_row.topic_id, locked_row.partition)
    if row.active != locked_row.active or row.end_offset != locked_row.end_offset:
        raise RuntimeError(f"partition {row.partition} of {row.topic_id} changed without its lock")
    if not segments:
        return row
    for segment in segments:
        _check_not_committed(tx, row.topic_id, row.partition, segment)
        add_segments(tx, row.topic_id, row.partition, [segment])
    tx.run(
        "count_pushed",
        topic_id=row.topic_id,
        partition=row.partition,
        bytes=sum(segment.length for segment in segments),
    )
    return dataclasses.replace(row, end_offset=segments[-1].end, prefix_max_ts=segments[-1].prefix_max_ts)


def link(
    catalog: Catalog,
    rows: Mapping[tuple[str, int], PartitionRow],
    segments: Mapping[tuple[str, int], Sequence[Segment]],
    *,
    writer: tuple[str, int, str | None] | None,
    positions: Positions,
    now: int,
    topic_ids: Mapping[str, str] | None = None,
    run_id: str | None = None,
    also: Callable[[Statements, Positions], None] | None = None,
    alter: Callable[[Statements], None] | None = None,
) -> Positions | None:
    """Atomically adds staged files, and the active files that were closed ahead of them.

    `rows` are the partitions as read under their locks; `segments` are appended to them in order. Returns the
    original positions if the writer's batch is already committed, otherwise None. `also` runs in the same
    transaction and rolls it back by raising. `alter` runs before the segments are added.
    """
    with _link_transaction(catalog, idempotent=writer is not None or also is not None) as tx:
        if writer is not None:
            committed_positions = known_batch(tx, *writer)
            if committed_positions is not None:
                return committed_positions
            add_batch(tx, writer, positions, run_id, now, topic_ids or {})
        if alter is not None:
            alter(tx)
        for key, locked_row in rows.items():
            update_partition(tx, _extend_partition(catalog, tx, locked_row, segments[key]), active=None)
        add_commit(tx, segments, now)
        if also is not None:
            also(tx, positions)
    return None


@contextlib.contextmanager
def _link_transaction(catalog: Catalog, *, idempotent: bool) -> Iterator[Statements]:
    """Yields a durable transaction, and marks an error during its commit as having an unknown outcome.

    The mark is left out if the write is `idempotent`, or if the disk was full, which always rolls the commit back.
    """
    is_committing = False
    try:
        with catalog.driver.write(durable=True) as tx:
            yield tx
            is_committing = True
    except StoreError as error:
        if idempotent or not is_committing or getattr(error.__cause__, "sqlite_errorname", None) == "SQLITE_FULL":
            raise
        message = f"{error.message}; check whether the records were committed before writing them again"
        raise StoreError(message, **error.details, outcome="unknown") from error


def _check_not_committed(tx: Statements, topic_id: str, partition: int, segment: Segment) -> None:
    """Rejects a staged file that is already committed, even if compaction has since replaced it."""
    path = f"topics/{topic_id}/{partition}/{segment.uuid}.{segment.kind}"
    if segment.kind == "arrow" and (tx.row("segment_by_uuid", uuid=segment.uuid) or tx.row("garbage_row", path=path)):
        raise already_committed_error(segment.uuid, path)
