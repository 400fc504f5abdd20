"""The sink option deadLetter, and the error for a bad row without it."""

import json
import random
import re
import shutil
from datetime import UTC, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from tests.support.checkpointed_queries import Query
from tests.support.connector_broker import broker
from tests.support.job_commits import backdated
from tests.support.writers import LATE_TASK, micro_batch, run_tasks, save, sink

__all__ = ["broker"]

SCHEMA = pa.schema({"id": pa.int64(), "n": pa.int8(), "text": pa.string(), "list": pa.list_(pa.int8())})
FAULTS = {"id": None, "n": 300, "text": "x" * 2000, "list": [1, 300]}


@pytest.fixture
def table(store):
    return store.create_topic("t", schema=SCHEMA, key="id", partitions=2, max_record_bytes=1000)


def row(number, fault=None):
    values = {"id": number, "n": 1, "text": "a", "list": [1]}
    if fault is not None:
        values[fault] = FAULTS[fault]
    return values


def batch_of(*rows):
    schema = pa.schema({"id": pa.int64(), "n": pa.int64(), "text": pa.string(), "list": pa.list_(pa.int64())})
    return pa.RecordBatch.from_pylist(rows, schema)


def ids(topic):
    return sorted(topic.read().read_all()["id"].to_pylist())


def letters(store):
    return store.topic("dead").read(metadata=["_key", "_headers", "_timestamp"]).read_all().to_pylist()


def headers(letter):
    return {header["key"]: header["value"].decode() for header in letter["_headers"]}


@pytest.mark.slow
@pytest.mark.parametrize("task", [0, LATE_TASK])
def test_bad_rows_become_letters_once_in_the_same_commit(store, table, task):
    faults = random.Random(1).choices([None] * 12 + list(FAULTS), k=60)
    rows = [row(number, fault) for number, fault in enumerate(faults)]
    assert set(faults) == {None, *FAULTS}
    store.create_topic("dead")
    source = sink(store, deadLetter="dead", writerId="job")

    commit = run_tasks(source, {task: batch_of(*rows)})
    assert letters(store) == []
    commit()
    micro_batch(source, {task: batch_of(*rows)})

    bad = [number for number, fault in enumerate(faults) if fault]
    assert ids(table) == sorted(set(range(60)) - set(bad))
    for number, letter in zip(bad, letters(store), strict=True):
        assert json.loads(letter["value"]) == rows[number]
        found = headers(letter)
        assert f"'{faults[number]}" in found.pop("jjq-dead-reason")
        assert json.loads(found.pop("jjq-dead-position"))["end_offsets"] == [0, 0]
        assert found == {"jjq-dead-topic": "t", "jjq-dead-writer": "job", "jjq-dead-batch": "0"}
    [writer] = store.writers()
    assert (writer.query.dead_letter.name, writer.query.dead_letters) == ("dead", len(bad))


@pytest.mark.slow
@pytest.mark.embedded
def test_large_task_through_a_broker_keeps_its_good_rows(store, table, broker):
    rows = batch_of(*[row(number) | {"text": "a" * 900} for number in range(6000)], row(6000, "n"))
    with pytest.raises(jjq.Forbidden):
        micro_batch(sink(broker, deadLetter="dead"), [rows])
    store.create_topic("dead")
    micro_batch(sink(broker, deadLetter="dead"), [rows])
    assert ids(table) == list(range(6000))
    assert [json.loads(letter["value"]) for letter in letters(store)] == [row(6000, "n")]


@pytest.mark.parametrize("fault", FAULTS)
def test_error_names_the_topic_the_column_and_an_option_that_helps(store, table, fault):
    rows = batch_of(row(0), row(1), row(2, fault))
    with pytest.raises(jjq.RecordTooLarge if fault == "text" else jjq.SchemaMismatch) as raised:
        save(sink(store), rows)
    message = raised.value.message
    assert raised.value.details["topic"] == "t"
    assert all(name in message for name in ("'t'", f"'{fault}", "deadLetter"))
    assert not re.search(r"(record|row) \d", message)
    save(sink(store, deadLetter="dead"), rows)
    assert ids(table) == [0, 1]


