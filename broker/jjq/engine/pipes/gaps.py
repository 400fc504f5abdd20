"""A row that has missed a change, which became a dead letter, cannot supply the values of Debezium's placeholders."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jjq.api.topic import Topic
from jjq.debezium.events import CREATE, TRUNCATE, Event, Key, key_of
from jjq.decoding.names import SOURCE
from jjq.errors import SchemaMismatch


def digest(key: Key | None) -> str:
    """Stands for a key, also in the catalog, which must not hold the values of rows."""
    return hashlib.blake2b(repr(key).encode(), digest_size=8).hexdigest()


def after_gaps(
    events: Sequence[Event], rejected: Mapping[int, str], earlier: Mapping[str, Sequence[int]], target: Topic | None
) -> Iterator[Event]:
    """The deletes, and the updates with a placeholder, whose row has missed its last change.

    `rejected` has the key digests of the batch's other records by index, and `earlier` the source partition and offset
    of each key's last gap before the batch.
    """
    by_index, is_behind = {each.index: each for each in events if each.op != TRUNCATE}, dict[str, bool]()
    for index in sorted([*by_index, *rejected]):
        if (event := by_index.get(index)) is None:
            is_behind[rejected[index]] = True
            continue
        old, is_affected = digest(key_of(event.old_key or event.row, event.key_names)), False
        if event.is_delete or (event.unchanged and event.op != CREATE):
            is_affected = is_behind.get(old, False)
            if old not in is_behind and old in earlier:
                is_affected = _has_missed(target, event, *earlier[old])
        is_behind[digest(event.key)] = is_affected and not event.is_delete
        if is_affected:
            yield event


def _has_missed(target: Topic | None, event: Event, partition: int, offset: int) -> bool:
    if event.partition == partition and event.offset <= offset:  # the source is being read again
        return False
    _, stored_partition, stored_offset = _origin(target, event.old_key or event.row, event.key_names)
    return stored_offset is None or (stored_partition == partition and stored_offset < offset)


def without_outdated(events: Sequence[Event], target: Topic | None, source: str) -> list[Event]:
    """Leaves out the retried events that would hide a newer stored row from a placeholder."""
    needed = {key_of(e.old_key or e.moved_from or e.row, e.key_names) for e in events if e.unchanged}

    def is_outdated(event: Event) -> bool:
        topic, partition, offset = _origin(target, event.row, event.key_names)
        return (topic, partition) == (event.topic, event.partition) and (offset or 0) >= event.offset

    return [e for e in events if e.topic == source or e.old_key or e.key not in needed or not is_outdated(e)]


def _origin(target: Topic | None, values: Mapping[str, Any], key_names: Sequence[str]) -> list[Any]:
    """The `SOURCE` columns of a key's stored row, or nulls."""
    row = None
    with contextlib.suppress(SchemaMismatch):  # a key can be wider than the table's so far
        row = target.get({name: values[name] for name in key_names}) if target else None
    return [(row or {}).get(name) for name in SOURCE.names]
