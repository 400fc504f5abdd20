"""Pipes use the types of a JSON Schema and the aliases of Avro, and read Protobuf as Karapace prints it."""

import json
from datetime import date

import pyarrow as pa
import pytest
from confluent_kafka.serialization import MessageField

from tests.pipes.decoding import decode, encoded
from tests.support.pipes import column, piped, progress, push
from tests.support.protobuf import registered
from tests.support.registry import record, serialized

pytestmark = [pytest.mark.slow, pytest.mark.embedded]
TEXT = {"type": "string"}
NUMBER = {"type": "number"}
DAY = "2026-01-05"


def json_prefix(registry, **properties):
    registry.register("common", {"schemaType": "JSON", "schema": json.dumps({"$defs": {"a/b": TEXT}})})
    schema = {"type": "object", "properties": properties, "$defs": {"text": TEXT, "loop": {"$ref": "#/$defs/loop"}}}
    references = [{"name": f"{subject}.json", "subject": subject, "version": 1} for subject in ("common", "missing")]
    body = {"schemaType": "JSON", "schema": json.dumps(schema), "references": references}
    return registry.register("orders-value", body)["id"].to_bytes(5)


@pytest.mark.parametrize("on_error", ["stop", "rescue"])
def test_new_columns_have_the_types_of_their_json_schema(store, registry, on_error):
    text_struct = pa.struct({"text": pa.string()})
    mixed_type = pa.int64() if on_error == "rescue" else pa.string()
    cases = {  # the schema, two successive values, and the column's type
        "text": (TEXT, DAY, "beta", pa.string()),
        "nullable": ({"anyOf": [{"type": "null"}, {"$ref": "#/$defs/text"}]}, DAY, "beta", pa.string()),
        "imported": ({"$ref": "common.json#/$defs/a~1b"}, DAY, "beta", pa.string()),
        "choice": ({"enum": [DAY, "beta"]}, DAY, "beta", pa.string()),
        "mixed": ({"type": ["integer", "string"]}, 1, "beta", mixed_type),
        "day": (TEXT | {"format": "date"}, DAY, DAY, pa.date32()),
        "price": (NUMBER, 1, 2, pa.float64()),
        "large": (NUMBER, 2**60 + 1, 2, pa.int64()),
        "tags": ({"type": "array", "items": TEXT}, [], [DAY], pa.list_(pa.string())),
        "children": ({"items": {"$ref": "#"}}, [], [{"text": DAY}], pa.list_(text_struct)),
        "parent": ({"$ref": "#"}, {"n": 1}, {"text": DAY}, pa.struct({"n": pa.int64(), "text": pa.string()})),
        "labels": ({"additionalProperties": TEXT}, {"text": DAY}, {"text": "beta"}, text_struct),
        "loop": ({"$ref": "#/$defs/loop"}, 1, 2, pa.int64()),
        "unknown": ({"$ref": "missing.json"}, 1, 2, pa.int64()),
        "malformed": ({"type": {}, "anyOf": 1, "properties": [1], "$ref": 2}, 1, 2, pa.int64()),
        "id": (NUMBER, 1, 2, pa.int64()),
        "at": (TEXT, f"{DAY}T09:00:00+02:00", f"{DAY}T08:00:00Z", pa.timestamp("us", "UTC")),
    }
    schemas, first, second, types = (dict(zip(cases, part, strict=True)) for part in zip(*cases.values(), strict=True))
    prefix = json_prefix(registry, **schemas)
    source = piped(store, prefix + encoded(first), registry=registry.url, key="id", sequence_by="at", on_error=on_error)
    push(source, prefix + encoded(second))
    assert progress(store) == ("running", 0, 2, 0)
    assert {name: store.topic("table").schema.field(name).type for name in cases} == types
    assert column(store, "text") == [DAY, "beta"]


@pytest.mark.core
def test_pattern_property_does_not_get_the_type_of_additional_properties(store, registry):
    labels = {"patternProperties": {"^n_": {"type": "integer"}}, "additionalProperties": TEXT}
    row = {"labels": {"n_items": 1, "shop": "a"}}
    piped(store, json_prefix(registry, labels=labels) + encoded(row), registry=registry.url)
    assert column(store, "labels") == [row["labels"]]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("value", [1, DAY, {"day": DAY}, [1]])
