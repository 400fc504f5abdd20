"""JSON as producers send it becomes rows, and a record that does not fit is rejected on its own."""

import base64
import json
import random
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pyarrow as pa
import pytest

from jjq.columns.schema import TIMESTAMP
from jjq.decoding import json_format
from jjq.decoding.decoder import Decoder
from jjq.pipe_settings import Decoding
from tests.pipes.decoding import decode
from tests.support.json_values import LEAVES, SHAPES, VALUES

NEW_YEAR = datetime(2024, 1, 1, 0, 0, 0, 123456, UTC)
TIMES = {
    "2024-01-01T00:00:00.123456789Z": NEW_YEAR,
    "2024-01-01T01:00:00.1234567+01:00": NEW_YEAR,
    "2024-01-01T01:00:00.123456+0100": NEW_YEAR,
    "2024-01-01T01:00:00.123456999+01:00[Europe/Paris]": NEW_YEAR,
    "2024-01-01T00:00:00.123456Z[UTC]": NEW_YEAR,
    "2024-01-01 01:00:00.123456789 +0100 CET": NEW_YEAR,
    "2024-01-01 00:00:00.123456 UTC": NEW_YEAR,
    "2023-12-31T19:00:00.123456 America/New_York": NEW_YEAR,
    "2024-01-01T00:00Z": NEW_YEAR.replace(microsecond=0),
    "0001-01-01T00:00:00Z": datetime.min.replace(tzinfo=UTC),
}


@pytest.mark.parametrize("schema", [{}, {"at": TIMESTAMP}], ids=["inferred", "declared"])
def test_times_of_common_producers(schema):
    for text, expected in TIMES.items():
        assert decode([{"at": text}], schema) == ({"at": TIMESTAMP}, [{"at": expected}], {}), text
    assert decode([{"at": each} for each in TIMES], schema).rows == [{"at": each} for each in TIMES.values()]


@pytest.mark.slow
def test_inferred_column_does_not_guess_a_time_zone():
    local, zoned = {"at": "2024-01-01T01:00:00.123456"}, {"at": "2024-01-01T00:00:00.123456Z"}
    assert list(decode([local, zoned]).rejected) == [0]
    assert list(decode([local, zoned, local]).rejected) == [1]
    assert list(decode([{"in": [zoned]}, {"in": [local]}]).rejected) == [1]
    assert list(decode([zoned] * 10_000 + [local]).rejected) == [10_000]  # which is parsed in bulk
    assert decode([zoned, local], rescue=True).rows[1] == {
        "at": None,
        "_rescued": '{"at":"2024-01-01T01:00:00.123456"}',
    }
    assert decode([local, zoned, local], timezone="Europe/Paris").rows == [{"at": NEW_YEAR}] * 3


def test_times_without_a_zone():
    local, zoned = [{"at": "2024-01-01T01:00:00.1234567"}], [{"at": "2024-01-01T00:00:00.123456Z"}]
    wall_clock = [{"at": NEW_YEAR.replace(hour=1, tzinfo=None)}]
    assert decode(local) == ({"at": pa.timestamp("us")}, wall_clock, {})
    assert decode(local, {"at": TIMESTAMP}).rows == [{"at": NEW_YEAR.replace(hour=1)}]
    assert decode(local, {"at": TIMESTAMP}, timezone="Europe/Paris").rows == [{"at": NEW_YEAR}]
    assert decode(zoned, {"at": pa.timestamp("us")}, timezone="Europe/Paris").rows == wall_clock
    assert list(decode(zoned, {"at": pa.timestamp("us")}).rejected) == [0]


@pytest.mark.parametrize(
    ("unit", "number", "microsecond"),
    [
        ("s", b"1704067200.123456789", 123456),
        ("ms", b"1704067200123", 123000),
        ("ms", b'"1704067200123"', 123000),
        ("us", b"1704067200123456", 123456),
        ("ns", b"1704067200123456789", 123456),
    ],
)
def test_epoch_numbers_need_a_declared_unit(unit, number, microsecond):
    values, schema = [b'{"at": %s}' % number], {"at": TIMESTAMP}
    assert decode(values, schema, epoch_unit=unit).rows == [{"at": NEW_YEAR.replace(microsecond=microsecond)}]
    assert list(decode(values, schema).rejected) == [0]
    assert decode(values, epoch_unit=unit).types != schema
    assert list(decode([{"at": 10**18}], schema, epoch_unit="ms").rejected) == [0]


