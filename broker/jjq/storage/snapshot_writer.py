"""Writes the file of a snapshot, for maintenance and repair. It is invisible until the catalog adds it."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.base.checks import counted
from jjq.config import TopicConfig
from jjq.errors import JjqError
from jjq.format.sealed import BATCH_BYTES, SealedWriter, rebatch
from jjq.format.snapshot_bitmaps import BitmapWriter
from jjq.format.snapshots import BATCH_ROWS, SnapshotWriter
from jjq.model import TableSnapshot
from jjq.reports import RepairReport
from jjq.storage.contracts import Storage
from jjq.storage.upkeep import PartitionSegments
from jjq.system import files

STORED_METADATA = ("_timestamp", "_offset", "_key", "_headers")


def write(
    storage: Storage,
    config: TopicConfig,
    row: TableSnapshot,
    batches: Iterable[pa.RecordBatch],
    deletes_from: Callable[[], int] | None = None,
) -> TableSnapshot:
    """Writes `batches` to a new snapshot file, and returns `row` with that file's ID, size and checksums.

    The file is not durable until `SegmentSink.persist_snapshots` is called. `deletes_from` is called after the last
    batch; see `SnapshotWriter.finish`.
    """
    with _new_file(storage, row, config.compression) as file:
        writer = SnapshotWriter(file)
        for batch in rebatch(batches, BATCH_BYTES, BATCH_ROWS):
            writer.write(pa.RecordBatch.from_arrays(batch.select(file.schema.names).columns, schema=file.schema))
        writer.finish(None if deletes_from is None else deletes_from())
    return _with_file(row, file, file.rows)


def write_bitmap(storage: Storage, row: TableSnapshot, batches: Iterable[pa.RecordBatch]) -> TableSnapshot:
    """Like `write`, but the file only marks the records, so `batches` need only `_offset` and `_key`."""
    with _new_file(storage, row, None) as file:
        writer = BitmapWriter(file, row.start)
        for batch in batches:
            writer.write(batch)
        writer.finish()
    return _with_file(row, file, writer.rows)


@contextlib.contextmanager
def _new_file(storage: Storage, row: TableSnapshot, compression: str | None) -> Iterator[SealedWriter]:
    """Creates the file of a snapshot, and removes it if the block fails."""
    schema = storage.metadata.of(row.topic_id).physical_schema(row.file.schema_version)
    with files.translate_errors("write a snapshot in", storage.sink.location(row.topic_id, row.partition)):
        file = storage.sink.create_rewrite(row.topic_id, row.partition, schema, compression)
        try:
            yield file
        except BaseException:
            with contextlib.suppress(OSError):
                file.abandon()
            discard(storage, [replace(row, uuid=file.uuid)])
            raise


def _with_file(row: TableSnapshot, file: SealedWriter, rows: int) -> TableSnapshot:
    return replace(row, uuid=file.uuid, rows=rows, length=file.length, crc=file.crc, meta_crc=file.meta_crc)


def replace_base(
    storage: Storage,
    segments: PartitionSegments,
    old_base: TableSnapshot,
    intact_batches: Iterable[pa.RecordBatch],
    report: RepairReport,
) -> None:
    """Replaces a damaged base snapshot with a file of its intact batches, and adds the outcome to `report`.

    If rows were lost, the new snapshot records that in `intact_from`, so that reads of the table report the loss.
    """
    new_base = write(storage, segments.topic.settings, replace(old_base, key=None), intact_batches)
    if new_base.rows < old_base.rows:
        new_base = replace(new_base, intact_from=old_base.end)
    new_base = replace(new_base, created_at=max(storage.now_us(), old_base.created_at + 1))
    was_replaced = storage.catalog.snapshots.replace(
        storage.sink.persist_snapshots([new_base]), storage.now_us(), instead_of=old_base
    )
    if was_replaced:
        report.saved += new_base.rows
        if new_base.rows < old_base.rows:
            report.gone.append(
                f"{counted(old_base.rows - new_base.rows, 'row')} of the table in partition {old_base.partition} of topic "
                f"{segments.topic.name!r}, set before offset {old_base.end}, could not be read from {segments.location(old_base.file)}"
            )
    else:
        discard(storage, [new_base])


def discard(storage: Storage, snapshots: Sequence[TableSnapshot]) -> None:
    """Removes files that the catalog has not taken. After a failure, maintenance does."""
    for snapshot in snapshots:
        with contextlib.suppress(OSError, JjqError):
            storage.sink.discard_rewrite(snapshot.topic_id, snapshot.partition, [snapshot.uuid])