def test_first_value_of_a_property_with_several_types_is_not_rescued(store, registry, value):
    code = {"type": ["integer", "string", "object", "array"], "properties": {"day": TEXT}}
    prefix = json_prefix(registry, code=code)
    piped(store, prefix + encoded({"code": value}), registry=registry.url, on_error="rescue")
    assert column(store, "code") == [value]


def test_registry_is_asked_only_for_new_json_columns(store, registry):
    headers = {"__value_schema_id": json_prefix(registry, old=TEXT, new=TEXT)}
    source = piped(store, {"old": DAY}, registry=registry.url)
    push(source, {"old": DAY}, headers=headers)
    assert progress(store) == ("running", 0, 2, 0)
    assert registry.requests == []
    push(source, {"old": DAY, "new": DAY}, headers=headers)
    store.run_pipes()
    assert column(store, "old") == [date(2026, 1, 5)] * 3
    assert column(store, "new") == [None, None, DAY]


@pytest.mark.parametrize("status", [403, 503])
def test_json_pipe_continues_without_its_registry(store, registry, monkeypatch, status, through_broker):
    monkeypatch.setattr("jjq.decoding.json_schema_finder._RETRY_S", 0)
    prefix = json_prefix(registry, release=TEXT)
    registry.status = status
    piped(store, prefix + encoded({"release": DAY}), registry=registry.url)
    assert progress(store) == ("running", 0, 1, 0)
    assert len(store.pipe("table").warnings) == 1
    assert len(registry.requests) == 1
    store.rebuild_pipe("table", schema={"release": str})
    assert column(store, "release") == [DAY]


def test_one_failed_request_does_not_cause_inferred_types(store, registry):
    prefix = json_prefix(registry, release=TEXT)
    answer = registry.answer
    registry.answer = lambda *request: (503, {}) if len(registry.requests) == 1 else answer(*request)
    piped(store, prefix + encoded({"release": DAY}), registry=registry.url)
    assert column(store, "release") == [DAY]


@pytest.mark.core
def test_json_key_needs_no_access_to_the_references_of_its_schema(store, registry):
    prefix = json_prefix(registry, id=NUMBER)
    answer = registry.answer
    registry.answer = lambda path, body: (403, {}) if path.startswith("/subjects") else answer(path, body)
    source = piped(store, {"id": 1}, {"id": 2}, registry=registry.url, key="id")
    push(source, None, key=prefix + encoded({"id": 1}))
    store.run_pipes()
    assert column(store) == [2]


def test_unknown_json_schema_gives_inferred_types_and_a_warning(store, registry):
    piped(store, (9).to_bytes(5) + encoded({"id": 1}), registry=registry.url)
    assert column(store) == [1]
    assert len(store.pipe("table").warnings) == 1


def test_rebuild_changes_an_inferred_type_only_if_it_is_declared(store, registry):
    prefix = json_prefix(registry, release=TEXT, day=TEXT)
    source = piped(store, prefix + encoded({"release": DAY, "day": DAY}), on_error="stop")
    push(source, prefix + encoded({"release": "beta"}))
    assert progress(store) == ("stopped", 1, 1, 0)
    store.rebuild_pipe("table", registry=registry.url, schema={"release": str})
    assert column(store, "release") == [DAY, "beta"]
    assert column(store, "day") == [date(2026, 1, 5), None]


def avro_value(registry, row, aliases=(), record_name="Order", is_nested=False, **options):
    """Encode a row of integers, whose first field has the aliases."""
    schema = record(record_name, **dict.fromkeys(row, "long"))
    schema["fields"][0]["aliases"] = list(aliases)
    if is_nested:
        schema = record("Outer", items={"type": "array", "items": ["null", schema]})
        row = {"items": [row]}
    return serialized(registry.url, schema, [row], **options)[0]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("names", ["abc", "cba"])
