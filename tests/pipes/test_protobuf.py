"""Protobuf pipes: their schemas, framing, keys and changes, and schema IDs in headers."""

import json
import sys
from types import SimpleNamespace

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

import jjq
from jjq.decoding.decoder import Decoder
from jjq.decoding.names import TableRules
from jjq.pipe_settings import Decoding
from pyspark_jjq import decoding as spark_decoding
from tests.pipes.decoding import decode
from tests.support import registry as avro
from tests.support.pipes import column, piped, progress, push, source_of
from tests.support.protobuf import IN_HEADER, PROTO3, Compiled, order, registered, serialized

embedded = pytest.mark.embedded


def framed(registry, values, **options):
    return decode(values, format="protobuf", registry=registry.url, **options)


@pytest.mark.slow
@pytest.mark.sampled(2)
def test_confluent_serializer_with_references_indexes_and_tombstones(store, registry, through_broker):
    compiled = Compiled(
        f"""{PROTO3} import "money.proto"; import "google/protobuf/timestamp.proto"; message Key {{ uint64 id = 1; }}
        message Shop {{ map<string, string> m = 1;
            message Order {{ uint64 id = 1; Money total = 2; google.protobuf.Timestamp at = 3; }} message Other {{}} }}""",
        money=f"{PROTO3} message Money {{ int32 cents = 1; }}",
    )
    orders = [compiled["Shop.Order"](id=n, total={"cents": 5}, at={"seconds": 7}) for n in (0, 2**64 - 1)]
    source = source_of(store, *(serialized(registry.url, each) for each in orders))
    push(source, None, key=serialized(registry.url, compiled["Key"](id=0), MessageField.KEY))
    registry.requests.clear()
    store.create_pipe("orders", "table", format="protobuf", registry=registry.url, key="id")
    assert progress(store) == ("running", 0, 3, 0)
    [row] = store.topic("table").table().to_pylist()
    assert (row["id"], row["total"], row["at"].timestamp()) == (2**64 - 1, {"cents": 5}, 7)
    assert len(registry.requests) == 4  # the schemas of the key and the value, and the reference of each


@pytest.mark.slow
def test_text_schema_with_imports_and_malformed_records(registry):
    registered(registry, f"{PROTO3} message Part {{ int32 n = 1; }}", "part")
    text = f"""{PROTO3} import "a/part.proto"; import "google/type/date.proto"; import "confluent/meta.proto";
        import "confluent/type/decimal.proto";
        message M {{ Part part = 1 [(confluent.field_meta).doc = "é"]; google.type.Date day = 2;
            confluent.type.Decimal price = 3; repeated MEntry m = 4;
            message MEntry {{ option map_entry = true; string key = 1; int32 value = 2; }} }}"""
    prefix = registered(registry, text, references=[{"name": "a/part.proto", "subject": "part", "version": 1}])
    good = prefix + b"\0\n\2\x08\5\x1a\3\n\1\7\x22\2\x10\1"
    bad = [b"", b"junk", prefix, prefix + b"\2\2", prefix + b"\2\1", prefix + b"\xfe" * 99, good[:-1], bytes(6)]
    found = framed(registry, [good, *bad, good])
    assert found.rows == [{"part": {"n": 5}, "day": None, "price": 7, "m": [("", 1)]}] * 2
    assert len(found.rejected) == len(bad)


@pytest.mark.slow
def test_index_that_may_count_map_entries_needs_the_message(registry):
    nested = "message A { int32 a = 1; } message B { int32 b = 1; }"
    prefix = registered(registry, f"{PROTO3} message M {{ map<int32, int32> m = 1; {nested} }}")
    values = [prefix + bytes([4, 0, 2 * index, 8, 1]) for index in range(3)]
    found = framed(registry, values)
    assert (found.rows, list(found.rejected)) == ([{"a": 1, "b": None}, {"a": None, "b": 1}], [1])
    assert framed(registry, values[1:2], message="M.B").rows == [{"b": 1}]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["../../outside.proto", "{}/outside.proto"])
def test_import_stays_in_the_compilers_folder(registry, tmp_path, monkeypatch, name):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    (outside := tmp_path / "outside.proto").write_text(content := f"{PROTO3} message P {{ int32 n = 1; }}")
    registered(registry, f"{PROTO3} message P {{}}", "part")
    reference = {"name": name.format(tmp_path), "subject": "part", "version": 1}
    text = f'{PROTO3} import "{reference["name"]}"; message M {{ P p = 1; }}'
    values = [registered(registry, text, references=given) + b"\0" for given in ([], [reference])]
    assert list(framed(registry, values).rejected) == [0, 1]
    assert (list(tmp_path.iterdir()), outside.read_text()) == ([outside], content)


