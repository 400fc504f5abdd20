"""Finds the base of a partition for a rebuilt catalog, and the intact rows of a damaged one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.snapshot_rows import add_snapshots
from jjq.directory import layout, sidecars
from jjq.directory.log.salvage import DamagedFile
from jjq.directory.repair.candidates import RecoveredTopic
from jjq.directory.segments import PartitionFiles
from jjq.model import TableSnapshot
from jjq.scans.history import emptied_at


def find_base(
    directory: Path, topic: RecoveredTopic, partition: int, older: Sequence[Catalog], start: int, *, exact: bool
) -> TableSnapshot | None:
    """The base that ends at `start` or, unless `exact`, the latest one from there on, since `start` may be outdated."""
    notes = (layout.read_json(path) for path in layout.segment_files(directory) if path.suffix == layout.NOTE)
    found = list(filter(None, map(sidecars.read_base, notes)))
    for catalog in older:  # in case its sidecar is damaged
        known = (each for each in catalog.snapshots.bases(topic.row.id) if each.partition == partition)
        found += [each for each in known if (directory / layout.data_name(each.file)).exists()]
    usable = (
        each
        for each in found
        if (each.end == start if exact else each.end >= start)
        and each.start >= emptied_at(topic.row, partition)
        and each.schema_version in topic.schemas
    )
    return max(usable, key=lambda each: (each.end, each.created_at), default=None)


def restore_base(catalog: Catalog, base: TableSnapshot) -> None:
    with catalog.driver.write(durable=True) as tx:
        if base.key is not None:
            upload = {"key": base.key, "subject": base.uuid, "bytes": base.length}
            tx.run("add_upload", **upload, state="pending", evicted=1, now=now_us())
        add_snapshots(tx, [base])


def intact_batches(files: PartitionFiles, base: TableSnapshot) -> Iterator[pa.RecordBatch]:
    if (path := files.path(base.file)).exists():
        wreck = DamagedFile(path)
        schema = files.metadata.physical(base.file.schema_version)
        yield from (wreck.read(piece, schema) for piece in wreck.sealed_pieces(schema, 0, base.rows, 0))
