"""Finds the rows of a Debezium pipe that have missed a change, because its event was rejected or lost.

An update can have a placeholder instead of an unchanged value, which the pipe then takes from the stored row. After such
a gap in the row's changes, the stored value may be out of date.
"""

import contextlib
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jjq.api.topic import Topic
from jjq.debezium.events import CREATE, TOMBSTONE, TRUNCATE, Event, Key, key_of
from jjq.decoding.names import SOURCE_COLUMNS
from jjq.errors import SchemaMismatch

LOST = "lost"  # the key of the `SourceLosses` in a pipe's stored state
# By source partition: the offset at which the pipe continued after its last loss, and the target's end offsets then.
type SourceLosses = Mapping[str, tuple[int, Sequence[int]]]


def key_digest(key: Key | None) -> str:
    """Returns a hash that identifies a key. The catalog stores this, because it must not hold the values of rows."""
    return hashlib.blake2b(repr(key).encode(), digest_size=8).hexdigest()


def find_events_after_gaps(
    events: Sequence[Event],
    rejected_digests: Mapping[int, str],
    earlier_gaps: Mapping[str, Sequence[int]],
    target: Topic | None,
) -> Iterator[Event]:
    """Yields the deletes, and the updates with a placeholder, whose stored row has missed its last change.

    `rejected_digests` maps the index of each rejected record of the batch to its key's digest. `earlier_gaps` maps a
    key's digest to the source partition and offset of its last missed change before the batch.
    """
    events_by_index = {event.index: event for event in events if event.op != TRUNCATE}
    is_behind = dict[str, bool]()  # by key digest, whether the row has missed its last change within this batch
    for index in sorted([*events_by_index, *rejected_digests]):
        event = events_by_index.get(index)
        if event is None:
            is_behind[rejected_digests[index]] = True
            continue
        old_digest = key_digest(key_of(event.old_key or event.row, event.key_names))
        is_affected = False
        needs_stored_row = event.is_delete or (event.unchanged and event.op != CREATE)
        if needs_stored_row:
            is_affected = is_behind.get(old_digest, False)
            if old_digest not in is_behind and old_digest in earlier_gaps:
                is_affected = _has_missed_change(target, event, *earlier_gaps[old_digest])
        is_behind[key_digest(event.key)] = is_affected and not event.is_delete
        if is_affected:
            yield event


def _has_missed_change(target: Topic | None, event: Event, partition: int, offset: int) -> bool:
    """Returns whether the stored row that an event needs is absent, or older than the gap at this source position."""
    if event.partition == partition and event.offset <= offset:  # the source is being read again
        return False
    _, stored_partition, stored_offset = _stored_source_position(target, event.old_key or event.row, event.key_names)
    return stored_offset is None or (stored_partition == partition and stored_offset < offset)


def flag_stale_events(events: Sequence[Event], losses: Mapping[str, SourceLosses], target: Topic) -> None:
    """Sets `is_stale` on each event that depends on a row which predates a loss of source records.

    The lost records may have changed any key, so such a row may be out of date. `losses` is keyed by source topic.
    """
    affected_events = []
    for event in events:
        if event.op == TRUNCATE:
            continue
        loss = losses.get(event.topic, {}).get(str(event.partition))
        if loss:
            affected_events.append((event, loss))
    needed_keys = [
        event.old_key or event.moved_from or event.row
        for event, _ in affected_events
        if event.unchanged or event.is_delete
    ]
    names = target.key or ()
    stored_rows = []
    is_current = dict[Key, bool]()  # whether a key's last event in this batch is from after the loss
    if not needed_keys:
        return
    with contextlib.suppress(SchemaMismatch):  # a key can be wider than the table's so far
        keys = [{name: row[name] for name in names} for row in needed_keys]
        stored_rows = target.get_many(keys, metadata=["_partition", "_offset"]).to_pylist()
    rows = {key_of(row, names): row for row in stored_rows}
    for event, (offset, target_end_offsets) in affected_events:
        old_key = key_of(event.old_key or event.moved_from or event.row, names)
        if old_key in is_current:
            is_stale = not is_current[old_key]
        elif old_key not in rows:
            is_stale = event.op not in (CREATE, TOMBSTONE)  # these can follow the row's delete
        else:
            # Both tests are needed: a source reuses offsets after a power cut, and a retry or correction can store
            # an old row late.
            row = rows[old_key]
            _, source_partition, source_offset = map(row.get, SOURCE_COLUMNS.names)
            was_stored_before_loss = bool(target_end_offsets) and row["_offset"] < target_end_offsets[row["_partition"]]
            was_sent_before_loss = source_partition == event.partition and (source_offset or 0) < offset
            is_stale = was_stored_before_loss or was_sent_before_loss
        if is_stale and (event.unchanged or event.is_delete):
            event.is_stale = True
        is_current[event.key] = event.offset >= offset


def without_outdated(events: Sequence[Event], target: Topic | None, source: str) -> list[Event]:
    """Omits the retried events that are no newer than their stored row, if another event needs that row.

    An event with a placeholder would otherwise take its unchanged values from the outdated retry.
    """
    needed_keys = {
        key_of(event.old_key or event.moved_from or event.row, event.key_names) for event in events if event.unchanged
    }

    def is_outdated(event: Event) -> bool:
        topic, partition, offset = _stored_source_position(target, event.row, event.key_names)
        return (topic, partition) == (event.topic, event.partition) and (offset or 0) >= event.offset

    current_events = []
    for event in events:
        is_retry = event.topic != source
        if is_retry and not event.old_key and event.key in needed_keys and is_outdated(event):
            continue
        current_events.append(event)
    return current_events


def _stored_source_position(target: Topic | None, values: Mapping[str, Any], key_names: Sequence[str]) -> list[Any]:
    """The `SOURCE_COLUMNS` of a key's stored row, or nulls."""
    row = None
    with contextlib.suppress(SchemaMismatch):  # a key can be wider than the table's so far
        if target:
            row = target.get({name: values[name] for name in key_names})
    return [(row or {}).get(name) for name in SOURCE_COLUMNS.names]
