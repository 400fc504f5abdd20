"""Puts a batch of events in order, and turns them into complete rows and deletes."""

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns.declared_key import DELETED
from jjq.debezium.events import DELETE, ROUTED_TABLE, TOMBSTONE, TRUNCATE, Event, Key, TableLayout
from jjq.debezium.history import TABLE_HEADER, EventHeaders, History, header
from jjq.debezium.notes import Notes
from jjq.errors import SchemaMismatch


def plan_changes(
    topic: Topic | None,
    queues: list[deque[Event]],
    notes: Notes,
    *,
    skip_invalid: bool,
    allow_new_columns: bool,
    truncate_lsns: Collection[int] = (),
) -> list[Event]:
    """Drain each partition's queue of events, and return the complete rows and deletes to write, in order.

    A key change is a delete and a create, possibly in different partitions. If the create needs the deleted row's
    values, its partition waits for the delete. `truncate_lsns` has the log positions of truncates. If given, a truncate
    keeps the newer rows that other partitions have already delivered.
    """
    history = History(
        topic, queues, notes, skip_invalid=skip_invalid, allow_new_columns=allow_new_columns, truncates=truncate_lsns
    )
    changes: list[Event] = []
    while open_queues := [queue for queue in queues if queue]:
        queue = next((queue for queue in open_queues if history.is_ready(queue[0])), open_queues[0])
        while True:
            event = queue.popleft()
            row_events = (
                _expand_truncate(event, topic, changes, notes, bool(truncate_lsns)) if event.op == TRUNCATE else [event]
            )
            for row_event in row_events:
                if change := history.apply(row_event):
                    changes += _expand_event(change, changes)
            if not (queue and history.is_ready(queue[0])):
                break
    return changes


def check_key(output: str, key: Sequence[str], events: Sequence[Event]) -> None:
    """Raise SchemaMismatch if an event's key columns differ from the `key` of the topic `output`."""
    for event in events:
        if event.op != TRUNCATE and set(event.key_names) != set(key):
            is_routed = set(event.key_names) == {*key, ROUTED_TABLE}
            cause = " (ByLogicalTableRouter adds a field unless key.enforce.uniqueness is false)" * is_routed
            raise event.error(
                f"the key is {', '.join(event.key_names)}{cause}, but topic {output!r} is keyed by {', '.join(key)}; ",
                job="take a new snapshot into a new topic",
                pipe="unset the pipe's key, or if the table's key has changed, take a new snapshot into a new topic",
            )


def unordered_error(event: Event) -> SchemaMismatch:
    return event.error(
        f"{'a truncate' if event.op == TRUNCATE else 'this change of a key'} cannot be ordered "
        "with the events of other partitions; take a new snapshot into a topic with one partition"
    )


def key_schema(topic: Topic | None) -> pa.Schema:
    return pa.schema([] if topic is None else [pa.schema(topic.schema).field(name) for name in topic.key or ()])


def _expand_event(event: Event, changes: Sequence[Event]) -> list[Event]:
    """Return the records to write for an event."""
    if event.op == TOMBSTONE and changes and changes[-1].is_delete and changes[-1].key == event.key:
        return []
    if event.old_key:
        return [replace(event, op=DELETE, row=event.old_key), event]
    return [event]


def _expand_truncate(
    event: Event, topic: Topic | None, changes: Sequence[Event], notes: Notes, by_lsn: bool
) -> list[Event]:
    """Return a delete for each row of the truncated table, whether it is stored or among the pending `changes`.

    Rows of other tables that are routed to the same topic stay. With `by_lsn`, so do stored rows that are newer than
    the truncate.
    """
    latest_by_key: dict[Key, Event] = {}
    template = Event(DELETE, event.topic, event.partition, event.offset, table=event.table, index=event.index)
    if topic is not None:
        names = tuple(topic.key or ())
        layout = TableLayout({})
        layout.schema = key_schema(topic)
        for batch in topic.read(columns=names, metadata=["_headers"], latest_by_key=True):
            for row in batch.to_pylist():
                table = (header(row, TABLE_HEADER) or b"").decode() or event.table
                if by_lsn and table == event.table and _is_after_truncate(EventHeaders.of(row), event):
                    continue
                stored_row = replace(template, op="", layout=layout, row=row, key_names=names, table=table)
                latest_by_key[stored_row.key] = stored_row
    latest_by_key.update((change.key, change) for change in changes)
    rows = [change for change in latest_by_key.values() if not change.is_delete]
    # Debezium names a table's own topic after the last two parts of the table's name. In such a topic, rows that were
    # stored under another database name belong to the same table.
    name = "." + ".".join(event.table.split(".")[-2:])
    is_own_topic = event.topic == f"{event.source.get('name')}{name}"
    tables = {event.table, *(row.table for row in rows if is_own_topic and row.table.endswith(name))}
    for table in sorted({row.table for row in rows} - tables):
        notes.add(
            "truncate",
            event,
            f"the truncate of {event.table!r} leaves the rows of {table!r}; if that is its former name, take a new "
            "snapshot into a new topic",
        )
    return [
        replace(
            template,
            layout=change.layout,
            row={name: change.row[name] for name in change.key_names},
            key_names=change.key_names,
        )
        for change in rows
        if change.table in tables
    ]


def _is_after_truncate(row: EventHeaders, truncate: Event) -> bool:
    """Return whether a stored row was written after a truncate. Raises SchemaMismatch if that is uncertain.

    A row that a later delete has spared may be one that the truncate had removed.
    """
    if row.lsn is None or truncate.lsn is None or (row.op == DELETE and row.lsn > truncate.lsn):
        raise unordered_error(truncate)
    return row.lsn > truncate.lsn


def table_of(layout: TableLayout, events: Sequence[Event]) -> pa.Table:
    rows = pa.Table.from_pylist([event.row for event in events], layout.schema)
    return rows.append_column(DELETED, pa.array([event.is_delete for event in events]))
