"""Completes and corrects events from the earlier rows of their keys.

Debezium leaves unchanged large values out of an update, and under a deferrable key, a transaction can give one key two
rows for a while. Each record names its event in a header. That identifies the delete that belongs to a change of key,
and an event that Debezium sends again after a restart, which must have the same result as the first time.
"""

import contextlib
import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute
from jjq.columns.declared_key import DELETED
from jjq.debezium.events import (
    CREATE,
    DELETE,
    SNAPSHOT,
    TOMBSTONE,
    TRUNCATE,
    UPDATE,
    Event,
    Key,
    key_of,
    layout_of,
)
from jjq.debezium.notes import Notes
from jjq.errors import SchemaMismatch
from jjq.scans.history import has_had_records

TABLE_HEADER = "cdc.table"
EVENT_HEADER = "cdc.event"
TRANSACTION_HEADER = "cdc.transaction"
STALE_HEADER = "cdc.stale"

type Row = dict[str, Any]

_TOAST_BYTES = 2000  # PostgreSQL moves the largest values out of a row until it has this size
_FULL_IDENTITY = "set REPLICA IDENTITY FULL on the table and take a new snapshot into a new topic"


def headers_of(event: Event) -> list[tuple[str, bytes]]:
    pairs = [(TABLE_HEADER, event.table)] if event.table else []
    if event.lsn is not None:
        pairs.append((EVENT_HEADER, f"{event.op}:{event.lsn}"))
        if event.op == CREATE or (event.op == UPDATE and event.before):
            pairs.append((TRANSACTION_HEADER, event.transaction))
    if event.is_stale and event.op in (DELETE, TOMBSTONE):
        pairs.append((STALE_HEADER, "true"))
    return [(name, text.encode()) for name, text in pairs]


def header(row: Row, name: str) -> bytes | None:
    return next((pair["value"] for pair in row["_headers"] or () if pair["key"] == name), None)


class EventHeaders(NamedTuple):
    """What the headers of a record say about its event."""

    op: str = ""
    lsn: int | None = None
    transaction: str = ""
    is_stale: bool = False

    @classmethod
    def of(cls, row: Row) -> EventHeaders:
        op, _, lsn = (header(row, EVENT_HEADER) or b"").decode().partition(":")
        transaction = (header(row, TRANSACTION_HEADER) or b"").decode()
        return cls(op, int(lsn) if lsn else None, transaction, bool(header(row, STALE_HEADER)))


class _KeyState(NamedTuple):
    """One key after a record."""

    row: Row | None = None
    lsn: int | None = None
    hidden_row: Row | None = None  # an older row that has the same key during `transaction`
    transaction: str = ""
    has_survived: bool = False  # the record is of a delete that concerned another row


