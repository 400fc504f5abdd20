"""A pipe with the format debezium keeps its table equal to the database's, or stops and says how to continue."""

import base64
import json
import random
from datetime import date, time
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from jjq.engine.pipes import runner
from tests.pipes.decoding import decode
from tests.support.debezium import COLUMNS, INT, TEXT, UNCHANGED, Query, Table, logical, table_of, unscaled
from tests.support.debezium_types import NOON, NOON_US, TYPES, VARIABLE
from tests.support.pipes import follow, headers, mirror, records, rows
from tests.support.registry import record, serialized

DECLARED = {"id": int, "n": int, "note": str}
NUMERIC = record("VariableScaleDecimal", scale="int", value="bytes") | {"connect.name": VARIABLE["name"]}


@pytest.mark.slow
def test_each_kind_of_event_is_applied_once(store, through_broker, caplog):
    table = table_of(store)
    mirror(store, history="1 day", partitions=2)
    for number in range(5):
        table.insert(id=number, n=0, note="truncated")
    assert (len(rows(store)), caplog.messages) == (5, [])
    table.truncate()
    for number in (1, 2, 3):
        table.insert(id=number, n=0, note=f"long {number}")
    store.run_pipes()
    store.pause_pipe("orders")  # the number of records depends on where the batches end
    table.delete(id=2)
    table.change_key({"id": 3}, id=4, n=0, note=UNCHANGED)
    table.columns |= {"n": {"type": "int64"}, "more": TEXT}
    table.update(id=1, n=2**40, note=UNCHANGED, more="x")
    store.resume_pipe("orders")
    expected = [(1, 2**40, "long 1", "x"), (4, 0, "long 3", None)]
    assert (rows(store), store.pipe("orders").key, store.pipe("orders").rows) == (expected, ("id",), 17)
    assert (store.rebuild_pipe("orders").format, rows(store)) == ("debezium", expected)
    assert [each.name for each in store.topics()] == ["events", "orders"]


@pytest.mark.sampled(1)
@pytest.mark.embedded
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("has_schema", [True, False])
@pytest.mark.parametrize(("partitions", "flattened"), [(1, False), (3, False), (1, True), (3, "with positions")])
@pytest.mark.slow
def test_random_changes_match_the_table(store, seed, partitions, has_schema, flattened):
    table = table_of(store, partitions=partitions, value_schema=has_schema, key_schema=has_schema, flattened=flattened)
    mirror(store, schema=None if has_schema else DECLARED | {"__lsn": int})
    chance, model = random.Random(seed), {}
    for step in range(150):
        key, other, choice = chance.randrange(6), chance.randrange(6), chance.random()
        if key not in model or choice < 0.1:
            table.emit("u" if key in model else "c", {"id": key, "n": step, "note": f"note {step}"})
            model[key] = step, f"note {step}"
        elif choice < 0.4:
            table.update(id=key, n=step, note=UNCHANGED)
            model[key] = step, model[key][1]
        elif choice < 0.75 and other not in model:
            table.change_key({"id": key}, id=other, n=step, note=UNCHANGED)
            model[other] = step, model.pop(key)[1]
        elif choice < 0.78 and not flattened:
            table.truncate()
            model.clear()
        elif choice < 0.9 or flattened is True:
            table.delete(id=key)
            del model[key]
        else:
            table.repeat(chance.randint(1, min(20, len(table.sent))))
        if step % 50 == 49:
            store.run_pipes()
            store.rebuild_pipe("orders")
        if chance.random() < 0.1 or step == 149:
            assert rows(store) == sorted((key, *row) for key, row in model.items())


@pytest.mark.embedded
@pytest.mark.sampled(2)
@pytest.mark.parametrize("position", range(6))
def test_truncate_can_arrive_before_or_after_other_partitions(store, position):
    table = Table(store.create_topic("sent"), COLUMNS)
    table.insert(id=1, n=0, note="old")
    table.insert(id=2, n=0, note="old")
    table.update(id=2, n=1, note=UNCHANGED)
    with table.transaction():
        table.truncate()
        table.insert(id=3, n=0, note="new")
        table.insert(id=1, n=0, note="new")
        table.delete(id=1)
    table.sent.insert(position, table.sent.pop(3))
    source = store.create_topic("events", partitions=2)
    mirror(store)
    for key, value in table.sent:
        source.push(value, key=key, partition=int(key is None))
        store.run_pipes()
    assert rows(store) == [(3, 0, "new")]


