"""Decides how long a base keeps deletes.

A delete stays, without its values, for Kafka's `delete.retention.ms`. If a subscriber or channel has yet to finish it,
it stays for at least a week, but not for ever, because an abandoned consumer must not prevent the erasure of a key. The
base's file records the last delete that it has lost, so a consumer that returns after that is told; see `engine/bases.py`.

A consumer may be given a value just before the base moves past its delete. Both periods therefore count from that
move, and not from the append. One catalog entry has the times. If it is lost, they start again.
"""

import bisect
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT
from jjq.catalog.meta_keys import Meta
from jjq.catalog.retention import floors
from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.columns.declared_key import DELETED
from jjq.config import DAY_US
from jjq.engine.bases import read_base_range, read_base_rows, without_hashed_deletes
from jjq.engine.topic_log import open_topic
from jjq.model import TableSnapshot, TopicRow
from jjq.scans import latest
from jjq.storage.context import Context

_KEY = Meta.TOMBSTONES.key()
UNREAD_RETENTION_US = 7 * DAY_US  # as long as Kafka keeps the offsets of a group without members


class _DeleteAges(NamedTuple):
    """The offsets that divide a base's deletes by age.

    Deletes below `removed_end` are gone, and those below `expired_end` may be removed. For the others below `end`, the
    retention counts from the time `since`.
    """

    removed_end: int = 0
    expired_end: int = 0
    end: int = 0
    since: int = 0

    def advance_to(self, now: int, retention_us: int, base_snapshot: TableSnapshot, first_unread: int) -> _DeleteAges:
        if first_unread < self.end:
            retention_us = max(retention_us, UNREAD_RETENTION_US)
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
        unread_offsets = self._first_unread_offsets(configs)
        may_keep_deletes = stored_ages or unread_offsets or any(retentions.values())
        base_snapshots = self._catalog.snapshots.base_snapshots() if may_keep_deletes else []
        self._ages, due_bases, now_us = {}, [], now()
        for snapshot in (snapshot for snapshot in base_snapshots if snapshot.topic_id in configs):
            key = (snapshot.topic_id, snapshot.partition)
            retention_us = retentions[snapshot.topic_id]
            first_unread = unread_offsets.get(key, MAX_INT)
            ages = stored_ages.get(key, _DeleteAges())
            had_deletes = key in stored_ages and ages.removed_end < snapshot.end
            if retention_us or first_unread < snapshot.end or had_deletes:
                ages = self._ages[key] = ages.advance_to(now_us, retention_us, snapshot, first_unread)
                due_bases += [snapshot] if ages.removed_end < ages.expired_end else []
        if self._ages != stored_ages:
            self._save(self._ages)
        return due_bases

    def _first_unread_offsets(self, topic_ids: Collection[str]) -> dict[tuple[str, int], int]:
        """The lowest offset that a subscriber or channel has yet to finish, by topic ID and partition."""
        floors_by_partition = floors(self._catalog.driver, dict.fromkeys(topic_ids, True))
        return {key: floor.offset for key, floor in floors_by_partition.items()}

    def first_retained_offsets(self, topic: TopicRow, end_offsets: Mapping[int, int]) -> Mapping[int, int] | None:
        """The offset from which a new base must keep deletes, for each partition in `end_offsets`.

        Returns None if neither the new bases nor the old ones keep any.
        """
        has_retention = topic.settings.delete_retention_us > 0
        unread_offsets = {} if has_retention else self._first_unread_offsets([topic.id])
        offsets = {}
        for partition, end in end_offsets.items():
            key = (topic.id, partition)
            needed_from = 0 if has_retention else unread_offsets.get(key, end)
            offsets[partition] = min(end, max(needed_from, self._ages.get(key, _DeleteAges()).expired_end))
        had_deletes = any((topic.id, partition) in self._ages for partition in end_offsets)
        return offsets if had_deletes or offsets != end_offsets else None

    def record_retained(self, base_snapshots: Sequence[TableSnapshot], deletes_from: Mapping[int, int]) -> None:
        """Lets `update` find the new bases that keep deletes, even if their consumers catch up before it runs."""
        keys = [(base.topic_id, base.partition) for base in base_snapshots if deletes_from[base.partition] < base.end]
        if new_ages := {key: _DeleteAges() for key in keys if key not in self._ages}:
            self._ages |= new_ages
            self._save(new_ages | self._load())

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


def find_erasable_deletes(context: Context, row: TopicRow, cutoff: int) -> dict[int, int]:
    """Returns the end offset of each base from before the time `cutoff` that has deletes for a vacuum to erase."""
    if not row.has_bases or row.settings.delete_retention_us:
        return {}
    topic = open_topic(context, row)
    end_offsets = {}
    for base_snapshot in context.catalog.snapshots.base_snapshots(row.id):
        if base_snapshot.max_ts <= cutoff:
            batches = read_base_range(topic, base_snapshot.partition, 0, base_snapshot.end, (), with_values=False)
            if any(len(latest.without_deletes(topic, rows)) < len(rows) for rows in batches):
                end_offsets[base_snapshot.partition] = base_snapshot.end
    return end_offsets


class DeleteEraser:
    """Erases the expired deletes among the rows of a new base, and finds the offset after the last of them.

    The deletes that stay lose their values. `complete_from` is the offset from which the rows include every delete.
    """

    def __init__(self, topic: Topic, erase: Callable[[pa.RecordBatch], pa.RecordBatch], complete_from: int) -> None:
        self._topic = topic
        self._erase = erase
        self._complete_from = complete_from

    def deletes_from(self) -> int:
        return self._complete_from

    def erase_before(self, offset: int, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for rows in filter(len, batches):
            expired_rows, later_rows = _split_at_offset(rows, offset)
            remaining_rows = self._erase(expired_rows)
            if remaining_rows is not expired_rows:
                self._record_erased(expired_rows, remaining_rows)
            for retained_rows in filter(len, (remaining_rows, later_rows)):
                yield _strip_deletes(self._topic, retained_rows)

    def _record_erased(self, rows: pa.RecordBatch, remaining_rows: pa.RecordBatch) -> None:
        remaining_offsets = without_hashed_deletes(self._topic, remaining_rows)["_offset"]
        erased_offsets = rows["_offset"].filter(pc.invert(pc.is_in(rows["_offset"], remaining_offsets)))
        if len(erased_offsets):
            self._complete_from = max(self._complete_from, erased_offsets[-1].as_py() + 1)


def _strip_deletes(topic: Topic, rows: pa.RecordBatch) -> pa.RecordBatch:
    """Nulls the columns that neither identify nor order a delete. Its headers stay, because they may describe its key."""
    if not topic.key or not rows[DELETED].true_count:
        return rows
    live_indexes = pc.if_else(rows[DELETED].fill_null(False), pa.scalar(None, pa.int64()), pa.arange(0, len(rows)))
    retained_names = {"_timestamp", "_offset", "_key", "_headers", DELETED, topic.config.sequence_by, *topic.key}
    columns = [
        column if name in retained_names else column.take(live_indexes)
        for name, column in zip(rows.schema.names, rows.columns, strict=True)
    ]
    return pa.RecordBatch.from_arrays(columns, schema=rows.schema)


def _split_at_offset(rows: pa.RecordBatch, offset: int) -> tuple[pa.RecordBatch, pa.RecordBatch]:
    index = bisect.bisect_left(numbers_of(rows["_offset"]), offset)
    return rows[:index], rows[index:]