def test_renamed_avro_field_keeps_its_column_across_restarts(store, registry, names, is_nested):
    aliases = {"a": [], "b": ["a"], "c": ["b"]}
    source = piped(store, format="avro", registry=registry.url)
    for number, name in enumerate(names):
        push(source, avro_value(registry, {name: number}, aliases[name], is_nested=is_nested))
        (pipe,) = store.run_pipes()
    if is_nested:
        assert column(store, "items") == [[{names[0]: number}] for number in range(3)]
    else:
        assert column(store, names[0]) == [0, 1, 2]
    assert len(pipe.warnings) == 2


def test_renamed_avro_key_still_updates_and_deletes(store, registry):
    values = [avro_value(registry, {"id": number, "n": 0}) for number in (1, 2)]
    source = piped(store, *values, format="avro", registry=registry.url, key="id")
    push(source, avro_value(registry, {"order_id": 1, "n": 5}, ["id"]))
    push(source, None, key=avro_value(registry, {"order_id": 2}, ["id"], "Key", field=MessageField.KEY))
    store.run_pipes()
    assert column(store, "n") == [5]


@pytest.mark.parametrize("settings", [{}, {"key": "b"}, {"max_columns": 0}])
def test_older_records_of_a_batch_fill_the_declared_column_of_their_new_name(store, registry, settings):
    values = [avro_value(registry, {"a": 1}), avro_value(registry, {"b": 2}, ["a"])]
    piped(store, *values, format="avro", registry=registry.url, schema={"b": int}, **settings)
    assert sorted(column(store, "b"), key=str) == [1, 2]


def test_alias_takes_no_column_from_another_field_or_record(registry):
    renamed = [avro_value(registry, {"a": 1}), avro_value(registry, {"b": 2}, ["a"])]
    for row, record_name in [({"b": 3, "a": 4}, "Order"), ({"b": 3}, "Refund")]:
        values = [*renamed, avro_value(registry, row, record_name=record_name)]
        rows = decode(values, format="avro", registry=registry.url).rows
        assert rows == [{"a": 1, "b": None}, {"a": 2, "b": None}, {"a": None} | row]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("accept_loss", [False, True])
@pytest.mark.parametrize("first_aliases", [[], ["a"]], ids=["two columns", "one column"])
def test_rebuild_keeps_the_columns_of_a_renamed_field(store, registry, is_nested, accept_loss, first_aliases):
    versions = [({"a": 1}, []), ({"b": 2}, first_aliases), ({"b": 3}, ["a"])]
    values = [avro_value(registry, row, aliases, is_nested=is_nested) for row, aliases in versions]
    source = piped(store, *values[:2], format="avro", registry=registry.url)
    push(source, values[2])
    store.run_pipes()
    rows_before = store.topic("table").read().read_all().to_pylist()
    store.rebuild_pipe("table", accept_loss=accept_loss)
    assert store.topic("table").read().read_all().to_pylist() == rows_before


def test_new_pipe_joins_the_two_columns_of_a_renamed_field(store, registry):
    values = [avro_value(registry, {"a": 1}), avro_value(registry, {"b": 2}, ["a"])]
    piped(store, *values, format="avro", registry=registry.url, schema={"a": int, "b": int})
    assert column(store, "b") == [None, 2]
    assert len(store.pipe("table").warnings) == 1
    store.create_pipe("orders", "joined", format="avro", registry=registry.url)
    store.run_pipes()
    assert column(store, "a", "joined") == [1, 2]


KARAPACE_TEXT = r"""package shop;

option optimize_for = 1;
option php_namespace = "Shop\Orders";

message Order {
  reserved 4, 6 to 9, "fax";

  int32 id = 1;
  .shop.Order.State state = 2;

  oneof contact {
    string reserved = 3;
  }

  enum State {
    NEW = 0;
    OPEN = 1;
    ACTIVE = 1 [deprecated = true];
    LIVE = 1;
  }
  enum Size {
    SMALL = 0;
  }
}
"""


@pytest.mark.parametrize("syntax", ['syntax = "proto3";\n', ""], ids=["proto3", "proto2"])
def test_protobuf_text_from_karapace_is_repaired(registry, syntax):
    value = registered(registry, syntax + KARAPACE_TEXT) + b"\0\x08\x07\x10\x01\x1a\x01x"
    decoded = decode([value], format="protobuf", registry=registry.url)
    assert decoded.rejected == {}
    assert decoded.rows == [{"id": 7, "state": "OPEN", "reserved": "x"}]
