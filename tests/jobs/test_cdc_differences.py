"""Events that do not say all that happened to the table. The job is right, or it stops or leaves a note."""

import random
from unittest import mock

import pytest

import jjq
from pyspark_jjq.debezium import Replica
from tests.support.debezium import COLUMNS, INT, TEXT, UNCHANGED, Query, current, logical, table_of, written
from tests.support.stores import assert_intact
from tests.support.tables import pass_history

OPTIONAL = INT | {"optional": True}
FLOATS = {"type": "array", "optional": True, "items": {"type": "double"}}
TEXTS = {"type": "array", "optional": True, "items": TEXT}
VECTOR = [number / 2 for number in range(400)]


@pytest.fixture
def query(tmp_path):
    with jjq.open(tmp_path / "store") as store:
        yield Query(store)
    assert_intact(tmp_path / "store")


def notes(query, *columns):
    if "cdc-notes.orders" not in [topic.name for topic in query.store.topics()]:
        return []
    rows = query.store.topic("cdc-notes.orders").read(columns=columns or ["kind", "column"]).read_all().to_pylist()
    return [tuple(row.values()) for row in rows]


def needs(query, flag):
    """The micro-batch stops without writing, and passes with the flag that the error names."""
    before = written(query.store), notes(query)
    with pytest.raises(jjq.SchemaMismatch, match="--" + flag.replace("_", "-")):
        query.run()
    assert (written(query.store), notes(query)) == before
    query.options[flag] = True
    query.run()


@pytest.mark.slow
def test_invalid_values_and_records_are_skipped_and_recorded_once(query, caplog):
    day = logical("int32", "time.Date")
    table = table_of(query.store, {"id": day, "until": logical("string", "time.ZonedTimestamp"), "n": INT})
    table.insert(id=0, until=None, n=0)
    query.run()
    table.update(id=0, until="infinity", n=1)
    table.insert(id=1, until="-infinity", n=2)
    table.insert(id=2146033979, until=None, n=3)
    table.send(b"{}", b"\xffnot JSON")
    needs(query, "skip_invalid")
    query.apply(query.batches[1], 1)
    assert [row[1:] for row in current(query.store)] == [(None, 1), (None, 2)]
    found = notes(query, "kind", "offset", "key", "column", "value")
    assert found[:2] == [
        ("value", 1, '{"id": "1970-01-01"}', "until", '"infinity"'),
        ("value", 2, '{"id": "1970-01-02"}', "until", '"-infinity"'),
    ]
    assert [row[:2] for row in found[2:]] == [("event", 3), ("event", 4)]
    assert len([record for record in caplog.records if record.name == "jjq.spark"]) == 2


def test_a_wrong_configuration_is_not_skipped(query):
    table_of(query.store, value_schema=False).insert(id=1, n=1, note="a")
    query.options["skip_invalid"] = True
    with pytest.raises(jjq.SchemaMismatch, match="--columns"):
        query.run()


def test_hexadecimal_placeholder(query):
    table = table_of(query.store)
    table.insert(id=1, n=0, note="long")
    table.update(id=1, n=1, note="N/A")
    query.options["placeholder"] = "hex:4e2F41"
    query.run()
    assert current(query.store) == [(1, 1, "long")]
    for text in ("hex:", "hex:4", "hex:zz", ""):
        with pytest.raises(jjq.InvalidArgument):
            Replica(query.store, "events", "orders", placeholder=text)


@pytest.mark.slow
@pytest.mark.parametrize("changes_key", [False, True])
def test_null_in_place_of_a_large_array_stops(query, changes_key):
    table = table_of(query.store, {"id": INT, "vector": FLOATS})
    table.insert(id=1, vector=VECTOR)
    query.run()
    if changes_key:
        table.change_key({"id": 1}, id=2, vector=None)
    else:
        table.update(id=1, vector=None)
    needs(query, "skip_invalid")
    assert (current(query.store), notes(query)) == ([(1 + changes_key, None)], [("value", "vector")])


@pytest.mark.slow
def test_null_is_accepted_if_it_cannot_mean_unchanged(query):
    table = table_of(query.store, {"id": INT, "vector": FLOATS})
    for key, vector in enumerate([[1.0] * 20, VECTOR, None]):
        table.insert(id=key, vector=vector)
    table.update(id=0, vector=None)
    table.emit("u", {"id": 1, "vector": None}, before={"id": 1, "vector": VECTOR})
    table.update(id=2, vector=None)
    table.update(id=2, vector=VECTOR)
    query.run()
    table.repeat(2)
    query.run()
    assert (current(query.store), notes(query)) == ([(0, None), (1, None), (2, VECTOR)], [])


