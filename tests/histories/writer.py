"""The client that runs the functions in `operations.py`."""

import contextlib
import fcntl
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import pyarrow as pa

import jjq
from jjq.columns.schema import METADATA_TYPES
from tests.histories.clients import TOPIC, Client, Site
from tests.histories.history import NEW_NAME, Effect, Kind, Read, Record, Row, State, View, Write, ids_of
from tests.histories.rows import KEYED, RAW, SCHEMA, SHAPES, TYPED, json_of, table_of, values_of

# Who runs an operation: any writer, the owner of the table, the maintainer, or that while the store is closed.
WRITER, OWNER, MAINTAINER, OFFLINE = "writer", "owner", "maintainer", "offline"


class Operation(NamedTuple):
    run: Callable[[Writer], None]
    role: str
    weight: float
    applies: Callable[[Site], bool]
    may_race: tuple[str, ...]  # the shapes in which an operation of the owner is atomic beside other writers
    may_die: bool  # a kill leaves the topic usable, and the effect is known beforehand


OPERATIONS: dict[str, Operation] = {}


def operation(role, weight=1.0, shapes=SHAPES, may_race=(), needs=lambda site: True, may_die=True):
    def add(run):
        OPERATIONS[run.__name__] = Operation(
            run, role, weight, lambda site: site.shape in shapes and needs(site), may_race, may_die
        )
        return run

    return add


class Bookmark(NamedTuple):
    arguments: dict[str, Any]  # for `restore_topic`
    rows: State
    since: float


class OtherTopic(NamedTuple):
    name: str
    rows: State
    created_ms: int


class Writer(Client):
    def __init__(self, number: int, seed: object, operations: Iterable[str] = ()) -> None:
        super().__init__(f"writer-{number}", seed)
        self.operations, self.days, self.counter = list(operations), [2 * number, 2 * number + 1], number * 10_000
        self.bookmark: Bookmark | None = None
        self.other_topic: OtherTopic | None = None
        self.backed_up: State | None = None

    def choose(self) -> str:
        names = [name for name in self.operations if OPERATIONS[name].applies(self.site)]
        (name,) = self.random.choices(names, [OPERATIONS[name].weight for name in names])
        return name

    def step(self) -> None:
        self.run(self.choose())

    def run(self, name: str) -> None:
        chosen = OPERATIONS[name]
        if chosen.role == MAINTAINER:
            self.run_now(name)
            return
        is_alone = chosen.role == OWNER and not (self.site.shape in chosen.may_race and self.random.random() < 0.3)
        earlier = len(self.calls)
        with self.turn(is_alone):
            self.run_now(name)
        if any(call.is_uncertain and isinstance(call, Write) and call.effects for call in self.calls[earlier:]):
            self.settle()

    def settle(self) -> None:
        """Reads the table while the writers pause. Otherwise each uncertain write would multiply the possible states."""
        with self.turn(is_alone=True):
            self.read_table()

    def run_now(self, names: str, **options: Any) -> None:
        """Runs operations without waiting for a turn, so they can run inside another writer's operation."""
        for name in names.split():
            self.running = name
            OPERATIONS[name].run(self, **options)

    @contextlib.contextmanager
    def turn(self, is_alone: bool) -> Iterator[None]:
        with (self.site.folder / "gate").open("w") as gate, (self.site.folder / "writers").open("w") as writers:
            fcntl.flock(gate, fcntl.LOCK_EX)  # so that the writers cannot starve the owner
            fcntl.flock(writers, fcntl.LOCK_EX if is_alone else fcntl.LOCK_SH)
            fcntl.flock(gate, fcntl.LOCK_UN)
            yield

    def write(self, kind: Kind, *effects: Effect, **fields: Any) -> contextlib.AbstractContextManager[Write]:
        return self.recording(Write(client=self.name, name=self.running, kind=kind, effects=list(effects), **fields))

    def read(self) -> contextlib.AbstractContextManager[Read]:
        fields = {"view": View.TABLE, "guarantee": "Current table", "run": len(self.calls)}
        return self.recording(Read(client=self.name, name=self.running, is_ordered=self.site.shape != KEYED, **fields))

    def read_table(self) -> Read:
        with self.read() as call:
            self.collect(call, table_of(self.topic()))
        return call

    def acknowledged(self, row: Row, position: jjq.Position) -> None:
        self.current.records.append(Record(row, position.partition, position.offset, position.timestamp // 1000))

    @contextlib.contextmanager
    def appending(self, kind: Kind, *effects: Effect) -> Iterator[Write]:
        """Records a write through `handle`, which stays open until a call fails. The owner knows when to reopen it."""
        with self.write(kind, *effects) as call:
            if self.handle is None or self.has_run(self.opened, *NEW_NAME):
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

    def rows_without_headers(self, count: int) -> list[Row]:
        rows = self.new_rows(count)
        for index, row in enumerate(rows):
            rows[index] = Row(row.id, self.next_number())
            while rows[index].headers:
                rows[index] = Row(row.id, self.next_number())
        return rows

    def adding(self, rows: Iterable[Row]) -> Effect:
        added = frozenset(rows)
        return Effect(added, removed_ids=frozenset(row.id for row in added if self.site.shape == KEYED))

    def unless_keyed(self, kind: Kind) -> Kind:
        return Kind.EDIT if self.site.shape == KEYED else kind

    def value(self, row: Row) -> Any:
        return json_of(row) if self.site.shape == RAW else values_of(row)

    def key(self, row: Row) -> bytes | None:
        return None if self.site.shape == KEYED else row.key

    def metadata(self, row: Row) -> dict[str, Any]:
        """Returns the options of a single push."""
        return {"key": self.key(row), "headers": list(row.headers) or None}

    def push_many(self, topic: jjq.Topic, rows: list[Row], **options: Any) -> jjq.Positions:
        keys = None if self.site.shape == KEYED else list(map(self.key, rows))
        headers = [list(row.headers) or None for row in rows]
        return topic.push_many(list(map(self.value, rows)), keys=keys, headers=headers, **options)

    @property
    def key_column(self) -> str | None:
        return {KEYED: None, TYPED: "id", RAW: "key"}[self.site.shape]

    def arrow(self, rows: list[Row]) -> pa.Table:
        if self.site.shape == RAW:
            return pa.table({"key": list(map(self.key, rows)), "value": list(map(self.value, rows))})
        schema = pa.schema(field for field in self.topic().schema if field.name != "_deleted")
        return pa.Table.from_pylist(list(map(values_of, rows)), schema)

    def header_column(self, rows: list[Row]) -> pa.Array:
        return pa.array([list(row.headers) or None for row in rows], METADATA_TYPES["_headers"])

    def arrow_with_headers(self, rows: list[Row]) -> pa.Table:
        return self.arrow(rows).append_column("_headers", self.header_column(rows))

    def where(self, day: int) -> str:
        keys = ", ".join(f"X'{str(key).encode().hex()}'" for key in ids_of(day))
        return f"_key IN ({keys})" if self.site.shape == RAW else f"day = {day}"

    def create_topic(self, name: str = TOPIC) -> jjq.Topic:
        settings = {KEYED: {"schema": SCHEMA, "key": "id"}, TYPED: {"schema": SCHEMA}, RAW: {}}[self.site.shape]
        if self.site.is_cold:
            settings["local_retention_bytes"] = 0
        if self.site.has_history:
            settings["history"] = "7 days"
        return self.store.create_topic(name, partitions=self.site.partitions, segment_rows=8, **settings)
