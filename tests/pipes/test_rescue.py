"""With on_error="rescue", every JSON object becomes a row, and the values that do not fit are kept beside it."""

import json

import pyarrow as pa
import pytest

import jjq
from tests.pipes.decoding import decode
from tests.support.pipes import column, headers, progress, push, records, source_of

DEEP = json.loads("[" * 70 + "1" + "]" * 70)
SCHEMA = {
    "n": pa.int64(),
    "day": pa.date32(),
    "xy": pa.list_(pa.int64()),
    "items": pa.list_(pa.struct({"n": pa.int64()})),
}


@pytest.mark.slow
def test_rebuild_with_rescue_loads_the_kinds_of_event_that_exceeded_max_columns(store):
    events = [{"type": f"k{kind}", f"k{kind}": {f"f{n}": n for n in range(40)}} for kind in range(20)]
    store.create_topic("hooks").push_many([json.dumps(event) for event in events])
    store.create_pipe("hooks", "table")
    assert store.run_pipes()[0].dead > 0

    rebuilt = store.rebuild_pipe("table", on_error="rescue")
    assert (rebuilt.rows, rebuilt.dead) == (20, 0)
    for event, row in zip(events, store.topic("table").read().read_all().to_pylist(), strict=True):
        kind = event["type"]
        rescued = json.loads(row["_rescued"] or "{}")  # the whole object, or single fields by their paths
        fields = {path.removeprefix(f"{kind}."): value for path, value in rescued.items() if path != kind}
        assert (row.get(kind) or {}) | rescued.get(kind, {}) | fields == event[kind]


@pytest.mark.parametrize(
    ("value", "kept", "rescued"),
    [
        ({"n": 1}, {"n": 1}, None),
        ({"n": 1, "day": "2018_11_05", "new": 2}, {"n": 1, "new": 2}, {"day": "2018_11_05"}),
        ({"N": 2, "n": 1}, {"n": 1}, {"N": 2}),
        ({"N": 2}, {}, {"N": 2}),
        ({"n": "12E3", "xy": ["1"]}, {}, {"n": "12E3", "xy": ["1"]}),
        ({"l": ["a", "b", 1]}, {}, {"l": ["a", "b", 1]}),
        ({"e": "trade", "E": 5}, {"e": "trade"}, {"E": 5}),
        ({"xy": [1, [2]]}, {}, {"xy": [1, [2]]}),
        ({"items": [{"n": 1}, {"n": True}]}, {"items": [{"n": 1}, {"n": None}]}, {"items[1].n": True}),
        ({"items": [{"n": True}, 5]}, {}, {"items": [{"n": True}, 5]}),
        ({"o": {"a.b": 1, "A.b": 2}}, {"o": {"a.b": 1}}, {'o["A.b"]': 2}),
        ({"a": 1, "b": {"c": 2, "d": 3}, "e": []}, {"a": 1, "b": {"c": 2}}, {"b.d": 3, "e": []}),
        ({"_rescued": 1, "_key": 2, "value_key": 3}, {"value_key": 3}, {"_rescued": 1, "_key": 2}),
        ({"\ud800": 1, "s": "\ud800"}, {}, {"\ud800": 1, "s": "\ud800"}),
        ({"n": 10**40}, {}, {"n": 10**40}),
        ({"deep": DEEP}, {}, {"deep": DEEP}),
    ],
    ids=range(16),
)
def test_value_is_set_aside(value, kept, rescued):
    [row] = decode([value], SCHEMA, rescue=True, max_columns=6).rows
    assert json.loads(row.pop("_rescued") or "null") == rescued
    assert {name: each for name, each in row.items() if each is not None} == kept


@pytest.mark.parametrize("schema", [{}, {"at": pa.timestamp("us", "UTC")}], ids=["singly", "in bulk"])
def test_a_time_with_nanoseconds_fills_its_column_and_is_also_rescued(schema):
    values = [{"at": f"2026-01-01T10:00:00.123456{digits}Z"} for digits in ("000", "001")]
    rows = decode(values, schema, rescue=True).rows
    assert [each["at"].microsecond for each in rows] == [123456] * 2
    assert [json.loads(each["_rescued"] or "null") for each in rows] == [None, values[1]]