def test_null_in_place_of_a_large_text_array_is_noted(query):
    table = table_of(query.store, {"id": INT, "hosts": TEXTS})
    table.insert(id=1, hosts=["10.0.0.1"] * 400)
    table.update(id=1, hosts=None)
    query.run()
    assert notes(query) == [("value", "hosts")]


@pytest.mark.slow
def test_generated_column_is_noted_once_and_may_return_in_a_snapshot(query):
    table = table_of(query.store)
    for _ in range(2):
        table.columns = dict(COLUMNS)
        table.emit("r", {"id": 1, "n": 0, "note": "generated"})
        query.run()
        del table.columns["note"]
        for key in (2, 3):
            table.insert(id=key, n=0)
            query.run()
    assert current(query.store)[0] == (1, 0, "generated")
    assert notes(query, "column") == [("note",), (None,), ("note",)]


@pytest.mark.parametrize(
    ("kind", "value", "stops"), [(TEXTS, ["new"], True), (TEXTS, None, False), (OPTIONAL, 2, False)]
)
@pytest.mark.slow
def test_new_column_whose_default_is_not_in_the_schema(query, kind, value, stops):
    table = table_of(query.store, {"id": INT})
    table.insert(id=1)
    query.run()
    table.columns["more"] = kind
    table.insert(id=2, more=value)
    if stops:
        needs(query, "allow_new_columns")
    query.run()
    assert (current(query.store), notes(query)) == ([(1, None), (2, value)], [("columns", "more")])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("event_between", [False, True])
@pytest.mark.parametrize("restart_between", [False, True])
@pytest.mark.slow
def test_replaced_column_loses_its_old_values(query, event_between, restart_between):
    table = table_of(query.store, {"id": INT, "note": TEXT, "n": INT})
    table.insert(id=1, note="old", n=1)
    query.run()
    table.insert(id=2, note="old", n=2)
    del table.columns["note"]
    if event_between:
        table.update(id=2, n=2)
    if restart_between:
        query.run()
    table.columns["note"] = TEXT
    table.insert(id=3, n=3, note="new")
    needs(query, "allow_new_columns")
    del query.options["allow_new_columns"]
    table.insert(id=4, n=4, note="new")
    query.run()
    assert current(query.store) == [(1, None, 1), (2, None, 2), (3, "new", 3), (4, "new", 4)]


def test_declared_columns_may_be_reordered_and_missing_ones_are_noted(query):
    table = table_of(query.store, value_schema=False, key_schema=False)
    table.emit("r", {"id": 1, "n": 1, "note": "generated"})
    query.options["columns"] = "id int32, n int32, note string"
    query.run()
    table.insert(id=2, n=2)
    table.delete(id=2)
    query.options["columns"] = "note string, n int32, id int32"
    query.run()
    assert current(query.store) == [(1, 1, "generated")]
    assert ("value", "note") in notes(query)


@pytest.mark.slow
def test_repeated_events_from_before_a_new_column_change_no_columns(query):
    table = table_of(query.store, {"id": INT})
    table.insert(id=1)
    table.columns["more"] = TEXT
    table.insert(id=2, more="x")
    query.run()
    table.repeat(2)
    query.run()
    assert (current(query.store), notes(query)) == ([(1, None), (2, "x")], [("columns", "more")])


def test_placeholder_in_a_renamed_column_becomes_null(query):
    table = table_of(query.store)
    table.insert(id=1, n=1, note="long")
    query.run()
    table.columns = {"id": INT, "n": INT, "body": TEXT}
    table.update(id=1, n=2, body=UNCHANGED)
    needs(query, "allow_new_columns")
    assert current(query.store) == [(1, 2, None, None)]
    assert ("value", "body") in notes(query)


@pytest.mark.parametrize("absent_key", [False, True])
def test_delete_under_another_replica_identity_stops(query, absent_key):
    table = table_of(query.store, {"id": INT, "code": TEXT | {"optional": False}})
    for key, code in enumerate("zab"):
        table.insert(id=key + absent_key, code=code)
    query.run()
    rows = current(query.store)
    table.delete(id=0, code="a")
    needs(query, "skip_invalid")
    assert (current(query.store), notes(query)) == (rows, [("event", None)])


