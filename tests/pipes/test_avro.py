"""Avro from confluent-kafka's serializers becomes rows."""

import json
import struct
import uuid
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.serialization import MessageField

import jjq
from jjq.columns.schema import TIMESTAMP
from jjq.decoding.decoder import Decoder
from jjq.pipe_settings import Decoding
from tests.pipes import decoding
from tests.support.registry import record, serialized

MOMENT, ID = datetime(2024, 1, 1, 0, 0, 0, 123000, UTC), uuid.UUID(int=7)
LOCAL = MOMENT.replace(tzinfo=None)


def decode(registry, values, *args, **kwargs):
    return decoding.decode(values, *args, format="avro", registry=registry.url, **kwargs)


def logical(kind, name, **more):
    return {"type": kind, "logicalType": name, **more}


def framed(registry, schema, body, **more):
    return b"\0" + registry.register("raw", {"schema": json.dumps(schema), **more})["id"].to_bytes(4) + body


# The Avro type, a value, and its column's type and value.
TYPES = {
    "int": ("int", -5, pa.int32(), -5),
    "float": ("float", 1.5, pa.float32(), 1.5),
    "bytes": ("bytes", b"\xff", pa.binary(), b"\xff"),
    "enum": ({"type": "enum", "name": "E", "symbols": ["A", "B"]}, "B", pa.string(), "B"),
    "fixed": ({"type": "fixed", "name": "F", "size": 2}, b"ab", pa.binary(), b"ab"),
    "date": (logical("int", "date"), date(1969, 1, 2), pa.date32(), date(1969, 1, 2)),
    "time": (logical("int", "time-millis"), time(9, 30, 0, 5000), pa.time64("us"), time(9, 30, 0, 5000)),
    "millis": (logical("long", "timestamp-millis"), MOMENT, TIMESTAMP, MOMENT),
    "micros": (["null", logical("long", "timestamp-micros")], MOMENT, TIMESTAMP, MOMENT),
    "nanos": (logical("long", "timestamp-nanos"), 1704067200123000999, TIMESTAMP, MOMENT),
    "local": (logical("long", "local-timestamp-millis"), LOCAL, pa.timestamp("us"), LOCAL),
    "uuid": (logical("string", "uuid"), ID, pa.string(), str(ID)),
    "unknown": (logical("string", "colour"), "red", pa.string(), "red"),
    "decimal": (logical("bytes", "decimal", precision=6, scale=2), Decimal("-1.5"), pa.decimal128(6, 2), Decimal("-1.5")),
    "long_decimal": (logical("bytes", "decimal", precision=50, scale=1), Decimal(10**40), pa.string(), f"{10**40}.0"),
    "optional": (["null", "string"], None, pa.string(), None),
    "numbers": (["null", "int", "long"], 2**40, pa.int64(), 2**40),
    "union": (
        ["null", "string", "long", record("a.Card", last="int")],
        {"last": 4},
        pa.struct({"string": pa.string(), "long": pa.int64(), "Card": pa.struct({"last": pa.int32()})}),
        {"string": None, "long": None, "Card": {"last": 4}},
    ),
    "reused": ({"type": "array", "items": "a.Card"}, [{"last": 1}], pa.list_(pa.struct({"last": pa.int32()})), [{"last": 1}]),
    "map": (
        {"type": "map", "values": logical("long", "timestamp-millis")},
        {"k": MOMENT},
        pa.map_(pa.string(), TIMESTAMP),
        [("k", MOMENT)],
    ),
    "recursive": (
        record("Node", n="int", next=["null", "Node"]),
        {"n": 1, "next": {"n": 2, "next": None}},
        pa.struct({"n": pa.int32(), "next": pa.string()}),
        {"n": 1, "next": '{"n":2,"next":null}'},
    ),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("with_bad_record", [False, True])
def test_types(registry, with_bad_record):
    kinds, values, types, row = ({name: each[i] for name, each in TYPES.items()} for i in range(4))
    given = [values, *[values | {"millis": 2**62}] * with_bad_record]
    found = decode(registry, serialized(registry.url, record("All", **kinds), given))
    assert (found.types, found.rows, list(found.rejected)) == (types, [row], [1] * with_bad_record)


def test_duration_keeps_its_parts(registry):
    schema = record("R", d=logical("fixed", "duration", size=12) | {"name": "D"})
    found = decode(registry, [framed(registry, schema, struct.pack("<III", 1, 2, 3))])
    assert found.rows == [{"d": {"months": 1, "days": 2, "milliseconds": 3}}]


def test_versions_share_a_table_and_each_is_fetched_once(registry):
    old = serialized(registry.url, record("Order", id="int", note="string"), [{"id": n, "note": "a"} for n in (1, 3)])
    new = serialized(registry.url, record("Order", id="long", total="double"), [{"id": 2**40, "total": 2.5}])
    decoder, before = Decoder(Decoding(format="avro", registry=registry.url)), len(registry.requests)
    for _ in range(2):
        assert decoding.decode([old[0], *new, old[1]], decoder=decoder).rows == [
            {"id": 1, "note": "a", "total": None},
            {"id": 2**40, "note": None, "total": 2.5},
            {"id": 3, "note": "a", "total": None},
        ]
    assert registry.requests[before:] == ["/schemas/ids/1", "/schemas/ids/2"]


def test_references(registry):
    with SchemaRegistryClient({"url": registry.url}) as client:
        client.register_schema("geo/point", Schema(json.dumps(record("geo.Point", x="int")), "AVRO"))
        point = SchemaReference("geo.Point", "geo/point", 1)
        client.register_schema("address", Schema(json.dumps(record("geo.Address", at="Point")), "AVRO", [point]))
    value, references = (
        {"home": {"at": {"x": 1}}, "pin": {"x": 2}},
        [SchemaReference("geo.Address", "address", 1), point],
    )
    schema = record("User", home="geo.Address", pin="geo.Point")
    assert decode(registry, serialized(registry.url, schema, [value], references=references)).rows == [value]


def test_existing_schema_rules(registry):
    given = [{"id": "7", "at": 1704067200123}, {"id": "x", "at": 0}]
    values = serialized(registry.url, record("R", id="string", at="long"), given)
    found = decode(registry, values, {"id": pa.int64(), "at": TIMESTAMP}, epoch_unit="ms")
    assert (found.rows, list(found.rejected)) == ([{"id": 7, "at": MOMENT}], [1])


def test_value_that_is_not_a_record(registry):
    assert decode(registry, serialized(registry.url, "string", ["a"])).rows == [{"value": "a"}]


@pytest.mark.slow
def test_bad_records_are_rejected_alone(registry):
    [good] = serialized(registry.url, record("R", n="int", s="string"), [{"n": 1, "s": "abc"}])
    bad = [
        *(b"", b"\0\0", b'{"n": 1}', good[:-1], good + b"\0", good[:5], good[:-1] + b"\xff", b"\0\0\0\1\0" + good[5:]),
        good[:5] + b"\xfe\xff\xff\xff\x7f" + good[6:],  # too large for an int
        good[:6] + b"\xfe" * 8 + b"\x7f",  # a very long string
        framed(registry, {"type": "object"}, b"{}", schemaType="JSON"),
        framed(registry, record("R", n="Missing"), b"\0"),
        framed(registry, record("R", n={"type": "array", "items": "null"}), b"\xfe\xff\xff\xff\x7f\0"),
        framed(registry, record("R", n=["null", "int"]), b"\x08"),
    ]
    found = decode(registry, [good, *bad, good])
    assert (found.rows, sorted(found.rejected)) == ([{"n": 1, "s": "abc"}] * 2, list(range(1, len(bad) + 1)))


def test_deletes_by_avro_and_text_keys(registry):
    keys = [
        *serialized(registry.url, record("Key", id="long"), [{"id": 1}], field=MessageField.KEY),
        *serialized(registry.url, "long", [2], "other", MessageField.KEY),
        b"3",
    ]
    found = decode(registry, [None] * 3, {"id": pa.int64(), "_deleted": pa.bool_()}, ["id"], keys)
    assert found.rows == [{"id": n, "_deleted": True} for n in (1, 2, 3)]


@pytest.mark.parametrize("status", [302, 401, 404, 500])
@pytest.mark.slow
def test_failing_registry_rejects_nothing(registry, status):
    values = serialized(registry.url, "int", [1])
    decoder, registry.status = Decoder(Decoding(format="avro", registry=registry.url)), status
    with pytest.raises(jjq.RegistryUnavailable):
        decoding.decode(values, decoder=decoder)
    registry.status = None
    assert decoding.decode(values, decoder=decoder).rows == [{"value": 1}]


@pytest.mark.parametrize(
    ("variable", "header"), [("JJQ_REGISTRY_USER_INFO", "Basic bWU6cHc="), ("JJQ_REGISTRY_TOKEN", "Bearer me:pw")]
)
def test_credentials_come_from_the_environment(registry, monkeypatch, variable, header):
    values, registry.authorization = serialized(registry.url, "int", [1]), header
    monkeypatch.setenv(variable, "me:pw")
    assert decode(registry, values).rows == [{"value": 1}]
    with pytest.raises(jjq.InvalidArgument) as raised:
        Decoding(registry=registry.url.replace("//", "//me:secret@"))
    assert "secret" not in str(raised.value)


@pytest.mark.slow
def test_field_that_becomes_a_union_keeps_plain_values(registry):
    def version(kind, value):
        nested = {"o": record("O", x=kind), "l": {"type": "array", "items": kind}, "m": {"type": "map", "values": kind}}
        row = {"x": value, "o": {"x": value}, "l": [value], "m": {"k": value}}
        return serialized(registry.url, record("R", x=kind, **nested), [row])

    wider = ["null", "string", "long"]
    found = decode(registry, [*version(["null", "string"], "a"), *version(wider, "b"), *version(wider, 5)])
    assert found.rows == [{"x": each, "o": {"x": each}, "l": [each], "m": [("k", each)]} for each in "ab5"]


def in_batches(registry, *batches, schema=(), **settings):
    """The row of each value, when each is decoded against the columns that the earlier ones gave."""
    decoder, schema, rows = Decoder(Decoding(format="avro", registry=registry.url, **settings)), pa.schema(schema), []
    for values in batches:
        schema, columns, _, rejected, _ = decoder.decode(pa.array(values), schema)
        assert rejected == {}
        rows += pa.Table.from_arrays(columns, schema=schema).to_pylist()
    return rows


CARD, CASH, BANK = record("Card", amount="int"), record("Cash", amount="int"), record("Bank", iban="string")


def payments(registry, branches, *values):
    return serialized(registry.url, record("Order", pay=["null", *branches]), [{"pay": each} for each in values])


@pytest.mark.slow
def test_record_that_gains_branches_keeps_its_columns(registry):
    old = payments(registry, [CARD], {"amount": 5})
    new = payments(registry, [CASH, CARD], ("Card", {"amount": 7}), ("Cash", {"amount": 8}), None)
    expected = [{"amount": 7, "Cash": None}, {"amount": None, "Cash": {"amount": 8}}, None]
    assert [row["pay"] for row in in_batches(registry, old, new, new)] == [{"amount": 5}, *expected, *expected]
    assert [row["pay"] for row in in_batches(registry, old + new)][1:] == expected
    assert in_batches(registry, new, old)[-1] == {"pay": {"Cash": None, "Card": {"amount": 5}}}


def test_column_without_a_record_name_is_matched_by_its_fields(registry):
    values = payments(registry, [BANK, CARD], {"amount": 7})
    rows = in_batches(registry, values, values, schema={"pay": pa.struct({"amount": pa.int32()})})
    assert rows == [{"pay": {"amount": 7, "Bank": None}}] * 2


def test_debezium_times_have_their_types_in_new_columns(registry):
    def named(kind, name):
        return ["null", {"type": kind, "connect.name": f"io.debezium.time.{name}"}]

    kinds = {"day": named("int", "Date"), "ms": named("long", "Timestamp"), "zoned": named("string", "ZonedTimestamp")}
    given = {"day": 19723, "ms": 1704067200123, "zoned": "2024-01-01T00:00:00.123Z"}
    values = serialized(registry.url, record("Value", **kinds), [given])
    assert in_batches(registry, values, values) == [{"day": date(2024, 1, 1), "ms": LOCAL, "zoned": MOMENT}] * 2
    assert in_batches(registry, values, schema={"day": pa.int32(), "ms": pa.int64(), "zoned": pa.string()}) == [given]
    keys = serialized(registry.url, record("Key", day=kinds["day"]), [given], field=MessageField.KEY)
    for kind, day in ((pa.int32(), 19723), (pa.date32(), date(2024, 1, 1))):
        assert decode(registry, [None], {"day": kind}, ["day"], keys).rows == [{"day": day, "_deleted": True}]


def test_conflicting_and_excess_fields_are_rescued(registry):
    values = serialized(registry.url, record("R", e="string", E="long", n="long"), [{"e": "a", "E": 1, "n": 2}])
    values += serialized(registry.url, record("R", n="string", more="int"), [{"n": "x", "more": 3}])
    assert decode(registry, values, rescue=True, max_columns=2).rows == [
        {"e": "a", "n": 2, "_rescued": '{"E":1}'},
        {"e": None, "n": None, "_rescued": '{"n":"x","more":3}'},
    ]


@pytest.mark.slow
@pytest.mark.parametrize("rescue", [False, True])
def test_bytes_in_a_string_column_do_not_depend_on_their_batch(registry, rescue):
    schema = record("R", a="bytes", b={"type": "array", "items": "bytes"})
    values = [framed(registry, schema, body) for body in (b"\6abc\2\2x\0", b"\2\xff\0")]
    columns = {"a": pa.string(), "b": pa.list_(pa.string())}
    rows = decode(registry, values, columns, rescue=rescue).rows
    assert rows == [decode(registry, [value], columns, rescue=rescue).rows[0] for value in values]
    assert (rows[0]["a"], rows[0]["b"]) == ("abc", ["x"])


@pytest.mark.parametrize("key_schema", ["bytes", record("Key", a="bytes")])
def test_bytes_key_deletes_its_row_from_a_string_column(registry, key_schema):
    value, key = (framed(registry, schema, b"\6abc") for schema in (record("R", a="bytes"), key_schema))
    found = decode(registry, [value, None], {"a": pa.string()}, ["a"], [key, key])
    assert [row["a"] for row in found.rows] == ["abc", "abc"]
