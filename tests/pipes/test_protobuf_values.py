"""Decoded Protobuf values equal what Google's package reads."""

import base64
import json
import random
from datetime import UTC, date, time, timedelta
from decimal import Decimal
from unittest.mock import Mock

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry.common.protobuf import protobuf_to_decimal
from google.protobuf import json_format
from google.protobuf.message import DecodeError

from jjq import SchemaMismatch
from tests.pipes.decoding import decode
from tests.support.pipes import piped
from tests.support.protobuf import PROTO3, Compiled, order

INTEGERS = [f"{kind}{bits}" for kind in ("int", "uint", "sint", "fixed", "sfixed") for bits in (32, 64)]
KEYS = [*INTEGERS, "bool", "string"]
PLAIN = [*KEYS, "float", "double", "bytes", "Kind", "Part"]
GOOGLE = ["Timestamp", "Duration", "UInt64Value", "StringValue", "BoolValue", "Struct", "Empty", "Any", "FieldMask"]
KNOWN = [*(f"google.protobuf.{name}" for name in GOOGLE), "confluent.type.Decimal", "Node"]
KNOWN += [f"google.type.{name}" for name in ("Date", "TimeOfDay", "Decimal")]
FILES = [f"google/protobuf/{n}" for n in ("timestamp", "duration", "wrappers", "struct", "empty", "any", "field_mask")]
FILES += [
    "google/type/date",
    "google/type/timeofday",
    "google/type/decimal",
    "confluent/type/decimal",
    "confluent/meta",
]
IMPORTS = "".join(f'import "{name}.proto";' for name in FILES)
SYNTAXES = {"proto3": PROTO3, "proto2": 'syntax = "proto2";', "edition": 'edition = "2023";'}
SAMPLES = {  # by the field's C++ type
    1: [0, 1, -1, 2**31 - 1, -(2**31)],
    2: [0, 300, 2**63 - 1, -(2**63)],
    3: [0, 1, 2**32 - 1],
    4: [0, 1, 2**63 + 1, 2**64 - 1],
    5: [0.0, -0.0, 0.1, 5e-324, float("inf"), float("nan")],
    6: [0.0, -0.0, 0.1, float("-inf"), float("nan")],
    7: [False, True],
    9: ["", "a", "\0é😀", "long" * 40],
}
MESSAGES = {
    "google.protobuf.Timestamp": ["0001-01-01T00:00:00Z", "9999-12-31T23:59:59.999999999Z", "1970-01-01T00:00:00Z"],
    "google.protobuf.Duration": ["0s", "-1.000001999s", "315576000000s"],
    "google.protobuf.Struct": [{}, {"b": [1.5, None, {"c": "é"}], "a": True}],
    "google.type.Date": [{"year": 1, "month": 1, "day": 1}, {"year": 2024, "month": 2, "day": 29}],
    "google.type.TimeOfDay": [{}, {"hours": 23, "minutes": 59, "nanos": 999_999_999}],
    "google.type.Decimal": [{"value": "-1.5e3"}, {"value": "12345678901234567890.123456789012345678"}],
    "confluent.type.Decimal": [{}, {"value": "/zk=", "scale": 2}, {"value": "BQ==", "scale": -3}],
}
READ_AS = {
    "google.protobuf.Timestamp": lambda value: value.ToDatetime(UTC),
    "google.protobuf.Duration": lambda value: value.ToTimedelta(),
    "google.type.Date": lambda value: date(value.year, value.month, value.day),
    "google.type.TimeOfDay": lambda value: time(value.hours, value.minutes, value.seconds, value.nanos // 1000),
    "google.type.Decimal": lambda value: Decimal(value.value),
    "confluent.type.Decimal": protobuf_to_decimal,
} | {f"google.protobuf.{name}": lambda value: value.value for name in GOOGLE if name.endswith("Value")}


def every_shape(syntax, types):
    one, optional = "optional" * (syntax == "proto2"), "optional" * (syntax != "edition")
    shapes = [f"{label} {kind}" for kind in types for label in (one, optional, "repeated")]
    shapes += [f"map<{KEYS[n % len(KEYS)]}, {kind}>" for n, kind in enumerate(types)]
    fields = "".join(f"{shape} f{n} = {200 - n};" for n, shape in enumerate(shapes))
    members = "".join(f"{kind} f{n} = {n};" for n, kind in enumerate(types, 300))
    defaults = f"""{one} uint64 d1 = 1 [default = 18446744073709551615]; {one} Kind d2 = 2 [default = LAST];
        {one} string d3 = 3 [default = "é"]; {one} float d4 = 4 [default = 0.1]; extensions 1000 to 2000;
        extend All {{ {one} Part extra = 1000; repeated sint32 extras = 1001; }}"""
    return Compiled(f"""{SYNTAXES[syntax]} {IMPORTS}
        enum Kind {{ option allow_alias = true; NONE = 0; FIRST = 1; ALIAS = 1; LAST = -5; }}
        message Part {{ {one} int32 n = 1; repeated string tags = 2; map<string, Kind> kinds = 536870911; }}
        message Node {{ {one} int64 n = 1; repeated Node children = 2; }}
        message All {{ {fields} oneof choice {{ {members} }} {defaults * (syntax != "proto3")} }}""")


def fields_of(message):
    for field in (*message.DESCRIPTOR.fields, *message.DESCRIPTOR.file.pool.FindAllExtensions(message.DESCRIPTOR)):
        is_map = field.message_type and field.message_type.GetOptions().map_entry
        value = message.Extensions[field] if field.is_extension else getattr(message, field.name)
        yield field, value, field.message_type.fields if is_map else None


def sample(field, rng):
    if field.enum_type:
        return rng.choice([value.number for value in field.enum_type.values] + [77] * (not field.enum_type.is_closed))
    return rng.randbytes(rng.randrange(3)) if field.type == field.TYPE_BYTES else rng.choice(SAMPLES[field.cpp_type])


def fill(message, rng):
    message.SetInParent()
    if choices := MESSAGES.get(message.DESCRIPTOR.full_name):
        return json_format.ParseDict(rng.choice(choices), message)
    for field, value, pair in fields_of(message):
        for _ in range(rng.choice([0, 0, 0, 1, 2])):
            if pair and pair[1].message_type:
                fill(value[sample(pair[0], rng)], rng)
            elif pair:
                value[sample(pair[0], rng)] = sample(pair[1], rng)
            elif field.message_type:
                fill(value.add() if field.is_repeated else value, rng)
            elif field.is_repeated:
                value.append(sample(field, rng))
            else:
                setattr(message, field.name, sample(field, rng))
    return message


def google_row(message, around=()):
    around, row = (*around, message.DESCRIPTOR.full_name), {}

    def read(field, value):
        if field.enum_type:
            return next((each.name for each in field.enum_type.values if each.number == value), str(value))
        if field.type == field.TYPE_STRING and isinstance(value, bytes):
            raise DecodeError("invalid UTF-8")
        if not field.message_type:
            return value
        if (name := field.message_type.full_name) in (*around, "google.protobuf.Struct", "google.protobuf.Empty"):
            plain = json_format.MessageToDict(value, True, preserving_proto_field_name=True)
            return json.dumps(plain, sort_keys=True, ensure_ascii=False, separators=(",", ":"))
        return READ_AS[name](value) if name in READ_AS else google_row(value, around)

    present = {field for field, _ in message.ListFields()}
    for field, value, pair in fields_of(message):
        if pair:
            row[field.name] = [(key, read(pair[1], value[key])) for key in sorted(read(pair[0], k) for k in value)]
        elif field.is_repeated:
            row[field.name] = [read(field, item) for item in value]
        else:
            has_value = field in present or field.has_default_value or not field.has_presence
            row[field.name] = read(field, value) if has_value else None
    return row


def exact(value):
    """Makes NaN equal to itself, and tells the two zeros apart."""
    if isinstance(value, dict):
        return {name: exact(item) for name, item in value.items()}
    return (
        list(map(exact, value)) if isinstance(value, list | tuple) else repr(value) if type(value) is float else value
    )


def bare(compiled, values, message=None, **options):
    values = [value if isinstance(value, bytes) else value.SerializePartialToString() for value in values]
    return decode(values, format="protobuf", proto=base64.b64encode(compiled.data).decode(), message=message, **options)


@pytest.mark.slow
@pytest.mark.parametrize("syntax", SYNTAXES)
@pytest.mark.parametrize("count", [20, pytest.param(1000, marks=pytest.mark.exhaustive)])
def test_generated_and_concatenated_messages(syntax, count):
    compiled, rng = every_shape(syntax, PLAIN + KNOWN), random.Random(1)
    values = [fill(compiled["All"](), rng).SerializeToString(deterministic=True) for _ in range(count)]
    values += [b"", *(b"".join(rng.sample(values, 2)) for _ in range(count // 2))]
    found = bare(compiled, values, "All")
    assert found.rejected == {}
    for row, data in zip(found.rows, values, strict=True):
        assert exact(row) == exact(google_row(compiled["All"].FromString(data)))


@pytest.mark.parametrize("syntax", SYNTAXES)
@pytest.mark.parametrize("count", [50, pytest.param(3000, marks=pytest.mark.exhaustive)])
def test_damaged_message_is_rejected_or_read_as_google_does(syntax, count):
    compiled, rng, values, expected = every_shape(syntax, PLAIN), random.Random(2), [], []
    for _ in range(count):
        data = bytearray(fill(compiled["All"](), rng).SerializeToString(deterministic=True))
        data[rng.randrange(len(data))] = rng.randrange(256)
        values.append(bytes(data))
        try:
            expected.append(google_row(compiled["All"].FromString(values[-1])))
        except DecodeError:
            continue
    assert 0 < len(expected) < count
    assert exact(bare(compiled, values, "All").rows) == exact(expected)


@pytest.mark.parametrize(
    ("kind", "good", "bad", "value"),
    [
        ("google.type.Date", {"year": 2000, "month": 1, "day": 2}, {"month": 1, "day": 2}, date(2000, 1, 2)),
        ("google.type.TimeOfDay", {"hours": 1}, {"hours": 24}, time(1)),
        ("google.protobuf.Duration", {"seconds": 1}, {"seconds": 2**62}, timedelta(seconds=1)),
        ("google.type.Decimal", {"value": "1.5"}, {"value": "1e-19"}, Decimal("1.5")),
        ("confluent.type.Decimal", {"value": b"\1"}, {"value": b"\1", "scale": -(2**31)}, 1),
    ],
)
def test_value_that_its_column_would_change_rejects_only_its_record(kind, good, bad, value):
    compiled = Compiled(f"{PROTO3} {IMPORTS} message M {{ message P {{ {kind} v = 1; }} repeated P p = 1; }}")
    values = [compiled["M"](p=[{}, {"v": good}, {"v": last}]) for last in (good, bad, good)]
    found = bare(compiled, values)
    assert (list(found.rejected), "M.P.v" in found.rejected[1]) == ([1], True)
    assert found.rows == [{"p": [{"v": None}, {"v": value}, {"v": value}]}] * 2
    as_struct = bare(compiled, values, schema={"p": pa.scalar([{"v": bad}]).type})
    assert as_struct.rows[1]["p"][2]["v"].items() >= bad.items()


def test_decimal_gets_its_type_from_the_option_or_the_table():
    meta = '(confluent.field_meta) = {params: [{key: "precision", value: "6"}, {key: "scale", value: "2"}]}'
    kind, value = "confluent.type.Decimal", {"value": b"\xfb", "scale": 1}
    compiled = Compiled(f"{PROTO3} {IMPORTS} message M {{ {kind} a = 1 [{meta}]; {kind} b = 2; {kind} c = 3; }}")
    declared = {"b": pa.decimal128(30, 25), "c": pa.string()}
    found = bare(compiled, [compiled["M"](a=value, b=value, c=value)], schema=declared)
    assert found.types == declared | {"a": pa.decimal128(6, 2)}
    assert found.rows == [{"a": Decimal("-0.5"), "b": Decimal("-0.5"), "c": "-0.5"}]


def test_missing_required_field_is_rejected_and_unknown_closed_enum_number_is_rescued():
    compiled = Compiled('syntax = "proto2"; enum E { A = 1; } message M { required int32 id = 1; optional E e = 2; }')
    found = bare(compiled, [b"\x10\1", b"\x08\1\x10\7"], rescue=True)
    assert (list(found.rejected), found.rows) == ([0], [{"id": 1, "e": None, "_rescued": '{"#2":[7]}'}])


def test_unknown_field_does_not_fit_a_fixed_schema():
    found = bare(order("int32 id = 1;"), [b"\x08\0", b"\x08\1\x10\7"], schema={"id": pa.int32()}, max_columns=0)
    assert (list(found.rejected), found.rows) == ([1], [{"id": 0}])


def test_fields_without_a_column_or_a_name_are_rescued_together():
    options = {"schema": {"id": pa.int32()}, "max_columns": 0, "rescue": True}
    [row] = bare(order("int32 id = 1; int32 n = 2;"), [b"\x08\1\x10\2\x18\3"], **options).rows
    assert json.loads(row["_rescued"]) == {"n": 2, "#3": [3]}


def test_clashing_names_and_declared_types():
    compiled = order("int32 ab = 1; int32 AB = 2; string _key = 3; int64 at = 4; message P { int32 n = 1; } P p = 5;")
    value = compiled["Order"](ab=1, AB=2, _key="k", at=2000, p={"n": 3})
    [row] = bare(compiled, [value], schema={"at": pa.timestamp("us", "UTC"), "p": pa.string()}, epoch_unit="ms").rows
    assert (row.pop("at").timestamp(), row) == (2, {"ab": 1, "AB_2": 2, "value_key": "k", "p": '{"n":3}'})


def test_schema_that_is_too_deep_is_read_with_a_string_column():
    compiled = Compiled(PROTO3 + "".join(f"message M{n} {{ M{n + 1} m = 1; }}" for n in range(40)) + "message M40 {}")
    assert "M30.m" in bare(compiled, [b"\n\0"], "M0").rejected[0]
    assert bare(compiled, [b"\n\0"], "M0", schema={"m": pa.string()}).rows == [{"m": "{}"}]


def test_deep_recursion_is_rejected():
    compiled = order("Order next = 1;")
    inner = deep = compiled["Order"]()
    for _ in range(500):
        inner = inner.next
    inner.SetInParent()
    found = bare(compiled, [deep, b""])
    assert (list(found.rejected), found.rows) == ([0], [{"next": None}])


@pytest.mark.slow
@pytest.mark.parametrize("rescue", [False, True])
def test_conversion_by_row_equals_that_by_column(rescue, monkeypatch):
    compiled, rng = every_shape("proto3", PLAIN + KNOWN), random.Random(3)
    values = [fill(compiled["All"](), rng) for _ in range(10)]
    expected = bare(compiled, values, "All", rescue=rescue)
    monkeypatch.setattr("jjq.decoding.rows.RowCollector.add_table", Mock(side_effect=SchemaMismatch("other types")))
    assert exact(bare(compiled, values, "All", rescue=rescue)) == exact(expected)


@pytest.mark.slow
def test_pipe_stores_and_rebuilds_generated_messages(store):
    compiled, rng = every_shape("proto2", PLAIN + KNOWN), random.Random(4)
    messages = [fill(compiled["All"](), rng) for _ in range(10)]
    piped(
        store, *(each.SerializeToString() for each in messages), format="protobuf", proto=compiled.data, message="All"
    )
    store.rebuild_pipe("table")
    expected = list(map(google_row, messages))
    assert exact(store.topic("table").read(columns=list(expected[0])).read_all().to_pylist()) == exact(expected)


def test_message_beyond_max_columns_keeps_the_types_of_its_first_fields():
    fields = "uint64 id = 1; string day = 2; google.protobuf.Duration d = 3; map<int32, string> m = 4; int32 n = 5;"
    compiled = Compiled(f"{PROTO3} {IMPORTS} message M {{ {fields} google.protobuf.Duration e = 6; }}")
    value = compiled["M"](id=1, day="2020-01-01", d={"seconds": 1}, m={1: "a"}, n=5, e={"seconds": 2})
    found, full = bare(compiled, [value], max_columns=5, rescue=True), bare(compiled, [value])
    assert list(found.types.items())[:-1] == list(full.types.items())[:4]
    assert list(json.loads(found.rows[0]["_rescued"])) == ["n", "e"]
    assert list(bare(compiled, [value, b""], max_columns=6).rejected) == [0]