def test_inferred_types():
    value = {"b": True, "n": 1, "x": 1, "s": "007", "d": "2024-01-31", "l": [{"k": 1}], "e": [], "o": {}, "none": None}
    found = decode([value, value | {"x": 1.5, "big": 2**70}, b'{"exact": 12345678901234567890.25}'])
    assert found.types == {
        "b": pa.bool_(),
        "n": pa.int64(),
        "x": pa.float64(),
        "s": pa.string(),
        "d": pa.date32(),
        "l": pa.list_(pa.struct({"k": pa.int64()})),
        "e": pa.list_(pa.string()),
        "o": pa.map_(pa.string(), pa.string()),
        "big": pa.decimal128(22, 0),
        "exact": pa.decimal128(22, 2),
    }
    assert [(row["x"], row["e"], row["big"], row["exact"]) for row in found.rows] == [
        (1.0, [], None, None),
        (1.5, [], 2**70, None),
        (None, None, None, Decimal("12345678901234567890.25")),
    ]


def test_long_fraction_keeps_its_digits():
    assert decode([b'{"x": 0.1234567890123456789012}']).rows == [{"x": Decimal("0.1234567890123456789012")}]


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("99999999999999.99", Decimal),
        ("0.33333333333333333", Decimal),
        ("0.10000000000000001", float),
        ("5e-324", float),
    ],
)
def test_new_column_is_a_double_only_if_that_keeps_the_digits(text, kind):
    [row] = decode([b'{"x": %s}' % text.encode()]).rows
    assert (type(row["x"]), row["x"]) == (kind, kind(text))


@pytest.mark.parametrize("form", ['{"x": %s}', '{"x":[2.5,%s]}', '{"o": {"x":\n%s}}', '{"x": [{"y": %s}]}'])
def test_only_a_declared_double_rounds(form):
    inferred = Decoder(Decoding()).decode(pa.array([(form % 1.5).encode()])).schema
    declared = pa.schema(pa.array([json.loads(form % 1.5)]).type)
    exact = ["0.30000000000000004", "-0.10000000000000001", "5e-324", "1.50000000000000000000"]
    exact += ["38.472965491325798", "9.330411330793604e-10", "9.3148087421190128E16", "1.21620836573125274E18"]
    rounded = ["1.123456789012345678", "-99999999999999.99", "12345678901234567891e-10", "1e-400"]
    rounded += ["9.999999999999999E13", "0.00123456789012345678", "1234567890123.45678", "0." + "0" * 350 + "1"]
    for text in exact + rounded:
        values = [(form % each).encode() for each in (0.5, text)]
        expected = list(map(json.loads, values))
        assert decode(values, declared).rows == expected
        found = decode(values, inferred)
        assert (found.rows, list(found.rejected)) == ((expected, []) if text in exact else (expected[:1], [1])), text
    assert list(decode([(form % f'"{rounded[0]}"').encode()], inferred).rejected) == [0]


def test_stray_value_does_not_decide_a_type():
    found = decode([{"n": "N/A", "only_here": 1}, {"n": 1}, {"n": 2}])
    assert (found.types, found.rows, list(found.rejected)) == ({"n": pa.int64()}, [{"n": 1}, {"n": 2}], [0])


@pytest.mark.parametrize(
    ("kind", "text", "wider", "value"),
    [
        (pa.int32(), b"3000000000", pa.int64(), 3_000_000_000),
        (pa.int32(), b"1.5", pa.decimal128(21, 2), Decimal("1.5")),
        (pa.int64(), b"10.5", pa.decimal128(21, 2), Decimal("10.5")),
        (pa.int64(), b"0.30000000000000004", pa.decimal128(38, 19), Decimal("0.30000000000000004")),
        (pa.int64(), b"18446744073709551615", pa.decimal128(20, 0), 2**64 - 1),
        (pa.decimal128(5, 2), b"1234.567", pa.decimal128(10, 6), Decimal("1234.567")),
        (pa.float32(), b"16777217", pa.float64(), 16777217),
        (pa.int64(), b"2.0", pa.int64(), 2),
        (pa.int64(), b'"42"', pa.int64(), 42),
        (pa.float64(), b'"1.5e3"', pa.float64(), 1500),
        (pa.float64(), b'"Infinity"', pa.float64(), float("inf")),
        (pa.decimal128(5, 2), b'"19.99"', pa.decimal128(5, 2), Decimal("19.99")),
        (pa.string(), b'{"a": [1.10, null]}', pa.string(), '{"a":[1.10,null]}'),
        (pa.string(), b"NaN", pa.string(), "NaN"),
        (pa.date32(), b'"2024-01-31T00:00:00"', pa.date32(), date(2024, 1, 31)),
        (pa.time64("us"), b'"09:30:00.1234567"', pa.time64("us"), time(9, 30, 0, 123456)),
    ],
)
def test_values_fit_or_widen_a_column(kind, text, wider, value):
    assert decode([b'{"c": %s}' % text], {"c": kind}) == ({"c": wider}, [{"c": value}], {})