def test_letter_of_a_plain_record_keeps_its_value_key_headers_and_time(store):
    store.create_topic("t", max_record_bytes=100, timestamps="producer")
    time = datetime(2020, 1, 1, tzinfo=UTC)
    record = {"topic": "t", "partition": 0, "key": b"k", "value": b"\xff", "timestamp": time}
    record["headers"] = [{"key": "own", "value": b"1"}]
    faults = [{"value": b"\xff" * 200}, {"partition": 9}, {"topic": None}, {"topic": "missing"}, {"topic": "a b"}]
    rows = pa.RecordBatch.from_pylist([record, *(record | fault for fault in faults)])
    micro_batch(sink(store, topic=None, createTopic=False, deadLetter="dead"), [rows])

    assert store.topic("t").read().read_all()["value"].to_pylist() == [b"\xff"]
    assert [letter["value"] for letter in letters(store)] == rows["value"].to_pylist()[1:]
    kept = {(letter["_key"], letter["_timestamp"], headers(letter)["own"]) for letter in letters(store)}
    assert kept == {(b"k", time, "1")}
    assert [topic.name for topic in store.writers()[0].query.targets] == ["t"]


def test_values_that_python_cannot_hold_are_kept_in_the_letter(store):
    text = pa.array([b"\xff", b"a"]).view(pa.string())
    columns = {
        "id": [1, 2],
        "text": text,
        "nested": pa.ListArray.from_arrays([0, 1, 2], text),
        "day": pa.array([1 << 30, 0], pa.date32()),
        "price": [Decimal("1.10"), Decimal("1.10")],
    }
    save(sink(store, deadLetter="dead"), pa.record_batch(columns))
    assert ids(store.topic("t")) == [2]
    [letter] = letters(store)
    encoded = {"base64": "/w=="}
    assert json.loads(letter["value"]) == {
        "id": 1,
        "text": encoded,
        "nested": [encoded],
        "day": 1 << 30,
        "price": "1.10",
    }


def test_append_only_table_takes_the_good_rows(store):
    table = store.create_topic("t", schema=SCHEMA, key="id", properties={"delta.appendOnly": "true"})
    micro_batch(sink(store, deadLetter="dead"), [batch_of(row(0), row(1, "n"))], 0)
    micro_batch(sink(store, deadLetter="dead"), [batch_of(row(2, "id"))], 1)
    assert ids(table) == [0]
    assert len(letters(store)) == 2


def test_repeat_is_skipped_although_its_letters_would_now_fit(store, table):
    micro_batch(sink(store, deadLetter="dead"), [batch_of(row(0, "text"))])
    store.alter_topic("t", max_record_bytes=10_000)
    micro_batch(sink(store, deadLetter="dead"), [batch_of(row(0, "text"))])
    assert ids(table) == []
    assert store.writers()[0].query.dead_letters == 1


def test_trial_from_a_copied_checkpoint_may_share_the_dead_letter_topic(store, tmp_path):
    source = store.create_topic("t", schema={"id": int})
    store.create_topic("trial", schema={"id": int}, key="id")

    def run(name):
        Query(
            store, tmp_path / name, [{"startingOffsets": "earliest"}], topic=name, key="id", deadLetter="dead"
        ).finish()

    source.push_many([{"id": 1}, {"id": None}])
    run("live")
    shutil.copytree(tmp_path / "live", tmp_path / "trial")
    source.push_many([{"id": 2}, {"id": None}])
    run("trial")
    run("live")
    assert ids(store.topic("live")) == [1, 2]
    assert ids(store.topic("trial")) == [2]


def test_query_may_not_read_its_own_letters(store, tmp_path):
    store.create_topic("t").push(b"x" * 200)
    store.create_topic("out", max_record_bytes=100)
    with pytest.raises(jjq.InvalidArgument):
        Query(
            store, tmp_path / "checkpoint", [{"startingOffsets": "earliest", "columns": "value"}], deadLetter="t"
        ).run_steps()
    assert store.writers() == []


@pytest.mark.parametrize(("name", "overwrite"), [("t", False), ("typed", False), ("", False), ("dead", True)])
def test_unfit_topic_or_mode_is_refused_before_any_row_is_bad(store, table, name, overwrite):
    store.create_topic("typed", schema={"id": int})
    with pytest.raises(jjq.InvalidArgument):
        save(sink(store, deadLetter=name), batch_of(row(0)), overwrite=overwrite)
    with pytest.raises(jjq.InvalidArgument):
        micro_batch(sink(store, deadLetter=name), [batch_of(row(0))], complete=overwrite)
    assert ids(table) == []


def values(store, topic):
    return store.topic(topic).read().read_all()["value"].to_pylist()


def test_row_whose_topic_name_is_not_utf8_becomes_a_letter(store):
    names = pa.array([b"out", b"\xff"]).view(pa.string())
    rows = pa.record_batch({"topic": names, "value": ["good", "bad"]})
    micro_batch(sink(store, topic=None, deadLetter="dead"), [rows])
    assert values(store, "out") == [b"good"]
    assert values(store, "dead") == [b"bad"]


