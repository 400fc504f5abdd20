"""A `dict[str, Any]` field is stored as JSON text, and `Record.to` restores it."""

import dataclasses
import json
import math
import pickle
from datetime import date
from typing import Annotated, Any, NamedTuple

import pandas as pd
import polars as pl
import pyarrow as pa
import pydantic
import pytest

import jjq
from jjq import wire
from jjq.classes.json_dicts import with_json_names
from jjq.columns.json_bulk import parse_objects
from jjq.columns.json_rows import JsonRow

DETAILS = {"text": "é", "numbers": [1, 1.0, 2**70], "inner": {"flag": True, "none": None, "json": '{"a": 1}'}}


class Step(NamedTuple):
    name: str
    output: dict


@dataclasses.dataclass
class Event:
    details: dict[str, Any]
    extra: dict[str, object] | None = None
    attempts: list[dict[str, Any]] | None = None
    by_host: dict[str, dict[str, Any]] | None = None
    step: Step | None = None


class Model(pydantic.BaseModel):
    details: dict[str, Any]
    extra: dict[str, pydantic.JsonValue] | None
    attempts: list[dict[str, Any]]
    by_host: dict[str, dict[str, Any]]
    step: Step


def records_of(topic):
    return list(topic.records(topic.plan(0, 0, topic.count())))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Event, Model])
def test_every_push_stores_json_that_is_restored(store, kind, caplog):
    row = {"details": DETAILS, "extra": {}, "attempts": [{}, DETAILS], "by_host": {"a": DETAILS}}
    row["step"] = Step("{}", DETAILS)
    event = kind(**row)
    store.create_topic("t", schema=kind)
    topic = store.create_topic("t", schema=kind, exist_ok=True)
    store.overwrite_topic("t", [event])
    topic = store.topic("t")
    topic.push(event)
    topic.push({name.upper(): value for name, value in row.items()})
    topic.push_many([event] * 100)
    topic.push_table(pd.DataFrame([row]))
    topic.push(records_of(topic)[0].value)
    with store.producer() as producer:
        producer.push("t", event)
    records = records_of(topic)
    assert [repr(record.to(kind)) for record in records] == [repr(event)] * 106
    assert json.loads(records[0].value["details"]) == DETAILS
    assert not caplog.records


@pytest.mark.embedded
def test_dict_that_json_would_change_is_refused(store):
    topic = store.create_topic("t", schema=Event)
    cycle = {}
    cycle["self"] = cycle
    for details in ({1: "a"}, {"a": (1,)}, {"a": math.nan}, {"a": date.min}, {"a": "\ud800"}, cycle, [1]):
        with pytest.raises(jjq.SchemaMismatch):
            topic.push(Event(details))
        with pytest.raises(jjq.SchemaMismatch) as caught:
            topic.push_many([Event({}), Event(details), Event({})])
        assert caught.value.details["record"] == 1
    for details in ({"a": (1,)}, {"a": math.nan}):
        with pytest.raises(jjq.SchemaMismatch):
            topic.push_table(pd.DataFrame([{"details": details}]))
    for row in (None, "text", Event({}, step=Step({}, {}))):
        with pytest.raises(jjq.SchemaMismatch):
            topic.push(row)
    assert topic.count() == 0


def test_text_column_takes_dicts_only_once_it_is_declared_so(store):
    topic = store.create_topic("t", schema={"details": str})
    with pytest.raises(jjq.SchemaMismatch):
        topic.push({"details": DETAILS})
    store.alter_topic("t", change_columns={"details": dict})
    topic.push({"details": DETAILS})
    assert records_of(topic)[0].to(Event) == Event(DETAILS)


@pytest.mark.embedded
def test_text_that_is_no_json_object_does_not_fit(store):
    topic = store.create_topic("t", schema=Event)
    topic.push_table(pa.table({"details": ["[1]", "{", "{}"], "attempts": [None, None, ["text"]]}))
    for record in records_of(topic):
        with pytest.raises(jjq.SchemaMismatch):
            record.to(Event)


