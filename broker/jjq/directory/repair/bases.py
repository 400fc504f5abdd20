"""Finds the base of a partition for a rebuilt catalog, and the intact rows of a damaged one."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.snapshot_rows import add_snapshots
from jjq.directory import layout, sidecars
from jjq.directory.log.salvage import DamagedFile
from jjq.directory.repair.candidates import RecoveredTopic
from jjq.directory.segments import PartitionFiles
from jjq.model import TableSnapshot
from jjq.scans.history import emptied_at


def find_base_snapshot(
    directory: Path,
    topic: RecoveredTopic,
    partition: int,
    older_catalogs: Sequence[Catalog],
    start: int,
    *,
    exact: bool,
) -> TableSnapshot | None:
    """Returns the base snapshot that ends at `start`.

    Without `exact`, it returns the latest one that ends there or later, since `start` may be outdated.
    """
    sidecar_bodies = (layout.read_json(path) for path in layout.segment_files(directory) if path.suffix == layout.JSON)
    snapshots = list(filter(None, map(sidecars.read_base_sidecar, sidecar_bodies)))
    # Older catalogs may list a base snapshot whose sidecar is damaged.
    for catalog in older_catalogs:
        catalog_snapshots = (
            snapshot for snapshot in catalog.snapshots.base_snapshots(topic.row.id) if snapshot.partition == partition
        )
        snapshots += [
            snapshot for snapshot in catalog_snapshots if filesystem.exists(directory / layout.data_name(snapshot.file))
        ]
    usable_snapshots = (
        snapshot
        for snapshot in snapshots
        if (snapshot.end == start if exact else snapshot.end >= start)
        and snapshot.start >= emptied_at(topic.row, partition)
        and snapshot.schema_version in topic.schemas
    )
    return max(usable_snapshots, key=lambda snapshot: (snapshot.end, snapshot.created_at), default=None)


def restore_base_snapshot(catalog: Catalog, snapshot: TableSnapshot) -> None:
    with catalog.driver.write(durable=True) as tx:
        if snapshot.key is not None:
            upload = {"key": snapshot.key, "subject": snapshot.uuid, "bytes": snapshot.length}
            tx.run("add_upload", **upload, state="pending", evicted=1, now=now_us())
        add_snapshots(tx, [snapshot])


def intact_batches(files: PartitionFiles, snapshot: TableSnapshot) -> Iterator[pa.RecordBatch]:
    if filesystem.exists(path := files.path(snapshot.file)):
        file = DamagedFile(path)
        schema = files.metadata.physical_schema(snapshot.file.schema_version)
        yield from (file.read(message, schema) for message in file.sealed_messages(schema, 0, snapshot.rows, 0))
