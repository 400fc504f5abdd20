"""Keeps deletes in a base for Kafka's `delete.retention.ms`.

A consumer may be given a value just before the base moves past its delete. The retention therefore counts from that
move, and not from the append. One catalog entry has the times. If it is lost, they start again.
"""

from __future__ import annotations

import bisect
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.properties import cached_property
from jjq.catalog.meta_keys import Meta
from jjq.config import TopicConfig, has_bases
from jjq.engine.bases import rows_of
from jjq.model import TableSnapshot, TopicRow
from jjq.scans import latest
from jjq.storage.context import Context

_KEY = Meta.TOMBSTONES.key()


class _Ages(NamedTuple):
    """The offsets that divide a base's deletes by age.

    Deletes below `removed` are gone, and those below `expired` may be removed. For the others below `end`, the
    retention counts from the time `since`.
    """

    removed: int = 0
    expired: int = 0
    end: int = 0
    since: int = 0

    def at(self, now: int, retention_us: int, base: TableSnapshot) -> _Ages:
        expired = self.end if self.since + retention_us <= now else self.expired
        if expired == self.end < base.end:
            return _Ages(self.removed, expired, base.end, now)
        return self._replace(expired=expired)


class Tombstones:
    """The ages of the deletes in the bases of a store.

    If two processes save at once, one update is lost. The only effect is that some deletes are kept for longer.
    """

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog

    @cached_property
    def _ages(self) -> dict[tuple[str, int], _Ages]:
        """By topic ID and partition."""
        return self._load()

    def _load(self) -> dict[tuple[str, int], _Ages]:
        return {(t, p): _Ages(*rest) for t, p, *rest in json.loads(self._catalog.meta(_KEY) or "[]")}

    def update(self, topics: Sequence[TopicRow], now: Callable[[], int]) -> list[TableSnapshot]:
        """Notes the new bases of all topics, and returns the bases that may have expired deletes."""
        configs = {each.id: TopicConfig.from_dict(each.config) for each in topics if has_bases(each.config)}
        if not configs:
            return []
        stored = self._ages
        retentions = {key: each.delete_retention_us for key, each in configs.items()}
        bases = self._catalog.snapshots.bases() if stored or any(retentions.values()) else []
        self._ages, due, at = {}, [], now()
        for base in bases:
            key = (base.topic_id, base.partition)
            retention_us = retentions.get(base.topic_id)
            if retention_us or (retention_us == 0 and key in stored and stored[key].removed < base.end):
                ages = self._ages[key] = stored.get(key, _Ages()).at(at, retention_us, base)
                due += [base] if ages.removed < ages.expired else []
        if self._ages != stored:
            self._save(self._ages)
        return due

    def kept_from(self, topic: TopicRow) -> Mapping[int, int] | None:
        """The offset from which a new base must keep deletes, by partition. None if the topic keeps none."""
        if not TopicConfig.from_dict(topic.config).delete_retention_us:
            return None
        return {p: self._ages.get((topic.id, p), _Ages()).expired for p in range(topic.partitions)}

    def has_expired(self, topic: Topic, base: TableSnapshot) -> bool:
        """Reads the part of a base that has expired since `note_removal`."""
        ages = self._ages[base.topic_id, base.partition]
        for rows in rows_of(topic, base, ages.removed, latest.with_marker(topic, pa.schema([])), ()):
            expired, later = _split(rows, ages.expired)
            if len(latest.without_deletes(topic, expired)) < len(expired):
                return True
            if len(later):
                break
        return False

    def note_removal(self, bases: Sequence[TableSnapshot]) -> None:
        removed = {key: self._ages[key].expired for key in ((each.topic_id, each.partition) for each in bases)}
        stored = self._load()  # other processes may have saved during the build
        for key in removed.keys() & stored.keys():
            stored[key] = stored[key]._replace(removed=removed[key])
        self._save(stored)

    def _save(self, entries: Mapping[tuple[str, int], _Ages]) -> None:
        self._catalog.set_meta(_KEY, json.dumps([(*key, *ages) for key, ages in entries.items()]), durable=False)


def drop_before(
    offset: int, batches: Iterator[pa.RecordBatch], without_deletes: Callable[[pa.RecordBatch], pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Applies `without_deletes` to the rows before an offset."""
    for rows in filter(len, batches):
        expired, kept = _split(rows, offset)
        yield from filter(len, (without_deletes(expired), kept))


def _split(rows: pa.RecordBatch, offset: int) -> tuple[pa.RecordBatch, pa.RecordBatch]:
    at = bisect.bisect_left(latest.numbers_of(rows["_offset"]), offset)
    return rows[:at], rows[at:]
