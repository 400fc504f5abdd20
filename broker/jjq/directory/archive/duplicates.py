"""Finds the object of a segment that a correction has reused.

Until the segment is archived again, only a replaced topic has that object.
"""

from __future__ import annotations

from collections.abc import Sequence

from jjq.catalog.base import Catalog
from jjq.directory import layout
from jjq.model import Segment, segment_from_json
from jjq.storage.bucket import cold
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.reused_files import Fingerprint, fingerprint


def archived_duplicates(
    catalog: Catalog, objects: ObjectStore, topic_id: str, segments: Sequence[Segment]
) -> dict[str, list[str]]:
    """The keys of objects with the same contents as a topic's unarchived segments, by segment ID.

    Objects that await deletion count too, because maintenance deletes none of them until a swapped topic is archived.
    The catalog no longer has their checksums, so those are read from their sidecars in the bucket.
    """
    keys_by_fingerprint: dict[Fingerprint, list[str]] = {}
    rows = catalog.driver.rows("uploads_of_equal_length", topic_id=topic_id) if segments else []
    for key, *contents in rows:
        keys_by_fingerprint.setdefault(tuple(contents), []).append(key)
    lengths = {segment.length for segment in segments if fingerprint(segment) not in keys_by_fingerprint}
    dead_sidecars = [key + cold.SIDECAR for key, length, crc, *_ in rows if crc is None and length in lengths]
    for key, sidecar_bytes in objects.get_many(dead_sidecars).items():
        sidecar = layout.from_json(sidecar_bytes or b"", require_checksum=True) or {}
        if segment_json := sidecar.get("segment"):
            archived_segment = segment_from_json(segment_json)
            keys_by_fingerprint.setdefault(fingerprint(archived_segment), []).append(key.removesuffix(cold.SIDECAR))
    duplicates = {}
    for segment in segments:
        if keys := keys_by_fingerprint.get(fingerprint(segment)):
            duplicates[segment.uuid] = keys
    return duplicates