@pytest.mark.parametrize("beside", [{}, {"new": 1}], ids=["in bulk", "singly"])
@pytest.mark.parametrize(
    ("kind", "exact", "inexact"),
    [
        (pa.timestamp("us", "UTC"), "2026-01-01 09:00-05:00", "2026-01-01 09:00-10:00"),
        (pa.date32(), "2026-01-01T00:00:00Z", "2026-01-01T00:00:00.000000001Z"),
    ],
    ids=["range", "date"],
)
def test_text_that_a_time_column_cannot_give_back_is_rescued(kind, exact, inexact, beside):
    values = [{"at": exact}, {"at": inexact}, {"all": [exact, inexact]}]
    for value, is_rescued in zip(values, (False, True, True), strict=True):
        [row] = decode([value | beside], {"at": kind, "all": pa.list_(kind)}, rescue=True).rows
        assert json.loads(row["_rescued"] or "null") == (value if is_rescued else None)


@pytest.mark.parametrize("kind", ["object", "record", ["object", "null"]], ids=str)
def test_object_with_another_kind_of_schema_is_not_a_connect_envelope(kind):
    value = {"schema": {"type": kind}, "payload": {"a": 1}}
    assert decode([value], rescue=True).rows == [value | {"_rescued": None}]


def test_rescued_text_widens_no_number():
    found = decode([{"n": 1}, {"n": 2}, {"n": "1.10"}], rescue=True)
    assert (found.types["n"], found.rows[2]) == (pa.int64(), {"n": None, "_rescued": '{"n":"1.10"}'})


def test_key_gets_a_column_beyond_the_limit():
    found = decode([{"a": 1, "b": 2, "ID": 3, "id": 4}], key=["id"], rescue=True, max_columns=1)
    assert found.rows == [{"a": 1, "id": 4, "_rescued": '{"b":2,"ID":3}'}]


@pytest.mark.slow
def test_fields_beyond_the_limit_of_a_topic_are_rescued():
    [row] = decode([{f"c{n}": [[[n]]] for n in range(1100)}], rescue=True, max_columns=4000).rows
    assert len(json.loads(row.pop("_rescued")) | row) == 1100


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("in_target", [False, True])
def test_declared_columns_and_other_values_become_dead_letters(store, through_broker, in_target):
    schema = {"o": pa.struct({"n": pa.int64()})}
    if in_target:
        store.create_topic("table", schema=schema)
    source = source_of(store, {"id": 1, "O": {"N": 1, "more": 1}})
    assert (
        store.create_pipe("orders", "table", on_error="rescue", schema=None if in_target else schema).on_error
        == "rescue"
    )
    store.run_pipes()
    push(source, {"id": 2, "o": {"n": "x"}, "unused": 1}, [1], b"junk", {"id": "x", "o": {"more": "x"}})
    assert (progress(store), store.pipe("table").rescued) == (("running", 0, 2, 3), 1)
    assert column(store, "_rescued") == [None, '{"id":"x","o.more":"x"}']
    assert "unused" not in store.topic("table").schema.names


@pytest.mark.embedded
@pytest.mark.parametrize("bad", [{"id": "x", "v": 1}, {"id": 2, "v": "x"}, {"v": 1}, {"id": 1, "v": 2, "_deleted": 1}])
@pytest.mark.slow
def test_bad_key_or_sequence_stops_a_keyed_pipe(store, bad):
    source = source_of(store, {"id": 1, "v": 1})
    store.create_pipe("orders", "table", key="id", sequence_by="v", on_error="rescue")
    store.run_pipes()
    push(source, bad)
    assert (progress(store), store.pipe("table").stopped_partition) == (("stopped", 1, 1, 0), 0)


@pytest.mark.slow
@pytest.mark.embedded
def test_dead_letter_names_rescue_only_where_that_helps(store):
    source_of(store, {"id": 1}, {"id": 2}, {"id": "x"}, {"e": 1, "E": 2}, {"at": "x"}, b"junk")
    store.create_pipe("orders", "table", schema={"at": "timestamp"})
    store.run_pipes()
    assert [b"rescue" in headers(each)["jjq-dead-reason"] for each in records(store, "table.dead")] == [1, 1, 0, 0]
    store.rebuild_pipe("table", on_error="rescue")
    assert column(store, "_source_offset") == [0, 1, 2, 3]
    with pytest.raises(jjq.SchemaMismatch):
        store.create_pipe("orders", "other", on_error="rescue", schema={"_rescued": int})
