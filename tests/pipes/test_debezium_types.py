"""Changed and declared types, MySQL's repeated events, and routed tables, in a pipe and in the cdc job."""

import json
from datetime import timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq.debezium.saved_types import SavedTypes
from tests.compat.earlier_release import with_earlier_format
from tests.compat.harness import V0_6
from tests.pipes.decoding import decode
from tests.support.brokers import create_token_secret, serving
from tests.support.debezium import INT, TEXT, Query, Table, current, decimal, logical, table_of, unscaled
from tests.support.debezium_types import VARIABLE
from tests.support.pipes import follow, mirror, rows

pytestmark = pytest.mark.embedded

ROUTED = "__dbz__physicalTableIdentifier"
BOOLEAN, TINY, LONG, FLOAT, DOUBLE = ({"type": name} for name in ("boolean", "int8", "int64", "float", "double"))
MILLIS, MICROS, NANOS = (logical("int64", f"time.{unit}Timestamp") for unit in ("", "Micro", "Nano"))
TIME, DATE = logical("int64", "time.MicroTime"), logical("int32", "time.Date")
HOUR_US = 3600 * 10**6


def array(items):
    return {"type": "array", "items": items}


class MySqlTable(Table):
    """Each event is in the next binlog file, at a lower offset."""

    first_file = 999_998

    def emit(self, op, after, before=None):
        count = self.sent_ms = len(self.sent)
        self.source |= {"lsn": None, "file": f"bin.{self.first_file + count:06}", "pos": 900 - count, "ts_ms": count}
        super().emit(op, after, before)


def mysql_table(store, partitions=1, **options):
    return MySqlTable(store.create_topic("events", partitions=partitions, sync="none"), {"id": INT}, **options)


def send(table, key, kind, value, op="c"):
    table.columns = {"id": INT, "v": kind}
    table.emit(op, {"id": key, "v": value})


class Pipe:
    def __init__(self, store):
        self.store = store
        mirror(store)

    def rows(self):
        return rows(self.store)

    def consent(self):
        follow(self.store, "--allow-new-columns", allow_new_columns=True)


class Job(Query):
    def rows(self):
        self.run()
        return current(self.store)

    def consent(self):
        with pytest.raises(jjq.SchemaMismatch, match="--allow-new-columns"):
            self.run()
        self.options["allow_new_columns"] = True


either = pytest.mark.parametrize("reader", [Pipe, Job])
ROUNDINGS = {
    "scale": (decimal(10, 4), unscaled(12567), decimal(10, 2), unscaled(126)),
    "variable": (VARIABLE, {"scale": 4, "value": unscaled(12567)}, decimal(10, 2), unscaled(126)),
    "array": (array(decimal(10, 4)), [unscaled(12567)], array(decimal(10, 2)), [unscaled(126)]),
    "integer": (DOUBLE, 1.75, INT, 2),
    "float": (DOUBLE, 1.5000000001, FLOAT, 1.5),
    "integer to float": (INT, 2**24 + 1, FLOAT, 2**24),
    "timestamp": (MICROS, 700_000, MILLIS, 1000),
}


@pytest.mark.sampled(4, fast=1)
@either
@pytest.mark.parametrize("change", ROUNDINGS)
def test_type_that_rounds_earlier_rows_needs_consent_and_a_snapshot(store, reader, change):
    old, value, new, rounded = ROUNDINGS[change]
    table, output = table_of(store), reader(store)
    send(table, 1, old, value)
    output.rows()
    send(table, 2, new, rounded)
    output.consent()
    (_, stale), (_, right) = output.rows()
    send(table, 1, new, rounded, "r")
    assert (stale != right, output.rows()) == (True, [(1, right), (2, right)])


@pytest.mark.parametrize(("declared", "state"), [(None, "stopped"), (str, "stopped"), ("decimal(10,2)", "running")])
def test_rounding_in_one_batch_stops_unless_the_declared_type_rules_it_out(store, declared, state):
    table = table_of(store)
    send(table, 1, decimal(10, 4), unscaled(12500))
    send(table, 2, decimal(10, 2), unscaled(200))
    mirror(store, schema=declared and {"v": declared}, on_error="dead_letter")
    assert store.run_pipes()[0].state == state