@pytest.mark.parametrize("change", ["delete", "rename"])
def test_repeat_is_skipped_after_its_dead_letter_topic_has_gone(store, change):
    store.create_topic("t", max_record_bytes=100)
    rows = pa.record_batch({"value": ["good", "x" * 200]})
    micro_batch(sink(store, deadLetter="dead"), [rows])
    if change == "delete":
        store.delete_topic("dead")
    else:
        store.rename_topic("dead", "handled")
    micro_batch(sink(store, deadLetter="dead"), [rows])
    assert values(store, "t") == [b"good"]
    assert values(store, "dead") == []


def test_letters_that_match_the_source_pattern_never_reach_the_target(store, tmp_path):
    def run(pattern, checkpoint):
        source = {"subscribePattern": pattern, "startingOffsets": "earliest", "resumeWriter": "job"}
        Query(store, tmp_path / checkpoint, [source], writerId="job", deadLetter="in-dead").finish()

    store.create_topic("out", partitions=1)
    events = store.create_topic("in-events", partitions=2)
    events.push(b"good", partition=0)
    events.push(b"bad", partition=1)  # its letter is in partition 0, which the target would accept
    with pytest.raises(jjq.InvalidArgument):
        run("in-.*", "first")
    assert values(store, "out") == [b"good"]

    events.push(b"later", partition=0)
    run("in-e.*", "second")
    assert values(store, "out") == [b"good", b"later"]
    assert values(store, "in-dead") == [b"bad"]


def object_of(store, letter):
    with store.open_object(headers(letter)["jjq-object"]) as stream:
        return stream.read()


def retry(store, source="dead", target="t", name="retry"):
    """Widen the column that has refused the rows, pipe the letters into the table, and return its values by key."""
    store.alter_topic(target, change_columns={"n": pa.int64()})
    store.create_pipe(source, target, name=name, on_error="dead_letter", exist_ok=True)
    store.run_pipes()
    return {stored["id"]: stored["n"] for stored in store.topic(target).table().to_pylist()}


@pytest.mark.slow
def test_retry_applies_only_the_letters_whose_key_has_not_changed(store, table):
    source = sink(store, deadLetter="dead")
    micro_batch(source, [batch_of(row(0), row(3))], 0)
    micro_batch(source, [batch_of(*[row(number, "n") for number in range(5)], row(4))], 1)
    micro_batch(source, [batch_of(row(2) | {"n": 5})], 2)
    table.push({"id": 3, "_deleted": True})
    store.rename_topic("t", "renamed")

    expected = {0: 300, 1: 300, 2: 5, 4: 1}
    assert retry(store, target="renamed") == expected
    assert [json.loads(value)["id"] for value in values(store, "retry.dead")] == [4]  # either row may be the newer
    assert retry(store, "retry.dead", "renamed", name="again") == expected


def test_outdated_letter_stops_neither_its_retry_nor_the_query(store, table):
    source = sink(store, deadLetter="dead")
    micro_batch(source, [batch_of(row(0, "n"), row(1, "n"))], 0)
    micro_batch(source, [batch_of(row(0))], 1)
    store.alter_topic("t", change_columns={"n": pa.int64()})
    store.create_pipe("dead", "t")
    store.run_pipes()
    micro_batch(source, [batch_of(row(2))], 2)
    assert store.topic("t").table().sort_by("id")["n"].to_pylist() == [1, 300, 1]


@pytest.mark.slow
def test_later_letter_replaces_the_retry_of_an_earlier_one(store, table):
    source = sink(store, deadLetter="all")
    for batch, count in enumerate([300, 400]):
        micro_batch(source, [batch_of(row(0) | {"n": count})], batch)
    dead = store.create_topic("dead")
    retried = []
    for letter in store.topic("all").read(metadata=["_headers"]).read_all().to_pylist():
        dead.push(letter["value"], headers=headers(letter))
        retried.append(retry(store))
    assert retried == [{0: 300}, {0: 400}]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["empty", "overwrite"])
def test_retry_does_not_revive_a_key_that_was_removed_with_all_rows(store, table, change):
    micro_batch(sink(store, deadLetter="dead"), [batch_of(row(0, "n"), row(1, "n"))])
    table.push_many([row(0), row(1)])
    expected = {1: 1}
    if change == "empty":
        store.empty_topic("t")
        expected = {}
    else:
        store.overwrite_topic("t", pa.Table.from_pylist([row(1)], SCHEMA))
    assert retry(store) == expected


def test_sequence_column_orders_a_retried_letter(store):
    table = store.create_topic("t", schema=SCHEMA, key="id", sequence_by="n")
    micro_batch(sink(store, deadLetter="dead"), [batch_of(row(0, "n"), row(1) | {"n": -300})])
    table.push_many([row(0), row(1)])
    assert retry(store) == {0: 300, 1: 1}


