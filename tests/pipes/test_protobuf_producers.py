"""Pipes and Spark's `decode` on the schemas of Kafka Connect, and on valid messages with awkward values."""

import json
from decimal import Decimal
from types import SimpleNamespace

import pyarrow as pa
import pytest

from jjq.decoding.names import TableRules
from jjq.pipe_settings import Decoding
from pyspark_jjq import decoding as spark_decoding
from tests.pipes.decoding import decode
from tests.support import registry as avro
from tests.support.pipes import column, piped, progress, push
from tests.support.protobuf import PROTO3, Compiled, order, registered, serialized


class DecodedStream:
    """Plans and runs `decode` for a stream, without a JVM."""

    def __init__(self, registry, schema=(), on_error="fail", kind="protobuf"):
        subject = "orders-value" if kind == "protobuf" else None
        self._call = spark_decoding._Call(Decoding(format=kind, registry=registry.url), on_error, bool(schema), subject)
        self._rules = TableRules(declared_columns=pa.schema(schema))
        stream = SimpleNamespace(isStreaming=True)
        self._columns = spark_decoding._resolve_columns(stream, self._call, pa.schema(schema), TableRules())
        if on_error == "rescue":
            self._columns = self._columns.append(pa.field("_rescued", pa.string()))

    def read(self, values):
        batches = [pa.record_batch({"value": values})]
        [batch] = spark_decoding._decode_batches(self._call, self._columns, self._rules, [], batches)
        return batch.to_pydict()


def by_position(registry, *tables):
    """Return a record for each list of columns, numbered as Connect does. Each value is its column's name."""
    values = []
    for table in tables:
        names = table.split()
        fields = "".join(f"string {name} = {number};" for number, name in enumerate(names, 1))
        values.append(serialized(registry.url, order(fields)["Order"](**{name: name for name in names})))
    return values


@pytest.mark.slow
def test_options_of_confluent_need_no_import(registry):
    text = f"""{PROTO3} import "confluent/type/decimal.proto";
        message Sale {{
          int32 pieces = 1 [(confluent.field_meta) = {{params: [{{key: "connect.type", value: "int16"}}]}}];
          confluent.type.Decimal price = 2
            [(confluent.field_meta) = {{params: [{{key: "precision", value: "9"}}, {{key: "scale", value: "2"}}]}}];
        }} // the end"""
    value = registered(registry, text) + b"\0\x08\x03\x12\x05\x0a\x01\x7d\x18\x02"
    found = decode([value], format="protobuf", registry=registry.url)
    assert found.rows == [{"pieces": 3, "price": Decimal("1.25")}]
    assert found.types["price"] == pa.decimal128(9, 2)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("asked", ["", "fax", "email", "fax email"])
@pytest.mark.filterwarnings("ignore:Order:UserWarning")
def test_field_with_the_number_of_a_dropped_one_has_its_own_column(registry, asked):
    values = by_position(registry, "id fax", "id", "id email", "id mail")
    expected = {"id": ["id"] * 4, "fax": ["fax", None, None, None], "email": [None, None, "email", "mail"]}
    stream = DecodedStream(registry, dict.fromkeys(asked.split(), pa.string()))
    assert stream.read(values) == {name: expected[name] for name in asked.split() or expected}


@pytest.mark.slow
@pytest.mark.parametrize(("asked", "expected"), [("fax", ["fax", None]), ("email", ["email", "email"])])
@pytest.mark.filterwarnings("ignore:Order:UserWarning")
def test_field_that_moves_up_keeps_its_column(registry, asked, expected):
    values = by_position(registry, "id fax email", "id email")
    assert DecodedStream(registry, {asked: pa.string()}).read(values) == {asked: expected}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Order:UserWarning")
def test_new_field_gets_no_values_of_the_one_that_moved_up(registry):
    values = by_position(registry, "id fax email", "id email phone")
    assert DecodedStream(registry, {"phone": pa.string()}).read(values) == {"phone": [None, "phone"]}


@pytest.mark.slow
def test_running_stream_learns_of_a_dropped_field(registry):
    values = by_position(registry, "id fax")
    stream = DecodedStream(registry, {"fax": pa.string()})
    _, later = by_position(registry, "id", "id email")
    assert stream.read([*values, later]) == {"fax": ["fax", None]}


@pytest.mark.slow
def test_each_apparent_rename_is_reported_once(registry, caplog):
    values = by_position(registry, "fax", "email")
    with pytest.warns(UserWarning, match="email.*'fax'"):
        stream = DecodedStream(registry)
    values += by_position(registry, "phone")
    for _ in range(2):
        assert stream.read(values) == {"fax": ["fax", "email", "phone"]}
    [message] = [record.getMessage() for record in caplog.records if record.name == "jjq.spark"]
    assert "phone" in message


