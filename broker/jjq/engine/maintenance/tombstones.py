"""Keeps deletes in a base for Kafka's `delete.retention.ms`.

A consumer may be given a value just before the base moves past its delete. The retention therefore counts from that
move, and not from the append. One catalog entry has the times. If it is lost, they start again.
"""

import bisect
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.catalog.meta_keys import Meta
from jjq.columns.buffers import numbers_of
from jjq.engine.bases import read_base_rows
from jjq.model import TableSnapshot, TopicRow
from jjq.scans import latest
from jjq.storage.context import Context

_KEY = Meta.TOMBSTONES.key()


class _DeleteAges(NamedTuple):
    """The offsets that divide a base's deletes by age.

    Deletes below `removed_end` are gone, and those below `expired_end` may be removed. For the others below `end`, the
    retention counts from the time `since`.
    """

    removed_end: int = 0
    expired_end: int = 0
    end: int = 0
    since: int = 0

    def advance_to(self, now: int, retention_us: int, base_snapshot: TableSnapshot) -> _DeleteAges:
        expired_end = self.end if self.since + retention_us <= now else self.expired_end
        if expired_end == self.end < base_snapshot.end:
            return _DeleteAges(self.removed_end, expired_end, base_snapshot.end, now)
        return self._replace(expired_end=expired_end)


class Tombstones:
    """The ages of the deletes in the bases of a store.

    If two processes save at once, one update is lost. The only effect is that some deletes are kept for longer.
    """

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog

    @cached_property
    def _ages(self) -> dict[tuple[str, int], _DeleteAges]:
        """By topic ID and partition."""
        return self._load()

    def _load(self) -> dict[tuple[str, int], _DeleteAges]:
        return {
            (topic_id, partition): _DeleteAges(*ages)
            for topic_id, partition, *ages in json.loads(self._catalog.meta(_KEY) or "[]")
        }

    def update(self, topics: Sequence[TopicRow], now: Callable[[], int]) -> list[TableSnapshot]:
        """Updates and saves the ages of the deletes in base snapshots. Returns the bases that may have expired ones."""
        configs = {topic.id: topic.settings for topic in topics if topic.has_bases}
        if not configs:
            return []
        stored_ages = self._ages
        retentions = {topic_id: config.delete_retention_us for topic_id, config in configs.items()}
        base_snapshots = self._catalog.snapshots.base_snapshots() if stored_ages or any(retentions.values()) else []
        self._ages, due_bases, now_us = {}, [], now()
        for snapshot in base_snapshots:
            key = (snapshot.topic_id, snapshot.partition)
            retention_us = retentions.get(snapshot.topic_id)
            if retention_us or (
                retention_us == 0 and key in stored_ages and stored_ages[key].removed_end < snapshot.end
            ):
                ages = self._ages[key] = stored_ages.get(key, _DeleteAges()).advance_to(now_us, retention_us, snapshot)
                due_bases += [snapshot] if ages.removed_end < ages.expired_end else []
        if self._ages != stored_ages:
            self._save(self._ages)
        return due_bases

    def first_retained_offsets(self, topic: TopicRow) -> Mapping[int, int] | None:
        """The offset from which a new base must keep deletes, by partition. None if the topic keeps none."""
        if not topic.settings.delete_retention_us:
            return None
        return {p: self._ages.get((topic.id, p), _DeleteAges()).expired_end for p in range(topic.partitions)}

    def has_expired_deletes(self, topic: Topic, base_snapshot: TableSnapshot) -> bool:
        """Whether a base has expired deletes. It reads only the offsets that have expired since the last removal."""
        ages = self._ages[base_snapshot.topic_id, base_snapshot.partition]
        for rows in read_base_rows(
            topic, base_snapshot, ages.removed_end, latest.with_delete_marker(topic, pa.schema([])), ()
        ):
            expired_rows, later_rows = _split_at_offset(rows, ages.expired_end)
            if len(latest.without_deletes(topic, expired_rows)) < len(expired_rows):
                return True
            if len(later_rows):
                break
        return False

    def record_tombstone_removal(self, base_snapshots: Sequence[TableSnapshot]) -> None:
        removed_end_offsets = {
            key: self._ages[key].expired_end
            for key in ((snapshot.topic_id, snapshot.partition) for snapshot in base_snapshots)
        }
        stored_ages = self._load()  # other processes may have saved during the build
        for key in removed_end_offsets.keys() & stored_ages.keys():
            stored_ages[key] = stored_ages[key]._replace(removed_end=removed_end_offsets[key])
        self._save(stored_ages)

    def _save(self, entries: Mapping[tuple[str, int], _DeleteAges]) -> None:
        self._catalog.set_meta(_KEY, json.dumps([(*key, *ages) for key, ages in entries.items()]), durable=False)


def drop_before(
    offset: int, batches: Iterator[pa.RecordBatch], without_deletes: Callable[[pa.RecordBatch], pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Applies `without_deletes` to the rows before an offset."""
    for rows in filter(len, batches):
        expired_rows, later_rows = _split_at_offset(rows, offset)
        yield from filter(len, (without_deletes(expired_rows), later_rows))


def _split_at_offset(rows: pa.RecordBatch, offset: int) -> tuple[pa.RecordBatch, pa.RecordBatch]:
    index = bisect.bisect_left(numbers_of(rows["_offset"]), offset)
    return rows[:index], rows[index:]
