"""Applying Debezium's events to a keyed topic, without Spark."""

import base64
import random
import uuid
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq.debezium import Replica
from tests.support.debezium import (
    COLUMNS,
    INT,
    TEXT,
    UNCHANGED,
    Query,
    Table,
    current,
    decimal,
    logical,
    table_of,
    unscaled,
    written,
)
from tests.support.debezium_types import TYPES, VARIABLE
from tests.support.stores import assert_intact


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store") as opened:
        yield opened
    assert_intact(tmp_path / "store")


def test_snapshot_and_changes_give_the_current_table(store):
    table = table_of(store)
    for number in (1, 2, 3):
        table.emit("r", {"id": number, "n": 0, "note": "old"})
    table.update(id=1, n=1, note=None)
    table.delete(id=2)
    table.change_key({"id": 3}, id=4, n=0, note="old")
    Query(store).run()
    assert current(store) == [(1, 1, None), (4, 0, "old")]
    assert (store.topic("orders").key, store.topic("orders").partitions) == (("id",), 2)
    assert written(store) == 7  # a tombstone adds nothing to its delete


def test_update_that_changes_the_key_deletes_the_old_row(store):
    table = table_of(store, key=("n", "id"))
    table.insert(id=1, n=1, note="long")
    table.emit("u", {"id": 1, "n": 2, "note": UNCHANGED}, before={"id": 1, "n": 1, "note": None})
    Query(store).run()
    assert current(store) == [(1, 2, "long")]


@pytest.mark.parametrize("key_schema", [True, False])
@pytest.mark.slow
def test_tombstone_alone_is_a_delete(store, key_schema):
    table, query = table_of(store, key_schema=key_schema), Query(store)
    for number in (1, 2, 3):
        table.insert(id=number, n=0, note="a")
    table.tombstone(id=1)
    query.run()
    table.tombstone(id=2)
    query.run()
    assert current(store) == [(3, 0, "a")]


def test_truncate_deletes_only_the_earlier_rows_of_its_table(store):
    table, query = table_of(store), Query(store)
    table.truncate()
    query.run()
    table.insert(id=1, n=0, note="stored")
    Table(table.topic, COLUMNS, name="other").insert(id=9, n=0, note="another table")
    query.run()
    table.insert(id=2, n=0, note="same batch")
    table.truncate()
    table.insert(id=3, n=0, note="later")
    query.run()
    assert current(store) == [(3, 0, "later"), (9, 0, "another table")]