def test_letter_without_a_position_only_adds_a_missing_key(store, table):
    table.push(row(0))
    dead = store.create_topic("dead")
    for number in range(2):
        dead.push(json.dumps(row(number, "n")), headers={"jjq-dead-topic": "t", "jjq-dead-reason": "too large"})
    assert retry(store) == {0: 1, 1: 300}


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("limits", [{}, {"max_record_bytes": 32 << 20}])
def test_row_above_a_brokers_limit_is_kept_as_a_large_object(store, broker, limits):
    table = store.create_topic("t", schema={"page": str, "id": int}, **limits)
    store.create_topic("dead", **limits)
    rows = pa.record_batch({"page": ["a", "x" * (17 << 20), "b"], "id": [0, 1, 2]})
    micro_batch(sink(broker, deadLetter="dead"), [rows])
    assert ids(table) == [0, 2]
    [letter] = letters(store)
    assert json.loads(letter["value"] + b'"}')["id"] == 1
    assert int(headers(letter)["jjq-dead-truncated"]) > 17 << 20
    assert json.loads(object_of(store, letter)) == rows.to_pylist()[1]


LONG_VALUE = json.dumps(row(0)).encode() + b" " * 2000  # still valid JSON when it is truncated


@pytest.fixture
def narrow_sink(store):
    store.create_topic("raw", max_record_bytes=100)
    store.create_topic("dead", max_record_bytes=1000)
    return sink(store, topic="raw", deadLetter="dead")


def test_truncated_letter_is_written_once_and_is_never_retried(store, table, narrow_sink):
    record = {"key": b"k", "value": LONG_VALUE, "headers": [{"key": "own", "value": b"1"}]}
    for _ in range(2):
        micro_batch(narrow_sink, [pa.RecordBatch.from_pylist([record])])
    [letter] = letters(store)
    assert json.loads(letter["value"]) == row(0)
    assert (letter["_key"], headers(letter)["own"]) == (b"k", "1")
    assert headers(letter)["jjq-dead-truncated"] == str(len(LONG_VALUE))
    assert retry(store) == {}
    assert object_of(store, letter) == LONG_VALUE


def test_record_with_an_oversized_key_is_kept_as_json(store, narrow_sink):
    record = {"key": "k" * 2000, "value": "v"}
    micro_batch(narrow_sink, [pa.RecordBatch.from_pylist([record])])
    [letter] = letters(store)
    assert json.loads(object_of(store, letter)) == record


def test_letter_is_truncated_only_if_its_topic_would_refuse_it(store, narrow_sink):
    micro_batch(narrow_sink, [pa.record_batch({"value": [b"x" * size for size in range(500, 1000, 20)]})])
    intact = [letter for letter in letters(store) if "jjq-dead-truncated" not in headers(letter)]
    longer = {"value": [intact[-1]["value"] + b"x" * 20], "headers": [intact[-1]["_headers"]]}
    with pytest.raises(jjq.RecordTooLarge), store.stage() as stage:
        stage.write("dead", pa.table(longer))


@pytest.mark.slow
@pytest.mark.embedded
def test_broker_takes_letters_on_both_sides_of_the_limit(store, narrow_sink, broker):
    sent = [b"x" * size for size in range(700, 900, 2)]
    micro_batch(sink(broker, topic="raw", deadLetter="dead"), [pa.record_batch({"value": sent})])
    intact = [letter["value"] for letter in letters(store) if "jjq-object" not in headers(letter)]
    assert 0 < len(intact) < len(sent)
    assert intact + [object_of(store, letter) for letter in letters(store)[len(intact) :]] == sent


@pytest.mark.embedded
def test_object_lasts_as_long_as_its_letter(store, narrow_sink):
    with backdated(minutes=3 * 24 * 60):
        commit = run_tasks(narrow_sink, [pa.record_batch({"value": [LONG_VALUE]})])
        store.maintain()
        commit()
        run_tasks(narrow_sink, [pa.record_batch({"value": [b"never committed" * 100]})])
    store.maintain()
    [letter] = letters(store)
    assert object_of(store, letter) == LONG_VALUE
    assert len(store.list_objects()) == 1

    store.topic("dead").trim(1)
    store.maintain()
    assert store.list_objects() == []


@pytest.mark.slow
def test_redaction_of_a_letter_deletes_its_object(store, narrow_sink):
    micro_batch(narrow_sink, [pa.record_batch({"value": [b"private" * 200, LONG_VALUE]})])
    store.redact("dead", "_offset = 0")
    assert len(store.list_objects()) == 1
    assert object_of(store, letters(store)[1]) == LONG_VALUE
