"""The copies and repairs that a store has been through. A backup uses them to tell lost records from deleted ones."""

import contextlib
import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from jjq.base.names import is_hidden
from jjq.catalog.base import Catalog
from jjq.catalog.meta_keys import Meta
from jjq.directory import layout
from jjq.directory.outdated import read_end_offset

END_OFFSETS_KEY = Meta.BACKUP.key()  # the key in a copy's `meta` of the end offsets that were copied
_EVENTS = Meta.PROVENANCE.key()
COPIED = "copied"
REBUILT = "rebuilt"
LOST = "lost"
RESUMED = "resumed"
LOST_TIMES = "lost times"


class ProvenanceEvent(NamedTuple):
    """A copy, rebuild or loss.

    `subject` is the key of the partition that LOST `[start, end)`, or the IDs of the topics in a REBUILT catalog.

    After a rebuild, each partition RESUMED at `start`. LOST_TIMES has the timestamps of records that a correction may
    have copied, and its subject is the topic's ID, its table's ID and the partition.
    """

    kind: str
    time_us: int
    subject: str = ""
    start: int = 0
    end: int = 0


def events(catalog: Catalog) -> set[ProvenanceEvent]:
    with contextlib.suppress(ValueError, TypeError):  # SQLite has no checksums, and damage here must not stop a repair
        return {ProvenanceEvent(*fields) for fields in json.loads(catalog.meta(_EVENTS) or "[]")}
    return set()


def record(catalog: Catalog, added_events: Iterable[ProvenanceEvent]) -> None:
    """Adds events to a catalog. The caller must be the catalog's only user."""
    if new_events := set(added_events):
        catalog.set_meta(_EVENTS, json.dumps(sorted(events(catalog) | new_events)))


def record_copy(source: Path, catalog: Catalog) -> None:
    """Adds the present time to a `catalog` that has just been captured from `source`."""
    times = [catalog.driver.now_us()]
    if not events(catalog) and is_unwritten_copy(source, catalog):  # version 0.5.0 did not record when it made one
        times.append(max((topic.created_at for topic in catalog.topics()), default=0))
    record(catalog, (ProvenanceEvent(COPIED, time) for time in times))


def record_rebuild(root: Path, catalog: Catalog, older_catalog: Catalog | None, *, is_current: bool) -> None:
    """Records provenance events for a rebuilt catalog, so that a later backup can tell lost records from deleted ones.

    Records that `catalog` lacks count as lost, unless `older_catalog` shows that they had been deleted. `is_current`
    means that `older_catalog` was up to date.
    """
    now = catalog.driver.now_us()
    new_events = set[ProvenanceEvent]()
    old_start_offsets = {}
    if older_catalog is not None:
        new_events = events(older_catalog)
        old_start_offsets = {
            (row.topic_id, row.partition): row.start_offset for _, row in older_catalog.partitions_by_topic()
        }
    topic_ids = {topic.id for topic in catalog.topics()}
    if not is_current or any(topic_id not in topic_ids for topic_id, _ in old_start_offsets):
        new_events.add(ProvenanceEvent(REBUILT, now, " ".join(sorted(topic_ids))))
    old_start_offsets |= {
        (snapshot.topic_id, snapshot.partition): snapshot.start
        for snapshot in (older_catalog.snapshots.base_snapshots() if older_catalog else ())
    }
    base_starts = {
        (snapshot.topic_id, snapshot.partition): snapshot.start for snapshot in catalog.snapshots.base_snapshots()
    }
    for _, row in catalog.partitions_by_topic():
        key = row.topic_id, row.partition
        if (start := old_start_offsets.get(key, 0)) < (end := base_starts.get(key, row.start_offset)):
            new_events.add(ProvenanceEvent(LOST, now, layout.partition_key(*key), start, end))
        new_events.add(
            ProvenanceEvent(
                RESUMED, now, layout.partition_key(*key), read_end_offset(root, catalog, row, recover=False)
            )
        )
    record(catalog, new_events)


def copied_end_offsets(catalog: Catalog) -> dict[str, int]:
    """Returns the end offsets at the time of the copy, by partition key.

    If they are damaged, all records count as the copy's own.
    """
    with contextlib.suppress(ValueError, TypeError):
        return dict(json.loads(catalog.meta(END_OFFSETS_KEY) or "{}"))
    return {}


def written_topic(root: Path, catalog: Catalog) -> str | None:
    """The name of a topic that has gained records since the store was copied to `root`."""
    end_offsets = copied_end_offsets(catalog)
    for name, row in catalog.partitions_by_topic():
        copied_end = end_offsets.get(layout.partition_key(row.topic_id, row.partition), 0)
        if read_end_offset(root, catalog, row, recover=False) > copied_end:
            return name
    return None


def added_topic(catalog: Catalog) -> str | None:
    """The name of a topic that was created, or has gained partitions, since the store was copied."""
    end_offsets = copied_end_offsets(catalog)
    ephemeral_names = {name for name, _ in catalog.ephemeral_topics()}
    for name, row in catalog.partitions_by_topic():
        is_temporary = is_hidden(name) or name in ephemeral_names
        if not is_temporary and layout.partition_key(row.topic_id, row.partition) not in end_offsets:
            return name
    return None


def is_unwritten_copy(root: Path, catalog: Catalog) -> bool:
    return catalog.meta(END_OFFSETS_KEY) is not None and written_topic(root, catalog) is None