@pytest.mark.slow
def test_schemas_beyond_the_limits_are_rejected(registry, monkeypatch):
    monkeypatch.setattr("jjq.decoding.registry.MAX_FILES", 3)
    references = [{"name": f"{n}.proto", "subject": str(n), "version": 1} for n in range(5)]
    for reference in references:
        registered(registry, PROTO3, reference["subject"])
    valid = f"{PROTO3} message M {{ int32 n = 1; }}"
    prefixes = [registered(registry, text) for text in (valid + " " * (2 << 20), "message M {" * 9999 + "}" * 9999)]
    prefixes.append(registered(registry, valid, references=references))
    assert len(framed(registry, [prefix + b"\0" for prefix in prefixes]).rejected) == 3
    assert len(registry.requests) == 2 + 4


@embedded
def test_failing_compiler_or_missing_extra_delays_the_pipe(store, registry, monkeypatch):
    source_of(store, registered(registry, f"{PROTO3} message Delayed {{ int32 id = 1; }}") + b"\0")
    store.create_pipe("orders", "table", format="protobuf", registry=registry.url)
    monkeypatch.setattr(sys, "executable", "false")
    assert progress(store) == ("delayed", 1, 0, 0)
    monkeypatch.setitem(sys.modules, "ptars", None)
    assert progress(store) == ("delayed", 1, 0, 0)
    assert "`protobuf`" in store.pipe("table").problem


@embedded
def test_unusable_settings_create_no_pipe(store, tmp_path):
    source_of(store)
    group = Compiled('syntax = "proto2"; message M { optional group G = 1 {} } message N {}').data
    delimited = Compiled('edition = "2023"; message M { M m = 1 [features.message_encoding = DELIMITED]; }').data
    for settings, named in (
        ({}, "registry"),
        ({"proto": group, "format": "json"}, "protobuf"),
        ({"proto": group}, "M, N"),
        ({"proto": group, "message": "X"}, "X"),
        ({"proto": group, "message": "M"}, "M.g"),
        ({"proto": delimited}, "M.m"),
        ({"proto": b"junk"}, "descriptor"),
        ({"proto": b""}, "0 files"),
        ({"proto": 5}, "path"),
        ({"proto": tmp_path / "missing.proto"}, "missing.proto"),
    ):
        with pytest.raises(jjq.InvalidArgument, match=named):
            store.create_pipe("orders", "table", **{"format": "protobuf"} | settings)
    assert store.pipes() == []


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("on_error", [None, "rescue"])
def test_unknown_fields_are_reported_until_a_rebuild_adds_them(store, through_broker, on_error):
    old = order("int32 id = 1; message P { int32 a = 1; } repeated P p = 2;")
    new = order("int32 id = 1; message P { int32 a = 1; int32 b = 2; } repeated P p = 2; string note = 3;")
    value = new["Order"](id=1, p=[{"a": 1, "b": 2}], note="x").SerializeToString()
    piped(store, value, b"\xff", b"", format="protobuf", proto=old.data, on_error=on_error)
    pipe = store.create_pipe("orders", "table", format="protobuf", proto=old.data, exist_ok=True)
    assert (pipe.message, pipe.rows, pipe.dead, pipe.rescued) == ("Order", 2, 1, bool(on_error))
    assert all(path in warning for path, warning in zip(["#3", "p.#2"], pipe.warnings, strict=True))
    assert store.rebuild_pipe("table", proto=new.data).warnings == ()
    assert (column(store, "note"), column(store, "p")) == (["x", ""], [[{"a": 1, "b": 2}], []])


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("change", ["alter", "declared", "recreate"])
def test_renamed_field_keeps_its_column(store, change):
    old = order("int32 id = 1; message P { int32 a = 1; } P p = 2;")
    new = order("int64 number = 1; message Q { int32 b = 1; } Q q = 2; bool paid = 3;")
    schema = {"id": "int64"} if change == "declared" else None
    source = piped(store, b"\x08\1\x12\2\x08\1", format="protobuf", proto=old.data, key="id", schema=schema)
    if change == "recreate":
        store.delete_pipe("table")
        store.create_pipe("orders", "table", format="protobuf", proto=new.data)
    else:
        store.alter_pipe("table", proto=new.data)
    push(source, new["Order"](number=2, q={"b": 2}, paid=True).SerializeToString())
    assert len(store.run_pipes()[0].warnings) == 3
    assert [column(store, name) for name in ("id", "p", "paid")] == [[1, 2], [{"a": 1}, {"a": 2}], [None, True]]
    store.rebuild_pipe("table", accept_loss=True)
    assert [column(store, name) for name in ("id", "p", "paid")] == [[1, 2], [{"a": 1}, {"a": 2}], [False, True]]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("fields", "sent", "row"),
    [
        ("int32 a = 1; int32 c = 2;", {"a": 3, "c": 4}, {"a": 3, "b": 4}),
        ("int32 b = 1;", {"b": 4}, {"a": None, "b": 4}),
        ("int32 c = 1; int32 a = 2;", {"c": 3, "a": 4}, {"a": 4, "b": None, "c": 3}),
        ("string c = 2;", {"c": "x"}, {"a": None, "b": None, "c": "x"}),
    ],
    ids=["renamed", "moved up", "moved down", "reused"],
)
def test_renumbered_field_is_not_taken_for_a_renamed_one(registry, fields, sent, row):
    messages = order("int32 a = 1; int32 b = 2;")["Order"](a=1, b=2), order(fields)["Order"](**sent)
    assert framed(registry, [serialized(registry.url, message) for message in messages]).rows[1] == row


