"""Completes and corrects events from the earlier rows of their keys.

Debezium leaves unchanged large values out of an update, and under a deferrable key, a transaction can give one key two
rows for a while. Each record names its event in a header. That identifies the delete that belongs to a change of key,
and an event that Debezium sends again after a restart, which must have the same result as the first time.
"""

from __future__ import annotations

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

TABLE_HEADER = "cdc.table"
EVENT_HEADER = "cdc.event"
TRANSACTION_HEADER = "cdc.transaction"
STALE_HEADER = "cdc.stale"

Row = dict[str, Any]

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
    return next((each["value"] for each in row["_headers"] or () if each["key"] == name), None)


class Origin(NamedTuple):
    """What the headers of a record say about its event."""

    op: str = ""
    lsn: int | None = None
    transaction: str = ""
    is_stale: bool = False

    @classmethod
    def of(cls, row: Row) -> Origin:
        op, _, lsn = (header(row, EVENT_HEADER) or b"").decode().partition(":")
        transaction = (header(row, TRANSACTION_HEADER) or b"").decode()
        return cls(op, int(lsn) if lsn else None, transaction, bool(header(row, STALE_HEADER)))


class _State(NamedTuple):
    """One key after a record."""

    row: Row | None = None
    lsn: int | None = None
    hidden: Row | None = None  # an older row that has the same key during `transaction`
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
        self._truncates = truncates
        self._notes = notes
        self._skip_invalid = skip_invalid
        self._allow_new_columns = allow_new_columns
        events = [event for queue in queues for event in queue if event.op != TRUNCATE]
        self._positions = {event.lsn for event in events}
        # Both halves of a changed key have one log position.
        created = {event.lsn for event in events if event.op == CREATE} - {None}
        self._departures = {event.lsn: event for event in events if event.op == DELETE and event.lsn in created}
        self._moves = {event.lsn for event in events if event.op == CREATE and self._is_incomplete(event)} - {None}
        self._states: dict[Key, _State] = {}
        self._first: dict[tuple[Key, int | None, bool], _State] = {}  # the first result of an event
        self._moved: dict[int | None, Row | None] = {}  # the row that a delete removed
        self._last_rows: dict[Key, Row] = {}  # also of deleted keys, for events without a log position
        needy = [event for queue in queues for event in self._needy(queue)]
        keyed = [row for event in needy for row in (event.row, event.old_key, event.moved_from) if row]
        names = needy[0].key_names if needy else ()
        self._keys = {key_of(row, names) for row in keyed}
        if needy and topic is not None and not self._look_up(topic, names, keyed, events):
            self._scan(topic, names, keyed)

    def _is_incomplete(self, event: Event) -> bool:
        return bool(event.unchanged or self._doubtful_nulls(event))

    def _doubtful_nulls(self, event: Event) -> list[str]:
        """The columns in which Debezium may have sent null for an unchanged value."""
        if event.op == CREATE and event.lsn in self._departures:
            before = self._departures[event.lsn].before or {}
        elif event.op == UPDATE and (event.lsn is not None or event.is_flattened) and not event.before:
            before = {}
        else:
            return []
        nulls = (name for name in layout_of(event).without_placeholder if event.row.get(name, ...) is None)
        return [name for name in nulls if before.get(name) is None]

    def _needy(self, queue: Sequence[Event]) -> Iterator[Event]:
        """Yield the events whose result can depend on an earlier row."""
        created: set[tuple[Key, str]] = set()
        continued = next((event.transaction for event in queue if event.op != TOMBSTONE), None)
        for event in (event for event in queue if event.op != TRUNCATE):
            if event.op == CREATE and event.lsn is not None:
                created.add((event.key, event.transaction))
            may_share_key = (
                event.before
                and event.lsn is not None
                and (
                    event.transaction == continued
                    or event.lsn in self._departures
                    or (event.key, event.transaction) in created
                )
            )
            if (
                may_share_key
                or event.lsn in self._moves
                or self._is_incomplete(event)
                or event.identity_values()
                or (event.op == TOMBSTONE and event is queue[0])
            ):
                yield event

    def _look_up(self, topic: Topic, names: Sequence[str], keyed: Sequence[Row], events: Sequence[Event]) -> bool:
        """Load the current rows. Returns False if they do not suffice, as when events are repeated."""
        if not self._moves <= self._departures.keys():
            return False
        stored = None
        with contextlib.suppress(SchemaMismatch):  # a key can be wider than the topic's so far
            stored = topic.get_many([{name: row[name] for name in names} for row in keyed], metadata=["_headers"])
        if stored is None:
            return False
        rows = {key_of(row, names): row for row in stored.to_pylist()}
        seen = set()
        if not _has_earlier_rows(events, rows):
            return False
        for event in events:
            if (key := event.key) not in self._keys or key in seen or (event.lsn is None and event.op != TOMBSTONE):
                continue
            if event.op != TOMBSTONE:
                seen.add(key)
            if key not in rows:
                if (event.op == UPDATE and event.unchanged) or (
                    event.op == DELETE and (event.lsn in self._moves or event.identity_values())
                ):
                    return False
                continue
            _, lsn, transaction, _ = Origin.of(rows[key])
            is_repeated = lsn is not None and event.lsn is not None and lsn >= event.lsn
            if is_repeated or (transaction and transaction == event.transaction):
                return False
        for key, row in rows.items():
            self._add(key, Origin.of(row), row)
        return True

    def _scan(self, topic: Topic, names: Sequence[str], keyed: list[Row]) -> None:
        """Load all records of the events' keys, and of the keys that their rows had before."""
        starts = {bounds.partition: bounds.start for bounds in topic.offsets()}
        if self._moves:
            for batch in topic.read(starts, columns=names, metadata=["_headers"]):
                deletes = batch.filter(batch[DELETED]).to_pylist()
                keyed += [row for row in deletes if Origin.of(row).lsn in self._moves]
        wanted = {key_of(row, names) for row in keyed}
        candidates = pa.array([row[names[0]] for row in keyed])
        has_base = topic.config.history_us is not None and any(starts.values())
        base = topic.read(end=starts, metadata=["_headers"], latest_by_key=True) if has_base else ()
        for batch in itertools.chain(base, topic.read(starts, metadata=["_headers"])):
            for row in batch.filter(compute.is_in(batch[names[0]], candidates)).to_pylist():
                key = key_of(row, names)
                if key in wanted:
                    live_row = None if row.get(DELETED) else row
                    self._add(key, Origin.of(row), live_row)

    def _add(self, key: Key, origin: Origin, row: Row | None) -> None:
        (op, lsn, transaction, is_stale) = origin
        last = self._states.get(key, _State())
        if is_stale:
            self._last_rows.pop(key, None)
        if op == DELETE and lsn in self._moves:
            self._moved.setdefault(lsn, None if is_stale else last.row)
        if op == CREATE and transaction and lsn is not None and (last.lsn or 0) < lsn:
            is_truncated = any((last.lsn or 0) <= each < lsn for each in self._truncates)
            state = _State(row, lsn, None if is_truncated else last.row, transaction)
        elif op == UPDATE:
            state = last._replace(row=row, lsn=lsn, has_survived=False)
        else:
            state = _State(row, lsn, has_survived=op == DELETE and row is not None)
        if lsn is not None and op != SNAPSHOT:
            event = key, lsn, op == DELETE
            if event in self._first:
                state = self._first[event]._replace(row=row)
            elif lsn in self._positions or state.hidden:
                self._first[event] = state
        self._states[key] = state
        if row is not None:
            self._last_rows[key] = row

    def is_ready(self, event: Event) -> bool:
        """Return False for a changed key whose delete has not been applied, as it is in another partition."""
        return (
            event.op != CREATE
            or event.lsn not in self._moves
            or event.lsn in self._moved
            or bool(self._repeated(event))
        )

    def _repeated(self, event: Event) -> _State | None:
        return None if event.op == SNAPSHOT else self._first.get((event.key, event.lsn, event.op == DELETE))

    def apply(self, event: Event) -> Event | None:
        """Return what to write for an event, if anything. Raises SchemaMismatch if that is uncertain."""
        if not self._keys:
            return event
        key = event.key
        if key not in self._keys:
            return event
        state = self._states.get(key, _State())
        repeated = self._repeated(event)
        old_key = event.old_key and key_of(event.old_key, event.key_names)
        if event.op == TOMBSTONE and state.has_survived:
            return None
        if self._is_incomplete(event):
            earlier = None
            if event.op == UPDATE:
                earlier = self._states.get(old_key or key, _State()).row
            elif event.op == CREATE:
                earlier = self._moved.get(event.lsn)
            if event.is_flattened and (event.lsn is None or (event.moved_from and event.lsn not in self._moved)):
                earlier = self._earlier_without_position(event, state.row)
            if event.is_stale:
                earlier = None
            if repeated:
                earlier = repeated.row
            self._complete(event, earlier)
        if repeated:
            if repeated.has_survived:
                event = _survivor(event, repeated.row)
        elif state.hidden and state.transaction == event.transaction:
            event = _one_of_two(event, state)
        elif values := event.identity_values():
            event = self._check_identity(event, values, state.row)
        if old_key:
            self._states[old_key] = _State()
        origin = Origin(event.op, event.lsn, event.transaction, event.is_stale)
        live_row = None if event.is_delete else event.row
        self._add(key, origin, live_row)
        return event

    def _earlier_without_position(self, event: Event, current: Row | None) -> Row | None:
        """Only a repeated event updates a deleted row, or moves a row to a key that has one.

        The old key may have had another row since, so a repeated move must agree with the row that it replaces.
        """
        if event.op == CREATE and not event.moved_from:
            return None
        row = self._last_rows.get(key_of(event.moved_from or event.row, event.key_names))
        return None if row and current and any(row.get(name) != current.get(name) for name in event.unchanged) else row

    def _complete(self, event: Event, earlier: Row | None) -> None:
        for name in event.unchanged:
            event.row[name] = earlier and earlier.get(name)
            if event.row[name] is None:  # a null is never omitted
                problem = f"column {name!r} has Debezium's placeholder for an unchanged value, and the earlier value is unknown"
                self._skip_value(event, name, problem, is_accepted=bool(earlier) and self._allow_new_columns)
        event.unchanged = ()
        for name in self._doubtful_nulls(event):
            if earlier and _may_be_toasted(earlier, name):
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
        if row is not None and all(row.get(name) in (None, value) for name, value in values.items()):
            return event
        problem = (
            f"a delete's old value of {min(values)!r} does not belong to its key, as happens with REPLICA IDENTITY "
            f"USING INDEX; {_FULL_IDENTITY}"
        )
        if not self._skip_invalid:
            raise event.error(problem, job=", or pass --skip-invalid to leave the deleted row in the output")
        self._notes.add("event", event, problem, value=event.before)
        return _survivor(event, row)