class History:
    """The earlier rows that the events of one batch need. `queues` has the events of each partition."""

    def __init__(
        self,
        topic: Topic | None,
        queues: Sequence[Sequence[Event]],
        notes: Notes,
        *,
        skip_invalid: bool,
        allow_new_columns: bool,
        truncates: Collection[int] = (),
    ) -> None:
        """Find the keys whose events depend on earlier rows, and load those rows from the topic."""
        self._truncate_lsns = truncates
        self._notes = notes
        self._skip_invalid = skip_invalid
        self._allow_new_columns = allow_new_columns
        events = [event for queue in queues for event in queue if event.op != TRUNCATE]
        self._batch_lsns = {event.lsn for event in events}
        # Debezium sends a key change as a delete and a create with the same log position (LSN).
        create_lsns = {event.lsn for event in events if event.op == CREATE} - {None}
        self._old_key_deletes = {
            event.lsn: event for event in events if event.op == DELETE and event.lsn in create_lsns
        }
        # A create that lacks values is a row that moved to a new key, and needs the values of the deleted row.
        self._move_lsns = {event.lsn for event in events if event.op == CREATE and self._is_incomplete(event)} - {None}
        self._states: dict[Key, _KeyState] = {}
        # The state that each event first produced, by (key, LSN, is a delete). A repeated event must reproduce it.
        self._first_states: dict[tuple[Key, int | None, bool], _KeyState] = {}
        self._moved_rows: dict[int | None, Row | None] = {}  # the row that a delete removed
        # The last row of each key, even if it was deleted. Events without a log position need it.
        self._last_rows: dict[Key, Row] = {}
        dependents = [*self._find_dependent_events(queue) for queue in queues]
        key_rows = [row for event in dependents for row in (event.row, event.old_key, event.moved_from) if row]
        names = dependents[0].key_names if dependents else ()
        self._keys = {key_of(row, names) for row in key_rows}
        if dependents and topic is not None and not self._load_current_rows(topic, names, key_rows, events):
            self._scan(topic, names, key_rows)

    def _is_incomplete(self, event: Event) -> bool:
        return bool(event.unchanged or self._doubtful_nulls(event))

    def _doubtful_nulls(self, event: Event) -> list[str]:
        """Return the columns in which Debezium may have sent null in place of an unchanged large value."""
        if event.op == CREATE and event.lsn in self._old_key_deletes:
            before = self._old_key_deletes[event.lsn].before or {}
        elif event.op == UPDATE and (event.lsn is not None or event.is_flattened) and not event.before:
            before = {}
        else:
            return []
        nulls = (name for name in layout_of(event).without_placeholder if event.row.get(name, ...) is None)
        return [name for name in nulls if before.get(name) is None]

    def _find_dependent_events(self, queue: Sequence[Event]) -> Iterator[Event]:
        """Yield the events whose result can depend on an earlier row."""
        created_keys: set[tuple[Key, str]] = set()
        first_transaction = next((event.transaction for event in queue if event.op != TOMBSTONE), None)
        for event in (event for event in queue if event.op != TRUNCATE):
            if event.op == CREATE and event.lsn is not None:
                created_keys.add((event.key, event.transaction))
            # With a deferrable key, two rows can share a key during a transaction. The first transaction is always
            # suspect, because it may have begun in the previous batch.
            may_share_key = (
                event.before
                and event.lsn is not None
                and (
                    event.transaction == first_transaction
                    or event.lsn in self._old_key_deletes
                    or (event.key, event.transaction) in created_keys
                )
            )
            if (
                may_share_key
                or event.lsn in self._move_lsns
                or self._is_incomplete(event)
                or event.identity_values()
                or (event.op == TOMBSTONE and event is queue[0])
            ):
                yield event

    def _load_current_rows(
        self, topic: Topic, names: Sequence[str], key_rows: Sequence[Row], events: Sequence[Event]
    ) -> bool:
        """Load each key's current row by lookup, and return whether that is enough for these events.

        Returns False if the full history is needed: a required row is missing, an event is a repeat, or an event
        continues the stored row's transaction. `names` are the key columns, and `key_rows` has the keys.
        """
        if not self._move_lsns <= self._old_key_deletes.keys():
            return False
        stored_rows = None
        # The lookup fails if a key needs a wider type than the topic has yet.
        with contextlib.suppress(SchemaMismatch):
            stored_rows = topic.get_many(
                [{name: row[name] for name in names} for row in key_rows], metadata=["_headers"]
            )
        if stored_rows is None:
            return False
        rows = {key_of(row, names): row for row in stored_rows.to_pylist()}
        seen_keys = set()
        if not _has_earlier_rows(events, rows):
            return False
        for event in events:
            if (
                (key := event.key) not in self._keys
                or key in seen_keys
                or (event.lsn is None and event.op != TOMBSTONE)
            ):
                continue
            if event.op != TOMBSTONE:
                seen_keys.add(key)
            if key not in rows:
                needs_earlier_row = (event.op == UPDATE and event.unchanged) or (
                    event.op == DELETE and (event.lsn in self._move_lsns or event.identity_values())
                )
                if needs_earlier_row:
                    return False
                continue
            _, lsn, transaction, _ = EventHeaders.of(rows[key])
            is_repeated = lsn is not None and event.lsn is not None and lsn >= event.lsn
            if is_repeated or (transaction and transaction == event.transaction):
                return False
        for key, row in rows.items():
            self._update_state(key, EventHeaders.of(row), row)
        return True

    def _scan(self, topic: Topic, names: Sequence[str], key_rows: list[Row]) -> None:
        """Replay the topic's history for the keys in `key_rows`, and for the former keys of moved rows.

        `names` are the key columns.
        """
        start_offsets = {bounds.partition: bounds.start for bounds in topic.offsets()}
        if self._move_lsns:
            for batch in topic.read(start_offsets, columns=names, metadata=["_headers"]):
                deletes = batch.filter(batch[DELETED]).to_pylist()
                key_rows += [row for row in deletes if EventHeaders.of(row).lsn in self._move_lsns]
        wanted_keys = {key_of(row, names) for row in key_rows}
        candidates = pa.array([row[names[0]] for row in key_rows])
        # If old history has been removed, start from the rows as they were at the first retained offsets.
        has_base_snapshot = topic.row.has_bases and has_had_records(topic.row, start_offsets.values())
        base_batches = (
            topic.read(end=start_offsets, metadata=["_headers"], latest_by_key=True) if has_base_snapshot else ()
        )
        for batch in itertools.chain(base_batches, topic.read(start_offsets, metadata=["_headers"])):
            for row in batch.filter(compute.is_in(batch[names[0]], candidates)).to_pylist():
                key = key_of(row, names)
                if key in wanted_keys:
                    live_row = None if row.get(DELETED) else row
                    self._update_state(key, EventHeaders.of(row), live_row)

    def _update_state(self, key: Key, event_headers: EventHeaders, row: Row | None) -> None:
        """Update a key's state for one record, whose `row` is None for a delete.

        Rows are remembered for key changes, and results are remembered so that a repeated event gets the same state
        again.
        """
        (op, lsn, transaction, is_stale) = event_headers
        old_state = self._states.get(key, _KeyState())
        if is_stale:
            self._last_rows.pop(key, None)
        if op == DELETE and lsn in self._move_lsns:
            self._moved_rows.setdefault(lsn, None if is_stale else old_state.row)
        # With a deferrable key, a create can hide an older row of the same key until the transaction ends.
        if op == CREATE and transaction and lsn is not None and (old_state.lsn or 0) < lsn:
            is_truncated = any((old_state.lsn or 0) <= truncate_lsn < lsn for truncate_lsn in self._truncate_lsns)
            state = _KeyState(row, lsn, None if is_truncated else old_state.row, transaction)
        elif op == UPDATE:
            state = old_state._replace(row=row, lsn=lsn, has_survived=False)
        else:
            state = _KeyState(row, lsn, has_survived=op == DELETE and row is not None)
        if lsn is not None and op != SNAPSHOT:
            event = key, lsn, op == DELETE
            if event in self._first_states:
                state = self._first_states[event]._replace(row=row)
            elif lsn in self._batch_lsns or state.hidden_row:
                self._first_states[event] = state
        self._states[key] = state
        if row is not None:
            self._last_rows[key] = row

    def is_ready(self, event: Event) -> bool:
        """Return False for a changed key whose delete has not been applied, as it is in another partition."""
        return (
            event.op != CREATE
            or event.lsn not in self._move_lsns
            or event.lsn in self._moved_rows
            or bool(self._first_result(event))
        )

    def _first_result(self, event: Event) -> _KeyState | None:
        return None if event.op == SNAPSHOT else self._first_states.get((event.key, event.lsn, event.op == DELETE))

    def apply(self, event: Event) -> Event | None:
        """Complete or correct an event from its key's earlier rows, and return it, or None to write nothing.

        A repeated event gets the same result as the first time. Raises SchemaMismatch if the result is uncertain.
        """
        if not self._keys:
            return event
        key = event.key
        if key not in self._keys:
            return event
        state = self._states.get(key, _KeyState())
        first_result = self._first_result(event)
        old_key = event.old_key and key_of(event.old_key, event.key_names)
        # The preceding delete concerned another row with this key, so its tombstone must not remove the survivor.
        if event.op == TOMBSTONE and state.has_survived:
            return None
        if self._is_incomplete(event):
            earlier_row = None
            if event.op == UPDATE:
                earlier_row = self._states.get(old_key or key, _KeyState()).row
            elif event.op == CREATE:
                earlier_row = self._moved_rows.get(event.lsn)
            if event.is_flattened and (event.lsn is None or (event.moved_from and event.lsn not in self._moved_rows)):
                earlier_row = self._earlier_without_position(event, state.row)
            if event.is_stale:
                earlier_row = None
            if first_result:
                earlier_row = first_result.row
            self._fill_unchanged_values(event, earlier_row)
        if first_result:
            if first_result.has_survived:
                event = _spare_row(event, first_result.row)
        elif state.hidden_row and state.transaction == event.transaction:
            event = _resolve_shared_key(event, state)
        elif values := event.identity_values():
            event = self._check_identity(event, values, state.row)
        if old_key:
            self._states[old_key] = _KeyState()
        event_headers = EventHeaders(event.op, event.lsn, event.transaction, event.is_stale)
        live_row = None if event.is_delete else event.row
        self._update_state(key, event_headers, live_row)
        return event

    def _earlier_without_position(self, event: Event, current_row: Row | None) -> Row | None:
        """Return the row from which to copy a flattened event's unchanged values, when no log position identifies it.

        That is the last row of the event's key, or of its former key if the key changed, even if that row was deleted.
        If a key change is repeated, the former key may have had another row since. The result is therefore None if its
        values differ from those of `current_row`.
        """
        if event.op == CREATE and not event.moved_from:
            return None
        row = self._last_rows.get(key_of(event.moved_from or event.row, event.key_names))
        return (
            None
            if row and current_row and any(row.get(name) != current_row.get(name) for name in event.unchanged)
            else row
        )

    def _fill_unchanged_values(self, event: Event, earlier_row: Row | None) -> None:
        """Copy the values that Debezium omitted as unchanged from the earlier row, and report any that are unknown."""
        for name in event.unchanged:
            event.row[name] = earlier_row and earlier_row.get(name)
            # Debezium omits only large values, never a null, so a null here means that the value is unknown.
            if event.row[name] is None:
                problem = f"column {name!r} has Debezium's placeholder for an unchanged value, and the earlier value is unknown"
                self._skip_value(event, name, problem, is_accepted=bool(earlier_row) and self._allow_new_columns)
        event.unchanged = ()
        for name in self._doubtful_nulls(event):
            if earlier_row and _may_be_toasted(earlier_row, name):
                problem = (
                    f"column {name!r} had a large value and is now null, which Debezium also sends if it is unchanged"
                )
                self._skip_value(event, name, problem, is_accepted=name in layout_of(event).text_arrays)

    def _skip_value(self, event: Event, name: str, problem: str, *, is_accepted: bool) -> None:
        if not (is_accepted or self._skip_invalid):
            raise event.error(
                f"{problem}; {_FULL_IDENTITY}, or to store null, ",
                job="pass --skip-invalid",
                pipe="set on_error to rescue",
            )
        self._notes.add("value", event, f"{problem}, so null is stored; {_FULL_IDENTITY}", name)

    def _check_identity(self, event: Event, values: Row, row: Row | None) -> Event:
        """Return a delete unchanged if its old `values` match the stored `row` of its key.

        Otherwise the delete is for another row: raise SchemaMismatch or, with `skip_invalid`, keep the stored row.
        """
        if row is not None and all(row.get(name) in (None, value) for name, value in values.items()):
            return event
        problem = (
            f"a delete's old value of {min(values)!r} does not belong to its key, as happens with REPLICA IDENTITY "
            f"USING INDEX; {_FULL_IDENTITY}"
        )
        if not self._skip_invalid:
            raise event.error(problem, job=", or pass --skip-invalid to leave the deleted row in the output")
        self._notes.add("event", event, problem, value=event.before)
        return _spare_row(event, row)


