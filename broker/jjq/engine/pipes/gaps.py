"""A row that has missed a change, as a dead letter or a lost record, cannot fill Debezium's placeholders."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jjq.api.topic import Topic
from jjq.debezium.events import CREATE, TOMBSTONE, TRUNCATE, Event, Key, key_of
from jjq.decoding.names import SOURCE
from jjq.errors import SchemaMismatch

LOST = "lost"  # a pipe's note with the `Losses` of its source
# By source partition: the offset at which the pipe continued after its last loss, and the target's ends at that time.
Losses = Mapping[str, tuple[int, Sequence[int]]]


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
    by_index = {each.index: each for each in events if each.op != TRUNCATE}
    is_behind = dict[str, bool]()
    for index in sorted([*by_index, *rejected]):
        if (event := by_index.get(index)) is None:
            is_behind[rejected[index]] = True
            continue
        old = digest(key_of(event.old_key or event.row, event.key_names))
        is_affected = False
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


def mark_after_losses(events: Sequence[Event], losses: Mapping[str, Losses], target: Topic) -> None:
    """Sets `is_stale` where an event needs a row from before lost records, which may have changed any key.

    `losses` are by source topic.
    """
    affected = [
        (e, loss) for e in events if e.op != TRUNCATE and (loss := losses.get(e.topic, {}).get(str(e.partition)))
    ]
    needed = [e.old_key or e.moved_from or e.row for e, _ in affected if e.unchanged or e.is_delete]
    names = target.key or ()
    stored = []
    is_current = dict[Key, bool]()
    if not needed:
        return
    with contextlib.suppress(SchemaMismatch):  # a key can be wider than the table's so far
        keys = [{name: row[name] for name in names} for row in needed]
        stored = target.get_many(keys, metadata=["_partition", "_offset"]).to_pylist()
    rows = {key_of(row, names): row for row in stored}
    for event, (offset, ends) in affected:
        old = key_of(event.old_key or event.moved_from or event.row, names)
        if old in is_current:
            is_stale = not is_current[old]
        elif (row := rows.get(old)) is None:
            is_stale = event.op not in (CREATE, TOMBSTONE)  # these can follow the row's delete
        else:  # after a power cut, the source reuses offsets; a retry or correction writes an old row late
            _, partition, origin = map(row.get, SOURCE.names)
            was_stored = bool(ends) and row["_offset"] < ends[row["_partition"]]
            is_stale = was_stored or (partition == event.partition and (origin or 0) < offset)
        event.is_stale |= is_stale and bool(event.unchanged or event.is_delete)
        is_current[event.key] = event.offset >= offset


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
