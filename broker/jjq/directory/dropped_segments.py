"""Finds the files of records that have left the log, for reads that were planned before."""

import contextlib
from pathlib import Path

from jjq.catalog.base import Catalog
from jjq.catalog.garbage import partition_key
from jjq.directory import layout, sidecars
from jjq.model import Segment


def find_dropped(catalog: Catalog, directory: Path, topic_id: str, partition: int, offset: int) -> Segment | None:
    """Returns the newest dropped segment that contains `offset` and whose file is still in `directory`, or None.

    `directory` is the partition's directory. This implements `SegmentSource.find_dropped`.
    """
    key = partition_key(topic_id, partition)
    written_at = {}
    for (garbage_key,) in catalog.driver.rows("garbage_between", after=f"{key}/", before=f"{key}/~"):
        path = directory / Path(garbage_key).name
        if path.suffix != layout.JSON:
            continue
        with contextlib.suppress(OSError):  # it has just been deleted
            sidecar = sidecars.read_sidecar(layout.read_json(path))
            if sidecar is not None and sidecar.segment.base <= offset < sidecar.segment.end:
                written_at[sidecar.segment] = path.with_suffix(layout.SEALED).stat().st_mtime_ns
    return max(written_at, key=written_at.__getitem__, default=None)
