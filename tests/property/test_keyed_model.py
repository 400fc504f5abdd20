"""Latest-by-key reads agree with a dictionary, now and at every earlier end."""

import contextlib
import tempfile
from decimal import Decimal
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

import jjq
from jjq.columns.declared_key import declare_key
from jjq.columns.row_format import RowFormat
from jjq.columns.rows import rows_to_columns
from jjq.scans import latest
from jjq.scans.reading import read_latest
from tests.support.cold import evict_everything, maintain
from tests.support.stores import assert_intact, roll
from tests.support.tiers import by_tier

# Joined without escapes, several of these pairs would give the same key.
TEXTS = st.sampled_from(["", "a", ",", "a,", "\\", "\\,", "1,1"])
CHANGES = st.lists(st.tuples(TEXTS, st.integers(-3, 3) | st.sampled_from([-128, 127]), st.booleans()), max_size=12)


class KeyedMachine(RuleBasedStateMachine):
    """`table` maps keys to rows. `history` has earlier tables with their end offsets."""

    def __init__(self, open_store):
        super().__init__()
        self.stack = contextlib.ExitStack()
        self.stack.enter_context(mock.patch.object(latest, "_MIN_PENDING_BYTES", 1))  # deduplicates in several steps
        self.stack.enter_context(mock.patch.object(latest, "_TOGETHER_BYTES", 1000))  # only some partitions are small
        self.directory = Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="jjq-model-")))
        self.store = self.stack.enter_context(open_store(self.directory))
        self.table, self.history, self.records, self.topic = {}, [], 0, None

    def teardown(self):
        with self.stack:
            if self.topic is not None:
                maintain(self.store)
                for end, table in self.history:
                    assert self.read(end=end) == table
                assert_intact(self.store)
                self.store.delete_topic("t")

    @initialize(key=st.sampled_from([("id",), ("text",), ("text", "id")]), partitions=st.integers(1, 3))
    def create(self, key, partitions):
        schema = {"text": pa.string(), "id": pa.int8(), "number": pa.int32()}
        self.topic = self.store.create_topic("t", schema=schema, key=key, partitions=partitions, sync="none")

    def read(self, **options):
        rows = self.store.topic("t").read(latest_by_key=True, **options).read_all().to_pylist()
        found = {self.key_of(row): {name: value for name, value in row.items() if value is not None} for row in rows}
        assert len(found) == len(rows)
        return found

    def key_of(self, row):
        return tuple(row[name] for name in self.topic.key)

    def apply(self, changes, **extra):
        """Changes the model, and returns the rows to push."""
        rows = []
        for text, number, deleted in changes:
            self.records += 1
            row = {"text": text, "id": number, "number": self.records, **extra}
            rows.append(row | {"_deleted": deleted or None})
            if deleted:
                self.table.pop(self.key_of(row), None)
            else:
                self.table[self.key_of(row)] = row
        return rows

    @rule(changes=CHANGES, way=st.sampled_from(["each", "many", "atomic", "table", "stage", "producer"]))
    def write(self, changes, way):
        rows = self.apply(changes)
        if way == "each":
            for row in rows:
                self.topic.delete(self.key_of(row)) if row["_deleted"] else self.topic.push(row)
        elif way == "producer":
            with self.store.producer() as producer:
                for row in rows:
                    producer.push("t", row)
        elif way in ("many", "atomic"):
            self.topic.push_many(rows, atomic=way == "atomic")
        elif rows and way == "table":
            self.topic.push_table(pa.Table.from_pylist(rows))
        elif rows:
            with self.store.stage() as stage:
                stage.write("t", pa.Table.from_pylist(rows))
                self.store.commit(stage.finish())

    @rule(text=TEXTS, number=st.sampled_from([1, 1 << 62, -(1 << 63), Decimal("1.0"), Decimal("2.50")]))
    def widen_the_key(self, text, number):
        self.topic.push_table(pa.Table.from_pylist(self.apply([(text, number, False)])), merge_schema=True)

    @rule(changes=CHANGES)
    def add_a_column(self, changes):
        name = f"added{self.records}"
        self.store.alter_topic("t", add_columns={name: str})
        self.topic.push_many(self.apply(changes, **{name: "x"}))

    @rule()
    def remember(self):
        self.history.append(({each.partition: each.end for each in self.topic.offsets()}, dict(self.table)))

    @rule(compression=st.sampled_from([None, "zstd"]))
    def compact(self, compression):
        self.store.alter_topic("t", compression=compression)
        for partition in range(self.topic.partitions):
            roll(self.store, "t", partition)
        maintain(self.store)

    @rule()
    def evict(self):
        if self.store.path.is_dir():
            evict_everything(self.store)
            assert not any(each.local and each.rows for each in self.topic.segments())

    @rule()
    def repeat_a_planned_read_after_compaction(self):
        topic = self.store.topic("t")
        slices = topic.plan(0, 0, topic.offsets()[0].end)

        def rows(**options):
            def read(slices, schema, metadata):
                return self.store.read_slices(slices, metadata=metadata, schema=schema)

            batches = read_latest(topic, slices, read, topic.select(["number"]), ["_offset"], **options)
            return [row for batch in batches for row in batch.to_pylist()]

        before = rows()
        self.compact(None)
        assert rows() == before
        some = [each.part(at, at + 1) for each in slices for at in range(each.start, each.end) if at % 2]
        assert rows(candidates=some) == [row for row in before if row["_offset"] % 2]

    @invariant()
    def same(self):
        if self.topic is not None:
            assert self.read() == self.table
            assert sum(each.end for each in self.topic.offsets()) == self.records


def run(open_store, examples):
    options = settings(max_examples=examples, stateful_step_count=15, deadline=None)
    run_state_machine_as_test(lambda: KeyedMachine(open_store), settings=options)


@pytest.mark.exhaustive
def test_directory_with_a_cold_store():
    def open_store(directory):
        store = jjq.open(directory / "store", maintenance=False)
        store.set_cold_store((directory / "cold").as_uri())
        return store

    run(open_store, by_tier(default=8, full=60))


@pytest.mark.exhaustive
def test_shared_store(shared):
    run(lambda _: jjq.open(shared.url, maintenance=False), 15)


KEY_VALUES = {
    pa.bool_(): st.booleans(),
    pa.int64(): st.integers(-(1 << 63), (1 << 63) - 1),
    pa.string(): st.text("a,\\é\0", max_size=3),
    pa.binary(): st.lists(st.sampled_from(b"\xff,\\\0"), max_size=3).map(bytes),
    pa.decimal128(38, 8): st.decimals(-1000, 1000, places=8) | st.integers(-(10**29), 10**29),
    pa.date32(): st.dates(),
    pa.time64("us"): st.times(),
    pa.timestamp("us"): st.datetimes(),
}


@given(st.lists(st.sampled_from(list(KEY_VALUES)), min_size=1, max_size=3), st.data())
def test_rows_and_columns_give_the_same_distinct_keys(types, data):
    names = [f"c{i}" for i in range(len(types))]
    schema, key = declare_key(pa.schema(zip(names, types, strict=True)), names)
    values = data.draw(st.lists(st.tuples(*map(KEY_VALUES.get, types)), min_size=1, max_size=8, unique=True))
    rows, row_format = [dict(zip(names, each, strict=True)) for each in values], RowFormat(schema, 1, key)
    keys = [row_format.key_format.key_of_row(row_format.check(row)[0]) for row in rows]
    assert row_format.key_format.apply(rows_to_columns(rows, schema))[0].to_pylist() == keys
    assert len(set(keys)) == len(rows)