@pytest.mark.slow
@pytest.mark.parametrize("has_schema", [True, False])
def test_values_keep_their_meaning(store, has_schema):
    cases = {f"c{i}": case for i, case in enumerate(TYPES) if has_schema or case[1]}
    columns = {"id": INT} | {name: case[0] for name, case in cases.items()}
    table = table_of(store, columns, value_schema=has_schema, key_schema=has_schema)
    table.insert(id=1, **{name: case[2] for name, case in cases.items()})
    table.insert(id=2, **dict.fromkeys(cases))
    declared = ", ".join(["id int32", *(f"{name} {case[1]}" for name, case in cases.items())])
    Query(store, columns=None if has_schema else declared).run()
    assert current(store) == [(1, *(case[3] for case in cases.values())), (2, *[None] * len(cases))]


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        (logical("int64", "time.MicroTimestamp"), 9223372036825200000),  # PostgreSQL's infinity
        (logical("string", "time.ZonedTimestamp"), "infinity"),
        (logical("string", "time.ZonedTimestamp"), "2024-02-29T12:00:00.1234567Z"),
        (logical("int64", "time.NanoTimestamp"), 1),
        (logical("int64", "time.MicroTime"), 86_400_000_000),
        (VARIABLE, {"scale": 20, "value": unscaled(10**20 // 3)}),
        (decimal(4, 2), unscaled(10000)),
        (decimal(4, 2), "19.99"),
        (INT, 2**31),
        (INT, True),
    ],
)
def test_value_that_would_change_stops_the_whole_batch(store, schema, value):
    table = table_of(store, {"id": INT, "odd": schema})
    table.insert(id=1, odd=None)
    table.insert(id=2, odd=value)
    with pytest.raises(jjq.SchemaMismatch, match=r"offset 1 .* 'odd'"):
        Query(store).run()
    assert [topic.name for topic in store.topics()] == ["events"]


def test_declared_columns_override_types_but_not_units(store):
    table = table_of(store, {"id": INT, "third": VARIABLE, "until": logical("int64", "time.MicroTimestamp")})
    table.insert(id=1, third={"scale": 20, "value": unscaled(10**20 // 3)}, until=2**63 - 1)
    for columns in ("until MilliTimestamp", "until Decimal(20,0)", "until timestamp", "until"):
        with pytest.raises(jjq.InvalidArgument, match="--columns"):
            Query(store, columns=columns).run()
    Query(store, columns="third Decimal(38,20), until int64").run()
    assert current(store) == [(1, Decimal("0." + "3" * 20), 2**63 - 1)]


def test_events_without_a_schema_need_all_columns_declared(store):
    table_of(store, value_schema=False, key_schema=False).insert(id=1, n=2, note="a")
    for columns in (None, "id int32, n int32"):
        with pytest.raises(jjq.SchemaMismatch, match="--columns"):
            Query(store, columns=columns).run()


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b'{"id": 1}', b"\0avro"),
        (b'{"id": 1}', b'{"id": 1}'),
        (b'{"id": 1}', b'{"op": "m"}'),
        (b'{"id": 1}', b'{"op": "u", "after": null}'),
        (b'{"id": 1}', b'{"op": "c", "after": "a document"}'),
        (b'{"id": 1, "shard": "a"}', b'{"op": "c", "after": {"id": 1}}'),
        (b"Struct{id=1}", b'{"op": "c", "after": {"id": 1}}'),
        (None, b'{"op": "c", "after": {"id": 1}}'),
    ],
)
def test_unusable_record_is_reported_with_its_offset(store, key, value):
    table_of(store).send(key, value)
    with pytest.raises(jjq.SchemaMismatch, match="offset 0"):
        Query(store, columns="id int32").run()


def test_unchanged_values_of_every_type_are_kept(store):
    numbers, encoded = list(UNCHANGED.encode()), base64.b64encode(UNCHANGED.encode()).decode()
    uuids = {"type": "array", "items": logical("string", "data.Uuid")}
    cases = {
        "text": (TEXT, "a", UNCHANGED),
        "bytes": ({"type": "bytes"}, "AQ==", encoded),
        "texts": ({"type": "array", "items": TEXT}, ["a"], [UNCHANGED]),
        "uuids": (uuids, [str(uuid.UUID(int=1))], ["b68a35a7-17ad-35b3-af2a-ae46edb4545a"]),
        "ints": ({"type": "array", "items": INT}, [1], numbers),
        "dates": ({"type": "array", "items": logical("int32", "time.Date")}, [1], numbers),
        "prices": ({"type": "array", "items": decimal(9, 2)}, [unscaled(1)], [unscaled(n * 100) for n in numbers]),
        "hstore": ({"type": "map", "keys": TEXT, "values": TEXT}, {"a": "b"}, {UNCHANGED: UNCHANGED}),
        "hstore_json": (TEXT, '{"a":"b"}', f'{{"{UNCHANGED}":"{UNCHANGED}"}}'),
    }
    table, query = table_of(store, {"id": INT, "n": INT} | {n: case[0] for n, case in cases.items()}), Query(store)
    table.insert(id=1, n=0, **{name: case[1] for name, case in cases.items()})
    query.run()
    ((_, _, *values),) = current(store)
    table.update(id=1, n=1, **{name: case[2] for name, case in cases.items()})
    query.run()
    assert current(store) == [(1, 1, *values)]


@pytest.mark.slow
@pytest.mark.parametrize("op", ["u", "c"])
def test_unchanged_value_without_an_earlier_row_stops(store, op):
    table = table_of(store)
    table.insert(id=1, n=0, note="deleted")
    table.delete(id=1)
    table.emit(op, {"id": 1, "n": 1, "note": UNCHANGED})
    with pytest.raises(jjq.SchemaMismatch, match=r"offset 3 .* 'note'"):
        Query(store).run()
    Query(store, placeholder="another").run()
    assert current(store) == [(1, 1, UNCHANGED)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_random_changes_with_repeated_events_match_the_table(store, partitions, seed):
    rng, rows = random.Random(seed), {}
    table, query = table_of(store, partitions=partitions), Query(store)
    table.insert(id=-1, n=0, note="first")
    rows[-1] = (0, "first")
    for step in range(150):
        key, other, choice = rng.randrange(6), rng.randrange(6), rng.random()
        if key not in rows or choice < 0.1:
            table.emit("u" if key in rows else "c", {"id": key, "n": step, "note": f"note {step}"})
            rows[key] = (step, f"note {step}")
        elif choice < 0.4:
            table.update(id=key, n=step, note=UNCHANGED)
            rows[key] = (step, rows[key][1])
        elif choice < 0.75 and other not in rows:
            table.change_key({"id": key}, id=other, n=step, note=UNCHANGED)
            rows[other] = (step, rows.pop(key)[1])
        elif choice < 0.78 and partitions == 1:
            table.truncate()
            rows.clear()
        elif choice < 0.9:
            table.delete(id=key)
            del rows[key]
        else:  # Debezium restarts from an earlier position
            for record_key, value in table.sent[-rng.randrange(1, 20) :]:
                table.topic.push(value, key=record_key)
        if rng.random() < 0.1 or step == 149:
            query.run()
            assert current(store) == sorted((key, *row) for key, row in rows.items())


def test_truncate_and_moved_keys_stop_a_topic_with_several_partitions(store):
    table = table_of(store, partitions=2)
    table.truncate()
    with pytest.raises(jjq.SchemaMismatch, match="one partition"):
        Query(store).run()
    for partition in (0, 1):
        table.topic.push(None, key=b'{"id": 1}', partition=partition)
    with pytest.raises(jjq.KeyMoved):
        Query(store).run()


def test_columns_can_be_added_widened_and_dropped(store):
    table, query = table_of(store), Query(store)
    table.insert(id=1, n=1, note="a")
    query.run()
    table.columns |= {"id": {"type": "int64"}, "more": TEXT}
    table.insert(id=2**40, n=2, note="b", more="x")
    table.update(id=2**40, n=2, note=UNCHANGED, more="x")
    table.update(id=1, n=1, note=UNCHANGED, more=None)
    del table.columns["n"]
    table.insert(id=3, note="c", more="y")
    query.run()
    assert current(store) == [(1, 1, "a", None), (3, None, "c", "y"), (2**40, 2, "b", "x")]


@pytest.mark.parametrize("columns", [COLUMNS | {"new": TEXT | {"default": "x"}}, {"id": INT, "n": INT, "new": TEXT}])
@pytest.mark.slow
def test_column_with_unseen_values_needs_consent(store, columns):
    table, query = table_of(store), Query(store)
    table.insert(id=1, n=1, note="a")
    query.run()
    table.columns = columns
    table.insert(id=2, n=2, new="x")
    with pytest.raises(jjq.SchemaMismatch, match="--allow-new-columns"):
        query.run()
    query.options["allow_new_columns"] = True
    query.run()
    assert current(store) == [(1, 1, "a", None), (2, 2, None, "x")]


@pytest.mark.slow
@pytest.mark.parametrize(("key", "kind", "value"), [(("id",), TEXT, "many"), (("id", "n"), INT, 2)])
def test_changed_type_or_key_stops_without_writing(store, key, kind, value):
    table, query = table_of(store), Query(store)
    table.insert(id=1, n=1, note="a")
    query.run()
    table.insert(id=2, n=1, note="a")
    table.columns["n"], table.key = kind, key
    table.insert(id=3, n=value, note="a")
    with pytest.raises(jjq.SchemaMismatch, match="offset 2"):
        query.run()
    assert written(store) == 1


def test_repeated_batch_writes_nothing(store):
    table, query = table_of(store), Query(store)
    table.insert(id=1, n=1, note="a")
    query.run()
    table.truncate()
    query.run()
    query.apply(query.batches[1], 1)
    for other, number in ((1, 0), (0, 1)):  # as from a restored checkpoint
        with pytest.raises(jjq.WriterConflict):
            query.apply(query.batches[other], number)
    assert written(store) == 2


@pytest.mark.slow
def test_lost_output_or_lost_events_are_reported(store):
    table, query = table_of(store), Query(store)
    table.insert(id=1, n=1, note="a")
    query.run()
    store.delete_topic("orders")
    with pytest.raises(jjq.DataLoss, match="--checkpoint"):
        query.run()
    table.topic.empty()
    table.insert(id=2, n=1, note="a")
    with pytest.raises(jjq.DataLoss, match="--skip-lost"):
        Query(store).run()
    (query := Query(store, skip_lost=True)).run()
    assert current(store) == [(2, 1, "a")]
    table.insert(id=1, n=1, note="a")  # a new snapshot sends the row again
    query.run()
    assert current(store) == [(1, 1, "a"), (2, 1, "a")]


def test_corrected_source_has_lost_no_events(store):
    table = table_of(store)
    table.topic.push_many(["unreadable"], partition=0)
    table.insert(id=1, n=1, note="a")
    store.delete_rows(table.topic.name, "value = 'unreadable'")
    Query(store).run()
    assert current(store) == [(1, 1, "a")]


def test_unsuitable_topics_are_rejected(store):
    store.create_topic("events")
    store.create_topic("typed", schema=pa.schema([("id", pa.int32())]))
    for source, output in (("typed", "orders"), ("events", "typed"), ("events", "events")):
        with pytest.raises(jjq.InvalidArgument):
            Replica(store, source, output)