@pytest.mark.slow
def test_protobuf_field_outside_the_schema_is_ignored_or_rescued(registry):
    types = Compiled(f"""{PROTO3} import "google/type/date.proto";
        message User {{ int64 id = 1; google.type.Date born = 2; repeated Child children = 3; }}
        message Child {{ google.type.Date born = 1; }}""")
    day = {"year": 0, "month": 5, "day": 17}
    values = [serialized(registry.url, types["User"](id=1, born=day, children=[{"born": day}]))]
    schema = {"ID": pa.int64(), "children": pa.list_(pa.struct({"name": pa.string()}))}
    assert DecodedStream(registry, schema).read(values) == {"ID": [1], "children": [[{"name": None}]]}
    [rescued] = DecodedStream(registry, schema, "rescue").read(values)["_rescued"]
    assert json.loads(rescued) == {"born": day, "children[0].born": day}
    assert DecodedStream(registry, {"born": pa.date32()}, "keep").read(values)["_value"] == values


def test_avro_field_outside_the_schema_is_ignored_or_rescued(registry):
    instant = {"type": "long", "logicalType": "timestamp-millis"}
    record = avro.record("User", id="long", until=instant, plan=avro.record("Plan", n="int", until=instant))
    never = 2**63 - 1
    values = avro.serialized(registry.url, record, [{"id": 1, "until": never, "plan": {"n": 2, "until": never}}])
    schema = {"id": pa.int64(), "plan": pa.struct({"n": pa.int32()})}
    assert DecodedStream(registry, schema, kind="avro").read(values) == {"id": [1], "plan": [{"n": 2}]}
    [rescued] = DecodedStream(registry, schema, "rescue", "avro").read(values)["_rescued"]
    assert json.loads(rescued) == {"until": never, "plan.until": never}


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("on_error", ["stop", "rescue"])
def test_pipe_that_stops_at_a_declared_integer_can_be_rebuilt_with_a_wider_one(store, on_error):
    types = order("int64 id = 1; uint64 n = 2;")
    values = [types["Order"](id=1, n=number).SerializeToString() for number in (1, 2**63)]
    piped(
        store, *values, format="protobuf", proto=types.data, schema={"id": int, "n": int}, key="id", on_error=on_error
    )
    assert progress(store) == ("stopped", 1, 1, 0)
    store.rebuild_pipe("table", schema={"id": int, "n": "decimal(20,0)"})
    assert column(store, "n") == [2**63]


@pytest.mark.embedded
def test_value_beyond_a_declared_integer_is_a_dead_letter(store):
    types = order("""uint64 id = 1; uint32 small = 2; message P { repeated fixed64 n = 1; } P p = 3;
        map<uint64, uint64> counts = 4; uint64 undeclared = 5;""")
    declared = {
        "id": pa.int64(),
        "Small": pa.int32(),
        "p": pa.struct({"n": pa.list_(pa.int64())}),
        "counts": pa.map_(pa.int64(), pa.int64()),
    }

    def stored_types():
        return {name: store.topic("table").schema.field(name).type for name in declared}

    def message(**fields):
        return types["Order"](**fields).SerializeToString()

    first = message(id=2**63 - 1, small=1, p={"n": [2]})
    source = piped(store, first, format="protobuf", proto=types.data, schema=declared, key="id", on_error="dead_letter")
    push(source, message(id=2**63), message(small=2**31), message(p={"n": [1, 2**63]}))
    push(source, message(counts={2**63: 1}), message(counts={1: 2**63}))
    push(source, message(id=1, counts={3: 4}, undeclared=2**64 - 1))
    push(source, None, key=str(2**63))
    assert progress(store) == ("running", 0, 2, 6)
    assert stored_types() == declared
    store.rebuild_pipe("table")
    assert stored_types() == declared
    assert sorted(column(store)) == [1, 2**63 - 1]
    assert sorted(column(store, "counts")) == [[], [(3, 4)]]
    assert sorted(column(store, "undeclared")) == [0, 2**64 - 1]
    assert store.pipe("table").warnings == ()


def test_parts_without_a_json_form_keep_their_content(registry):
    imports = "".join(
        f'import "google/protobuf/{name}.proto";' for name in ("any", "struct", "timestamp", "field_mask")
    )
    types = Compiled(f"""{PROTO3} {imports} message Step {{ Step next = 1; int64 n = 2;
        map<bool, google.protobuf.Any> details = 3; google.protobuf.Struct data = 4;
        repeated google.protobuf.Timestamp times = 5; google.protobuf.FieldMask mask = 6; }}""")
    inner = types["Step"](n=7, times=[{"seconds": 1}, {"seconds": 2**40}], mask={"paths": ["camelCase"]})
    inner.details[True].type_url = "t/Note"
    inner.details[True].value = b"\x08\x01"
    inner.data.update({"rates": [1.5, float("nan"), float("-inf")]})
    value = serialized(registry.url, types["Step"](next=inner))
    [row] = decode([value], format="protobuf", registry=registry.url).rows
    assert json.loads(row["next"]) == {
        "n": "7",
        "details": {"true": {"@type": "t/Note", "@bytes": "CAE="}},
        "data": {"rates": [1.5, "NaN", "-Infinity"]},
        "times": ["1970-01-01T00:00:01Z", {"seconds": 2**40, "nanos": 0}],
        "mask": {"paths": ["camelCase"]},
    }
