"""The operations of a history. To add one, write a function with `@operation` that records its effect on the table.

Each writer changes only the rows of its own days, so no two corrections have a reason to conflict. An operation on the whole
table usually pauses the other writers, or it would rarely succeed. Readers and maintenance never pause.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import pyarrow as pa

import jjq
from jjq import migration, recovery
from tests.histories.clients import (
    KEYED,
    RAW,
    SCHEMA,
    SHAPES,
    TOPIC,
    TYPED,
    Client,
    Site,
    collect,
    row_of,
    table_of,
    values_of,
)
from tests.histories.history import Effect, Kind, Read, Row, State, View, Write, ids_of
from tests.support.kafka import Wire, until

# Who runs an operation: any writer, the owner of the table, the maintainer, or that while the store is closed.
WRITER, OWNER, MAINTAINER, OFFLINE = "writer", "owner", "maintainer", "offline"


class Operation(NamedTuple):
    run: Callable[[Writer], None]
    role: str
    weight: float
    applies: Callable[[Site], bool]
    may_race: tuple[str, ...]  # the shapes in which an operation of the owner is atomic beside other writers


OPERATIONS: dict[str, Operation] = {}


def operation(role, weight=1.0, shapes=SHAPES, may_race=(), needs=lambda site: True):
    def add(run):
        OPERATIONS[run.__name__] = Operation(
            run, role, weight, lambda site: site.shape in shapes and needs(site), may_race
        )
        return run

    return add


class Bookmark(NamedTuple):
    arguments: dict[str, Any]  # for `restore_topic`
    rows: State
    since: float


class Writer(Client):
    def __init__(self, number: int, seed: object, operations: Iterable[str] = ()) -> None:
        super().__init__(f"writer-{number}", seed)
        self.operations, self.days, self.counter = list(operations), [2 * number, 2 * number + 1], number * 10_000
        self.bookmark: Bookmark | None = None
        self.backed_up: State | None = None

    def step(self) -> None:
        names = [name for name in self.operations if OPERATIONS[name].applies(self.site)]
        self.run(*self.random.choices(names, [OPERATIONS[name].weight for name in names]))

    def run(self, name: str) -> None:
        self.running, chosen = name, OPERATIONS[name]
        is_alone = chosen.role == OWNER and not (self.site.shape in chosen.may_race and self.random.random() < 0.3)
        with (self.site.folder / "gate").open("w") as gate, (self.site.folder / "writers").open("w") as writers:
            if chosen.role != MAINTAINER:
                fcntl.flock(gate, fcntl.LOCK_EX)  # so that the writers cannot starve the owner
                fcntl.flock(writers, fcntl.LOCK_EX if is_alone else fcntl.LOCK_SH)
                fcntl.flock(gate, fcntl.LOCK_UN)
            chosen.run(self)

    def write(self, kind: Kind, *effects: Effect, **fields: Any) -> contextlib.AbstractContextManager[Write]:
        return self.recording(Write(client=self.name, name=self.running, kind=kind, effects=list(effects), **fields))

    def read(self, view: View = View.TABLE) -> contextlib.AbstractContextManager[Read]:
        fields = {"view": view, "guarantee": "Current table", "run": len(self.calls), "binds_handle": True}
        return self.recording(Read(client=self.name, name=self.running, **fields))

    @contextlib.contextmanager
    def appending(self, kind: Kind, *effects: Effect) -> Iterator[Write]:
        """Records a write through `handle`, which stays open until a call fails. The owner knows when to reopen it."""
        with self.write(kind, *effects) as call:
            if self.handle is None or self.has_run(self.opened, Kind.REPLACE, Kind.RECREATE, Kind.RENAME):
                self.opened, self.handle = call.began, self.topic()
            call.since = self.opened
            yield call
        if call.error:
            self.handle = None

    def has_run(self, since: float, *kinds: Kind) -> bool:
        return any(isinstance(call, Write) and call.began > since and call.kind in kinds for call in self.calls)

    def next_number(self) -> int:
        self.counter += 1
        return self.counter

    def new_rows(self, count: int, day: int | None = None) -> list[Row]:
        ids = self.random.sample(ids_of(self.random.choice(self.days) if day is None else day), count)
        return [Row(key, self.next_number()) for key in ids]

    def adding(self, rows: Iterable[Row]) -> Effect:
        added = frozenset(rows)
        return Effect(added, removed_ids=frozenset(row.id for row in added if self.site.shape == KEYED))

    def unless_keyed(self, kind: Kind) -> Kind:
        return Kind.EDIT if self.site.shape == KEYED else kind

    def value(self, row: Row) -> Any:
        return json.dumps(values_of(row)).encode() if self.site.shape == RAW else values_of(row)

    def key(self, row: Row) -> bytes | None:
        return None if self.site.shape == KEYED else b"%d" % row.id

    def push_many(self, topic: jjq.Topic, rows: list[Row], **options: Any) -> jjq.Positions:
        keys = None if self.site.shape == KEYED else list(map(self.key, rows))
        return topic.push_many(list(map(self.value, rows)), keys=keys, headers=[{"h": b"1"}] * len(rows), **options)

    @property
    def key_column(self) -> str | None:
        return {KEYED: None, TYPED: "id", RAW: "key"}[self.site.shape]

    def arrow(self, rows: list[Row]) -> pa.Table:
        if self.site.shape == RAW:
            return pa.table({"key": list(map(self.key, rows)), "value": list(map(self.value, rows))})
        schema = pa.schema(field for field in self.topic().schema if field.name != "_deleted")
        return pa.Table.from_pylist(list(map(values_of, rows)), schema)

    def where(self, day: int) -> str:
        keys = ", ".join(f"X'{str(key).encode().hex()}'" for key in ids_of(day))
        return f"_key IN ({keys})" if self.site.shape == RAW else f"day = {day}"

    def create_topic(self) -> None:
        settings = {KEYED: {"schema": SCHEMA, "key": "id"}, TYPED: {"schema": SCHEMA}, RAW: {}}[self.site.shape]
        self.store.create_topic(TOPIC, partitions=self.site.partitions, segment_rows=8, **settings)
        if self.site.is_marked:
            with contextlib.closing(Wire(self.site.kafka_port)) as wire:
                # The broker may still have a deleted topic of this name, until a client asks for metadata.
                until(lambda: wire.call("Metadata", topics=[{"name": TOPIC}]) and not wire.fetch(TOPIC, 0).error_code)


# Appends


@operation(WRITER, 3)
def push(w: Writer) -> None:
    (row,) = w.new_rows(1)
    with w.appending(Kind.PUSH, w.adding([row])):
        w.handle.push(w.value(row), key=w.key(row))


@operation(WRITER, 3)
def push_many(w: Writer) -> None:
    rows = w.new_rows(3)
    with w.appending(Kind.PUSH, *(w.adding([row]) for row in rows)) as call:
        partitions = {row: at.partition for row, at in zip(rows, w.push_many(w.handle, rows), strict=True)}
        call.effects = [w.adding(row for row in rows if partitions[row] == p) for p in set(partitions.values())]


@operation(WRITER, 0.5, (KEYED, TYPED))  # a pipe would make the record a dead letter
def push_file(w: Writer) -> None:
    (row,) = w.new_rows(1)
    with w.appending(Kind.PUSH, w.adding([row])):
        w.handle.push_file(b"object %d" % row.n, w.value(row), key=w.key(row))


@operation(WRITER)
def produce(w: Writer) -> None:
    (row,) = w.new_rows(1)
    with w.write(Kind.PUSH, w.adding([row])), w.store.producer() as producer:
        producer.push(TOPIC, w.value(row), key=w.key(row)).result()


@operation(WRITER, 3)
def push_atomically(w: Writer) -> None:
    rows = w.new_rows(8)
    with w.appending(Kind.COMMIT, w.adding(rows)):
        w.push_many(w.handle, rows, atomic=True)


@operation(WRITER)
def push_batch_twice(w: Writer) -> None:
    rows = w.new_rows(4)
    for effects in ([w.adding(rows)], []):
        with w.appending(Kind.COMMIT, *effects) as call:
            w.handle.push_table(w.arrow(rows), key=w.key_column, writer_id=w.name, batch_id=w.counter)
        if call.error:
            return


@operation(WRITER)
def commit_stage(w: Writer) -> None:
    rows = w.new_rows(4)
    with w.write(Kind.COMMIT, w.adding(rows)):
        for finish, written in ((w.store.discard, w.new_rows(1)), (w.store.commit, rows)):
            stage = w.store.stage()
            stage.write(TOPIC, w.arrow(written), key=w.key_column)
            finish(stage.finish())


@operation(WRITER, 2, [KEYED])
def delete_keys(w: Writer) -> None:
    one, *others = (row.id for row in w.new_rows(4))
    with w.appending(Kind.PUSH, Effect(removed_ids=frozenset([one]))):
        w.handle.delete(one)
    with w.appending(Kind.COMMIT, Effect(removed_ids=frozenset(others))):
        w.handle.delete_many(others, atomic=True)


# Corrections of some rows


@operation(WRITER, 1.5)
def delete_day(w: Writer) -> None:
    day = w.random.choice(w.days)
    with w.write(w.unless_keyed(Kind.CORRECT), Effect(removed_ids=frozenset(ids_of(day)))) as call:
        if not w.store.delete_rows(TOPIC, w.where(day)):
            call.kind = Kind.EDIT


@operation(WRITER, 1.5)
def load_day(w: Writer, source: Callable[[pa.Table], Any] = lambda table: table) -> None:
    day = w.random.choice(w.days)
    rows = w.new_rows(3, day)
    with w.write(w.unless_keyed(Kind.CORRECT), Effect(frozenset(rows), removed_ids=frozenset(ids_of(day)))):
        w.store.overwrite_topic(TOPIC, source(w.arrow(rows)), w.where(day), key=w.key_column)


@operation(WRITER, 0.5)
def delete_and_push_day(w: Writer) -> None:
    days, w.days = w.days, w.days[:1]
    delete_day(w)
    push_many(w)
    w.days = days


# Changes of the whole table


@operation(OWNER, may_race=(TYPED, RAW))
def overwrite(w: Writer, kind: Kind = Kind.REPLACE) -> None:
    rows = w.new_rows(4)
    with w.write(w.unless_keyed(kind), Effect(frozenset(rows), clears=True)):
        w.store.overwrite_topic(TOPIC, w.arrow(rows), key=w.key_column)


@operation(OWNER, 0)
def first_load(w: Writer) -> None:
    """An overwrite of a table that never had a row gives no reader a reason to fail."""
    overwrite(w, Kind.EDIT)


@operation(OWNER, may_race=SHAPES)
def swap(w: Writer) -> None:
    rows = w.new_rows(4)
    with w.write(Kind.REPLACE, Effect(frozenset(rows), clears=True)):
        draft = w.store.draft_topic(TOPIC, mode="overwrite")
        w.push_many(draft, rows)
        w.store.swap_topic(draft)


@operation(OWNER)
def revert(w: Writer) -> None:
    with w.read() as before:
        collect(before, table_of(w.topic()))
    w.random.choice([swap] if w.site.shape == KEYED else [swap, delete_day])(w)
    if before.error or w.calls[-1].error or w.calls[-1].kind is Kind.EDIT:
        return
    push_atomically(w)
    with w.write(Kind.REPLACE, Effect(frozenset(before.rows), clears=True), restores=True, since=before.began):
        w.store.revert_topic(TOPIC, force=True)


@operation(OWNER, 1.5)
def bookmark(w: Writer) -> None:
    with w.read() as call:
        topic = w.topic()
        arguments = w.random.choice([
            lambda: {"version": topic.versions(1)[0].version},
            lambda: {"time": _time(topic.versions(1)[0].timestamp)},
            lambda: {"time": jjq.ReadPoint.of(topic)},
            lambda: {"time": datetime.now(UTC)},
        ])()  # fmt: skip
        call.name += f" {arguments}"
        collect(call, table_of(topic))
        w.bookmark = Bookmark(arguments, frozenset(call.rows), call.began)


@operation(OWNER, 1.5, may_race=(TYPED, RAW))
def restore(w: Writer) -> None:
    if w.bookmark is None:
        return
    (arguments, rows, since), w.bookmark = w.bookmark, None
    kind = Kind.REPLACE if w.has_run(since, Kind.REPLACE) else w.unless_keyed(Kind.REPLACE)
    with w.write(kind, Effect(rows, clears=True), restores=True, since=since):
        try:
            w.store.restore_topic(TOPIC, **arguments)
        except jjq.InvalidArgument as error:  # a push's own time is refused, and the error names the one that undoes it
            if w.running != "undo_push" or "before" not in error.details:
                raise
            w.store.restore_topic(TOPIC, error.details["before"])


@operation(OWNER)
def undo_push(w: Writer) -> None:
    """Restores the table to the timestamp of a push, which a read up to that time leaves out."""
    with w.read() as before:
        collect(before, table_of(w.topic()))
    (row,) = w.new_rows(1)
    with w.write(Kind.PUSH, w.adding([row])) as call:
        position = w.topic().push(w.value(row), key=w.key(row))
    if not (before.error or call.error):
        w.bookmark = Bookmark({"time": _time(position.timestamp)}, frozenset(before.rows), before.began)
        restore(w)


def _time(microseconds: int) -> datetime:
    return datetime.fromtimestamp(0, UTC) + timedelta(microseconds=microseconds)


@operation(OWNER, shapes=(TYPED, RAW))
def trim(w: Writer) -> None:
    with w.write(Kind.TRIM) as call:
        topic = w.topic()
        at = max(topic.offsets(), key=lambda at: at.end - at.start)
        before = {at.partition: max(at.start, at.end - 1)}
        rows = table_of(topic, end=before, partitions=[at.partition])
        call.effects = [Effect(removed=frozenset(map(row_of, rows)))]
        topic.trim(before)


@operation(OWNER, 0.7, may_race=SHAPES)
def empty(w: Writer) -> None:
    with w.write(Kind.EMPTY, Effect(clears=True)):
        w.store.empty_topic(TOPIC) if w.random.random() < 0.5 else w.topic().empty()


@operation(OWNER, 0.3, (TYPED, RAW), may_race=SHAPES)
def redact(w: Writer) -> None:
    with w.write(Kind.REDACT) as call:
        if w.site.shape == RAW:  # its values can only be erased whole, and the rules could not identify those
            w.store.redact(TOPIC, w.where(w.days[0]), columns=["_headers"])
        elif rows := sorted(map(row_of, table_of(w.topic(), where=w.where(w.days[0])))):
            call.redacted = frozenset(rows)
            w.store.redact(TOPIC, f"n IN ({', '.join(str(row.n) for row in rows)})", columns=["note"])
    call.is_uncertain |= (
        call.error == "topic_deleted"
    )  # it may have erased values and drafts before a correction ended it


@operation(OWNER, 0.5)
def recreate(w: Writer) -> None:
    w.bookmark = None
    with w.write(Kind.RECREATE, Effect(clears=True)):
        w.store.delete_topic(TOPIC)
        w.create_topic()


@operation(OWNER, 0.5)
def rename_and_back(w: Writer) -> None:
    with w.write(Kind.RENAME):
        w.store.rename_topic(TOPIC, "away")
        w.store.rename_topic("away", TOPIC)


@operation(OWNER, 0.5, (KEYED, TYPED))
def add_column(w: Writer) -> None:
    with w.write(Kind.ALTER):
        w.store.alter_topic(TOPIC, add_columns={f"c{w.next_number()}": int})


@operation(OWNER, 0.5, (TYPED, RAW), may_race=SHAPES)
def add_partition(w: Writer) -> None:
    with w.write(Kind.ALTER):
        w.store.alter_topic(TOPIC, partitions=len(w.store.offsets([TOPIC])[TOPIC].partitions) + 1)


@operation(OWNER, 0.5, may_race=SHAPES)
def erase_replaced(w: Writer) -> None:
    with w.write(Kind.ERASE):
        w.store.erase_replaced(TOPIC)


# Maintenance and recovery


@operation(MAINTAINER, 4)
def maintain(w: Writer) -> None:
    with w.write(Kind.UPKEEP):
        report = w.store.maintain()
        assert not report.errors, report.errors


@operation(MAINTAINER)
def verify(w: Writer) -> None:
    with w.write(Kind.UPKEEP):
        report = w.store.verify()
        assert not report.problems, report.problems


@operation(MAINTAINER, needs=lambda site: site.is_directory)
def back_up(w: Writer) -> None:
    w.backed_up, target = None, f"{w.site.location}-backup"
    with w.read(View.BACKUP) as call:
        recovery.backup(w.site.location, target)
        with jjq.open(target, read_only=True) as store:
            collect(call, table_of(store.topic(TOPIC)))
        w.backed_up, w.backup_began = frozenset(call.rows), call.began


@operation(OFFLINE, needs=lambda site: site.is_directory)
def roll_back(w: Writer) -> None:
    if w.backed_up is not None:
        with w.write(Kind.ROLL_BACK, Effect(w.backed_up, clears=True), restores=True, since=w.backup_began):
            path = str(w.site.folder / f"restored-{w.next_number()}")
            recovery.restore_backup(f"{w.site.location}-backup", path)
            w.site.location, w.backed_up = path, None


@operation(OFFLINE)
def repair(w: Writer) -> None:
    with w.write(Kind.UPKEEP):
        recovery.repair(w.site.location)
        report = recovery.verify(w.site.location)
        assert not report.problems, report.problems


@operation(OFFLINE)
def remove_old_files(w: Writer) -> None:
    with w.write(Kind.ERASE), jjq.open(w.site.location, maintenance=False) as store:
        report = store.maintain(grace_us=0)
        assert not report.errors, report.errors


@operation(OFFLINE, needs=lambda site: site.is_directory and site.spare_database is not None)
def migrate(w: Writer) -> None:
    with w.write(Kind.UPKEEP):
        migration.migrate(w.site.location, w.site.spare_database, data=w.site.folder / "data")
        w.site.location = w.site.spare_database
