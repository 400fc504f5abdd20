"""The lengths that sealed files would have without compression, from memory, the catalog or their footers.

The catalog's copy spares planning from opening many files, and outlasts eviction. Its rows identify a file by length and
checksum, so they also cover the copies that a correction takes over.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from jjq.catalog.rows import Driver
from jjq.directory import layout
from jjq.format.local_files import read_plain_length
from jjq.model import Segment
from jjq.storage.file_statistics import FEW_FILES

_REMEMBERED = 1 << 16  # lengths in memory, about 150 bytes each


class PlainLengths:
    """Finds the plain lengths of one store's files. Thread-safe."""

    def __init__(self, root: Path, driver: Driver) -> None:
        self._root = root
        self._driver = driver
        self._remembered: dict[str, int] = {}

    def of(self, topic_id: str, partition: int, segments: Sequence[Segment]) -> list[int]:
        """Return the plain length of each segment, or its stored length if that is all that is known."""
        if len(self._remembered) > _REMEMBERED:
            self._remembered = {}
        known = self._remembered
        unknown = [segment for segment in segments if segment.kind == "arrow" and segment.uuid not in known]
        if len(unknown) > FEW_FILES or any(segment.key for segment in unknown):
            bases = {"first": unknown[0].base, "last": unknown[-1].base}
            known.update(self._driver.rows("plain_lengths", topic_id=topic_id, partition=partition, **bases))
        for segment in unknown:
            if segment.uuid not in known:
                known[segment.uuid] = self._read(topic_id, partition, segment) or segment.length
        return [known.get(segment.uuid, segment.length) for segment in segments]

    def _read(self, topic_id: str, partition: int, segment: Segment) -> int | None:
        path = self._root / layout.partition_key(topic_id, partition) / layout.data_name(segment)
        return read_plain_length(path, segment)

    def save_before_eviction(self, topic_id: str, partition: int, segment: Segment) -> None:
        length = self._read(topic_id, partition, segment)
        if length is not None and length != segment.length:
            self._driver.run("add_plain_length", durable=False, **_row(segment, length))

    def update_catalog(self) -> None:
        """Add the rows of new files and drop those of removed ones, once there are more than a few."""
        missing = self._driver.rows("segments_without_plain_length")
        unused = self._driver.rows("unused_plain_lengths")
        if len(missing) + len(unused) <= FEW_FILES:
            return
        added = []
        for topic_id, partition, *columns in missing:
            segment = Segment(*columns)
            length = self._read(topic_id, partition, segment)
            if length is not None:
                added.append(_row(segment, length))
        with self._driver.write(durable=False) as tx:
            tx.run_many("drop_plain_length", [{"length": length, "meta_crc": crc} for length, crc in unused])
            tx.run_many("add_plain_length", added)


def _row(segment: Segment, plain_length: int) -> dict[str, int]:
    return {"length": segment.length, "meta_crc": segment.meta_crc, "plain_length": plain_length}