@either
@pytest.mark.parametrize(
    ("old", "new", "op", "warnings"), [(MILLIS, MICROS, "c", 0), (LONG, INT, "c", 1), (MICROS, MILLIS, "r", 1)]
)
@pytest.mark.slow
def test_finer_unit_smaller_range_and_snapshot_need_no_consent(store, reader, caplog, old, new, op, warnings):
    table, output = table_of(store), reader(store)
    send(table, 1, old, 0)
    send(table, 2, new, 0, op)
    assert (len(output.rows()), len(caplog.messages)) == (2, warnings)


@pytest.mark.slow
def test_pipe_from_a_release_without_saved_types_warns_of_rounding(tmp_path, caplog):
    with jjq.open(tmp_path / "old", maintenance=False) as store:
        table, output = mysql_table(store), Pipe(store)
        send(table, 1, decimal(10, 4), unscaled(12567))
        with with_earlier_format(store.path):
            V0_6.python("-c", f"import jjq; assert not jjq.open({store.location!r}).run_pipes()[0].problem")
        send(table, 2, decimal(10, 2), unscaled(200))
        assert (len(output.rows()), len(caplog.messages)) == (2, 1)


# The type and value in the event, the type for a pipe and for the job, and the stored value.
LARGE = [
    (decimal(65, 30), unscaled(15 * 10**37), "decimal(38,10)", "Decimal(38,10)", 150_000_000),
    (decimal(65, 30), unscaled(15 * 10**37), "int64", None, 150_000_000),
    (decimal(65, 30), unscaled(15 * 10**37), "double", None, 1.5e8),
    (TIME, 30 * HOUR_US, "duration", "MicroDuration", timedelta(hours=30)),
    (array(TIME), [-HOUR_US], pa.list_(pa.duration("us")), "array<MicroDuration>", [timedelta(hours=-1)]),
    (TIME, -838 * HOUR_US - 1, "string", "string", "-838:00:00.000001"),
    (TIME, HOUR_US + 500_000, "string", "string", "01:00:00.500000"),
    (MICROS, 9223372036825200000, "string", "string", "infinity"),
    (array(MILLIS), [-9223372036832400000], pa.list_(pa.string()), "array<string>", ["-infinity"]),
    (array(logical("string", "time.ZonedTimestamp")), ["infinity"], pa.list_(pa.string()), None, ["infinity"]),
    (MILLIS, 253402300800000, "string", "string", "+10000-01-01T00:00:00"),
    (MICROS, -1, "string", "string", "1969-12-31T23:59:59.999999"),
    (NANOS, 1700000000123456700, "string", "string", "2023-11-14T22:13:20.123456700"),
    (array(MICROS), [2**63 - 1, -(2**63)], pa.list_(pa.string()), None, ["infinity", "-infinity"]),
    (array(DATE), [2146033979, -2147472691], pa.list_(pa.string()), None, ["infinity", "-infinity"]),
    (DATE, -719529, "string", "string", "-0001-12-31"),
    (DATE, -719529, "int64", "int64", -719529),
]


@pytest.mark.parametrize("reader", [Pipe, Job])
def test_declared_type_holds_values_that_the_usual_type_does_not(store, reader):
    cases = {f"c{n}": case for n, case in enumerate(LARGE) if reader is Pipe or case[3]}
    table = table_of(store, {"id": INT} | {name: case[0] for name, case in cases.items()})
    table.insert(id=1, **{name: case[1] for name, case in cases.items()})
    if reader is Pipe:
        output = Pipe(store)
        assert "declared type" in store.run_pipes()[0].problem
        store.rebuild_pipe("orders", schema={"id": int} | {name: case[2] for name, case in cases.items()})
    else:
        output = Job(store, columns=",".join(f"{name} {case[3]}" for name, case in cases.items()))
    assert output.rows() == [(1, *(case[4] for case in cases.values()))]


@pytest.mark.parametrize(
    ("kind", "value", "declared"),
    [(decimal(65, 30), unscaled(1), "decimal(38,10)"), (decimal(65, 30), unscaled(1), int), (NANOS, 100, "timestamp")],
)
def test_declared_type_never_rounds(store, kind, value, declared):
    send(table_of(store), 1, kind, value)
    mirror(store, schema={"v": declared})
    assert store.run_pipes()[0].state == "stopped"


@pytest.mark.parametrize(("column", "expected"), [(pa.string(), "30:00:00"), (pa.duration("us"), timedelta(hours=30))])
def test_json_pipe_takes_a_long_time_in_a_declared_column(column, expected):
    value = {"schema": {"type": "struct", "fields": [TIME | {"field": "x"}]}, "payload": {"x": 30 * HOUR_US}}
    assert decode([value], {"x": column}) == ({"x": column}, [{"x": expected}], {})