@embedded
def test_bare_key_is_text_and_a_message_stops_the_pipe(store):
    source = piped(store, b"\n\1a", b"\n\1b", format="protobuf", proto=order("string id = 1;").data, key="id")
    push(source, None, key="a")
    push(source, None, key=b"\n\1b")
    assert (progress(store), column(store)) == (("stopped", 1, 3, 0), ["b"])


@embedded
def test_only_the_message_with_too_many_items_is_a_dead_letter(store, monkeypatch):
    monkeypatch.setattr("jjq.decoding.protobuf_columns._MAX_ITEM_BYTES", 100)
    piped(
        store, *(b"\x08\1" * n for n in (10, 11, 13, 12)), format="protobuf", proto=order("repeated int64 id = 1;").data
    )
    assert (progress(store), list(map(len, column(store)))) == (("running", 0, 3, 1), [10, 11, 12])


@pytest.mark.slow
@embedded
@pytest.mark.parametrize(("values", "keys"), [("protobuf", "avro"), ("avro", "protobuf"), ("json", "json")])
def test_schema_ids_in_headers(store, registry, values, keys):
    def encode(kind, number, field, headers):
        if kind == "protobuf":
            return serialized(registry.url, order("int32 id = 1;")["Order"](id=number), field, headers)
        if kind == "json":
            schema_id = registry.register("json", {"schema": "{}", "schemaType": "JSON"})["id"]
            ({} if headers is None else headers)[f"__{field.value}_schema_id"] = b"\1" + schema_id.to_bytes(16)
            return json.dumps({"id": number}).encode()
        conf = {"subject.name.strategy.type": "TOPIC"} | ({} if headers is None else IN_HEADER)
        with SchemaRegistryClient({"url": registry.url}) as client:
            serialize = AvroSerializer(client, json.dumps(avro.record("Order", id="int")), conf=conf)
            return serialize({"id": number}, SerializationContext("orders", field, headers))

    source = source_of(store)
    for number, headers in enumerate([{"trace": b"x"}, None, {}]):
        push(source, encode(values, number, MessageField.VALUE, headers), headers=headers)
    for header in (b"", None, b"\1" * 17):
        push(source, b"\1" * 20, headers={"__value_schema_id": header})
    push(source, None, key=encode(keys, 2, MessageField.KEY, headers := {}), headers=headers)
    store.create_pipe("orders", "table", format=values, registry=registry.url, key="id", on_error="dead_letter")
    assert (progress(store), column(store)) == (("running", 0, 4, 3), [0, 1])
    assert column(store, "value", "table.dead") == [b"\1" * 20] * 3


@pytest.mark.slow
@pytest.mark.parametrize("name", ["id", "number"])
def test_fixed_columns_follow_a_rename_in_the_subject(registry, name):
    """As in Spark, one decoder reads the versions and another one the records."""
    values = [serialized(registry.url, order(f"int32 {n} = 1;")["Order"](**{n: 7})) for n in ("id", "number")]
    settings, schema = {"format": "protobuf", "registry": registry.url}, pa.schema({name: pa.int32()})
    driver, task = Decoder(Decoding(**settings)), Decoder(Decoding(**settings, max_columns=0), ignore_new=True)
    driver.subject_columns("orders-value", schema)
    task.field_names = driver.field_names
    assert decode(values, schema, decoder=task).rows == [{name: 7}] * 2