@pytest.mark.embedded
@pytest.mark.parametrize("partitions", [1, 2])
def test_flattened_key_change_stops_if_its_earlier_row_is_uncertain(store, partitions):
    table = table_of(store, partitions=partitions, flattened=True)
    for note in ["moved", "another row with the old key"][: 3 - partitions]:
        table.insert(id=1, n=0, note=note)
        table.change_key({"id": 1}, id=2, n=0, note=UNCHANGED)
    mirror(store)
    assert "REPLICA IDENTITY FULL" in store.run_pipes()[0].problem


@pytest.mark.embedded
@pytest.mark.parametrize("count", [1, 4, 7])
@pytest.mark.slow
def test_flattened_events_can_be_repeated(store, count):
    table = table_of(store, flattened=True)
    for number in (1, 2):
        table.insert(id=number, n=0, note=f"long {number}")
    table.update(id=2, n=1, note=UNCHANGED)
    table.delete(id=2)
    table.update(id=1, n=1, note=UNCHANGED)
    table.change_key({"id": 1}, id=3, n=1, note=UNCHANGED)
    mirror(store)
    store.run_pipes()
    for each in records(store, "events")[-count:]:
        table.topic.push(each["value"], key=each["_key"], headers=each["_headers"] and headers(each))
    assert rows(store) == [(3, 1, "long 1")]


@pytest.mark.embedded
def test_batch_can_end_between_the_halves_of_a_changed_key(store, monkeypatch):
    table, source = Table(store.create_topic("sent"), COLUMNS), store.create_topic("events", partitions=2)
    table.insert(id=1, n=0, note="long")
    table.change_key({"id": 1}, id=2, n=0, note=UNCHANGED)
    for index in (0, 3, 1):
        source.push(table.sent[index][1], key=table.sent[index][0], partition=int(index == 3))
    merged = runner.merge_by_time
    monkeypatch.setattr(runner, "merge_by_time", lambda *given: merged(*given).first(2))
    mirror(store)
    assert rows(store) == [(2, 0, "long")]


@pytest.mark.embedded
def test_types_are_those_of_the_cdc_job(store):
    table = table_of(store, {"id": INT} | {f"c{n}": case[0] for n, case in enumerate(TYPES)})
    table.insert(id=1, **{f"c{n}": case[2] for n, case in enumerate(TYPES)})
    mirror(store)
    assert rows(store) == [(1, *(case[3] for case in TYPES))]


@pytest.mark.embedded
def test_events_without_schemas_need_columns_and_units(store):
    cases = {
        "id": ("date", 1, date(1970, 1, 2)),
        "price": ("decimal(10,2)", unscaled(-1999), Decimal("-19.99")),
        "ratio": ("decimal(20,4)", {"scale": 1, "value": unscaled(15)}, Decimal("1.5")),
        "seen": ("timestamp_ntz", NOON_US, NOON.replace(tzinfo=None)),
        "at": (pa.list_(pa.timestamp("us", "UTC")), [NOON.isoformat()], [NOON]),
        "opens": ("time", 1500, time(0, 0, 0, 1500)),
        "data": (bytes, "AP8=", b"\0\xff"),
    }
    table = table_of(store, value_schema=False, key_schema=False)
    table.insert(**{name: case[1] for name, case in cases.items()})
    mirror(store)
    follow(store, "--column", schema={name: case[0] for name, case in cases.items()})
    follow(store, "epoch unit", epoch_unit="us")
    assert rows(store) == [tuple(case[2] for case in cases.values())]
    table.tombstone(id=1)
    table.insert(id=2, more=True)
    follow(store, "'more'", schema={"more": bool})
    assert rows(store) == [(date(1970, 1, 3), *[None] * 6, True)]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("flattened", [False, True])