@pytest.mark.embedded
@pytest.mark.parametrize("column_type", [str, dict])
def test_class_that_expects_the_text_still_gets_it(store, column_type):
    @dataclasses.dataclass
    class Parsing:
        details: dict[str, Any]

        def __post_init__(self):
            self.details = json.loads(self.details)

    topic = store.create_topic("t", schema={"details": column_type})
    topic.push({"details": '{"a": 1}'})
    (record,) = records_of(topic)
    assert record.to(Parsing).details == {"a": 1}
    for hint, expected in [
        (pydantic.Json[dict[str, Any]], {"a": 1}),
        (Annotated[dict[str, Any], pydantic.BeforeValidator(lambda text: json.loads(text.strip()))], {"a": 1}),
        (dict[str, Any] | str, '{"a": 1}'),
    ]:
        kind = pydantic.create_model("Parsing", details=(hint, ...))
        assert record.to(kind).details == expected
        assert record.to(kind, pushed_as="dict").details == expected


def test_lenient_class_gets_text_from_a_plain_column_and_a_dict_from_a_json_column(store):
    @dataclasses.dataclass
    class Lenient:
        text: dict[str, Any]
        declared: dict[str, Any]
        ignored: dict[str, Any]

        def __post_init__(self):
            self.text = json.loads(self.text, parse_float=str) if isinstance(self.text, str) else {}
            self.declared = self.declared if isinstance(self.declared, dict) else {}

    topic = store.create_topic("t", schema={"text": str, "declared": dict, "ignored": str})
    topic.push({"text": '{"amount": 1.10}', "declared": {"a": 1}, "ignored": "{}"})
    (record,) = records_of(topic)
    assert vars(record.to(Lenient, pushed_as="dict")) == {
        "text": {"amount": "1.10"},
        "declared": {"a": 1},
        "ignored": {},
    }

    class LenientTuple(NamedTuple("Fields", [("text", dict)])):
        __slots__ = ()

        def __new__(cls, text):
            return super().__new__(cls, json.loads(text) if isinstance(text, str) else {})

    assert record.to(LenientTuple).text == {"amount": 1.1}


@pytest.mark.embedded
def test_union_prefers_the_member_that_takes_plain_text(store):
    as_dict = pydantic.create_model("AsDict", details=(dict, ...))
    as_text = pydantic.create_model("AsText", details=(str, ...))
    topic = store.create_topic("t", schema={"step": {"details": str}})
    topic.push({"step": {"details": "{}"}})
    (record,) = records_of(topic)
    assert record.to(pydantic.create_model("Either", step=(as_dict | as_text, ...))).step == as_text(details="{}")
    assert record.to(pydantic.create_model("Maybe", step=(as_dict | None, ...))).step == as_dict(details={})


def test_text_of_a_plain_column_is_parsed_for_a_dict_field(store):
    topic = store.create_topic(
        "t", schema={"details": str, "attempts": list[str], "step": {"name": str, "output": str}}
    )
    text = '{"a": 1}'
    topic.push_many([{"details": text, "attempts": [text], "step": (text, text)}, {"details": "[1]"}])
    record, wrong_record = records_of(topic)
    assert record.to(Event) == Event({"a": 1}, attempts=[{"a": 1}], step=Step(text, {"a": 1}))
    with pytest.raises(jjq.SchemaMismatch):
        wrong_record.to(Event)


def test_copy_of_a_value_is_restored(store):
    topic = store.create_topic("t", schema=Event)
    topic.push(Event(DETAILS))
    (record,) = records_of(topic)
    assert record._replace(value={**record.value, "extra": "{}"}).to(Event) == Event(DETAILS, {})


def test_flight_messages_name_the_json_columns():
    record = jjq.Record("t", 0, 0, 0, None, None, with_json_names({"id": 1, "details": "{}"}, ["details"]))
    message = wire.encode(wire.pack_records([record]))
    assert json.loads(message)[0][-1] == {"$j": [{"$m": [["id", 1], ["details", "{}"]]}, ["details"]]}
    assert wire.unpack_records(wire.decode(message)) == [record]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("row_count", [1, 200])