@pytest.mark.slow
def test_stream_needs_a_subject_and_then_follows_a_rename_in_any_type(registry):
    text = PROTO3 + "message Empty {} message Order { int32 %s = 1; }"
    values = [serialized(registry.url, Compiled(text % name)["Order"](**{name: 7})) for name in "abc"]
    settings, schema = Decoding(format="protobuf", registry=registry.url), pa.schema({"b": pa.int32()})

    def read(subject):
        call = spark_decoding._Call(settings, "fail", True, subject)
        columns = spark_decoding._resolve_columns(SimpleNamespace(isStreaming=True), call, schema, TableRules())
        [batch] = spark_decoding._decode_batches(call, columns, TableRules(), [], [pa.record_batch({"value": values})])
        return batch.to_pydict()

    with pytest.warns(UserWarning, match="Order"):
        assert read("orders-value") == {"b": [7, 7, 7]}
    with pytest.raises(jjq.InvalidArgument, match="subject"):
        read(None)


def test_bytes_in_a_string_column_do_not_depend_on_their_batch(registry):
    values = [serialized(registry.url, order("bytes a = 1;")["Order"](a=data)) for data in (b"abc", b"\xff")]
    text, binary = framed(registry, values, schema={"a": pa.string()}).rows
    assert (text["a"], json.loads(binary["a"])) == ("abc", {"base64": "/w=="})


@embedded
def test_message_in_another_package_is_reported(store):
    old, new = (Compiled(f"{PROTO3} package {name}; message M {{ int32 {name} = 1; }}").data for name in "ab")
    source = piped(store, b"\x08\1", format="protobuf", proto=old)
    store.alter_pipe("table", proto=new, message="b.M")
    push(source, b"\x08\2")
    [warning] = store.run_pipes()[0].warnings
    assert ("a.M" in warning, column(store, "a"), column(store, "b")) == (True, [1, None], [None, 2])


@pytest.mark.slow
@embedded
@pytest.mark.parametrize(("message", "label", "value"), [("Order", "repeated", [2]), ("Sale", "", 2)])
def test_rename_that_starts_a_column_is_reported(store, message, label, value):
    source = piped(store, b"\x08\1", format="protobuf", proto=order("int32 a = 1;").data)
    new = Compiled(f"{PROTO3} message {message} {{ {label} int32 b = 1; }}")
    store.alter_pipe("table", proto=new.data, message=message)
    for _ in range(2):
        push(source, b"\x08\2")
        [warning] = store.run_pipes()[0].warnings
    assert f"{message}.b" in warning
    assert "'a'" in warning
    assert (column(store, "a"), column(store, "b")) == ([1, None, None], [None, value, value])


@embedded
def test_types_of_one_schema_are_not_taken_for_renamed_ones(store, registry):
    types = Compiled(f"{PROTO3} message A {{ int32 a = 1; }} message B {{ int32 b = 1; }}")
    values = [serialized(registry.url, each) for each in (types["A"](a=1), types["B"](b=2))]
    piped(store, *values, format="protobuf", registry=registry.url)
    assert (store.pipe("table").warnings, column(store, "b")) == ((), [None, 2])


def test_wrapped_bytes_in_a_string_column_are_text_in_rows_and_keys(registry):
    types = Compiled(
        f"""{PROTO3} import "google/protobuf/wrappers.proto";
        message M {{ google.protobuf.BytesValue a = 1; }} message Key {{ bytes value = 1; }}"""
    )
    values = [serialized(registry.url, types["M"](a={"value": data})) for data in (b"abc", b"\xff")]
    key = serialized(registry.url, types["Key"](value=b"abc"), MessageField.KEY)
    row, _, delete = framed(registry, [*values, None], schema={"a": pa.string()}, key=["a"], keys=[key] * 3).rows
    assert (row["a"], delete["a"]) == ("abc", "abc")


@pytest.mark.slow
@embedded
def test_renamed_field_keeps_its_column_after_a_later_version_repeats_it(store, registry):
    versions = {"string a": {"a": "x"}, "string b": {"b": "y"}, "repeated string b": {"b": ["z"]}}
    values = [serialized(registry.url, order(f"{field} = 1;")["Order"](**sent)) for field, sent in versions.items()]
    push(piped(store, *values, format="protobuf", registry=registry.url), values[1])
    assert progress(store) == ("running", 0, 4, 0)
    store.rebuild_pipe("table")
    assert (column(store, "a"), column(store, "b")) == (["x", "y", None, "y"], [None, None, ["z"], None])
