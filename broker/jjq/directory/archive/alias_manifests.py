"""The manifests in the cold store, which list the segments whose objects were uploaded for another topic.

A topic has at most one manifest. Each entry has the fields of a sidecar, and a restore treats it as one. Entries are
only added, because a restore needs a dropped segment until its replacement is archived. After that, the replacement or
the topic's start offset hides the entry.
"""

from collections.abc import Sequence
from typing import Any

from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.directory import layout
from jjq.errors import TopicDeleted
from jjq.model import Segment, segment_to_json
from jjq.storage.bucket import cold
from jjq.storage.bucket.object_store import ObjectStore

MANIFESTS = "manifests"
type Body = dict[str, Any]


def manifest_key(topic_id: str) -> str:
    return f"{MANIFESTS}/{topic_id}{cold.SIDECAR}"


def bucket_sidecar(topic_id: str, partition: int, lineage: int, segment: Segment) -> Body:
    """Describes an archived segment for a restore. The caller adds the time of the upload as `at`."""
    return {"topic": topic_id, "partition": partition, "lineage": lineage, "segment": segment_to_json(segment)}


def save(
    catalog: Catalog, objects: ObjectStore, topic_id: str, new_segments: Sequence[tuple[int, Segment]] = ()
) -> None:
    """Adds the aliases that a topic's manifest lacks. A topic without aliases costs no request.

    `new_segments` has the segments whose aliases are about to be added to the catalog, each with its partition.
    """
    segments = [*catalog.uploads.aliased_segments(topic_id), *new_segments]
    if not segments:
        return
    try:
        lineages = {row.partition: row.lineage for row in catalog.partitions(topic_id)}
    except TopicDeleted:
        return
    entries = _fetch_entries(objects, topic_id)
    listed_keys = {entry["segment"]["key"] for entry in entries}
    now = now_us()
    new_entries = [
        bucket_sidecar(topic_id, partition, lineages[partition], segment) | {"at": now}
        for partition, segment in segments
        if segment.key not in listed_keys
    ]
    if new_entries:
        objects.put(manifest_key(topic_id), layout.to_json({"segments": entries + new_entries}, indent=None))


def _fetch_entries(objects: ObjectStore, topic_id: str) -> list[Body]:
    """Returns a manifest's entries, or none if it is missing or damaged."""
    try:
        body = layout.from_json(objects.get(manifest_key(topic_id)), require_checksum=True)
    except FileNotFoundError:
        return []
    return [] if body is None else list(body["segments"])