@pytest.mark.slow
@pytest.mark.parametrize("before", [{"code": "", "n": 7}, {"code": "z", "n": 1}], ids=["default", "full"])
def test_zero_is_a_valid_key(query, before):
    table = table_of(query.store, {"id": INT, "code": TEXT | {"optional": False}, "n": INT | {"default": 7}})
    table.insert(id=0, code="z", n=1)
    table.delete(id=0, **before)
    table.insert(id=0, code="y", n=1)
    query.run()
    table.repeat(3)
    query.run()
    assert (current(query.store), notes(query)) == ([(0, "y", 1)], [])


@pytest.mark.slow
@pytest.mark.parametrize("is_own_topic", [False, True])
def test_truncate_after_the_database_was_renamed(query, is_own_topic):
    table = table_of(query.store)
    table.insert(id=1, n=0, note="a")
    query.run()
    table.source = {"db": "renamed", "name": "shop"}
    table.truncate()
    table.insert(id=2, n=0, note="b")
    records = table.topic.read(1).read_all()
    records = records.rename_columns([name.lstrip("_") for name in records.column_names])
    source = "shop.public.orders" if is_own_topic else "routed"
    query.store.create_topic(source)
    Replica(query.store, source, "orders").apply(records, "query", 1)
    found = [row[0] for row in current(query.store)], notes(query)
    assert found == (([2], []) if is_own_topic else ([1, 2], [("truncate", None)]))


def test_second_snapshot_is_noted(query):
    table = table_of(query.store)
    table.source |= {"snapshot": "first"}
    for expected in ([], [("snapshot", None)]):
        table.emit("r", {"id": 1, "n": 0, "note": "a"})
        query.run()
        assert notes(query) == expected


def change_keys(table, rows, rng):
    """One transaction on a deferrable key, in which a key can have two rows."""
    old = rng.sample(sorted(rows), rng.randint(1, len(rows)))
    new = rng.sample(sorted({*old, *(set(range(8)) - set(rows))}), len(old))
    moving = {key: rows.pop(key) for key in old}
    with table.transaction():
        for before, after in zip(old, new, strict=True):
            row = {"id": before, "name": moving[before]}
            if rng.random() < 0.3:
                table.emit("u", row | {"name": row["name"] + "!"}, before=dict(row))
                row["name"] += "!"
            if before != after:
                table.change_key(row, id=after, name=row["name"])
            rows[after] = row["name"]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("seed", range(6))
def test_rows_that_exchange_keys_survive_any_batching_and_repetition(query, partitions, seed):
    rng, rows = random.Random(seed), dict(enumerate("aabbc"))
    table = table_of(query.store, {"id": INT, "name": TEXT}, partitions)
    for key, name in rows.items():
        table.emit("r", {"id": key, "name": name})
    send = table.send

    def send_and_run(key, value):
        send(key, value)
        if rng.random() < 0.1:
            query.run()

    table.send = send_and_run
    for _ in range(10):
        change_keys(table, rows, rng)
        if rng.random() < 0.4:
            table.repeat(rng.randint(1, min(20, len(table.sent) - 4)))
        if rng.random() < 0.7:
            query.run()
            assert current(query.store) == sorted(rows.items())
    assert notes(query) == []


def test_placeholders_are_looked_up_without_reading_the_history(query):
    table = table_of(query.store)
    for key in range(3):
        table.insert(id=key, n=0, note=f"long {key}")
    query.run()
    table.update(id=0, n=1, note=UNCHANGED)
    table.change_key({"id": 1}, id=5, n=1, note=UNCHANGED)
    table.delete(id=2)
    with mock.patch("jjq.debezium.history.History._scan", side_effect=AssertionError):
        query.run()
    assert current(query.store) == [(0, 1, "long 0"), (5, 1, "long 1")]


@pytest.mark.slow
def test_earlier_rows_are_found_after_their_history_is_dropped(query):
    table = table_of(query.store)
    for key in (1, 2):
        table.insert(id=key, n=0, note="long")
    query.run()
    query.store.alter_topic("orders", history="1 day")
    assert pass_history(query.store, "orders").expired_records == 2
    table.update(id=1, n=1, note=UNCHANGED)
    table.delete(id=2)
    query.run()
    table.lsn -= 8  # the rest of a change of key
    table.insert(id=3, n=1, note=UNCHANGED)
    query.run()
    assert current(query.store) == [(1, 1, "long"), (3, 1, "long")]