def test_value_that_is_no_json_object_is_refused(store, row_count):
    topic = store.create_topic("t", schema=Event)
    valid_rows = [{"details": '{"a": 1}'}] * (row_count - 1)
    rows = [{"details": text} for text in ("ping", "", "[1]", '"a"', "1", "{")]
    rows += [{"attempts": [{}, "ping"]}, {"by_host": {"a": "ping"}}, {"step": {"name": "a", "output": "ping"}}]
    for row in [*rows, {"details": b"ping"}, Event("ping")]:
        with pytest.raises(jjq.SchemaMismatch):
            topic.push(row)
        with pytest.raises(jjq.SchemaMismatch) as caught:
            topic.push_many([*valid_rows, row])
        assert caught.value.details["record"] == row_count - 1
    for row in [*rows, {"details": 1}, {"details": [1]}, {"details": True}]:
        with pytest.raises(jjq.SchemaMismatch):
            topic.push_many([JsonRow(json.dumps(value).encode()) for value in (*valid_rows, row)])
    with store.producer() as producer, pytest.raises(jjq.SchemaMismatch):
        producer.push("t", rows[0])
    assert topic.count() == 0
    topic.push_many([*valid_rows, {"details": {"value": "ping"}, "extra": "null", "step": ("ping", b"{}")}])
    assert records_of(topic)[-1].to(Event) == Event({"value": "ping"}, step=Step("ping", {}))


def test_text_with_null_or_nan_is_stored_as_it_is(store):
    texts = ["null", '{"a": NaN}', '{"a": Infinity}']
    topic = store.create_topic("t", schema={"details": dict})
    topic.push_many([{"details": text} for text in texts])
    assert [record.value["details"] for record in records_of(topic)] == texts


@pytest.mark.embedded
def test_bulk_parser_leaves_text_that_is_no_json_object_to_the_exact_checks(store):
    schema = store.create_topic("t", schema={"details": dict}).schema
    assert parse_objects(pa.array([b'{"details": "{}"}']), schema)[0].to_pylist() == ["{}"]
    assert parse_objects(pa.array([b'{"details": "ping"}']), schema) is None


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "id"])
def test_stored_text_that_is_no_json_object_can_be_copied_and_corrected(store, key):
    topic = store.create_topic("t", schema={"id": int, "details": dict}, key=key)
    topic.push_table(pd.DataFrame({"id": [1, 2, 3, 4], "details": ["ping", "ping", "ping", {}]}))
    rows = topic.read(columns=["id", "details"]).read_all()
    for copy in (rows, rows.to_pylist(), rows.to_pandas()):
        topic = store.overwrite_topic("t", copy)
    if key:
        topic.delete(rows.to_pylist()[0])
        topic.delete_many([rows.to_pylist()[1]] * 200)
    else:
        store.delete_rows("t", "id < 3")
    assert store.topic("t").read(latest_by_key=bool(key)).read_all()["details"].to_pylist() == ["ping", "{}"]


@pytest.mark.embedded
def test_json_key_with_any_text_can_be_looked_up(store):
    topic = store.create_topic("t", schema={"details": dict}, key="details")
    topic.push_table(pa.table({"details": ["ping"]}))
    assert topic.get("ping") == {"details": "ping"}


def test_structs_of_a_frame_are_stored_as_json(store, caplog):
    details = {"text": "é", "numbers": [1, 2**62], "inner": {"flag": True}}
    row = {"details": details, "extra": {}, "attempts": [details] * 2, "step": {"name": "a", "output": details}}
    frame = pl.DataFrame([row, dict.fromkeys(row), row])
    events = [Event(details, {}, [details] * 2, step=Step("a", details)), Event(None)]
    store.create_topic("t", schema=Event)
    topic = store.overwrite_topic("t", frame[:2].with_columns(by_host=None))
    topic.push_table(frame[:0])
    topic.push_table(frame[1:], merge_schema=True)
    topic.push_table(pa.table(frame).slice(1))
    assert [record.to(Event) for record in records_of(topic)] == [*events, *events[::-1], *events[::-1]]
    assert not caplog.records
    with pytest.raises(jjq.SchemaMismatch):
        topic.push_table(pl.DataFrame([{"details": {"day": date.min}}]))