def _has_earlier_rows(events: Sequence[Event], stored_keys: Iterable[Key]) -> bool:
    """Whether each row that a flattened event needs is stored, or is in an earlier event."""
    known_keys = set(stored_keys)
    for event in (event for event in events if event.is_flattened and not event.is_delete):
        if event.unchanged and key_of(event.moved_from or event.row, event.key_names) not in known_keys:
            return False
        known_keys.add(event.key)
    return True


def _resolve_shared_key(event: Event, state: _KeyState) -> Event:
    """Rewrite an event for a key that two rows share during a transaction, as a deferrable key allows.

    The event applies to the row that best matches its old values. A tie goes to the older row, which is usually the row
    that leaves the key.
    """
    assert state.row is not None
    assert state.hidden_row is not None
    if event.op == CREATE:
        raise event.error("a transaction gave three rows the same key; take a new snapshot into a new topic")
    if not (old_values := event.old_values()):
        return event
    newer_mismatches, older_mismatches = (
        sum(row.get(name) != value for name, value in old_values.items()) for row in (state.row, state.hidden_row)
    )
    if event.op == DELETE:
        return _spare_row(event, state.row if older_mismatches <= newer_mismatches else state.hidden_row)
    # Like a create, an update of the older row hides the other row.
    return replace(event, op=CREATE) if older_mismatches <= newer_mismatches else event


def _spare_row(delete: Event, row: Row | None) -> Event:
    """Turn a delete into a write of the row that stays, if there is one.

    The row is written again under the delete's log position, so that its tombstone and repetitions spare it too.
    """
    return delete if row is None else replace(delete, row=row, is_spared=True)


def _may_be_toasted(row: Row, name: str) -> bool:
    size = _value_bytes(row.get(name))
    # The pointer that would replace the value takes 24 bytes.
    return size > 24 and sum(min(size, _value_bytes(value)) for value in row.values()) > _TOAST_BYTES


def _value_bytes(value: Any) -> int:
    if isinstance(value, str | bytes):
        return len(value)
    if isinstance(value, list | tuple | dict):
        return sum(map(_value_bytes, value.values() if isinstance(value, dict) else value))
    return 0 if value is None else 8