@either
@pytest.mark.parametrize("forms", [(bool, int, int, bool), (int, bool, bool, int)], ids=["boolean", "number"])
@pytest.mark.slow
def test_mysql_boolean_keeps_its_first_form(store, reader, forms, caplog):
    table, output = mysql_table(store), reader(store)
    for key, form in enumerate(forms):
        send(table, key, BOOLEAN if form is bool else TINY, form(key % 2))
        if key:
            assert repr(output.rows()) == repr([(each, forms[0](each % 2)) for each in range(key + 1)])
    assert caplog.messages == []


@pytest.mark.parametrize("has_schema", [True, False])
def test_mysql_boolean_above_one_needs_an_integer_column(store, has_schema):
    table = mysql_table(store, value_schema=has_schema)
    mirror(store, schema=None if has_schema else {"id": int, "v": bool})
    for key, (kind, value) in enumerate([(BOOLEAN, True), (TINY, 0), (TINY, 2)]):
        send(table, key, kind, value)
    [pipe] = store.run_pipes()
    assert (pipe.rows, "declared type" in pipe.problem) == (2, True)
    store.rebuild_pipe("orders", schema={"id": int, "v": "int8"})
    assert repr(rows(store)) == "[(0, 1), (1, 0), (2, 2)]"


@pytest.mark.sampled(3)
@either
@pytest.mark.parametrize("partitions", [1, 2])
@pytest.mark.parametrize("change", ["drop", "add", "widen"])
@pytest.mark.slow
def test_repeated_mysql_events_are_not_an_alteration(store, reader, partitions, change):
    table, output = mysql_table(store, partitions), reader(store)
    for key, scale in enumerate({"drop": (2, None), "add": (None, 2), "widen": (2, 4)}[change]):
        if scale is None:
            table.columns = {"id": INT}
            table.insert(id=key)
        else:
            send(table, key, decimal(10, scale) | {"optional": True}, unscaled(7))
    expected = output.rows()
    table.repeat(2)
    assert output.rows() == expected
    for key, value in table.sent:
        table.topic.push(value, key=key)
        assert output.rows() == expected


@pytest.mark.sampled(fast=1)
@either
@pytest.mark.parametrize("change", ["round", "replace"])
def test_lower_position_of_a_new_server_is_not_a_repeat(store, reader, change):
    table, output = mysql_table(store), reader(store)
    send(table, 1, decimal(10, 4), unscaled(12567))
    if change == "replace":
        del table.columns["v"]
        table.insert(id=2)
    output.rows()
    table.first_file = 1
    send(table, 3, decimal(10, 2), unscaled(200))
    output.consent()
    assert output.rows()[-1] == (3, Decimal(2))


@either
@pytest.mark.parametrize(("old", "new"), [(4, 2), (2, 4)])
def test_new_server_follows_the_old_one_in_a_batch_of_several_partitions(store, reader, old, new):
    table, output = mysql_table(store, 3), reader(store)
    send(table, 1, decimal(8 + old, old), unscaled(10**old))
    table.first_file = 1
    send(table, 2, decimal(8 + new, new), unscaled(2 * 10**new))
    if new < old:
        output.consent()
    assert output.rows() == [(1, 1), (2, 2)]


class PlacedTable(Table):
    """Event `key` goes to that partition, and Debezium sends it at that time."""

    def __init__(self, store):
        super().__init__(store.create_topic("events", partitions=3, sync="none"), {})

    def place(self, key, kind, offset, time, op="c"):
        self.source |= {"lsn": None, "file": "bin.000001", "pos": offset, "ts_ms": time}
        self.sent_ms = key
        send(self, key, kind, 0, op)

    def send(self, key, value):
        self.topic.push(value, key=key, partition=self.sent_ms)


# The binlog offset and time of an event before ALTER TABLE, and of two after it.
LOGS = {
    "overlapping servers": [(50, 1), (10, 2), (60, 3)],
    "statements that waited": [(10, 2), (20, 1), (30, 1)],
    "new server's snapshot": [(50, 1), (10, 2, "r"), (10, 2, "r")],
}