@pytest.mark.embedded
def test_keys_that_polars_has_filled_in_get_a_warning_whose_advice_works(store, caplog):
    topic = store.create_topic("t", schema=Event)
    dicts = [{"a": 1}, {"b": "x"}]
    rows = [{"details": details} for details in dicts]
    frame = pl.DataFrame(rows)
    topic.push_table(frame)
    (warning,) = caplog.messages
    assert "push_many" in warning
    assert "pl.Object" in warning
    topic.push_many(rows)
    topic.push_table(pl.DataFrame({"details": pl.Series(dicts, dtype=pl.Object)}))
    assert [record.to(Event).details for record in records_of(topic)] == [*frame["details"], *dicts, *dicts]
    assert len(caplog.messages) == 1


@pytest.mark.embedded
def test_frame_of_dicts_is_stored_unchanged_through_an_outdated_handle(store):
    topic = store.create_topic("t", schema={"details": str})
    store.alter_topic("t", change_columns={"details": dict})
    topic.push_table(pd.DataFrame({"details": [{"a": 1}, {"a": 0.5, "b": 2}]}))
    assert topic.read().read_all()["details"].to_pylist() == ['{"a":1}', '{"a":0.5,"b":2}']


@pytest.mark.embedded
def test_polars_objects_are_stored_by_value(store):
    topic = store.create_topic("t", schema={"raw": bytes})
    topic.push_table(pl.DataFrame({"raw": pl.Series([b"a", None], dtype=pl.Object)}))
    with pytest.raises(jjq.SchemaMismatch):
        topic.push_table(pl.DataFrame({"raw": pl.Series([object()], dtype=pl.Object)}))
    assert topic.read().read_all()["raw"].to_pylist() == [b"a", None]


@pytest.mark.embedded
def test_struct_for_a_text_column_gets_advice_that_keeps_its_keys(store):
    topic = store.create_topic("t", schema={"details": str})
    frame = pl.DataFrame([{"details": {"a": 1}}])
    with pytest.raises(jjq.SchemaMismatch, match=r"struct\.json_encode\(\)"):
        topic.push_table(frame)
    topic.push_table(frame.with_columns(pl.col("details").struct.json_encode()))
    store.alter_topic("t", change_columns={"details": dict})
    topic.push_table(frame)
    assert [record.to(Event) for record in records_of(topic)] == [Event({"a": 1})] * 2


def test_every_consumer_restores_dicts(store):
    topic = store.create_topic("t", schema={"details": str})
    topic.push({"details": json.dumps(DETAILS)})
    store.alter_topic("t", change_columns={"details": dict})
    subscriber = store.create_subscriber("t", "s", start="earliest")
    with subscriber, store.channel("t", "c", create=True) as channel:
        records = [subscriber.peek(timeout=10), subscriber.pop(timeout=10)]
        for _ in range(3):  # a subscriber that has caught up gets live records
            assert not subscriber.poll(timeout=0.01)
            topic.push({"details": DETAILS})
            records += subscriber.poll(timeout=10)
        (delivery,) = channel.receive(max_records=1, timeout=10)
    records += [delivery.record, pickle.loads(pickle.dumps(delivery.record)), *records_of(topic)]
    assert [record.to(Event) for record in records] == [Event(DETAILS)] * 11
    assert {type(record.value["details"]) for record in records} == {str}


@pytest.mark.parametrize("is_own_topic", [True, False])
def test_converted_column_is_converted_only_in_the_channels_own_dead_letter_topic(store, is_own_topic):
    text = json.dumps(DETAILS)
    topic = store.create_topic("t", schema={"details": str})
    if not is_own_topic:
        store.create_topic("dead", schema=topic.schema)
    with store.channel("t", "c", create=True, dead_letter="dead") as channel:
        topic.push({"details": text})
        channel.reject_many(channel.receive(1, timeout=10))
        store.alter_topic("t", change_columns={"details": dict})
        topic.push({"details": text})
        channel.reject_many(channel.receive(1, timeout=10))
    dead_letters = store.topic("dead")
    assert [record.to(Event) for record in records_of(dead_letters)] == [Event(DETAILS)] * 2
    assert (b"jjq.json" in (dead_letters.schema.field("details").metadata or {})) == is_own_topic