def _has_earlier_rows(events: Sequence[Event], stored: Iterable[Key]) -> bool:
    """Whether each row that a flattened event needs is stored, or is in an earlier event."""
    known = set(stored)
    for event in (event for event in events if event.is_flattened and not event.is_delete):
        if event.unchanged and key_of(event.moved_from or event.row, event.key_names) not in known:
            return False
        known.add(event.key)
    return True


def _one_of_two(event: Event, state: _State) -> Event:
    """Apply an event to the row that its old values describe. A tie goes to the older row, which usually leaves."""
    assert state.row is not None
    assert state.hidden is not None
    if event.op == CREATE:
        raise event.error("a transaction gave three rows the same key; take a new snapshot into a new topic")
    if not (before := event.old_values()):
        return event
    newer, older = (sum(row.get(name) != value for name, value in before.items()) for row in (state.row, state.hidden))
    if event.op == DELETE:
        return _survivor(event, state.row if older <= newer else state.hidden)
    return replace(event, op=CREATE) if older <= newer else event  # like a create, it hides the other row


def _survivor(delete: Event, row: Row | None) -> Event:
    """The row is written again under the delete's log position, so that its tombstone and repetitions spare it too."""
    return delete if row is None else replace(delete, row=row, is_spared=True)


def _may_be_toasted(row: Row, name: str) -> bool:
    size = _size(row.get(name))
    return size > 24 and sum(min(size, _size(value)) for value in row.values()) > _TOAST_BYTES  # 24 for a pointer


def _size(value: Any) -> int:
    if isinstance(value, str | bytes):
        return len(value)
    if isinstance(value, list | tuple | dict):
        return sum(map(_size, value.values() if isinstance(value, dict) else value))
    return 0 if value is None else 8