@pytest.mark.sampled(5)
@either
@pytest.mark.parametrize("log", LOGS)
@pytest.mark.parametrize("rounds", [True, False])
@pytest.mark.slow
def test_type_change_across_partitions_warns_only_if_it_rounds(store, reader, caplog, log, rounds):
    table, output = PlacedTable(store), reader(store)
    old, new = (MICROS, MILLIS) if rounds else (MILLIS, MICROS)
    for key, place in enumerate(LOGS[log]):
        table.place(key, new if key else old, *place)
    if rounds and "snapshot" not in log:
        output.consent()
    caplog.clear()
    assert (len(output.rows()), len(caplog.messages)) == (3, rounds)


@pytest.mark.sampled(fast=1)
@either
@pytest.mark.parametrize(("old", "new", "warnings"), [(MICROS, MILLIS, 1), (MILLIS, MICROS, 0)])
def test_late_event_of_the_old_server_warns_only_of_rounding(store, reader, caplog, old, new, warnings):
    table, output = PlacedTable(store), reader(store)
    table.place(1, new, 10, 2)
    output.rows()
    table.place(0, old, 50, 1)
    assert (len(output.rows()), len(caplog.messages)) == (2, warnings)


@pytest.mark.slow
def test_restarted_job_finds_the_earlier_type_in_another_partition(store):
    table, output = PlacedTable(store), Job(store)
    table.place(0, MICROS, 10, 1)
    output.rows()
    table.place(1, MILLIS, 20, 2)
    output.consent()
    assert len(output.rows()) == 2


class Shard(Table):
    key_field = ROUTED

    def _key(self, row):
        key = json.loads(super()._key(row))
        key["schema"]["fields"].append({"field": self.key_field, "type": "string"})
        key["payload"][self.key_field] = self.name
        return json.dumps(key).encode()


@pytest.mark.parametrize(("reader", "flattened"), [(Pipe, False), (Pipe, True), (Job, False)])
@pytest.mark.slow
def test_routed_tables_can_have_equal_keys(store, reader, flattened):
    events, output = store.create_topic("events"), reader(store)
    a, b = (Shard(events, {"id": INT, "v": TEXT}, name=name, flattened=flattened) for name in "ab")
    b.lsn = 5000
    for table in (a, b):
        table.insert(id=1, v=table.name)
        table.insert(id=2, v="")
    assert len(output.rows()) == 4
    a.delete(id=2)
    b.change_key({"id": 1}, id=3, v="__debezium_unavailable_value")
    assert output.rows() == [(1, "a", "a"), (2, "", "b"), (3, "b", "b")]


def test_routed_key_that_a_pipe_cannot_use_names_the_remedy(store):
    table = Shard(store.create_topic("events"), {"id": INT}, name="a")
    table.insert(id=1)
    mirror(store, key="id")
    follow(store, "unset the pipe's key", key=None)
    assert rows(store) == [(1, "a")]
    table.key_field = "shard"
    table.insert(id=2)
    assert "key.field.name" in store.run_pipes()[0].problem


@either
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.slow
def test_rounding_of_a_routed_table_that_was_idle_needs_consent(store, reader, partitions):
    events, output = store.create_topic("events", partitions=partitions, sync="none"), reader(store)
    idle, busy = (Shard(events, {}, name=name) for name in "ab")
    send(idle, 1, MICROS, 700_001)
    output.rows()
    for key in range(30):
        send(busy, key, MICROS, 0)
    output.rows()
    send(idle, 2, MILLIS, 0)
    output.consent()
    assert len(output.rows()) == 32


def test_job_saves_types_only_when_they_change_and_not_for_a_recreated_output(store):
    table, output = PlacedTable(store), Job(store)
    for key in range(2):
        table.place(key, MICROS, 10 + key, key)
        output.rows()
    assert len(store.topic("cdc-types.orders").read().read_all()) == 1
    store.delete_topic("orders")
    assert SavedTypes(store, store.create_topic("orders")).read() == {}


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("topics", "warnings"), [("*orders", 0), ("orders", 1)])
def test_job_warns_if_its_token_cannot_save_the_types(tmp_path, caplog, topics, warnings):
    token = create_token_secret(path := tmp_path / "served", "job", read="*", admin=topics)
    with jjq.open(path, maintenance=False) as store:
        PlacedTable(store).place(0, MICROS, 10, 1)
    with serving(path) as broker, jjq.connect(broker.flight, token=token) as client:
        assert (len(Job(client).rows()), len(caplog.messages)) == (1, warnings)
