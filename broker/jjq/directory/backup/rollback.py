"""Records in a restored store which period of its history is lost."""

from pathlib import Path

from jjq.access.rollbacks import with_rollback
from jjq.catalog.base import Catalog
from jjq.catalog.rows import update_topic
from jjq.directory import layout, provenance
from jjq.format.stream import last_entry
from jjq.history.topic_state import Rollback


def current_until(source: Path, catalog: Catalog, *, is_restore: bool) -> int | None:
    """Returns the last time for which a copy's source is known to be complete, or None if it is a live store.

    `catalog` has just been captured from `source`.
    """
    copy_times = [event.time_us for event in provenance.events(catalog) if event.kind == provenance.COPIED]
    if copy_times and provenance.is_unwritten_copy(source, catalog) and not provenance.added_topic(catalog):
        return max(copy_times)
    if is_restore:  # a snapshot of a file system does not say when it was taken
        return _last_write_time(source, catalog)
    return None


def _last_write_time(source: Path, catalog: Catalog) -> int:
    """Returns the time of the latest append to any topic, or of the latest naming of a topic if that is later."""
    times = [topic.named_at for topic in catalog.topics()]
    for _, row in catalog.partitions_by_topic():
        _, segments = catalog.segments(row.topic_id, row.partition, max(0, row.end_offset - 1), row.end_offset)
        times += [segment.appended_at for segment in segments]
        if row.active is not None:
            entry = last_entry(
                source / layout.partition_key(row.topic_id, row.partition) / f"{row.active}{layout.INDEX}"
            )
            if entry is not None:
                times.append(entry.appended_at)
    return max(times, default=0)


def record(catalog: Catalog, backed_up_at: int) -> None:
    """Gives every topic the period from a backup until the copy that `provenance.record_copy` has just recorded."""
    restored_at = max(event.time_us for event in provenance.events(catalog) if event.kind == provenance.COPIED)
    topics = catalog.topics()
    with catalog.driver.write(durable=False) as tx:
        for topic in topics:
            update_topic(tx, with_rollback(topic, Rollback(backed_up_at, restored_at)))
