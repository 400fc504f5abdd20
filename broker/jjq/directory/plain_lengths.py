"""The lengths that sealed files would have without compression, from memory, the catalog or their footers.

The catalog's copy spares planning from opening many files, and outlasts eviction. Its rows identify a file by length
and checksum, so they also cover the copies that a correction takes over.
"""

from collections.abc import Sequence
from pathlib import Path

from jjq.catalog.rows import Driver
from jjq.directory import layout
from jjq.format.local_files import read_plain_length
from jjq.model import Segment
from jjq.storage.file_statistics import FEW_FILES

_MAX_CACHED = 1 << 16  # lengths in memory, about 150 bytes each


class PlainLengths:
    """Finds the plain lengths of one store's files. Thread-safe."""

    def __init__(self, root: Path, driver: Driver) -> None:
        self._root = root
        self._driver = driver
        self._cache: dict[str, int] = {}

    def of(self, topic_id: str, partition: int, segments: Sequence[Segment]) -> list[int]:
        """Return each segment's uncompressed length, or its stored length if the uncompressed one is unknown."""
        if len(self._cache) > _MAX_CACHED:
            self._cache = {}
        lengths = self._cache
        uncached_segments = [segment for segment in segments if segment.kind == "arrow" and segment.uuid not in lengths]
        if len(uncached_segments) > FEW_FILES or any(segment.key for segment in uncached_segments):
            base_offsets = {"first": uncached_segments[0].base, "last": uncached_segments[-1].base}
            lengths.update(self._driver.rows("plain_lengths", topic_id=topic_id, partition=partition, **base_offsets))
        for segment in uncached_segments:
            if segment.uuid not in lengths:
                lengths[segment.uuid] = self._read_from_footer(topic_id, partition, segment) or segment.length
        return [lengths.get(segment.uuid, segment.length) for segment in segments]

    def _read_from_footer(self, topic_id: str, partition: int, segment: Segment) -> int | None:
        path = self._root / layout.partition_key(topic_id, partition) / layout.data_name(segment)
        return read_plain_length(path, segment)

    def save_before_eviction(self, topic_id: str, partition: int, segment: Segment) -> None:
        length = self._read_from_footer(topic_id, partition, segment)
        if length is not None and length != segment.length:
            self._driver.run("add_plain_length", durable=False, **_catalog_row(segment, length))

    def update_catalog(self, *, has_dormant_topics: bool) -> None:
        """Save the uncompressed lengths of new files and drop those of removed files, unless there are only a few."""
        missing_rows = self._driver.rows("segments_without_plain_length")
        if has_dormant_topics and len(missing_rows) <= FEW_FILES:
            return  # the search for unused rows would read all their segments
        unused_rows = self._driver.rows("unused_plain_lengths")
        if len(missing_rows) + len(unused_rows) <= FEW_FILES:
            return
        new_rows = []
        for topic_id, partition, *columns in missing_rows:
            segment = Segment(*columns)
            length = self._read_from_footer(topic_id, partition, segment)
            if length is not None:
                new_rows.append(_catalog_row(segment, length))
        with self._driver.write(durable=False) as tx:
            tx.run_many("drop_plain_length", [{"length": length, "meta_crc": crc} for length, crc in unused_rows])
            tx.run_many("add_plain_length", new_rows)


def _catalog_row(segment: Segment, plain_length: int) -> dict[str, int]:
    return {"length": segment.length, "meta_crc": segment.meta_crc, "plain_length": plain_length}