@pytest.mark.parametrize(
    "bad",
    [
        *(b"", b"{", b"[1]", b"7", b"\xff", b'{"n": 1} {"n": 2}', b'{"n": 1, "n": 2}', b'{"n": 1, "N": 2}', None),
        *(b'{"n": "x"}', b'{"n": "007"}', b'{"n": true}', b'{"n": 1e400}', b'{"n": 1e-30}', b'{"n": NaN}'),
        *(b'{"x": 9007199254740993}', b'{"x": 1e999}', rb'{"s": "\ud800"}', rb'{"\ud800": 1}', b'{"at": "soon"}'),
        *(b'{"at": "2024-02-30T00:00:00Z"}', b'{"at": "0001-01-01T00:00:00+01:00"}', b'{"n": 1e99999999999}'),
        pytest.param(b'{"deep": %s1%s}' % (b"[" * 100, b"]" * 100), id="deep"),
        pytest.param(b"[" * 100_000, id="very deep"),
        pytest.param(b'{"n": %s}' % (b"9" * 5000), id="long"),
    ],
)
def test_bad_record_is_rejected_alone(bad):
    schema = {"n": pa.int64(), "x": pa.float64(), "s": pa.string(), "at": TIMESTAMP}
    found = decode([{"n": 1}, bad, {"n": 3, "new": "a"}], schema)
    assert ([row["n"] for row in found.rows], list(found.rejected)) == ([1, 3], [1])
    assert found.types == schema | {"new": pa.string()}
    assert found.rejected[1].isprintable()


def test_new_fields_keep_the_order_of_a_large_batch():
    values = [{"n": n, "o": {"a": n}} for n in range(2000)]
    values[700], values[1900] = {"N": 700, "o": {"a": 700, "b": "new"}}, b"?"
    found = decode(values, {"n": pa.int64(), "o": pa.struct({"a": pa.int64()})})
    expected = [{"n": n, "o": {"a": n, "b": "new" if n == 700 else None}} for n in range(2000) if n != 1900]
    assert (found.rows, list(found.rejected)) == (expected, [1900])


def test_new_names_cannot_flood_the_schema():
    found = decode([*({"id": n, f"user{n}": 1} for n in range(30)), {"id": 30}], max_columns=10)
    assert (len(found.types), [row["id"] for row in found.rows]) == (10, [*range(9), 30])
    assert decode([{"n": 1.5}, {"m": 1}, {"n": 1}], {"n": pa.int64()}, max_columns=0).rows == [{"n": 1}]
    nested = decode([{"counts": {f"user{n}": n}} for n in range(100)], max_columns=60)
    assert (nested.types, nested.rows[7]) == ({"counts": pa.map_(pa.string(), pa.int64())}, {"counts": [("user7", 7)]})


def test_reserved_names_get_a_prefix():
    found = decode([{"_timestamp": 1, "_source_offset": 2, "": 3, "_id": 4}])
    assert found.rows == [{"value_timestamp": 1, "value_source_offset": 2, "value": 3, "_id": 4}]


@pytest.mark.parametrize("form", [b"\0\0\0\0\x07%s", b"%s\n", b"\xef\xbb\xbf%s", b'{"schema": null, "payload": %s}'])
def test_framing(form):
    for schema in ({}, {"n": pa.int64()}):
        assert decode([form % b'{"n": 1}'], schema).rows == [{"n": 1}]


def test_connect_schema_declares_types_and_units():
    def field(name, kind, logical=None, **more):
        return {"field": name, "type": kind, "optional": True, "name": logical, **more}

    fields = [
        field("id", "int32"),
        field("at", "int64", "org.apache.kafka.connect.data.Timestamp"),
        field("day", "int32", "org.apache.kafka.connect.data.Date"),
        field("seen", "int64", "io.debezium.time.MicroTimestamp"),
        field("price", "bytes", "org.apache.kafka.connect.data.Decimal", parameters={"scale": "2"}),
        field("tags", "array", items={"type": "int16"}),
        field("by", "map", keys={"type": "int32"}, values={"type": "bytes"}),
        field("none", "double"),
    ]
    price = base64.b64encode((-1999).to_bytes(2, signed=True)).decode()
    payload = {"id": 1, "at": 1704067200123, "day": 19723, "seen": 1704067200123456, "price": price, "tags": []}
    payloads = [payload | {"by": [[1, "/w=="]]}, payload | {"at": "x"}, payload | {"price": []}]
    found = decode([{"schema": {"type": "struct", "fields": fields}, "payload": each} for each in payloads])
    assert found.rows == [
        payload
        | {"at": NEW_YEAR.replace(microsecond=123000), "day": date(2024, 1, 1), "seen": NEW_YEAR.replace(tzinfo=None)}
        | {"price": Decimal("-19.99"), "by": [(1, b"\xff")], "none": None}
    ]
    assert (found.types["id"], found.types["tags"], list(found.rejected)) == (pa.int32(), pa.list_(pa.int16()), [1, 2])


