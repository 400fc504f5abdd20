"""Puts a batch of events in order, and turns them into complete rows and deletes."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns.declared_key import DELETED
from jjq.debezium.events import DELETE, ROUTED_TABLE, TOMBSTONE, TRUNCATE, Event, Key, Layout
from jjq.debezium.history import TABLE_HEADER, History, Origin, header
from jjq.debezium.notes import Notes
from jjq.errors import SchemaMismatch


def plan(
    topic: Topic | None,
    queues: list[deque[Event]],
    notes: Notes,
    *,
    skip_invalid: bool,
    allow_new_columns: bool,
    truncates: Collection[int] = (),
) -> list[Event]:
    """Return complete rows and deletes. A partition waits if a row's old key is deleted in another one.

    With the log positions of `truncates`, a truncate spares the later rows that other partitions have already given.
    """
    history = History(
        topic, queues, notes, skip_invalid=skip_invalid, allow_new_columns=allow_new_columns, truncates=truncates
    )
    changes: list[Event] = []
    while waiting := [queue for queue in queues if queue]:
        queue = next((each for each in waiting if history.is_ready(each[0])), waiting[0])
        while True:
            event = queue.popleft()
            for each in _truncation(event, topic, changes, notes, bool(truncates)) if event.op == TRUNCATE else [event]:
                if change := history.apply(each):
                    changes += _expand(change, changes)
            if not (queue and history.is_ready(queue[0])):
                break
    return changes


def check_key(output: str, key: Sequence[str], events: Sequence[Event]) -> None:
    for event in events:
        if event.op != TRUNCATE and set(event.key_names) != set(key):
            is_routed = set(event.key_names) == {*key, ROUTED_TABLE}
            cause = " (ByLogicalTableRouter adds a field unless key.enforce.uniqueness is false)" * is_routed
            raise event.error(
                f"the key is {', '.join(event.key_names)}{cause}, but topic {output!r} is keyed by {', '.join(key)}; ",
                job="take a new snapshot into a new topic",
                pipe="unset the pipe's key, or if the table's key has changed, take a new snapshot into a new topic",
            )


def unordered(event: Event) -> SchemaMismatch:
    return event.error(
        f"{'a truncate' if event.op == TRUNCATE else 'this change of a key'} cannot be ordered "
        "with the events of other partitions; take a new snapshot into a topic with one partition"
    )


def key_schema(topic: Topic | None) -> pa.Schema:
    return pa.schema([] if topic is None else [pa.schema(topic.schema).field(name) for name in topic.key or ()])


def _expand(event: Event, earlier: Sequence[Event]) -> list[Event]:
    """Return the records to write for an event."""
    if event.op == TOMBSTONE and earlier and earlier[-1].is_delete and earlier[-1].key == event.key:
        return []
    if event.old_key:
        return [replace(event, op=DELETE, row=event.old_key), event]
    return [event]


def _truncation(event: Event, topic: Topic | None, earlier: Sequence[Event], notes: Notes, by_lsn: bool) -> list[Event]:
    """Return a delete for each row of the truncated table. Several tables can be routed to one topic."""
    latest: dict[Key, Event] = {}
    blank = Event(DELETE, event.topic, event.partition, event.offset, table=event.table, index=event.index)
    if topic is not None:
        names = tuple(topic.key or ())
        layout = Layout({})
        layout.schema = key_schema(topic)
        for batch in topic.read(columns=names, metadata=["_headers"], latest_by_key=True):
            for row in batch.to_pylist():
                table = (header(row, TABLE_HEADER) or b"").decode() or event.table
                if by_lsn and table == event.table and _follows(Origin.of(row), event):
                    continue
                stored = replace(blank, op="", layout=layout, row=row, key_names=names, table=table)
                latest[stored.key] = stored
    latest.update((each.key, each) for each in earlier)
    rows = [each for each in latest.values() if not each.is_delete]
    # The name that Debezium gives a table's own topic has no database, so it outlasts a change of that.
    name = "." + ".".join(event.table.split(".")[-2:])
    is_own_topic = event.topic == f"{event.source.get('name')}{name}"
    tables = {event.table, *(each.table for each in rows if is_own_topic and each.table.endswith(name))}
    for table in sorted({each.table for each in rows} - tables):
        notes.add(
            "truncate",
            event,
            f"the truncate of {event.table!r} leaves the rows of {table!r}; if that is its former name, take a new "
            "snapshot into a new topic",
        )
    return [
        replace(
            blank, layout=each.layout, row={name: each.row[name] for name in each.key_names}, key_names=each.key_names
        )
        for each in rows
        if each.table in tables
    ]


def _follows(row: Origin, truncate: Event) -> bool:
    """A row that a later delete has spared may be one that the truncate had removed."""
    if row.lsn is None or truncate.lsn is None or (row.op == DELETE and row.lsn > truncate.lsn):
        raise unordered(truncate)
    return row.lsn > truncate.lsn


def table_of(layout: Layout, events: Sequence[Event]) -> pa.Table:
    rows = pa.Table.from_pylist([event.row for event in events], layout.schema)
    return rows.append_column(DELETED, pa.array([event.is_delete for event in events]))