def test_avro_events(store, registry, flattened):
    seen = {"type": "long", "connect.name": "io.debezium.time.MicroTimestamp"}
    value = record("shop.Value", id="int", amount=["null", NUMERIC], seen=seen, data="bytes")
    schema = record("shop.Envelope", before=["null", value], after=["null", "Value"], op="string")
    row = {"id": 1, "amount": {"scale": 1, "value": b"\x0f"}, "seen": 0, "data": b"\xff"}
    changes = [row, row | {"id": 2}, row | {"seen": NOON_US, "data": UNCHANGED.encode()}]
    events = [{"before": None, "after": each, "op": op} for each, op in zip(changes, "ccu", strict=True)]
    values = serialized(registry.url, *((value, changes) if flattened else (schema, events)), "events")
    keys = serialized(registry.url, record("Key", id="int"), [{"id": n} for n in (1, 2, 1, 2)], "events", "key")
    store.create_topic("events").push_many([*values, None], keys=keys)
    mirror(store)
    follow(store, "registry", registry=registry.url)
    registry.status = 503
    assert store.run_pipes()[0].state == "delayed"
    registry.status = None
    assert rows(store) == [(1, Decimal("1.5"), NOON.replace(tzinfo=None), b"\xff")]


@pytest.mark.embedded
def test_value_that_does_not_fit_is_rescued_or_gets_another_type(store):
    table = table_of(store, {"id": INT, "until": logical("string", "time.ZonedTimestamp"), "third": VARIABLE})
    table.insert(id=1, until="infinity", third={"scale": 20, "value": unscaled(10**20 // 3)})
    mirror(store, schema={"id": int, "third": "decimal(38,20)"})
    follow(store, "rescue", on_error="rescue")
    assert rows(store) == [(1, Decimal("0." + "3" * 20), None, '{"until":"infinity"}')]
    store.rebuild_pipe("orders", schema={"until": str, "third": str}, on_error=None)
    assert rows(store) == [(1, "0." + "3" * 20, "infinity")]


@pytest.mark.slow
@pytest.mark.parametrize("on_error", [None, "dead_letter"])
def test_columns_whose_earlier_values_are_unknown_need_consent(store, on_error):
    table = table_of(store)
    mirror(store, on_error=on_error)
    table.insert(id=1, n=1, note="dropped")
    del table.columns["note"]
    table.insert(id=2, n=2)
    store.run_pipes()
    table.columns |= {"note": TEXT, "new": TEXT | {"default": "x"}}
    table.insert(id=3, n=3, note="again", new="x")
    follow(store, "allow_new_columns", allow_new_columns=True)
    expected = [(1, 1, None, None), (2, 2, None, None), (3, 3, "again", "x")]
    assert (rows(store), store.rebuild_pipe("orders").dead, rows(store)) == (expected, 0, expected)


@pytest.mark.slow
@pytest.mark.embedded
def test_changed_type_needs_a_rebuild(store):
    table = table_of(store)
    table.insert(id=1, n=1, note="a")
    table.columns["n"] = TEXT
    table.insert(id=2, n="many", note="b")
    mirror(store)
    assert "rebuild" in store.run_pipes()[0].problem
    store.rebuild_pipe("orders", schema={"n": str})
    assert rows(store) == [(1, "1", "a"), (2, "many", "b")]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.sampled(2)
@pytest.mark.parametrize("fault", ["junk", "object", "placeholder", "surrogate", "key", "reserved"])
def test_unusable_record_stops_the_pipe_and_can_be_skipped(store, fault):
    table = table_of(store)
    table.insert(id=1, n=1, note="a")
    if fault in ("junk", "object"):
        table.send(b"{}", b"\xff") if fault == "junk" else table.topic.push_file(b"large")
    else:
        table.key = ("n",) if fault == "key" else table.key
        table.columns |= {"_source_offset": TEXT} if fault == "reserved" else {}
        table.update(id=2, n=2, note={"placeholder": UNCHANGED, "surrogate": "\ud800"}.get(fault))
    table.key, table.columns = ("id",), COLUMNS
    table.insert(id=3, n=3, note="c")
    mirror(store)
    follow(store, "offset 1")
    assert (rows(store), store.rebuild_pipe("orders").dead) == ([(1, 1, "a"), (3, 3, "c")], 1)


@pytest.mark.embedded
def test_retried_events_undo_no_later_change(store):
    table = table_of(store)
    for number in (1, 2):
        table.insert(id=number, n="odd", note="a")
    table.delete(id=2)
    mirror(store, on_error="dead_letter")
    store.run_pipes()
    store.create_pipe("orders.dead", "orders", on_error="rescue")
    assert rows(store) == [(1, None, "a", '{"n":"odd"}')]


@pytest.mark.embedded
def test_pipe_continues_the_output_of_the_cdc_job(store):
    table = table_of(store)
    table.insert(id=1, n=1, note="long")
    Query(store).run()
    table.headers = {"trace": b"t"}
    table.update(id=1, n=2, note=UNCHANGED)
    mirror(store, start={0: 1})
    assert rows(store) == [(1, 2, "long")]
    assert list(headers(records(store, "orders")[-1])) == ["cdc.table", "cdc.event", "trace"]


@pytest.mark.embedded
def test_unsuitable_settings_are_refused(store):
    table_of(store)
    for settings in ({"key": "id", "sequence_by": "n"}, {"placeholder": "hex:x"}, {"allow_new_columns": "yes"}):
        with pytest.raises(jjq.InvalidArgument):
            mirror(store, **settings)
    store.create_topic("orders", schema=DECLARED)
    with pytest.raises(jjq.SchemaMismatch):
        mirror(store)


@pytest.mark.sampled(fast=2)
@pytest.mark.embedded
@pytest.mark.parametrize(
    ("schema", "value", "placeholder"),
    [
        (TEXT, "long", UNCHANGED),
        ({"type": "bytes"}, "AQ==", base64.b64encode(UNCHANGED.encode()).decode()),
        ({"type": "array", "items": TEXT}, ["a"], [UNCHANGED]),
        ({"type": "array", "items": logical("int32", "time.Date")}, [1], list(UNCHANGED.encode())),
        ({"type": "map", "keys": TEXT, "values": TEXT}, {"a": "b"}, {UNCHANGED: UNCHANGED}),
    ],
)
def test_plain_pipe_stops_at_the_placeholder(store, schema, value, placeholder):
    table = table_of(store, COLUMNS | {"note": schema}, flattened=True)
    table.insert(id=1, n=1, note=value)
    store.create_pipe("events", "orders", key="id")
    [before] = rows(store)
    table.update(id=1, n=2, note=placeholder)
    follow(store, "format debezium", format="debezium")
    assert rows(store) == [(1, 2, before[2], None)]


@pytest.mark.embedded
def test_plain_pipe_keeps_soft_deletes_and_warns_once(store, caplog):
    table = table_of(store, flattened=True)
    store.create_pipe("events", "orders", key="id")
    table.insert(id=1, n=1, note="a")
    store.run_pipes()
    table.emit("d", None, {"id": 1, "n": 0})
    assert (rows(store), len(caplog.messages)) == ([(1, 0, None, "true")], 1)
    store.rebuild_pipe("orders", format="debezium", accept_loss=True)
    assert rows(store) == []


@pytest.mark.parametrize("encoding", ["json", "avro"])
@pytest.mark.parametrize(
    ("column", "expected"),
    [
        (None, Decimal("1.5")),
        (pa.decimal128(20, 4), Decimal("1.5")),
        (pa.string(), "1.5"),
        (pa.float64(), 1.5),
        (pa.struct({"scale": pa.int32(), "value": pa.binary()}), {"scale": 1, "value": b"\x0f"}),
    ],
)
def test_plain_pipe_reads_numbers_with_their_own_scale(registry, encoding, column, expected):
    parts = [INT | {"field": "scale"}, {"type": "bytes", "field": "value"}]
    schema = {"type": "struct", "fields": [VARIABLE | {"field": "x", "fields": parts}]}
    values = [{"schema": schema, "payload": {"x": {"scale": 1, "value": unscaled(15)}}}]
    if encoding == "avro":
        values = serialized(registry.url, record("Row", x=["null", NUMERIC]), [{"x": {"scale": 1, "value": b"\x0f"}}])
    found = decode(values, {"x": column} if column else {}, format=encoding, registry=registry.url)
    assert found == ({"x": column or pa.decimal128(38, 18)}, [{"x": expected}], {})


@pytest.mark.sampled(fast=1)
@pytest.mark.embedded
@pytest.mark.parametrize(("flattened", "has_schema"), [(False, True), (True, True), (False, False)])
def test_declared_names_match_fields_in_any_case(store, flattened, has_schema):
    options = {"flattened": flattened, "value_schema": has_schema, "key_schema": has_schema}
    table = table_of(store, {"ID": INT, "Note": TEXT}, key=("ID",), **options)
    mirror(store, schema={"id": int, "note": str})
    table.insert(ID=1, Note="long")
    store.run_pipes()
    table.update(ID=1, Note=UNCHANGED)
    table.change_key({"ID": 1}, ID=2, Note=UNCHANGED)
    assert rows(store) == [(2, "long")]


@pytest.mark.embedded
@pytest.mark.parametrize("is_one_batch", [True, False])
@pytest.mark.slow
def test_unchanged_value_is_not_taken_from_before_a_dead_letter(store, is_one_batch):
    table = table_of(store)
    mirror(store, on_error="dead_letter")
    for number in (1, 2):
        table.insert(id=number, n=1, note="old")
        table.update(id=number, n="odd", note="new")
    table.update(id=2, n=2, note="newer")
    if not is_one_batch:
        store.run_pipes()
    for number in (1, 2):
        table.update(id=number, n=3, note=UNCHANGED)
    assert rows(store) == [(1, 1, "old"), (2, 3, "newer")]
    store.create_pipe("orders.dead", "orders", on_error="rescue")
    assert rows(store) == [(1, 3, "new", None), (2, 3, "newer", None)]
    table.update(id=1, n=4, note=UNCHANGED)
    assert (rows(store)[0], store.pipe("orders").dead) == ((1, 4, "new", None), 3)


@pytest.mark.parametrize(("decimals", "expected"), [("string", "1234"), ("base64", "-26588.24")])
def test_digits_that_are_also_base64_need_a_setting(store, through_broker, decimals, expected):
    table = table_of(store, value_schema=False, key_schema=False)
    table.insert(id=1, price="-1.50" if decimals == "string" else unscaled(-150), parts=[])
    table.insert(id=2, price="1234", parts=["1234"])
    mirror(store, schema={"id": int, "price": "decimal(10,2)", "parts": pa.list_(pa.decimal128(10, 2))})
    follow(store, "decimals", decimals=decimals)
    assert rows(store) == [(1, Decimal("-1.5"), []), (2, Decimal(expected), [Decimal(expected)])]


@pytest.mark.embedded
@pytest.mark.parametrize("name", ["source", "before", "after"])
@pytest.mark.parametrize("flattened", [False, True, "without markers"])
@pytest.mark.slow
def test_columns_can_have_the_names_of_an_envelope(store, name, flattened):
    labels = {"type": "map", "keys": TEXT, "values": TEXT, "optional": True}
    table = table_of(store, {"id": INT, "op": TEXT, name: labels}, flattened=flattened)
    mirror(store)
    for number, op in enumerate(["c", "t", "d", "other"]):
        row = {"id": number, "op": op, name: {"id": "7"}}
        if flattened == "without markers":
            table.send(table._key(row), json.dumps({"schema": table._struct(row), "payload": row}).encode())
        else:
            table.insert(**row)
    table.delete(id=0)
    assert rows(store) == [(number, op, [("id", "7")]) for number, op in [(1, "t"), (2, "d"), (3, "other")]]