@pytest.mark.parametrize(
    ("key", "data", "expected"),
    [
        (["n"], b"42", {"n": 42}),
        (["n"], b'"42"', {"n": 42}),
        (["N"], b'{"n": 42, "other": 1}', {"n": 42}),
        (["n"], b'{"schema": {"type": "int64"}, "payload": 42}', {"n": 42}),
        (["n"], b'\0\0\0\0\x01{"n": 42}', {"n": 42}),
        (["s"], b"1.50", {"s": "1.50"}),
        (["s"], b'"a b"', {"s": "a b"}),
        (["s"], b"{a", {"s": "{a"}),
        (["n", "s"], b'{"s": "a", "n": 1}', {"n": 1, "s": "a"}),
        (["n", "s"], b"1,a", {"n": 1, "s": "a"}),
        (["s"], b"Struct{s=a,b}", {"s": "a,b"}),
        (["n", "s"], b"Struct{s=a,n=1}", {"n": 1, "s": "a"}),
        (["s"], b"Struct{id=a}", None),
        (["n"], (0x313233).to_bytes(8), None),
        (["n"], b"user-42", None),
        (["n"], (42).to_bytes(8), None),
        (["s"], b'{"id": 1}', None),
        (["n", "s"], b'{"n": 1}', None),
        (["n"], b'{"n": null}', None),
        (["n"], None, None),
    ],
)
def test_null_value_deletes_the_record_key(key, data, expected):
    found = decode([None], {"n": pa.int64(), "s": pa.string(), "_deleted": pa.bool_()}, key, [data])
    assert found.rows == ([] if expected is None else [{"n": None, "s": None, "_deleted": True} | expected])
    assert list(found.rejected) == ([0] if expected is None else [])


def test_rows_need_their_key():
    found = decode([{"id": 1}, {"id": None}, {"other": 1}, None], key=["id"], keys=[None, None, None, b"1"])
    assert ([(row["id"], row["_deleted"]) for row in found.rows], list(found.rejected)) == (
        [(1, None), (1, True)],
        [1, 2],
    )
    assert decode([None], key=["id"], keys=[b"1"]) == ({}, [], {})


@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"epoch_unit": "ns", "timezone": "Asia/Tokyo"}], ids=["default", "declared"])
@pytest.mark.parametrize("shape", ["plain", "list", "struct"])
@pytest.mark.slow
def test_bulk_and_single_conversion_agree(shape, settings, monkeypatch):
    (wrap, form), chance = SHAPES[shape], random.Random(1)
    texts = [*VALUES, "-1", '"2024-01-01T10"', *(f'"{each}"' for each in TIMES)]
    rows = [f'{{"c":{form % each}}}'.encode() for each in texts]
    cases = [
        (each, {"c": wrap(leaf)}) for leaf in LEAVES for each in [*([row] for row in rows), chance.sample(rows, 5)]
    ]
    in_bulk = [decode(*each, **settings) for each in cases]
    monkeypatch.setattr(json_format, "parse_objects", lambda *_: None)
    for case, found in zip(cases, in_bulk, strict=True):
        expected = decode(*case, **settings)
        assert found == expected or repr(found) == repr(expected), case


def test_ordinary_batches_are_parsed_in_bulk(monkeypatch):
    decoder = json_format.JsonFormat()
    monkeypatch.setattr("jjq.decoding.decoder.JsonFormat", lambda: decoder)
    values = [{"n": 1, "at": "2024-01-01T00:00:00.123456789Z", "coupon": None, "o": {"l": [1.5]}}] * 3
    values.append({"n": 2**62, "id": "0000001e-1234-1234567890123456789e1", "o": {"l": [1 / 7000, 0.1 + 0.2]}})
    first = decode(values)
    monkeypatch.setattr(decoder, "_read_each", None)
    assert decode(values, first.types) == first
